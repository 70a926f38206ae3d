"""Pages: a contiguous piece of one timeline, complete at one version (*pure*).

A page covers the key range [low, high) at version v: it has exactly the items that are visible in that range at v.
`low` = b"" extends to the oldest item, `high` = b"" to the newest. A page is immutable: each change
(a delta, an extension, a trim) returns another page, which may share its columns. So a script that holds a page keeps
a consistent one, whatever other scripts put into the cache meanwhile.

Its items are stored in wire format, so that a response is a slice: `keys` (ascending item keys), `packed` (the items
as encoded by `packed_items`, in the order of the keys) and `starts` (where each begins in `packed`, and where the
last one ends).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate

from msgspec import Struct, field

from ....model.keys import MIN_ITEM_KEY_BYTES, MIN_TIMESTAMP, timestamp_floor
from ....model.messages import ERASE, PUT, WIPE
from ....model.timelines.deleted_spans import DeletedSpan, DeletedSpans, erases_any, is_deleted, span_of
from ....model.timelines.packed_items import Item, pack_item, pack_items, unpack_items

_BYTES_HEADER = 40  # header of a bytes object: 33, and on average 7 of padding to a multiple of 16
_ITEM_OVERHEAD_BYTES = _BYTES_HEADER + 2 * 8 + MIN_ITEM_KEY_BYTES  # the key, two column slots, and `joined_keys`
_PAGE_OVERHEAD_BYTES = 568  # the page, its columns, low, high and label


class TimelineRows(Struct):
    """Rows of one timeline, parallel columns. `kinds`: PUT, DELETE (a tombstone), WIPE or ERASE, one byte each."""

    keys: list[bytes] = field(default_factory=list)
    kinds: bytes = b""
    values: list[bytes] = field(default_factory=list)
    versions: list[int] = field(default_factory=list)
    written: list[int] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.keys)

    def packed(self, places: Sequence[int]) -> list[bytes]:
        """Return the items at these indices, packed."""
        if len(places) == 1:
            (at,) = places
            return [pack_item(self.keys[at], self.values[at], self.versions[at], self.written[at])]
        return pack_items(
            [self.keys[at] for at in places],
            [self.values[at] for at in places],
            [self.versions[at] for at in places],
            [self.written[at] for at in places],
        )


class PageSlice(Struct):
    """`count` items of a page, oldest first, packed. `more`: older items than these may exist."""

    count: int
    packed: bytes
    more: bool

    def unpacked(self) -> list[Item]:
        """Return the items, newest first."""
        return unpack_items(self.packed, self.count)[::-1]


class CachedPage:
    """Items of one timeline in [low, high), complete at `version`. Its items never change.

    `label`: data to ask whether it is current, see `labels.Label`; b"" for a page that is not in the cache.
    `used`: it was read since the cache last checked. `joined_keys`: None until `page_columns.py` looks for an item.
    """

    __slots__ = (
        "_nbytes",
        "high",
        "horizon",
        "joined_keys",
        "keys",
        "label",
        "low",
        "packed",
        "starts",
        "used",
        "version",
    )

    def __init__(
        self,
        version: int,
        low: bytes,
        high: bytes,
        horizon: int,
        keys: list[bytes],
        packed: bytes,
        starts: array[int],
        nbytes: int = 0,
    ) -> None:
        self.version = version
        self.low = low
        self.high = high
        self.horizon = horizon
        self.keys = keys
        self.packed = packed
        self.starts = starts
        self.joined_keys: bytes | None = None
        self.label = b""
        self.used = False
        self._nbytes = nbytes

    @classmethod
    def of(cls, rows: TimelineRows, *, version: int, low: bytes, high: bytes, horizon: int) -> CachedPage:
        """Create a page from visible rows, newest first (as from `merge`); rows outside [low, high) are dropped."""
        first = 0
        while high and first < len(rows) and rows.keys[first] >= high:
            first += 1
        end = len(rows)
        while end > first and rows.keys[end - 1] < low:
            end -= 1
        part = slice(first, end)
        keys = rows.keys[part][::-1]
        items = pack_items(keys, rows.values[part][::-1], rows.versions[part][::-1], rows.written[part][::-1])
        starts = array("q", accumulate(map(len, items), initial=0))
        return cls(version, low, high, horizon, keys, b"".join(items), starts).expire(horizon)

    def __len__(self) -> int:
        return len(self.keys)

    @property
    def nbytes(self) -> int:
        """Memory that the page occupies, object headers included, in bytes."""
        if not self._nbytes:
            data = sum(map(len, self.keys)) + len(self.packed)
            self._nbytes = _PAGE_OVERHEAD_BYTES + len(self.keys) * _ITEM_OVERHEAD_BYTES + data
        return self._nbytes

    def contains(self, key: bytes) -> bool:
        """Return whether the page's range covers an item key, so that it shows whether the item exists."""
        return key >= self.low and (not self.high or key < self.high)

    def find(self, key: bytes) -> bytes:
        """Return the packed item with that key, b"" if there is none."""
        at = bisect_left(self.keys, key)
        return self.packed_item(at) if at < len(self.keys) and self.keys[at] == key else b""

    def packed_item(self, place: int) -> bytes:
        """Return the packed item at an index of the columns."""
        return self.packed[self.starts[place] : self.starts[place + 1]]

    def covers(self, before: bytes, limit: int) -> bool:
        """Return whether the page has the newest `limit` items older than `before` (b"" = from the newest)."""
        if self.high and (not before or before > self.high):
            return False
        if not self.low:
            return True
        if before:
            return before >= self.low and bisect_left(self.keys, before) >= limit
        return len(self.keys) >= limit

    def newest(self, limit: int, before: bytes, max_bytes: int) -> PageSlice | None:
        """Return the newest `limit` items older than `before` (b"" = from the newest), None if the page lacks some.

        The result is shorter if there are no more items, or if packed they would exceed `max_bytes` (then at least
        one).
        """
        if self.high and (not before or before > self.high):
            return None
        end = bisect_left(self.keys, before) if before else len(self.keys)
        if before and before < self.low:
            return None
        start = max(0, end - limit)
        starts = self.starts
        cut = start
        if starts[end] - starts[start] > max_bytes:  # keep the newest items that fit
            cut = min(bisect_left(starts, starts[end] - max_bytes, start, end), end - 1)
        if cut == start and end - start < limit and self.low:
            return None
        return PageSlice(end - cut, self.packed[starts[cut] : starts[end]], cut > 0 or bool(self.low))

    def part(self, before: bytes, limit: int, max_bytes: int, after: bytes = b"") -> CachedPage:
        """Return a page with only the newest `limit` items in [after, before) (b"" = no bound).

        It has fewer of them if the page has, or if packed they would exceed `max_bytes` (then at least one).
        """
        end = bisect_left(self.keys, before) if before else len(self.keys)
        least = min(bisect_left(self.keys, after), end) if after else 0
        starts = self.starts
        first = max(least, end - limit)
        if starts[end] - starts[first] > max_bytes:
            first = min(bisect_left(starts, starts[end] - max_bytes, first, end), end - 1)
        if first == 0 and end == len(self.keys):
            return self
        return self._between(first, end, self.keys[first] if first > least else max(self.low, after), before)

    def oldest_part(self, after: bytes, limit: int, max_bytes: int, before: bytes = b"") -> CachedPage:
        """Return a page with only the oldest `limit` items in [after, before), as `part` does."""
        first = bisect_left(self.keys, after)
        most = max(bisect_left(self.keys, before), first) if before else len(self.keys)
        starts = self.starts
        end = min(most, first + limit)
        if starts[end] - starts[first] > max_bytes:
            end = max(bisect_right(starts, starts[first] + max_bytes, first, end) - 1, first + 1)
        high = self.keys[end - 1] + b"\x00" if end < most else min(filter(None, (self.high, before)), default=b"")
        return self._between(first, end, max(self.low, after), high)

    def _between(self, first: int, end: int, low: bytes, high: bytes) -> CachedPage:
        """Return the items [first, end) as a page of the range [low, high)."""
        shift, until = self.starts[first], self.starts[end]
        starts = array("q", [start - shift for start in self.starts[first : end + 1]])
        keys, packed = self.keys[first:end], self.packed[shift:until]
        return CachedPage(self.version, low, high or self.high, self.horizon, keys, packed, starts)

    def apply(self, delta: TimelineRows, *, version: int, wiped: int, horizon: int) -> CachedPage:
        """Return the page at `version`, given all rows chosen after its own version, in log order.

        `wiped`: items of a version up to this one are deleted. Rows outside of the range are ignored.
        After a wipe the page extends to the oldest item, because the delta holds all later ones.
        """
        for row_kind, row_version in zip(delta.kinds, delta.versions, strict=True):
            if row_kind == WIPE:
                wiped = max(wiped, row_version - 1)  # rows of the same entry come after the wipe
        if wiped >= self.version:
            page = CachedPage(version, b"", self.high, self.horizon, [], b"", array("q", (0,)))
        elif not delta.keys and version == self.version and horizon <= self.horizon:
            return self
        else:
            page = CachedPage(version, self.low, self.high, self.horizon, self.keys, self.packed, self.starts)
        return page._changed(delta, wiped).expire(horizon)

    def _changed(self, delta: TimelineRows, wiped: int) -> CachedPage:
        """Return the page with the relevant rows of a delta applied."""
        last: dict[bytes, int] = {}  # last row of each item
        changes: dict[bytes, bytes] = {}  # packed items by key, b"" where one is deleted
        for at, (key, kind, version) in enumerate(zip(delta.keys, delta.kinds, delta.versions, strict=True)):
            if kind == ERASE:
                span = DeletedSpan(*span_of(key), version)
                last = {item: row for item, row in last.items() if not span.covers(item)}
                end = bisect_left(self.keys, span.high) if span.high else len(self.keys)
                changes |= dict.fromkeys(self.keys[bisect_left(self.keys, span.low) : end], b"")
            elif kind != WIPE and version > wiped and self.contains(key):
                last[key] = at
        if not last and not changes:
            return self
        written = [at for at in last.values() if delta.kinds[at] == PUT]
        changes |= dict.fromkeys(last, b"")
        changes |= zip([delta.keys[at] for at in written], delta.packed(written), strict=True)
        keys: list[bytes] = []
        parts: list[bytes] = []
        starts = array("q", (0,))
        place = 0
        for key in sorted(changes):
            until = bisect_left(self.keys, key, place)
            self._copy(place, until, keys, parts, starts)
            place = until + (until < len(self.keys) and self.keys[until] == key)
            if item := changes[key]:
                keys.append(key)
                parts.append(item)
                starts.append(starts[-1] + len(item))
        self._copy(place, len(self.keys), keys, parts, starts)
        return CachedPage(self.version, self.low, self.high, self.horizon, keys, b"".join(parts), starts)

    def _copy(self, first: int, end: int, keys: list[bytes], parts: list[bytes], starts: array[int]) -> None:
        """Append the items of [first, end) to other columns."""
        if first == end:
            return
        keys += self.keys[first:end]
        parts.append(self.packed[self.starts[first] : self.starts[end]])
        shift = starts[-1] - self.starts[first]
        ends = self.starts[first + 1 : end + 1]
        starts += array("q", [end + shift for end in ends]) if shift else ends

    def expire(self, horizon: int) -> CachedPage:
        """Return the page without items of a timestamp below `horizon`, which never decreases."""
        if horizon <= self.horizon and horizon == MIN_TIMESTAMP:
            return self
        horizon = max(horizon, self.horizon)
        floor = timestamp_floor(horizon)
        first = bisect_left(self.keys, floor)
        # Everything below the horizon is gone for good, so a page that extends to it has the oldest item.
        low = b"" if floor >= self.low else self.low
        return self._from(first, low, horizon)

    def _from(self, first: int, low: bytes, horizon: int) -> CachedPage:
        if first == 0:
            return CachedPage(self.version, low, self.high, horizon, self.keys, self.packed, self.starts)
        shift = self.starts[first]
        starts = array("q", [start - shift for start in self.starts[first:]])
        return CachedPage(self.version, low, self.high, horizon, self.keys[first:], self.packed[shift:], starts)

    def extend(self, older: CachedPage) -> CachedPage:
        """Join this page and the piece right below it, at the same version. Raises ValueError if they don't meet."""
        if older.version != self.version or older.high != self.low or not self.low:
            raise ValueError("the piece must end where the page starts, and have the same version")
        keys, packed = older.keys + self.keys, older.packed + self.packed
        shift = older.starts[-1]
        starts = older.starts + array("q", [start + shift for start in self.starts[1:]])
        return CachedPage(self.version, older.low, self.high, self.horizon, keys, packed, starts).expire(older.horizon)

    def trim(self, max_items: int, max_bytes: int) -> CachedPage:
        """Drop the oldest items, so that the page has at most `max_items`, in at most `max_bytes` of memory.

        The newest item stays even if it alone exceeds `max_bytes`.
        """
        first = max(0, len(self.keys) - max_items)
        if self.nbytes > max_bytes:
            size = _PAGE_OVERHEAD_BYTES
            for at in range(len(self.keys) - 1, first - 1, -1):
                size += len(self.keys[at]) + self.starts[at + 1] - self.starts[at] + _ITEM_OVERHEAD_BYTES
                if size > max_bytes:
                    first = min(at + 1, len(self.keys) - 1)
                    break
        return self if first == 0 else self._from(first, self.keys[first], self.horizon)


