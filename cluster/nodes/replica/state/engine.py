"""The interface of the storage engine under a replica: ordered rows, atomic batches, durability on demand.

Writes are collected in a pending batch, numbered by `sequence`. This number determines when an answer that depends on a
write may be sent: once the log is flushed up to it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

from ....errors import Unavailable
from .settings import ReplicaSettings

Row = tuple[bytes, bytes]
NAME, VALUE = 0, 1  # of a row, which is a plain pair as RocksDB returns it: scans pass millions of them

Seek = Callable[[bytes], Iterator[Row]]
SeekDown = Callable[[bytes, bytes], bytes]


class EngineFailed(Unavailable):
    """A write or flush failed, or data that was read is damaged: what this process considers stored may be lost."""


class EngineDamaged(EngineFailed):
    """Data that was read is not what was written.

    `rows`: a range that contains the unreadable data, (lowest key, key above the highest one); None if it is not
    known.
    """

    rows: tuple[bytes, bytes] | None = None


class RowsUnreadable(EngineDamaged):
    """A read has met the damage. Unlike after a write that was refused for it, the engine still works."""


class TableFile(Protocol):
    """Rows in ascending order that join an engine together, at a fraction of the cost of writes.

    Until then no read finds them, and a crash loses them. `nbytes`: the size of the file so far.
    """

    nbytes: int

    def add(self, keys: Iterable[bytes], values: list[bytes]) -> None:
        """Add rows that are above all earlier ones."""

    def ingest(self) -> None:
        """Add the rows to the engine atomically, after all that was written so far. Commits what is pending first."""

    def discard(self) -> None:
        """Drop the rows."""


class Engine(Protocol):
    """Ordered key-value rows. One thread calls all methods but `sync`."""

    before_commit: Callable[[], None]
    """Called at the start of each `commit`; it may add to the batch."""

    @property
    def sequence(self) -> int:
        """Number of the batch that pending writes belong to; grows by one with each `commit` of a non-empty batch."""

    def put(self, key: bytes, value: bytes) -> None:
        """Add a write to the pending batch."""

    def put_all(self, keys: Iterable[bytes], values: Iterable[bytes]) -> None:
        """Add many writes to the pending batch."""

    def begin_file(self) -> TableFile | None:
        """Begin a file, when the last one is ingested or discarded. Return None if the rows have to be put instead."""

    def delete(self, key: bytes) -> None:
        """Add a deletion to the pending batch."""

    def try_delete_prefix(self, prefix: bytes) -> bool:
        """Delete all rows of a kind and bucket, and commit. Return False if they have to be deleted one by one.

        It costs as much as the deletion of some dozen rows, however many there are.
        """

    def commit(self) -> int:
        """Commit the pending batch atomically, but not yet durably. Return the number of the last committed batch."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of one row. Commits what is pending first."""

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of many rows. Commits what is pending first."""

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[Row]:
        """Return the rows with low <= key < high, as of this moment. Commits what is pending first."""

    def seeker(self, high: bytes) -> Seek:
        """Return a function that does `scan` from a key up to `high`, at a fraction of the cost.

        Each call ends the scan before it. Write none of these rows while it is in use.
        """

    def seeker_once(self, high: bytes) -> Seek:
        """Do the same for `scan_once`."""

    def reverse_seeker(self) -> SeekDown:
        """Return a function that does `last_key`, at a fraction of the cost. Write none of its rows meanwhile."""

    def scan_once(self, low: bytes, high: bytes) -> Iterator[Row]:
        """Like `scan`, for rows that are not needed again soon: they displace nothing in a cache."""

    def slice_once(self, low: bytes, high: bytes, settings: ReplicaSettings) -> list[Row]:
        """Return the rows that `take_slice` takes of `scan_once`. Slices of thousands of rows cost a third less."""


def last_key(engine: Engine, low: bytes, high: bytes) -> bytes:
    """Return the greatest key with low <= key < high, b"" if there is none."""
    return next(engine.scan(low, high, reverse=True), (b"", b""))[NAME]


class FrozenRows(Engine, Protocol):
    """The rows of an engine at one instant. It ignores writes, and scans only upwards."""

    def close(self) -> None:
        """Let go of the rows."""
