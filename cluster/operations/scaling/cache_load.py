"""Decide how many cache nodes a storage group needs, from how busy their event loops are.

Each cache node answers reads on one event loop, so it is at its limit when this loop is always busy: computing, or
waiting for a processor. If a node is removed, the others have to compute what it did, and wait as before.

The number grows fast and shrinks slowly. It does not flap:

- the load per node at which one is removed, counted without that node, is far below that at which one is added;
- if nodes have to be added soon after a removal, the next removal takes twice as long.

This module has no clock and no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

LONGEST_WAIT = 16.0
"""Maximum of the time before a removal, as a multiple of `ScalingRules.shrink_after_s`."""


@dataclass(frozen=True, slots=True)
class ScalingRules:
    """When to change the number of cache nodes. A load is the busy share of the time of a node's event loop.

    `grow_at`: mean load over `grow_after_s` from which nodes are added, as many as should lower it to `aim`.
    `shrink_at`: a node is removed if the others would have had less than this load all through `shrink_after_s`.
    """

    grow_at: float = 0.7
    aim: float = 0.5
    shrink_at: float = 0.35
    grow_after_s: float = 5.0
    shrink_after_s: float = 300.0


@dataclass(frozen=True, slots=True)
class GroupLoad:
    """Load of the cache nodes of a storage group: `computing` is that of all together, `waiting` the mean."""

    computing: float
    waiting: float


@dataclass(frozen=True, slots=True)
class LoadSample:
    """The load of each storage group between two times."""

    from_s: float
    to_s: float
    groups: tuple[GroupLoad, ...]

    def per_node(self, nodes: int) -> float:
        """Return the load of each node of the busiest group if there were `nodes` per group."""
        return max(group.computing / nodes + group.waiting for group in self.groups)


@dataclass(frozen=True, slots=True)
class LoopUsage:
    """Seconds that the event loop of a node has computed and waited since its process started; `pid`: its id."""

    pid: int
    computed_s: float
    waited_s: float


def wanted_nodes(samples: Sequence[LoadSample], nodes: int, least: int, most: int, rules: ScalingRules) -> int:
    """Return how many cache nodes each storage group should have, from `least` to `most`; `nodes`: the present number.

    `samples`: the load since that number last changed, oldest first, without gaps.
    """
    if not least <= nodes <= most:
        return min(max(nodes, least), most)
    load = mean_load(samples, nodes, rules.grow_after_s)
    if load is not None and load >= rules.grow_at:
        return min(max(math.ceil(load * nodes / rules.aim), nodes + 1), most)
    return nodes - 1 if nodes > least and _has_spare(samples, nodes, rules) else nodes


def mean_load(samples: Sequence[LoadSample], nodes: int, span_s: float) -> float | None:
    """Return the mean load per node over the last `span_s` seconds, if there were `nodes`; None if it is not known."""
    if not samples:
        return None
    since_s = samples[-1].to_s - span_s
    total = 0.0
    for sample in reversed(samples):
        total += (sample.to_s - max(sample.from_s, since_s)) * sample.per_node(nodes)
        if sample.from_s <= since_s:
            return total / span_s
    return None


def _has_spare(samples: Sequence[LoadSample], nodes: int, rules: ScalingRules) -> bool:
    """Return whether one node fewer would have carried the load all the time, with room for more."""
    if not samples or samples[0].from_s > samples[-1].to_s - rules.shrink_after_s:
        return False
    total, since_s = 0.0, samples[0].from_s
    for sample in samples:
        total += (sample.to_s - sample.from_s) * sample.per_node(nodes - 1)
        span_s = sample.to_s - since_s
        if span_s >= rules.grow_after_s:
            if total >= span_s * rules.shrink_at:
                return False
            total, since_s = 0.0, sample.to_s
    return True


class LoadMonitor:
    """Tracks the recent load from the reports of the nodes, and decides on their number."""

    def __init__(self, rules: ScalingRules) -> None:
        self._rules = self._first_rules = rules
        self._samples: list[LoadSample] = []
        self._last: dict[str, LoopUsage] = {}
        self._at_s = 0.0
        self._removed_s: float | None = None  # of the last removal, until nodes are added

    def take(self, at_s: float, groups: Sequence[Mapping[str, LoopUsage]]) -> None:
        """Take the reports of each storage group's nodes, by name; nodes that don't respond are left out.

        A node that does not respond counts as idle, since others then do its work.
        """
        span_s = at_s - self._at_s
        last, self._last, self._at_s = self._last, {k: v for group in groups for k, v in group.items()}, at_s
        if not last or span_s <= 0:
            return
        self._samples.append(LoadSample(at_s - span_s, at_s, tuple(_load_of(group, last, span_s) for group in groups)))
        while len(self._samples) > 1 and self._samples[1].from_s <= at_s - self._rules.shrink_after_s:
            del self._samples[0]

    def wanted(self, nodes: int, least: int, most: int) -> int:
        """Return the number of nodes that each storage group should have; see `wanted_nodes`."""
        return wanted_nodes(self._samples, nodes, least, most, self._rules)

    def load(self, nodes: int) -> float | None:
        """Return the present load per node of the busiest group; None while it is not known."""
        return mean_load(self._samples, nodes, self._rules.grow_after_s)

    def changed(self, at_s: float, before: int, after: int) -> None:
        """Drop the samples after a change of the number of nodes, and adapt the wait before the next removal."""
        self.forget()
        removed_s, self._removed_s = self._removed_s, at_s if after < before else None
        if removed_s is None or after < before:
            return
        doubled_s = 2 * self._rules.shrink_after_s
        first_s = self._first_rules.shrink_after_s
        next_s = min(doubled_s, first_s * LONGEST_WAIT) if at_s - removed_s < doubled_s else first_s
        self._rules = replace(self._rules, shrink_after_s=next_s)

    def forget(self) -> None:
        """Forget the past load."""
        self._samples.clear()
        self._last = {}


def _load_of(group: Mapping[str, LoopUsage], last: Mapping[str, LoopUsage], span_s: float) -> GroupLoad:
    pairs = [(last[name], usage) for name, usage in group.items() if name in last and last[name].pid == usage.pid]
    computed_s = sum(after.computed_s - before.computed_s for before, after in pairs)
    waited_s = sum(after.waited_s - before.waited_s for before, after in pairs)
    return GroupLoad(computed_s / span_s, waited_s / span_s / max(1, len(pairs)))
