"""Which buckets and timelines replicas serve while buckets move between groups. *Pure* (scripts, see `effects.py`).

A replica leaves foreign buckets out of its lists. So a list proves nothing about a bucket unless the replica has served
that bucket from before the request until after it. The states of the rebalancing that the replica had applied at these
two moments show that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TypeAlias, TypeVar

import msgspec

from ..errors import Unavailable
from ..identity.incarnations import current
from ..messages import (
    OK,
    Arrived,
    AskArrived,
    AskLives,
    AskVersions,
    Lives,
    Settle,
    Settled,
    Versions,
    pack_i64,
    unpack_i64,
)
from ..node_names import group_of
from ..placement.rebalancing import Rebalancing, moving_buckets, owners_during
from ..placement.routing import Routing
from ..support.backoff import doubled_s
from ..support.lazy_numpy import np, npt
from .effects import Call, CallFailed, Script, Sleep, reason_of
from .view import View

T = TypeVar("T")

MOVE_ATTEMPTS = 12  # with the pauses between them, some seconds: a batch of buckets is sealed for much less
_MOVE_PAUSE_S = 0.02
_LONGEST_MOVE_PAUSE_S = 1.0

ServedBuckets: TypeAlias = "npt.NDArray[np.bool_]"
"""Whether a bucket was served, for each bucket."""


def query_rebalancing(view: View, nodes: Sequence[str], call_timeout_s: float) -> Script[list[Rebalancing | None]]:
    """Return the state of the rebalancing that each replica has applied, None if there has never been one.

    Raises Unavailable, also while a replica has yet to copy buckets that it should serve.
    """
    calls = [Call(node, query, call_timeout_s) for node in nodes for query in (AskLives(), AskArrived())]
    answers = yield calls
    found = []
    for node, lives, arrived in zip(nodes, answers[::2], answers[1::2], strict=True):
        if not isinstance(lives, Lives) or not isinstance(arrived, Arrived):
            raise Unavailable(f"{node}: {reason_of(lives if not isinstance(lives, Lives) else arrived)}")
        version = 0 if lives.growth is None else lives.growth.version
        if not lives.votes or arrived.missing or arrived.version != version:
            raise Unavailable(f"{node} is still copying buckets that have moved to it")
        found.append(lives.growth)
    return found


def served_between(routing: Routing, group: int, first: Rebalancing | None, last: Rebalancing | None) -> ServedBuckets:
    """Return which buckets a replica of a group has served without interruption, from one state to a later one."""
    served = _served_at(routing, group, first)
    if last is not None and last != first:
        served &= _served_at(routing, group, last)
        served[moving_buckets(routing.static_map, last.low, last.high)[last.moved_since(first)]] = False
    return served


def _served_at(routing: Routing, group: int, rebalancing: Rebalancing | None) -> ServedBuckets:
    topology, static_map = routing.topology, routing.static_map
    if rebalancing is None:
        if topology.growth is None:
            return np.asarray(static_map.owners(topology.storage_groups) == group)
        moved = topology.growth.turns[0][1]
        rebalancing = msgspec.structs.replace(topology.growth, moved=moved, batch=0, sealed=False)
    served = np.asarray(owners_during(static_map, rebalancing) == group)
    if rebalancing.sealed:
        served[moving_buckets(static_map, rebalancing.low, rebalancing.high)[rebalancing.span]] = False
    return served


def groups_in_use(view: View) -> int:
    """Return how many storage groups may have buckets. A topology names new groups before their nodes have started."""
    topology = view.routing.topology
    growth = topology.growth
    return topology.storage_groups if growth is None or growth.done or growth.is_under_way else growth.low


def shared_timeout_s(view: View) -> float:
    """Return the time-out of a call that is of use in part: short while some storage groups seem down, but not all."""
    groups = map(view.routing.storage_nodes, range(groups_in_use(view)))
    are_down = {2 * sum(map(view.is_suspect, nodes)) >= len(nodes) for nodes in groups}
    return min(view.settings.timeout_s, 2 * view.attempt_timeout_s()) if len(are_down) > 1 else view.settings.timeout_s


def groups_to_list(view: View) -> list[int]:
    """Return the storage groups in the order in which to query them for their tables.

    While buckets move, each group comes twice, since no group lists a bucket that is being handed over.
    """
    rebalancing = view.routing.topology.growth
    groups = list(range(view.routing.topology.storage_groups))
    return groups if rebalancing is None or rebalancing.done else 2 * groups


def ask_group(view: View, group: int, ask: Callable[[], Script[T]]) -> Script[T | None]:
    """Return the result of a query to a storage group; None if the group does not respond and has no buckets.

    Its nodes have then yet to start, or were removed. Raises Unavailable for any other group.
    """
    while group < view.routing.topology.storage_groups:
        was_in_use = group < groups_in_use(view)
        try:
            return (yield from ask())
        except Unavailable:
            yield from await_move(view, 1)
            if group >= groups_in_use(view):
                break
            if was_in_use:
                raise
    return None


def await_move(view: View, attempt: int) -> Script[None]:
    """Request a new topology, and wait until the buckets of a batch may be served again. `attempt`: from 1."""
    view.on_stale()
    yield Sleep(doubled_s(_MOVE_PAUSE_S, attempt - 1, _LONGEST_MOVE_PAUSE_S))


def served_versions(
    view: View, nodes: Sequence[str], timelines: list[bytes], call_timeout_s: float
) -> Script[dict[bytes, int]]:
    """Return for each timeline a version that is at least every version acknowledged before this call.

    Timelines that no majority of these replicas serves are left out.

    A majority of the replicas is asked (docs/internals/design.md). Where one of them has an open entry, that entry may
    have been chosen: a replica settles it first. Raises Unavailable.
    """
    majority = len(nodes) // 2 + 1
    answers: dict[str, Versions] = {}
    tally = _Tally(timelines, [])
    waiting = sorted(nodes, key=view.is_suspect)
    while waiting and (tally.answers < majority or any(count < majority for count in tally.votes.values())):
        needed = max(1, majority - tally.answers)
        asked, waiting = waiting[:needed], waiting[needed:]
        found = yield [Call(node, AskVersions(timelines), call_timeout_s) for node in asked]
        for node, answer in zip(asked, found, strict=True):
            if isinstance(answer, Versions) and len(answer.chosen) == 8 * len(timelines):
                answers[node] = answer
            else:
                view.suspect(node)
        tally = _Tally(timelines, current(answers).values())
    votes, floors = tally.votes, tally.floors
    if tally.answers < majority:
        raise Unavailable(f"no majority of storage group {group_of(nodes[0])[1]} reports its versions")
    opened = {timeline for timeline in tally.opened if votes[timeline] >= majority}
    if opened:
        floors.update((yield from _settle(view, nodes, sorted(opened), floors, call_timeout_s)))
    return {timeline: version for timeline, version in floors.items() if votes[timeline] >= majority}


class _Tally:
    """The combined responses of replicas.

    `answers`: their number. By timeline: `votes`, how many of them serve it, and `floors`, the greatest version that
    may be chosen. `opened`: timelines for which that is not known yet.
    """

    def __init__(self, timelines: Sequence[bytes], answers: Collection[Versions]) -> None:
        self.answers = len(answers)
        self.votes = dict.fromkeys(timelines, 0)
        self.floors = dict.fromkeys(timelines, 0)
        self.opened: set[bytes] = set()
        for answer in answers:
            chosen = unpack_i64(answer.chosen)
            for part in answer.opens:
                if 0 <= part.index < len(chosen):
                    chosen[part.index] += 1
                    self.opened.add(timelines[part.index])
            for timeline, version in zip(timelines, chosen, strict=True):
                if version >= 0:  # else its bucket belongs to another group, as far as this replica knows
                    self.votes[timeline] += 1
                    self.floors[timeline] = max(self.floors[timeline], version)


def _settle(
    view: View, nodes: Sequence[str], timelines: list[bytes], floors: dict[bytes, int], call_timeout_s: float
) -> Script[dict[bytes, int]]:
    """Return versions of the timelines whose open entries could be settled; the others keep the version found."""
    entries = pack_i64([floors[timeline] for timeline in timelines])
    message = Settle(timelines, entries, int(call_timeout_s * 900))
    for node in sorted(nodes, key=view.is_suspect):
        (answer,) = yield [Call(node, message, call_timeout_s)]
        if not isinstance(answer, Settled):
            if isinstance(answer, CallFailed):
                view.suspect(node)
            continue
        view.trust(node)
        versions = unpack_i64(answer.versions)
        if not len(versions) == len(answer.outcomes) == len(timelines):
            return {}
        found = zip(timelines, answer.outcomes, versions, strict=True)
        return {timeline: version for timeline, outcome, version in found if outcome == OK}
    return {}
