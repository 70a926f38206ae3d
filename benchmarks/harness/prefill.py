"""Fills the folder of a storage group directly, with the rows that its replicas would have written.

Loading ten million items through the group takes minutes that no figure depends on. So the rows of one replica are
written straight into an engine, by the code that a replica uses, and its folder is copied for the others. A node that
starts on it finds the same state as after writing, marking and comparing everything itself.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from timetier.cluster.config.model import Config
from timetier.cluster.identity.folder_identity import open_identity
from timetier.cluster.keys import item_key, priority, timeline_key
from timetier.cluster.messages import PUT, Value
from timetier.cluster.placement.routing import Routing
from timetier.cluster.placement.topology import Topology
from timetier.cluster.replica.state.rows import (
    TimelineMeta,
    encode_record,
    encode_row,
    log_key,
    meta_key,
    record_of,
    row_key,
)
from timetier.cluster.replica.state.trim_queue import SWEPT_KEY
from timetier.cluster.storage.data_folder import ENGINE_FOLDER
from timetier.cluster.storage.rocksdb.engine import RocksEngine
from timetier.jobs.bench.data import Dataset

_ROWS_A_BATCH = 20_000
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
            shutil.copytree(first, other)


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
    folder.mkdir(parents=True)
    storage = config.storage
    engine = RocksEngine(
        folder, create=True, cache_mb=storage.engine_cache_mb, write_buffer_mb=storage.engine_write_buffer_mb
    )
    engine.put(SWEPT_KEY, b"")  # else the node would look at all timelines while it is measured
    pending = 0
    for key, number in own:
        for name, row in _rows_of(key, number, data, storage.log_keep_entries):
            engine.put(name, row)
            pending += 1
        if pending >= _ROWS_A_BATCH:
            engine.commit()
            pending = 0
    engine.commit()
    engine._db.compact_range(None, None)  # a running node compacts gradually, not right after a start
    engine.close()


def _rows_of(key: bytes, number: int, data: Dataset, log_keep: int) -> Iterator[tuple[bytes, bytes]]:
    owner, items = data.names[number], data.items_of(number)
    life = (priority(key, 3)[0], 1, _BOOT)
    ballot = (0, life)
    log_low = max(1, items - log_keep + 1)
    for entry in range(1, items + 1):
        timestamp = data.base + (entry - 1) * data.step
        content = data.value(owner, timestamp)
        item = item_key(timestamp)
        written = timestamp
        yield row_key(key, item, entry), encode_row(written, PUT, content)
        if entry >= log_low:
            request_id = number.to_bytes(8, "big") + entry.to_bytes(8, "big")
            value = Value(life, written, [request_id], bytes((PUT,)), [item], [content])
            yield log_key(key, entry), encode_record(record_of(ballot, value))
    meta = TimelineMeta(chosen=items, floor=log_low - 1, log_low=log_low, log_split=items + 1)
    meta.checked, meta.ballot, meta.origin, meta.stamp = meta.chosen, ballot, life, 0  # the ids have no stamps
    yield meta_key(key), meta.encode()
