"""Each change waits for the groups of its table, whatever becomes of its item, and no longer than erasure allows."""

import asyncio
import gc
import pickle
import tracemalloc
from collections import defaultdict
from dataclasses import replace
from typing import Any

import pytest
from clusters.clocked_cluster import HEARD_S, play
from clusters.scripted_cluster import QUICK
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US, SINK
from support.seeds import seeded
from timetier.actors.monitoring.alarms import alarms_of
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.access.consumers.lag import measure_groups
from timetier.cluster.access.consumers.waiting import STUCK_S, await_running_groups, lost_owners
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.messages import AskEntries, ConsumedTables
from timetier.cluster.model.timelines.heads import PART_BYTES
from timetier.cluster.nodes.replica.state.row_kinds import KEPT, end_of
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.router.sink_options import SinkOptions
from timetier.cluster.operations.sink.script import sink

pytestmark = pytest.mark.medium
OLD = NOW_US - 100 * DAY_US
WITHIN_S = 7 * 86_400
LARGE = b"L" * (PART_BYTES + 1)


async def drain(cluster, group="g"):
    """Return by owner the value of each put, and the kind of each other change; "gap" for those that stand for many."""
    told = defaultdict(list)
    async with cluster.table.consume(group, drain=True, timeout_s=600) as consumer:
        async for work in consumer:
            for change in work.changes:
                is_gap = work.missed_deletions and change.kind == "clear_range"
                told[work.owner].append(change.value if change.kind == "put" else "gap" if is_gap else change.kind)
            await work.done()
    return told


async def pass_time(cluster, days=0.1):
    for _ in range(2):
        cluster.passed_us += int(days * DAY_US / 2)
        await asyncio.sleep(3)
    await cluster.quiesce()


async def put_each(cluster, owner, *values):
    for value in values:
        await cluster.table.put(owner, OLD, value)


def kept(cluster):
    """Return all that the replicas keep, as one string."""
    engines = [service._life_cycle.engine for service in cluster.storage.values()]
    return b"".join(row for engine in engines for _, row in engine.scan(KEPT, end_of(KEPT)))


async def purge(cluster, purges_changes_us=None):
    settings = replace(SINK, purges_changes_us=purges_changes_us)
    now_us = cluster.now_us() + cluster.skew_us[0]
    options = {"run": "purge", "now_us": now_us, "erase_within_s": WITHIN_S, "purge": True}
    report = await cluster.run(sink(cluster.store.view, [], settings=settings, **options))
    assert report.purged, report.errors
    return report


async def sunk(cluster):
    await cluster.sink(NOW_US + DAY_US, erase_within_s=WITHIN_S)


async def restarted(cluster):
    await cluster.restart(*cluster.names)


async def rejoined(cluster):
    for name in cluster.names:
        await cluster.restart(name, wiped=True)


async def moved(cluster):
    await cluster.add_group()


@pytest.mark.parametrize(
    "meanwhile", [sunk, *(pytest.param(one, marks=pytest.mark.full) for one in (restarted, rejoined, moved))]
)
def test_a_group_that_is_away_for_a_weekend_gets_every_change(tmp_path, meanwhile):
    async def main(cluster):
        table = cluster.table
        await put_each(cluster, "replaced", b"created")
        await drain(cluster)
        await put_each(cluster, "replaced", b"paid", LARGE, b"shipped")
        for owner in ("deleted", "cleared", "sunk"):
            await put_each(cluster, owner, b"1")
        await table.delete("deleted", OLD)
        await table.delete_timeline("cleared")
        await put_each(cluster, "cleared", b"2")
        for number in range(5):
            await table.append("short", b"%d" % number, keep_last=2)
        await pass_time(cluster)
        await meanwhile(cluster)
        await pass_time(cluster, days=3)
        assert (await cluster.run(measure_groups(cluster.store.view)))[0]["lost_owners"] == 0
        told = await drain(cluster)
        assert [one for one in told.pop("short") if one != "clear_range"] == [b"0", b"1", b"2", b"3", b"4"]
        assert told == {
            "replaced": [b"paid", LARGE, b"shipped"],
            "deleted": [b"1", "delete"],
            "cleared": [b"1", "clear", b"2"],
            "sunk": [b"1"],
        }

    play(tmp_path, main, buckets=128 if meanwhile is moved else 2)


