"""Which buckets and timelines replicas serve while buckets move between groups. *Pure* (scripts, see `effects.py`).

A replica leaves foreign buckets out of its lists. So a list proves nothing about a bucket unless the replica has served
that bucket from before the request until after it. The states of the rebalancing that the replica had applied at these
two moments show that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TypeAlias, TypeVar

import msgspec

from ...base.support.backoff import doubled_s
from ...base.support.lazy_numpy import np, npt
from ...base.support.majority import is_majority, majority_of
from ...errors import Unavailable
from ...model.keys import bucket_of
from ...model.messages import (
    Arrived,
    AskArrived,
    AskBootIds,
    AskVersions,
    BootIds,
    Versions,
    unpack_i64,
)
from ...model.placement.rebalancing import Rebalancing, moving_buckets, owners_during
from ...model.placement.routing import Routing
from .effects import Call, Script, Sleep, reason_of
from .replicas import NotServed, Query, Timeouts, ask_any, ask_majority, settle
from .view import View

T = TypeVar("T")

TIMELINES_AT_ONCE = 1_000  # in one message
MOVE_ATTEMPTS = 12  # with the pauses between them, some seconds: a batch of buckets is sealed for much less
_MOVE_PAUSE_S = 0.02
_LONGEST_MOVE_PAUSE_S = 1.0

ServedBuckets: TypeAlias = "npt.NDArray[np.bool_]"
"""Whether a bucket was served, for each bucket."""


def query_rebalancing(view: View, node: str) -> Script[Rebalancing | None]:
    """Return the state of the rebalancing that a replica has applied, None if there has never been one.

    Raises Unavailable, also while it has yet to copy buckets that it should serve.
    """
    boots, arrived = yield [Call(node, query, view.attempt_timeout_s()) for query in (AskBootIds(), AskArrived())]
    if not isinstance(boots, BootIds) or not isinstance(arrived, Arrived):
        raise Unavailable(f"{node}: {reason_of(boots if not isinstance(boots, BootIds) else arrived)}")
    version = 0 if boots.rebalancing is None else boots.rebalancing.version
    if not boots.votes or arrived.missing or arrived.version != version:
        raise Unavailable(f"{node} is still copying buckets that have moved to it")
    return boots.rebalancing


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
        if topology.rebalancing is None:
            return np.asarray(static_map.owners(topology.storage_groups) == group)
        moved = topology.rebalancing.turns[0][1]
        rebalancing = msgspec.structs.replace(topology.rebalancing, moved=moved, batch=0, sealed=False)
    served = np.asarray(owners_during(static_map, rebalancing) == group)
    if rebalancing.sealed:
        served[moving_buckets(static_map, rebalancing.low, rebalancing.high)[rebalancing.span]] = False
    return served


def groups_in_use(view: View) -> int:
    """Return how many storage groups may have buckets. A topology names new groups before their nodes have started."""
    topology = view.routing.topology
    rebalancing = topology.rebalancing
    return (
        topology.storage_groups
        if rebalancing is None or rebalancing.done or rebalancing.is_under_way
        else rebalancing.low
    )


def seems_down(view: View, group: int) -> bool:
    """Return whether the replicas of a storage group that are not suspected are less than a majority."""
    nodes = view.routing.storage_nodes(group)
    return not is_majority(len(nodes) - sum(map(view.is_suspect, nodes)), len(nodes))


def shared_timeout_s(view: View) -> float:
    """Return the time-out of a call that is of use in part: short while some storage groups seem down, but not all."""
    are_down = {seems_down(view, group) for group in range(groups_in_use(view))}
    return min(view.settings.timeout_s, 2 * view.attempt_timeout_s()) if len(are_down) > 1 else view.settings.timeout_s


def groups_to_list(view: View) -> list[int]:
    """Return the storage groups in the order in which to query them for their tables.

    While buckets move, each group comes twice, since no group lists a bucket that is being handed over.
    """
    rebalancing = view.routing.topology.rebalancing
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
        except Unavailable as error:
            if error.group:
                raise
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


def despite_moves(
    view: View, step: Callable[[], Script[T]], attempts: int = MOVE_ATTEMPTS, retried: type[Unavailable] = Unavailable
) -> Script[T]:
    """Repeat a step that fails, with a new topology each time, unless it has met a group that is down."""
    for attempt in range(1, attempts):
        try:
            return (yield from step())
        except retried as error:
            if error.group or view.closing:
                raise
        yield from await_move(view, attempt)
    return (yield from step())


def parts_by_group(view: View, timelines: Sequence[bytes]) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the timelines of each storage group, in parts for one message."""
    groups: dict[int, list[bytes]] = {}
    for group, timeline in zip(view.routing.storage_groups(timelines), timelines, strict=True):
        groups.setdefault(group, []).append(timeline)
    for group, its in groups.items():
        for start in range(0, len(its), TIMELINES_AT_ONCE):
            yield group, its[start : start + TIMELINES_AT_ONCE]


