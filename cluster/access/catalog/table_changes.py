"""`Table.changes`: which timelines of a table have changed, by the journals of the replicas. *Pure* (scripts).

A chosen entry was accepted by a majority, and each acceptance is in that replica's journal. So the journals of any
majority name it. The cursor has a position in each journal, and all are read, since any replica may be needed next.

Why nothing is missed:

* A replica does not list an entry again when others complete its majority, and those may die. So a position passes an
  open entry only when it is known to be chosen, and is told.
* A new position (at the start, after a gap in the journal, in a new incarnation) says nothing of what came before it.
  So it counts only after a *scan* of that replica's timelines. If a majority of other journals is read to its end, the
  scan has only the open entries to add, and the caller sees nothing of it. Else it tells all: a restart.
* Buckets move past the journals. So those that have moved are scanned, and each move ends in a restart. A replica
  that has yet to copy some puts off its scan.
* A storage group without a majority keeps its positions, and a timeline in quarantine stays in the cursor. The others
  go on, but no page says that it is the last.
"""

from __future__ import annotations

import base64
import zlib
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import reduce
from itertools import chain, groupby
from operator import itemgetter
from typing import Annotated, NamedTuple

import msgspec

from ...base.support.majority import is_majority, majority_of
from ...base.support.public_names import public
from ...errors import InvalidRequest, Unavailable
from ...infra.scripting.bucket_ownership import await_move, despite_moves, groups_in_use, seems_down, versions_query
from ...infra.scripting.effects import Script, Sleep, side_by_side
from ...infra.scripting.replicas import OF_CLIENTS, Query, ask_each, majority_among, settle
from ...infra.scripting.view import View
from ...model.keys import bucket_of, bucket_prefix, split_timeline, timeline_key
from ...model.messages import (
    IS_OPEN,
    AskTableChanges,
    Position,
    TableChanges,
    unpack_i64,
)
from ...model.messages.owners import MAX_UNREAD
from ...model.placement.rebalancing import Rebalancing, moving_buckets
from ...model.timelines.partitions import ALL_PARTITIONS, has_timeline
from ..requests.item_refusals import text_if_utf8

PAGE_TIMELINES = 2_000  # asked for in one call, of the journals and of the scans each
_PATIENT_ATTEMPTS = 4  # to reach a replica that would save a restart
_PAUSES_S = (0.005, 0.02, 0.1, 0.5)  # for a write in progress, which settling would disturb
_SETTLE_S = 5.0
_CURSOR_BYTES = 1 << 20
_IN_QUARANTINE = "has a changed timeline in quarantine: `timetier status` names it"
_HAS_UNREAD = "?"  # after the cluster's id: an earlier release, which would drop `unread`, restarts instead

_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Seen = tuple[bytes, int, bool]
"""A timeline, its version at a replica, and whether the next entry is open there."""


@public
class ChangedOwner(NamedTuple):
    """An `owner` whose timeline has changed, and a `version` that the timeline has reached."""

    owner: str | bytes
    version: int


@public
class ChangesPage(NamedTuple):
    """Timelines that have `changed`. `cursor`: pass it to the next call, once you have processed the page.

    `more`: False if the page brings you up to date; a page may be empty although there is more. `restart`: it is not
    known what has changed, so this page and the next ones, until `more` is False, name every owner that was ever
    written, except those erased before your first call. Versions may be lower than those listed before, if the cluster
    was restored from a backup.
    """

    changed: list[ChangedOwner]
    cursor: str
    more: bool
    restart: bool