def test_a_replica_that_has_taken_a_whole_state_has_the_changes_that_it_has_skipped(tmp_path):
    async def main(cluster):
        await drain(cluster)
        first, *others = cluster.names
        await cluster.quiesce()
        await cluster.stop_nodes(first)
        values = [b"%d" % number * 200_000 for number in range(9)]  # more than one piece
        await put_each(cluster, "a", *values)
        cluster.passed_us += DAY_US // 10
        await asyncio.sleep(3)
        await cluster.start(first)
        await asyncio.sleep(8)
        assert cluster.storage[first].counters.totals["states_installed"]
        for name in others:
            cluster.storage[name]._life_cycle.replica.core.engine.delete_range(KEPT, end_of(KEPT))
        assert await drain(cluster) == {"a": values}

    play(tmp_path, main)


def test_no_gap_is_accepted_on_the_word_of_one_replica(tmp_path):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "a", b"1", b"2")
        await pass_time(cluster)
        cluster.storage[cluster.names[0]]._life_cycle.replica.core.engine.delete_range(KEPT, end_of(KEPT))
        refusals = list[str]()

        def intercept(node, message):
            if node != cluster.names[0] and isinstance(message, AskEntries) and len(refusals) < 2:
                refusals.append(node)
                raise Unavailable("not now")

        cluster.intercept = intercept
        assert await drain(cluster) == {"a": [b"1", b"2"]} and len(refusals) == 2

    play(tmp_path, main)


def test_a_kept_value_goes_only_to_groups_that_existed_at_its_change(tmp_path):
    async def main(cluster):
        await put_each(cluster, "a", b"before all", b"first")
        await pass_time(cluster)
        assert not kept(cluster), "a table without groups keeps nothing"
        assert await drain(cluster) == {"a": [b"first"]}
        await put_each(cluster, "a", b"secret", b"second")
        await cluster.table.put("a", OLD + 1, b"stays")
        await pass_time(cluster)
        async with cluster.table.consume("late"):
            pass  # it exists, but has no position
        await put_each(cluster, "a", b"paid", b"shipped")
        await pass_time(cluster)
        assert await drain(cluster, "late") == {"a": [b"stays", b"paid", b"shipped"]}
        assert await drain(cluster) == {"a": [b"secret", b"second", b"stays", b"paid", b"shipped"]}
        for name in ("g", "late"):
            assert kept(cluster)
            await cluster.run(Group(cluster.store.view, "t", name).remove())
            await asyncio.sleep(1)
        assert not kept(cluster)

    play(tmp_path, main)


@pytest.mark.full
def test_changes_of_an_abandoned_group_go_in_time_for_erasure_and_are_counted(tmp_path):
    async def main(cluster):
        for owner in ("replaced", "appended"):
            await put_each(cluster, owner, b"created")
        await drain(cluster)
        await put_each(cluster, "replaced", b"secret", LARGE, b"shipped")
        await put_each(cluster, "new", b"secret", b"shipped")
        await cluster.table.put("appended", OLD + 1, b"more")
        await pass_time(cluster, days=3)
        assert (await cluster.sink(OLD + DAY_US, erase_within_s=WITHIN_S)).deleted_parts == 0
        await put_each(cluster, "replaced", b"returned", b"refunded")
        await pass_time(cluster, days=1)
        assert b"secret" not in kept(cluster) and b"returned" in kept(cluster)
        assert (await cluster.sink(erase_within_s=WITHIN_S)).deleted_parts == 2
        assert await cluster.run(lost_owners(cluster.store.view)) == {"t/g": 2}
        told = await drain(cluster)
        assert told == {"replaced": [b"returned", b"refunded"], "new": [b"shipped"], "appended": [b"more"]}
        await pass_time(cluster, days=3)
        assert not kept(cluster)

    play(tmp_path, main)


