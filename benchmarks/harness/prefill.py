"""Fills the folder of a storage group directly, with the rows that its replicas would have written.

Loading ten million items through the group takes minutes that no figure depends on. So the rows of one replica are
written straight into an engine, by the code that a replica uses, and its folder is copied for the others. A node that
starts on it finds the same state as after writing, marking and comparing everything itself.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import shutil
import tempfile
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path

from rocksdict import IngestExternalFileOptions, SstFileWriter
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import item_key, priority, timeline_key
from timetier.cluster.model.messages import PUT, Ballot
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.replica.state.rows import (
    Record,
    TimelineMeta,
    encode_record,
    encode_row,
    log_key,
    meta_key,
    row_key,
)
from timetier.cluster.nodes.replica.state.trim_queue import SWEPT_KEY
from timetier.cluster.nodes.storage.data_folder import ENGINE_FOLDER
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.options import block_cache, database_options
from timetier.cluster.nodes.storage.rocksdb.tree_shape import TreeShape
from timetier.jobs.bench.data import Dataset

_ITEMS_A_PROCESS = 1_000_000
_BOOT = 1


def fill(folder: Path, topology: Topology, config: Config, table: str, data: Dataset, *, replicas: int) -> None:
    """Fill `FOLDER/storage-G-R` of all groups and the first `replicas` replicas; one item is one log entry.

    The folders must not exist. The log keeps as many entries of a timeline as a replica would.
    """
    routing = Routing(topology)
    keys = [timeline_key(table.encode(), name.encode(), topology.buckets) for name in data.names]
    groups = routing.storage_groups(keys)
    for group in range(topology.storage_groups):
        own = sorted((key, number) for number, key in enumerate(keys) if groups[number] == group)
        names = [topology.storage_node(group, replica) for replica in range(replicas)]
        for name in names:
            open_identity(folder / name, topology.cluster_id, name, may_format=True).close()
        first, *others = [folder / name / ENGINE_FOLDER for name in names]
        _fill_engine(first, config, data, own)
        for other in others:
            link_engine(first, other)


def fill_engine(folder: Path, config: Config, table: str, data: Dataset) -> None:
    """Create an engine that any replica of a cluster with one storage group can start on; see `link_engine`."""
    keys = [timeline_key(table.encode(), name.encode(), config.buckets) for name in data.names]
    _fill_engine(folder, config, data, sorted((key, number) for number, key in enumerate(keys)))


def link_engine(engine: Path, target: Path) -> None:
    """Copy a closed engine. Its sorted files never change, so they are hard links where the file system allows it."""
    target.mkdir()
    for path in engine.iterdir():
        if path.suffix == ".sst":
            with contextlib.suppress(OSError):
                os.link(path, target / path.name)
                continue
        shutil.copy(path, target)


def _fill_engine(folder: Path, config: Config, data: Dataset, own: list[tuple[bytes, int]]) -> None:
    """Write sorted files of the usual size, on all cores, and make them the last level of a new engine."""
    folder.mkdir(parents=True)
    storage = config.storage
    parts = min(os.cpu_count() or 1, 1 + len(data) // _ITEMS_A_PROCESS)
    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        write = partial(_write_files, Path(scratch), config, data)
        if parts == 1:
            write(own)
        else:
            with multiprocessing.get_context("spawn").Pool(parts) as pool:
                size = len(own) // parts + 1
                pool.map(write, [own[first : first + size] for first in range(0, len(own), size)])
        engine = RocksEngine(
            folder, create=True, cache_mb=storage.engine_cache_mb, write_buffer_mb=storage.engine_write_buffer_mb
        )
        moving = IngestExternalFileOptions()
        moving.set_move_files(True)
        if files := [str(path) for path in Path(scratch).iterdir()]:
            engine._db.ingest_external_file(files, moving)
    engine.put(SWEPT_KEY, b"")  # else the node would look at all timelines while it is measured
    engine.close()


def _write_files(folder: Path, config: Config, data: Dataset, own: list[tuple[bytes, int]]) -> None:
    shape = TreeShape.usual(config.storage.engine_write_buffer_mb << 20, 0)
    options = database_options(shape, block_cache(8))
    for rows_of in (_log_rows, _meta_rows, _item_rows):
        writer = None
        for key, number in own:
            if writer is None:
                writer = SstFileWriter(options)
                writer.open(str(folder / f"{rows_of.__name__}-{number}.sst"))
            for name, row in rows_of(key, number, data, config.storage.log_keep_entries):
                writer[name] = row
            if writer.file_size() >= shape.file_bytes or key == own[-1][0]:
                writer.finish()
                writer = None


@cache
def _items(base: int, step: int, count: int) -> list[tuple[int, int, bytes]]:
    """Return entry, timestamp and key of each item of a timeline. The timestamp is also the time of its write."""
    return [(at + 1, base + at * step, item_key(base + at * step)) for at in range(count)]


def _ballot(key: bytes) -> Ballot:
    return 0, (priority(key, 3)[0], 1, _BOOT)


def _item_rows(key: bytes, number: int, data: Dataset, _: int) -> Iterator[tuple[bytes, bytes]]:
    owner = data.names[number]
    for entry, timestamp, item in _items(data.base, data.step, data.items_of(number)):
        yield row_key(key, item, entry), encode_row(timestamp, PUT, data.value(owner, timestamp))


def _log_rows(key: bytes, number: int, data: Dataset, log_keep: int) -> Iterator[tuple[bytes, bytes]]:
    ballot, kinds = _ballot(key), bytes((PUT,))
    for entry, timestamp, item in _items(data.base, data.step, data.items_of(number))[-log_keep:]:
        request_id = (number << 64 | entry).to_bytes(16, "big")
        yield log_key(key, entry), encode_record(Record(ballot, ballot[1], timestamp, [request_id], kinds, [item]))


def _meta_rows(key: bytes, number: int, data: Dataset, log_keep: int) -> Iterator[tuple[bytes, bytes]]:
    items, ballot = data.items_of(number), _ballot(key)
    log_low = max(1, items - log_keep + 1)
    meta = TimelineMeta(chosen=items, floor=log_low - 1, log_low=log_low, log_split=items + 1)
    meta.checked, meta.ballot, meta.origin, meta.stamp = meta.chosen, ballot, ballot[1], 0  # the ids have no stamps
    yield meta_key(key), meta.encode()
