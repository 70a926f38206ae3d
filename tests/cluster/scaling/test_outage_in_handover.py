"""A storage group goes down while a batch of buckets is sealed. Times are virtual."""

import asyncio
from contextlib import ExitStack, asynccontextmanager
from itertools import count, islice
from typing import Any

import pytest
from clusters.many_groups import play
from timetier import Unavailable
from timetier.cluster.config.defaults import CLIENT_TIMEOUT_S
from timetier.cluster.keys import bucket_of, timeline_key
from timetier.cluster.messages import ApplyRebalancing
from timetier.cluster.placement.rebalancing import Rebalancing, moving_buckets
from timetier.cluster.scaling.mover import Mover, MoveSettings, finish_steps, move_buckets
from timetier.cluster.scaling.placement_log import change, to_groups

pytestmark = pytest.mark.long

AT_ONCE_S = 0.1


def owners_in(buckets):
    names = (f"o{number}" for number in count())
    return (name for name in names if bucket_of(timeline_key(b"t", name.encode(), 256)) in buckets)


def first_moving(cluster, low):
    """Return the buckets that move when a group is added, each with the group that gives it."""
    static_map = cluster.store.view.routing.static_map
    return [(int(one), int(static_map.owners(low)[one])) for one in moving_buckets(static_map, low, low + 1)]


@asynccontextmanager
async def down_at_seal(cluster, group, *, moved=0, batch=1, mover_dies=False):
    """Add a storage group. `group` goes down when the batch after `moved` buckets is sealed, until the block ends."""
    low, view, is_down = cluster.topology.storage_groups, cluster.connect().view, asyncio.Event()

    async def publish(growth):
        cluster.change_topology(growth=growth)

    def seen(_, message):
        is_due = isinstance(message, ApplyRebalancing) and message.growth.sealed and message.growth.moved == moved
        if is_due and not is_down.is_set():
            outage.enter_context(cluster.down(f"storage group {group}"))
            is_down.set()
            if mover_dies:
                tasks[0].cancel()

    cluster.change_topology(storage_groups=low + 1, growth=Rebalancing(0, low, low + 1))
    await cluster.start()
    await cluster.run(change(view, to_groups(view.routing, low + 1)))
    cluster.seen = seen
    mover = Mover(view, MoveSettings(first_batch=batch, most_buckets=batch))
    tasks = [asyncio.create_task(move_buckets(mover, cluster.client, publish))]
    tasks += [asyncio.create_task(finish_steps(Mover(view), cluster.client, publish))] if mover_dies else []
    with ExitStack() as outage:
        await is_down.wait()
        await asyncio.sleep(1)
        yield
    await asyncio.sleep(1.5)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.parametrize("mover_dies", [False, True])
def test_a_third_group_keeps_no_bucket_sealed(tmp_path, mover_dies):
    async def steps(cluster):
        moving = first_moving(cluster, 2)
        moved = next(at for at in range(1, len(moving)) if (moving[at - 1][1], moving[at][1]) == (1, 0))
        owner, following = (next(owners_in({bucket})) for bucket, _ in moving[moved : moved + 2])
        await cluster.table.put(owner, 1, b"before")
        async with down_at_seal(cluster, 1, moved=moved, mover_dies=mover_dies):
            await cluster.table.put(owner, 2, b"meanwhile")
            assert await cluster.table.count(owner) == 2
            await asyncio.sleep(5)
            assert cluster.topology.growth.moved == moved + 1, "the move waits, with nothing sealed"
            replicas = [cluster.storage[name]._life.replica for name in ("storage-0-0", "storage-2-0")]
            assert not any(replica.handover.is_sealed for replica in replicas)
        await cluster.table.put(following, 1, b"after")

    play(tmp_path, steps, storage_groups=2)


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("moved", [0, 8])
def test_calls_for_a_sealed_bucket_fail_at_once_and_name_its_new_group(tmp_path, replicas, moved):
    async def steps(cluster):
        table, moving = cluster.table, [bucket for bucket, _ in first_moving(cluster, 1)]
        sealed, staying = next(owners_in(moving[moved : moved + 8])), next(owners_in(set(range(256)) - set(moving)))
        async with down_at_seal(cluster, 1, moved=moved, batch=8):
            took_s, error = await cluster.timed(table.timeline(sealed))
            assert took_s >= CLIENT_TIMEOUT_S and error.group == "storage group 1"
            for call in (table.timeline, table.count, lambda owner: table.put(owner, 1, b"x")) * 2:
                took_s, error = await cluster.timed(call(sealed))
                assert isinstance(error, Unavailable) and took_s < AT_ONCE_S
                assert error.group == "storage group 1" and "storage group 1 is down" in error.message
                took_s, result = await cluster.timed(call(staying))
                assert not isinstance(result, Exception) and took_s < AT_ONCE_S
                await asyncio.sleep(5)
            assert (await table.feed([sealed, staying], partial=True)).missing == [sealed]
        assert await table.put(sealed, 2, b"back") == 1

    play(tmp_path, steps, storage_groups=1, storage_replicas=replicas)


def test_calls_for_a_sealed_bucket_delay_no_other_owner_even_before_they_time_out(tmp_path):
    async def steps(cluster):
        table, moving = cluster.table, [bucket for bucket, _ in first_moving(cluster, 1)]
        sealed, staying = owners_in(moving[:8]), owners_in(set(range(256)) - set(moving))
        async with down_at_seal(cluster, 1, batch=8):
            doomed, others = list[Any](), list[Any]()
            for pair in islice(zip(sealed, staying, strict=True), 30):
                for calls, owner in zip((doomed, others), pair, strict=True):
                    calls += map(
                        asyncio.create_task, map(cluster.timed, [table.put(owner, 1, b"x"), table.get(owner, 1)])
                    )
                await asyncio.sleep(0.5)
            assert all(
                took_s < AT_ONCE_S and not isinstance(one, Exception) for took_s, one in await asyncio.gather(*others)
            )
            assert all(isinstance(error, Unavailable) for _, error in await asyncio.gather(*doomed))

    play(tmp_path, steps, storage_groups=1, storage_replicas=3)


def test_a_batch_that_waits_for_one_of_its_old_groups_names_that_one(tmp_path):
    async def steps(cluster):
        batch = first_moving(cluster, 2)[:8]
        assert {source for _, source in batch} == {0, 1}
        owner = next(owners_in({bucket for bucket, source in batch if not source}))
        async with down_at_seal(cluster, 1, batch=8):
            assert (await cluster.timed(cluster.table.put(owner, 1, b"x")))[1].group == "storage group 1"
            took_s, error = await cluster.timed(cluster.table.timeline(owner))
            assert took_s < AT_ONCE_S and error.group == "storage group 1"
        assert await cluster.table.put(owner, 1, b"back") == 1

    play(tmp_path, steps, storage_groups=2, storage_replicas=3)


def test_a_bucket_that_is_only_being_copied_needs_no_new_group(tmp_path):
    async def steps(cluster):
        await cluster.begin_move()
        routing = cluster.store.view.routing
        owner, lost = next(owners_in(routing.batch)), next(owners_in(set(routing.buckets_of_storage_group(1).tolist())))
        with cluster.down("storage group 1"):
            assert (await cluster.timed(cluster.table.timeline(lost)))[1].group == "storage group 1"
            await cluster.table.put(owner, 1, b"x")
            assert await cluster.table.count(owner) == 1

    play(tmp_path, steps, storage_groups=1)
