"""Leaves a replica of a `ClockedCluster` as a cut does that has taken the links of a bucket."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing

from timetier.cluster.model.keys import bucket_of, bucket_prefix, system_timeline
from timetier.cluster.nodes.replica.state.row_kinds import META
from timetier.cluster.nodes.replica.state.rows import prefix_end, rows_prefix
from timetier.cluster.nodes.replica.upkeep.gaps import note_gaps
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

from clusters.bad_blocks import key_of
from clusters.clocked_cluster import ClockedCluster

ONLY = "storage-0-0"


def owners_of_bucket(cluster: ClockedCluster, bucket: int, count: int) -> list[str]:
    return [owner for owner in map(str, range(100)) if bucket_of(key_of(cluster, owner)) == bucket][:count]


def link_rows(cluster: ClockedCluster, bucket: int) -> dict[bytes, bytes]:
    engine, prefix = cluster.storage[ONLY]._life_cycle.engine, rows_prefix(system_timeline(bucket))
    assert engine is not None
    return dict(engine.scan(prefix, prefix_end(prefix)))


async def lose_links(
    cluster: ClockedCluster,
    bucket: int,
    *,
    node: str = ONLY,
    left: Mapping[bytes, bytes] | None = None,
    meta_rows_from: int | None = None,
) -> None:
    """`left`: the rows that show in their place. `meta_rows_from`: the bucket from which on these are lost too."""
    prefix = rows_prefix(system_timeline(bucket))
    gaps = [(prefix, prefix + b"\xff")]
    if meta_rows_from is not None:
        gaps.append((META + bucket_prefix(meta_rows_from), META + bucket_prefix(bucket + 1)))
    await cluster.stop_nodes(node)
    with closing(RocksEngine(cluster.folder / node / "engine", create=False, cache_mb=8, write_buffer_mb=4)) as engine:
        facts = engine.spare.rows
        assert facts is not None
        for keys in gaps:
            engine.delete_range(*keys)
        for name, row in (left or {}).items():
            engine.put(name, row)
        note_gaps(engine, sorted(gaps), facts)
    await cluster.start(node)
    await asyncio.sleep(3.0)
