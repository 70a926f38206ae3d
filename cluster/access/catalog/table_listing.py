"""Script that lists the tables of a cluster and estimates their sizes (see `effects.py`). *Pure*.

A hash spreads the owners of a table over the buckets. So the first page of owners (`timeline_listing.py`) covers a
uniform sample of the buckets: it holds all of a small table, and the figures of a large one are estimated from it. If
one bucket has far more items than the others, further buckets are scanned for items and bytes: a few long timelines
then have most of them, and the sample may have too many of these.

No block is read. So even the figures of a small table are estimates while its blocks hold hidden rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from ...base.support.public_names import public
from ...infra.scripting.bucket_ownership import despite_moves
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import OF_CLIENTS, Query, ask_any, replicas_of
from ...infra.scripting.stored_tables import stored_tables
from ...infra.scripting.view import View
from ...model.keys import bucket_of, bucket_prefix, is_internal, main_table, parts_table
from ...model.messages import Ages, AskAges, Tables, pack_i64, pack_u32, unpack_i64
from ...model.placement.topology import TablePolicy
from ...model.timelines.ages import add_to, buckets_at_once
from .timeline_listing import ListedTimeline, list_timelines

OWNERS_LISTED = 1_000  # of each table
FEW_OWNERS = 200  # estimates from fewer are poor, so the scan continues
LONGEST_S = 5.0  # but not for longer than this
ANSWERS = 8  # responses from which the size of a table is estimated, each covering some 50,000 rows
UNEVEN = 4  # a bucket with this many times the mean number of items makes a table uneven
UNEVEN_ANSWERS = 4  # total of responses up to which an uneven table's further buckets are scanned
_ATTEMPTS = 8  # rounds over the replicas of a group, whose buckets may be moving to another one
_PAUSES_S = (0.01, 0.03, 0.1, 0.3, 1.0)  # while no replica has applied all that was acknowledged


@public
class TableFacts(NamedTuple):
    """The `name` and rough size of a table that is configured or has data.

    `policy`: None if it has data, but the configuration no longer allows it. `configured`: False if it only follows
    `default_table`. `owners`, `items`, `nbytes`: its size; the bytes are those of one copy, in the storage and cold
    tiers. `exact`: False if these figures were estimated from a sample, or may include items in the cold tier that were
    deleted or replaced, or have expired.
    """

    name: str
    policy: TablePolicy | None
    configured: bool
    owners: int
    items: int
    nbytes: int
    exact: bool


def list_tables(view: View, only: Sequence[str] | None = None) -> Script[list[TableFacts]]:
    """Return all tables by name, or those among `only`, at no cost for the others. Raises Unavailable."""
    stored = yield from _stored_tables(view, with_emptied=False, only=only or ())
    found = []
    for name in _names(view, stored, only):
        size = (yield from _stored_size(view, name, ())) if name in stored else TableSize(0, [0], [0], True)
        if name in stored and parts_table(name) in stored:
            size = _with_parts(size, (yield from _stored_size(view, parts_table(name), ())))
        topology = view.routing.topology
        figures = size.owners, sum(size.items), sum(size.nbytes), size.exact
        found.append(TableFacts(name, topology.policy(name), name in topology.tables, *figures))
    return found


def list_names(view: View, only: Sequence[str] | None = None) -> Script[list[str]]:
    """Return the names of the same tables. Raises Unavailable."""
    return _names(view, (yield from _stored_tables(view, with_emptied=False, only=only or ())), only)


def _names(view: View, stored: set[str], only: Sequence[str] | None) -> list[str]:
    names = {*_without_parts(stored), *view.routing.topology.tables}
    return sorted(names if only is None else names.intersection(only))


def table_names(view: View) -> Script[set[str]]:
    """Return the tables that `list_tables` lists for their data. Raises Unavailable."""
    return _without_parts((yield from _stored_tables(view, with_emptied=False)))


def _without_parts(stored: set[str]) -> set[str]:
    """The blocks of a dropped table's parts stay until the next run of the sink. They make no table."""
    return {name for name in stored if name == main_table(name)}


