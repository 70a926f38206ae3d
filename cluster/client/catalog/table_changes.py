"""`Table.changes`: which timelines of a table have changed, by the journals of the replicas. *Pure* (scripts).

A chosen entry was accepted by a majority, and each acceptance is in that replica's journal. So the journals of any
majority name it. The cursor has a position in each journal, and all are read, since any replica may be needed next.

Why nothing is missed:

* A replica does not list an entry again when others complete its majority, and those may die. So a position passes an
  open entry only when it is known to be chosen, and is told.
* A new position (at the start, after a gap in the journal, in a new incarnation) says nothing of what came before it.
  So it counts only after a *scan* of that replica's timelines. If a majority of other journals is read to its end, the
  scan has only the open entries to add, and the caller sees nothing of it. Else it tells all: a restart.
* Buckets move past the journals. So each move ends in a restart; until then the journals are read for what they have.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec

from ...errors import InvalidRequest, Unavailable
from ...identity.incarnations import current
from ...keys import bucket_of, bucket_prefix, split_timeline
from ...messages import (
    IS_OPEN,
    AskTableChanges,
    AskVersions,
    Position,
    Settle,
    Settled,
    TableChanges,
    Versions,
    pack_i64,
    unpack_i64,
)
from ...scripting.bucket_ownership import MOVE_ATTEMPTS, await_move, groups_in_use
from ...scripting.effects import CallFailed, Script, Sleep, reason_of
from ...scripting.view import View
from ...timelines.partitions import ALL_PARTITIONS, CONSUMERS
from .timeline_listing import patient_call

PAGE_TIMELINES = 2_000  # asked for in one call, of the journals and of the scans each
_PATIENT_ATTEMPTS = 4  # to reach a replica that would save a restart
_PAUSES_S = (0.005, 0.02, 0.1, 0.5)  # for a write in progress, which settling would disturb
_SETTLE_MS = 5_000
_CURSOR_BYTES = 1 << 20

_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Seen = tuple[bytes, int, bool]
"""A timeline, its version at a replica, and whether the next entry is open there."""


class ChangedOwner(NamedTuple):
    """An `owner` whose timeline has changed, and a `version` that the timeline has reached."""

    owner: str | bytes
    version: int


class ChangesPage(NamedTuple):
    """Timelines that have `changed`. `cursor`: pass it to the next call, once you have processed the page.

    `more`: False if the page brings you up to date; a page may be empty although there is more. `restart`: it is not
    known what has changed, so this page and the next ones, until `more` is False, name every owner that was ever
    written. Versions may be lower than those told before, if the cluster was restored from a backup.
    """

    changed: list[ChangedOwner]
    cursor: str
    more: bool
    restart: bool


class _Place(msgspec.Struct, array_like=True, frozen=True):
    """How far one replica is read. `scan`: where its scan continues, b"" if it is done."""

    position: tuple[_Number, _Number, _Number] = (0, 0, 0)
    scan: bytes = bucket_prefix(0)


class _Cursor(msgspec.Struct, array_like=True):
    """`placed`: the version of the last rebalancing that had ended. `places`: by storage node."""

    table: bytes
    cluster: str
    placed: int
    places: dict[str, _Place]


def changes_page(view: View, table: bytes, text: str | None, partitions: int = ALL_PARTITIONS) -> Script[ChangesPage]:
    """Return the page after a cursor, with owners as bytes. Raises InvalidRequest, Unavailable.

    `partitions`: only owners of these. The cursor must be from a page of the same partitions, or of more.
    """
    cursor = _Cursor(table, "", 0, {}) if text is None else _decoded(text, table, view)
    restart, failures = False, 0
    while True:
        topology = view.routing.topology
        growth = topology.growth
        ended = 0 if growth is None else None if growth.is_under_way else growth.version
        if cursor.cluster != topology.cluster_id or ended not in (None, cursor.placed):
            cursor, restart = _Cursor(table, topology.cluster_id, ended or 0, {}), True
        placed = ended if growth is None or growth.done else None  # with new groups, a move may begin at any time
        is_first = not cursor.places
        try:
            told, places, more = yield from _round(view, cursor, partitions, placed, failures)
            if places is None:
                cursor.cluster = ""  # the next attempt restarts
                raise Unavailable("the journals are too short to be followed: raise storage.journal_mb")
        except Unavailable:
            failures += 1
            if failures == MOVE_ATTEMPTS or view.closing:
                raise
            yield from await_move(view, failures)
            continue
        cursor.places = places
        if not is_first:  # else it has only taken positions
            changed = [ChangedOwner(split_timeline(key)[2], version) for key, version in told.items() if version]
            return ChangesPage(changed, _encoded(cursor), more, restart)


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
        places = [one.places.get(node, _Place()) for one in cursors]
        # The position in an earlier incarnation of a replica is the lower one, and leads to a scan.
        scan = min((place.scan for place in places if place.scan), default=b"")
        first.places[node] = _Place(min(place.position for place in places), scan)
    return _encoded(first)


def _round(
    view: View, cursor: _Cursor, partitions: int, placed: int | None, failures: int
) -> Script[tuple[dict[bytes, int], dict[str, _Place] | None, bool]]:
    """Ask each replica once. Return versions to tell, the new places (None for a restart), and whether there is more.

    `placed`: None while buckets move. Raises Unavailable.
    """
    topology = view.routing.topology
    majority = topology.storage_replicas // 2 + 1
    groups = [view.routing.storage_nodes(group) for group in range(groups_in_use(view))]
    places = {node: cursor.places.get(node, _Place()) for nodes in groups for node in nodes}
    limit = max(1, PAGE_TIMELINES // len(groups))
    asked = [node for node in places if failures or not view.is_suspect(node)]
    partitions *= CONSUMERS.is_open(topology.cluster_version)
    queries = [
        AskTableChanges(cursor.table, places[node].position, places[node].scan, limit, partitions) for node in asked
    ]
    found = yield [patient_call(view, node, query) for node, query in zip(asked, queries, strict=True)]
    replies = dict(zip(asked, found, strict=True))
    seen: dict[str, list[_Seen]] = {}
    more = False
    for nodes in groups:
        answers = _counting(view, {node: replies[node] for node in nodes if node in replies}, placed)
        whole = [node for node, answer in answers.items() if answer.is_whole]
        if len(whole) < majority and cursor.places and placed is not None:
            if failures < _PATIENT_ATTEMPTS and len(whole) + len(nodes) - len(answers) >= majority:
                raise Unavailable("a replica whose journal is needed does not respond")
            return {}, None, True
        scanned = [node for node in whole if not places[node].scan]
        is_covered = sum(not answers[node].more for node in scanned) >= majority
        for node, answer in answers.items():
            seen[node], scan = answer.changed, places[node].scan if answer.is_whole else _Place().scan
            if (listed := answer.listed) is not None and (is_covered or len(scanned) < majority):
                opens = [bool(flags & IS_OPEN) for flags in listed.flags]
                rows = zip(listed.timelines, unpack_i64(listed.versions), opens, strict=True)
                seen[node] += [row for row in rows if row[2] or not is_covered]
                scan = listed.next
            places[node] = _Place(answer.reached, scan)
        more |= sum(not (answers[node].more or places[node].scan) for node in whole) < majority
    return (yield from _chosen_versions(view, seen)), places, more


def _counting(view: View, replies: dict[str, object], placed: int | None) -> dict[str, TableChanges]:
    """Return the answers of a group's replicas that count. Raises Unavailable unless they are a majority."""
    answers, reason = {}, "it was replaced"
    for node, reply in replies.items():
        if not isinstance(reply, TableChanges):
            reason = f"{node}: {reason_of(reply)}"
            if isinstance(reply, CallFailed):
                view.suspect(node)
        elif placed in (None, reply.placed):
            answers[node] = reply
        else:
            reason = f"{node}: buckets have moved"
    answers = current(answers)
    if len(answers) <= view.routing.topology.storage_replicas // 2:
        raise Unavailable(f"no majority of a storage group lists its changes ({reason})")
    return answers


