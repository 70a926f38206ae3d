"""Loads blocks of a RocksDB into its cache from other threads, so that the event loop finds them there.

rocksdict releases the GIL while it gets a list of keys, but not while an iterator seeks. A seek reads a block from each
file of level 0 and from each level, and a get skips nearly all of these by their Bloom filters. So the files are opened
a second time, as a *secondary instance* that ignores the filters and shares the block cache: there a get of a key that
does not exist reads the very blocks of a seek to it. A block's place in the cache depends on its file alone. For a
range of keys, the indexes of the files (`table_reader.py`) give one such key in each block.

The secondary instance writes nothing but its own text log, and is given no write-ahead log, so it has no memtables.
No result comes from it. It is opened for the first seek, which a node with a fast disk never asks for. But to
open it takes the GIL for a time of *tables x edits of the MANIFEST*, which grows to many seconds. So a large database
opens it early: after a start, or before it has many tables.

If the database removes a file that the secondary instance is about to open, that stops following it for good, and
reports no error. It would keep its old files open, and so their space taken. So one that stays astray is replaced.
"""

from __future__ import annotations

import contextlib
import heapq
import os
import shutil
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import groupby, islice
from operator import itemgetter
from pathlib import Path
from typing import Any, cast

from rocksdict import AccessType, Options, Rdict, ReadOptions

from ....base.support.key_ranges import KeyRange
from ....base.support.process_usage import cpu_wait_s
from ...replica.state.engine import EngineFailed
from .engine_folder import with_real_paths
from .options import BLOCK_BYTES
from .table_reader import BadBlock, TableIndex

SECONDARY_FOLDER = "secondary"
RETRY_S = 10.0  # after the secondary instance has failed
ASTRAY_FOR_S = 2.0  # until it is replaced: a read in progress keeps old files too
EARLY_FROM_TABLES = 128
_FAMILY = "default"
_INDEXES_KEPT = 32  # a scan is in one file of each level, and in all of level 0


