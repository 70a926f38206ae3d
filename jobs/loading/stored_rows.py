"""What a table has at the times of a load without `--id`: which values, and under which numbers (`row_ids.py`).

All items of a row's timestamp are read, since other files may have added any number, and deletions leave gaps. Items
whose ids a load can't have made are none of its rows. Only digests are kept. While a load finds most of its rows,
as when it is repeated, it first looks for each under its own number, which is cheaper, and enough if all of a time are.

Release 0.8 rounded JSON numbers, misread backslashes in CSV and the texts of Messenger, and forgot what it cut off
a time. So an item that differs from a row only in such ways may be that row. That is a *doubt*, unless another row
accounts for the item.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from ...cluster.errors import InvalidRequest
from ...cluster.model.keys import MAX_ID_BYTES, MAX_OWNER_BYTES, MAX_TIMESTAMP
from ...cluster.model.timelines.packed_items import Item
from .comparison import ITEMS_A_PAGE, ComparedTable, is_surely_empty
from .item_fields import ID_SEPARATOR
from .json_values import as_read_by_0_8
from .key_memory import Counts, Digests, KeyMemory, combined, key_digests, owner_digests, with_numbers
from .messenger_texts import garbled
from .report import MAX_EXAMPLES, shown_item
from .rows import ItemBatch
from .writes import retried

_FIRST_PAGE_ITEMS = 16  # all in vain if the rows are newer than the stored items
_MAX_PAGE_ITEMS = 2_000
_CALL_ITEMS = 10_000
_MANY_ROWS = 4_000  # in a batch: the load is worth asking whether the table is empty

_MADE_ID = re.compile(rb"(\x1f\.[0-9]{9})?(?:\x1f#([0-9]{6,18}))?")


def cut_off_id(cut_ns: int) -> bytes:
    """Return the id of the first row whose time is so much later than its timestamp."""
    return ID_SEPARATOR + b".%09d" % cut_ns if cut_ns else b""


def numbered_ids(first_ids: list[bytes], numbers: Counts) -> list[bytes]:
    """Return the ids of rows by their numbers among those of one key. Zeros make them sort in this order."""
    ids = list(first_ids)
    for at in np.flatnonzero(numbers > 1).tolist():
        ids[at] += ID_SEPARATOR + b"#%06d" % numbers[at]
    return ids


class _Search(NamedTuple):
    """The next page to read for some timestamps of an owner, which are in ascending order."""

    owner: bytes
    times: list[int]
    before: int | str | None
    limit: int

    @classmethod
    def of(cls, owner: bytes, times: list[int], rows: int) -> _Search:
        before = times[-1] + 1 if times[-1] < MAX_TIMESTAMP else None
        return cls(owner, times, before, min(rows + 1, _FIRST_PAGE_ITEMS))


class StoredRows:
    """Reads each timestamp of an owner once, before the load writes anything.

    `is_read`: the table may have items. `versions`: for each owner that was read, one more than the version that its
    timeline had at first.
    """

    def __init__(self, table: ComparedTable, *, is_empty: bool) -> None:
        self.is_read = not is_empty
        self._has_items = False
        self.versions = KeyMemory()
        self._table = table
        self._has_asked = False
        self._read = KeyMemory()
        self._copies, self._taken, self._last = KeyMemory(), KeyMemory(), KeyMemory()
        self._finds_most = False
        self._alike, self._matched = KeyMemory(), KeyMemory()  # items, and rows that have one, by `_likeness`
        self._resembling = KeyMemory()  # new rows that were like an item without a row
        self._examples: list[tuple[Digests, int, dict[str, Any]]] = []

    def has(self, batch: ItemBatch, rows: Digests, repeats: Counts) -> npt.NDArray[np.bool_]:
        """Return which rows have an item, after `read`. `repeats`: the number of each among those equal to it."""
        return np.asarray((repeats <= self._copies.get(rows)) | (self._read.get(_whole_times(batch)) == 0))

    def last_numbers(self, times: Digests) -> Counts:
        """Return the highest number of an item of each time, 0 for none."""
        return self._last.get(times)

    def is_taken(self, times: Digests, numbers: Counts) -> npt.NDArray[np.bool_]:
        return self._taken.get(with_numbers(times, numbers)).astype(bool)

    def read(self, batch: ItemBatch, numbers: Counts) -> None:
        """Read the items at the timestamps of a batch. `numbers`: of its rows at their times. Raises Unavailable."""
        if self.is_read and not self._has_asked and len(batch) >= _MANY_ROWS:
            self._has_asked = True
            self.is_read = self._has_items or not is_surely_empty(self._table, ITEMS_A_PAGE)
        if not self.is_read:
            return
        whole_times = _whole_times(batch)
        unread = np.flatnonzero(self._read.get(whole_times) == 0)
        if self._finds_most and len(unread):
            ids = numbered_ids(batch.ids, numbers)
            keys = [(batch.owners[at], batch.timestamps[at], ids[at]) for at in unread.tolist()]
            found = zip(unread.tolist(), retried(lambda: self._table.get_many(keys)), strict=True)
            unread = unread[[item is None or item.value != batch.values[at] for at, item in found]]
        unread = unread[self._read.count(whole_times[unread]) == 1]
        was_written = self.versions.get(owner_digests([batch.owners[at] for at in unread.tolist()])) != 1
        times: dict[bytes, list[int]] = defaultdict(list)
        for at in unread[was_written].tolist():
            times[batch.owners[at]].append(batch.timestamps[at])
        rows = Counter(batch.owners)
        searches = [_Search.of(owner, sorted(wanted), rows[owner]) for owner, wanted in times.items()]
        while searches:
            searches.sort(key=lambda search: search.limit)
            limit = searches[-1].limit  # a call has one for all pages
            called: list[_Search] = []
            while searches and 2 * searches[-1].limit > limit and len(called) * limit < _CALL_ITEMS:
                called.append(searches.pop())
            searches += self._search(called, limit)

    def _search(self, searches: list[_Search], limit: int) -> list[_Search]:
        """Read a page for each search, and return those that have to follow."""
        owners, bounds = [search.owner for search in searches], [search.before for search in searches]
        pages = retried(lambda: self._table.timelines(owners, limit=limit, before=bounds))
        digests = owner_digests(owners)
        is_first = self.versions.get(digests) == 0
        self.versions.raise_to(digests[is_first], np.array([page.version + 1 for page in pages], np.uint64)[is_first])
        found: list[tuple[bytes, Item]] = []
        further = []
        for (owner, times, _, _), page in zip(searches, pages, strict=True):
            wanted = set(times)
            hits = [(owner, item) for item in page.items if item.timestamp in wanted]
            found += hits
            left = [time for time in times if not page.items or time <= page.items[-1].timestamp]
            if page.next is None or not left:
                continue
            more = min(8 * limit, _MAX_PAGE_ITEMS)
            if 2 * len(hits) >= len(page.items):
                further.append(_Search(owner, left, page.next, min(more, max(2 * limit, len(left) + 1))))
                continue
            # The times are far apart among other items.
            if left[-1] == page.items[-1].timestamp:
                further.append(_Search(owner, [left.pop()], page.next, limit))
            further += [_Search.of(owner, [time], 1) for time in left]
        self._add(found)
        return further

    def _add(self, found: list[tuple[bytes, Item]]) -> None:
        made = [(owner, item, parts) for owner, item in found if (parts := _MADE_ID.fullmatch(item.id))]
        if not made:
            return
        self._has_items = True
        ids, values = [parts[1] or b"" for _, _, parts in made], [item.value for _, item, _ in made]
        times = key_digests([owner for owner, _, _ in made], [item.timestamp for _, item, _ in made], ids)
        numbers = np.array([int(parts[2] or 1) for _, _, parts in made], dtype=np.uint64)
        self._copies.count(combined(times, values))
        self._taken.count(with_numbers(times, numbers))
        self._last.raise_to(times, numbers)
        self._alike.count(_likeness(times, values))

    def note_matches(self, batch: ItemBatch, times: Digests, is_stored: npt.NDArray[np.bool_]) -> None:
        """Record which rows the table has, and which of the others resemble an item."""
        stored, new = np.flatnonzero(is_stored).tolist(), np.flatnonzero(~is_stored)
        self._finds_most = len(stored) > len(new)
        self._matched.count(_likeness(times[stored], [batch.values[at] for at in stored]))
        times = times if batch.cut_ns is None else _whole_times(batch)
        new = new[self._last.get(times[new]) > 0]
        values = [batch.values[at] for at in new]
        for forms in (values, list(map(as_read_by_0_8, values)), list(map(garbled, values))):
            like = _likeness(times[new], forms)
            doubtful = np.flatnonzero(self._is_unmatched(like))
            self._resembling.count(like[doubtful])
            for place in doubtful[: MAX_EXAMPLES - len(self._examples)]:
                self._examples.append((like[[place]], int(batch.rows[new[place]]), shown_item(batch, new[place])))

    def doubt(self) -> tuple[int, dict[str, Any]] | bool:
        """Return whether there is a doubt after the last row: if it is known, the number and the key of such a row."""
        for like, row, key in self._examples:
            if self._is_unmatched(like).any():
                return row, key
        return any(self._is_unmatched(like).any() for like in self._resembling.digests())

    def _is_unmatched(self, like: Digests) -> npt.NDArray[np.bool_]:
        return self._alike.get(like) > self._matched.get(like)


def refuse_garbled_keys(table: ComparedTable, batch: ItemBatch) -> None:
    """Raise InvalidRequest if the table has rows of Messenger under the garbled owner or id that 0.8 gave them."""
    keys = [
        (garbled(owner), timestamp, garbled(item_id))
        for owner, timestamp, item_id in zip(batch.owners, batch.timestamps, batch.ids, strict=True)
        if not (owner + item_id).isascii()
    ]
    keys = [key for key in keys if len(key[0]) <= MAX_OWNER_BYTES and len(key[2]) <= MAX_ID_BYTES]
    for key, item in zip(keys, retried(lambda: table.get_many(keys)) if keys else [], strict=True):
        if item is not None:
            raise InvalidRequest(
                f"release 0.8 has loaded these messages with garbled texts, for owners such as {key[0].decode()!r}. "
                "Nothing was written. Delete the items of that load, and load the files again"
            )


def _whole_times(batch: ItemBatch) -> Digests:
    return key_digests(batch.owners, batch.timestamps, [b""] * len(batch))


def _likeness(times: Digests, values: list[bytes]) -> Digests:
    return combined(times, [value.translate(None, b'\\"') for value in values])