class FoundChanges(NamedTuple):
    """A page, with `versions` by owner. `seen`: what each replica has reported.

    `is_moving`: buckets are being handed over, and their changes may come later, even without `more`.
    `erasures`: see `_Cursor`.
    """

    versions: dict[bytes, int]
    cursor: str
    more: bool
    restart: bool
    seen: dict[str, list[_Seen]]
    is_moving: bool
    erasures: int = 0

    def page(self) -> ChangesPage:
        return ChangesPage(list(map(ChangedOwner._make, self.versions.items())), self.cursor, self.more, self.restart)

    def named_by(self, replicas: int) -> list[bytes]:
        """Return the timelines that so many replicas have reported, or more."""
        first, *others = self.seen.values()
        if len(others) + 1 >= replicas and all(rows == first for rows in others):  # as in the scan of a quiet table
            return list({row[0]: 0 for row in first if row[1]})
        counts = Counter(chain.from_iterable({row[0]: 0 for row in rows if row[1]} for rows in self.seen.values()))
        return [timeline for timeline, count in counts.items() if count >= replicas]


class _Place(msgspec.Struct, array_like=True, frozen=True):
    """How far one replica is read. `scan`: where its scan continues, b"" if it is done.

    `scan_end`: the bucket before which the scan ends, 0 for none. `unread`: see `TableChanges`.
    """

    position: tuple[_Number, _Number, _Number] = (0, 0, 0)
    scan: bytes = bucket_prefix(0)
    scan_end: int = 0
    unread: list[bytes] = []

    def merged(self, other: _Place) -> _Place:
        """Return a place with all that either has yet to read."""
        scans = [place for place in (self, other) if place.scan]
        scan, ends = min((place.scan for place in scans), default=b""), [place.scan_end for place in scans]
        # The position in an earlier incarnation of a replica is the lower one, and leads to a scan.
        position, unread = min(self.position, other.position), sorted({*self.unread, *other.unread})
        if len(unread) > MAX_UNREAD:
            return _Place(position)
        return _Place(position, scan, max(ends, default=0) if all(ends) else 0, unread)


class _Cursor(msgspec.Struct, array_like=True):
    """`placed`: the version of the last rebalancing that had ended. `places`: by storage node.

    `move`: `version` and `moved` of the state of a rebalancing up to which the scans cover the moved buckets.
    `erasures`: the version of the records of erasures before the first page, see `consumers/erased_names.py`.
    """

    table: bytes
    cluster: str
    placed: int
    places: dict[str, _Place]
    move: tuple[_Number, _Number] = (0, 0)
    erasures: _Number = 0


@dataclass
class _Round:
    """What each replica has `seen`, and its new place. `problem`: why a part of the table can't be read."""

    places: dict[str, _Place]
    seen: dict[str, list[_Seen]] = field(default_factory=dict)
    more: bool = False
    problem: Unavailable | None = None
    is_moving: bool = False


def changes_page(view: View, table: bytes, text: str | None, partitions: int = ALL_PARTITIONS) -> Script[ChangesPage]:
    """Return a worker's page after a cursor, with owners as bytes, erased ones too. Raises InvalidRequest, Unavailable.

    `partitions`: only owners of these. The cursor must be from a page of the same partitions, or of more.
    There is `more` while buckets are being handed over, so that a worker does not count as drained.
    """
    found = yield from read_changes(view, table, text, partitions)
    if found.is_moving and not found.more:
        found = found._replace(more=True)
        if not found.versions:
            yield from await_move(view, 3)
    return found.page()


