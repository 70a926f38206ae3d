"""A watch that the log does not reach gets the newer items if they are all that it has missed, and else a restart."""

import asyncio
from dataclasses import replace
from itertools import groupby
from operator import attrgetter

import pytest
from clusters.clocked_cluster import play
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US
from timetier import Batch
from timetier.cluster.api.client.consumers import backlogs
from timetier.cluster.api.client.watches import subscriptions
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages.deletion_summary import DeletionSummary

pytestmark = pytest.mark.medium
OLD = NOW_US - 100 * DAY_US
KEPT = 4  # entries of a log


def cores(cluster):
    return [node._life_cycle.replica.core for node in cluster.storage.values()]


def stored(cluster, owner):
    return [core.timelines.of(timeline_key(b"t", owner.encode(), cluster.topology.buckets)) for core in cores(cluster)]


def shorten_logs(cluster):
    for core in cores(cluster):
        core.settings = replace(core.settings, log_keep_entries=KEPT, request_id_entries=KEPT)


async def outrun_log(cluster, owner):
    """Append until no log has any of the entries so far."""
    version = (await cluster.table.timeline(owner)).version
    for _ in range(3 * KEPT):
        await cluster.table.append(owner, b"later")
    await asyncio.sleep(1)
    assert all(timeline.floor >= version for timeline in stored(cluster, owner))


async def until_current(cluster, owner, changes):
    version, found = (await cluster.table.timeline(owner)).version, []
    while changes.marks[owner] != cluster.table.mark(version):
        found.append(await anext(changes))
    return found


async def resumed(cluster, owner, after, **options):
    async with cluster.table.watch(owner, after=after, timeout_s=60, **options) as changes:
        return await until_current(cluster, owner, changes)


@pytest.mark.parametrize("has_sunk", [False, True])
def test_it_gets_what_a_watch_that_kept_up_has_got(tmp_path, monkeypatch, has_sunk):
    monkeypatch.setattr(backlogs, "BATCH_CHANGES", 4)

    async def main(cluster):
        table = cluster.table
        shorten_logs(cluster)
        await table.put_many([("ann", OLD + at, b"old") for at in range(5)])
        await table.put("ann", OLD + 1, b"replaced before the mark")
        mark = table.mark(await table.put("ann", OLD + 2, b"so is this"))
        async with table.watch("ann", after=mark) as changes:
            await table.put("ann", OLD - 9, b"late")
            await table.put("ann", OLD + 3, b"replaces an item that the watcher has")
            await table.put_many([("ann", OLD + 10 + at, b"batch") for at in range(7)])
            await table.put_many([("ann", OLD - 5 + at, b"earlier batch") for at in range(2)])
            await table.put("ann", OLD + 20, bytes(1_100_000))
            await outrun_log(cluster, "ann")
            live = await until_current(cluster, "ann", changes)
        assert len(live) == 12 + 3 * KEPT
        if has_sunk:
            await cluster.sink(NOW_US + DAY_US)
            await cluster.quiesce()
        assert await resumed(cluster, "ann", mark) == live
        monkeypatch.setattr(subscriptions, "BUFFER_ENTRIES", 2)
        assert await resumed(cluster, "ann", live[1].version) == live[2:]

    play(tmp_path, main)


def test_batches_of_appends_that_share_an_instant_are_no_replacements(tmp_path):
    async def main(cluster):
        shorten_logs(cluster)
        for number in range(3):
            await cluster.table.append_many([("ann", b"%d" % at) for at in (2 * number, 2 * number + 1)])
        await outrun_log(cluster, "ann")
        found = await resumed(cluster, "ann", 1)
        assert [change.value for change in found] == [b"2", b"3", b"4", b"5"] + [b"later"] * 3 * KEPT
        assert len(list(groupby(found, attrgetter("timestamp")))) <= 2

    play(tmp_path, main, per_second=1, cold_after=30 * 86_400, window=30 * 86_400)


def test_writes_that_have_changed_nothing_are_passed_over(tmp_path, monkeypatch):
    monkeypatch.setattr(backlogs, "BATCH_CHANGES", 1)

    async def main(cluster):
        shorten_logs(cluster)
        await cluster.table.put_many([("ann", OLD + at, b"batch") for at in (0, 1)])
        await cluster.table.delete_range("ann", keep_last=9, idempotency_key="too few")
        await cluster.table.put_many([("ann", OLD + at, b"batch") for at in (2, 3)])
        assert await cluster.table.pop("ann", OLD - 1, idempotency_key="absent") is None
        assert (await cluster.table.timeline("ann")).version == 4
        await outrun_log(cluster, "ann")
        assert [change.value for change in await resumed(cluster, "ann", 0)] == [b"batch"] * 4 + [b"later"] * 3 * KEPT

    play(tmp_path, main, replicas=1)


