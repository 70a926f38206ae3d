"""A replica names about as many blocks as a read needs, however long the history is."""

from __future__ import annotations

import asyncio
import random
from bisect import bisect_left
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US, ThreeTiers
from support import virtual_time
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import LinkRef
from timetier.cluster.nodes.replica.queries import reads
from timetier.cluster.nodes.replica.queries.timeline_blocks import TimelineBlocks

TIMES = [NOW_US - 3_000 * DAY_US + month * 31 * DAY_US + at for month in range(12) for at in range(2)]
OWNERS = [f"owner-{number}" for number in range(6)]


def test_reads_at_points_in_time_get_few_blocks_and_miss_no_item(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed, newest, rng = list[int](), TimelineBlocks.newest, random.Random(1)
    scanned, add_newest = list[tuple[bytes, bytes]](), reads.add_newest

    def counted(blocks: TimelineBlocks, low: bytes, high: bytes, rows: int) -> tuple[list[LinkRef], bytes]:
        found = newest(blocks, low, high, rows)
        listed.extend([len(found[0])] if high else [])
        return found

    def counted_scan(*what: Any) -> bytes:
        scanned.extend([what[4]] if b"" < what[4][0] <= item_key(TIMES[-1]) else [])
        return add_newest(*what)

    async def check(tiers: ThreeTiers, times: list[int], limit: int) -> None:
        bounds = [rng.choice(TIMES) + rng.choice([0, 1]) for _ in OWNERS]
        for bound, page in zip(bounds, await tiers.table.timelines(OWNERS, limit=limit, before=bounds), strict=True):
            older = times[: bisect_left(times, bound)][::-1]
            assert [item.timestamp for item in page.items] == older[:limit]
            assert page.next is not None or len(older) <= limit

    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await tiers.table.put_many([(owner, at, b"v") for owner in OWNERS for at in TIMES])
            await tiers.sink_and_evict(NOW_US)
            monkeypatch.setattr(TimelineBlocks, "newest", counted)
            monkeypatch.setattr(reads, "add_newest", counted_scan)
            for _ in range(5):
                await check(tiers, TIMES, 1)
            assert max(listed) == 2, "the block with the bound, and one below it"
            assert not scanned, "a scan downwards would pass the evicted rows of all owners"
            await tiers.table.delete_many([(owner, at) for owner in OWNERS for at in TIMES[3:19]])
            for limit in (1, 1, 3, 3, 30):
                await check(tiers, TIMES[:3] + TIMES[19:], limit)

    virtual_time.run(asyncio.wait_for(main(), 300))
