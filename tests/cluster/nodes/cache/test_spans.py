"""Spans of time: what a cache node returns between two bounds, from either end."""

from __future__ import annotations

import random

import pytest
from fakes.cache_node import ModelNode
from fakes.client_model import PATIENT, FixedSource
from fakes.storage_model import DEAD, UP, WINDOW, key_of, topology
from support import virtual_time
from support.read_answers import keys_of, travelled
from timetier.cluster.access.requests.spans import TimelineSpan
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import item_key, timestamp_floor
from timetier.cluster.model.messages import DELETE, MISPLACED, OK, PUT, WIPE, Check, Message, ReadSpan, SpanPart

T = key_of("alice")


async def ask(
    node: ModelNode, after: bytes, before: bytes, limit: int, *, oldest: bool, counted: bool = False
) -> SpanPart:
    reply = await node.service.handle(ReadSpan(1, T, after, before, limit, oldest, counted, 2_000))
    assert isinstance(reply, SpanPart)
    return travelled(reply)


async def whole(node: ModelNode, after: bytes, before: bytes, limit: int, *, oldest: bool) -> list[bytes]:
    """Read a span part by part to its end; return the keys in that order."""
    found: list[bytes] = []
    for _ in range(1_000):
        part = await ask(node, after, before, limit, oldest=oldest)
        assert part.outcome == OK and part.count == len(part.items) <= limit
        found += keys_of(part.items if oldest else reversed(part.items))
        if not part.end:
            return found
        assert after < part.end and (not before or part.end < before), "each part goes on"
        after, before = (part.end, before) if oldest else (after, part.end)
    raise AssertionError("the span has no end")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(25))
def test_a_span_has_the_items_between_its_bounds_from_either_end(seed: int) -> None:
    async def main() -> None:
        rng = random.Random(seed)
        node = ModelNode(seed, budget_bytes=rng.choice([0, 3_000, 1 << 20]), page_items=rng.choice([1, 4, 64]))
        world = node.world
        world.log(T)
        for _ in range(rng.choice([0, 3, 60])):
            key = item_key(rng.randrange(6 * WINDOW), rng.choice([b"", b"", b"a"]))
            kind = WIPE if rng.random() < 0.02 else rng.choice([PUT, PUT, PUT, DELETE])
            world.write(T, [(kind, key if kind != WIPE else b"", b"v" * (kind == PUT))])
            if rng.random() < 0.1:
                world.sink_on_all(T, rng.randrange(6) * WINDOW, block_rows=rng.choice([2, 100]))
        if rng.random() < 0.2:
            world.horizon = rng.randrange(3 * WINDOW)
        for _ in range(12):
            low, high = sorted(rng.choices(range(-2, 6 * WINDOW + 2), k=2))
            after = rng.choice([b"", timestamp_floor(low), item_key(low) + b"\0"])
            before = rng.choice([b"", timestamp_floor(high + 1), item_key(high + 1, b"a")])
            expected = sorted(
                key for key in world.items(T, len(world.log(T))) if after <= key and (not before or key < before)
            )
            limit = rng.choice([1, 3, 10, 1_000])
            assert await whole(node, after, before, limit, oldest=True) == expected
            assert await whole(node, after, before, limit, oldest=False) == expected[::-1]
            part = await ask(node, after, before, 10_000, oldest=False, counted=True)
            assert part.count == len(expected) and not part.items and not part.end
            if rng.random() < 0.5:
                world.put(T, rng.randrange(6 * WINDOW))
            world.replicas[seed % 3].state = rng.choice([UP, DEAD])
        await node.service.stop()

    virtual_time.run(main())


def test_reading_the_oldest_items_does_not_read_the_others() -> None:
    async def main() -> None:
        node = ModelNode(budget_bytes=0, page_items=1)
        for number in range(500):
            node.world.put(T, number)
        assert len((await ask(node, b"", b"", 5, oldest=True)).items) == 5
        assert len((await ask(node, timestamp_floor(495), b"", 100, oldest=False)).items) == 5
        assert all(max(message.limits) and message.stops for message in node.sent(Check)[1:])
        await node.service.stop()

    virtual_time.run(main())


def test_malformed_and_foreign_spans_are_refused() -> None:
    async def main() -> None:
        node = ModelNode(groups=2)
        foreign = next(
            key for number in range(99) if node.service._routing.storage_groups([key := key_of(f"owner {number}")])[0]
        )
        reply = await node.service.handle(ReadSpan(1, foreign, b"", b"", 5, True, False, 100))
        assert isinstance(reply, SpanPart) and reply.outcome == MISPLACED
        floor = timestamp_floor(5)
        for after, before, limit in (
            (b"", b"", 0),
            (b"", b"", 10_001),
            (b"x", b"", 1),
            (b"", b"x", 1),
            (floor, floor, 1),
        ):
            with pytest.raises(InvalidRequest, match="malformed"):
                await node.service.handle(ReadSpan(1, T, after, before, limit, True, False, 100))
        await node.service.stop()

    virtual_time.run(main())


def test_a_page_ends_where_items_expire_between_its_parts() -> None:
    async def main() -> None:
        node = ModelNode(budget_bytes=0)
        for start in (0, WINDOW, 2 * WINDOW):
            node.world.put(T, start)
            node.world.sink_on_all(T, start)

        async def expire_after_first_part(message: Message) -> Message | None:
            if isinstance(message, ReadSpan) and message.after:
                node.world.horizon = WINDOW + 1
            return await node.service.handle(message)

        node.network.register("cache-0-0", expire_after_first_part)
        async with AsyncStore(node.network.transport("user"), topology(), FixedSource(), settings=PATIENT) as store:
            page = await store.read_span(TimelineSpan(T, b"", b"", oldest=True), 10)
        assert [item.timestamp for item in page.items] == [0] and page.next is not None

    virtual_time.run(main())
