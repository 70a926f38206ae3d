"""The space that deleted rows take in a RocksDB: accounting for it, and the calls that free it.

RocksDB keeps a deleted row in its write-ahead log until it flushes, and in a table until it compacts that; without
further writes it does neither. The ledger (`garbage.py`) says where such rows are. It is saved in the file `GARBAGE`
without an fsync, with the number of the database's last write: if that differs at the next start, the ledger may lack
deletions.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import zlib
from collections.abc import Callable
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from struct import Struct
from typing import Any

import msgspec
from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict, WriteBatch

from ...replica.state.engine import EngineFailed
from .garbage import CELL_BYTES, END, GarbageLedger, KeyRange, SstFile, SstLayout
from .tree_shape import TreeShape

LEDGER_FILE = "GARBAGE"
SAMPLED_EVERY = 32  # of the rows that a batch deletes in a cell, one in this many is read for its size
SAVED_EVERY_BYTES = 1 << 20  # of deleted rows: what a crash may leave for the next sweep
FEW_TABLES = 256  # are listed in under a millisecond
PADDING = KeyRange(b"\0", b"\1")  # keys below those of all rows; see `rewrite_manifest`
NO_ROW = b"\0no row"  # its deletion is a write that changes nothing
_LISTED_FOR_S = 0.01  # for each table, if there are more: how long estimates use the same list
_RANGES_IN_MEMTABLE = 100  # RocksDB sorts all deleted ranges of a memtable anew at the first read after each
_LEVELS = 7
_HEAD = Struct("<II")  # length and checksum of what follows
_decoder = msgspec.msgpack.Decoder(tuple[int, GarbageLedger])
_cell_of = itemgetter(slice(CELL_BYTES))


class EngineSpace:
    """The deleted rows of one open database. `compact` blocks without the GIL, and may run in a thread.

    `deletions`: number of rows deleted since it was opened. `refusal`: makes the error for a message of
    RocksDB, from a text for users and that message. `shape`: the one that the database has now.
    `has_deleted_ranges`: the ledger has cells of which it knows only the least size.
    """

    def __init__(
        self, folder: Path, database: Rdict, refusal: Callable[[str, str], EngineFailed], shape: TreeShape
    ) -> None:
        self.deletions = 0
        self.has_deleted_ranges = False
        self._listed: tuple[float, list[SstFile]] = 0.0, []  # until when it is good, and the list
        self.shape = self._usual_shape = shape
        self._folder = folder
        self._db = database
        self._refusal = refusal
        self._working = threading.Lock()
        self._is_stopped = False
        self._is_automatic = True
        self._unsaved_bytes = 0
        self._saved_at, self.ledger = self._load()

    # ------------------------------------------------------------ the ledger

    def note(self, keys: list[bytes]) -> None:
        """Record that the batch that is about to be written deletes these rows."""
        self.deletions += len(keys)
        keys.sort()
        for cell, group in groupby(keys, _cell_of):
            rows = list(group)
            sample = rows[::SAMPLED_EVERY]
            size = sum(map(self._size_of, sample)) * len(rows) // len(sample)
            self.ledger.add(cell, size, len(rows))
            self._unsaved_bytes += size
        if self._unsaved_bytes >= SAVED_EVERY_BYTES:
            self.save()

    def note_prefix(self, cell: bytes) -> None:
        """Record that all rows of a cell were deleted, as one range."""
        assert len(cell) == CELL_BYTES
        if not self.has_deleted_ranges:
            self.set_options({"memtable_max_range_deletions": str(_RANGES_IN_MEMTABLE)})
        self.has_deleted_ranges = True
        self.deletions += 1
        size = sum(table.bytes_of(cell) for table in self._recent_tables())
        self.ledger.add(cell, size and int(size * self.compression()), 1)

    def _size_of(self, key: bytes) -> int:
        """Return the bytes of a row and of its tombstone."""
        try:
            return 2 * len(key) + len(self._db.get(key) or b"")
        except Exception:  # a damaged row can be deleted all the same
            return 2 * len(key)

    def last_write(self) -> int:
        """Return the number of the database's last write."""
        return self._db.latest_sequence_number()

    @property
    def is_saved(self) -> bool:
        """Whether nothing was written since the ledger was saved."""
        return self._saved_at == self.last_write()

    def save(self) -> None:
        """Save the ledger. Errors of the disk are ignored: the next start finds the file outdated or damaged."""
        self._saved_at, self._unsaved_bytes = self.last_write(), 0
        content = msgspec.msgpack.encode((self._saved_at, self.ledger))
        with contextlib.suppress(OSError):
            # In place, which needs no free space.
            file = os.open(self._folder / LEDGER_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                os.write(file, _HEAD.pack(len(content), zlib.crc32(content)) + content)
            finally:
                os.close(file)

    def _load(self) -> tuple[int, GarbageLedger]:
        last = self.last_write()
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            stored = (self._folder / LEDGER_FILE).read_bytes().ljust(_HEAD.size, b"\0")
            length, checksum = _HEAD.unpack_from(stored)
            content = stored[_HEAD.size :][:length]
            if zlib.crc32(content) == checksum:
                saved_at, ledger = _decoder.decode(content)
                ledger.is_partial |= saved_at != last
                return -1 if saved_at != last else last, ledger
        return -1, GarbageLedger(job=[KeyRange(b"", END)] if last else None)  # as in a folder of an earlier release

    # ------------------------------------------------------------ figures

    def tables_by_name(self) -> dict[str, SstFile]:
        """Return the table files."""
        return tables_of(self._db)

    def _tables(self) -> list[SstFile]:
        tables = [_table_of(file) for file in self._db.live_files()]
        self._listed = time.monotonic() + len(tables) * _LISTED_FOR_S, tables
        return tables

    def _recent_tables(self) -> list[SstFile]:
        """Return the table files for an estimate. To list thousands holds up the event loop, so that is done rarely."""
        until, tables = self._listed
        return tables if len(tables) > FEW_TABLES and time.monotonic() < until else self._tables()

    def table_count(self) -> int:
        """Return the number of table files, without listing them."""
        return sum(int(self._db.property_value(f"rocksdb.num-files-at-level{at}") or 0) for at in range(_LEVELS))

    @property
    def is_tight(self) -> bool:
        """Whether the tree has its shape for a disk that fills up."""
        return self.shape != self._usual_shape

    def layout(self) -> SstLayout:
        """Return the table files."""
        tables = self._tables()
        is_buffering = self._figure("num-entries-active-mem-table") or self._figure("num-entries-imm-mem-tables")
        buffered = self._figure("cur-size-all-mem-tables") if is_buffering else 0
        return SstLayout(tables, buffered, self._figure("base-level"), self.shape.step_bytes)

    def compression(self) -> float:
        """Return how many bytes of rows a byte of the lowest tables holds."""
        for level in reversed(range(_LEVELS)):
            ratio = float(self._db.property_value(f"rocksdb.compression-ratio-at-level{level}") or 0)
            if ratio > 0:
                return max(1.0, ratio)
        return 1.0

    def share_on_disk(self) -> float:
        """Estimate the bytes on disk for each byte of the ledger: RocksDB compresses, and also compacts by itself."""
        rows = self.ledger.pending()[1]
        tombstones = sum(table.tombstones for table in self._recent_tables()) if rows else 0
        tombstones += self._figure("num-deletes-active-mem-table") + self._figure("num-deletes-imm-mem-tables")
        return float(min(1.0, tombstones / max(1, rows))) / self.compression()

    def table_bytes(self) -> int:
        """Return the size of all table files."""
        return self._figure("total-sst-files-size")

    def waiting_bytes(self) -> int:
        """Estimate the bytes on disk that deleted rows take."""
        size = self.table_bytes() + self._figure("cur-size-all-mem-tables")
        return min(size, int(self.ledger.pending()[0] * self.share_on_disk()))

    def old_files(self) -> set[str]:
        """Return the tables and logs in the folder that are not part of the database. Raises OSError.

        They are still being written, about to be removed, or kept by a scan that began when they were part of it.
        """
        oldest_log = self._figure("min-log-number-to-keep")
        live = {str(file["name"]).lstrip("/") for file in self._db.live_files()}
        tables = {path.name for path in self._folder.glob("*.sst")} - live
        return tables | {path.name for path in self._folder.glob("*.log") if int(path.stem) < oldest_log}

    def pinned_bytes(self) -> int:
        """Return the size of the replaced tables that scans still keep."""
        return self._figure("total-sst-files-size") - self._figure("live-sst-files-size")

    def _figure(self, name: str) -> int:
        return self._db.property_int_value(f"rocksdb.{name}") or 0

    # ------------------------------------------------------------ work

    def set_automatic(self, is_automatic: bool) -> None:
        """Set whether RocksDB begins compactions by itself, which it does without looking for room."""
        if is_automatic != self._is_automatic and not self._is_stopped:
            self._is_automatic = is_automatic
            self.set_options({"disable_auto_compactions": "false" if is_automatic else "true"})

    def remove_unused_files(self) -> None:
        """Make RocksDB remove the old files that nobody reads any more.

        It looks for them after a flush or a compaction, and when the last reader of an outdated state is a scan. If
        that reader is a get, they stay: on an idle node for ever. So this opens a scan, and outdates its state by
        setting an option to the value that it has.
        """
        scan = self._db.iter()
        self.set_options({"disable_auto_compactions": "false" if self._is_automatic else "true"})
        del scan

    def fit_steps_into(self, reserve_bytes: int | None) -> None:
        """Give the tree the tight shape for a reserve from now on; None for its usual shape."""
        shape = self._usual_shape if reserve_bytes is None else self._usual_shape.tight(reserve_bytes)
        if shape != self.shape and not self._is_stopped:
            self.shape = shape
            self.set_options(shape.options())

    def set_options(self, options: dict[str, str]) -> None:
        """Change options of the open database. They take effect even if the file of options can't be written."""
        with contextlib.suppress(Exception):  # rocksdict raises plain Exception
            self._db.set_options(options)

    def flush(self) -> int:
        """Flush the write buffers, in any thread. Return a write up to which the tables have all; 0 if that fails.

        It does not wait for a compaction, which may take hours. A failure of the disk shows at the next write.
        """
        if not self._working.acquire(blocking=False):
            return 0
        try:
            last = self.last_write()
            self._db.flush(wait=True)
        except Exception:  # rocksdict raises plain Exception; or the database is closed
            last = 0
        finally:
            self._working.release()
        return last

    def compact(self, span: KeyRange) -> None:
        """Flush the write buffers, which ends their logs; compact a range through all levels. Raises EngineFailed."""
        options = CompactOptions()
        # Else a table that has moved to the last level as it was would keep its tombstones.
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        with self._working:
            self._require_running()
            try:
                errors = self._figure("background-errors")
                self._db.flush(wait=True)
                self._db.compact_range(span.low, span.high, options)  # reports no error
                if self._figure("background-errors"):
                    self._db.write(WriteBatch(raw_mode=True))  # raises the error if it lasts
                if not self._is_stopped and self._figure("background-errors") == errors:
                    return
            except Exception as error:  # rocksdict raises plain Exception
                raise self._refusal(f"RocksDB failed to compact: {error}", str(error)) from None
            raise EngineFailed("RocksDB failed to compact: it was interrupted")

    def rewrite_manifest(self, limit_bytes: int) -> None:
        """Make RocksDB write a new MANIFEST, and `CURRENT`, from memory. Blocks and raises as `compact` does.

        It has no call for that, but does it when the MANIFEST has reached `limit_bytes`. The record of a table has its
        lowest key. So this deletes a row that does not exist, with the lowest key of that length. The flush of that
        fills the MANIFEST, and the next flush begins a new one. Only then comes a step that other damage could stop:
        the compaction that drops the tombstone.
        """
        with self._working:
            self._require_running()
            try:
                for key in (bytes(limit_bytes), NO_ROW):
                    self._db.delete(key)
                    self._db.flush(wait=True)
            except Exception as error:  # rocksdict raises plain Exception
                raise self._refusal(f"RocksDB failed to write: {error}", str(error)) from None
        self.compact(PADDING)

    def _require_running(self) -> None:
        if self._is_stopped:
            raise EngineFailed("RocksDB can't compact: the database is closed")

    def stop(self) -> bool:
        """Save the ledger and end all work, before the database is closed: that fails while a thread uses it.

        Return whether work was interrupted; then the database can't flush any more.
        """
        if self._is_stopped:
            return False
        self._is_stopped = True
        is_working = self._working.locked()
        if is_working:
            self._db.cancel_all_background(False)
        with self._working:
            self.save()
            del self._db  # or it would keep the lock of a database that fails to close
        return is_working


def tables_of(database: Rdict) -> dict[str, SstFile]:
    """Return the table files of a database, by name."""
    return {str(file["name"]).lstrip("/"): _table_of(file) for file in database.live_files()}


def _table_of(file: dict[str, Any]) -> SstFile:
    """Convert an element of `live_files`."""
    return SstFile(file["level"], file["start_key"], file["end_key"] + b"\0", file["size"], file["num_deletions"])