@pytest.mark.full
def test_the_purge_of_an_erasure_drops_only_its_owners_changes_and_a_plain_one_all(tmp_path):
    async def main(cluster):
        await drain(cluster)
        for owner in ("ann", "bob"):
            await put_each(cluster, owner, b"of " + owner.encode(), LARGE, b"last")
        await pass_time(cluster)
        await cluster.store.erase_owner("ann")
        await put_each(cluster, "ann", b"back", b"again")
        assert (await purge(cluster, purges_changes_us=0)).deleted_parts == 2
        assert b"of ann" not in kept(cluster) and await cluster.run(lost_owners(cluster.store.view)) == {}
        assert await drain(cluster) == {"ann": ["clear", b"back", b"again"], "bob": [b"of bob", LARGE, b"last"]}
        await put_each(cluster, "bob", b"paid", b"shipped")
        await purge(cluster)
        assert not kept(cluster) and await cluster.run(lost_owners(cluster.store.view)) == {"t/g": 1}
        assert await drain(cluster) == {"bob": [b"shipped"]}

    play(tmp_path, main)


def test_an_erased_owners_changes_are_not_handed_out_although_they_are_still_kept(tmp_path):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "ann", b"1", b"2")
        await pass_time(cluster)
        await cluster.store.erase_owner("ann")
        assert kept(cluster) and await drain(cluster) == {"ann": ["clear"]}

    play(tmp_path, main)


def test_a_purge_waits_for_a_running_group_but_not_for_one_that_is_stuck_or_away(tmp_path):
    async def main(cluster):
        view, loop, told = cluster.store.view, asyncio.get_running_loop(), list[bytes]()
        view.wall_s = lambda: cluster.now_us() / 1e6
        await drain(cluster)
        await put_each(cluster, "a", b"1", b"2", b"3")
        began = loop.time()
        await cluster.run(await_running_groups(view))
        assert loop.time() - began < 1

        async def work_slowly():
            async with cluster.table.consume("g", max_changes=1) as consumer:
                async for work in consumer:
                    await asyncio.sleep(4 if len(told) < 3 else 2 * STUCK_S)
                    told.extend(change.value for change in work.changes)
                    await work.done()

        worker = asyncio.create_task(work_slowly())
        await asyncio.sleep(1)
        await cluster.run(await_running_groups(view))
        assert told == [b"1", b"2", b"3"]
        await put_each(cluster, "a", b"4", b"5")
        began = loop.time()
        await cluster.run(await_running_groups(view))
        assert STUCK_S <= loop.time() - began < STUCK_S + 5
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)

    play(tmp_path, main, replicas=1)


def test_expired_items_are_not_handed_out_also_after_the_retention_is_removed(tmp_path):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "a", b"expires", b"too")
        await cluster.table.put("a", NOW_US, b"stays")
        await pass_time(cluster)
        for retention in (DAY_US, 0):
            cluster.change_policy(retention=retention)
            assert not (await cluster.sink()).errors
            await pass_time(cluster)
        assert await drain(cluster) == {"a": [b"stays"]}

    play(tmp_path, main, replicas=1)


def test_a_disk_that_fills_up_raises_an_alarm_and_then_drops_the_changes(tmp_path):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "a", b"1", b"2")
        await pass_time(cluster)
        (service,) = cluster.storage.values()
        disk = service._disk
        disk._free_bytes_of = lambda _: 10 * disk.reserve_bytes
        await asyncio.sleep(1)
        assert kept(cluster) and any("consumer groups" in alarm for alarm in service.status()["alarms"])
        disk._free_bytes_of = lambda _: 3 * disk.reserve_bytes
        await asyncio.sleep(1)
        assert not kept(cluster) and await drain(cluster) == {"a": [b"2"]}

    play(tmp_path, main, replicas=1)


