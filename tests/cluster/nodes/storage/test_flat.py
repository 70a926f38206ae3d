"""What stays in RocksDB of timelines whose items have all sunk, expired or been deleted."""

from __future__ import annotations

import uuid
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from clusters.storage_cluster import StorageCluster
from groups.replica_group import write_message
from support import virtual_time
from support.seeds import new_uuid
from support.waiting import wait_for
from timetier.cluster.model.blocks.link import FORMAT, RECORDS_AT, Block, Link, encode_link
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.keys import bucket_of, item_key, system_timeline, timeline_hash, timeline_key
from timetier.cluster.model.messages import DELETE, ERASE, OK, PUT, WIPE, Written, pack_i64
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.model.timelines.fences import NO_ITEM_KEY
from timetier.cluster.nodes.replica.state.core import Core
from timetier.cluster.nodes.replica.state.row_kinds import DIRECTORY
from timetier.cluster.nodes.replica.state.sink_bounds import table_prefix_of

ITEMS = 12
NOW = 1_700_000_000_000_000
WAYS = ("sunk", "shortened", "expired", "items", "spans", "wiped", "watched")
CONSTANT_BYTES = 1_000  # facts of the replica, and summaries of its buckets
DIRECTORY_BYTES = 300  # the directory of a table's links in a bucket, with one link of one owner and one block


def core_of(cluster: StorageCluster, number: int) -> Core:
    replica = cluster.services[number]._life_cycle.replica
    assert replica is not None
    return replica.core


async def write(cluster: StorageCluster, timeline: bytes, kind: int, key: bytes, value: bytes = b"") -> None:
    request_id = b"\0" + new_uuid().bytes[1:]  # a random start may be that of a keyed write, whose receipt stays
    message = write_message(timeline, request_id, [(0, b"", value)], kinds=bytes((kind,)), timeout_ms=60_000)
    message.keys, message.seen = [key], pack_i64([core_of(cluster, 0).timelines.of(timeline).chosen])
    answer = await cluster.client.call("storage-0-0", message, 120.0)
    assert isinstance(answer, Written) and answer.outcomes[0] == OK


async def live_and_go(cluster: StorageCluster, way: str) -> bytes:
    """Write a timeline in a table of its own, and get rid of its items. Return its key."""
    table, owner = way.encode(), str(uuid.UUID(int=len(way))).encode()
    timeline = timeline_key(table, owner, cluster.topology.buckets)
    system, keys = system_timeline(bucket_of(timeline)), [item_key(NOW + at, b"~b%d" % at) for at in range(ITEMS)]
    for key in keys:
        await write(cluster, timeline, PUT, key, bytes(100))
    for key in keys if way in ("items", "spans") else ():
        await write(cluster, timeline, *((DELETE, key) if way == "items" else (ERASE, span_key(key, key + b"\x00"))))
    for key in [*keys, *[NO_ITEM_KEY] * 20] if way == "watched" else ():  # they fill the summary for watches
        await write(cluster, timeline, DELETE, key)
    if way == "wiped":
        await write(cluster, timeline, WIPE, b"")
    if way == "expired":
        await write(cluster, system, PUT, item_key(RECORDS_AT, b"horizon/" + table), pack_i64([2 * NOW]))
    if way == "shortened":
        await write(cluster, timeline, ERASE, span_key(b"", keys[3] + b"\x00"))
    if way in ("sunk", "shortened"):
        owners = np.array([timeline_hash(table, owner)], dtype="<u8").tobytes(), pack_i64([ITEMS + (way != "sunk")])
        blocks = [Block("f", 8, 10, 0, ITEMS, keys[0], item_key(2 * NOW), owner, owner)]
        link = Link(FORMAT, bucket_of(timeline), table, 0, 2 * NOW, 1, 2 * NOW, 1 << 62, *owners, 1, 1, "run", blocks)
        await write(cluster, system, PUT, link.key, encode_link(link))
    return timeline


@pytest.mark.long
def test_a_replica_keeps_at_most_200_bytes_of_a_timeline_without_items(tmp_path: Path) -> None:
    async def scenario() -> None:
        config = StorageConfig(engine_cache_mb=8, engine_write_buffer_mb=4)
        config = config.model_copy(update={"log_keep_for": 0.2, "catch_up_interval_s": 0.2})
        async with StorageCluster(tmp_path, config) as cluster:
            timelines = [await live_and_go(cluster, way) for way in WAYS]
            places = dict(zip(WAYS, map(table_prefix_of, timelines), strict=True))
            linked, expired = {places["sunk"], places["shortened"]}, {places["expired"]}

            def is_flat(number: int) -> bool:
                sizes, directories = Counter[bytes](), Counter[bytes]()
                for name, row in core_of(cluster, number).engine.scan(b"\x00", b"\xff"):
                    if name[:1] in b"JLT":
                        return False
                    if name[:1] == DIRECTORY:
                        directories[table_prefix_of(name[1:])] += len(name) + len(row)
                    elif not (name[:1] == b"R" and name[5] == 0):  # links and horizons
                        sizes[next((key for key in timelines if name.startswith(key, 1)), b"")] += len(name) + len(row)
                print(number, sorted(sizes.values()), directories)
                if not linked <= directories.keys() <= linked | expired or max(directories.values()) > DIRECTORY_BYTES:
                    return False
                return sizes.pop(b"") <= CONSTANT_BYTES and len(sizes) == len(WAYS) and max(sizes.values()) <= 200

            await wait_for(lambda: all(map(is_flat, range(3))), "flat replicas", 120.0)

    virtual_time.run(scenario())
