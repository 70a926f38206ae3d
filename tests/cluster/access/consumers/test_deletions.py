"""A worker that applies its changes ends with the table's content, however long it was away."""

import asyncio
from collections import defaultdict
from random import Random

import pytest
from clusters.clocked_cluster import play
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US
from support.copies import Copy, apply_change, copy_of
from timetier import Batch
from timetier.cluster.access.catalog.horizon_lowering import lower_horizons
from timetier.cluster.access.consumers import change_batches, sweeps
from timetier.cluster.api.client.consumers import backlogs
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages.deletion_summary import DeletionSummary
from timetier.cluster.nodes.replica.state import past_deletions

pytestmark = pytest.mark.medium
OLD = NOW_US - 100 * DAY_US


class Mirror:
    """The `copies` of a group by owner, and what it has been `told` in its last run."""

    def __init__(self, cluster):
        self.cluster, self.copies = cluster, defaultdict[str, Copy](dict)
        self.told, self.flagged, self.longest = defaultdict(list), set(), 0

    def apply(self, work, changes=None):
        self.longest = max(self.longest, len(work.changes))
        self.flagged |= {work.owner} if work.missed_deletions else set()
        for change in work.changes if changes is None else changes:
            self.told[work.owner].append(change)
            apply_change(self.copies[work.owner], change)

    async def catch_up(self, **options):
        self.told.clear()
        self.flagged.clear()
        async with self.cluster.table.consume("g", drain=True, timeout_s=600, **options) as consumer:
            async for work in consumer:
                self.apply(work)
                await work.done()

    async def check(self):
        for owner, copy in self.copies.items():
            assert copy == copy_of((await self.cluster.table.timeline(owner, limit=10_000)).items), owner

    def kinds(self, owner):
        return [change.kind for change in self.told[owner]]


async def stay_away(cluster, days=4):
    """Let so much time pass that the replicas cut their logs, and keep no changes."""
    for _ in range(2):
        cluster.passed_us += DAY_US // 24 + days * DAY_US // 2
        await asyncio.sleep(15)
    await cluster.quiesce()


def stored(cluster, owner):
    """Return a timeline as each of its replicas has it."""
    key = timeline_key(b"t", owner.encode(), cluster.topology.buckets)
    return [
        cluster.storage[name]._life_cycle.replica.core.timelines.of(key)
        for name in cluster.store.view.routing.storage_order(key)
    ]


async def fill(cluster, owners, count=10):
    for owner in owners:
        await cluster.table.put_many([(owner, OLD + at, b"%d" % at) for at in range(count)])


async def unchanged(_cluster):
    pass


async def sunk(cluster):
    await cluster.sink(OLD + DAY_US)
    await stay_away(cluster)


async def restarted(cluster):
    await cluster.restart(*cluster.names)


async def rejoined(cluster):
    for name in cluster.names:
        await cluster.restart(name, wiped=True)


async def moved(cluster):
    await cluster.add_group()


@pytest.mark.parametrize("meanwhile", [unchanged, sunk, restarted, rejoined, moved])
def test_each_kind_of_deletion_reaches_the_copy_and_nothing_else_comes(tmp_path, meanwhile):
    async def main(cluster):
        table, mirror = cluster.table, Mirror(cluster)
        owners = ["item", "range", "cleared", "refilled", "batch", "replaced", "returned", "earlier"]
        await fill(cluster, owners)
        await table.delete("earlier", OLD + 1)
        await mirror.catch_up()
        await table.delete("item", OLD + 3)
        await table.delete_range("range", after=OLD + 2, before=OLD + 6)
        for owner in ("cleared", "refilled"):
            await table.delete_timeline(owner)
        await table.put("refilled", OLD + 4, b"new")
        await table.apply("batch", Batch().delete(OLD).put(OLD + 20, b"new").delete(OLD + 9))
        await table.delete("returned", OLD + 5)
        for owner in ("replaced", "returned", "earlier") * 2:
            await table.put(owner, OLD + 5, b"new")
        await stay_away(cluster)
        assert all(timeline.floor > 1 for owner in owners for timeline in stored(cluster, owner)), "beyond the logs"
        await meanwhile(cluster)
        await mirror.catch_up()
        await mirror.check()
        assert mirror.flagged - {"returned"} == {"item", "range", "cleared", "refilled", "batch"}
        assert [mirror.kinds(owner) for owner in ("item", "range", "cleared")] == [["clear_range"]] * 2 + [["clear"]]
        assert mirror.kinds("refilled") == ["clear", "put"]
        assert mirror.kinds("replaced") == mirror.kinds("earlier") == ["put"]
        puts = [change.value for told in mirror.told.values() for change in told if change.kind == "put"]
        assert puts == [b"new"] * 5, "no item that was done comes again"

    play(tmp_path, main, buckets=128 if meanwhile is moved else 2)


