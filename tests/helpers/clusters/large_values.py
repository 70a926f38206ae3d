"""Large values on a `ClockedCluster`, and a look at how they are stored."""

from __future__ import annotations

from random import Random

from timetier.cluster.access.large.collector import Collector
from timetier.cluster.access.requests.spans import TimelineSpan, count_span
from timetier.cluster.model.keys import parts_timeline, timeline_key

from clusters.clocked_cluster import ClockedCluster

MIB = 1 << 20
TIMEOUT_S = 5.0


def large(seed: object, size: int = MIB + 1_000) -> bytes:
    """Return random bytes, by default enough for two parts."""
    return Random(str(seed)).randbytes(size)


def timeline_of(cluster: ClockedCluster, owner: str) -> bytes:
    return timeline_key(b"t", owner.encode(), cluster.topology.buckets)


async def parts_and_manifests(cluster: ClockedCluster, owner: str) -> int:
    """Return the number of items in an owner's timeline of parts."""
    span = TimelineSpan(parts_timeline(timeline_of(cluster, owner)), b"", b"")
    return await cluster.run(count_span(cluster.store.view, span, TIMEOUT_S))


async def collect(cluster: ClockedCluster, *, impatient: bool = False) -> int:
    """Run the collector, and return how many parts it has deleted. `impatient`: it stops every upload."""
    view = cluster.store.view
    collector = Collector(view, TIMEOUT_S, -1.0) if impatient else Collector(view, TIMEOUT_S)
    await cluster.run(collector.collect(b"t"))
    assert collector.damage is None
    return collector.deleted_parts
