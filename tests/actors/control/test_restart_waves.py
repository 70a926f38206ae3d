"""After a canary, a restart takes one node of every group at once, in one zone, and passes over blocked groups."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import msgspec
import pytest
from support.statuses import actor_status, probed
from timetier.actors.control.restart_rules import in_order, why_not_now
from timetier.actors.control.restart_waves import Wave, next_wave
from timetier.cluster.base.node_names import NodeName, group_of, tier_of
from timetier.cluster.model.config.model import Config, ZonesConfig
from timetier.cluster.model.config.placement import NodePlace, place_nodes
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.topology import COPYING, Restoring

SHAPE = Config().topology(cluster_id="c", namespace="n", epoch=5, addresses={}, secret="")
OBSTACLES: list[dict[str, Any]] = [
    {"state": "away"},
    {"quarantine": ["t"]},
    {"disk_probes": probed(2.0)},
    {"catch_up": {"rounds": 0}},
]


class Restart:
    """A synthetic cluster whose nodes come back as they were, and the `steps` of its restart so far."""

    def __init__(self, groups: int, cold_groups: int = 0, zones: str = "abc", cache_nodes: int = 3) -> None:
        shape = msgspec.structs.replace(
            SHAPE, storage_groups=groups, cold_groups=cold_groups or groups, cache_nodes=cache_nodes
        )
        self.pending = shape.node_names()
        addresses = {name: Address(name, tcp_port=1) for name in self.pending}
        self.topology = msgspec.structs.replace(shape, addresses=addresses)
        self.states = {
            name: actor_status(name, epoch=5, address=msgspec.to_builtins(address))
            for name, address in addresses.items()
        }
        self.places = place_nodes(ZonesConfig(names=[*zones]), self.pending, map(NodePlace, zones), {}) if zones else {}
        self.steps: list[list[str]] = []
        self._proven: set[str] = set()

    def step(self, **options: Any) -> Wave:
        wave = next_wave(self.pending, self._proven, self.states, self.topology, self.places, **options)
        self.steps += [wave.nodes] if wave.nodes else []
        self._proven |= {name for name in wave.nodes if self.states[name]["state"] == "serving"}
        self.pending = [name for name in self.pending if name not in wave.nodes]
        for name in wave.nodes:
            self.states[name]["state"] = "serving"
        return wave

    def run(self, until: str = "", **options: Any) -> Wave:
        """Go on until that node is restarted, or none may go. Return the last choice."""
        while (wave := self.step(**options)).nodes and until not in wave.nodes:
            pass
        return wave

    def zone(self, name: str) -> str | int:
        return self.places[name].zone if self.places else NodeName.parse(name).number


def nodes_of(tier: str, group: int) -> list[str]:
    return [f"{tier}-{group}-{number}" for number in range(3)]


@pytest.mark.parametrize(("zones", "cache_nodes"), [("abc", 3), ("abc", 1), ("abcde", 3), ("", 3), ("", 1)])
def test_sixteen_groups_take_as_many_steps_as_four(zones: str, cache_nodes: int) -> None:
    few, many = (Restart(groups, zones=zones, cache_nodes=cache_nodes) for groups in (4, 16))
    assert few.run() == many.run() == Wave([], {}, "")
    assert not few.pending and not many.pending
    assert len(many.steps) == len(few.steps)


@pytest.mark.parametrize("zones", ["abc", ""])
def test_one_group_goes_node_by_node_and_those_that_do_not_serve_first(zones: str) -> None:
    restart = Restart(1, zones=zones)
    restart.states["storage-0-2"]["state"] = "refused"
    restart.states["cold-0-1"]["state"] = "unreachable"
    order = in_order(restart.pending, restart.states)
    restart.run()
    assert restart.steps == [[name] for name in order]


@pytest.mark.parametrize(("groups", "cold_groups"), [(4, 4), (5, 1), (1, 5)])
def test_the_first_group_of_each_tier_goes_wholly_before_any_other(groups: int, cold_groups: int) -> None:
    restart = Restart(groups, cold_groups)
    restart.run()
    assert restart.steps[:9] == [[name] for tier in ("cache", "cold", "storage") for name in nodes_of(tier, 0)]
    assert {len(step) for step in restart.steps[9:]} == {4 if groups != cold_groups else 3}


@pytest.mark.parametrize("seed", range(30))
def test_whatever_fails_a_wave_has_one_zone_one_node_of_a_group_and_only_nodes_that_may_go(seed: int) -> None:
    random = Random(seed)
    restart = Restart(random.randint(1, 6), random.randint(1, 6), random.choice(["", "abc", "abcd"]), 1 + seed % 4)
    healthy, force = restart.states, seed % 5 == 0
    faults = [*OBSTACLES, {"state": "unreachable"}, {"state": "refused"}, {"epoch": 4}]
    for _ in range(12):
        states = {name: state | random.choice([{}] * 60 + faults) for name, state in healthy.items()}
        restart.states = {name: state.copy() for name, state in states.items()}
        nodes = restart.step(force=force).nodes
        assert len(set(map(restart.zone, nodes))) <= 1
        assert len(set(map(group_of, nodes))) == len(nodes)
        assert not any(why_not_now(name, states, restart.topology, force=force) for name in nodes)
    restart.states = healthy
    restart.run()
    assert Counter(name for step in restart.steps for name in step) == Counter(list(healthy))


@pytest.mark.parametrize("obstacle", OBSTACLES)
@pytest.mark.parametrize("group", [0, 2])
def test_a_blocked_group_is_left_out_and_named_and_goes_once_it_can(group: int, obstacle: dict[str, Any]) -> None:
    restart, name = Restart(4), f"storage-{group}-1"
    healthy = restart.states[name]
    restart.states[name] = healthy | obstacle
    last = restart.run()
    assert restart.pending == nodes_of("storage", group)
    assert list(last.blocked) == [("storage", group)] and name in last.blocked["storage", group] and not last.hold
    assert restart.steps[6:9] == [[name] for name in nodes_of("storage", 0 if group else 1)]
    assert len(restart.steps) == 18
    restart.states[name] = healthy
    assert restart.run() == Wave([], {}, "") and not restart.pending


@pytest.mark.parametrize("obstacle", OBSTACLES[1:])
def test_all_wait_for_a_canary_that_is_blocked_by_a_node_which_was_restarted(obstacle: dict[str, Any]) -> None:
    restart = Restart(4)
    restart.run(until="storage-0-0")
    restart.states["storage-0-0"] |= obstacle
    wave = restart.step()
    assert not wave.nodes and "needs storage-0-0" in wave.hold


@pytest.mark.parametrize(
    ("name", "obstacle"),
    [("storage-0-0", {"state": "away"}), ("storage-0-2", {"state": "away"}), ("storage-0-2", {"quarantine": ["t"]})],
)
def test_a_canary_that_is_blocked_for_another_reason_gives_way(name: str, obstacle: dict[str, Any]) -> None:
    restart = Restart(4)
    restart.pending.remove("storage-0-2")
    restart.run(until="storage-0-0")
    restart.states[name] |= obstacle
    assert list(restart.run().blocked) == [("storage", 0)]
    assert restart.steps[7:10] == [[name] for name in nodes_of("storage", 1)]
    assert restart.pending == ["storage-0-1"]


def test_without_a_zone_nothing_goes_and_by_force_all_but_that_zone() -> None:
    restart = Restart(4)
    away = [name for name in restart.pending if restart.zone(name) == "c"]
    for name in away:
        restart.states[name]["state"] = "away"
    wave = restart.step()
    assert not wave.nodes and len(wave.blocked) == 12
    last = restart.run(force=True)
    assert restart.pending == away and len(last.blocked) == 12 and not last.hold
    assert len(restart.steps) == 12


def test_the_nodes_of_a_wave_that_has_failed_go_first_and_together() -> None:
    restart = Restart(4)
    failed = ["storage-1-2", "storage-2-1", "storage-3-0"]
    for name in failed:
        restart.states[name]["state"] = "refused"
    assert restart.step().nodes == failed


@pytest.mark.parametrize(
    ("work", "sink_run"),
    [
        ({"rebalancing": Rebalancing(1, 1, 2, turns=((1, 1),))}, ""),
        ({"restoring": Restoring("r", COPYING)}, ""),
        ({}, "r"),
    ],
)
def test_a_move_a_restore_and_the_sink_hold_all_groups_with_data(work: dict[str, Any], sink_run: str) -> None:
    restart = Restart(2)
    restart.topology = msgspec.structs.replace(restart.topology, **work)
    assert restart.step(sink_run=sink_run).hold
    assert restart.run(sink_run=sink_run).hold
    assert {tier_of(name) for step in restart.steps for name in step} == {"cache"}