def read_changes(
    view: View, table: bytes, text: str | None, partitions: int = ALL_PARTITIONS, *, pages: int = 1, erasures: int = 0
) -> Script[FoundChanges]:
    """Return about so many `pages` of changes at once. `erasures`: for a new cursor. Raises as `changes_page`."""
    cursor = _Cursor(table, "", 0, {}) if text is None else _decoded(text, table, view)
    # A restored cluster has other versions of the records, and may have erasures that the caller has yet to learn of.
    erasures_in = {view.routing.topology.cluster_id: erasures} if text is None else {cursor.cluster: cursor.erasures}
    restart, failures = False, -1

    def attempt() -> Script[FoundChanges]:
        nonlocal cursor, restart, failures
        failures += 1
        while True:
            topology = view.routing.topology
            rebalancing = topology.rebalancing
            ended = 0 if rebalancing is None else None if rebalancing.is_under_way else rebalancing.version
            if cursor.cluster != topology.cluster_id or ended not in (None, cursor.placed):
                cursor, restart = _Cursor(table, topology.cluster_id, ended or 0, {}), True
                cursor.erasures = erasures_in.get(topology.cluster_id, 0)
            # with new groups, a move may begin at any time
            placed = ended if rebalancing is None or rebalancing.done else None
            is_first = not cursor.places
            is_behind_move = (
                rebalancing is not None and rebalancing.is_under_way and not _scan_moved(view, cursor, rebalancing)
            )
            found = yield from _round(view, cursor, partitions, placed, failures, pages * PAGE_TIMELINES)
            if found is None:
                cursor.cluster = ""  # the next attempt restarts
                raise Unavailable("the journals are too short to be followed: raise storage.journal_mb")
            told = yield from _chosen_versions(view, found.seen)
            if found.problem and not (found.more or any(told.values())):
                raise found.problem
            cursor.places = found.places
            if not is_first:  # else it has only taken positions
                break
        owner_at = len(timeline_key(table, b"", topology.buckets))
        versions = {key[owner_at:]: version for key, version in told.items() if version}
        more = found.more or is_behind_move or bool(found.problem)
        return FoundChanges(versions, _encoded(cursor), more, restart, found.seen, found.is_moving, cursor.erasures)

    return (yield from despite_moves(view, attempt))


def _scan_moved(view: View, cursor: _Cursor, rebalancing: Rebalancing) -> bool:
    """Add the buckets that have moved to the scans of a cursor. False if that has to wait for the present scans."""
    (version, moved), began = cursor.move, rebalancing.turns[0][0]
    if version >= rebalancing.version:
        return True
    known = msgspec.structs.replace(rebalancing, version=version, moved=moved) if version >= began else None
    buckets = moving_buckets(view.routing.static_map, rebalancing.low, rebalancing.high)[
        rebalancing.moved_since(known)
    ].tolist()
    if known is None and cursor.placed != began - 1:  # it has also missed the end of an earlier move
        buckets = [0, view.routing.topology.buckets - 1]
    if buckets:
        for nodes in map(view.routing.storage_nodes, range(groups_in_use(view))):
            scanning = sum(bool(cursor.places[node].scan) for node in nodes if node in cursor.places)
            if not is_majority(len(nodes) - scanning, len(nodes)):
                return False  # a scan that is set back by every batch would never end
        scan = bucket_prefix(buckets[0]), buckets[-1] + 1
        cursor.places = {node: place.merged(_Place(place.position, *scan)) for node, place in cursor.places.items()}
    cursor.move = rebalancing.version, rebalancing.moved
    return True


def positions_in(view: View, table: bytes, text: str) -> dict[str, Position]:
    """Return how far a cursor has read the journal of each storage node. Raises InvalidRequest."""
    return {node: place.position for node, place in _decoded(text, table, view).places.items()}


def earliest_of(view: View, table: bytes, texts: Sequence[str | None]) -> str | None:
    """Return a cursor that is nowhere ahead of any of these, for the partitions of all. Raises InvalidRequest."""
    if len(set(texts)) == 1:
        return texts[0]
    cursors = [_decoded(text, table, view) for text in texts if text is not None]
    first = cursors[0]
    if len(cursors) < len(texts) or any((one.cluster, one.placed) != (first.cluster, first.placed) for one in cursors):
        return None
    for node in first.places:
        first.places[node] = reduce(_Place.merged, [one.places.get(node, _Place()) for one in cursors])
    first.move = min(one.move for one in cursors)
    return _encoded(first)


