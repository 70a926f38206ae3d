"""The rows of a RocksDB as they were at one instant.

An open iterator keeps its memtables and files, and sees no later write. `Rdict.snapshot()` would not do: in rocksdict
0.3.29 the iterators of a snapshot see the present rows. It would also make compactions keep deleted values.

The bound of an iterator can't be changed, and a seek passes all deleted rows up to the next live one. So the kinds with
many deletions are divided among several iterators, and each remembers the last range in which it has found nothing.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from operator import le
from typing import Any

from rocksdict import Rdict, ReadOptions

from ....errors import Unavailable
from ....model.keys import bucket_prefix
from ...replica.state.engine import EngineFailed, Seek, SeekDown, last_key
from ...replica.state.row_kinds import ITEM, LOG, RECEIPT, TRAITS, end_of
from ...replica.state.settings import ReplicaSettings
from ...replica.state.slice_budget import take_slice

_DIVIDED_KINDS = ITEM, LOG, RECEIPT
_RANGES_OF_A_KIND = 24  # each iterator takes some microseconds of the writers' pause, and a block of each level
_STEPS = 6  # that cost as much as a seek

Row = tuple[bytes, bytes]
Unreadable = Callable[[Exception, bytes, bytes], EngineFailed]


def uncached_up_to(high: bytes) -> ReadOptions:
    """Return the options of a scan that leaves the cache alone. They must outlive its iterator."""
    bounds = ReadOptions()
    bounds.set_iterate_upper_bound(high)
    bounds.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks the argument
    return bounds


class _Cursor:
    """The iterator of the rows below `end`. `user`: the scan that has moved it last."""

    __slots__ = ("_bounds", "_gap_high", "_gap_low", "_unreadable", "end", "rows", "user")

    def __init__(self, database: Rdict, end: bytes, unreadable: Unreadable) -> None:
        self._bounds = uncached_up_to(end)
        self._unreadable = unreadable
        self._gap_low = self._gap_high = end
        self.end = end
        self.rows: Any = database.iter(self._bounds)
        self.user: object = None

    def get(self, key: bytes) -> bytes | None:
        if self._gap_low <= key < self._gap_high or self._seek(key) != key:
            return None
        found: bytes = self.rows.value()
        return found

    def get_ascending(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Do the same as `get` for keys that ascend. They are mostly a few rows apart, and a step costs far less."""
        at, rows = self._seek(keys[0]), self.rows
        step, key_here, found = rows.next, rows.key, list[bytes | None]()
        for key in keys:
            steps = _STEPS
            while at < key:
                step()
                at, steps = key_here(), steps - 1
                if at is None or (not steps and at < key):  # at the end, or at a damaged block
                    at = self._seek(key)
            found.append(rows.value() if at == key else None)
        return found

    def scan(self, low: bytes, high: bytes) -> Iterator[Row]:
        """Yield the rows with low <= key < high <= end. Other reads may come in between."""
        user = object()
        while True:
            if self._gap_low <= low < self._gap_high:
                low = self._gap_high
            if low >= high or (key := self._seek(low)) >= high:
                return
            self.user, value, step, key_here = user, self.rows.value, self.rows.next, self.rows.key
            while True:
                yield key, value()
                if self.user is not user:
                    break
                step()
                if (following := key_here()) is None or following >= high:
                    self._arrive(key + b"\0")
                    return
                key = following
            low = key + b"\0"

    def _seek(self, low: bytes) -> bytes:
        if self.rows is None:
            raise Unavailable("its cut has ended")
        self.user = None
        self.rows.seek(low)
        return self._arrive(low)

    def _arrive(self, low: bytes) -> bytes:
        """Return the key at which a move from `low` has ended; `end` if there is none."""
        if self.rows.valid():
            key: bytes = self.rows.key()
        else:
            try:
                self.rows.status()
            except Exception as error:  # rocksdict raises plain Exception
                raise self._unreadable(error, low, self.end) from None
            key = self.end
        if key != low:
            self._gap_low, self._gap_high = low, key
        return key


class FrozenEngine:
    """Implements `FrozenRows`. `buckets`: of the cluster. `unreadable`: returns the error for a range of rows."""

    sequence = 1

    def __init__(self, database: Rdict, buckets: int, unreadable: Unreadable) -> None:
        self.before_commit: Callable[[], None] = lambda: None
        self.is_open = True
        inner = {bucket_prefix(buckets * at // _RANGES_OF_A_KIND) for at in range(1, _RANGES_OF_A_KIND)}
        self._ends = sorted([*map(end_of, TRAITS), *(kind + prefix for kind in _DIVIDED_KINDS for prefix in inner)])
        self._cursors = [_Cursor(database, end, unreadable) for end in self._ends]

    def close(self) -> None:
        self.is_open = False
        for cursor in self._cursors:
            cursor.rows = cursor.user = None

    def put(self, key: bytes, value: bytes) -> None: ...

    def put_all(self, keys: Iterable[bytes], values: Iterable[bytes]) -> None: ...

    def begin_file(self) -> None: ...

    def delete(self, key: bytes) -> None: ...

    def try_delete_prefix(self, prefix: bytes) -> bool:
        return True

    def commit(self) -> int:
        return 0

    def get(self, key: bytes) -> bytes | None:
        return self._cursors[bisect_right(self._ends, key)].get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        if not all(map(le, keys, keys[1:])):
            return list(map(self.get, keys))
        found: list[bytes | None] = []
        while len(found) < len(keys):
            cursor = self._cursors[bisect_right(self._ends, keys[len(found)])]
            found += cursor.get_ascending(keys[len(found) : bisect_left(keys, cursor.end)])
        return found

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[Row]:
        assert not reverse, "Frozen rows are read upwards"
        first = bisect_right(self._ends, low)
        if high <= self._ends[first]:
            return self._cursors[first].scan(low, high)
        ranges = zip(self._cursors[first:], pairwise([low, *self._ends[first:]]), strict=True)
        return (row for cursor, (start, end) in ranges if start < high for row in cursor.scan(start, min(end, high)))

    def seeker(self, high: bytes) -> Seek:
        return lambda low: self.scan(low, high)

    def seeker_once(self, high: bytes) -> Seek:
        return lambda low: self.scan_once(low, high)

    def reverse_seeker(self) -> SeekDown:
        return partial(last_key, self)

    def scan_once(self, low: bytes, high: bytes) -> Iterator[Row]:
        return self.scan(low, high)

    def slice_once(self, low: bytes, high: bytes, settings: ReplicaSettings) -> list[Row]:
        return take_slice(self.scan(low, high), settings)[0]
