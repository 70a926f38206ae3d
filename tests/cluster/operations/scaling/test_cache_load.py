"""How many cache nodes a scripted load leads to, and that the number does not flap."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from timetier.cluster.operations.scaling.cache_load import (
    GroupLoad,
    LoadMonitor,
    LoadSample,
    LoopUsage,
    ScalingRules,
    wanted_nodes,
)

RULES = ScalingRules(grow_at=0.7, aim=0.5, shrink_at=0.35, grow_after_s=5.0, shrink_after_s=300.0)
DAY_S = 86_400
Load = Callable[[float], float]


def samples(*loads: float, waiting: float = 0.0) -> list[LoadSample]:
    """One sample a second, of one group that computes so much."""
    return [LoadSample(at, at + 1.0, (GroupLoad(load, waiting),)) for at, load in enumerate(loads)]


class Cluster:
    """One storage group whose nodes share a load; a node can compute for one second a second."""

    def __init__(self, least: int = 1, most: int = 4, step_s: float = 1.0) -> None:
        self.nodes = least
        self.least, self.most = least, most
        self.changes: list[tuple[float, int]] = []
        self._step_s = step_s
        self._watch = LoadMonitor(RULES)
        self._used: dict[str, float] = {}
        self._waited_s = 0.0  # of each node
        self._now_s = 0.0

    def run(self, seconds: float, load: Load, waiting: Callable[[int], float] = lambda nodes: 0.0) -> list[int]:
        """Return the numbers of nodes that it changed to."""
        first = len(self.changes)
        end_s = self._now_s + seconds
        while self._now_s < end_s:
            self._now_s += self._step_s
            names = [f"cache-0-{number}" for number in range(self.nodes)]
            for name in names:
                self._used[name] = self._used.get(name, 0.0) + self._step_s * min(1.0, load(self._now_s) / self.nodes)
            self._waited_s += self._step_s * waiting(self.nodes)
            self._watch.take(self._now_s, [{name: LoopUsage(1, self._used[name], self._waited_s) for name in names}])
            wanted = self._watch.wanted(self.nodes, self.least, self.most)
            if wanted != self.nodes:
                self._watch.changed(self._now_s, self.nodes, wanted)
                self.nodes = wanted
                self.changes.append((self._now_s, wanted))
        return [nodes for _, nodes in self.changes[first:]]


@pytest.mark.parametrize(
    ("loads", "nodes", "wanted"),
    [
        ([], 1, 1),
        ([0.9] * 4, 1, 1),  # for too short a time
        ([0.9] * 5, 1, 2),
        ([0.1] * 60 + [0.9] * 4, 1, 2),  # the mean counts, not each second
        ([0.9] * 60 + [0.1] * 2, 1, 1),
        ([0.69] * 60, 1, 1),
        ([1.5] * 5, 2, 3),
        ([2.0] * 5, 2, 4),  # both always busy: two more at once
        ([4.0] * 5, 4, 4),
        ([0.1] * 299, 2, 2),  # for too short a time
        ([0.1] * 300, 2, 1),
        ([0.1] * 300, 4, 3),  # one after the other
        ([0.1] * 300, 1, 1),
        ([0.4] * 300, 2, 2),  # too much for one
        ([0.4] * 300, 3, 2),
        ([0.1] * 150 + [1.0] * 5 + [0.1] * 145, 2, 2),  # a peak that one would not have carried
    ],
)
def test_a_load_leads_to_a_number(loads: list[float], nodes: int, wanted: int) -> None:
    assert wanted_nodes(samples(*loads), nodes, 1, 4, RULES) == wanted


def test_the_busiest_group_decides() -> None:
    def both(quiet: GroupLoad, busy: GroupLoad) -> list[LoadSample]:
        return [LoadSample(at, at + 1.0, (quiet, busy)) for at in range(300)]

    assert wanted_nodes(both(GroupLoad(0.1, 0.0), GroupLoad(1.6, 0.0)), 2, 1, 4, RULES) == 4
    assert wanted_nodes(both(GroupLoad(0.1, 0.0), GroupLoad(0.8, 0.0)), 2, 1, 4, RULES) == 2
    assert wanted_nodes(both(GroupLoad(0.1, 0.0), GroupLoad(0.2, 0.0)), 2, 1, 4, RULES) == 1


def test_waiting_for_a_processor_counts_and_does_not_go_away_with_a_node() -> None:
    assert wanted_nodes(samples(*[0.2] * 5, waiting=0.6), 1, 1, 4, RULES) == 2
    assert wanted_nodes(samples(*[0.2] * 300, waiting=0.2), 2, 1, 4, RULES) == 2
    assert wanted_nodes(samples(*[0.2] * 300, waiting=0.1), 2, 1, 4, RULES) == 1


@pytest.mark.parametrize(("nodes", "wanted"), [(1, 2), (2, 2), (6, 4)])
def test_a_number_outside_the_bounds_returns_to_them_without_any_load(nodes: int, wanted: int) -> None:
    assert wanted_nodes([], nodes, 2, 4, RULES) == wanted


def test_a_festival_adds_nodes_within_seconds_and_removes_them_one_by_one_within_minutes() -> None:
    cluster = Cluster()
    assert cluster.run(600, lambda at: 0.3) == []
    assert cluster.run(600, lambda at: 1.5) == [2, 3]
    assert cluster.changes[-1][0] < 600 + 30
    assert cluster.run(3_600, lambda at: 0.3) == [2, 1]
    _, _, (first_s, _), (second_s, _) = cluster.changes
    assert min(first_s - 1_200, second_s - first_s) > 295


@pytest.mark.parametrize("load", [step / 20 for step in range(1, 90, 5)])
@pytest.mark.medium
def test_a_constant_load_changes_the_number_in_one_direction_only(load: float) -> None:
    cluster = Cluster(step_s=5.0)
    changes = cluster.run(3_600, lambda at: load)
    assert changes == sorted(changes)
    cluster.nodes = cluster.most
    changes = cluster.run(3_600, lambda at: load)
    assert changes == sorted(changes, reverse=True)


def test_when_a_removed_node_is_soon_missed_the_next_removal_takes_longer_each_time() -> None:
    cluster = Cluster(most=2, step_s=15.0)
    # Waiting ends as soon as there are two nodes, so what is measured then does not tell what one will have.
    cluster.run(DAY_S, lambda at: 0.1, waiting=lambda nodes: 0.8 if nodes == 1 else 0.0)
    removals = [at for at, nodes in cluster.changes if nodes == 1]
    pauses = [after - before for before, after in itertools.pairwise(removals)]
    assert pauses[:4] == sorted(pauses[:4])
    assert pauses[3] > 8 * 300
    assert len(removals) < 30
    cluster.run(3 * DAY_S, lambda at: 0.1)
    assert cluster.run(60, lambda at: 1.0) == [2]
    assert cluster.run(400, lambda at: 0.1) == [1], "a removal that nobody regrets sets the time back"


def test_nodes_that_restart_or_do_not_respond_are_not_taken_for_busy_ones() -> None:
    watch = LoadMonitor(RULES)
    for at in range(20):
        usage = {"cache-0-0": LoopUsage(1, at * 0.4, 0.0)}
        if at < 10:
            usage["cache-0-1"] = LoopUsage(2, 1_000.0 + at * 0.4, 0.0)
        elif at > 12:
            usage["cache-0-1"] = LoopUsage(3, at * 0.4, 0.0)
        watch.take(at, [usage, {}])
        load = watch.load(2)
        assert load is None or 0.19 < load < 0.41
    assert watch.wanted(2, 1, 4) == 2
