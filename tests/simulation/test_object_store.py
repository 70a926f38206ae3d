"""The simulated object store has the faults that it claims, and campaigns meet it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.object_stores.store import STORE_REASON, NoSuchKey, ObjectStore

from .biased_plans import OBJECT_PLANS, TABLE_PLANS
from .campaign import with_special_plans
from .environment.loop import Boot, SimLoop
from .environment.object_store import RELIABLE, SimObjectStore, StoreConditions
from .plan import make_plan
from .runner import run_plan
from .trace import Trace

KEY = "group-0/a.arrow"


def play(
    conditions: StoreConditions, steps: Callable[[SimObjectStore, ObjectStore], Coroutine[Any, Any, None]]
) -> None:
    loop = SimLoop(lambda _, error: pytest.fail(repr(error)))  # type: ignore[abstract]
    store, boot = SimObjectStore(loop, Random(1), Trace(loop.time)), Boot("node", lambda: 0.0)
    store.conditions = conditions
    task = loop.spawn(boot, steps(store, store.client("cluster", boot, "s3://b/p")))
    assert loop.run(task.done, 1_000.0)
    task.result()


@pytest.mark.parametrize(
    ("conditions", "at_once", "in_the_end"),
    [
        (StoreConditions(refused=1.0), False, False),
        (StoreConditions(unanswered=1.0), True, True),
        (StoreConditions(late=1.0, late_s=5.0), False, True),
    ],
    ids=["refused", "unanswered", "late"],
)
def test_a_put_that_fails_takes_effect_never_at_once_or_later(
    conditions: StoreConditions, at_once: bool, in_the_end: bool
) -> None:
    async def steps(store: SimObjectStore, client: ObjectStore) -> None:
        with pytest.raises(Unavailable) as raised:
            await client.put(KEY, b"data")
        assert raised.value.fields["reason"] == STORE_REASON
        assert bool(store.objects) == at_once
        await asyncio.sleep(5.0)
        assert bool(store.objects) == in_the_end

    play(conditions, steps)


def test_a_listing_may_be_stale_but_a_get_is_not() -> None:
    async def steps(store: SimObjectStore, client: ObjectStore) -> None:
        await client.put(KEY, b"data")
        assert await client.list("group-0") == []
        assert await client.get(KEY, 1, 2) == (b"at", 4)
        await asyncio.sleep(100.0)
        await client.remove(KEY)
        assert [one.name for one in await client.list("group-0")] == ["a.arrow"]
        with pytest.raises(NoSuchKey):
            await client.get(KEY)
        store.conditions = RELIABLE
        assert await client.list("group-0") == []

    play(StoreConditions(stale_s=100.0), steps)


def test_a_campaign_keeps_its_general_runs_and_adds_each_kind_of_plan_with_an_object_store() -> None:
    seeds = range(5 * max(len(TABLE_PLANS), len(OBJECT_PLANS)))
    runs = list(with_special_plans(iter(seeds)))
    assert [seed for plans, seed in runs if not plans] == list(seeds)
    assert [plans for plans, _ in runs if plans in OBJECT_PLANS][: len(OBJECT_PLANS)] == list(OBJECT_PLANS)
    assert {plans for plans, _ in runs} > set(TABLE_PLANS)
    assert not any(make_plan(seed, 1).shape.has_objects for seed in range(25))


@pytest.mark.long
def test_a_seed_with_two_clusters_is_one_run() -> None:
    first, second = (run_plan(OBJECT_PLANS["owners"](3)) for _ in range(2))
    assert first.digest == second.digest
    assert first.counters["twins"] == 1 and first.counters["objects puts"] > 10