def _round(
    view: View, cursor: _Cursor, partitions: int, placed: int | None, failures: int, limit: int
) -> Script[_Round | None]:
    """Ask each replica once. Return None for a restart. `placed`: None while buckets move. Raises Unavailable."""
    topology = view.routing.topology
    majority, rebalancing = majority_of(topology.storage_replicas), topology.rebalancing
    groups = [view.routing.storage_nodes(group) for group in range(groups_in_use(view))]
    found = _Round({node: cursor.places.get(node, _Place()) for nodes in groups for node in nodes})
    down = set(view.read_outages.down)
    asked = []
    for group, nodes in enumerate(groups):
        # While a group is down, no second attempt follows that would ask the suspected replicas of the others.
        needs_all = failures or (down and seems_down(view, group))
        asked += [node for node in nodes if group not in down and (needs_all or not view.is_suspect(node))]

    def ask(view: View, node: str) -> Script[TableChanges]:
        query = _query(cursor, found.places[node], partitions, max(1, limit // len(groups)))
        answer = yield from Query(query, TableChanges)(view, node)
        if placed not in (None, answer.placed) or answer.placed < cursor.move[0]:  # it may lack buckets of its scan
            raise Unavailable(f"{node}: buckets have moved")
        return answer

    outcomes = yield from ask_each(view, asked, ask)
    for group, nodes in enumerate(groups):
        if group in down:
            found.problem = view.refusal(group)
            continue
        try:
            answers = majority_among(nodes, outcomes)
        except Unavailable as error:
            if not cursor.places and failures < _PATIENT_ATTEMPTS:  # without positions, its return means a restart
                raise
            view.on_stale()
            found.problem = error
            continue
        whole = sum(answer.is_whole for answer in answers.values())
        if whole < majority and cursor.places and placed is not None:
            if failures < _PATIENT_ATTEMPTS and whole + len(nodes) - len(answers) >= majority:
                raise Unavailable("a replica whose journal is needed does not respond")
            return None
        _take_answers(found, answers, majority)
        if rebalancing is not None:
            found.is_moving |= rebalancing.sealed or any(
                answer.placed > rebalancing.version for answer in answers.values()
            )
    return found


def _query(cursor: _Cursor, place: _Place, partitions: int, limit: int) -> AskTableChanges:
    query = AskTableChanges(cursor.table, place.position, place.scan, limit, partitions)
    query.unread = [key for key in place.unread if has_timeline(partitions, key)]
    return query


def _take_answers(found: _Round, answers: dict[str, TableChanges], majority: int) -> None:
    """Add the answers of one storage group to a round."""
    places = found.places
    scanned = [one for node, one in answers.items() if one.is_whole and not (places[node].scan or one.unread)]
    copying = [node for node, one in answers.items() if one.is_whole and places[node].scan and one.listed is None]
    is_covered = sum(not answer.more for answer in scanned) >= majority
    for node, answer in answers.items():
        place = places[node] if answer.is_whole else _Place()
        found.seen[node], scan = answer.changed, place.scan
        if (listed := answer.listed) is not None and (is_covered or len(scanned) < majority):
            end = bucket_prefix(place.scan_end) if place.scan_end else b"\xff"
            opens = [flags & IS_OPEN != 0 for flags in listed.flags[: bisect_left(listed.timelines, end)]]
            rows = zip(listed.timelines, unpack_i64(listed.versions), opens, strict=False)
            found.seen[node] += filter(itemgetter(2), rows) if is_covered else rows
            scan = listed.next if listed.next < end else b""
        unread = place.unread if answer.unread is None else answer.unread
        places[node] = _Place(answer.reached, scan, place.scan_end if scan else 0, unread)
    unfinished = [node for node, one in answers.items() if one.more or (places[node].scan and node not in copying)]
    blocked = dict.fromkeys(copying, "is still copying buckets that have moved to it")
    blocked |= {node: _IN_QUARANTINE for node in answers if places[node].unread}
    if sum(not (node in unfinished or node in blocked) for node in answers) < majority:
        found.more |= bool(unfinished)
        if blocked and not found.problem:  # a group that is down tells more
            found.problem = Unavailable(" ".join(min(blocked.items())))


def _chosen_versions(view: View, seen: dict[str, list[_Seen]]) -> Script[dict[bytes, int]]:
    """Return for each timeline a chosen version that is not below any open entry. Raises Unavailable."""
    versions: dict[bytes, int] = {}
    for rows, _ in groupby(seen.values()):  # replicas mostly agree
        for key, chosen, _ in rows:
            if chosen > versions.setdefault(key, chosen):
                versions[key] = chosen
    opens = {key: node for node, rows in seen.items() for key, at, is_open in rows if is_open and at == versions[key]}
    entries = {key: versions[key] + 1 for key in opens}
    for pause_s in (*_PAUSES_S, None):
        asked: dict[str, list[bytes]] = {}
        for key, node in opens.items():
            asked.setdefault(node, []).append(key)
        if not asked:
            break
        if pause_s:
            yield Sleep(pause_s)
        scripts = [
            _versions_at(view, node, {key: entries[key] for key in keys}, not pause_s) for node, keys in asked.items()
        ]
        for answer in (yield from side_by_side(scripts)):
            for key, version in answer.items():
                if version >= entries[key]:
                    versions[key] = version
                    del opens[key]
    if opens:
        raise Unavailable(f"{min(opens.values())} can't find out whether its last writes were applied")
    return versions


def _versions_at(view: View, node: str, entries: dict[bytes, int], settles: bool) -> Script[dict[bytes, int]]:
    if settles:
        return (yield from settle(entries, _SETTLE_S, OF_CLIENTS)(view, node))
    answer = yield from versions_query(list(entries), OF_CLIENTS)(view, node)
    return dict(zip(entries, unpack_i64(answer.chosen), strict=True))


def _encoded(cursor: _Cursor) -> str:
    if any(place.unread for place in cursor.places.values()):
        cursor = msgspec.structs.replace(cursor, cluster=cursor.cluster + _HAS_UNREAD)
    return base64.urlsafe_b64encode(zlib.compress(msgspec.msgpack.encode(cursor))).decode().rstrip("=")


def _decoded(text: str, table: bytes, view: View) -> _Cursor:
    """Return the cursor in a text. Raises InvalidRequest."""
    try:
        packed, stream = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)), zlib.decompressobj()
        cursor = msgspec.msgpack.decode(stream.decompress(packed, _CURSOR_BYTES), type=_Cursor)
    except (TypeError, ValueError, zlib.error, msgspec.DecodeError):
        raise bad_cursor(text) from None
    topology = view.routing.topology
    if any(place.unread for place in cursor.places.values()):
        cursor.cluster = cursor.cluster.removesuffix(_HAS_UNREAD)
    places = cursor.places.values() if cursor.cluster == topology.cluster_id else ()
    if not stream.eof or cursor.table != table or not all(_is_valid(one, table, topology.buckets) for one in places):
        raise bad_cursor(text)
    return cursor


def _is_valid(place: _Place, table: bytes, buckets: int) -> bool:
    if place.scan and (len(place.scan) < 4 or bucket_of(place.scan) >= buckets):
        return False
    is_of_table = all(key == timeline_key(table, split_timeline(key)[2], buckets) for key in place.unread)
    return is_of_table and len(place.unread) <= MAX_UNREAD and 0 <= place.scan_end <= buckets


def bad_cursor(text: object) -> InvalidRequest:
    """Return the error for something that is no cursor."""
    return InvalidRequest(f"cursor={text!r:.60} is not a cursor of this table: pass that of a page of its changes")


def with_text_owners(page: ChangesPage) -> ChangesPage:
    """Return the page with each owner as a str, if it is UTF-8."""
    return page._replace(changed=[ChangedOwner(text_if_utf8(owner), version) for owner, version in page.changed])
