"""A feed with a budget gives the same items, and holds a bounded amount however many nodes it asks."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import pytest
from clusters.many_groups import ManyGroups, play
from timetier.cluster.api.client import feeds
from timetier.cluster.api.client.bounds import FeedPosition
from timetier.cluster.api.client.feeds import FeedQuery
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import ITEM_BYTES, Message, ReadFeed

pytestmark = pytest.mark.long

OWNERS = [f"o{number}" for number in range(40)]
TIMELINES = [timeline_key(b"t", owner.encode(), 256) for owner in OWNERS]


def size_of(items: list[Any]) -> int:
    return sum(len(item.id) + len(item.value) + ITEM_BYTES for item in items)


async def walk(cluster: ManyGroups, query: FeedQuery) -> list[Any]:
    """Return the rows of all pages."""
    rows: list[Any] = []
    while True:
        page = await cluster.store.read_feed(query)
        rows += page.rows
        if not page.more:
            return rows
        index, last = page.rows[-1]
        query = query._replace(position=FeedPosition(item_key(last.timestamp, last.id), OWNERS[index].encode()))


def test_any_budget_gives_the_same_feed_within_bounds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    merge, held = feeds.merge_parts, list[int]()

    def measured(parts: Any, query: FeedQuery) -> Any:
        held.append(sum(size_of(part.items) for part in parts))
        return merge(parts, query)

    async def steps(cluster: ManyGroups) -> None:
        random = Random(1)
        owners = random.choices(OWNERS, [30, *[1] * 39], k=300)  # one has most items of a page
        sizes = random.choices([0, 10, 500, 3_000], k=300)
        await cluster.table.put_many(
            [(owner, random.randrange(150), b"x" * size) for owner, size in zip(owners, sizes, strict=True)]
        )
        query = FeedQuery(TIMELINES, FeedPosition(b""), 20)
        whole = await walk(cluster, query)
        monkeypatch.setattr(feeds, "merge_parts", measured)
        for budget in (4_000, 20_000, 70_000):
            held.clear()
            assert await walk(cluster, query._replace(max_bytes=budget)) == whole
            assert max(held) <= 2 * budget + 20 * (3_000 + ITEM_BYTES) + 12 * ITEM_BYTES
        first = await cluster.store.read_feed(query._replace(max_bytes=70_000))
        assert first.rows == whole[:20], "a page that fits the budget is not shortened"
        with cluster.down("storage group 1", "gone"):
            lost = [OWNERS.index(owner) for owner in cluster.split(OWNERS, "storage group 1")[1]]
            partial = query._replace(max_bytes=4_000, is_partial=True)
            assert await walk(cluster, partial) == [row for row in whole if row[0] not in lost]
            assert (await cluster.store.read_feed(partial)).missing == lost

    play(tmp_path, steps, cache_nodes=3)


def test_a_gateway_reserves_three_pages_for_a_feed_of_any_number_of_nodes(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        owners = [f"o{number}" for number in range(200)]
        await cluster.table.append_many([(owner, b"x") for owner in owners])
        async with cluster.gateway() as (gateway, store):
            reserved, shares = set(), []

            def note(_: str, message: Message) -> None:
                if isinstance(message, ReadFeed):
                    reserved.add(gateway._limits.reading.used)
                    shares.append(message.max_bytes)

            cluster.seen = note
            assert len((await store.table("t").feed(owners)).items) == 20
        page_bytes = (4 << 20) + 20 * ITEM_BYTES
        assert reserved == {3 * page_bytes} and len(shares) == 12
        assert 0.99 * page_bytes < sum(shares) <= page_bytes

    play(tmp_path, steps, cache_nodes=3)