def by_group(
    view: View, timelines: Sequence[bytes], ask: Callable[[int, list[bytes]], Script[Mapping[bytes, T]]]
) -> Script[dict[bytes, T]]:
    """Ask each storage group about its timelines, even while they move. Return all answers. Raises Unavailable.

    What `ask` leaves out is asked for again, with a new topology. So is all of a part if it raises NotServed, or if it
    fails and the part has left that group. For buckets, pass their system timelines.
    """
    found: dict[bytes, T] = {}
    left, reason = list(timelines), ""
    for attempt in range(MOVE_ATTEMPTS):
        if attempt:
            yield from await_move(view, attempt)
        for group, part in parts_by_group(view, left):
            try:
                if group < view.routing.topology.storage_groups:  # else it was removed meanwhile
                    found.update((yield from ask(group, part)))
            except NotServed as error:
                reason = f": {error.message}"
            except Unavailable:
                yield from await_move(view, 1)
                if group in view.routing.storage_groups(part):
                    raise
        if not (left := [timeline for timeline in left if timeline not in found]):
            return found
    raise Unavailable(f"bucket {bucket_of(left[0])} is moving to another storage group, and none serves it{reason}")


def versions_query(timelines: list[bytes], timeouts: Timeouts) -> Query[Versions]:
    return Query(AskVersions(timelines), Versions, timeouts, lambda answer: len(answer.chosen) == 8 * len(timelines))


def served_versions(
    view: View, nodes: Sequence[str], timelines: list[bytes], call_timeout_s: float
) -> Script[dict[bytes, int]]:
    """Return for each timeline a version that is at least every version acknowledged before this call.

    Timelines that no majority of these replicas serves are left out.

    A majority of the replicas is asked (docs/internals/design.md). Where one of them has an open entry, that entry may
    have been chosen: a replica settles it first. Raises Unavailable.
    """
    majority, timeouts = majority_of(len(nodes)), Timeouts(call_timeout_s)

    def serve_all(answers: dict[str, Versions]) -> bool:
        return all(count >= majority for count in _Tally(timelines, answers.values()).votes.values())

    answers = yield from ask_majority(view, nodes, versions_query(timelines, timeouts), serve_all)
    tally = _Tally(timelines, answers.values())
    floors = {timeline: version for timeline, version in tally.floors.items() if tally.votes[timeline] >= majority}
    if entries := {timeline: floors[timeline] for timeline in sorted(tally.opened) if timeline in floors}:
        with suppress(Unavailable):  # an entry that can't be settled counts as chosen
            floors |= yield from ask_any(view, nodes, settle(entries, 0.9 * call_timeout_s, timeouts))
    return floors


class _Tally:
    """The combined responses of replicas.

    By timeline: `votes`, how many of them serve it, and `floors`, the greatest version that may be chosen. `opened`:
    timelines for which that is not known yet.
    """

    def __init__(self, timelines: Sequence[bytes], answers: Collection[Versions]) -> None:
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
