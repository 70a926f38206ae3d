"""Cached pages stay hits when a storage replica goes away, although the third one was never asked about them."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.three_tiers import NOW_US, ThreeTiers
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.model.keys import priority, timeline_key

OWNERS = [f"owner-{number}" for number in range(30)]


@pytest.mark.long
@pytest.mark.parametrize("has_horizons", [False, True])
def test_the_remaining_replicas_revalidate_all_pages_without_a_strong_read(tmp_path: Path, has_horizons: bool) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await tiers.table.put_many([(owner, at, b"v") for owner in OWNERS for at in (1, NOW_US)])
            if has_horizons:
                await tiers.sink(NOW_US)
            await tiers.agree()
            cores = [
                service._life_cycle.replica.core
                for service in tiers.storage.services.values()
                if service._life_cycle.replica
            ]
            await wait_for(lambda: not any(core.summaries.stale for core in cores), "the summaries of all buckets")
            assert all(bool(core.summaries._hash) == has_horizons for core in cores)
            pages = await tiers.table.timelines(OWNERS)
            await tiers.storage.stop(0)
            await tiers.table.timeline(next(owner for owner in OWNERS if first_replica(tiers, owner) == 0))
            assert tiers.cache.status()["suspected"] == ["storage-0-0"]
            batches = tiers.cache.counters.totals["batches"]
            assert await tiers.table.timelines(OWNERS) == pages
            assert tiers.cache.counters.totals["batches"] == batches

    virtual_time.run(main())


def first_replica(tiers: ThreeTiers, owner: str) -> int:
    return priority(timeline_key(b"t", owner.encode(), tiers.store.buckets), 3)[0]