@pytest.mark.full
def test_groups_of_the_previous_release_get_kept_changes_once_the_upgrade_is_finished(tmp_path):
    async def main(cluster):
        version, sent = cluster.topology.cluster_version, []
        cluster.change_topology(cluster_version=7)
        cluster.intercept = lambda _, message: sent.append(message)
        await drain(cluster)
        await put_each(cluster, "a", b"1", b"2")
        await pass_time(cluster)
        assert await drain(cluster) == {"a": [b"2"]} and not kept(cluster)
        assert not any(isinstance(one, ConsumedTables) or getattr(one, "since_us", 0) for one in sent)
        cluster.change_topology(cluster_version=version)
        await asyncio.sleep(1)
        await put_each(cluster, "a", b"3", b"4")
        await pass_time(cluster)
        assert await drain(cluster) == {"a": [b"3", b"4"]}

    play(tmp_path, main)


def test_a_kept_value_goes_to_no_watch_and_no_backup(tmp_path):
    target, small, large = Target.of(str(tmp_path / "backups")), seeded.randbytes(32), seeded.randbytes(PART_BYTES + 32)

    async def first(cluster):
        await drain(cluster)
        for value in (small, large, LARGE):
            await cluster.table.put("a", NOW_US, value)
        await pass_time(cluster)
        assert (await cluster.sink(erase_within_s=WITHIN_S)).deleted_parts == 0
        async with cluster.table.watch("a", after=0) as changes:
            assert [(await anext(changes)).value for _ in range(2)] == [b"", LARGE]
        await take_backup(cluster.store.view, cluster.client, target, "one")
        assert await drain(cluster) == {"a": [small, large, LARGE]}

    async def second(cluster):
        backup = find_backup(target, "one")
        await restore_backup(cluster.store.view, cluster.client, cluster, target, backup, settings=QUICK)
        await asyncio.sleep(1)
        (service,) = cluster.storage.values()
        rows = b"".join(row for _, row in service._life_cycle.engine.scan(b"", b"\xff"))
        assert small not in rows and large[:32] not in rows and large[-32:] not in rows
        assert await drain(cluster) == {"a": [LARGE]}
        assert not (await cluster.sink(erase_within_s=WITHIN_S)).errors

    play(tmp_path / "first", first, replicas=1)
    play(tmp_path / "second", second, replicas=1)


def test_a_loss_is_still_counted_when_the_group_has_had_its_gaps(tmp_path):
    async def main(cluster):
        async def shown():
            (lag,) = await cluster.run(measure_groups(cluster.store.view))
            router: Any = {"node": "router", "state": "serving", "consumers": [lag]}
            has_alarm = any("has lost changes" in alarm["alarm"] for alarm in alarms_of(router, []))
            return lag["lost_owners"], lag["gap_owners"], has_alarm

        table, cluster.store.view.wall_s = cluster.table, lambda: cluster.now_us() / 1e6
        await drain(cluster)
        for owner in ("replaced", "deleted", "erased", "appended"):
            await put_each(cluster, owner, b"1")
        await put_each(cluster, "replaced", b"2")
        await table.delete("deleted", OLD)
        await cluster.store.erase_owner("erased")
        await pass_time(cluster, days=4)
        await drain(cluster)  # before anybody has looked
        assert await shown() == (2, 0, True)
        await pass_time(cluster, days=1.1)
        assert await shown() == (2, 0, False)
        await table.put_many([("long", OLD + at, b"") for at in range(1, 150)])
        for owner in ("replaced", "long"):
            await put_each(cluster, owner, b"3", b"4")
        await pass_time(cluster, days=4)
        assert await shown() == (3, 2, True)
        await drain(cluster)
        assert await shown() == (3, 0, True)
        await cluster.run(Group(cluster.store.view, "t", "g").reset("now"))
        assert await shown() == (0, 0, False)

    play(tmp_path, main, replicas=1)


