"""The storage engine under a replica: ordered rows, atomic batches, durability on demand.

`Engine` is the interface that the consensus core requires; `RocksEngine` implements it with RocksDB. Writes are
collected in a pending batch, numbered by `sequence`. A batch is passed to RocksDB before any read and at the end of
each step (`commit`), and is durable once `sync` has flushed the write-ahead log up to it. So a step costs one
WriteBatch and one fsync, and the number shows the core when a response that depends on a write may be sent.
"""

from __future__ import annotations

import gc
import logging
import re
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any, Protocol, cast

from rocksdict import (
    AccessType,
    IngestExternalFileOptions,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from ....base.support.durable_file import make_folder_durably, sync_folder, write_durably
from ....base.support.open_files import allowed_tables
from ....base.support.own_folder import is_at
from ....base.support.system_calls import fsync_reaches_the_medium
from ....errors import Corrupt
from ....infra.folders.folder_identity import Refused
from ....model.config.budget import open_tables
from ...replica.state.engine import (
    NAME,
    Engine,
    EngineDamaged,
    EngineFailed,
    FrozenRows,
    RowsUnreadable,
    Seek,
    SeekDown,
    TableFile,
    last_key,
)
from ...replica.state.rows import prefix_end
from ...replica.state.settings import ReplicaSettings
from ...replica.state.slice_budget import take_slice
from .block_loader import EARLY_FROM_TABLES, BlockLoader
from .checkpoint import read_all_blocks
from .engine_folder import EngineFolder, naming_real_paths, with_real_paths
from .engine_space import NO_ROW, EngineSpace
from .flush_watermark import WATERMARK_FILE, FlushWatermark, read_watermark
from .frozen import FrozenEngine, uncached_up_to
from .options import (
    PINNED_TABLES_PER_CACHE_MB,
    UNPINNED,
    block_cache,
    database_options,
    manifest_limit_bytes,
    secondary_options,
)
from .scrub_progress import read_progress, write_progress
from .spare_facts import SPARE_KINDS, SpareFacts
from .table_file import RocksTableFile, remove_unfinished
from .tree_shape import MEMTABLES, TreeShape
from .wal_recovery import cut_log, require_flushed

logger = logging.getLogger(__name__)

VERSION_FILE = "ENGINE"
DAMAGED_FOLDER = "damaged"
_PACKAGE = "rocksdict"  # each of its releases holds one RocksDB
_RUNNING_VERSION = metadata.version(_PACKAGE)  # another one may be installed while a node runs

_DAMAGED = "Corruption"
_FILE_GONE = re.compile(r"No such file or directory.*(\.sst|MANIFEST-\d+)\b", re.DOTALL)
_BAD_SECTOR = re.compile(r"While pread offset .*\.sst: Input/output error")
_SYSTEM_ERROR = re.compile(r"IO error|os error|Too many open files|No space left|Cannot allocate memory")

_MAX_SKIPPED = 64  # deleted rows in sequence, after which a reverse scan gives up
_INCOMPLETE = "Result incomplete"  # prefix of RocksDB's error in that case
_SHUT_DOWN = "Shutdown in progress"  # prefix of its error for a flush after its background work was cancelled
FAMILY = "default"  # the column family of all rows
_LOCKED_HERE = "lock hold by current process"  # part of RocksDB's error where this process has a database open
# Part of its error where a file system has no hard links. It copies by itself after some error codes, but not EPERM.
_CANT_LINK = "while link file"


class DurableEngine(Engine, Protocol):
    """An engine on a disk."""

    def delete_range(self, low: bytes, high: bytes) -> None:
        """Add the deletion of the rows with low <= key < high to the pending batch. They must hold no items."""

    def sync(self) -> None:
        """Make all committed batches durable. May run in another thread than the other methods."""

    def freeze(self, buckets: int) -> FrozenRows:
        """Return the present rows, for a cluster with so many buckets. They keep their files until either is closed."""

    def size_bytes(self) -> int:
        """Return the size of the live rows in bytes, as far as the engine knows it."""

    def abandon(self) -> None:
        """Close without writing the pending batch; for an engine that has failed."""

    def close(self) -> None:
        """Make all writes durable and close."""


class RocksEngine:
    """RocksDB in one folder.

    Raises Corrupt when its files are damaged anywhere but in the unflushed end of the log: RocksDB's default recovery
    would silently drop acknowledged records. Raises EngineFailed for errors that may be transient, Refused when a later
    version of RocksDB has written the folder. `space`: what its deleted rows still take. `loader`: its reads in other
    threads. `way`: another path to `folder`, such as one through an anchor. `other_files`: see `allowed_tables`.
    `is_damaged`: it opens although a table is damaged, and compacts nothing; only for `excision.py`.
    """

    def __init__(
        self,
        folder: Path,
        *,
        create: bool,
        cache_mb: int,
        write_buffer_mb: int,
        replica: int = 0,
        way: Path | None = None,
        other_files: int | None = None,
        is_damaged: bool = False,
    ) -> None:
        self._is_damaged = is_damaged
        self.folder = folder
        self.open_files = allowed_tables(open_tables(cache_mb), other_files)
        self._watermark_path = folder / WATERMARK_FILE
        self._own = _open_folder(folder, way or folder, create=create)
        try:
            with naming_real_paths():
                self._open(self._own.anchor, create, cache_mb, write_buffer_mb, replica)
        except BaseException:
            self._own.release()
            raise

    def _open(self, folder: Path, create: bool, cache_mb: int, write_buffer_mb: int, replica: int) -> None:
        with _as_transient(f"can't open the database in {folder}"):
            flushed = _prepare(folder, create=create)
            tables = sum(1 for _ in folder.glob("*.sst"))
        shape, cache = TreeShape.usual(write_buffer_mb << 20, replica), block_cache(cache_mb)
        options = database_options(shape, cache, self.open_files, tables)
        options.create_if_missing(create)
        self.manifest_limit_bytes = manifest_limit_bytes(self.open_files, tables)
        self.scrub_progress = read_progress(folder)
        options.set_disable_auto_compactions(self._is_damaged)
        options.set_paranoid_checks(not self._is_damaged)
        try:
            self._db = _open_database(folder, options)
        except Exception as error:  # rocksdict raises plain Exception
            kind = Corrupt if indicates_damage(str(error)) else EngineFailed
            raise kind(f"can't open the database in {folder}: {error}") from None
        remove_unfinished(folder)  # only now, when it is certain that no other process is writing it
        self._options = options
        self._file: RocksTableFile | None = None
        self._frozen: list[FrozenEngine] = []
        try:
            require_flushed(folder, self._db.latest_sequence_number(), flushed)
            with _as_transient(f"can't open the flush watermark in {folder}"):
                self._watermark = FlushWatermark(folder)
        except Exception:
            self._db.close()
            raise
        self.opened_at: int = self._db.latest_sequence_number()  # RocksDB's number of the last write that it has found
        self.flushed = 0  # the same of the last write that `sync` has made durable
        self._large_bytes = 0  # of large batches since the memtables were last flushed for them
        self._unsynced = WriteOptions()
        self._unsynced.sync = False
        self._batch = WriteBatch(raw_mode=True)
        self._deleted: list[bytes] = []  # keys that the batch deletes
        self.space = EngineSpace(folder, self._db, self._refusal, shape)
        self.loader = BlockLoader(folder, self._db, partial(secondary_options, cache, self.open_files))
        self.sequence = 1
        self.before_commit: Callable[[], None] = lambda: None
        self._most_pinned: int | None = PINNED_TABLES_PER_CACHE_MB * cache_mb  # None once it pins no more
        self.adapt_to_size()
        self.spare = SpareFacts(folder, self._facts())

    def _facts(self) -> list[tuple[bytes, bytes]] | None:
        """Return the rows that have a spare copy; None if they can't be read, which their reader will find too."""
        try:
            return [row for kind in SPARE_KINDS for row in self.scan_once(kind, prefix_end(kind))]
        except EngineFailed:
            return None

    def adapt_to_size(self) -> None:
        """Give up what suits only a small database, if this one has grown. To be called now and then."""
        tables = self.space.table_count()
        self.loader.opens_early = tables >= EARLY_FROM_TABLES
        if self._most_pinned is not None and tables > self._most_pinned:
            self._most_pinned = None
            self.space.set_options(UNPINNED)

    def save_scrub_progress(self) -> None:
        """Save `scrub_progress` for the next start."""
        write_progress(self._own.anchor, self.scrub_progress)

    def is_in_place(self) -> bool:
        """Return False if the next start would not find this database. One file stands for all folders above it."""
        try:
            return is_at(self._watermark_path, self._watermark.file_facts)
        except OSError:
            return True  # a disk that fails shows in the engine's own calls

    def put(self, key: bytes, value: bytes) -> None:
        self._batch.put(key, value)
        if key.startswith(SPARE_KINDS):
            self.spare.note(key, value)

    def put_all(self, keys: Iterable[bytes], values: Iterable[bytes]) -> None:
        deque(map(self._batch.put, keys, values), maxlen=0)  # a loop that runs in C

    def begin_file(self) -> TableFile | None:
        if self.space.is_tight:  # its compactions have no room for large files
            return None
        self._file = RocksTableFile(self._own.anchor, self._options, self._ingest, self._refusal)
        return self._file

    def _ingest(self, path: Path) -> None:
        self.commit()
        # An ingestion may take the number of a write. In the middle of a log, that would look like a lost write.
        self._db.flush(wait=True)
        options = IngestExternalFileOptions()
        options.set_move_files(True)
        try:
            self._db.ingest_external_file([str(path)], options)
        except Exception as error:
            if _CANT_LINK not in str(error):
                raise
            options.set_move_files(False)
            self._db.ingest_external_file([str(path)], options)
        # Or it takes no number. Then damage to its record in the MANIFEST would look like a torn end, and the file like
        # garbage (`wal_recovery.py`). After a further flush, the loss of that record leaves a gap in the log.
        self._db.delete(NO_ROW)
        self._db.flush(wait=True)

    def delete(self, key: bytes) -> None:
        self._batch.delete(key)
        self._deleted.append(key)
        if key.startswith(SPARE_KINDS):
            self.spare.note(key, None)

    def delete_range(self, low: bytes, high: bytes) -> None:
        """Delete the rows with low <= key < high. The ledger does not learn of it, so they must hold no items."""
        self._batch.delete_range(low, high)

    def try_delete_prefix(self, prefix: bytes) -> bool:
        # The compaction of a range takes all files below it in one step, for which a disk that fills up has no room.
        if self.space.is_tight:
            return False
        self.delete_range(prefix, prefix_end(prefix))
        self.commit()  # a sweep must not find it in the ledger before the database has it
        self.space.note_prefix(prefix)
        return True

    def commit(self) -> int:
        self.before_commit()
        if not self._batch.is_empty():
            size = self._batch.size_in_bytes()
            if self._deleted:
                self.space.note(self._deleted)
                self._deleted = []
            try:
                self._db.write(self._batch, self._unsynced)
                if 2 * MEMTABLES * size > self.space.shape.buffer_bytes:
                    self._bound_memtables(size)
            except Exception as error:
                raise self._refusal(f"RocksDB failed to write: {error}", str(error)) from None
            self._batch = WriteBatch(raw_mode=True)
            self.sequence += 1
            self.spare.committed = self.spare.rows
        return self.sequence - 1

    def _bound_memtables(self, size: int) -> None:
        """Flush the memtables when large batches have filled the write buffer; wait if the disk does not keep up.

        RocksDB counts memtables, not their bytes, and one memtable takes a whole batch, however large that is.
        """
        self._large_bytes += size
        if self._large_bytes >= self.space.shape.buffer_bytes:
            self._large_bytes = 0
            self._db.flush(wait=self.buffered_bytes() > 3 * self.space.shape.buffer_bytes)

    def sync(self) -> None:
        """Make all committed batches durable.

        Blocks for one fsync without holding the GIL, so it can run in a thread.
        """
        facts = self.spare.committed
        try:
            reached = self._db.latest_sequence_number()  # later writes may miss this flush
            self._db.flush_wal(True)
            if not fsync_reaches_the_medium():  # whether RocksDB goes further there depends on how it was built
                sync_folder(self._own.anchor)
        except Exception as error:
            raise self._refusal(f"RocksDB failed to flush its log: {error}", str(error)) from None
        self.spare.save(facts)
        self.flushed = max(self.flushed, reached)
        self._watermark.note(reached)

    def _refusal(self, text: str, message: str) -> EngineFailed:
        """Return the error for a write that RocksDB refused with `message`.

        One possible reason is damaged blocks that RocksDB found during a compaction; the message then names the file.
        """
        text = with_real_paths(text)
        if not _is_bad_block(message):
            return EngineFailed(text)
        for file in self._db.live_files():
            if str(file["name"]).lstrip("/") in message:
                return EngineDamaged(text, rows=(file["start_key"], _after(file["end_key"])))
        return EngineDamaged(text)

    def get(self, key: bytes) -> bytes | None:
        self.commit()
        try:
            return cast(bytes | None, self._db.get(key))
        except Exception as error:
            raise _unreadable(error, key, _after(key)) from None

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self.commit()
        if not keys:
            return []
        try:
            return cast(list[bytes | None], self._db.get(list(keys)))
        except Exception as error:
            for key in keys:
                self.get(key)  # raises an error that names the row
            text = f"RocksDB failed to read, but succeeded on a second attempt: {error}"
            raise EngineFailed(with_real_paths(text)) from None

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self.commit()
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(high)
        if reverse:
            bounds.set_max_skippable_internal_keys(_MAX_SKIPPED)
            return self._down(self._db.items(backwards=True, read_opt=bounds), low, high, bounds)
        return rows_upwards(self._db.iter(bounds), low, high, bounds)

    def seeker(self, high: bytes) -> Seek:
        self.commit()
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(high)
        rows = self._db.iter(bounds)
        return lambda low: rows_upwards(rows, low, high, bounds)

    def seeker_once(self, high: bytes) -> Seek:
        self.commit()
        bounds = uncached_up_to(high)
        rows = self._db.iter(bounds)
        return lambda low: rows_upwards(rows, low, high, bounds)

    def reverse_seeker(self) -> SeekDown:
        self.commit()
        options = ReadOptions()
        options.set_max_skippable_internal_keys(_MAX_SKIPPED)
        rows = self._db.iter(options)

        def seek_down(low: bytes, high: bytes) -> bytes:
            rows.seek_for_prev(high)
            key: bytes = rows.key() if rows.valid() else high
            if key == high:  # a scan passes many deleted rows, and reports damage
                return last_key(self, low, high)
            return key if key >= low else b""

        return seek_down

    def scan_once(self, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        self.commit()
        bounds = uncached_up_to(high)
        return rows_upwards(self._db.iter(bounds), low, high, bounds)

    def slice_once(self, low: bytes, high: bytes, settings: ReplicaSettings) -> list[tuple[bytes, bytes]]:
        self.commit()
        bounds = uncached_up_to(high)  # must outlive the scan: see `rows_upwards`
        scan: Any = self._db.items(from_key=low, read_opt=bounds)
        rows, is_full = take_slice(scan, settings)
        if not is_full:  # `items` ends in the same way where it can't read
            rows += take_slice(self.scan_once(_after(rows[-1][NAME]) if rows else low, high), settings)[0]
        return rows

    def freeze(self, buckets: int) -> FrozenRows:
        self.commit()
        frozen = FrozenEngine(self._db, buckets, _unreadable)
        self._frozen = [*(other for other in self._frozen if other.is_open), frozen]
        return frozen

    def _end_users(self) -> None:
        """End what has the database or its folder open. An iterator would keep the lock of the closed database."""
        for frozen in self._frozen:
            frozen.close()
        if self._file is not None:
            self._file.discard()
        self.loader.stop()

    def read_all(self) -> Generator[float, None, None]:
        """See `read_all_blocks`."""
        return read_all_blocks(self._db)

    def _down(self, rows: Any, low: bytes, high: bytes, bounds: ReadOptions) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of an open iterator from `high` down to `low`.

        rocksdict 0.3.29 applies a lower bound as an upper one, so the scan is ended here instead of in RocksDB. Where
        rows were evicted, it could take long to end: RocksDB would examine each deleted row down to the next live one,
        which may belong to another timeline far below. So the scan gives up after `_MAX_SKIPPED` deleted rows. Then the
        lowest live row is searched from below, where the upper bound applies, and the reverse scan ends at that row.
        """
        last = high
        for row in rows:
            if row[0] < low:
                return
            last = row[0]
            yield row
        if self._skipped_too_many(low, last, high, bounds):
            yield from self._down_to_lowest(low, last)

    def _skipped_too_many(self, low: bytes, last: bytes, high: bytes, bounds: ReadOptions) -> bool:
        """Return whether the scan down to `low` ended after `last` because of too many deleted rows.

        If not, either the database begins there, or the next row can't be read, which `items` does not report. Raises
        EngineFailed in the latter case.
        """
        check = self._db.iter(bounds)
        if last == high:
            check.seek_to_last()
        else:
            check.seek(last)
            check.prev()
        try:
            check.status()
        except Exception as error:
            if str(error).startswith(_INCOMPLETE):
                return True
            raise _unreadable(error, low, last) from None
        return False

    def _down_to_lowest(self, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(high)
        lowest = next(rows_upwards(self._db.iter(bounds), low, high, bounds), None)
        if lowest is None:
            return
        rows: Any = self._db.items(backwards=True, read_opt=bounds)
        for row in rows:
            yield row
            if row[0] <= lowest[0]:
                return
        check = self._db.iter(bounds)
        check.seek_to_last()
        _raise_if_damaged(check, low, high)
        raise EngineFailed("a row disappeared from the database during a scan")

    def size_bytes(self) -> int:
        """Return RocksDB's estimate of the bytes of live rows on disk and in write buffers."""
        return (self._db.property_int_value("rocksdb.total-sst-files-size") or 0) + self.buffered_bytes()

    def buffered_bytes(self) -> int:
        """Return the bytes of memory that write buffers take."""
        return self._db.property_int_value("rocksdb.cur-size-all-mem-tables") or 0

    def abandon(self) -> None:
        """Close without writing the pending batch; for an engine that has failed. It can't be used again.

        On a full disk closing fails too, because it flushes. Then the database object is only released, which frees its
        lock; the contents of the log are recovered when the database is opened again.
        """
        self._batch = WriteBatch(raw_mode=True)
        self._end_users()
        self.space.stop()
        database: Any = self._db
        del self._db
        try:
            database.close()
        except Exception as error:
            # As text: the error object would keep the database alive for as long as the log record exists.
            logger.warning("failed to close the database after an earlier failure: %s", with_real_paths(str(error)))
        del database
        self._own.release()
        self._watermark.close()  # last: an error here must not leave the database locked

    def close(self) -> None:
        """Flush and close; this releases the folder's lock."""
        self.commit()
        self.sync()
        self._end_users()
        was_interrupted = self.space.stop()
        try:
            self._db.close()
        except Exception as error:
            # It is closed all the same, and the next start reads from the log what it could not flush.
            if not (was_interrupted and str(error).startswith(_SHUT_DOWN)):
                raise EngineFailed(with_real_paths(str(error))) from None
        self._own.release()
        self._watermark.close()


def indicates_damage(text: str) -> bool:
    """Return whether the text of a RocksDB or rocksdict error means that stored data is damaged or missing.

    A replica that declares its data lost has to copy everything again, and until then its group can't survive another
    loss. So only what RocksDB reports as damage counts: a wrong checksum, record or block, or a missing file that the
    database needs. All other errors may be transient (a full disk, too many open files, a lock that is still held),
    whatever their wording: RocksDB and rocksdict wrap such errors in others, including `Corruption`. Even damage is
    rechecked for some seconds before the data is declared lost (`life_cycle.py`).
    """
    if _FILE_GONE.search(text):
        return True
    return text.startswith(_DAMAGED) and not _SYSTEM_ERROR.search(text)


def _is_bad_block(text: str) -> bool:
    """Do the same for the error of an open database, in which a sector that the disk can't read counts too.

    If the whole disk fails, so does the next start, with an error that may be transient.
    """
    return indicates_damage(text) or bool(_BAD_SECTOR.search(text))


def record_version(folder: Path, version: str = "") -> None:
    """Record that the engine of this `version` opens the folder; "" stands for the installed version.

    An engine may not understand what a later version has written, and would report it as damage. So a later version is
    recorded before it opens the folder. Raises Refused when a later version has opened it before, OSError when the disk
    fails.
    """
    version = version or _RUNNING_VERSION
    path = folder / VERSION_FILE
    try:
        recorded = path.read_text(errors="replace").strip()
    except FileNotFoundError:  # written by a release of TimeTier that recorded no version
        recorded = ""
    if _version_numbers(recorded) > _version_numbers(version):
        raise Refused(
            f"{folder} was written by {_PACKAGE} {recorded}, and {version} is installed, which may not be able to read "
            f"it. Nothing is damaged: install {_PACKAGE} {recorded} or a later one"
        )
    if recorded != version:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(path, version_record(version))


def version_record(version: str = "") -> bytes:
    """Return the content of `VERSION_FILE` for a version; "" stands for the one that this process runs."""
    return f"{version or _RUNNING_VERSION}\n".encode()


def _version_numbers(version: str) -> tuple[int, ...]:
    """Return the leading numbers of a version, by which versions are compared."""
    found = re.match(r"\d+(\.\d+)*", version)
    return tuple(map(int, found[0].split("."))) if found else ()


def _open_folder(folder: Path, way: Path, *, create: bool) -> EngineFolder:
    """Raises Corrupt if it is missing, EngineFailed."""
    try:
        if create:
            make_folder_durably(way)  # RocksDB would create one that everybody can read
        return EngineFolder(folder, way)
    except OSError as error:
        if isinstance(error, FileNotFoundError | NotADirectoryError) and not create:
            raise _no_database(folder) from None
        raise EngineFailed(f"can't open the database in {folder}: {error.strerror}") from None


def _no_database(folder: Path) -> Corrupt:
    return Corrupt(f"{folder} contains no database, although this replica was formatted before")


def _prepare(folder: Path, *, create: bool) -> int:
    """Prepare a closed database for opening. Return the number of the last write that is known to be flushed.

    Raises Corrupt, Refused, OSError.
    """
    if not (folder / "CURRENT").exists():
        if not create:
            raise _no_database(folder)
        (folder / WATERMARK_FILE).unlink(missing_ok=True)  # left over from a database that is gone
    record_version(folder)
    flushed = read_watermark(folder)
    if flushed is not None:
        cut_log(folder, flushed)
    return flushed or 0


@contextmanager
def _as_transient(what: str) -> Iterator[None]:
    """Raise EngineFailed for an OSError, which may be transient: the disk is full, detached, or the wrong one."""
    try:
        yield
    except OSError as error:
        raise EngineFailed(f"{what}: {error}") from None


def _open_database(folder: Path, options: Options) -> Rdict:
    """Open a database, if necessary after a garbage collection that releases its lock.

    An iterator keeps the lock of a closed database. If a boot ended during a scan, the iterator may be reachable only
    by the garbage collector.
    """
    try:
        return _rdict(folder, options)
    except Exception as error:
        if _LOCKED_HERE not in str(error):
            raise
    gc.collect()
    return _rdict(folder, options)


def _rdict(folder: Path, options: Options) -> Rdict:
    """Open a database, with `options` for its column family too.

    Without options of its own, the column family of an existing database would get those of its last OPTIONS file,
    which contains neither cache nor filter.
    """
    families = {FAMILY: options}
    return Rdict(str(folder), options, column_families=families, access_type=AccessType.read_write())


def rows_upwards(rows: Any, low: bytes, high: bytes, bounds: ReadOptions) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of an open iterator from `low` up to `high`.

    RocksDB keeps only a pointer to the upper bound, which is owned by `bounds` and not by the iterator: if `bounds`
    were garbage-collected first, the scan could end anywhere.
    """
    rows.seek(low)
    last = low
    while (key := rows.key()) is not None:
        yield (last := key), rows.value()
        rows.next()
    _raise_if_damaged(rows, last, high)
    del bounds


def _raise_if_damaged(rows: Any, low: bytes, high: bytes) -> None:
    """Raise EngineFailed if an iterator has ended at an unreadable block.

    It ends in the same way at its bound; only its status shows the difference.
    """
    try:
        rows.status()
    except Exception as error:
        raise _unreadable(error, low, high) from None


def _unreadable(error: Exception, low: bytes, high: bytes) -> EngineFailed:
    """Return the error for rows between `low` and `high` that could not be read."""
    text = with_real_paths(f"RocksDB failed to read: {error}")
    return RowsUnreadable(text, rows=(low, high)) if _is_bad_block(str(error)) else EngineFailed(text)


def _after(key: bytes) -> bytes:
    """Return the smallest key that is greater than `key`."""
    return key + b"\0"
