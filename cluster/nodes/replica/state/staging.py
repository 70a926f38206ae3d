"""Replaces all rows under a prefix in one small write, however many there are (*pure*).

| row | value |
|---|---|
| `S area name` | a staged row; `name` is without the prefix |
| `U prefix` | an area and a cursor: from that name on, the area's rows stand for those under the prefix |

New rows are collected in an *area*, where nothing reads them. `swap` writes the `U` row, and from then on the replica
reads and writes through a `RedirectedEngine`. Background work moves the rows to their places in slices, deletes the old
ones, and advances the cursor in the same write. So the rest of the replica sees either all old rows or all new ones,
also after a crash, and the timeline stays in service.

An area that is dropped, or that a start finds without a `U` row, is deleted in slices. A purge waits for all this.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, groupby
from operator import attrgetter, itemgetter

from .engine import NAME, Engine, Row, Seek, SeekDown, TableFile, last_key
from .replica_state import ReplicaState
from .row_kinds import REDIRECT, STAGED
from .rows import prefix_end
from .settings import ReplicaSettings
from .slice_budget import SliceBudget, take_slice

AREA_BYTES = 9  # an area is named by the prefix of its rows: `STAGED` and a number

_prefix_of = attrgetter("prefix")


@dataclass(slots=True)
class _Redirect:
    """A `U` row. `since`: the first area that was swapped in over rows that may still be under the prefix."""

    prefix: bytes
    area: bytes
    cursor: bytes
    since: bytes


class RedirectedEngine:
    """An `Engine` in which some ranges of rows lie in areas. `redirects`: by prefix, none of which begins another."""

    def __init__(self, engine: Engine, redirects: list[_Redirect]) -> None:
        self._engine = engine
        self._redirects = redirects

    @property
    def sequence(self) -> int:
        return self._engine.sequence

    @property
    def before_commit(self) -> Callable[[], None]:
        return self._engine.before_commit

    @before_commit.setter
    def before_commit(self, call: Callable[[], None]) -> None:
        self._engine.before_commit = call

    def put(self, key: bytes, value: bytes) -> None:
        self._engine.put(self._place(key), value)

    def put_all(self, keys: Iterable[bytes], values: Iterable[bytes]) -> None:
        self._engine.put_all(map(self._place, keys), values)

    def begin_file(self) -> TableFile | None:
        return self._engine.begin_file()

    def delete(self, key: bytes) -> None:
        self._engine.delete(self._place(key))

    def try_delete_prefix(self, prefix: bytes) -> bool:
        is_redirected = any(redirect.prefix.startswith(prefix) for redirect in self._redirects)
        return not is_redirected and self._engine.try_delete_prefix(prefix)

    def commit(self) -> int:
        return self._engine.commit()

    def get(self, key: bytes) -> bytes | None:
        return self._engine.get(self._place(key))

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._engine.get_many(list(map(self._place, keys)))

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[Row]:
        scans = self._scans(lambda start, end: self._engine.scan(start, end, reverse=reverse), low, high)
        return chain.from_iterable(reversed(scans) if reverse else scans)

    def seeker(self, high: bytes) -> Seek:
        return lambda low: self.scan(low, high)

    def seeker_once(self, high: bytes) -> Seek:
        return lambda low: self.scan_once(low, high)

    def reverse_seeker(self) -> SeekDown:
        return partial(last_key, self)

    def scan_once(self, low: bytes, high: bytes) -> Iterator[Row]:
        return chain.from_iterable(self._scans(self._engine.scan_once, low, high))

    def slice_once(self, low: bytes, high: bytes, settings: ReplicaSettings) -> list[Row]:
        return take_slice(self.scan_once(low, high), settings)[0]

    def _place(self, key: bytes) -> bytes:
        """Return the key under which a row is stored."""
        if at := bisect_right(self._redirects, key, key=_prefix_of):
            redirect = self._redirects[at - 1]
            if key.startswith(redirect.prefix) and (name := key[len(redirect.prefix) :]) >= redirect.cursor:
                return redirect.area + name
        return key

    def _scans(self, scan: Callable[[bytes, bytes], Iterator[Row]], low: bytes, high: bytes) -> list[Iterator[Row]]:
        """Open the scans that make up a range, ascending. All at once, so that they show the same moment."""
        scans: list[Iterator[Row]] = []
        first = max(bisect_right(self._redirects, low, key=_prefix_of) - 1, 0)
        for redirect in self._redirects[first : bisect_right(self._redirects, high, key=_prefix_of)]:
            start, size = max(low, redirect.prefix + redirect.cursor), len(redirect.prefix)
            if start >= high or not start.startswith(redirect.prefix):
                continue
            if low < start:
                scans.append(scan(low, start))
            end = redirect.area + high[size:] if high.startswith(redirect.prefix) else prefix_end(redirect.area)
            scans.append(_renamed(scan(redirect.area + start[size:], end), redirect.prefix))
            low = prefix_end(redirect.prefix)
        if low < high or not scans:
            scans.append(scan(low, high))
        return scans


def _renamed(rows: Iterator[Row], prefix: bytes) -> Iterator[Row]:
    return ((prefix + name[AREA_BYTES:], row) for name, row in rows)


class Staging:
    """The areas of one replica. `last`: the newest one.

    It sets `core.engine`, so that redirects cost nothing while there are none. Whoever reads the rows of items must not
    keep that object from one slice to the next; an open scan may be kept.
    """

    def __init__(self, core: ReplicaState) -> None:
        self._core = core
        self._engine = engine = core.engine
        self._redirects = [
            _Redirect(name[1:], row[:AREA_BYTES], row[AREA_BYTES:], row[:AREA_BYTES])
            for name, row in engine.scan(REDIRECT, prefix_end(REDIRECT))
        ]
        self._redirected = RedirectedEngine(engine, self._redirects)
        self._filling: set[bytes] = set()
        self._dropped: dict[bytes, bytes] = {}  # area -> the name from which it has rows
        swapped, at = {redirect.area for redirect in self._redirects}, STAGED
        while (row := next(engine.scan(at, prefix_end(STAGED)), None)) is not None:
            area = row[NAME][:AREA_BYTES]
            if area not in swapped:
                self._dropped[area] = b""
            at = prefix_end(area)
        self.last = max([STAGED.ljust(AREA_BYTES, b"\0"), *swapped, *self._dropped])
        self._choose_engine()

    def begin(self) -> bytes:
        """Return a new area. The caller puts rows under it, and ends with `swap` or `drop`."""
        self.last = prefix_end(self.last)
        self._filling.add(self.last)
        return self.last

    def drop(self, area: bytes) -> None:
        """Have an area deleted, unless it was swapped in."""
        if area in self._filling:
            self._filling.remove(area)
            self._dropped[area] = b""

    def swap(self, area: bytes, prefix: bytes) -> None:
        """Replace the rows under a prefix by those of an area, in the pending batch."""
        self._filling.remove(area)
        redirect = _Redirect(prefix, area, b"", area)
        at = bisect_right(self._redirects, prefix, key=_prefix_of)
        if at and self._redirects[at - 1].prefix == prefix:
            earlier = self._redirects.pop(at - 1)
            self._dropped[earlier.area], redirect.since = earlier.cursor, earlier.since
        insort(self._redirects, redirect, key=_prefix_of)
        self._engine.put(REDIRECT + prefix, area)
        self._core.counters.add("states_staged")
        self._choose_engine()

    @property
    def pending(self) -> int:
        """Number of areas that are to be moved or deleted."""
        return len(self._redirects) + len(self._dropped)

    def has_any_up_to(self, area: bytes) -> bool:
        """Return whether anything is left of the areas up to this one, or of the rows that they replace."""
        return any(
            redirect <= area
            for redirect in (*self._filling, *self._dropped, *(redirect.since for redirect in self._redirects))
        )

    def run(self) -> bool:
        """Delete and move a slice of rows. True if there is more."""
        if self._dropped:
            self._delete_slice(next(iter(self._dropped)))
        if self._redirects:
            self._move_slice(min(self._redirects, key=attrgetter("since")))
        return bool(self.pending)

    def _choose_engine(self) -> None:
        self._core.engine = self._redirected if self._redirects else self._engine

    def _delete_slice(self, area: bytes) -> None:
        scan = self._engine.scan_once(area + self._dropped[area], prefix_end(area))
        rows, is_full = take_slice(scan, self._core.settings)
        for name, _ in rows:
            self._engine.delete(name)
        if is_full:
            self._dropped[area] = rows[-1][NAME][AREA_BYTES:]
        else:
            del self._dropped[area]

    def _move_slice(self, redirect: _Redirect) -> None:
        engine, prefix, area = self._engine, redirect.prefix, redirect.area
        budget, following = SliceBudget(self._core.settings), None
        found: list[tuple[bytes, dict[bytes, bytes]]] = []
        both = heapq.merge(self._rows(prefix, redirect.cursor), self._rows(area, redirect.cursor))
        for name, alike in groupby(both, itemgetter(0)):
            rows = {place: row for _, place, row in alike}
            found.append((name, rows))
            if budget.ends_with(max(rows.values(), key=len)):
                following = name + b"\x00"
                break
        self._core.is_half_written = True
        for name, rows in found:
            if area not in rows:
                engine.delete(prefix + name)
                continue
            engine.delete(area + name)
            if rows[area] != rows.get(prefix):
                engine.put(prefix + name, rows[area])
        if following is None:
            engine.delete(REDIRECT + prefix)
            self._redirects.remove(redirect)
            self._choose_engine()
        else:
            engine.put(REDIRECT + prefix, area + following)
            redirect.cursor = following
        self._core.is_half_written = False

    def _rows(self, place: bytes, cursor: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Return name, `place` and value of the rows that are stored under a prefix or an area, from a name on."""
        rows = self._engine.scan_once(place + cursor, prefix_end(place))
        return ((name[len(place) :], place, row) for name, row in rows)
