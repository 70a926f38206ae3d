"""A mover that ends itself for lack of work loses no order, whenever that comes. In virtual time, without Ray."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from support.virtual_time import run
from timetier import InvalidRequest, Unavailable
from timetier.actors.control import scale, scale_cold
from timetier.actors.lifecycle import idle_exit
from timetier.actors.scaling import block_mover
from timetier.actors.scaling import bucket_mover as mover
from timetier.actors.scaling.block_mover import BlockMover
from timetier.actors.scaling.bucket_mover import IDLE_S, BucketMover


class World:
    """What a mover sees of a cluster in which nothing moves. `kills`: how often it has asked Ray to end it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.kills = 0
        self.looks = 0
        self.view = self.transport = None
        self.config = SimpleNamespace(data_dir="")
        ray = SimpleNamespace(kill=self._kill, get_runtime_context=lambda: SimpleNamespace(current_actor=None))
        for module in (mover, block_mover):
            monkeypatch.setattr(module, "ray", ray)
            monkeypatch.setattr(module, "become_session_leader", lambda: None)
            monkeypatch.setattr(module, "connect_async", self._connect)
        monkeypatch.setattr("os.nice", lambda by: None)
        monkeypatch.setattr("asyncio.to_thread", lambda *removal: asyncio.sleep(1))
        monkeypatch.setattr(mover, "Mover", lambda view: None)
        monkeypatch.setattr(mover, "move_buckets", lambda *_: asyncio.sleep(0))
        monkeypatch.setattr(mover, "change", lambda *_: None)
        monkeypatch.setattr(mover, "drive", self._refuse_slowly)

    def _kill(self, actor: None, no_restart: bool) -> None:
        self.kills += 1

    async def _connect(self, namespace: str) -> World:
        return self

    async def _refuse_slowly(self, *_: Any) -> None:
        await asyncio.sleep(3 * IDLE_S)
        raise InvalidRequest("nothing is changing")

    async def router_topology(self) -> Any:
        self.looks += 1
        return SimpleNamespace(cold_rebalancing=None)

    async def __aenter__(self) -> World:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


@contextlib.asynccontextmanager
async def bucket_mover(world: World) -> AsyncIterator[BucketMover]:
    """A mover that is about to end, and that must do so after the block."""
    actor = BucketMover("shop")
    await asyncio.sleep(IDLE_S)
    yield actor
    assert world.kills == 0
    await asyncio.sleep(10 * IDLE_S)
    assert world.kills == 1


def test_a_mover_stays_while_it_carries_out_an_order(world: World) -> None:
    async def main() -> None:
        async with bucket_mover(world) as actor:
            with pytest.raises(InvalidRequest):
                await actor.order("pause")

    run(main())


def test_a_mover_stays_for_an_announced_order_but_not_for_ever(world: World) -> None:
    async def main() -> None:
        async with bucket_mover(world) as actor:
            assert await actor.expect("ticket", 5 * IDLE_S)
            await asyncio.sleep(4 * IDLE_S)

    run(main())


def test_a_mover_that_has_decided_to_end_takes_no_order(world: World) -> None:
    async def main() -> None:
        async with bucket_mover(world) as actor:
            pass
        assert not await actor.expect("ticket", 60)
        with pytest.raises(Unavailable, match="is ending"):
            await actor.order("pause")

    run(main())


def test_a_block_mover_looks_again_if_a_change_begins_while_it_clears_up(world: World) -> None:
    async def main() -> None:
        actor = BlockMover("shop")
        await asyncio.sleep(0.5)
        assert (world.looks, world.kills) == (1, 0)
        is_taken = await actor.wake()
        await asyncio.sleep(10)
        assert (world.looks, world.kills, is_taken) == (2, 1, True)
        assert not await actor.wake()

    run(main())


def test_an_order_goes_to_the_mover_that_follows_one_that_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[str, str]] = []

    def ask(actor: str, method: str, *_: Any, **__: Any) -> Any:
        calls.append((actor, method))
        if actor == "dead":
            raise Unavailable("it was killed")
        return {} if method == "order" else actor == "new"

    actors = iter(["ending", "dead", "new"] * 2)
    for module in (scale, scale_cold, idle_exit):
        monkeypatch.setattr(module, "call_actor", ask)
    for module in (scale, scale_cold):
        monkeypatch.setattr(module, "running_router", lambda *_: "router")
    monkeypatch.setattr(scale, "start_bucket_mover", lambda namespace: next(actors))
    monkeypatch.setattr(scale_cold, "start_block_mover", lambda namespace: next(actors))
    monkeypatch.setattr(scale_cold, "cold_rebalancing_status", lambda namespace: {})
    scale.order_bucket_mover("shop", "roll back")
    assert calls == [("ending", "expect"), ("dead", "expect"), ("new", "expect"), ("new", "order")]
    calls.clear()
    scale_cold.order_block_mover("shop", "resume")
    assert calls == [("router", "change_cold"), ("ending", "wake"), ("dead", "wake"), ("new", "wake")]
