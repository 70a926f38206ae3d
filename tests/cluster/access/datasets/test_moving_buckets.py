"""Cold datasets that are opened while buckets move between storage groups have all live rows, and each once."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import HookedTransport, RebalancingCluster
from clusters.scripted_cluster import Items
from support import virtual_time
from timetier.cluster.access.datasets.live_blocks import live_blocks
from timetier.cluster.access.datasets.overlays import OverlaySettings
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.transports.base import Transport
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import AskOverlay, Message

Facts = tuple[int, str, int, list[tuple[bytes, bytes, int]]]
"""Bucket, file and offset of a block, and the items that hide its rows."""

OWNERS = [b"owner-%d" % number for number in range(60)]


@pytest.mark.full
def test_a_dataset_has_all_blocks_and_what_hides_their_rows_whenever_buckets_move(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=8) as cluster:
            timelines = [cluster.key("t", owner) for owner in OWNERS]
            items: Items = {item_key(at): b"old" for at in range(0, 300, 50)}
            await asyncio.gather(*(cluster.put(timeline, items) for timeline in timelines))
            await cluster.sink("t", 1_000, "first")
            await asyncio.gather(*(cluster.put(timeline, {item_key(50): None}) for timeline in timelines))

            async def opened(transport: Transport) -> list[Facts]:
                settings = OverlaySettings(buckets=8)
                fragments = await drive(live_blocks(cluster.view, b"t", settings), transport)
                return sorted((b.bucket, b.file, b.offset, b.items) for part in fragments for b in part.blocks())

            expected = await opened(cluster.client)
            assert sum(len(items) for _, _, _, items in expected) == len(OWNERS)
            for to, hears in ((2, False), (1, False), (2, True), (1, True)):
                cluster.hears = hears
                asked = 0

                async def before(_node: str, message: Message, to: int = to) -> None:
                    nonlocal asked
                    asked += isinstance(message, AskOverlay)
                    if isinstance(message, AskOverlay) and asked % 5 == 1:
                        await cluster.move(to, batches=1)

                assert await opened(HookedTransport(cluster, before)) == expected
                await cluster.move(to)
                assert await opened(cluster.client) == expected

    virtual_time.run(body())