def written_tables(view: View, *, with_emptied: bool = False) -> Script[set[str]]:
    """Return the tables that have data. `with_emptied`: see `Tables.emptied`. Raises Unavailable."""
    return set(map(main_table, (yield from _stored_tables(view, with_emptied=with_emptied))))


def tables_ever_written(view: View) -> Script[set[str]]:
    """Return every table with an acknowledged write, empty ones too. Raises Unavailable."""
    return set(map(main_table, (yield from _stored_tables(view, with_emptied=True, ever=True))))


def _stored_tables(view: View, *, with_emptied: bool, only: Sequence[str] = (), ever: bool = False) -> Script[set[str]]:
    """Like `written_tables`, with parts tables under their own names. `only`, `ever`: see `AskTables`."""
    asked = [one.encode() for name in only for one in (name, parts_table(name))]

    def names_in(answer: Tables) -> list[bytes]:
        return answer.names + answer.emptied if with_emptied else answer.names

    view.require_all_groups()
    listing = partial(stored_tables, view, OF_CLIENTS, names_in, only=asked, ever=ever, of_majority=ever)
    names = yield from despite_moves(view, listing, _ATTEMPTS)
    return {name.decode() for name in names if not is_internal(name)}


class TableSize(NamedTuple):
    """The rough size of a table. `items`, `nbytes`: for each interval between the timestamps `edges`, oldest first.

    `exact`: see `TableFacts`.
    """

    owners: int
    items: list[int]
    nbytes: list[int]
    exact: bool


def table_size(view: View, table: str, edges: Sequence[int] = ()) -> Script[TableSize]:
    """Return how much a table has, estimated from its first owners if there are many. Raises Unavailable."""
    size = yield from _stored_size(view, table, edges)
    return _with_parts(size, (yield from _stored_size(view, parts_table(table), edges)))


def _with_parts(size: TableSize, parts: TableSize) -> TableSize:
    """Add the bytes of a table's large values. Their heads were counted as items."""
    nbytes = [own + more for own, more in zip(size.nbytes, parts.nbytes, strict=True)]
    return size._replace(nbytes=nbytes, exact=size.exact and parts.exact)


def _stored_size(view: View, table: str, edges: Sequence[int]) -> Script[TableSize]:
    """Return the size of a table or of its parts. For exact figures a small one needs only a list of versions."""
    raw, buckets = table.encode(), view.routing.topology.buckets
    found, more = yield from list_timelines(view, raw, b"", bucket_prefix(0), OWNERS_LISTED, only_versions=True)
    asked = [] if more else sorted({bucket_of(one.timeline) for one in found})
    sums = _SizeSums(raw, edges, found)
    scanned = yield from sums.gather(view, asked, ANSWERS)
    if not (more or sums.left or sums.is_vague) and (sums.with_items or not found):
        return TableSize(len(sums.with_items), sums.items, sums.nbytes, True)
    owner_buckets: list[int] = []  # bucket of each owner
    listed: list[ListedTimeline] = []
    next_cursor, covered, ends_s = bucket_prefix(0), 0, view.now() + LONGEST_S
    while next_cursor and (not covered or (len(owner_buckets) < FEW_OWNERS and view.now() < ends_s)):
        found, next_cursor = yield from list_timelines(view, raw, b"", next_cursor, OWNERS_LISTED)
        listed += found
        owner_buckets += [bucket_of(one.timeline) for one in found if one.items or not one.is_sure]
        covered = bucket_of(next_cursor) if next_cursor else buckets
    owner_buckets = [bucket for bucket in owner_buckets if bucket < covered]
    with_owners = sorted(set(owner_buckets))
    if next_cursor or with_owners != asked:
        sums = _SizeSums(raw, edges, [] if next_cursor else listed)
        scanned = yield from sums.gather(view, with_owners, ANSWERS)
    stands_for = covered * scanned / len(with_owners) if with_owners else covered
    is_whole = not sums.left
    if is_whole and sums.most_items * scanned > UNEVEN * sum(sums.items):
        stands_for += yield from sums.gather(view, range(covered, buckets), UNEVEN_ANSWERS)
    factor = buckets / stands_for
    is_exact = not next_cursor and is_whole and not sums.is_vague
    return TableSize(
        len(sums.with_items) if is_exact else round(len(owner_buckets) * buckets / covered),
        [round(figure * factor) for figure in sums.items],
        [round(figure * factor) for figure in sums.nbytes],
        is_exact,
    )


