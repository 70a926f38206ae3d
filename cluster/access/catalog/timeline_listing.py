"""Scripts that list the timelines of a table, in a stable order (see `effects.py`). *Pure*.

The order is that of the timelines' keys: by bucket, then by owner. All storage groups are queried at once, each about
its own buckets. The responses of a majority of a group's replicas name every timeline with an acknowledged write,
because one of them has accepted it. A replica's figures count if it has applied everything that may have been
acknowledged, as far as any of the others knows. So only one counts items, and the others list versions. If it is
behind, or a write is in progress, one replica at a time is queried again. What no replica knows is left to a read: the
newest item of an owner may be in the cold tier.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from contextlib import suppress
from functools import partial
from itertools import chain, compress, count, repeat
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ...base.support.backoff import pause_before_s
from ...base.support.lazy_numpy import np, npt
from ...errors import Unavailable
from ...infra.scripting.bucket_ownership import despite_moves
from ...infra.scripting.effects import Script, Sleep, side_by_side
from ...infra.scripting.replicas import OF_CLIENTS, Query, ask_majority, replicas_of
from ...infra.scripting.view import View
from ...model.keys import MIN_TIMESTAMP, bucket_of, bucket_prefix
from ...model.messages import (
    BULK_READS,
    HAS_MORE,
    HOLDS_ROWS,
    IS_OPEN,
    IS_PURGING,
    IS_UNSURE,
    AskOwners,
    OwnersList,
    unpack_i64,
)
from ...model.placement.bucket_set import BucketSet

ENOUGH_S = 1.0  # a page that takes longer ends early
EMPTY_S = 10.0  # the same for a page without any timeline
_GROUPS_AT_ONCE = 8  # storage groups that are asked at first, as far as possible
_WIDER = 8  # factor by which the range of buckets grows while a page has room for more
_SPARE = 16  # timelines that each group may list beyond its share of a page
_RETRIES = 4  # times that replicas are asked about timelines with open entries
_RETRY_PAUSE_S = 0.005
_IDLE_PAGE = 1_000  # timelines that `find_idle` checks in one call


class ListedTimeline(NamedTuple):
    """One timeline. `version` includes all acknowledged writes. `items`: visible ones; `newest`: their last timestamp.

    `has_more`: there may be further items. `is_sure`: False if it takes a read to find the newest item, or whether
    there is any. `horizon`: items with a lower timestamp have expired.

    A brief listing has the following instead of figures of items. `may_hold_rows`: False if all its rows in all tiers
    are wiped. `written_us`: when it was last written; 0 if that is unknown or it has no rows. `now_us`: the earliest
    clock among the replicas that responded. `waiting_us`: the earliest of theirs, see `OwnersList`.
    """

    timeline: bytes
    version: int
    items: int
    newest: int
    has_more: bool
    is_sure: bool
    horizon: int = MIN_TIMESTAMP
    may_hold_rows: bool = True
    written_us: int = 0
    now_us: int = 0
    waiting_us: int = 0


class TimelineListing(NamedTuple):
    """Timelines in the order of their keys. `next`: where to continue, any bytes between two keys; b"" at the end."""

    found: list[ListedTimeline]
    next: bytes


def list_timelines(
    view: View,
    table: bytes,
    prefix: bytes,
    cursor: bytes,
    limit: int,
    *,
    brief: bool = False,
    only_versions: bool = False,
    end_bucket: int | None = None,
    only: BucketSet | None = None,
) -> Script[TimelineListing]:
    """Return up to `limit` timelines of a table from `cursor` on, whose owners begin with `prefix`.

    There may be fewer although more follow. Timelines without items are included. `brief`: see `ListedTimeline`.
    `only_versions`: nothing else is needed of them. `end_bucket`: the list ends before this one. `only`: no group is
    asked about other buckets. Raises Unavailable.
    """
    began_s = view.now()
    found: list[ListedTimeline] = []
    parts = 0
    topology = view.routing.topology
    width = topology.buckets if topology.storage_groups <= _GROUPS_AT_ONCE or only is not None else _GROUPS_AT_ONCE
    end = topology.buckets if end_bucket is None else end_bucket
    if only_versions and not BULK_READS.is_open(topology.cluster_version):
        brief, only_versions = True, False  # the cheapest list of release 0.9
    while cursor and len(found) < limit:
        if parts and view.now() > began_s + (ENOUGH_S if found else EMPTY_S):
            break
        query = AskOwners(table, prefix, cursor, b"", limit - len(found), is_brief=brief, only_versions=only_versions)
        part = yield from despite_moves(view, partial(_part, view, query, width, end, only))
        found += part.found
        cursor, parts, width = part.next, parts + 1, width * _WIDER
    return TimelineListing(found, cursor)


def has_timelines(view: View, table: bytes) -> Script[bool]:
    """Return whether a table was ever written. Raises Unavailable."""
    found, cursor = list[ListedTimeline](), bucket_prefix(0)
    while cursor and not found:
        found, cursor = yield from list_timelines(view, table, b"", cursor, 1, brief=True)
    return bool(found)


class IdlePage(NamedTuple):
    """`unsettled`: timelines whose last entry no replica knew to be chosen. `next`: a cursor, b"" at the end."""

    idle: list[ListedTimeline]
    unsettled: list[bytes]
    next: bytes


def find_idle(
    view: View, table: bytes, cursor: bytes, idle_us: int, now_us: int, only: BucketSet | None = None
) -> Script[IdlePage]:
    """Return the non-empty timelines from `cursor` on that were last written over `idle_us` before `now_us`.

    The clocks of the storage nodes that answer have to agree, so that no single clock decides by running ahead.
    Raises Unavailable.
    """
    found, next_cursor = yield from list_timelines(view, table, b"", cursor, _IDLE_PAGE, brief=True, only=only)
    idle = [one for one in found if 0 < one.written_us < min(now_us, one.now_us) - idle_us]
    return IdlePage(idle, [one.timeline for one in found if not one.is_sure], next_cursor)


class _ReplicaInfo(NamedTuple):
    """What one replica says of a timeline, see `OwnersList`."""

    flags: int
    version: int
    horizon: int
    items: int
    newest: int
    written_us: int
    now_us: int


class _Floor(NamedTuple):
    """What a replica must have applied of a timeline for its figures to count: this version, and this horizon.

    `is_doubted`: a replica is unsure, maybe about a horizon that the others have not heard of.
    """

    version: int
    horizon: int
    is_doubted: bool

    def is_met_by(self, info: _ReplicaInfo) -> bool:
        return info.version >= self.version and info.horizon >= self.horizon


def _judge(
    answers: list[OwnersList], wanted: set[bytes], *, needs_items: bool
) -> tuple[dict[bytes, ListedTimeline], dict[bytes, _Floor]]:
    """Return the timelines whose figures the least majority knows, and what is needed to know those of the others."""
    answers = sorted(answers, key=attrgetter("only_versions"))
    useful = sum(not (needs_items and answer.only_versions) for answer in answers)  # the first ones
    listed = _agreed(answers) if useful else {}
    floors: dict[bytes, _Floor] = {}
    others = wanted.difference(listed)
    by_replica = [_facts_in(answer, others) for answer in answers] if others else []
    for name in dict.fromkeys(chain(*by_replica)):
        reported = [one[name] for one in by_replica if name in one]
        version, horizon = max(f.version + bool(f.flags & IS_OPEN) for f in reported), max(f.horizon for f in reported)
        floor = _Floor(version, horizon, any(f.flags & IS_UNSURE for f in reported))
        usable = [one[name] for one in by_replica[:useful] if name in one]
        info = max(filter(floor.is_met_by, usable), key=attrgetter("written_us"), default=None)
        if info is None:
            floors[name] = floor
        else:
            listed[name] = _listed(name, _with_agreed_times(info, reported, len(answers)), floor)
    return listed, floors


def _agreed(answers: list[OwnersList]) -> dict[bytes, ListedTimeline]:
    """Return the timelines without an open entry of which all replicas say the same: nearly all. This saves time."""
    names, ours = answers[0].timelines, _columns_of(answers[0])
    flags, versions, horizons, items, newest, written = ours
    is_agreed = flags & IS_OPEN == 0
    for other in answers[1:]:
        places = dict(zip(other.timelines, count())) if other.timelines[: len(names)] != names else None
        at = np.arange(len(names)) if places is None else np.fromiter(map(places.get, names, repeat(-1)), np.int64)
        theirs = np.pad(_columns_of(other), ((0, 0), (0, 1)), constant_values=-1)[:, at]
        if other.only_versions:  # it has not looked at rows or blocks
            theirs[0] |= flags & (HAS_MORE | IS_UNSURE)
            theirs[3:] = ours[3:]
        is_agreed &= (ours == theirs).all(axis=0)
    figures = versions, items, newest, flags & HAS_MORE != 0, flags & IS_UNSURE == 0, horizons
    use = flags & (HOLDS_ROWS | IS_PURGING) != 0, written
    now_us = min(answer.now_us for answer in answers)
    fields = zip(names, *(one.tolist() for one in (*figures, *use)), repeat(now_us), repeat(0))
    listed = map(tuple.__new__, repeat(ListedTimeline), fields)
    return dict(compress(zip(names, listed, strict=True), is_agreed.tolist()))


def _columns_of(answer: OwnersList) -> npt.NDArray[np.int64]:
    """Return the first six fields of `_ReplicaInfo` as rows."""
    written = answer.written or bytes(len(answer.versions))
    columns = answer.versions, answer.horizons, answer.items, answer.newest, written
    return np.stack([np.frombuffer(answer.flags, np.uint8), *(np.frombuffer(one, "<i8") for one in columns)])


def _with_agreed_times(info: _ReplicaInfo, reported: list[_ReplicaInfo], majority: int) -> _ReplicaInfo:
    """Return the facts with the latest write time and the earliest clock of a majority that has the last entry.

    Without such a majority the write time is unknown: one replica's time may be wrong.
    """
    times = [one.written_us for one in reported if one.version + bool(one.flags & IS_OPEN) >= info.version]
    written_us = max(times) if info.written_us and len(times) >= majority else 0
    return info._replace(written_us=written_us, now_us=min(one.now_us for one in reported))


def _part(view: View, query: AskOwners, width: int, end_bucket: int, only: BucketSet | None) -> Script[TimelineListing]:
    """Return timelines in the next `width` buckets below `end_bucket`, as many as fit. Raises Unavailable."""
    routing = view.routing
    first = bucket_of(query.cursor)
    last = min(first + width, end_bucket)
    owners = routing.storage_owners(first, last)
    wanted = np.ones(len(owners), np.bool_) if only is None else only.mask[first:last]
    present = np.unique(owners[wanted]).tolist()
    if down := view.read_outages.down.intersection(present):
        raise view.refusal(min(down))
    share = query.limit if len(present) <= 1 else query.limit * 5 // (4 * len(present)) + _SPARE
    groups = [sorted(replicas_of(view, group), key=view.is_suspect) for group in present]
    scripts = []
    for group, nodes in zip(present, groups, strict=True):
        buckets = np.packbits((owners == group) & wanted, bitorder="little").tobytes()
        message = msgspec.structs.replace(query, buckets=buckets, limit=share)
        scripts.append(ask_majority(view, nodes, _OneCounts(message)))
    majorities = yield from side_by_side(scripts)
    answers = [answer for by_node in majorities for answer in by_node.values()]
    end = min([answer.next for answer in answers if answer.next], default=b"")
    next_cursor = end or (bucket_prefix(last) if last < end_bucket else b"")
    names = sorted(dict.fromkeys(chain(*[answer.timelines for answer in answers])))  # of sorted runs
    del names[bisect_left(names, end) if end else len(names) :]
    if len(names) > query.limit:
        names, next_cursor = names[: query.limit], names[query.limit]
    found: dict[bytes, ListedTimeline] = {}
    again = []
    for nodes, by_node in zip(groups, majorities, strict=True):
        listed, floors = _judge(list(by_node.values()), set(names), needs_items=not query.only_versions)
        found |= listed
        uncounted = [node for node, answer in by_node.items() if answer.only_versions > query.only_versions]
        again.append(_ask_again(view, uncounted, nodes, query, floors, found))
    yield from side_by_side(again)
    if waiting_us := min([answer.waiting_us for answer in answers if answer.waiting_us], default=0):
        found = {name: listed._replace(waiting_us=waiting_us) for name, listed in found.items()}
    return TimelineListing(list(map(found.__getitem__, names)), next_cursor)


class _OneCounts:
    """Asks replicas for a list. Only one reads the items: the others are needed to show that it is not behind."""

    def __init__(self, message: AskOwners) -> None:
        self._message = message
        self._counting = ""

    def __call__(self, view: View, node: str) -> Script[OwnersList]:
        self._counting, message = self._counting or node, self._message
        may_spare = not message.is_brief and BULK_READS.is_open(view.routing.topology.cluster_version)
        if node != self._counting and may_spare:  # a write time needs a majority
            message = msgspec.structs.replace(message, only_versions=True)
        try:
            return (yield from _owners_query(message)(view, node))
        except Unavailable:
            self._counting = "" if node == self._counting else self._counting
            raise


def _ask_again(
    view: View,
    uncounted: list[str],
    nodes: list[str],
    query: AskOwners,
    floors: dict[bytes, _Floor],
    found: dict[bytes, ListedTimeline],
) -> Script[None]:
    """Ask one replica of a group at a time about timelines, until one has applied what is needed.

    Those that have only listed versions may have it already, so they are asked first, and at once.
    """
    later = [(nodes[at % len(nodes)], pause_before_s(at + 1, _RETRY_PAUSE_S)) for at in range(_RETRIES)]
    for node, pause_s in [*zip(uncounted, repeat(0.0)), *later]:
        if not floors:
            return
        if pause_s:
            yield Sleep(pause_s)
        ask = _owners_query(AskOwners(query.table, b"", b"", b"", 0, list(floors), query.is_brief, query.only_versions))
        with suppress(Unavailable):
            for name, info in _facts_in((yield from ask(view, node)), floors).items():
                if floors[name].is_met_by(info):  # for a write time, the word of one replica is not enough
                    found[name] = _listed(name, info._replace(written_us=0), floors.pop(name))
    for name, floor in floors.items():
        found[name] = ListedTimeline(name, floor.version, 0, 0, True, False, floor.horizon)


def _owners_query(message: AskOwners) -> Query[OwnersList]:
    return Query(message, OwnersList, OF_CLIENTS, is_well_formed)


def _facts_in(answer: OwnersList, wanted: Container[bytes]) -> dict[bytes, _ReplicaInfo]:
    """Return what an answer says of some timelines."""
    columns = answer.versions, answer.horizons, answer.items, answer.newest
    written = unpack_i64(answer.written) if answer.written else repeat(0)
    info = zip(answer.flags, *map(unpack_i64, columns), written, repeat(answer.now_us), strict=False)
    return {name: _ReplicaInfo(*one) for name, one in zip(answer.timelines, info, strict=True) if name in wanted}


def is_well_formed(answer: OwnersList) -> bool:
    """Return whether all columns of an answer have the same length."""
    count = len(answer.timelines)
    columns = answer.versions, answer.horizons, answer.items, answer.newest, answer.written or answer.versions
    return len(answer.flags) == count and all(len(column) == 8 * count for column in columns)


def _listed(timeline: bytes, info: _ReplicaInfo, floor: _Floor) -> ListedTimeline:
    is_sure = not (floor.is_doubted or info.flags & IS_UNSURE)
    figures = info.items, info.newest, bool(info.flags & HAS_MORE), is_sure, info.horizon
    use = bool(info.flags & (HOLDS_ROWS | IS_PURGING)), info.written_us, info.now_us
    return ListedTimeline(timeline, info.version, *figures, *use)
