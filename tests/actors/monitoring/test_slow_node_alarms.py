"""Alarms name a slow node, its cause, and what its group has lost."""

from __future__ import annotations

from typing import Any

import pytest
from support.statuses import actor_status, said
from timetier.actors.monitoring.alarms import alarms_of, count_by_kind, state_of

NAMES = [f"storage-0-{number}" for number in range(3)]
ROUTER = actor_status("router")


def with_flushes(*seconds: float, for_s: float = 9.0) -> list[Any]:
    delays = [{"folder": "/data", "access": "flushes", "seconds": one, "slow_for_s": for_s} for one in seconds]
    return [actor_status(name, "voting", disk_delays=[delay]) for name, delay in zip(NAMES, delays, strict=True)]


def test_a_slow_disk_is_named() -> None:
    alarms = alarms_of(ROUTER, with_flushes(0.001, 0.3, 0.002))
    assert said(alarms) == [
        (
            "slow storage-0-1",
            "the disk of /data has been slow for 9 seconds: flushes take 300 ms, against 2.0 ms on its peers. "
            "Calls go round it, so storage group 0 has no redundancy left",
        )
    ]
    assert count_by_kind(alarms)["slow"] == 1


def test_no_node_is_named_if_all_are_slow_or_one_has_only_just_become_so() -> None:
    assert alarms_of(ROUTER, with_flushes(0.2, 0.3, 0.25)) == []
    assert alarms_of(ROUTER, with_flushes(0.001, 0.3, 0.002, for_s=1.0)) == []


@pytest.mark.parametrize(("lacks_cpu", "cause"), [(True, "short of processor time"), (False, "its network is slow")])
def test_a_node_that_responds_late_to_both_peers_is_named(lacks_cpu: bool, cause: str) -> None:
    def ping_s(name: str) -> dict[str, float]:
        return {peer: 0.2 if NAMES[2] in (name, peer) else 0.001 for peer in NAMES if peer != name}

    nodes = [actor_status(name, "voting", ping_s=ping_s(name), lacks_cpu=lacks_cpu) for name in NAMES]
    (alarm,) = alarms_of(ROUTER, nodes)
    assert alarm["actor"] == "slow storage-0-2" and cause in alarm["alarm"]


def test_a_disk_that_hangs_degrades_the_cluster_whatever_else_the_node_reports() -> None:
    nodes = with_flushes(0.001, 20.0, 0.001)
    nodes[1] |= {"state": "stalled", "reason": "the disk of /data hangs", "alarms": ["its clock is wrong"]}
    said = [alarm["alarm"] for alarm in alarms_of(ROUTER, nodes)]
    assert said == ["stalled: the disk of /data hangs. Storage group 0 has no redundancy left", "its clock is wrong"]
    assert state_of(ROUTER, nodes) == "degraded"
