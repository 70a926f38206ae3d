"""When a reader asks an object store itself, and when it leaves that to the cold nodes."""

from __future__ import annotations

import asyncio

from fakes.memory_objects import MemoryObjects
from support import virtual_time
from timetier.cluster.access.datasets.direct_reads import REST_S, TRIAL_WAIT_S, DirectReads
from timetier.cluster.access.datasets.live_blocks import ranges_of
from timetier.cluster.model.placement.cold_placement import ObjectPrefix

PREFIX = ObjectPrefix("s3://bucket/prefix")


def reader() -> tuple[MemoryObjects, DirectReads]:
    objects = MemoryObjects()
    objects.objects["key"] = b"0123456789"
    return objects, DirectReads(PREFIX, lambda *_: objects)


async def many(direct: DirectReads) -> list[bytes | None]:
    return await asyncio.gather(*[direct.get("key", at, 1) for at in range(4)])


def test_a_store_that_refuses_gets_one_request_a_minute() -> None:
    async def body() -> None:
        objects, direct = reader()
        objects.trouble = "denied"
        for minute in (1, 2):
            for _ in range(5):
                assert await many(direct) == [None] * 4
            assert objects.count("get") == minute
            await asyncio.sleep(REST_S + 1)
        objects.trouble = None
        assert await many(direct) == [b"0", b"1", b"2", b"3"]
        assert objects.count("get") == 2 + 4, "the trial is no extra request"

    virtual_time.run(body())


def test_readers_wait_once_and_briefly_for_a_slow_store_and_use_it_when_it_has_answered() -> None:
    async def body() -> None:
        objects, direct = reader()
        objects.delay_s = 20.0
        now = asyncio.get_running_loop().time
        began_s = now()
        for _ in range(5):
            assert await many(direct) == [None] * 4
        assert now() - began_s < 1.5 * TRIAL_WAIT_S and objects.count("get") == 1
        await asyncio.sleep(objects.delay_s)
        assert await many(direct) == [b"0", b"1", b"2", b"3"]

    virtual_time.run(body())


def test_a_store_that_fails_later_or_lacks_the_object_is_left_alone_too() -> None:
    async def body() -> None:
        objects, direct = reader()
        assert await direct.get("key", 2, 3) == b"234"
        assert await direct.get("another", 0, 1) is None
        assert await many(direct) == [None] * 4 and objects.count("get") == 2

    virtual_time.run(body())


def test_ranges_span_small_gaps_and_are_bounded() -> None:
    def ranges(*places: tuple[int, int]) -> list[list[int]]:
        return list(ranges_of([(*place, at) for at, place in enumerate(places)], 100))

    assert ranges() == []
    assert ranges((60, 40), (0, 10), (100, 1)) == [[1, 0], [2]]
    assert ranges((0, 10), (61, 10)) == [[0], [1]]
    assert ranges((0, 10), (10, 500), (510, 10)) == [[0], [1], [2]]
