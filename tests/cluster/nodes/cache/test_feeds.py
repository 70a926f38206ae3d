"""Feeds of a cache node: the newest items of many timelines, merged, whatever tier has them."""

from __future__ import annotations

import random

import pytest
from fakes.cache_node import ModelNode
from fakes.storage_model import DEAD, UP, WINDOW, key_of
from support import virtual_time
from support.read_answers import travelled
from timetier.cluster.errors import InvalidRequest, TooLarge
from timetier.cluster.model.keys import item_key, timestamp_floor
from timetier.cluster.model.messages import (
    DELETE,
    INVALID,
    MISPLACED,
    PUT,
    UNAVAILABLE,
    AskNewestRows,
    BlockRead,
    Check,
    FeedPart,
    ReadFeed,
    unpack_u32,
)
from timetier.cluster.nodes.cache import feeds

Place = tuple[bytes, bytes]  # item key, and name of its timeline


class FeedNode(ModelNode):
    """A cache node that is asked for feeds."""

    async def feed(
        self, timelines: list[bytes], limit: int, before: bytes = b"", name: bytes = b"", after: Place = (b"", b"")
    ) -> FeedPart:
        reply = await self.service.handle(ReadFeed(1, timelines, before, name, limit, 2_000, *after))
        assert isinstance(reply, FeedPart)
        return travelled(reply)

    def expected(self, timelines: list[bytes]) -> list[tuple[Place, bytes]]:
        """Return all items with their places, newest first."""
        return sorted(
            (
                ((key, timeline[4:]), value)
                for timeline in set(timelines)
                for key, (value, _) in self.world.items(timeline, len(self.world.log(timeline))).items()
            ),
            reverse=True,
        )


def found_in(part: FeedPart, timelines: list[bytes]) -> list[tuple[Place, bytes]]:
    assert not part.failed, part
    places = unpack_u32(part.places)
    return [
        ((item_key(item.timestamp, item.id), timelines[place][4:]), item.value)
        for place, item in zip(places, part.items, strict=True)
    ]


async def whole_feed(
    node: FeedNode, timelines: list[bytes], limit: int, after: Place = (b"", b"")
) -> list[tuple[Place, bytes]]:
    """Read a feed page by page to its end."""
    found: list[tuple[Place, bytes]] = []
    before = name = b""
    while True:
        part = await node.feed(timelines, limit, before, name, after)
        page = found_in(part, timelines)
        assert len(page) <= limit and (page or not part.more), "a page without items has no position to go on from"
        found += page
        if not part.more:
            return found
        before, name = page[-1][0]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(40))
def test_pages_of_a_feed_are_what_sorting_all_items_gives(seed: int) -> None:
    """Timelines of all lengths, deletions, blocks in the cold tier, and items of several authors at one instant."""

    async def main() -> None:
        rng = random.Random(seed)
        node = FeedNode(seed, budget_bytes=rng.choice([0, 4_000, 1 << 20]), page_items=rng.choice([1, 3, 8]))
        timelines = [key_of(f"{'long' * rng.randrange(2)}{number}") for number in range(rng.choice([1, 3, 20]))]
        for timeline in timelines:
            node.world.log(timeline)
            for _ in range(rng.choice([0, 1, 5, 30])):
                key = item_key(rng.randrange(6 * WINDOW), rng.choice([b"", b"", b"a", b"\0\0"]))
                kind = rng.choice([PUT, PUT, PUT, DELETE])
                node.world.write(timeline, [(kind, key, rng.randbytes(rng.choice([2, 200])) if kind == PUT else b"")])
            for window in range(rng.choice([0, 0, 3, 6])):
                node.world.sink_on_all(timeline, window * WINDOW)
        everything = node.expected(timelines)
        for end in rng.sample([place for place, _ in everything], min(2, len(everything))):
            for after in (end, (end[0], b""), (end[0][:8], b"")):
                newer = [item for item in everything if item[0] > after]
                assert await whole_feed(node, timelines, rng.choice([5, 16, 1_000]), after) == newer
        for limit in (1 if len(timelines) < 4 else 5, 16, 1_000):
            assert await whole_feed(node, timelines, limit) == node.expected(timelines)
        writer = rng.choice(timelines)
        node.world.write(writer, [(PUT, item_key(rng.randrange(99)), b"late")])
        node.world.replicas[rng.randrange(3)].state = rng.choice([UP, DEAD])
        assert await whole_feed(node, timelines, 7) == node.expected(timelines)
        await node.service.stop()

    virtual_time.run(main())


def test_a_feed_in_memory_costs_one_version_check_per_replica_and_no_data() -> None:
    async def main() -> None:
        node = FeedNode()
        timelines = [key_of(f"author {number}") for number in range(200)]
        for number, timeline in enumerate(timelines):
            for item in range(12):
                node.world.put(timeline, 1_000 * item + number)
        await node.feed(timelines, 20)
        node.messages.clear()
        first = found_in(await node.feed(timelines, 20), timelines)
        second = found_in(await node.feed(timelines, 20, *first[-1][0]), timelines)
        assert first + second == node.expected(timelines)[:40]
        assert not node.sent(Check) and len(node.messages) == 6, "each page asks two of three replicas per timeline"
        await node.service.stop()

    virtual_time.run(main())


