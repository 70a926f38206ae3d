"""Alarms name a slow node, its cause, and what its group has lost."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from support.statuses import actor_status, probed, said
from timetier.actors.monitoring.alarms import alarms_of, count_by_kind, state_of
from timetier.cluster.base.support.wait_times import WaitTimes

NAMES = [f"storage-0-{number}" for number in range(3)]
ROUTER = actor_status("router")


def with_flushes(*seconds: float, for_s: float = 9.0) -> list[Any]:
    delays = [
        {"folder": "/data", "access": "flushes", "seconds": one, "latency_s": one, "slow_for_s": for_s}
        for one in seconds
    ]
    return [actor_status(name, "voting", disk_delays=[delay]) for name, delay in zip(NAMES, delays, strict=True)]


def test_a_slow_disk_is_named() -> None:
    alarms = alarms_of(ROUTER, with_flushes(0.001, 0.3, 0.002))
    assert said(alarms) == [
        (
            "slow storage-0-1",
            "the disk of /data has been slow for 9 seconds: flushes take 300 ms, against 2.0 ms on its peers. "
            "Calls route around it, so storage group 0 has no redundancy left",
        )
    ]
    assert count_by_kind(alarms)["slow"] == 1


@pytest.mark.parametrize(
    ("seconds", "replicas", "effect"),
    [
        ((2.0, 2.0, 2.0), 3, "Calls wait, since 3 of the 3 replicas of storage group 0 are slow"),
        ((2.0, 2.0, 0.001), 3, "Calls wait, since 2 of the 3 replicas of storage group 0 are slow"),
        ((2.0, 0.0, 0.0), 1, "Calls wait for it"),
    ],
)
def test_a_slow_disk_is_named_whatever_its_peers_do(seconds: tuple[float, ...], replicas: int, effect: str) -> None:
    text = f"the disk of /data has been slow for 9 seconds: flushes take 2,000 ms. {effect}"
    alarms = alarms_of(ROUTER, with_flushes(*seconds)[:replicas])
    assert said(alarms) == [(f"slow {name}", text) for name in NAMES[: seconds.count(2.0)]]


@pytest.mark.parametrize("name", ["storage-0-0", "cold-0-0", "router"])
def test_an_idle_disk_is_named_by_its_probes(name: str) -> None:
    def alarms(probes: list[Any]) -> str:
        actor = actor_status(name, disk_probes=probes)
        return str(said(alarms_of(actor, []) if name == "router" else alarms_of(ROUTER, [actor])))

    assert "the disk of /data is slow" in alarms(probed(0.6))
    assert "the disk of /data hangs" in alarms(probed(0.001, hanging_s=11.0))
    assert alarms(probed(0.001, last_s=3.0)) == "[]"


@pytest.mark.parametrize(
    ("node", "access", "pattern", "waiting", "is_named"),
    [
        ("storage-0-0", "reads", [1.0], 0.0, True),
        ("cold-0-0", "reads", [1.0], 0.0, True),
        ("cold-0-0", "writes", [1.0], 0.0, False),
        ("storage-0-0", "flushes", [1.0], 0.99, False),
        ("storage-0-0", "flushes", [0.001, 0.001, 0.001, 3.0], 0.0, False),
    ],
)
def test_slow_reads_count_but_not_large_writes_waits_for_a_processor_or_hiccups(
    node: str, access: str, pattern: list[float], waiting: float, is_named: bool
) -> None:
    now = [0.0]
    times = WaitTimes(lambda: now[0], lambda: waiting * now[0])

    def has_alarm() -> bool:
        return bool(alarms_of(ROUTER, [actor_status(node, disk_delays=[times.status(Path("/data"), access)])]))

    found = []
    for seconds in pattern * 10:
        wait = times.begin()
        now[0] += seconds
        times.end(wait)
        found.append(has_alarm())
    assert any(found) == found[-1] == is_named
    now[0] += 11
    assert not has_alarm()


def test_no_disk_is_named_if_it_is_a_little_slow_has_only_just_become_so_or_processors_are_short() -> None:
    assert alarms_of(ROUTER, with_flushes(0.1, 0.15, 0.1)) == []
    assert alarms_of(ROUTER, [node | {"lacks_cpu": True} for node in with_flushes(0.3, 0.3, 0.3)]) == []
    assert alarms_of(ROUTER, with_flushes(0.001, 0.3, 0.002, for_s=1.0)) == []


@pytest.mark.parametrize(("lacks_cpu", "cause"), [(True, "short of CPU time"), (False, "its network is slow")])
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