def test_one_wrong_clock_drops_no_change(tmp_path):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "a", b"1", b"2")
        await pass_time(cluster)
        cluster.skew_us[0] = 30 * DAY_US
        await asyncio.sleep(HEARD_S)
        assert await drain(cluster) == {"a": [b"1", b"2"]}

    play(tmp_path, main)


@pytest.mark.parametrize(("skew_s", "is_silent"), [(-4, False), (4, False), (-4, True)])
def test_a_group_begins_at_the_same_change_whichever_clock_dates_it(tmp_path, skew_s, is_silent):
    async def main(cluster):
        owners = {cluster.first_replica(owner): owner for owner in "abcdefghijkl"}
        partition = Group(cluster.store.view, "t", "g").positions.timelines[0]
        exact = cluster.names.index(cluster.store.view.routing.storage_order(partition)[0])
        off = (exact + 1) % 3
        owner, cluster.skew_us[off] = owners[off], skew_s * 1_000_000
        await asyncio.sleep(HEARD_S)

        def intercept(node, message):
            if is_silent and node == cluster.names[off] and isinstance(message, ConsumedTables):
                raise Unavailable("not now")

        cluster.intercept = intercept
        await put_each(cluster, owner, b"secret", b"before")
        async with cluster.table.consume("g"):
            cluster.intercept = lambda *_: None
        for value in (b"paid", b"shipped"):
            await cluster.table.put(owner, OLD + 1, value)
        await asyncio.sleep(1)
        await pass_time(cluster)
        assert await drain(cluster) == {owner: [b"before", b"paid", b"shipped"]}

    play(tmp_path, main, buckets=1)


def test_a_group_amid_the_items_from_before_it_gets_no_kept_value_of_that_time(tmp_path):
    async def main(cluster):
        await cluster.table.put("a", OLD + 1, b"first")
        await put_each(cluster, "a", b"secret", b"last")
        async with cluster.table.consume("g", max_changes=1) as consumer:
            await (await anext(consumer)).done()
        await pass_time(cluster)
        assert await drain(cluster) == {"a": [b"last"]}

    play(tmp_path, main, replicas=1)


@pytest.mark.parametrize(("days", "retention"), [(5, 0), (30, 1_000 * DAY_US), (-30, 0)])
def test_changes_wait_through_a_jump_of_all_clocks_and_go_in_true_time(tmp_path, days, retention):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "a", b"before", LARGE, b"1")
        await pass_time(cluster)
        await cluster.set_all_clocks(days * DAY_US)
        assert (await cluster.sink(OLD - DAY_US, erase_within_s=WITHIN_S)).deleted_parts == 0
        await pass_time(cluster, days=2)
        await put_each(cluster, "a", b"after", b"2")
        await pass_time(cluster, days=1)
        assert await drain(cluster) == {"a": [b"before", LARGE, b"1", b"after", b"2"]}
        await pass_time(cluster, days=1)
        assert b"before" not in kept(cluster) and b"after" in kept(cluster)
        await pass_time(cluster, days=2)
        assert not kept(cluster)

    play(tmp_path, main, replicas=1, retention=retention)


def test_changes_wait_when_all_clocks_jump_and_are_corrected(tmp_path):
    async def main(cluster):
        await drain(cluster)
        for skew_us in (30 * DAY_US, 0):
            await put_each(cluster, "a", b"paid", b"shipped")
            await cluster.set_all_clocks(skew_us)
        await pass_time(cluster, days=3)
        assert await drain(cluster) == {"a": [b"paid", b"shipped"] * 2}
        await pass_time(cluster, days=1)
        assert not kept(cluster)

    play(tmp_path, main)


