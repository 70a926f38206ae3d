"""Concurrent reads with bounds, from the oldest end, or of a count share messages, and return what each would alone."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.sync_tiers import OpenTiers, open_tiers
from support import virtual_time
from support.read_answers import travelled
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import INVALID, OK, Message, ReadSpan, ReadSpans, SpanParts, pack_u32

OWNERS = [f"owner-{number}" for number in range(64)]

Read = Callable[[Any, str], Awaitable[Any]]
READS: dict[str, Read] = {
    "after": lambda table, owner: table.timeline(owner, after=2),
    "between": lambda table, owner: table.timeline(owner, after=1, before=8, limit=3),
    "oldest": lambda table, owner: table.timeline(owner, oldest_first=True, limit=4),
    "count": lambda table, owner: table.count(owner, after=4),
}


def count_messages(tiers: OpenTiers) -> Counter[type]:
    """Return a counter of the messages that reach the cache node from now on."""
    sent: Counter[type] = Counter()

    async def handle(message: Message) -> Message | None:
        sent[type(message)] += 1
        return await tiers.cache.handle(message)

    tiers.network.register("cache-0-0", handle)
    return sent


@pytest.mark.parametrize("is_cached", [True, False])
def test_64_calls_take_two_messages(tmp_path: Path, is_cached: bool) -> None:
    async def main() -> None:
        async with open_tiers(tmp_path) as tiers:
            table = tiers.client.table("t")
            await table.put_many([(owner, at, owner.encode()) for owner in OWNERS for at in range(10)])
            if is_cached:
                await table.timelines(OWNERS)
            sent = count_messages(tiers)
            for read in READS.values():
                sent.clear()
                together = await asyncio.gather(*[read(table, owner) for owner in OWNERS])
                assert sent[ReadSpan] + sent[ReadSpans] == 2
                assert together[::9] == [await read(table, owner) for owner in OWNERS[::9]]
            assert together == [5] * len(OWNERS)

    virtual_time.run(main())


def test_a_page_or_count_of_large_values_is_as_whole_in_a_batch_as_alone(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_tiers(tmp_path) as tiers:
            table = tiers.client.table("t")
            await table.put_many([("large", at, bytes(200_000)) for at in range(5)])
            owners = [*OWNERS, "large"]
            *_, page = await asyncio.gather(*[table.timeline(owner, after=0) for owner in owners])
            assert [item.timestamp for item in page.items] == [4, 3, 2, 1] and page.next is None
            assert await asyncio.gather(*map(table.count, owners)) == [0] * len(OWNERS) + [5]

    virtual_time.run(main())


def test_a_malformed_span_does_not_fail_the_others(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_tiers(tmp_path) as tiers:
            await tiers.client.table("t").put("a", 1, b"v")
            timelines = [timeline_key(b"t", b"a", tiers.client.buckets)] * 3
            flags = bytes(3)
            message = ReadSpans(1, timelines, [b"x", b"", b""], [b""] * 3, pack_u32([1, 0, 1]), flags, flags, 5_000)
            answer = await tiers.cache.handle(message)
            assert isinstance(answer, SpanParts)
            parts = travelled(answer).parts
            assert [(part.outcome, len(part.items)) for part in parts] == [(INVALID, 0), (INVALID, 0), (OK, 1)]

    virtual_time.run(main())