def _chosen_versions(view: View, seen: dict[str, list[_Seen]]) -> Script[dict[bytes, int]]:
    """Return for each timeline a chosen version that is not below any open entry. Raises Unavailable."""
    versions: dict[bytes, int] = {}
    for rows in seen.values():
        for key, chosen, _ in rows:
            versions[key] = max(chosen, versions.get(key, 0))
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
        queries = [
            AskVersions(keys) if pause_s else Settle(keys, pack_i64([entries[key] for key in keys]), _SETTLE_MS)
            for keys in asked.values()
        ]
        answers = yield [patient_call(view, node, query) for node, query in zip(asked, queries, strict=True)]
        for (node, keys), answer in zip(asked.items(), answers, strict=True):
            if not isinstance(answer, Versions | Settled):
                raise Unavailable(f"{node}: {reason_of(answer)}")
            column = answer.chosen if isinstance(answer, Versions) else answer.versions
            for key, version in zip(keys, unpack_i64(column), strict=True):
                if version >= entries[key]:
                    versions[key] = version
                    del opens[key]
    if opens:
        raise Unavailable(f"{min(opens.values())} can't find out whether its last writes were applied")
    return versions


def _encoded(cursor: _Cursor) -> str:
    return base64.urlsafe_b64encode(zlib.compress(msgspec.msgpack.encode(cursor))).decode().rstrip("=")


def _decoded(text: str, table: bytes, view: View) -> _Cursor:
    """Return the cursor in a text. Raises InvalidRequest."""
    try:
        packed, stream = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)), zlib.decompressobj()
        cursor = msgspec.msgpack.decode(stream.decompress(packed, _CURSOR_BYTES), type=_Cursor)
    except (TypeError, ValueError, zlib.error, msgspec.DecodeError):
        raise bad_cursor(text) from None
    topology = view.routing.topology
    scans = [place.scan for place in cursor.places.values() if place.scan and cursor.cluster == topology.cluster_id]
    if not stream.eof or cursor.table != table or any(len(s) < 4 or bucket_of(s) >= topology.buckets for s in scans):
        raise bad_cursor(text)
    return cursor


def bad_cursor(text: object) -> InvalidRequest:
    """Return the error for something that is no cursor."""
    return InvalidRequest(f"cursor={text!r:.60} is not a cursor of this table: pass that of a page of its changes")


def with_text_owners(page: ChangesPage) -> ChangesPage:
    """Return the page with each owner as a str, if it is UTF-8."""
    return page._replace(changed=[ChangedOwner(as_text(owner), version) for owner, version in page.changed])


def as_text(owner: str | bytes) -> str | bytes:
    """Return an owner as a str, if it is UTF-8."""
    try:
        return owner.decode() if isinstance(owner, bytes) else owner
    except UnicodeDecodeError:
        return owner
