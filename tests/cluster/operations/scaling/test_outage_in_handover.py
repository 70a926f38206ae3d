"""A storage group goes down while a batch of buckets is sealed. Times are virtual."""

import asyncio
import shutil
from contextlib import ExitStack, asynccontextmanager
from itertools import count, islice
from typing import Any

import pytest
from clusters.many_groups import FAULTS, play
from timetier import Unavailable
from timetier.cluster.model.config.defaults import CLIENT_TIMEOUT_S
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.messages import ApplyRebalancing
from timetier.cluster.model.placement.rebalancing import Rebalancing, moving_buckets
from timetier.cluster.operations.scaling.mover import Mover, MoveSettings, finish_steps, move_buckets
from timetier.cluster.operations.scaling.placement_log import change, to_groups, turned_back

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
async def down_at_seal(cluster, group, *, moved=0, batch=1, mover_dies=False, added=1, fault="silent"):
    """Add storage groups. `group` goes down when the batch after `moved` buckets is sealed, until the block ends."""
    low, view, is_down = cluster.topology.storage_groups, cluster.connect().view, asyncio.Event()

    async def publish(rebalancing):
        cluster.change_topology(rebalancing=rebalancing)

    def seen(_, message):
        is_due = (
            isinstance(message, ApplyRebalancing) and message.rebalancing.sealed and message.rebalancing.moved == moved
        )
        if is_due and not is_down.is_set():
            outage.enter_context(cluster.down(f"storage group {group}", fault))
            is_down.set()
            if mover_dies:
                tasks[0].cancel()

    cluster.change_topology(storage_groups=low + added, rebalancing=Rebalancing(0, low, low + added))
    await cluster.start()
    await cluster.run(change(view, to_groups(view.routing, low + added)))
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
            assert cluster.topology.rebalancing.moved == moved + 1, "the move waits, with nothing sealed"
            replicas = [cluster.storage[name]._life_cycle.replica for name in ("storage-0-0", "storage-2-0")]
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


async def owners_by_pair(cluster, added=1):
    """Write to an owner in each of the first eight buckets that leave two groups. Return them by old and new group."""
    static_map, found = cluster.store.view.routing.static_map, dict[tuple[int, int], list[str]]()
    for bucket in moving_buckets(static_map, 2, 2 + added)[:8].tolist():
        pair = int(static_map.owners(2)[bucket]), int(static_map.owners(2 + added)[bucket])
        found.setdefault(pair, []).append(owner := next(owners_in({bucket})))
        await cluster.table.put(owner, 1, b"before")
    return found


@pytest.mark.parametrize(
    ("group", "fault", "mover_dies"),
    [
        (1, "silent", True),
        (3, "silent", False),
        *(pytest.param(1, fault, False, marks=pytest.mark.full) for fault in FAULTS),
        pytest.param(3, "gone", True, marks=pytest.mark.full),
    ],
)
def test_each_bucket_of_a_batch_needs_only_its_own_two_groups(tmp_path, group, fault, mover_dies):
    async def steps(cluster):
        table, pairs = cluster.table, await owners_by_pair(cluster, added=2)
        stuck = [owner for pair, owners in pairs.items() if group in pair for owner in owners]
        free = [owner for pair, owners in pairs.items() if group not in pair for owner in owners]
        assert stuck and free
        async with down_at_seal(cluster, group, batch=8, added=2, fault=fault, mover_dies=mover_dies):
            await table.put_many([(owner, 2, b"meanwhile") for owner in free])
            doomed = [asyncio.create_task(cluster.timed(table.put(owner, 3, b"x"))) for owner in stuck * 5]
            for owner in free:
                await asyncio.sleep(0.5)
                took_s, version = await cluster.timed(table.put(owner, 3, b"x"))
                assert version == 3 and took_s < AT_ONCE_S
            assert {error.group for _, error in await asyncio.gather(*doomed)} == {f"storage group {group}"}
            for owner in stuck:
                took_s, error = await cluster.timed(table.timeline(owner))
                assert took_s < AT_ONCE_S and error.group == f"storage group {group}"
            assert cluster.store.view.read_outages.down == {group}
            assert cluster.topology.rebalancing.moved == 8, "no further batch is sealed"
        for owner in stuck:
            assert (await table.get(owner, 1)).value == b"before"

    play(tmp_path, steps, storage_groups=2, storage_replicas=3)