def test_a_few_deletions_among_many_items_are_a_few_changes(tmp_path):
    async def main(cluster):
        mirror = Mirror(cluster)
        await fill(cluster, ["ann"], 3_000)
        await mirror.catch_up()
        for at in (1, 1_500, 2_998):
            await cluster.table.delete("ann", OLD + at)
        await stay_away(cluster)
        await mirror.catch_up()
        assert [(change.timestamp, change.end) for change in mirror.told["ann"]] == [
            (OLD + at, (OLD + at + 1, b"")) for at in (1, 1_500, 2_998)
        ]

    play(tmp_path, main)


def test_the_gaps_between_the_longest_ids_are_bounds_that_a_read_takes(tmp_path):
    async def main(cluster):
        mirror, ids = Mirror(cluster), [b"a" * 254 + b"\xff", b"b", b"c" * 255, b"d", b"\xff" * 255]
        await cluster.table.put_many([("ann", OLD, b"", item_id) for item_id in ids])
        await mirror.catch_up()
        await cluster.table.delete_many([("ann", OLD, b"b"), ("ann", OLD, b"d")])
        await stay_away(cluster)
        await mirror.catch_up()
        await mirror.check()
        for gap in mirror.told["ann"]:
            assert not (await cluster.table.timeline("ann", since=(gap.timestamp, gap.id), before=gap.end)).items

    play(tmp_path, main)


@pytest.mark.parametrize("max_changes", [None, 3])
def test_a_long_sweep_comes_in_batches_and_outlasts_its_workers(tmp_path, monkeypatch, max_changes):
    monkeypatch.setattr(sweeps, "BATCH_GAPS", 8)
    monkeypatch.setattr(change_batches, "_SHORT_ITEMS", 5)
    monkeypatch.setattr(backlogs, "BATCH_CHANGES", 8)

    async def main(cluster):
        table, mirror = cluster.table, Mirror(cluster)
        await fill(cluster, ["ann"], 120)
        await mirror.catch_up()
        for at in range(0, 120, 2):
            await table.delete("ann", OLD + at)
        for at in range(20):
            await table.put("ann", OLD + 200 + at % 19, b"new")
        await stay_away(cluster)
        mirror.told.clear()
        mirror.longest = workers = 0
        while works := await one_step(cluster, mirror, max_changes):
            workers += works
        await mirror.check()
        told = [(change.kind, change.timestamp, change.id) for change in mirror.told["ann"]]
        assert len(told) == len(set(told)) and workers > 10 and mirror.longest <= 16
        assert mirror.kinds("ann").count("put") == 19

    play(tmp_path, main)


