"""A drop with an idempotency key deletes nothing that was written after it was answered."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from clusters.clocked_cluster import HEARD_S, ClockedCluster, play
from clusters.storage_cluster import DAY_US
from timetier.cluster.access.catalog.drop_record import AlreadyAnswered, DropRecord, drops_timeline
from timetier.cluster.access.catalog.table_drop import drop_table
from timetier.cluster.access.requests.keyed_writes import IdempotencyKey
from timetier.cluster.access.requests.spans import TimelineSpan, read_span
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.infra.scripting.effects import Call, Script
from timetier.cluster.model.messages import WIPE, Write, unpack_i64


async def attempt(cluster: ClockedCluster, key: str, before_step: Callable[[Any], Awaitable[None]]) -> None:
    """Drop the table step by step."""

    def step(effect: Any) -> Script[Any]:
        return (yield effect)

    view, result = cluster.store.view, None
    script = drop_table(view, "t", lambda *_: None, DropRecord(view, b"t", IdempotencyKey(key)))
    with suppress(StopIteration, AlreadyAnswered):
        while True:
            effect = script.send(result)
            await before_step(effect)
            result = await cluster.run(step(effect))


def wipes_a_version(effect: Any) -> bool:
    messages = [call.message for call in (effect if isinstance(effect, list) else ()) if isinstance(call, Call)]
    return any(isinstance(one, Write) and WIPE in one.kinds and unpack_i64(one.if_version) != [-1] for one in messages)


@pytest.mark.medium
def test_an_attempt_of_a_drop_that_is_overtaken_at_any_step_spares_later_writes(tmp_path: Path) -> None:
    async def overtake(cluster: ClockedCluster, at: int) -> bool:
        key, numbers = f"key {at}", itertools.count()

        async def before_step(effect: Any) -> None:
            if (number := next(numbers)) == at:
                await cluster.table.delete_timeline("alice")  # so the other attempt has nothing to wipe there
                await asyncio.sleep(1)
                await cluster.store.drop_table("t", idempotency_key=key)
                await cluster.table.append("alice", b"new")
            elif number < at and wipes_a_version(effect):
                await cluster.table.append("alice", b"meanwhile")

        await cluster.table.append("alice", b"old")
        await attempt(cluster, key, before_step)
        was_overtaken = next(numbers) > at
        assert await cluster.values("alice") == ([b"new"] if was_overtaken else [])
        return was_overtaken

    async def steps(cluster: ClockedCluster) -> None:
        at = 0
        while await overtake(cluster, at):
            at += 1
        assert at > 5

    play(tmp_path, steps)


def test_attempts_at_the_same_time_get_one_answer(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.append_many([(owner, b"old") for owner in "abcde"])
        answers = await asyncio.gather(*[cluster.store.drop_table("t", idempotency_key="k") for _ in range(4)])
        assert len(set(answers)) == 1
        assert not (await cluster.table.owners()).owners

    play(tmp_path, steps)


def test_keys_expire_and_later_drops_remove_their_answers(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        for key in "abc":
            await cluster.store.drop_table("t", idempotency_key=key)
        await cluster.table.append("alice", b"new")
        assert (await cluster.store.drop_table("t", idempotency_key="a")).timelines == 0
        cluster.passed_us += 2 * DAY_US
        await asyncio.sleep(HEARD_S)
        assert (await cluster.store.drop_table("t", idempotency_key="a")).timelines == 1
        span = TimelineSpan(drops_timeline(cluster.topology.buckets), b"", b"")
        assert len((await cluster.run(read_span(cluster.store.view, span, 10, 5.0))).items) == 1
        with pytest.raises(InvalidRequest, match="idempotency_key"):
            await cluster.store.drop_table("t", idempotency_key="")

    play(tmp_path, steps)