def merge(
    hot: TimelineRows, cold: Sequence[TimelineRows], *, wiped: int, horizon: int, deleted_spans: DeletedSpans = ()
) -> TimelineRows:
    """Merge hot rows (with tombstones) and rows of blocks to the visible items, newest first, one row per item.

    Of several rows of one item the greatest version counts. A tombstone hides its item, a row of a version up to
    `wiped` is deleted, and so are `deleted_spans`, an item with a timestamp below `horizon` has expired.
    """
    floor = timestamp_floor(horizon)
    joined = joined_rows([rows for rows in (hot, *cold) if rows.keys])
    if is_plain(joined, wiped, floor) and not erases_any(deleted_spans, joined.keys):
        return joined
    best: dict[bytes, tuple[int, int, bytes, int]] = {}
    for rows in (hot, *cold):
        for key, kind, value, version, written in zip(
            rows.keys, rows.kinds, rows.values, rows.versions, rows.written, strict=True
        ):
            if key >= floor and not is_deleted(wiped, deleted_spans, key, version):
                known = best.get(key)
                if known is None or version > known[0]:
                    best[key] = (version, kind, value, written)
    newest_first = ((key, *best[key]) for key in sorted(best, reverse=True))
    return _columns((key, version, kind, value, at) for key, version, kind, value, at in newest_first if kind == PUT)


