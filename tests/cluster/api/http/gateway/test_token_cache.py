"""When the token cache refreshes and expires. Time is virtual, and reads of the tokens can be slow or fail."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from support import virtual_time
from timetier.cluster.api.http.gateway import token_cache
from timetier.cluster.api.http.gateway.derived_tokens import sign
from timetier.cluster.api.http.gateway.rights import VERBS, DerivedRights, Rights
from timetier.cluster.api.http.gateway.token_cache import MIN_READ_INTERVAL_S, TokenCache
from timetier.cluster.api.http.gateway.tokens import digest_of
from timetier.cluster.errors import Unauthorized, Unavailable

PROMISED_S = 5.0


def now() -> float:
    return asyncio.get_running_loop().time()


def token_of(number: int) -> str:
    return f"tt_{number:043}"


class World:
    """A read returns the state at its start, `read_s` later."""

    def __init__(self) -> None:
        self.token_cache = TokenCache(cast("Any", None), now)
        self.tokens: dict[int, Rights] = {}
        self.version = self.reads = self.loads = 0
        self.read_s = 0.002
        self.is_down = False

    def create(self, number: int, expires: float | None = None) -> str:
        token = token_of(number)
        self.tokens[number] = Rights(name="a", tables=("t",), verbs=VERBS, expires=expires, digest=digest_of(token))
        self.version += 1
        return token

    def revoke(self, number: int) -> None:
        del self.tokens[number]
        self.version += 1

    async def read_version(self, _: object) -> int:
        self.reads += 1
        version = self.version
        await asyncio.sleep(self.read_s)
        if self.is_down:
            raise Unavailable("storage-0-1 is silent")
        return version

    async def read_tokens(self, _: object) -> tuple[int, list[Rights]]:
        self.loads += 1
        return self.version, list(self.tokens.values())


Play = Callable[[Callable[[World], Awaitable[None]]], None]


@pytest.fixture
def play(monkeypatch: pytest.MonkeyPatch) -> Play:
    async def in_world(steps: Callable[[World], Awaitable[None]]) -> None:
        world = World()
        monkeypatch.setattr(token_cache, "read_version", world.read_version)
        monkeypatch.setattr(token_cache, "read_tokens", world.read_tokens)
        monkeypatch.setattr(token_cache, "time", SimpleNamespace(time=now))
        await steps(world)
        await world.token_cache.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    return lambda steps: virtual_time.run(in_world(steps))


def test_a_token_in_use_never_waits_and_an_idle_gateway_reads_nothing(play: Play) -> None:
    async def steps(world: World) -> None:
        token, world.read_s = world.create(1), 0.5
        await world.token_cache.check(token)
        for _ in range(200):
            await asyncio.sleep(0.1)
            began = now()
            await world.token_cache.check(token)
            assert now() == began
        await asyncio.sleep(1)
        reads = world.reads
        await asyncio.sleep(100)
        assert world.reads == reads <= 22 and world.loads == 1

    play(steps)


def test_a_new_token_works_at_once_even_if_an_older_read_is_under_way(play: Play) -> None:
    async def steps(world: World) -> None:
        first, world.read_s = world.create(1), 0.5
        await world.token_cache.check(first)
        refused = asyncio.create_task(world.token_cache.check(token_of(2)))
        await asyncio.sleep(0.2)
        assert await world.token_cache.check(world.create(2)) == world.tokens[2]
        with pytest.raises(Unauthorized):
            await refused

    play(steps)


@pytest.mark.parametrize("read_s", [0.002, 1.5, 3.9, 4.5, 20.0])
@pytest.mark.parametrize("revoked_after_s", [0.001, 0.9, 1.4])
def test_revocation_counts_from_the_start_of_a_read_and_slowness_fails_nobody(
    play: Play, read_s: float, revoked_after_s: float
) -> None:
    async def steps(world: World) -> None:
        kept, gone = world.create(1), world.create(2)
        rights = await world.token_cache.check(gone)
        await asyncio.sleep(2)
        world.read_s = read_s
        await world.token_cache.check(gone)  # begins a read that will still have it
        await asyncio.sleep(revoked_after_s)
        world.revoke(2)
        await asyncio.sleep(PROMISED_S)
        asked = world.token_cache.check(gone), world.token_cache.revalidate(rights), world.token_cache.check(kept)
        found = await asyncio.gather(*asked, return_exceptions=True)
        assert [type(one) for one in found] == [Unauthorized, Unauthorized, Rights]

    play(steps)


def test_without_the_store_nobody_is_let_in_and_nobody_is_called_unauthorized(
    play: Play, caplog: pytest.LogCaptureFixture
) -> None:
    async def steps(world: World) -> None:
        token = world.create(1)
        rights = await world.token_cache.check(token)
        world.is_down = True
        await asyncio.sleep(PROMISED_S)
        for call in (
            world.token_cache.check(token),
            world.token_cache.check(token_of(9)),
            world.token_cache.revalidate(rights),
        ):
            with pytest.raises(Unavailable) as raised:
                await call
            assert raised.value.retry_after_s and "storage-0-1" not in raised.value.message
        world.is_down = False
        assert await world.token_cache.check(token) == rights

    play(steps)
    assert caplog.text.count("storage-0-1") == 1


def test_a_flood_of_unknown_tokens_costs_few_reads_and_holds_up_nobody(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_cache, "MAX_WAITING", 100)

    async def steps(world: World) -> None:
        good = world.create(0)
        await world.token_cache.check(good)
        for text in ("", "secret", good + "\n", "é" * 46, "\udcff"):
            with pytest.raises(Unauthorized):
                await world.token_cache.check(text)
        assert world.reads == 1
        flood = [asyncio.create_task(world.token_cache.check(token_of(1 + number))) for number in range(200)]
        await asyncio.sleep(0)
        flood[0].cancel()  # must not end the read that the others wait for
        began = now()
        await world.token_cache.check(good)
        assert now() == began
        found = Counter(map(type, await asyncio.gather(*flood[1:], return_exceptions=True)))
        assert found == {Unauthorized: 99, Unavailable: 100}
        assert world.reads == 2
        while now() < began + 1:
            with pytest.raises(Unauthorized):
                await world.token_cache.check(token_of(1))
        assert world.reads <= 3 + 1 / MIN_READ_INTERVAL_S and world.loads == 1 and len(world.token_cache._known) == 1

    play(steps)


def test_many_streams_learn_of_revocation_and_expiry_from_one_read_a_second(play: Play) -> None:
    async def steps(world: World) -> None:
        tokens = world.create(0), world.create(1), world.create(2, expires=30.0)
        rights = [await world.token_cache.check(token) for token in tokens]
        ended: list[int] = []
        cancels = [world.token_cache.on_invalidated(rights[at % 3], partial(ended.append, at)) for at in range(2_000)]
        cancels[1]()
        await asyncio.sleep(10)
        assert not ended and world.reads <= 12 and len(asyncio.all_tasks()) <= 3
        world.revoke(1)
        await asyncio.sleep(PROMISED_S)
        assert sorted(ended) == list(range(4, 2_000, 3))
        ended.clear()
        world.read_s = 60.0  # expiry needs no read
        await asyncio.sleep(30 + PROMISED_S - now())
        assert sorted(ended) == list(range(2, 2_000, 3))
        for cancel in cancels:
            cancel()
        await asyncio.sleep(100)
        assert len(asyncio.all_tasks()) == 1 and not world.token_cache._listeners
        with pytest.raises(Unauthorized):
            world.read_s = 0.002
            await world.token_cache.check(tokens[2])

    play(steps)


@pytest.mark.parametrize("read_s", [0.002, 3.9, 20.0])
def test_revocations_of_subjects_are_trusted_no_longer_than_tokens(
    play: Play, monkeypatch: pytest.MonkeyPatch, read_s: float
) -> None:
    stored: set[str] = set()
    copy: set[str] = set()

    async def catch_up() -> None:
        found = set(stored)
        await asyncio.sleep(read_s)
        if log.is_down:
            raise Unavailable("storage-1-1 is silent")
        copy.update(found)

    log = SimpleNamespace(catch_up=catch_up, has_revoked=lambda subject, _: subject in copy, is_down=False)
    monkeypatch.setattr(token_cache, "Revocations", lambda *_: log)
    monkeypatch.setattr(token_cache, "SubjectRates", lambda *_: None)

    async def steps(world: World) -> None:
        world.create(1)
        parent = world.tokens[1] = msgspec.structs.replace(world.tokens[1], signing_key=bytes(32))
        derived = partial(DerivedRights, name=parent.name, tables=("t",), verbs=VERBS, issued_at=0)
        ann, bo = (sign(derived(subject=subject), parent) for subject in ("ann", "bo"))
        ended: list[str] = []
        for token in (ann, bo):
            world.token_cache.on_invalidated(await world.token_cache.check(token), partial(ended.append, token))
        await asyncio.sleep(0.1)
        stored.add("ann")
        await asyncio.sleep(PROMISED_S)
        assert ended == [ann] or read_s > 1
        with pytest.raises(Unauthorized):
            await world.token_cache.check(ann)
        await world.token_cache.check(bo)
        log.is_down = True
        await asyncio.sleep(PROMISED_S)
        with pytest.raises(Unavailable):
            await world.token_cache.check(bo)
        assert ended == [ann] and world.loads == 1

    play(steps)
