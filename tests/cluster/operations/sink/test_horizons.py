"""Expiry holds for a whole table: also under owners whose bucket had nothing old when the sink ran."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US, POLICY, ThreeTiers
from fakes.cold_model import BUCKETS, TABLE
from fakes.sink_world import SinkWorld, with_world
from support import virtual_time
from timetier import Expired, WriteManyError
from timetier.cluster.model.blocks.link import horizon_key
from timetier.cluster.model.keys import system_timeline
from timetier.cluster.model.messages import PUT, Message, Versions
from timetier.cluster.model.placement.topology import TablePolicy

HORIZON = POLICY.expired_before(NOW_US)
OWNERS = [f"owner-{number}" for number in range(40)]


def kept_for(seconds: int) -> TablePolicy:
    return TablePolicy(per_second=1, cold_after=100, window=50, retention=seconds)


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]]) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 300))


def horizons(world: SinkWorld) -> set[int]:
    return {world.storage.horizon(bucket, TABLE) for bucket in range(BUCKETS)}


def test_an_item_with_an_expired_timestamp_is_taken_under_no_owner(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await table.put_many([(OWNERS[0], HORIZON - DAY_US, b"expires"), (OWNERS[1], NOW_US, b"young")])
        await tiers.sink(HORIZON)
        with pytest.raises(WriteManyError) as refused:
            await table.put_many([(owner, HORIZON - 1, b"expired") for owner in OWNERS])
        assert set(map(type, refused.value.results)) == {Expired}
        await table.put(OWNERS[2], HORIZON, b"just in time")
        assert await table.get_many([(owner, HORIZON - 1) for owner in OWNERS]) == [None] * len(OWNERS)
        assert [await table.count(owner) for owner in OWNERS] == [0, 1, 1] + [0] * (len(OWNERS) - 3)
        assert [item.value for item in (await table.feed(OWNERS)).items] == [b"young", b"just in time"]
        assert {one.owner for one in (await table.owners()).owners} == set(OWNERS[1:3])
        assert [(one.owners, one.items) for one in await tiers.store.tables()] == [(2, 2)]

    run(tmp_path, body)


def test_a_cluster_without_items_stays_empty_for_a_restore(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.sink(HORIZON)
        replicas = [node._life_cycle.replica for node in tiers.storage.services.values()]
        assert all(one is not None and one.restores.is_empty() for one in replicas)

    run(tmp_path, body)


def test_all_buckets_take_each_step_and_runs_between_steps_cost_nothing_more(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(1, 30, step=10)
        assert (await world.run(policy=kept_for(1_000), now_us=1_120_000_000)).errors == []
        assert horizons(world) == {120}
        await world.run(policy=kept_for(1_000), now_us=1_121_000_000)
        plain = await world.run(policy=kept_for(0), now_us=1_125_000_000)
        idle = await world.run(policy=kept_for(1_000), now_us=1_125_000_000)
        assert idle.calls <= plain.calls + 2 + 3, "those about the one bucket with links, and the replicas' clocks"
        assert horizons(world) == {120}
        await world.run(policy=kept_for(1_000), now_us=1_130_000_000)
        assert horizons(world) == {130}
        await world.run(policy=kept_for(1_100), now_us=1_150_000_000)
        assert horizons(world) == {130}

    with_world(tmp_path, body)


def test_a_horizon_that_is_written_meanwhile_does_not_fall(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(1, 1, step=10)
        await world.run(policy=kept_for(1_000), now_us=1_120_000_000)
        system = world.storage.stored(system_timeline(BUCKETS - 1))
        answer = world.storage.answer

        def overtaken(*arguments: Any) -> Message:
            found = answer(*arguments)
            if isinstance(found, Versions) and len(found.chosen) == 8 * BUCKETS and 900 not in horizons(world):
                system.apply(bytes((PUT,)), [horizon_key(TABLE)], [(900).to_bytes(8, "little")], 1)
            return found

        monkeypatch.setattr(world.storage, "answer", overtaken)
        assert (await world.run(policy=kept_for(1_000), now_us=1_200_000_000)).errors == []
        assert horizons(world) == {200, 900}

    with_world(tmp_path, body)
