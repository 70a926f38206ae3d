"""Converts storage's responses to results of reads: joins the pieces of a timeline and cuts them to size (*pure*)."""

from __future__ import annotations

from array import array
from collections.abc import Callable

from ....model.blocks.block import DecodedBlock
from ....model.keys import MIN_TIMESTAMP, follows_item_key, owner_in, timestamp_floor
from ....model.messages import DELTA, POINT, PUT, RANGE, LinkRef
from ..pages.page import CachedPage
from ..pages.page_columns import plain_columns
from ..pages.runs import MAX_PAGED_ITEMS, ColumnPart
from .merged_range import MergedRange
from .requests import ItemAnswer, PageAnswer, PartAnswer, Read, Row, RowAnswer, TimelineRead


def plain_answer(
    slot: TimelineRead, read: Read
) -> tuple[ItemAnswer | PageAnswer | PartAnswer | None, CachedPage | None]:
    """Do what `AnswerBuilder` does for the only read of a slot without a page, if the rows are visible as they are.

    Return the answer, None if it takes more than that, and the page that the rows form, if any.
    """
    assert slot.data is not None, "a slot needs data to be answered"
    row, answer = slot.rows[0], slot.data[0]
    if answer.refs or answer.deleted_spans or (read.part and len(slot.rows) > 1):
        return None, None
    if row.want == POINT and not read.limit and row.bound == read.key:  # it may be that of a read that has expired
        return _item_of_row(slot, answer), None
    if row.want != RANGE or (read.in_columns and len(answer.rows) > MAX_PAGED_ITEMS):
        return None, None
    rows, horizon = answer.rows, slot.horizon
    low = answer.floor if horizon == MIN_TIMESTAMP else max(answer.floor, timestamp_floor(horizon))
    columns = plain_columns(rows.keys, rows.kinds, rows.values, rows.versions, rows.written, answer.wiped, low)
    if columns is None:
        return None, None
    keys, packed, starts = columns
    page = CachedPage(slot.data_version, answer.floor, row.bound, horizon, keys, packed, array("q", starts))
    page = page.expire(horizon)
    if not read.limit:
        return ItemAnswer(page.version, page.find(read.key)) if page.contains(read.key) else None, page
    if read.part:
        return AnswerBuilder.answer_part(read, [page]), page
    items = page.newest(read.limit, read.key, read.max_bytes)
    return None if items is None else PageAnswer(page.version, items), page


def _item_of_row(slot: TimelineRead, answer: RowAnswer) -> ItemAnswer:
    rows = answer.rows
    visible = (
        rows.keys
        and rows.kinds[0] == PUT
        and rows.versions[0] > answer.wiped
        and (slot.horizon == MIN_TIMESTAMP or rows.keys[0] >= timestamp_floor(slot.horizon))
    )
    return ItemAnswer(slot.data_version, rows.packed([0])[0] if visible else b"")


