"""Incarnations of the replicas, as far as a reader knows them (*pure*).

A replica that lost its data comes back under a new incarnation, after every other voter has recorded that durably. Its
old process may still run somewhere and respond to readers. So a response counts as a vote only if no other response has
named a later incarnation of its sender. This is enough, because any majority that includes the old process also
includes a voter that knows the new incarnation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, TypeVar

from ..base.node_names import NodeName, node_name


class Response(Protocol):
    """A response with the incarnations that its sender has seen, by replica."""

    @property
    def incarnations(self) -> Sequence[int]: ...


R = TypeVar("R", bound=Response)


class Incarnations:
    """The greatest incarnation of each replica that any response has named.

    `generation` grows whenever a known incarnation is replaced: votes gathered before may come from the old one.
    """

    def __init__(self) -> None:
        self.generation = 0
        self._last_accepted: dict[str, Sequence[int]] = {}
        self._greatest: dict[str, int] = {}

    def is_current(self, node: str, seen: Sequence[int]) -> bool:
        """Record the incarnations that `node` has `seen`, by replica. Return whether its response counts as a vote."""
        if not seen or self._last_accepted.get(node) == seen:
            return True
        tier, group, number = NodeName.parse(node)
        for replica, incarnation in enumerate(seen):
            name = node_name(tier, group, replica)
            known = self._greatest.get(name, 0)
            if incarnation > known:
                self._greatest[name] = incarnation
                if known:
                    self.generation += 1
                    self._last_accepted.clear()
        if number >= len(seen) or seen[number] < self._greatest.get(node, 0):
            return False
        self._last_accepted[node] = seen
        return True


def current(responses: Mapping[str, R]) -> dict[str, R]:
    """Filter responses, keyed by node, down to those that count as votes."""
    known = Incarnations()
    for node, one in responses.items():
        known.is_current(node, one.incarnations)
    return {node: one for node, one in responses.items() if known.is_current(node, one.incarnations)}