def test_a_new_group_that_lacks_buckets_still_tells_its_other_changes(tmp_path):
    async def steps(cluster):
        table, pairs = cluster.table, await owners_by_pair(cluster)
        cursor = None

        async def changed():
            nonlocal cursor
            owners = set[str]()
            for _ in range(20):
                page = await table.changes(cursor)
                owners, cursor = owners | {one.owner for one in page.changed}, page.cursor
                if not page.more:
                    return owners
            raise AssertionError("there is more for ever")

        await changed()
        await table.put(late := pairs[1, 2][0], 2, b"untold")
        async with down_at_seal(cluster, 1, batch=8):
            assert (await cluster.timed(table.timeline(late)))[1].group == "storage group 1"
            cursor = (await table.changes(cursor)).cursor  # with a position in the new group's journal
            await table.put(owner := pairs[0, 2][0], 2, b"meanwhile")
            page = await table.changes(cursor)
            assert (owner, 2) in page.changed and page.more
            cursor = page.cursor
            with pytest.raises(Unavailable, match="storage group 1 is down"):
                await changed()
        assert late in await changed()

    play(tmp_path, steps, storage_groups=2)


def test_no_replica_rejoins_from_peers_that_have_yet_to_copy_a_bucket(tmp_path):
    async def steps(cluster):
        owner = (await owners_by_pair(cluster))[1, 2][0]
        async with down_at_seal(cluster, 1, batch=8):
            await asyncio.sleep(3)
            await cluster.stop_nodes(name := "storage-2-0")
            shutil.rmtree(cluster.folder / name)
            options = {"clock": cluster.now, "flush_in_place_s": 1.0}
            node = await cluster.start_storage_node(name, may_format=False, may_learn=True, **options)
            await asyncio.sleep(20)
            assert node.status()["state"] != "voting", "it would vouch that these buckets are empty"
        await cluster.ready()
        assert await cluster.table.count(owner) == 1

    play(tmp_path, steps, storage_groups=2, storage_replicas=3)


def test_a_move_is_rolled_back_while_a_new_group_lacks_buckets(tmp_path):
    async def steps(cluster):
        pairs, view = await owners_by_pair(cluster), cluster.store.view

        async def publish(rebalancing):
            cluster.change_topology(rebalancing=rebalancing)

        async with down_at_seal(cluster, 1, batch=8):
            await cluster.table.put(pairs[0, 2][0], 1, b"meanwhile")
            await publish(await cluster.run(change(view, turned_back)))
        last = await move_buckets(Mover(view), cluster.client, publish)
        assert last is not None and last.done
        assert [await cluster.table.count(owner) for owners in pairs.values() for owner in owners] == [1] * 8
        assert (await cluster.table.get(pairs[0, 2][0], 1)).value == b"meanwhile"

    play(tmp_path, steps, storage_groups=2, storage_replicas=3)


def test_a_bucket_that_is_only_being_copied_needs_no_new_group(tmp_path):
    async def steps(cluster):
        await cluster.begin_move()
        routing = cluster.store.view.routing
        owner, lost = (
            next(owners_in({first_moving(cluster, 1)[cluster.topology.rebalancing.moved][0]})),
            next(owners_in(set(routing.buckets_of_storage_group(1).tolist()))),
        )
        with cluster.down("storage group 1"):
            assert (await cluster.timed(cluster.table.timeline(lost)))[1].group == "storage group 1"
            await cluster.table.put(owner, 1, b"x")
            assert await cluster.table.count(owner) == 1

    play(tmp_path, steps, storage_groups=1)
