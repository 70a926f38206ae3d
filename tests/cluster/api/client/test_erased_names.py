"""Who still gets the name of an erased owner, also if it was erased twice at once. Times are virtual."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from clusters.many_groups import play
from msgspec.structs import replace
from timetier import Unavailable
from timetier.cluster.access.catalog import table_changes
from timetier.cluster.access.catalog.erasure_records import erased_timeline, find_records, record_erasure
from timetier.cluster.access.consumers.erasure_copies import copy_records
from timetier.cluster.model.timelines.erasures import ErasedOwner

pytestmark = pytest.mark.medium


async def follow(table, cursor=None):
    """Return the owners that are listed up to now, the cursor, and whether there was a restart."""
    owners, restart, more = set(), False, True
    while more:
        changed, cursor, more, restarts = await table.changes(cursor)
        owners |= {one.owner for one in changed}
        restart |= restarts
    return owners, cursor, restart


@pytest.mark.parametrize(("way", "groups"), [("direct", 1), ("direct", 2), ("http", 2)])
def test_only_cursors_from_before_an_erasure_get_the_name(tmp_path, way, groups):
    async def steps(cluster):
        await cluster.run(copy_records(cluster.store.view))
        async with cluster.gateway() as (_, remote):
            store = remote if way == "http" else cluster.store
            table = store.table("t")
            await table.put_many([(owner, 1, b"x") for owner in ("ann", "bob", "deleted", "stays")])
            await table.delete_timeline("deleted")
            await store.erase_owner("ann")
            owners, between, _ = await follow(table)
            assert owners == {"bob", "deleted", "stays"}
            await store.erase_owner("bob")
            assert (await follow(table, between))[0] == {"bob"}
            owners, after, _ = await follow(table)
            assert owners == {"deleted", "stays"}
            assert [one.owner for one in (await table.owners()).owners] == ["stays"]

            await table.put("ann", 1, b"back")
            assert (await follow(table, after))[0] == {"ann"}
            await table.delete_timeline("ann")
            assert (await follow(table, after))[0] == {"ann"}
            await store.erase_owner("ann")
            assert (await follow(table, after))[0] == {"ann"}
            assert (await follow(table))[0] == {"deleted", "stays"}

    play(tmp_path, steps, storage_groups=groups)


def test_a_restart_names_the_owners_that_were_erased_since_the_first_page(tmp_path):
    async def steps(cluster):
        await cluster.table.put_many([(owner, 1, b"x") for owner in ("ann", "bob", "stays")])
        await cluster.store.erase_owner("ann")
        _, cursor, _ = await follow(cluster.table)
        await cluster.store.erase_owner("bob")
        cursor = due_to_restart(cluster, cursor)
        owners, cursor, restart = await follow(cluster.table, cursor)
        assert (owners, restart) == ({"bob", "stays"}, True)
        assert (await follow(cluster.table, due_to_restart(cluster, cursor)))[0] == {"bob", "stays"}
        # The records of another cluster have other versions, and release 0.8 kept none.
        for other in ({"cluster": "lost"}, {"erasures": 0}):
            assert (await follow(cluster.table, due_to_restart(cluster, cursor, **other)))[0] == {"ann", "bob", "stays"}

    def due_to_restart(cluster, text, /, **fields):
        """Return the cursor as if it had missed the end of a move."""
        cursor = table_changes._decoded(text, b"t", cluster.store.view)
        return table_changes._encoded(replace(cursor, placed=cursor.placed + 1, **fields))

    play(tmp_path, steps, storage_groups=1)


def test_a_cursor_goes_on_without_the_group_of_the_records_but_none_begins(tmp_path):
    async def steps(cluster):
        (down,) = [one for one in cluster.groups_of(erased_timeline(cluster.store.view)) if "storage" in one]
        (erased, written, *_), _ = cluster.split([f"o{number}" for number in range(20)], down)
        await cluster.table.put(erased, 1, b"x")
        await cluster.store.erase_owner(erased)
        await cluster.run(copy_records(cluster.store.view))
        _, cursor, _ = await follow(cluster.table)
        with cluster.down(down, "gone"):
            await cluster.table.put(written, 1, b"x")
            assert (await cluster.table.changes(cursor)).changed == [(written, 1)]
            with pytest.raises(Unavailable, match=down):
                await cluster.table.changes()

    play(tmp_path, steps, storage_groups=2)


def test_a_record_that_is_ahead_of_its_timeline_hides_no_write_and_is_replaced(tmp_path):
    async def steps(cluster):
        view = cluster.store.view
        for owner in ("ann", "bob"):
            await cluster.run(record_erasure(view, "t", owner.encode(), ErasedOwner(3, [])))  # as from a survivor
        for owner in ("ann", "ann", "ann", "bob"):
            await cluster.table.append(owner, b"x")
        assert (await follow(cluster.table))[0] == {"ann", "bob"}
        await cluster.store.erase_owner("bob")
        assert (await follow(cluster.table))[0] == {"ann"}

    play(tmp_path, steps, storage_groups=1)


@pytest.mark.parametrize("has_copies", [False, True])
def test_two_erasures_at_once_act_as_one(tmp_path, has_copies):
    owners, chance = [f"o{number}" for number in range(60)], Random(0)

    def delayed(handle):
        async def later(message):
            await asyncio.sleep(chance.random() * 0.002)
            return await handle(message)

        return later

    async def steps(cluster):
        await cluster.table.put_many([(owner, 1, b"x") for owner in [*owners, "stays"]])
        await cluster.run(copy_records(cluster.store.view))
        for name, node in cluster.nodes.items():
            cluster.network.register(name, delayed(node.handle))
        stores = cluster.connect(), cluster.connect()
        await asyncio.gather(*[store.erase_owner(owner) for owner in owners for store in stores])
        view, raw = cluster.store.view, [owner.encode() for owner in owners]
        await cluster.run(record_erasure(view, "t", raw[0], ErasedOwner(2, [])))  # the earlier one, very late
        assert await cluster.run(find_records(view, "t", raw)) == dict.fromkeys(raw, ErasedOwner(3, [], has_id=True))
        assert (await follow(cluster.table))[0] == {"stays"}
        async with cluster.table.consume("later", drain=True, timeout_s=600) as consumer:
            async for work in consumer:
                assert work.owner == "stays"
                await work.done()

    play(tmp_path, steps, storage_groups=1 + has_copies)