@pytest.mark.parametrize("count", [1, 2])
def test_a_deletion_that_the_watch_has_had_does_not_matter_when_the_whole_timeline_has_sunk(tmp_path, count):
    async def main(cluster):
        table = cluster.table
        await table.put("ann", OLD, b"deleted")
        after = await table.delete("ann", OLD)
        await table.put_many([("ann", OLD + 1 + at, b"missed") for at in range(count)])
        await cluster.sink(NOW_US + DAY_US)
        for _ in range(2):
            cluster.passed_us += DAY_US
            await asyncio.sleep(3)
        assert all(timeline.log_low > timeline.chosen for timeline in stored(cluster, "ann"))
        assert [change.value for change in await resumed(cluster, "ann", after)] == [b"missed"] * count

    play(tmp_path, main, replicas=1)


def test_whatever_the_items_do_not_show_leads_to_a_restart(tmp_path):
    async def main(cluster):
        table = cluster.table
        shorten_logs(cluster)
        ways = {
            "replaced": lambda owner: table.put(owner, OLD + 1, b"again"),
            "replaced in a batch": lambda owner: table.put(owner, OLD + 3, b"again"),
            "deleted": lambda owner: table.apply(owner, Batch().delete(OLD).put(OLD + 9, b"")),
            "range": lambda owner: table.append(owner, b"", keep_last=3),
            "cleared": table.delete_timeline,
        }
        for owner, lose in ways.items():
            for at in range(2):
                await table.put(owner, OLD + at, b"")
            await table.put_many([(owner, OLD + at, b"") for at in (2, 3)])
            await lose(owner)
            await outrun_log(cluster, owner)
            assert (await resumed(cluster, owner, 1))[0].kind == "restart", owner
            assert [change.value for change in await resumed(cluster, owner, 4)] == [b"later"] * 3 * KEPT, owner

    play(tmp_path, main)


def test_a_batch_that_loses_an_item_while_the_watch_catches_up_is_not_passed_off_as_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(backlogs, "BATCH_CHANGES", 1)

    async def main(cluster):
        shorten_logs(cluster)
        await cluster.table.put("ann", OLD, b"first")
        await cluster.table.put_many([("ann", OLD + at, b"") for at in (1, 2)])
        await outrun_log(cluster, "ann")
        async with cluster.table.watch("ann", after=0) as changes:
            assert (await anext(changes)).value == b"first"
            await cluster.table.put("ann", OLD + 1, b"again")
            assert (await anext(changes)).kind == "restart"

    play(tmp_path, main)


def test_a_restart_limit_bounds_how_far_a_watch_catches_up(tmp_path):
    async def main(cluster):
        shorten_logs(cluster)
        await cluster.table.append("ann", b"first")
        await outrun_log(cluster, "ann")
        versions = 1 + 3 * KEPT
        assert [one.kind for one in await resumed(cluster, "ann", 0, restart_limit=versions)] == ["put"] * versions
        assert [one.kind for one in await resumed(cluster, "ann", 0, restart_limit=2)] == ["restart", "put", "put"]

    play(tmp_path, main)


def test_it_waits_for_the_cold_tier_and_lets_other_timelines_pass(tmp_path):
    async def main(cluster):
        table = cluster.table
        shorten_logs(cluster)
        await table.put("ann", OLD, b"cold")
        await outrun_log(cluster, "ann")
        await cluster.sink(OLD + DAY_US)
        await cluster.quiesce()
        await cluster.stop_nodes(*[name for name in cluster.nodes if name.startswith("cold-")])
        async with table.watch(["ann", "bob"], after=0, timeout_s=600) as changes:
            await asyncio.sleep(1)
            await table.put("bob", OLD, b"hot")
            assert (await anext(changes)).value == b"hot"
            await cluster.start_cold_nodes(clock=asyncio.get_running_loop().time)
            assert (await anext(changes)).value == b"cold"

    play(tmp_path, main)


def test_until_an_upgrade_is_finished_summaries_keep_their_form_and_the_watch_restarts(tmp_path):
    async def main(cluster):
        cluster.change_topology(cluster_version=7)
        shorten_logs(cluster)
        await cluster.table.put_many([("ann", OLD + at, b"") for at in range(2)])
        await outrun_log(cluster, "ann")
        assert all(DeletionSummary.decode(one.deletions).batches is None for one in stored(cluster, "ann"))
        assert (await resumed(cluster, "ann", 0))[0].kind == "restart"
        cluster.change_topology(cluster_version=8)
        await outrun_log(cluster, "ann")
        assert (await resumed(cluster, "ann", 0))[0].kind == "restart", "nobody knows what became of that batch"
        assert {change.kind for change in await resumed(cluster, "ann", 1 + 3 * KEPT)} == {"put"}

    play(tmp_path, main)