async def one_step(cluster, mirror, max_changes):
    """Let a new worker do half of one piece of work. Return 0 if there is none."""
    async with cluster.table.consume("g", drain=True, timeout_s=600, max_changes=max_changes) as consumer:
        async for work in consumer:
            async with work:
                half = work.changes[: len(work.changes) // 2 + 1]
                mirror.apply(work, half)
                await work.done(through=half[-1])
            return 1
    return 0


def test_what_a_dead_worker_has_applied_goes_too_and_its_work_keeps_its_keys(tmp_path):
    async def die_with_work(cluster, mirror, name):
        store = AsyncStore(cluster.network.transport(name), cluster.topology, cluster, random=Random(name))
        async with store, store.table("t").consume("g", takeover_s=2) as consumer:
            work = await anext(consumer)
            mirror.apply(work)
            for node in cluster.nodes:
                cluster.network.cut(name, node)
            return [work.key(change) for change in work.changes]

    async def main(cluster):
        mirror = Mirror(cluster)
        await fill(cluster, ["ann"])
        await die_with_work(cluster, mirror, "first")
        for at in (2, 7):
            await cluster.table.delete("ann", OLD + at)
        await stay_away(cluster)
        keys = await die_with_work(cluster, mirror, "second")
        assert len(set(keys)) == 2 and await die_with_work(cluster, mirror, "third") == keys
        await mirror.catch_up()
        await mirror.check()

    play(tmp_path, main)


def test_the_done_part_of_a_version_stays_done_through_a_sweep(tmp_path):
    async def main(cluster):
        mirror = Mirror(cluster)
        await cluster.table.put("ann", OLD - 1, b"goes")
        await mirror.catch_up()
        await fill(cluster, ["ann"])
        await one_step(cluster, mirror, None)
        await cluster.table.delete("ann", OLD - 1)
        await stay_away(cluster)
        await mirror.catch_up()
        await mirror.check()
        assert mirror.kinds("ann") == ["clear_range"] + ["put"] * 4

    play(tmp_path, main)


def test_a_log_that_turns_up_during_a_sweep_brings_nothing_back(tmp_path, monkeypatch):
    monkeypatch.setattr(change_batches, "BATCH_CHANGES", 1)

    async def main(cluster):
        table, mirror = cluster.table, Mirror(cluster)
        await fill(cluster, ["ann"])
        await mirror.catch_up()
        await table.put("ann", OLD + 20, b"goes")
        await table.put("ann", OLD + 21, b"stays")
        await table.delete("ann", OLD + 20)
        for floor in (4, 0, 4):  # as if the only replica with the log were there for one step
            for timeline in stored(cluster, "ann"):
                timeline.floor = floor
            await one_step(cluster, mirror, None)
        await mirror.catch_up()
        await mirror.check()

    play(tmp_path, main)


def test_deletions_that_an_earlier_release_has_cut_from_the_log_reach_the_copy(tmp_path, monkeypatch):
    async def main(cluster):
        mirror = Mirror(cluster)
        monkeypatch.setattr(past_deletions, "has_summary", lambda timeline: False)
        await fill(cluster, ["ann"])
        await mirror.catch_up()
        await cluster.table.delete("ann", OLD + 3)
        await stay_away(cluster)
        assert not any(timeline.deletions for timeline in stored(cluster, "ann")), "as 0.8 has stored it"
        monkeypatch.undo()
        await mirror.catch_up()
        await mirror.check()
        assert set(mirror.kinds("ann")) == {"clear_range"}
        async with cluster.table.consume("new", drain=True, timeout_s=600) as consumer:
            assert [change.kind for change in (await anext(consumer)).changes] == ["put"] * 9

    play(tmp_path, main)


def test_a_new_group_clears_the_copy_of_a_dropped_table(tmp_path):
    async def main(cluster):
        mirror = Mirror(cluster)
        await fill(cluster, ["ann", "bob"])
        await mirror.catch_up()
        await cluster.sink(OLD + DAY_US)
        await cluster.store.drop_table("t")
        await cluster.table.append("bob", b"new")
        await stay_away(cluster)
        await mirror.catch_up()
        await mirror.check()

    play(tmp_path, main)


@pytest.mark.parametrize("is_lowered", [False, True])
def test_an_archive_keeps_what_has_expired(tmp_path, is_lowered):
    async def main(cluster):
        table, archive = cluster.table, Mirror(cluster)
        old, young = [OLD + at for at in range(80)], [NOW_US + at for at in range(80)]
        await table.put_many([(owner, at, b"") for at in old + young for owner in ("ann", "bob")])
        await archive.catch_up()
        for at in old[::4] + young[::4]:  # too many for a span each
            await table.delete("ann", at)
        await stay_away(cluster)
        cluster.change_policy(retention=10 * DAY_US)
        await cluster.sink(NOW_US + DAY_US)
        await stay_away(cluster)
        assert await table.count("bob") == len(young)
        if is_lowered:
            cluster.change_policy(retention=0)
            assert await cluster.run(lower_horizons(cluster.store.view, range(1))) == []
            await table.put("bob", OLD - 1, b"old, and written anew")
            await stay_away(cluster)
        await archive.catch_up()
        assert archive.flagged == {"ann"} and len(archive.copies["bob"]) == len(old + young) + is_lowered
        assert {at for at, _ in archive.copies["ann"]} == {*old, *young} - {*young[::4]}
        if is_lowered:
            await table.delete("bob", OLD - 1)
            await stay_away(cluster)
            await archive.catch_up()
            assert len(archive.copies["bob"]) == len(old + young)

    play(tmp_path, main)


def test_a_timeline_without_rows_keeps_one_span(tmp_path):
    async def main(cluster):
        await fill(cluster, ["ann"], 100)
        for at in range(0, 100, 5):
            await cluster.table.delete("ann", OLD + at)
        await stay_away(cluster)
        assert {len(DeletionSummary.decode(timeline.deletions).spans) for timeline in stored(cluster, "ann")} == {16}
        await sunk(cluster)
        assert {len(DeletionSummary.decode(timeline.deletions).spans) for timeline in stored(cluster, "ann")} == {1}

    play(tmp_path, main)
