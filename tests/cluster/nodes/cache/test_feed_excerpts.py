"""Feeds from the heads and excerpts of real replicas, compared with a model while timelines change, sink and expire."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import DAY_US, topology
from clusters.three_tiers import NOW_US, POLICY, ThreeTiers
from fakes.client_model import FixedSource
from support import virtual_time
from support.client_settings import client_settings
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.keys import priority, timeline_key
from timetier.cluster.model.messages import AskExcerpts, Message

OWNERS = [f"author {number:02}" for number in range(40)]
NEWEST = NOW_US - POLICY.retention + 400 * DAY_US
REPLICAS = [f"storage-0-{number}" for number in range(3)]
Place = tuple[int, bytes, str]  # timestamp, id and owner


@asynccontextmanager
async def with_caches(folder: Path, count: int, **options: Any) -> AsyncIterator[ThreeTiers]:
    async with ThreeTiers(folder, topology(tables={"t": POLICY}, cache_nodes=count)) as tiers:
        await tiers.storage.stop_nodes("cache-0-0")
        for number in range(count):
            await tiers.storage.start_cache_node(f"cache-0-{number}", **options)
        yield tiers


def total(tiers: ThreeTiers, name: str) -> float:
    return sum(node.counters.totals.get(name, 0) for node in tiers.storage.caches.values())


class Model:
    """All items in a dictionary. Each method does something to the table, and changes or checks the model."""

    def __init__(self, tiers: ThreeTiers, rng: random.Random) -> None:
        self.tiers, self.table, self.rng = tiers, tiers.table, rng
        self.items: dict[Place, bytes] = {}
        self.now_us, self.horizon, self.sinks = NOW_US, 0, 0

    def some_time(self) -> int:
        return NEWEST - self.rng.randrange(self.rng.choice([20, 400])) * DAY_US

    def places(self, owners: list[str]) -> list[Place]:
        return sorted([one for one in self.items if one[2] in owners and one[0] >= self.horizon], reverse=True)

    async def change(self) -> None:
        rng, table, owner = self.rng, self.table, self.rng.choice(OWNERS)
        own, gone = self.places([owner]), list[Place]()
        kind = rng.choices(["put", "delete", "range", "wipe", "sink", "expire", "forget"], [20, 8, 3, 2, 1, 0.5, 4])[0]
        if kind == "put":
            places = [(self.some_time(), rng.choice([b"", b"a", b"\0"]), owner) for _ in range(8)]
            items = {place: rng.randbytes(9) for place in places if place[0] >= self.horizon}
            await table.put_many([(owner, at, value, item_id) for (at, item_id, _), value in items.items()])
            self.items |= items
        elif kind == "delete" and own:
            gone = [rng.choice(own[:2])]
            await table.delete(owner, gone[0][0], id=gone[0][1])
        elif kind == "range":
            after = self.some_time()
            gone = [place for place in own if place[0] > after]
            await table.delete_range(owner, after=after)
        elif kind == "wipe":
            gone = own
            await table.delete_timeline(owner)
        elif kind in ("sink", "expire"):
            if kind == "expire":
                self.now_us = max(self.now_us, NOW_US + rng.randrange(300) * DAY_US)
            self.horizon, self.sinks = POLICY.expired_before(self.now_us), self.sinks + 1
            await self.tiers.sink(self.some_time(), f"run-{self.sinks}", self.now_us)
        elif kind == "forget":
            for node in self.tiers.storage.caches.values():
                for timeline in [timeline for timeline in node._cache.timelines() if rng.random() < 0.7]:
                    node._cache.drop(timeline)
        for place in gone:
            del self.items[place]

    async def read_feed(self, between_pages: Callable[[], Awaitable[None]] | None = None) -> None:
        rng = self.rng
        owners, limit = rng.sample(OWNERS, rng.choice([1, 10, 40])), rng.choice([1, 3, 20])
        before: Any = rng.choice([None, None, self.some_time()])
        after = rng.choice([None, None, None, self.some_time() - 30 * DAY_US])
        position = (before or 1 << 62, b"", "")
        for _ in range(rng.choice([1, 4])):
            page = await self.table.feed(owners, limit=limit, before=before, after=after)
            wanted = [one for one in self.places(owners) if one < position and one[0] > (after or 0)]
            found = [((item.timestamp, item.id, item.owner), item.value) for item in page.items]
            assert found == [(place, self.items[place]) for place in wanted[:limit]]
            if page.next is None:
                assert len(wanted) <= limit
                return
            before, position = page.next, found[-1][0]
            if between_pages is not None:
                await between_pages()

    async def read_timeline(self) -> None:
        """Other reads begin at what a feed has left in the cache."""
        owner, kind = self.rng.choice(OWNERS), self.rng.choice(["newest", "span", "oldest", "count", "get"])
        places, after = self.places([owner]), self.some_time()
        if kind == "count":
            assert await self.table.count(owner, after=after) == sum(place[0] > after for place in places)
        elif kind == "get":
            for place in self.rng.sample(places, min(2, len(places))):
                item = await self.table.get(owner, place[0], id=place[1])
                assert item is not None and item.value == self.items[place]
        else:
            options: dict[str, Any] = {"after": after if kind == "span" else None, "oldest_first": kind == "oldest"}
            found: list[Place] = []
            while True:
                page = await self.table.timeline(owner, limit=5, **options)
                found += [(item.timestamp, item.id, owner) for item in page.items]
                if page.next is None:
                    break
                options["after" if kind == "oldest" else "before"] = page.next
            wanted = [place for place in places if kind != "span" or place[0] > after]
            assert found == (wanted[::-1] if kind == "oldest" else wanted)


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 1, *[pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 12)]])
def test_feeds_are_what_sorting_the_model_gives(tmp_path: Path, seed: int) -> None:
    async def main() -> None:
        budget_bytes = (8 << 20, 8 << 20, 6_000, 6_000, 0, 0)[seed % 6]
        async with with_caches(tmp_path, (1, 3)[seed % 2], budget_bytes=budget_bytes, page_items=4) as tiers:
            model = Model(tiers, random.Random(seed))
            for _ in range(50):
                await model.change()
            for _ in range(12):
                await model.change()
                await model.read_feed(model.change)
                await asyncio.gather(model.read_feed(), model.read_timeline(), model.read_feed(), model.read_timeline())
            assert total(tiers, "piece_requests") > 30 and not total(tiers, "bad_answers")
            assert not any(node.status()["counters"]["answer_bytes"] for node in tiers.storage.caches.values())

    virtual_time.run(main())


@pytest.mark.medium
@pytest.mark.parametrize("caches", [1, 3])
def test_a_first_feed_and_its_next_pages_take_no_strong_read(tmp_path: Path, caches: int) -> None:
    async def main() -> None:
        async with with_caches(tmp_path, caches) as tiers:
            table = tiers.table
            await table.put_many(
                [(owner, NOW_US + 40 * at + n, b"") for n, owner in enumerate(OWNERS) for at in range(9)]
            )
            await tiers.storage.quiesce()
            page = await table.feed(OWNERS, limit=5)
            assert total(tiers, "piece_requests") == 3 * caches
            found = page.items
            for _ in range(10):
                page = await table.feed(OWNERS, limit=5, before=page.next)
                found += page.items
            assert [item.timestamp - NOW_US for item in found] == list(range(359, 304, -1))
            assert not total(tiers, "batch_items")

    virtual_time.run(main())


@pytest.mark.medium
def test_a_partial_feed_misses_only_the_owners_whose_blocks_it_needs(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await tiers.table.put_many([("sunk", NEWEST, b""), ("hot", NOW_US, b""), ("hot", NOW_US + 1, b"")])
            await tiers.sink_and_evict(NEWEST + DAY_US)
            await tiers.storage.stop_nodes(*tiers.storage.cold)
            transport, settings = tiers.storage.network.transport("hasty"), client_settings(timeout_s=5.0)
            store = AsyncStore(transport, tiers.storage.topology, FixedSource(), settings=settings)
            for limit, missing in ((2, []), (3, ["sunk"])):
                page = await store.table("t").feed(["sunk", "hot"], limit=limit, partial=True)
                assert ([item.owner for item in page.items], page.missing) == (["hot", "hot"], missing)
            await store.close()

    virtual_time.run(main())


def first_replica(tiers: ThreeTiers, owner: bytes) -> str:
    return REPLICAS[priority(timeline_key(b"t", owner, tiers.storage.topology.buckets), 3)[0]]


@pytest.mark.medium
def test_the_head_of_a_replica_that_lags_is_not_believed(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await tiers.table.put_many([("a", 1, b""), ("b", 2, b""), ("b", 3, b"")])
            await tiers.agree()
            await tiers.table.timeline("b")
            lagging = first_replica(tiers, b"a")
            for node in {"user", *REPLICAS} - {lagging}:
                tiers.storage.network.cut(lagging, node)
            await tiers.table.put("a", 9, b"")
            assert [item.timestamp for item in (await tiers.table.feed(["a", "b"], limit=1)).items] == [9]

    virtual_time.run(main())


@pytest.mark.medium
def test_an_excerpt_of_a_later_version_is_not_joined_to_a_revalidated_page(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            table, network, node = tiers.table, tiers.storage.network, first_replica(tiers, b"a")
            await table.put_many([("a", 1, b"old"), ("a", 2, b"old")])
            await tiers.storage.quiesce()
            await table.feed(["a"], limit=1)
            usual = network._handlers[node]

            async def write_first(message: Message) -> Message | None:
                if isinstance(message, AskExcerpts):
                    await table.put_many([("a", 1, b"new"), ("a", 2, b"new")])
                    await tiers.agree()
                return await usual(message)

            network.register(node, write_first)
            assert [item.value for item in (await table.feed(["a"], limit=2)).items] == [b"new", b"new"]

    virtual_time.run(main())
