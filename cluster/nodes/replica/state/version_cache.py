"""The version cache: versions of many timelines in one array, for requests that must not access the engine (*pure*).

Version requests are by far the most frequent, and most of them are "still at version v?". An entry is a timeline's
digest (128 bits, seeded; see `keys.timeline_digest`) and its version: 24 bytes, and one byte as its share of its row's
sequence word. Each digest has one row of `WAYS` entries, and within a row *the order is the LRU order*: a look-up or an
update moves its entry to the front, and a new entry evicts the last one.

A version >= 0 is *clean*: the replica has applied exactly that version, durably, and accepted nothing after it.
`DIRTY`, like an absent entry, means unknown: then the replica itself is asked. The owner marks an entry dirty before it
hands a change of the timeline to the engine, and records the version again when that change is chosen and fsync'd
(`state/version_tracker.py`). So at every instant a clean entry is true of what is on disk.

The array lies in memory that may outlive the process (`storage/version_memory.py`), and a process may be killed between
any two stores. Therefore:

* each row has a sequence word, odd while its entries move; an odd row is emptied when the memory is taken over;
* marking dirty is one store of eight bytes, which is never torn;
* the header names format, shape, seed and owner, and the boot that last used it. Only the boot that follows that one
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

from ....errors import InvalidRequest

WAYS = 8  # entries per row: the halves of its digests are one line of the processor's cache each
DIRTY = -1
DIGEST_BYTES = 16
HEADER_BYTES = 4096
ROW_BYTES = 8 + WAYS * (DIGEST_BYTES + 8)

_WAYS = WAYS  # a number in C where this file is compiled, and then hidden from other modules
_MAGIC = b"TTversion\x00\x00\x01"
_HEADER = struct.Struct("<12sIQQ32sqq")  # magic, ways, rows, seed, owner, boot, 1 if whole
_WHOLE = struct.Struct("<q")
_BOOT_ID_AT = struct.calcsize("<12sIQQ32s")
_WHOLE_AT = _BOOT_ID_AT + 8

Ints = npt.NDArray[np.int64]
Words = npt.NDArray[np.uint64]


@dataclass(frozen=True, slots=True)
class CacheOwner:
    """Owner of the versions in a cache.

    `name`: 32 bytes that no other owner has. `boot_id`: number of the boot that takes the memory over. `past`: that of
    the one before it, None if there was none. `seed`: of the digests.
    """

    name: bytes
    boot_id: int
    past: int | None
    seed: int


def rows_in(size_bytes: int) -> int:
    """Return the number of rows that fit in this much memory."""
    return max(0, size_bytes - HEADER_BYTES) // ROW_BYTES


class VersionCache:
    """Versions in `memory`, a writable buffer with room for one row at least; other processes must not use it.

    `warm`: entries that were taken over from the previous boot. `entries`: in use.
    """

    def __init__(self, memory: memoryview | bytearray, owner: CacheOwner) -> None:
        self.rows = rows_in(len(memory))
        if not self.rows:
            raise ValueError(f"{len(memory)} bytes for the version cache: pass at least {HEADER_BYTES + ROW_BYTES}")
        self.seed = owner.seed
        self._memory = memoryview(memory)
        columns = {"sequence": 1, "low": WAYS, "high": WAYS, "versions": WAYS}
        at = HEADER_BYTES
        views: dict[str, memoryview] = {}
        for name, width in columns.items():
            size = 8 * width * self.rows
            views[name] = self._memory[at : at + size]
            at += size
        # Each column twice: as an array for sweeps, and as plain memory for entries, for which NumPy is slow.
        self._low_of, self._high_of = views["low"].cast("Q"), views["high"].cast("Q")
        self._version_of, self._sequence_of = views["versions"].cast("q"), views["sequence"].cast("Q")
        self._sequence: Words = np.frombuffer(views["sequence"], "<u8")
        self._low: Words = np.frombuffer(views["low"], "<u8").reshape(self.rows, WAYS)
        self._high: Words = np.frombuffer(views["high"], "<u8").reshape(self.rows, WAYS)
        self._versions: Ints = np.frombuffer(views["versions"], "<i8").reshape(self.rows, WAYS)
        self._take_over(owner)
        self.entries = self.warm = int(np.count_nonzero(self._low))

    @property
    def capacity(self) -> int:
        """Number of entries that there is room for."""
        return self.rows * WAYS

    # ------------------------------------------------------------ ownership of the memory

    def _take_over(self, owner: CacheOwner) -> None:
        """Keep what the previous boot has left, if it is complete and of this owner; otherwise empty everything."""
        name = owner.name.ljust(32, b"\x00")
        head = (_MAGIC, WAYS, self.rows, owner.seed, name)
        found = _HEADER.unpack_from(self._memory)
        if owner.past is None or found != (*head, owner.past, 1):
            _WHOLE.pack_into(self._memory, _WHOLE_AT, 0)  # first: if killed in the middle, the next boot finds it empty
            self._sequence[:] = 0
            self._low[:] = 0
            self._high[:] = 0
            self._versions[:] = DIRTY
            _HEADER.pack_into(self._memory, 0, *head, owner.boot_id, 0)
            _WHOLE.pack_into(self._memory, _WHOLE_AT, 1)
            return
        torn = np.flatnonzero(self._sequence & np.uint64(1))
        self._low[torn] = 0
        self._high[torn] = 0
        self._versions[torn] = DIRTY
        self._sequence[torn] = 0
        struct.pack_into("<q", self._memory, _BOOT_ID_AT, owner.boot_id)

    # ------------------------------------------------------------ batches

    def look_up(self, digests: bytes) -> list[int]:
        """Return the versions of the timelines with these digests (16 bytes each), `DIRTY` where unknown."""
        halves = _halves(digests)
        return [self._look_at(halves[2 * at], halves[2 * at + 1]) for at in range(len(halves) // 2)]

    def peek(self, digest: bytes) -> int:
        """Return the version of one timeline, like `look_up`, but move no entry."""
        low, high = _halves(digest)
        place = self._place_of(self._row_of(low), low)
        return DIRTY if place < 0 or self._high_of[place] != high else self._version_of[place]

    def differing(self, digests: bytes, versions: bytes) -> list[int]:
        """Return the indices of the timelines that are not clean at these versions (int64 column)."""
        halves, wanted = _halves(digests), _numbers(versions, len(digests))
        others = []
        for at in range(len(wanted)):
            known = self._look_at(halves[2 * at], halves[2 * at + 1])
            if known != wanted[at] or known < 0:
                others.append(at)
        return others

    def note(self, digests: bytes, versions: bytes) -> None:
        """Record timelines as clean at these versions (int64 column). If one is listed twice, the later one counts."""
        halves, clean = _halves(digests), _numbers(versions, len(digests))
        for at in range(len(clean)):
            self._note_one(halves[2 * at], halves[2 * at + 1], clean[at])

    def mark_dirty(self, digests: bytes) -> None:
        """Mark timelines that are about to change, by digest. Absent ones are not added."""
        halves = _halves(digests)
        for at in range(len(halves) // 2):
            place = self._place_of(self._row_of(halves[2 * at]), halves[2 * at])
            if place >= 0 and self._high_of[place] == halves[2 * at + 1]:
                self._version_of[place] = DIRTY

    def forget_empty(self) -> None:
        """Mark all timelines without any entry as dirty."""
        self._versions[self._versions == 0] = DIRTY

    # ------------------------------------------------------------ single entries

    def _row_of(self, low: int) -> int:
        return (low >> 32) * self.rows >> 32

    def _place_of(self, row: int, low: int) -> int:
        """Return the place of a digest in the flat columns, -1 if it is not there."""
        for place in range(row * _WAYS, (row + 1) * _WAYS):
            if self._low_of[place] == low:
                return place
        return -1

    def _look_at(self, low: int, high: int) -> int:
        row = self._row_of(low)
        place = self._place_of(row, low)
        if place < 0 or self._high_of[place] != high:
            return DIRTY
        version = self._version_of[place]
        if place > row * _WAYS:
            self._put_first(row, place, low, high, version)
        return version

    def _note_one(self, low: int, high: int, version: int) -> None:
        row = self._row_of(low)
        place = self._place_of(row, low)
        if place < 0:
            place = (row + 1) * _WAYS - 1
            self.entries += not self._low_of[place]
        elif place == row * _WAYS and self._high_of[place] == high:
            self._version_of[place] = version
            return
        self._put_first(row, place, low, high, version)

    def _put_first(self, row: int, place: int, low: int, high: int, version: int) -> None:
        # A C compiler keeps the moves between the two stores of the sequence word, since all columns have 64-bit
        # integers and so might overlap. Don't give that word another type in the file `.pxd`.
        first = row * _WAYS
        self._sequence_of[row] += 1
        assert self._sequence_of[row] % 2 == 1, "A changing row of the version cache is marked"
        for at in range(place, first, -1):
            self._low_of[at], self._high_of[at] = self._low_of[at - 1], self._high_of[at - 1]
            self._version_of[at] = self._version_of[at - 1]
        self._low_of[first], self._high_of[first], self._version_of[first] = low, high, version
        self._sequence_of[row] += 1


def _halves(column: bytes) -> memoryview:
    """Return the low and the high half of each digest. Raises InvalidRequest for a column that ends within one."""
    if len(column) % DIGEST_BYTES:
        raise InvalidRequest(f"a column of digests has {len(column)} bytes, not a multiple of {DIGEST_BYTES}")
    return memoryview(column).cast("Q")


def _numbers(versions: bytes, digest_bytes: int) -> memoryview:
    if 2 * len(versions) != digest_bytes:
        raise ValueError(f"{digest_bytes} bytes of digests, but {len(versions)} bytes of versions")
    return memoryview(versions).cast("q")
