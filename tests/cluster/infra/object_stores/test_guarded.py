"""Requests to an object store are counted and bounded, whatever it does."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from fakes.memory_objects import MemoryObjects
from support.virtual_time import run
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.object_stores.guarded import MAX_GET_BYTES, MAX_REQUESTS, SLOW_S, GuardedStore
from timetier.cluster.infra.object_stores.store import Trouble, store_error


def now() -> float:
    return asyncio.get_running_loop().time()


def guarded() -> tuple[MemoryObjects, GuardedStore]:
    inner = MemoryObjects()
    inner.objects["a"] = b"0123456789"
    return inner, GuardedStore(inner, Counters(), now)


def test_requests_and_bytes_are_counted_by_kind() -> None:
    inner, store = guarded()

    async def check() -> None:
        await store.put("b", b"abc")
        await store.get("a", 1, 4)
        await store.get("b")
        await store.list("")
        await store.remove("b")

    run(check())
    requests = {"get": 2, "put": 1, "list": 1, "remove": 1}
    figures = {"read_bytes": 7, "written_bytes": 3, "failures": 0}
    assert store.status() == {"state": "ok", "reason": "", "requests": requests, **figures}
    assert len(inner.asked) == 5


@pytest.mark.parametrize("fails", [False, True])
def test_a_get_that_hangs_or_fails_is_hedged_once(fails: bool) -> None:
    inner, store = guarded()

    async def spoil_first(kind: str, key: str) -> None:
        if len(inner.asked) == 1:
            if fails:
                raise store_error("away", "reset")
            await asyncio.sleep(1_000)

    async def check() -> None:
        assert (await store.get("a", 0, 2)).data == b"01"
        assert now() < 1 and len(inner.asked) == 2
        await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == 1

    inner.before = spoil_first
    run(check())


def test_a_slow_store_gets_few_repetitions_and_no_refusals() -> None:
    inner, store = guarded()
    inner.delay_s = SLOW_S + 1

    async def check() -> None:
        for _ in range(2):
            found = await asyncio.gather(*(store.get("a", 0, 1) for _ in range(100)))
            assert found == [(b"0", 10)] * 100
        assert 200 < len(inner.asked) <= 230 and store.status()["state"] == "slow"
        inner.delay_s = 0.0
        await store.check()
        assert store.trouble is None

    run(check())


@pytest.mark.parametrize("trouble", ["credentials", "throttled", "away"])
def test_an_outage_costs_few_requests_and_ends_by_itself(trouble: Trouble) -> None:
    inner, store = guarded()
    inner.trouble = trouble

    async def check() -> None:
        for number in range(300):
            with pytest.raises(Unavailable, match=trouble):
                await store.get(f"key-{number}")
            await asyncio.sleep(0.5)
        assert len(inner.asked) < 40 and store.status()["state"] == trouble
        inner.trouble = None
        await asyncio.sleep(10)
        await store.check()
        assert store.trouble is None and (await store.get("a")).size == 10
        asked = len(inner.asked)
        await store.check()
        assert len(inner.asked) == asked

    run(check())


def test_one_forbidden_object_or_kind_does_not_stop_the_others() -> None:
    inner, store = guarded()

    async def forbid(kind: str, key: str) -> None:
        if kind == "put" or key == "archived":
            raise store_error("denied", "denied")

    async def check() -> None:
        for number in range(20):
            with suppress(Unavailable):
                await store.put(f"key-{number}", b"")
            with suppress(Unavailable):
                await store.get("archived")
        assert len(inner.asked) == 10
        assert (await store.get("a")).size == 10 and store.status()["state"] == "denied"
        await asyncio.sleep(31)
        await store.check()
        assert store.trouble is None

    inner.before = forbid
    run(check())


def test_what_exceeds_the_limits_is_refused_at_once() -> None:
    inner, store = guarded()
    inner.delay_s = 0.1

    async def check() -> None:
        large = asyncio.create_task(store.get("a", 0, MAX_GET_BYTES))
        small = [asyncio.create_task(store.get("a", 0, 1)) for _ in range(MAX_REQUESTS - 1)]
        await asyncio.sleep(0.01)
        for length in (1, 1 << 20):
            with pytest.raises(Unavailable, match="overloaded"):
                await store.get("a", 0, length)
        assert now() < 0.1
        await asyncio.gather(large, store.put("b", b""), *small)
        assert (await store.get("a", 0, MAX_GET_BYTES)).size == 10 and store.trouble is None

    run(check())
