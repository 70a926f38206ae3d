"""The shortcut for reads that reach into the cold tier: one message to each cold node for a batch (*pure*).

It serves first reads, and *look-ups*: reads of an item, or of the items before a key, for many timelines at once.

A cold node returns the newest rows that blocks have of their owners, as far as it can at once (`cold/newest_rows.py`).
They are joined with the replica's rows to a response without links, as if nothing had sunk. That is as consistent as
`merged_range.py`, for the same reason: the blocks are those that the proven response names. In any other case the
response stays as it is, and its blocks are read one by one (`block_reader.py`), which also handles all failures.
"""

from __future__ import annotations

from bisect import bisect_left

from msgspec import Struct, structs

from ....model.keys import owner_in
from ....model.messages import POINT, PUT, RANGE, AskNewestRows, BlockRead, LinkRef, RowColumns
from ..pages.page import TimelineRows
from .block_reader import MAX_PARALLEL_BLOCKS, BlockReader
from .requests import Row, RowAnswer, TimelineRead

_MAX_ROWS = 2_048  # expected of one timeline: more are converted in several steps of the event loop
MIN_LOOK_UPS = 4  # timelines in a batch. Fewer get their blocks sooner by prefetching, and find them in memory later.
_FEW_ROWS = 32  # of an owner in a block, for a look-up. More are worth keeping in memory: other reads will want them.


class Join(Struct, eq=False):
    """A slot that waits for the rows of its first blocks. `parts`: of each. `missing`: how many are still asked for.

    `counts`: for each row of the slot, how many of the parts are its.
    """

    slot: TimelineRead
    counts: list[int]
    parts: list[RowColumns | None]
    missing: int


class NodeBatch:
    """What one cold node is asked for. Each has a job of its own, so that a slow node delays no other's reads."""

    __slots__ = ("_places", "query", "refs", "slots")

    def __init__(self) -> None:
        self.query = AskNewestRows([], [])
        self.refs: list[LinkRef] = []
        self.slots: dict[TimelineRead, None] = {}
        self._places: list[tuple[Join, int]] = []

    def add(self, join: Join, index: int, ref: LinkRef, owner: bytes, row: Row) -> None:
        if row.bound or self.query.before:  # first reads alone have no bounds, which a node may not know yet
            self.query.before += [b""] * (len(self.refs) - len(self.query.before)) + [row.before]
        self.query.blocks.append(BlockRead(ref.file, ref.offset, ref.length, ref.crc, owner, ref.format))
        self.refs.append(ref)
        self.query.limits.append(_limit_of(row))
        self.slots[join.slot] = None
        self._places.append((join, index))

    def take(self, found: list[RowColumns | None]) -> list[TimelineRead]:
        """Record the node's rows for each block. Return the slots that wait for no other node."""
        ended = []
        for (join, index), rows in zip(self._places, found, strict=True):
            join.parts[index] = rows
            join.missing -= 1
            if not join.missing:
                _join(join)
                ended.append(join.slot)
        return ended


def is_first_read(slot: TimelineRead) -> bool:
    """Return whether a slot asks only for the newest items of a timeline without a page."""
    return slot.page is None and len(slot.rows) == 1 and slot.rows[0].want == RANGE and not slot.rows[0].bound


def suits_look_up(ref: LinkRef) -> bool:
    """Return whether a look-up takes the shortcut to a block."""
    return ref.rows <= _FEW_ROWS


def add_to_batches(slot: TimelineRead, blocks: BlockReader, batches: dict[str, NodeBatch]) -> bool:
    """Add the blocks of a proven slot to the batches of their nodes, if it takes the shortcut. Return whether it does.

    A slot that needs no block only loses its links.
    """
    assert slot.data is not None, "a slot needs data to be answered"
    if not (slot.is_look_up or (slot.data[0].refs and is_first_read(slot))):
        return False
    owner, counts, asked = owner_in(slot.timeline), [], []
    for row, answer in zip(slot.rows, slot.data, strict=True):
        refs = answer.refs and blocks_to_join(answer, row.need, _limit_of(row), row.before)
        if refs is None:
            return False
        counts.append(len(refs))
        for ref in refs:
            if (row.bound and not suits_look_up(ref)) or not (node := blocks.node_for_batch(ref, owner)):
                return False
            asked.append((node, ref, row))
    join = Join(slot, counts, [None] * len(asked), len(asked))
    for index, (node, ref, row) in enumerate(asked):
        (batches.get(node) or batches.setdefault(node, NodeBatch())).add(join, index, ref, owner, row)
    if not asked:
        _join(join)
    return bool(asked)


def blocks_to_join(answer: RowAnswer, need: int, limit: int, before: bytes = b"") -> list[LinkRef] | None:
    """Return the first blocks of a response, which probably give it `need` items; None if it takes a merge.

    `limit`: rows that are taken from a block at most. `before`: the bound of the request.
    """
    hot, refs = answer.rows, answer.refs
    if answer.deleted_spans or (hot.keys and hot.keys[-1] < refs[0].high):
        return None
    missing, low, count, rows = need - hot.kinds.count(PUT), refs[0].high, 0, 0
    for ref in refs:
        if missing <= 0 and ref.high <= low:
            break
        if not ref.rows and missing > 0 and len(refs) > count + 1:
            return None  # nothing tells how many further blocks it takes, and a guess costs a round trip
        if ref.is_below(before):
            missing -= ref.rows or missing
        low, count = min(low, ref.low), count + 1
        rows += min(ref.rows or limit, limit)
    return refs[:count] if count <= MAX_PARALLEL_BLOCKS and rows <= _MAX_ROWS else None


def joined(answer: RowAnswer, parts: list[RowColumns], limit: int, version: int) -> RowAnswer | None:
    """Return a response of `version` with the newest `limit` rows of its first blocks in the place of its links.

    It ends where rows may be missing. None if rows overlap, or are later than the response.
    """
    hot, floor = answer.rows, max([answer.floor, *[ref.high for ref in answer.refs[len(parts) :]]])
    keys, values, versions, written = hot.keys, hot.values, hot.versions, hot.written
    for part in sorted(parts, reverse=True):
        if its_keys := part[0]:
            if (keys and its_keys[0] >= keys[-1]) or max(part[2]) > version:
                return None
            keys, values, versions, written = keys + its_keys, values + part[1], versions + part[2], written + part[3]
            if len(its_keys) >= limit:
                floor = max(floor, its_keys[-1])
    end = len(keys) if not keys or keys[-1] >= floor else bisect_left(keys, True, key=floor.__gt__)
    kinds = hot.kinds.ljust(end, bytes((PUT,)))
    rows = TimelineRows(keys[:end], kinds[:end], values[:end], versions[:end], written[:end])
    return RowAnswer(answer.payload, rows, answer.wiped, answer.horizon, floor)


def _join(join: Join) -> None:
    """Replace the links of a slot by rows, if all its parts are there, and as far as they fit."""
    slot, parts = join.slot, join.parts
    assert slot.data is not None, "a slot needs data to be answered"
    found = [part for part in parts if part is not None]
    if len(found) == len(parts):
        for index, (row, answer, count) in enumerate(zip(slot.rows, slot.data, join.counts, strict=True)):
            its_parts, found = found[:count], found[count:]
            if answer.refs:
                as_range = structs.replace(answer, floor=row.bound) if row.want == POINT else answer
                slot.data[index] = joined(as_range, its_parts, _limit_of(row), slot.data_version) or answer


def _limit_of(row: Row) -> int:
    return row.limit + 1  # one more shows whether the timeline ends there
