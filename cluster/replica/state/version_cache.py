"""The version cache: versions of many timelines in one array, for requests that must not access the engine (*pure*).

Version requests are by far the most frequent, and most of them are "still at version v?". An entry is a timeline's
digest (128 bits, seeded; see `keys.timeline_digest`) and its version: 24 bytes, and one byte as its share of its row's
sequence word. Each digest has one row of `WAYS` entries, and within a row *the order is the LRU order*: a look-up or an
update moves its entry to the front, and a new entry evicts the last one. Without the C module, a large batch is
processed by array operations: compared with one entry at a time, that saves 28 % of the CPU time of a call with 1,000
reads and 14 % of one with 1,000 writes (`read_budget`, `write_budget` with `TIMETIER_NATIVE=0`).

A version >= 0 is *clean*: the replica has applied exactly that version, durably, and accepted nothing after it.
`DIRTY`, like an absent entry, means unknown: then the replica itself is asked. The owner marks an entry dirty before it
hands a change of the timeline to the engine, and records the version again when that change is chosen and fsync'd
(`state/version_tracker.py`). So at every instant a clean entry is true of what is on disk.

The array lies in memory that may outlive the process (`storage/version_memory.py`), and a process may be killed between
any two stores. Therefore:

* each row has a sequence word, odd while its entries move; an odd row is emptied when the memory is taken over;
* marking dirty is one store of eight bytes, which is never torn;
* the header names format, shape, seed and owner, and the life that last used it. Only the life that follows that one
  may take the memory over; otherwise everything is emptied. So neither another node, nor a folder restored from an old
  copy, nor a new incarnation finds anything in it.

Layout, little-endian: the header's page, then the columns `sequence` (u64 per row), `low`, `high` (u64 per entry: the
digest's halves), `versions` (i64 per entry). A free entry has a digest of zeros and is dirty. Of two digests with equal
low halves a row holds only one, so the low half identifies an entry.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ...errors import InvalidRequest
from ...messages import unpack_i64

WAYS = 8  # entries per row: the halves of its digests are one line of the processor's cache each
DIRTY = -1
DIGEST_BYTES = 16
HEADER_BYTES = 4096
ROW_BYTES = 8 + WAYS * (DIGEST_BYTES + 8)

_MAGIC = b"TTversion\x00\x00\x01"
_HEADER = struct.Struct("<12sIQQ32sqq")  # magic, ways, rows, seed, owner, life, 1 if whole
_WHOLE = struct.Struct("<q")
_LIFE_AT = struct.calcsize("<12sIQQ32s")
_WHOLE_AT = _LIFE_AT + 8

_HALF = np.uint64(32)

Ints = npt.NDArray[np.int64]
Words = npt.NDArray[np.uint64]

_MOVES = np.array([[p, *[w for w in range(WAYS) if w != p]] for p in range(WAYS)], dtype=np.int64)
"""By the place of an entry: which entry comes to each place when that one moves to the front."""


@dataclass(frozen=True, slots=True)
class CacheOwner:
    """Owner of the versions in a cache.

    `name`: 32 bytes that no other owner has. `life`: number of the life that takes the memory over. `past`: that of the
    one before it, None if there was none. `seed`: of the digests.
    """

    name: bytes
    life: int
    past: int | None
    seed: int


def rows_in(size_bytes: int) -> int:
    """Return the number of rows that fit in this much memory."""
    return max(0, size_bytes - HEADER_BYTES) // ROW_BYTES


class VersionCache:
    """Versions in `memory`, a writable buffer with room for one row at least; other processes must not use it.

    `warm`: entries that were taken over from the previous life. `entries`: in use.
    """

    few = 24  # up to this many entries are processed one by one: array operations only pay off above that

    def __init__(self, memory: memoryview | bytearray, owner: CacheOwner) -> None:
        self.rows = rows_in(len(memory))
        if not self.rows:
            raise ValueError(f"{len(memory)} bytes for the version cache: pass at least {HEADER_BYTES + ROW_BYTES}")
        self.seed = owner.seed
        self._row_count = np.uint64(self.rows)
        self._memory = memoryview(memory)
        columns = {"sequence": 1, "low": WAYS, "high": WAYS, "versions": WAYS}
        at = HEADER_BYTES
        views: dict[str, memoryview] = {}
        for name, width in columns.items():
            size = 8 * width * self.rows
            views[name] = self._memory[at : at + size]
            at += size
        # Each column twice: as an array for batches, and as plain memory for single entries, for which NumPy is slow.
        self._low_of, self._high_of = views["low"].cast("Q"), views["high"].cast("Q")
        self._version_of, self._sequence_of = views["versions"].cast("q"), views["sequence"].cast("Q")
        self._sequence: Words = np.frombuffer(views["sequence"], "<u8")
        self._low: Words = np.frombuffer(views["low"], "<u8").reshape(self.rows, WAYS)
        self._high: Words = np.frombuffer(views["high"], "<u8").reshape(self.rows, WAYS)
        self._versions: Ints = np.frombuffer(views["versions"], "<i8").reshape(self.rows, WAYS)
        self._flat_low, self._flat_high = self._low.reshape(-1), self._high.reshape(-1)
        self._flat_versions = self._versions.reshape(-1)
        self._claims = np.zeros(self.rows, dtype=np.int32)  # for a batch: the entry whose turn it is, by row
        self._take_over(owner)
        self.entries = self.warm = int(np.count_nonzero(self._low))

    @property
    def capacity(self) -> int:
        """Number of entries that there is room for."""
        return self.rows * WAYS

    # ------------------------------------------------------------ ownership of the memory

    def _take_over(self, owner: CacheOwner) -> None:
        """Keep what the previous life has left, if it is complete and of this owner; otherwise empty everything."""
        name = owner.name.ljust(32, b"\x00")
        head = (_MAGIC, WAYS, self.rows, owner.seed, name)
        found = _HEADER.unpack_from(self._memory)
        if owner.past is None or found != (*head, owner.past, 1):
            _WHOLE.pack_into(self._memory, _WHOLE_AT, 0)  # first: if killed in the middle, the next life finds it empty
            self._sequence[:] = 0
            self._low[:] = 0
            self._high[:] = 0
            self._versions[:] = DIRTY
            _HEADER.pack_into(self._memory, 0, *head, owner.life, 0)
            _WHOLE.pack_into(self._memory, _WHOLE_AT, 1)
            return
        torn = np.flatnonzero(self._sequence & np.uint64(1))
        self._low[torn] = 0
        self._high[torn] = 0
        self._versions[torn] = DIRTY
        self._sequence[torn] = 0
        struct.pack_into("<q", self._memory, _LIFE_AT, owner.life)

    # ------------------------------------------------------------ batches

    def look_up(self, digests: bytes) -> Ints:
        """Return the versions of the timelines with these digests (16 bytes each): int64[n], `DIRTY` where unknown."""
        require_digests(digests)
        if len(digests) <= self.few * DIGEST_BYTES:
            return np.array(self.look_up_few(digests), dtype=np.int64)
        found = self._find(*_halves(digests))
        versions = np.where(found.there, self._flat_versions.take(found.places), DIRTY)
        # An entry at the front of its row needs no move, unless another one of the batch moves there.
        if (found.there & (found.ways > 0)).any():
            self._in_turns(found.at(np.flatnonzero(found.there)), None)
        return versions

    def look_up_few(self, digests: bytes) -> list[int]:
        """Do the same as `look_up` for a few, one by one."""
        return [self._look_at(*pair) for pair in _pairs(digests)]

    def peek(self, digest: bytes) -> int:
        """Return the version of one timeline, like `look_up`, but move no entry."""
        ((low, high),) = _pairs(digest)
        place = self._place_of(self._row_of(low), low)
        return DIRTY if place < 0 or self._high_of[place] != high else self._version_of[place]

    def differing(self, digests: bytes, versions: bytes) -> list[int]:
        """Return the indices of the timelines that are not clean at these versions (int64 column)."""
        count = len(versions) // 8
        if count <= self.few:
            known = self.look_up_few(digests)
            wanted = unpack_i64(versions)
            return [at for at in range(count) if known[at] != wanted[at] or known[at] < 0]
        found = self.look_up(digests)
        others: list[int] = np.flatnonzero((found != np.frombuffer(versions, "<i8")) | (found < 0)).tolist()
        return others

    def note(self, digests: bytes, versions: Ints) -> None:
        """Record timelines as clean at these versions, by digest. If one is listed twice, the later version counts."""
        if len(versions) <= self.few:
            self.note_few(digests, versions.tolist())
            return
        self._in_turns(self._find(*_halves(digests)), np.asarray(versions, dtype=np.int64))

    def note_few(self, digests: bytes, versions: list[int]) -> None:
        """Do the same as `note` for a few, one by one."""
        for pair, version in zip(_pairs(digests), versions, strict=True):
            self._note_one(*pair, version)

    def note_column(self, digests: bytes, versions: bytes) -> None:
        """Do the same as `note` with the versions as an int64 column."""
        if len(versions) <= 8 * self.few:
            self.note_few(digests, unpack_i64(versions))
        else:
            self.note(digests, np.frombuffer(versions, "<i8"))

    def mark_dirty(self, digests: bytes) -> None:
        """Mark timelines that are about to change, by digest. Absent ones are not added."""
        if len(digests) <= self.few * DIGEST_BYTES:
            for low, high in _pairs(digests):
                row = self._row_of(low)
                place = self._place_of(row, low)
                if place >= 0 and self._high_of[place] == high:
                    self._version_of[place] = DIRTY
            return
        found = self._find(*_halves(digests))
        self._flat_versions[found.places[found.there]] = DIRTY

    def forget_empty(self) -> None:
        """Mark all timelines without any entry as dirty."""
        self._versions[self._versions == 0] = DIRTY

    def _find(self, low: Words, high: Words) -> _Found:
        """Locate digests. `take` is several times faster than indexing."""
        rows = ((low >> _HALF) * self._row_count >> _HALF).astype(np.int64)
        places = rows * WAYS
        ways: Ints = np.zeros_like(rows)
        if not (self._flat_low.take(places) == low).all():  # otherwise all are at the front, as recently used ones are
            ways = (self._low.take(rows, axis=0) == low[:, None]).argmax(axis=1)
            places += ways
        there = (self._flat_low.take(places) == low) & (self._flat_high.take(places) == high)
        return _Found(low, high, rows, ways, places, there)

    def _in_turns(self, asked: _Found, versions: Ints | None) -> None:
        """Move entries to the front of their rows, in order; with `versions`, also add absent ones.

        Two entries of one row must not move at once: a turn takes the first remaining one of each row. If so many
        entries of the batch share rows that turns get short, the rest is processed one by one.
        """
        turn, left = self._first_of_each_row(asked.rows, np.arange(len(asked.rows)))
        moving = asked if not len(left) else asked.at(turn)
        while len(turn) > self.few and len(turn) * 16 > len(left):
            self._move(moving, None if versions is None else versions[turn])
            if not len(left):
                return
            turn, left = self._first_of_each_row(asked.rows, left)
            moving = self._find(asked.low[turn], asked.high[turn])
        for index in np.sort(np.concatenate((turn, left))).tolist():
            if versions is None:
                self._look_at(int(asked.low[index]), int(asked.high[index]))
            else:
                self._note_one(int(asked.low[index]), int(asked.high[index]), int(versions[index]))

    def _first_of_each_row(self, rows: Ints, left: Ints) -> tuple[Ints, Ints]:
        """Split the entries with indices `left` into the first one of each row, and the others."""
        mine = rows[left]
        self._claims[mine[::-1]] = left[::-1]  # of several assignments to one index, the last one stays
        first = self._claims.take(mine) == left
        return (left, left[:0]) if first.all() else (left[first], left[~first])

    def _move(self, asked: _Found, versions: Ints | None) -> None:
        """Move one entry in each of several different rows to the front."""
        if versions is None:
            # Entries of a later turn may be evicted by now, or at the front already.
            asked = asked.at(np.flatnonzero(asked.there & (asked.ways > 0)))
            ways, versions = asked.ways, self._flat_versions.take(asked.places)
        else:
            known = self._flat_low.take(asked.places) == asked.low
            ways = np.where(known, asked.ways, WAYS - 1)
            self.entries += int(np.count_nonzero(self._low[asked.rows, ways] == 0))
        sources = _MOVES.take(ways, axis=0)
        sources += (asked.rows * WAYS)[:, None]
        low, high = self._flat_low.take(sources), self._flat_high.take(sources)
        moved = self._flat_versions.take(sources)
        low[:, 0], high[:, 0], moved[:, 0] = asked.low, asked.high, versions
        self._store(asked.rows, low, high, moved)

    def _store(self, rows: Ints, low: Words, high: Words, versions: Ints) -> None:
        """Replace rows, such that a half-replaced row can be detected."""
        self._sequence[rows] += np.uint64(1)
        self._low[rows] = low
        self._high[rows] = high
        self._versions[rows] = versions
        self._sequence[rows] += np.uint64(1)

    # ------------------------------------------------------------ single entries

    def _row_of(self, low: int) -> int:
        return (low >> 32) * self.rows >> 32

    def _place_of(self, row: int, low: int) -> int:
        """Return the place of a digest in the flat columns, -1 if it is not there."""
        first = row * WAYS
        try:
            return first + self._low_of[first : first + WAYS].tolist().index(low)
        except ValueError:
            return -1

    def _look_at(self, low: int, high: int) -> int:
        row = self._row_of(low)
        place = self._place_of(row, low)
        if place < 0 or self._high_of[place] != high:
            return DIRTY
        version = self._version_of[place]
        if place > row * WAYS:
            self._put_first(row, place, low, high, version)
        return version

    def _note_one(self, low: int, high: int, version: int) -> None:
        row = self._row_of(low)
        place = self._place_of(row, low)
        if place < 0:
            place = row * WAYS + WAYS - 1
            self.entries += not self._low_of[place]
        elif place == row * WAYS and self._high_of[place] == high:
            self._version_of[place] = version
            return
        self._put_first(row, place, low, high, version)

    def _put_first(self, row: int, place: int, low: int, high: int, version: int) -> None:
        first = row * WAYS
        self._sequence_of[row] += 1
        for column, value in ((self._low_of, low), (self._high_of, high), (self._version_of, version)):
            column[first + 1 : place + 1] = column[first:place]
            column[first] = value
        self._sequence_of[row] += 1


@dataclass(slots=True)
class _Found:
    """Digests of a batch, and where they are: `places` in the flat columns, if `there`; `ways` within their rows."""

    low: Words
    high: Words
    rows: Ints
    ways: Ints
    places: Ints
    there: npt.NDArray[np.bool_]

    def at(self, chosen: Ints) -> _Found:
        return _Found(*(getattr(self, name).take(chosen) for name in self.__slots__))


def require_digests(column: bytes) -> None:
    """Raise InvalidRequest for a column of digests that ends within one."""
    if len(column) % DIGEST_BYTES:
        raise InvalidRequest(f"a column of digests has {len(column)} bytes, not a multiple of {DIGEST_BYTES}")


def _halves(digests: bytes) -> tuple[Words, Words]:
    """Return the low and high halves of digests: u64[n] each."""
    both: Words = np.frombuffer(digests, "<u8").reshape(-1, 2)
    return np.ascontiguousarray(both[:, 0]), np.ascontiguousarray(both[:, 1])


def _pairs(digests: bytes) -> list[tuple[int, int]]:
    return list(struct.iter_unpack("<QQ", digests))