def test_a_feed_reads_nothing_below_its_end() -> None:
    async def main() -> None:
        node = FeedNode()
        timelines = [key_of(f"author {number}") for number in range(30)]
        for timeline in timelines:
            for item in range(6):
                node.world.put(timeline, WINDOW + item)
            node.world.sink_on_all(timeline, WINDOW, block_rows=100)
        node.world.put(timelines[7], 5 * WINDOW)
        after = timestamp_floor(4 * WINDOW), b""
        part = await node.feed(timelines, 1_000, after=after)
        assert found_in(part, timelines) == node.expected(timelines)[:1] and not part.more
        assert not node.sent(BlockRead)
        node.messages.clear()
        assert await node.feed(timelines, 1_000, after=after) == part
        assert not node.sent(Check) and not node.sent(BlockRead), "asking again costs only the checks of versions"
        assert await whole_feed(node, timelines, 1_000) == node.expected(timelines)
        assert node.sent(BlockRead)
        await node.service.stop()

    virtual_time.run(main())


def test_blocks_are_read_only_for_timelines_that_may_reach_into_the_page() -> None:
    async def main() -> None:
        node = FeedNode()
        timelines = [key_of(f"author {number}") for number in range(60)]
        for number, timeline in enumerate(timelines):
            for item in range(6):
                node.world.put(timeline, (number % 5 + 1) * WINDOW + item)
            node.world.sink_on_all(timeline, (number % 5 + 1) * WINDOW, block_rows=100)
        page = found_in(await node.feed(timelines, 10), timelines)
        assert page == node.expected(timelines)[:10]
        read = len(node.sent(BlockRead)) + sum(len(query.blocks) for query in node.sent(AskNewestRows))
        assert 2 <= read <= 20, f"{read} blocks were read: 12 timelines have items in the newest window"
        node.messages.clear()
        fresh = key_of("fresh")
        for item in range(10):
            node.world.put(fresh, 500 + item)
        assert len(found_in(await node.feed([*timelines, fresh], 10), [*timelines, fresh])) == 10
        assert not node.sent(BlockRead)
        await node.service.stop()

    virtual_time.run(main())


def test_large_items_shorten_a_page_but_none_is_left_out() -> None:
    async def main() -> None:
        node = FeedNode(budget_bytes=64 << 20)
        timelines = [key_of(name) for name in ("a", "b", "c")]
        for number in range(12):
            node.world.put(timelines[number % 3], number, bytes(900_000))
        part = await node.feed(timelines, 10)
        assert 1 <= len(part.items) < 10 and part.more
        assert await whole_feed(node, timelines, 10) == node.expected(timelines)
        await node.service.stop()

    virtual_time.run(main())


def test_a_timeline_that_cannot_be_read_is_reported_beside_the_others() -> None:
    async def main() -> None:
        node = FeedNode(groups=2)
        routing = node.service._routing
        owners = [key_of(f"author {number}") for number in range(20)]
        groups = routing.storage_groups(owners)
        assert set(groups) == {0, 1}
        for number, timeline in enumerate(owners):
            node.world.put(timeline, number)
        asked = [*owners, b"no timeline"]
        part = await node.feed(asked, 50)
        assert dict(zip(unpack_u32(part.failed), part.outcomes, strict=True)) == {
            **{index: MISPLACED for index, group in enumerate(groups) if group},
            20: INVALID,
        }
        assert sorted(unpack_u32(part.places)) == [index for index, group in enumerate(groups) if not group]
        for message in (
            ReadFeed(1, owners, b"", b"", 0, 100),
            ReadFeed(1, owners, b"", b"", 10_001, 100),
            ReadFeed(1, owners, b"short", b"", 1, 100),
            ReadFeed(1, owners, b"", b"name", 1, 100),
            ReadFeed(1, owners, b"", b"", 1, 100, b"short"),
            ReadFeed(1, owners, b"", b"", 1, 100, b"", b"name"),
        ):
            with pytest.raises(InvalidRequest, match="malformed"):
                await node.service.handle(message)
        with pytest.raises(TooLarge):
            await node.service.handle(ReadFeed(1, owners * 501, timestamp_floor(1), b"", 1, 100))
        await node.service.stop()

    virtual_time.run(main())


def test_the_memory_of_one_feed_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "_MAX_HELD_BYTES", 5_000)

    async def main() -> None:
        node = FeedNode(budget_bytes=0)
        timelines = [key_of(f"author {number}") for number in range(20)]
        for number, timeline in enumerate(timelines):
            node.world.put(timeline, number, bytes(1_000))
        part = await node.feed(timelines, 50)
        assert 5 <= len(part.items) <= 6 and len(part.items) + len(part.failed) // 4 == 20
        assert set(part.outcomes) == {UNAVAILABLE}, "the client asks for these again"
        await node.service.stop()

    virtual_time.run(main())
