"""An erasure holds for consumers although a replica or a worker is cut off."""

import asyncio
from random import Random

import pytest
from clusters.clocked_cluster import play
from clusters.storage_cluster import DAY_US
from timetier.cluster.access.catalog.erasure_records import erased_timeline, record_erasure
from timetier.cluster.access.consumers.erased_owners import without_erased
from timetier.cluster.access.consumers.group_calls import OwnerChanges, Renewal
from timetier.cluster.access.consumers.group_erasure import await_recalls, recall_work
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.access.requests.spans import TimelineSpan, count_span
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.timelines.erasures import ErasedOwner

pytestmark = pytest.mark.medium
LEASE_S = 5.0


def run(cluster, script):
    return drive(script, cluster.store.transport)


def store_of_worker(cluster):
    return AsyncStore(cluster.network.transport("worker"), cluster.topology, cluster, random=Random(2))


async def erase(cluster, owner):
    """Do what `timetier erase --no-purge` does. Return for how many virtual seconds it has waited for workers."""
    view, version = cluster.store.view, await cluster.table.delete_timeline(owner)
    recalls = await run(cluster, recall_work(view, owner.encode(), {"t": version}))
    began_s = view.now()
    await run(cluster, await_recalls(view, recalls))
    return view.now() - began_s


async def drained(table, group):
    found: dict[str, list[bytes]] = {}
    async with table.consume(group, drain=True, timeout_s=600) as consumer:
        async for work in consumer:
            found.setdefault(work.owner, []).extend(change.value for change in work.changes if change.kind == "put")
            await work.done()
    return found


def count(cluster, timeline):
    return run(cluster, count_span(cluster.store.view, TimelineSpan(timeline, b"", b""), 60))


@pytest.mark.parametrize("later", [[], [b"back"]])
def test_a_replica_that_has_missed_an_erasure_serves_no_erased_value(tmp_path, later):
    async def main(cluster):
        async with store_of_worker(cluster) as store:
            await drained(cluster.table, "old")
            await cluster.table.append("ann", b"secret")
            lagging, *others = store.view.routing.storage_order(timeline_key(b"t", b"ann", store.buckets))
            for name in (*others, "user"):
                cluster.network.cut(lagging, name)
            await erase(cluster, "ann")
            for value in later:
                await cluster.table.append("ann", value)
            assert await drained(store.table("t"), "old") == {"ann": later}
            assert await drained(cluster.table, "new") == ({"ann": later} if later else {})

    play(tmp_path, main)


@pytest.mark.parametrize("version", [1, 2, 3])
def test_a_record_hides_no_item_whose_version_was_used_again_after_a_restore(tmp_path, version):
    async def main(cluster):
        await run(cluster, record_erasure(cluster.store.view, "t", b"ann", ErasedOwner(version, [])))
        await cluster.table.append_many([("ann", b"1")] * 1_000)  # a full batch
        await cluster.table.append("ann", b"2")
        assert await drained(cluster.table, "g") == {"ann": [b"1"] * 1_000 + [b"2"]}

    play(tmp_path, main)


@pytest.mark.parametrize("steps", ["reset", "reset reset", "remove", "remove create", "drop"])
def test_erase_outwaits_a_cut_off_worker_whose_group_has_ended_and_only_once(tmp_path, steps):
    async def main(cluster):
        async with store_of_worker(cluster) as store:
            await cluster.table.append_many([("ann", b"secret"), ("bob", b"secret")])
            group = Group(cluster.store.view, "t", "g")
            actions = {
                "reset": lambda: run(cluster, group.reset("now")),
                "remove": lambda: run(cluster, group.remove()),
                "create": lambda: drained(cluster.table, "g"),
                "drop": lambda: cluster.store.drop_table("t"),
            }
            async with store.table("t").consume("g", takeover_s=2 * LEASE_S, timeout_s=1) as consumer:
                other = "ann" if (await anext(consumer)).owner == "bob" else "bob"
                for name in cluster.nodes:
                    cluster.network.cut("worker", name)
                for step in steps.split():
                    await actions[step]()
                waited_s = await erase(cluster, other)
                with pytest.raises(TimeoutError):
                    await anext(consumer)
                assert waited_s >= LEASE_S and await erase(cluster, other) == 0
                cluster.network.heal()

    play(tmp_path, main)


def test_erase_does_not_outwait_a_worker_that_has_followed_a_reset(tmp_path):
    async def main(cluster):
        async with cluster.table.consume("g", takeover_s=2 * LEASE_S):
            await run(cluster, Group(cluster.store.view, "t", "g").reset("all"))
            assert await erase(cluster, "ann") < LEASE_S

    play(tmp_path, main)


def test_the_leases_of_ended_groups_do_not_pile_up_without_erasures(tmp_path):
    async def main(cluster):
        group, kept = Group(cluster.store.view, "t", "g"), []
        await drained(cluster.table, "g")
        for days in (0, 0, 2):
            cluster.passed_us += days * DAY_US
            await run(cluster, group.renew(Renewal("silent")))
            await run(cluster, group.reset("all"))
            kept.append(await count(cluster, timeline_key(b"_timetier", b"leases", cluster.store.buckets)))
        assert kept == [1, 2, 1]

    play(tmp_path, main)


def test_an_erased_owner_has_one_record_without_which_new_groups_would_get_its_name(tmp_path):
    async def main(cluster):
        for _ in range(2):
            await cluster.table.append_many([("ann", b"secret"), ("bob", b"plain")])
            await erase(cluster, "ann")
        await cluster.table.delete_timeline("bob")
        assert await count(cluster, erased_timeline(cluster.store.view)) == 1
        assert await drained(cluster.table, "new") == {"bob": []}

    play(tmp_path, main)


@pytest.mark.parametrize("erased", [1, 120])
def test_a_read_of_many_owners_finds_the_records_of_its_table_whether_they_are_few_or_many(tmp_path, erased):
    async def main(cluster):
        view, owners = cluster.store.view, [b"%d" % number for number in range(150)]
        records = [("t", one) for one in owners[:erased]] + [(table, owners[-1]) for table in ("t-", "t0")]
        await asyncio.gather(*[run(cluster, record_erasure(view, *one, ErasedOwner(2, []))) for one in records])
        emptied = [OwnerChanges(owner, 0, 2, [], missed_deletions=True) for owner in owners]
        checked = await run(cluster, without_erased(view, "t", "g", emptied))
        assert [one.owner for one in checked if one.is_work] == owners[erased:]

    play(tmp_path, main)