class _SizeSums:
    """The size of a table in some buckets. `most_items`: the greatest count in one bucket.

    `left`: buckets of the last call that are still to be read to their end. `with_items`, `is_vague`: see `Ages`.
    """

    def __init__(self, table: bytes, edges: Sequence[int], listed: list[ListedTimeline]) -> None:
        """`listed`: all timelines of the table, none if they are too many."""
        self.with_items: set[bytes] = set()
        self.is_vague = False
        self._listed = listed
        self._link_versions: dict[int, int] = {}  # by bucket
        self.most_items = 0
        self.items = [0] * (len(edges) + 1)
        self.nbytes = [0] * (len(edges) + 1)
        self._table = table
        self._edges = pack_i64(edges)
        self._answers = 0
        self.left: list[int] = []
        self._cursor = b""

    def gather(self, view: View, buckets: Sequence[int], most_answers: int) -> Script[int]:
        """Add up these buckets in order, until there have been `most_answers` responses in all.

        Returns the number of buckets covered, the last one maybe in part. Raises Unavailable.
        """
        self.left = list(buckets)
        while self.left and self._answers < most_answers:
            part, answer = yield from despite_moves(view, partial(self._next_part, view), _ATTEMPTS)
            self._answers += 1
            self._take(part, answer)
        return len(buckets) - len(self.left) + bool(self._cursor)  # one with more rows than these answers take

    def _next_part(self, view: View) -> Script[tuple[list[int], Ages]]:
        """Return some buckets and a replica's answer about them, if possible of one that has all that was listed."""
        group = view.routing.storage_group_of(self.left[0])
        part = next(buckets_at_once([bucket for bucket in self.left if view.routing.storage_group_of(bucket) == group]))
        query = AskAges(self._table, pack_u32(part), self._edges, self._cursor)
        buckets = set(part)
        listed = [one for one in self._listed if bucket_of(one.timeline) in buckets]
        if listed:
            checked = msgspec.structs.replace(
                query,
                timelines=[one.timeline for one in listed],
                versions=pack_i64([one.version for one in listed]),
                horizons=pack_i64([one.horizon for one in listed]),
            )
            for pause_s in (0.0, *_PAUSES_S):
                if pause_s:
                    yield Sleep(pause_s)
                answer = yield from ask_any(view, replicas_of(view, group), Query(checked, Ages))
                if not answer.is_behind:
                    return part, answer
            self._listed, self.is_vague = [], True
        return part, (yield from ask_any(view, replicas_of(view, group), Query(query, Ages)))

    def _take(self, part: list[int], answer: Ages) -> None:
        self.with_items.update(answer.with_items)
        self.is_vague |= answer.is_vague
        for bucket, version in zip(part, answer.link_versions, strict=False):
            self.is_vague |= self._link_versions.setdefault(bucket, version) != version  # rows sank between answers
        if answer.gone_items:
            add_to(self.items, [-count for count in unpack_i64(answer.gone_items)])
        each = zip(unpack_i64(answer.bucket_items), unpack_i64(answer.bucket_cold_items), strict=True)
        self.most_items = max([self.most_items, *map(sum, each)])
        for column in (answer.items, answer.cold_items):
            add_to(self.items, unpack_i64(column))
        for column in (answer.nbytes, answer.cold_bytes):
            add_to(self.nbytes, unpack_i64(column))
        self._cursor = answer.cursor
        done = set(part[: answer.next])
        begun = part[answer.next : answer.next + 1]  # the cursor is in this one
        self.left = begun + [bucket for bucket in self.left if bucket not in done and bucket not in begun]
