"""A node may go only if its group keeps a majority that works."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from support.statuses import actor_status, probed
from timetier.actors.control.restart_rules import in_order, why_not_now
from timetier.cluster.base.status.nodes import NodeStatus
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.topology import COPYING, Restoring

SHAPE = Config().topology(cluster_id="c", namespace="n", epoch=5, addresses={}, secret="")
TOPOLOGY = msgspec.structs.replace(SHAPE, addresses={name: Address(name, tcp_port=1) for name in SHAPE.node_names()})


def states(name: str = "", **changes: Any) -> dict[str, NodeStatus]:
    found = {
        node: actor_status(node, epoch=5, address=msgspec.to_builtins(address))
        for node, address in TOPOLOGY.addresses.items()
    }
    return {node: state | changes if node == name else state for node, state in found.items()}


@pytest.mark.parametrize(
    ("tier", "changes", "why"),
    [
        ("storage", {"state": "unreachable"}, "is unreachable"),
        ("storage", {"state": "learning"}, "is learning"),
        ("storage", {"takes_writes": False}, "accepts no writes"),
        ("storage", {"quarantine": ["t"]}, "has timelines in quarantine"),
        ("storage", {"catch_up": {"rounds": 0}}, "has not caught up"),
        ("storage", {"disk_probes": probed(0.0, last_s=2.0)}, "is slow: the disk of /data"),
        ("cold", {"disk_probes": probed(2.0)}, "is slow"),
        ("storage", {"epoch": 4}, "has not heard"),
        ("cold", {"address": msgspec.to_builtins(Address("", tcp_port=2))}, "has not told the Router"),
        ("cold", {"disks": [{"state": "serving"}, {"state": "filling"}]}, "lacks a disk"),
    ],
)
def test_a_node_stays_while_a_peer_cannot_be_relied_on(tier: str, changes: dict[str, Any], why: str) -> None:
    found = states(f"{tier}-0-2", **changes)
    waiting = {name: reason for name in found if (reason := why_not_now(name, found, TOPOLOGY))}
    assert set(waiting) == {f"{tier}-0-0", f"{tier}-0-1"}
    assert f"needs {tier}-0-2, which {why}" in waiting[f"{tier}-0-0"]


@pytest.mark.parametrize(
    ("seconds", "staying"),
    [
        ((0.001, 4.0, 0.001), [0, 2]),
        ((0.001, 0.1, 0.001), [0, 2]),
        ((0.001, 2.0, 2.0), [0]),
        ((0.3, 0.3, 4.0), [0, 1]),
        ((1.0, 2.0, 3.0), []),
        ((0.19, 0.21, 0.25), []),
    ],
)
def test_a_replica_stays_while_a_peer_is_much_slower(seconds: tuple[float, ...], staying: list[int]) -> None:
    found = states()
    for number, took_s in enumerate(seconds):
        found[f"storage-0-{number}"]["disk_delays"] = [
            {"folder": "/data", "access": "flushes", "seconds": took_s, "latency_s": took_s, "slow_for_s": 9.0}
        ]
    assert [name for name in found if why_not_now(name, found, TOPOLOGY)] == [f"storage-0-{n}" for n in staying]
    assert not any(why_not_now(name, found, TOPOLOGY, force=True) for name in found)


def test_force_passes_over_a_peer_that_is_down_but_waits_for_one_that_is_nearly_ready() -> None:
    found = states("storage-0-2", state="stalled")
    found["storage-0-1"]["catch_up"] = {"rounds": 0, "behind": 0, "is_caught_up": True}
    assert not why_not_now("storage-0-0", found, TOPOLOGY, force=True)
    found["storage-0-1"]["epoch"] = 4
    assert "has not heard" in why_not_now("storage-0-0", found, TOPOLOGY, force=True)


def test_a_node_that_is_known_not_to_serve_goes_first_but_a_silent_one_may_still_vote() -> None:
    found = states("storage-0-2", state="refused")
    assert in_order(found, found)[:3] == ["storage-0-2", "cache-0-0", "cold-0-0"]
    found["storage-0-1"]["state"] = "unreachable"
    assert not why_not_now("storage-0-2", found, TOPOLOGY)
    assert why_not_now("storage-0-1", found, TOPOLOGY)


def test_moves_and_restores_hold_all_but_cache_nodes() -> None:
    moving = msgspec.structs.replace(TOPOLOGY, rebalancing=Rebalancing(1, 1, 2, turns=((1, 1),)))
    restoring = msgspec.structs.replace(TOPOLOGY, restoring=Restoring("r", COPYING))
    for topology in (moving, restoring):
        assert [name for name in states() if not why_not_now(name, states(), topology)] == ["cache-0-0"]
