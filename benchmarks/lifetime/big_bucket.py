"""Builds one large bucket in the real formats, without the hours that writing and sinking its items would take.

Each owner has one item in each window, which has the window's number, from 1, as its version. The last window is in
the storage tier. The others are in cold files, whose blocks are made from whole columns.
"""

from __future__ import annotations

import itertools
import shutil
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.blocks.block import SCHEMA, FileBuilder, checksum
from timetier.cluster.model.blocks.ipc_file import message_of
from timetier.cluster.model.blocks.link import FORMAT, Block, Link, encode_link
from timetier.cluster.model.keys import item_key, priority, timeline_hash, timeline_key
from timetier.cluster.model.messages import PUT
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
from timetier.cluster.operations.sink.cold_calls import copy_to_node
from timetier.cluster.operations.sink.settings import SinkSettings

from ..harness.posts import post
from .years_model import write_links

TABLE = b"feed"
BUCKETS, BUCKET = 64, 0  # the others stay empty
WINDOW_US = 30 * 86_400 * 1_000_000
VALUE_BYTES = 40
_FIRST_WINDOW = 500  # in 2011
_BLOCK_ROWS = 4_096
_SETTINGS = SinkSettings(call_timeout_s=60.0)


def start_of(window: int) -> int:
    """Return the timestamp of the items of a window, at which it starts."""
    return (_FIRST_WINDOW + window) * WINDOW_US


@dataclass(frozen=True)
class BigBucket:
    """`windows`: those in the cold tier."""

    owners: int = 100_000
    windows: int = 120

    @cached_property
    def names(self) -> list[bytes]:
        """Names of the owners, ascending."""
        every = (b"user-%09d" % number for number in itertools.count())
        own = (name for name in every if timeline_hash(TABLE, name) % BUCKETS == BUCKET)
        return list(itertools.islice(own, self.owners))

    @cached_property
    def values(self) -> list[bytes]:
        """The value of all items of each owner."""
        return [post(number, VALUE_BYTES) for number in range(self.owners)]

    def fill_storage(self, folder: Path, topology: Topology) -> None:
        """Make the folders of the storage nodes, with the timelines and the items of the last window."""
        nodes = [topology.storage_node(0, replica) for replica in range(topology.storage_replicas)]
        for node in nodes:
            open_identity(folder / node, topology.cluster_id, node, may_format=True).close()
        first, *others = [folder / node / ENGINE_FOLDER for node in nodes]
        first.mkdir()
        engine = RocksEngine(first, create=True, cache_mb=64, write_buffer_mb=32)
        engine.put(SWEPT_KEY, b"")  # else the node would look at all timelines while it is measured
        entry, at = self.windows + 1, start_of(self.windows)
        meta = TimelineMeta(chosen=entry, floor=entry - 1, log_low=entry, log_split=entry + 1, checked=entry).encode()
        for number, (name, content) in enumerate(zip(self.names, self.values, strict=True)):
            key = timeline_key(TABLE, name, BUCKETS)
            boot_id = (priority(key, len(nodes))[0], 1, 1)
            record = Record((0, boot_id), boot_id, at, [number.to_bytes(16, "big")], bytes((PUT,)), [item_key(at)])
            engine.put(row_key(key, item_key(at), entry), encode_row(at, PUT, content))
            engine.put(log_key(key, entry), encode_record(record))
            engine.put(meta_key(key), meta)
        engine.commit()
        engine._db.compact_range(None, None)
        engine.close()
        for other in others:
            shutil.copytree(first, other)

    async def fill_cold(self, store: AsyncStore) -> list[int]:
        """Give files to the cold nodes and write their links, as the sink does. Return the bytes of each link."""
        topology = store.view.routing.topology
        sizes: list[int] = []
        links: list[Link] = []
        for window in range(self.windows):
            if not links:
                name = f"built-00000000-{window:05d}.arrow"
                builder = FileBuilder(name, table=TABLE, per_second=1_000_000, cold_group=0, run="built")
            links.append(self._add_window(builder, window))
            if builder.size < _SETTINGS.file_bytes and window < self.windows - 1:
                continue
            data = builder.finish()
            for node in (topology.cold_node(0, replica) for replica in range(topology.cold_replicas)):
                await drive(copy_to_node(node, builder.file, 0, data, checksum(data), 0, _SETTINGS), store.transport)
            for link in links:
                await write_links(store, BUCKET, [link])
                sizes.append(len(encode_link(link)))
            links = []
        return sizes

    @cached_property
    def _columns(self) -> tuple[Any, Any, Any, bytes]:
        """Owners, ids and values of a window, and the sorted hashes of its owners."""
        hashes = np.sort(np.array([timeline_hash(TABLE, name) for name in self.names], "<u8"))
        return pa.array(self.names), pa.array([b""] * self.owners), pa.array(self.values), hashes.tobytes()

    def _add_window(self, builder: FileBuilder, window: int) -> Link:
        start, end = start_of(window), start_of(window + 1)
        owners, ids, values, hashes = self._columns
        times, versions = np.full(self.owners, start), np.full(self.owners, window + 1)
        rows = pa.record_batch([owners, pa.array(times), ids, values, pa.array(versions), pa.array(times)], SCHEMA)
        blocks = []
        for first in range(0, self.owners, _BLOCK_ROWS):
            names = self.names[first : first + _BLOCK_ROWS]
            message = message_of(rows.slice(first, len(names)))
            span = item_key(start), item_key(start) + b"\x00"
            block = Block("", 0, len(message), checksum(message), len(names), *span, names[0], names[-1])
            blocks.append(
                builder.add_encoded(message, block, bucket=BUCKET, window_start=start, window_end=end, generation=1)
            )
        return Link(
            format=FORMAT,
            bucket=BUCKET,
            table=TABLE,
            window_start=start,
            window_end=end,
            generation=1,
            event_before=end,
            written_before=end,
            owners=hashes,
            versions=versions.astype("<i8").tobytes(),
            rows=self.owners,
            raw_bytes=self.owners * (len(self.names[0]) + len(item_key(start)) + VALUE_BYTES),
            run="built",
            blocks=blocks,
            cold_group=0,
            emptied=b"",
        )