@pytest.mark.parametrize("end", ["confirmed", "stopped", "purged"])
def test_erasure_comes_first_if_a_jump_may_be_time_that_has_passed(tmp_path, end):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "a", LARGE, b"2")
        await pass_time(cluster)
        await cluster.set_all_clocks(5 * DAY_US)
        assert kept(cluster)
        if end == "purged":
            assert (await purge(cluster, cluster.now_us() + 4 * DAY_US)).deleted_parts == 2
        else:
            await (cluster.confirm() if end == "confirmed" else restarted(cluster))
        assert not kept(cluster)

    play(tmp_path, main, replicas=1)


def test_a_plain_purge_drops_no_change_that_was_made_after_it_began(tmp_path):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "early", b"secret", LARGE, b"last")
        await asyncio.sleep(10)
        began_us = cluster.now_us()
        await asyncio.sleep(10)  # as while it waits for running groups
        await put_each(cluster, "late", b"paid", LARGE, b"shipped")
        assert (await purge(cluster, began_us)).deleted_parts == 2
        assert b"secret" not in kept(cluster) and await cluster.run(lost_owners(cluster.store.view)) == {"t/g": 1}
        assert await drain(cluster) == {"early": [b"last"], "late": [b"paid", LARGE, b"shipped"]}

    play(tmp_path, main, replicas=1)


@pytest.mark.parametrize("has_later_deletion", [False, True])
def test_a_worker_that_comes_before_any_measurement_counts_replaced_items(tmp_path, has_later_deletion):
    async def main(cluster):
        table = cluster.table
        await drain(cluster)
        await table.put_many([(owner, OLD + at, b"") for owner in ("long", "whole") for at in range(1, 150)])
        await table.put("short", OLD + 1, b"")
        for owner in ("long", "short"):
            await put_each(cluster, owner, b"paid", b"shipped")
        await cluster.sink(NOW_US + DAY_US)
        await pass_time(cluster, days=4)
        for owner in ("long", "short") if has_later_deletion else ():
            await table.delete(owner, OLD + 1)
        await pass_time(cluster)
        assert b"paid" not in (await drain(cluster))["long"]
        (lag,) = await cluster.run(measure_groups(cluster.store.view))
        assert (lag["lost_owners"], lag["gap_owners"]) == (2, 0)

    play(tmp_path, main, replicas=1)


def test_changes_that_all_clocks_have_dated_ahead_do_not_outlast_erasure(tmp_path):
    async def main(cluster):
        await drain(cluster)
        await put_each(cluster, "a", b"secret", b"2")
        await pass_time(cluster)
        assert b"secret" in kept(cluster)
        await cluster.set_all_clocks(-3 * DAY_US)
        await cluster.confirm()
        await pass_time(cluster, days=6)
        assert not kept(cluster)

    play(tmp_path, main, replicas=1)


@pytest.mark.full
def test_changes_that_wait_take_no_memory(tmp_path):
    async def main(cluster):
        async def bytes_after_changes():
            await put_each(cluster, "a", *[b"x" * 10_000] * 50)
            await pass_time(cluster)
            gc.collect()
            of_replica = tracemalloc.Filter(inclusive=True, filename_pattern="*/cluster/nodes/replica/*")
            return sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces([of_replica]).traces)

        await drain(cluster)
        tracemalloc.start()
        try:
            first, second = await bytes_after_changes(), await bytes_after_changes()
        finally:
            tracemalloc.stop()
        assert second - first < 10_000 and len(kept(cluster)) > 1_000_000

    play(tmp_path, main, replicas=1)


def test_the_options_of_a_purge_of_the_previous_release_are_understood():
    options = SinkOptions.__new__(SinkOptions)
    options.__setstate__([None, False, None, False, False, True])
    assert options == SinkOptions(purge=True)
    sparing = SinkOptions(purge=True, keep_changes=True)
    assert pickle.loads(pickle.dumps(sparing)) == sparing and "--keep-changes" in sparing.arguments("n", "r")