class BlockLoader:
    """Reads of one open database. Those of many keys, and `refresh`, may run in any threads.

    They raise EngineFailed, also after `stop`. `secondary_options`: those of the secondary instance in a folder.
    """

    def __init__(self, folder: Path, database: Rdict, secondary_options: Callable[[Path], Options]) -> None:
        self.opens_early = False
        self._folder = folder
        self._db = database
        self._secondary_options = secondary_options
        self._secondary: Rdict | None = None
        self._version: int | None = None  # of the database, when the secondary instance last caught up
        self._astray_since: float | None = None  # from when on it has had other files than the database
        self._retry_at = 0.0
        self._files: tuple[int | None, list[dict[str, Any]]] = None, []  # of a version of the database
        self._index_of = lru_cache(_INDEXES_KEPT)(partial(_index_of, folder))
        self._refreshing = threading.Lock()
        self._idle = threading.Condition()
        self._users = 0
        self._is_stopped = False

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the committed values of rows."""
        with self._in_use():
            return cast("list[bytes | None]", self._db.get(list(keys)))

    def seek_many(self, keys: list[bytes]) -> None:
        """Load the blocks that a scan reads when it begins at one of these keys."""
        with self._in_use():
            if self._secondary is None or self._version != self._present_version():
                self._catch_up()
            if (secondary := self._secondary) is not None:
                try:
                    secondary.get(list(keys))
                finally:
                    del secondary  # or the traceback of an error would keep its files open

    def scan_many(self, ranges: Sequence[KeyRange], most_bytes: int) -> None:
        """Load the first blocks that scans of some ascending ranges read."""
        with self._in_use():
            if self._files[0] != (version := self._present_version()):
                self._files = version, self._db.live_files()
            low, high = ranges[0][0], ranges[-1][1]
            files = [file for file in self._files[1] if file["start_key"] < high and low <= file["end_key"]]
            ascending = groupby(heapq.merge(*[self._keys_of_blocks(file, ranges) for file in files]))
            keys = [key for key, _ in islice(ascending, most_bytes // BLOCK_BYTES + 1)]
        self.seek_many(keys)

    def _keys_of_blocks(self, file: dict[str, Any], ranges: Sequence[KeyRange]) -> Iterator[bytes]:
        """Yield a key in each block of a file that may have rows of the ranges. It is no row, where a get would end."""
        key: bytes | None = file["start_key"]
        with contextlib.suppress(FileNotFoundError, BadBlock):  # it was merged, or the replica's own read reports it
            while key is not None and (at := bisect_right(ranges, key, key=itemgetter(1))) < len(ranges):
                if (key := max(key, ranges[at][0]) + b"\0") > file["end_key"]:
                    return
                yield key
                key = self._index_of(file["name"].lstrip("/"), file["size"]).end_of_block(key)

    @property
    def is_outdated(self) -> bool:
        """Whether the secondary instance may lack new files, and keep removed ones from being freed."""
        if self._secondary is None:
            return self.opens_early and time.monotonic() >= self._retry_at
        return self._astray_since is not None or self._version != self._present_version()

    def refresh(self) -> None:
        """Bring the secondary instance up to date."""
        with self._in_use():
            self._catch_up()

    def sample(self, key: bytes, *, is_seek: bool) -> float:
        """Read in place, and return for how many seconds the thread slept.

        The GIL is held throughout, so that is no wait for another thread.
        """
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(key + b"\0")  # else the seek would go on over any number of deleted rows
        queued_s, computed_s, began = cpu_wait_s(), time.thread_time(), time.perf_counter()
        with contextlib.suppress(Exception):  # the replica's own read reports it
            if is_seek:
                self._db.iter(bounds).seek(key)
            else:
                self._db.get(key)
        return max(0.0, time.perf_counter() - began - (time.thread_time() - computed_s) - (cpu_wait_s() - queued_s))

    def stop(self) -> None:
        """Wait for the reads in progress, and allow no others: a database can't be closed while a thread uses it."""
        with self._idle:
            if self._is_stopped:
                return
            self._is_stopped = True
            self._idle.wait_for(lambda: not self._users)
        self._secondary = None  # which closes it
        del self._db
        shutil.rmtree(self._folder / SECONDARY_FOLDER, ignore_errors=True)

    @contextlib.contextmanager
    def _in_use(self) -> Iterator[None]:
        with self._idle:
            if self._is_stopped:
                raise EngineFailed("the database is closed")
            self._users += 1
        failure = ""
        try:
            yield
        except Exception as error:  # rocksdict raises plain Exception
            failure = f"RocksDB failed to read: {error}"
        finally:
            with self._idle:
                self._users -= 1
                if self._is_stopped:
                    self._idle.notify()
        if failure:
            raise EngineFailed(with_real_paths(failure))

    def _present_version(self) -> int | None:
        return self._db.property_int_value("rocksdb.current-super-version-number")

    def _catch_up(self) -> None:
        """Open the secondary instance, or show it the present files. After an error it stays closed for a while."""
        if not self._refreshing.acquire(blocking=False):
            return  # another thread does it, which may take longer than a request should wait
        try:
            version = self._present_version()
            if self._secondary is None and time.monotonic() >= self._retry_at:
                self._secondary = self._open_secondary()
            elif self._secondary is not None and self.is_outdated:
                self._secondary.try_catch_up_with_primary()
            self._version = version
            self._close_if_astray()
        except Exception:
            self._secondary, self._astray_since, self._retry_at = None, None, time.monotonic() + RETRY_S
            raise
        finally:
            self._refreshing.release()

    def _close_if_astray(self) -> None:
        """Compare the size of all files that the secondary instance keeps with that of the database's present ones."""
        if self._secondary is None:
            return
        kept = self._secondary.property_int_value("rocksdb.total-sst-files-size")
        if kept == self._db.property_int_value("rocksdb.live-sst-files-size"):
            self._astray_since = None
        elif self._astray_since is None:
            self._astray_since = time.monotonic()
        elif time.monotonic() >= self._astray_since + ASTRAY_FOR_S:
            self._secondary = self._astray_since = None

    def _open_secondary(self) -> Rdict:
        own = self._folder / SECONDARY_FOLDER
        own.mkdir(mode=0o700, exist_ok=True)
        options = self._secondary_options(own)
        options.set_wal_dir(str(own))
        access = AccessType.secondary(str(own))
        return Rdict(str(self._folder), options, column_families={_FAMILY: options}, access_type=access)


def _index_of(folder: Path, name: str, size: int) -> TableIndex:
    def read(start: int, end: int) -> bytes:
        with (folder / name).open("rb", buffering=0) as file:  # kept open, it would keep the space of a removed file
            return os.pread(file.fileno(), end - start, start)

    return TableIndex(read, size)
