"""How a cache node fetches the excerpts of feeds: what feeds share, its cost in memory, and when it does without."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest
from fakes.cache_node import ModelNode
from fakes.storage_model import key_of
from support import virtual_time
from support.read_answers import travelled
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import (
    MAX_EXCERPTS,
    AskExcerpts,
    Check,
    Excerpts,
    FeedPart,
    Message,
    ReadFeed,
    unpack_u32,
)
from timetier.cluster.nodes.cache.excerpt_fetches import MAX_FETCHES

OWNERS = [key_of(f"author {number}") for number in range(60)]


class Node(ModelNode):
    """Owner n has items at n, 100 + n and 200 + n. Responses with excerpts wait while `may_answer` is clear."""

    def __init__(self, owners: list[bytes] = OWNERS, value: bytes = b"v", **options: Any) -> None:
        super().__init__(**options)
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        for number, owner in enumerate(owners):
            for timestamp in (number, 100 + number, 200 + number):
                self.world.put(owner, timestamp, value)
        for replica in self.world.replicas:
            self.network.register(replica.name, self._holding(self.network._handlers[replica.name]))

    def _holding(self, handle: Any) -> Any:
        async def hold(message: Message) -> Message:
            answer: Message = await handle(message)
            if isinstance(answer, Excerpts):
                await self.may_answer.wait()
            return answer

        return hold

    async def times(self, owners: list[bytes] = OWNERS, limit: int = 3, before: bytes = b"") -> list[int]:
        part = await self.service.handle(ReadFeed(1, owners, before, b"", limit, 10_000))
        assert isinstance(part, FeedPart) and not part.failed
        return [item.timestamp for item in travelled(part).items]

    async def begin(self, owners: list[bytes] = OWNERS, **options: Any) -> asyncio.Task[list[int]]:
        """Start a feed whose excerpts are held."""
        self.may_answer.clear()
        task = asyncio.create_task(self.times(owners, **options))
        await asyncio.sleep(0.001)
        return task

    def fetched(self) -> list[bytes]:
        return sorted(timeline for request in self.sent(AskExcerpts) for timeline in request.timelines)

    def gauge(self, name: str) -> float:
        return self.service.status()["counters"][name]


def test_a_first_feed_takes_one_request_to_each_replica_although_their_horizon_hashes_differ() -> None:
    async def main() -> None:
        node = Node()
        assert len({node.world._horizon_hash(replica) for replica in node.world.replicas}) == 3
        assert await node.times() == [259, 258, 257]
        assert len(node.sent(AskExcerpts)) == 3 and not node.sent(Check)
        assert (node.gauge("hits"), node.gauge("misses")) == (0, len(OWNERS))
        await node.service.stop()

    virtual_time.run(main())


def test_concurrent_feeds_share_fetches_and_each_sees_the_writes_before_it() -> None:
    async def main() -> None:
        node = Node()
        first = await node.begin(OWNERS[:40])
        node.world.put(OWNERS[30], 999)
        later = [await node.begin(OWNERS[20:]) for _ in range(5)]
        node.may_answer.set()
        assert (await first)[-1] in (237, 238)
        assert await asyncio.gather(*later) == [[999, 259, 258]] * 5
        assert node.fetched() == sorted(OWNERS)
        node.messages.clear()
        further = [await node.begin(before=item_key(150)) for _ in range(5)]
        node.may_answer.set()
        assert await asyncio.gather(*further) == [[149, 148, 147]] * 5
        assert len(node.fetched()) == len(set(node.fetched())) > 0
        assert node.gauge("answer_bytes") == node.gauge("queue") == 0
        await node.service.stop()

    virtual_time.run(main())


def test_fetches_are_bounded_in_number_and_in_size() -> None:
    async def main() -> None:
        node = Node()
        feeds = [await node.begin([owner], limit=1) for owner in OWNERS]
        assert len(node.fetched()) == MAX_FETCHES and node.gauge("queue") == len(OWNERS)
        node.may_answer.set()
        assert await asyncio.gather(*feeds) == [[200 + number] for number in range(len(OWNERS))]
        many = [key_of(f"other {number}") for number in range(MAX_EXCERPTS + 1)]
        for owner in many:
            node.world.log(owner)
        assert await node.times([*many, OWNERS[0]]) == [200, 100, 0]
        assert max(len(one.timelines) + len(one.others) for one in node.sent(AskExcerpts)) == MAX_EXCERPTS
        assert not node.sent(Check)
        await node.service.stop()

    virtual_time.run(main())


def test_excerpts_count_towards_the_limits_of_the_node() -> None:
    async def main() -> None:
        node = Node(value=bytes(10_000), max_queued_bytes=3 << 20, max_queued_requests=100)
        first = await node.begin(OWNERS[:30])
        assert 0 < node.gauge("answer_bytes") <= 3 << 19
        assert await node.times(OWNERS[30:]) == [259, 258, 257], "by strong reads, since a second fetch does not fit"
        assert node.fetched() == sorted(OWNERS[:30]) and node.sent(Check)
        with pytest.raises(Unavailable, match="overloaded"):
            await node.times(OWNERS + OWNERS[:11])
        for replica in node.world.replicas:
            node.network.hold("cache", replica.name)
        node.may_answer.set()
        await asyncio.sleep(0.001)
        held = node.network._held
        node.network.heal()
        node.network._held = {link: [] for link in held}
        await asyncio.sleep(0.001)
        assert 30_000 < node.gauge("answer_bytes") < 200_000, "its pieces, while the feed waits for the proof"
        node.network.heal()
        assert await first == [229, 228, 227]
        assert node.gauge("answer_bytes") == 0
        await node.service.stop()

    virtual_time.run(main())


@pytest.mark.parametrize("fault", ["cut", "hold"])
def test_a_replica_that_fails_delays_only_the_first_feed(fault: str) -> None:
    async def main() -> None:
        node, now = Node(), asyncio.get_running_loop().time
        getattr(node.network, fault)("cache", "storage-0-1")
        assert await node.times(OWNERS[:30]) == [229, 228, 227]
        node.messages.clear()
        began = now()
        assert await node.times(OWNERS[30:]) == [259, 258, 257]
        assert len(node.sent(AskExcerpts)) == 2 and not node.sent(Check) and now() - began < 0.01
        await node.service.stop()

    virtual_time.run(main())


def test_a_replica_that_takes_too_long_for_its_excerpts_leaves_time_for_strong_reads() -> None:
    async def main() -> None:
        node = Node()
        node.may_answer.clear()
        part = await node.service.handle(ReadFeed(1, OWNERS, b"", b"", 1, 1_000))
        assert isinstance(part, FeedPart) and not part.failed and travelled(part).items[0].timestamp == 259
        await node.service.stop()

    virtual_time.run(main())


def test_a_feed_that_gets_no_excerpts_does_not_fill_the_cache_with_long_pages() -> None:
    async def main() -> None:
        node = Node(page_items=128)
        node.may_answer.clear()
        assert await node.times() == [259, 258, 257]
        assert {limit for check in node.sent(Check) for limit in unpack_u32(check.limits)} == {3}
        await node.service.stop()

    virtual_time.run(main())


@pytest.mark.parametrize("column", ["chosen", "horizons", "lows", "places", "counts", "keys", "versions"])
def test_a_malformed_response_is_a_miss(column: str) -> None:
    async def main() -> None:
        node = Node()
        world: Any = node.world
        whole = world._excerpts

        def cut(*arguments: Any) -> Excerpts:
            answer: Excerpts = whole(*arguments)
            return msgspec.structs.replace(answer, **{column: getattr(answer, column)[:-1]})

        world._excerpts = cut
        assert await node.times() == [259, 258, 257]
        assert node.gauge("bad_answers") == 3
        await node.service.stop()

    virtual_time.run(main())


def test_a_node_that_stops_fails_the_feeds_that_wait_for_excerpts() -> None:
    async def main() -> None:
        node = Node()
        feeds = [await node.begin([owner]) for owner in OWNERS[: MAX_FETCHES + 2]]
        await node.service.stop()
        for feed in feeds:
            with pytest.raises(Unavailable, match="is stopping"):
                await feed
        assert node.gauge("answer_bytes") == node.gauge("queue") == 0

    virtual_time.run(main())