def joined_rows(parts: list[TimelineRows]) -> TimelineRows:
    """Join the rows of all parts, those with the newest items first: blocks of a long timeline are consecutive."""
    if len(parts) == 1:
        return parts[0]
    joined = TimelineRows()
    for rows in sorted(parts, key=lambda rows: rows.keys[0], reverse=True):
        joined.keys += rows.keys
        joined.kinds += rows.kinds
        joined.values += rows.values
        joined.versions += rows.versions
        joined.written += rows.written
    return joined


def is_plain(rows: TimelineRows, wiped: int, floor: bytes) -> bool:
    """Return whether all rows are visible as they are: distinct, descending items without tombstones."""
    keys = rows.keys
    return not keys or (
        rows.kinds.count(PUT) == len(keys)
        and keys[-1] >= floor
        and min(rows.versions) > wiped
        and all(map(bytes.__gt__, keys, keys[1:]))
    )


def _columns(items: Iterable[tuple[bytes, int, int, bytes, int]]) -> TimelineRows:
    rows = TimelineRows()
    kinds = bytearray()
    for key, version, kind, value, written in items:
        rows.keys.append(key)
        kinds.append(kind)
        rows.values.append(value)
        rows.versions.append(version)
        rows.written.append(written)
    rows.kinds = bytes(kinds)
    return rows