class AnswerBuilder:
    """Data of one timeline at one version, and the reads that wait for it.

    `owner`: of the timeline. `base`: the page that extends up to the `high` of the slot's page. `pending`: ranges that
    need blocks. `same`: the reader's page was current, or was updated by a delta.
    """

    def __init__(self, slot: TimelineRead, kept: Callable[[LinkRef, bytes], DecodedBlock | None]) -> None:
        """`kept`: returns the rows that a block has of an owner, if it is in memory."""
        assert slot.data is not None, "a slot needs data to be answered"
        self.slot = slot
        self.owner = owner_in(slot.timeline)
        self.version = slot.data_version
        self.reads = slot.reads
        self.base: CachedPage | None = None
        self.same = False
        self.delta_items = 0
        self.pending: list[MergedRange] = []
        self._kept = kept
        is_in_columns = slot.page is None and len(slot.reads) == 1 and slot.reads[0].in_columns
        self._column_read = slot.reads[0] if is_in_columns else None
        self._columns: ColumnPart | None = None
        self._pieces: list[CachedPage] = []
        self._items: dict[bytes, ItemAnswer] = {}
        self._points: dict[MergedRange, bytes] = {}
        for row, answer in zip(slot.rows, slot.data, strict=True):
            if row.want == DELTA and answer.payload != RANGE:
                self._advance(answer)
            elif row.want == POINT and not answer.refs:
                self._items[row.bound] = _item_of_row(slot, answer)
            else:
                self._add_range(row, answer)
        self.gather()

    def _advance(self, answer: RowAnswer) -> None:
        """Update the slot's page to the current version."""
        assert self.slot.page is not None, "a delta is requested only for a page"
        self.base = self.slot.page.apply(
            answer.rows, version=self.version, wiped=answer.wiped, horizon=self.slot.horizon
        )
        self.same = True
        self.delta_items = len(answer.rows)

    def _add_range(self, row: Row, answer: RowAnswer) -> None:
        """Add a range; a point is a range of one item. If a delta was answered with a range, it is the newest range."""
        is_point = row.want == POINT
        low, before = (row.bound, row.before) if is_point else row.span(answer.floor)
        merged_range = MergedRange(
            self.owner,
            answer.rows,
            answer.refs,
            version=self.version,
            floor=low,
            before=before,
            limit=row.need,
            wiped=answer.wiped,
            horizon=self.slot.horizon,
            deleted_spans=answer.deleted_spans,
            max_bytes=0 if self._column_read is None else self._column_read.max_bytes,
        )
        if is_point:
            self._points[merged_range] = row.bound
        self.pending.append(merged_range)

    def gather(self) -> None:
        """Convert ranges that have all their blocks to pieces, and join adjacent pieces."""
        pending = []
        for merged_range in self.pending:
            if self._complete(merged_range):
                self._add_piece(merged_range)
            else:
                pending.append(merged_range)
        self.pending = pending
        self._pieces.sort(key=lambda piece: piece.high, reverse=True)
        for piece in list(self._pieces):
            if self.base is not None and self.base.low and piece.high == self.base.low:
                self.base = self.base.extend(piece)
                self._pieces.remove(piece)

    def needed(self) -> list[LinkRef]:
        """Return the blocks that the pending ranges need next, each once."""
        refs = {(ref.file, ref.offset): ref for merged_range in self.pending for ref in merged_range.needed()}
        return list(refs.values())

    def resume(self) -> bool:
        """Resume the ranges that have paused after many hidden rows. Return whether there are any."""
        paused = [merged_range for merged_range in self.pending if merged_range.is_paused]
        for merged_range in paused:
            merged_range.resume()
        return bool(paused)

    def ahead(self) -> list[LinkRef]:
        """Return the blocks that the pending ranges are likely to need in all, each once."""
        refs = {(ref.file, ref.offset): ref for merged_range in self.pending for ref in merged_range.ahead()}
        return list(refs.values())

    def _complete(self, merged_range: MergedRange) -> bool:
        """Return whether a range is complete, after adding blocks that are in memory."""
        while refs := merged_range.needed():
            blocks = [(ref, self._kept(ref, self.owner)) for ref in refs]
            for ref, block in blocks:
                if block is not None:
                    merged_range.add(ref, block)
            if any(block is None for _, block in blocks):
                return False
        return not merged_range.is_paused

    def _add_piece(self, merged_range: MergedRange) -> None:
        read = self._column_read
        if read is not None and merged_range.before == read.key and merged_range not in self._points:
            self._columns = merged_range.columns(read.after, read.limit, MAX_PAGED_ITEMS)
            if self._columns is not None:
                return
        piece = merged_range.page()
        key = self._points.get(merged_range)
        if key is not None:
            self._items[key] = ItemAnswer(self.version, piece.find(key))
        elif not piece.high and self.base is None:
            self.base = piece
        elif self.base is not None and piece.low and piece.low == self.base.high:
            # A read of the oldest items goes on. The delta has brought what it had read before to this version.
            self._pieces.append(piece.extend(self.base))
        else:
            self._pieces.append(piece)

    def answer(self, now: float) -> list[Read]:
        """Answer the reads for which the data suffices, and remove them from `reads`."""
        done: list[Read] = []
        rest: list[Read] = []
        for read in self.reads:
            read.answer = self._answer_page(read, now) if read.limit else self._answer_item(read)
            (rest if read.answer is None else done).append(read)
        self.reads = rest
        return done

    def _answer_item(self, read: Read) -> ItemAnswer | None:
        if self.base is not None and self.base.contains(read.key):
            return ItemAnswer(self.version, self.base.find(read.key))
        return self._items.get(read.key)

    def _answer_page(self, read: Read, now: float) -> PageAnswer | PartAnswer | ColumnPart | None:
        if self._columns is not None:
            return self._columns
        pieces = self._pieces if self.base is None else [self.base, *self._pieces]
        if read.oldest:
            return self._answer_oldest(read, _furthest_from(read.after, pieces), now)
        if read.part:
            return self.answer_part(read, pieces)
        for page in pieces:
            items = page.newest(read.limit, read.key, read.max_bytes)
            if items is not None:
                return PageAnswer(self.version, items)
        return None

    @staticmethod
    def answer_part(read: Read, pieces: list[CachedPage]) -> PartAnswer | None:
        """Answer a read of a part from its newer end, if one of the pieces has enough of it."""
        for page in pieces:
            if _starts_in(page, read.key) and (
                read.in_part or read.after >= page.low or page.newest(read.limit, read.key, read.max_bytes) is not None
            ):
                return PartAnswer(read.part_of(page))
        return None

    @staticmethod
    def _answer_oldest(read: Read, page: CachedPage | None, now: float) -> PartAnswer | None:
        if page is None:
            return None
        part = read.part_of(page)
        if part.keys or not read.goes_beyond(page):
            return PartAnswer(part)
        # The caller may have to turn the end of an empty part into a page token, which is the key of an item.
        return PartAnswer(part) if now >= read.searches_until and follows_item_key(part.high) else None

    def remaining_by_page(self) -> list[tuple[CachedPage | None, list[Read]]]:
        """Group the remaining reads by the page from which they have to continue."""
        groups: dict[int, tuple[CachedPage | None, list[Read]]] = {}
        pieces = self._pieces if self.base is None else [self.base, *self._pieces]
        for read in self.reads:
            if read.oldest:
                start = _furthest_from(read.after, pieces)
            else:
                start = next((page for page in pieces if read.limit and _starts_in(page, read.key)), self.base)
            _, its_reads = groups.setdefault(id(start), (start, []))
            its_reads.append(read)
        return list(groups.values())


def _starts_in(page: CachedPage, before: bytes) -> bool:
    """Return whether the items right below `before` (b"" = the newest) are in the page's range."""
    if not before:
        return not page.high
    return before >= page.low and (not page.high or before <= page.high)


def _furthest_from(key: bytes, pages: list[CachedPage]) -> CachedPage | None:
    """Return the page that reaches furthest from an item key towards the newest item; None if none has the key."""
    around = [page for page in pages if page.contains(key)]
    return max(around, key=lambda page: (not page.high, page.high), default=None)
