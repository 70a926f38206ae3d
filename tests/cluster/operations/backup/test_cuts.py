"""A backup is one instant, whatever goes on beside it; and nothing waits for its cut."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import patch

import numpy as np
import pytest
from clusters.many_groups import ManyGroups
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.scripted_cluster import ScriptedCluster
from clusters.three_tiers import SINK
from fakes.memory_network import MemoryNetwork, MemoryTransport
from support import virtual_time
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.model.keys import bucket_of, item_key, split_item_key, timeline_key
from timetier.cluster.model.messages import (
    AskCutRanks,
    BeginCut,
    DumpCut,
    FileRead,
    Pong,
    PrepareCut,
    Purge,
    ResumeFlushes,
    raise_failure,
)
from timetier.cluster.nodes.storage.cut_keeper import LEASE_S
from timetier.cluster.operations.backup.archive.reader import ColdSource, find_backup
from timetier.cluster.operations.backup.archive.table_items import TableItems
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take import cut_dump
from timetier.cluster.operations.backup.take.cut import renew_cut, take_cut
from timetier.cluster.operations.backup.take.cut_dump import CutDump
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink.script import sink
from timetier.cluster.operations.sink.settings import SinkSettings

pytestmark = pytest.mark.long

OWNERS = [f"owner-{number}" for number in range(24)]
FILLED = list(range(2 * len(OWNERS)))
CALLS = SinkSettings(scan_bytes=1 << 10, call_timeout_s=1)


class Beside(MemoryTransport):
    """The transport of a backup, which waits for `before(node, message)` ahead of each call."""

    def __init__(self, cluster, before):
        super().__init__(cluster.network, "backup")
        self._before = before

    async def call(self, node, message, timeout_s):
        await self._before(node, message)
        return await super().call(node, message, timeout_s)


def once(kind, work):
    """Return a `before` that does some work ahead of the first message of a kind. All others of that kind wait."""
    tasks: list[asyncio.Future[None]] = []

    async def before(_node, message):
        if isinstance(message, kind):
            tasks[:] = tasks or [asyncio.ensure_future(work())]
            await asyncio.shield(tasks[0])

    return before


async def nothing(*_):
    pass


async def back_up(cluster, before=nothing, name="one"):
    """Return the timestamps in a new backup, and its report."""
    target, view = Target.of(str(cluster.folder / "backups")), getattr(cluster, "view", None) or cluster.connect().view
    settings = BackupSettings(calls=CALLS)
    report = await take_backup(view, Beside(cluster, before), target, name, settings=settings)
    manifest = find_backup(target, name)
    source = ColdSource(target, manifest, None)
    with closing(source), closing(TableItems(target, manifest, source, [b"t"], None)) as items:
        timelines = (key for batch in iter(items.next_timelines, []) for key in batch)
        return sorted(split_item_key(key)[0] for one in timelines for key, _ in items.items(one)), report


def play(folder, steps, **shape):
    """Take some steps on a cluster that has the timestamps `FILLED`."""

    async def main():
        usual = {"storage_groups": 1, "storage_replicas": 3, "cold_groups": 1}
        async with ManyGroups(folder, **usual | shape) as cluster:
            await cluster.start()
            await cluster.table.put_many([(OWNERS[at % len(OWNERS)], at, b"old") for at in FILLED])
            await cluster.agree()
            await steps(cluster)

    virtual_time.run(main())


def replica_of(cluster, node):
    return cluster.storage[node]._life_cycle.replica


def open_cuts(cluster):
    return sum(len(replica_of(cluster, node).cuts.open) for node in cluster.storage)


def all_buckets(cluster):
    return np.ones(cluster.topology.buckets, np.bool_)


class Writer:
    """Writes the next timestamp to any owner as soon as the last one is acknowledged. `slowest_s`: of its calls."""

    def __init__(self, cluster):
        self.acknowledged, self.slowest_s = len(FILLED), 0.0
        self._is_over = False
        self._task = asyncio.create_task(self._run(cluster))

    async def _run(self, cluster):
        table, random = cluster.connect().table("t"), Random(1)
        while not self._is_over:
            began = cluster.now()
            await table.put(random.choice(OWNERS), self.acknowledged, b"new")
            self.acknowledged += 1
            self.slowest_s = max(self.slowest_s, cluster.now() - began)
            await asyncio.sleep(0.01)

    async def stop(self):
        self._is_over = True
        await self._task


# ---------------------------------------------------------------- one instant


@pytest.mark.parametrize("fault", ["none", "one replica of each group is down", "a hold runs out"])
def test_a_backup_that_has_a_write_has_all_that_were_acknowledged_before_it(tmp_path: Path, fault: str) -> None:
    async def steps(cluster):
        late = {"storage-1-0", "storage-1-1"} if fault == "a hold runs out" else set()
        if "down" in fault:
            await cluster.stop_nodes("storage-0-0", "storage-1-2")

        async def before(node, message):
            if isinstance(message, BeginCut) and node.startswith("storage-1"):
                await asyncio.sleep(0.045)  # several writes, but for the hold of the other group
            elif isinstance(message, ResumeFlushes) and node in late:
                late.remove(node)
                await asyncio.sleep(0.45)
            elif isinstance(message, DumpCut):
                await asyncio.sleep(0.02)

        writer = Writer(cluster)
        await asyncio.sleep(0.2)
        least = writer.acknowledged
        found, report = await back_up(cluster, before)
        await writer.stop()
        assert found == list(range(len(found))) and least <= len(found) < writer.acknowledged
        assert (report.cuts_lost, late, open_cuts(cluster)) == ([], set(), 0)
        assert writer.slowest_s < 0.5

    play(tmp_path, steps, storage_groups=2)


def test_a_replica_that_has_flushed_since_its_rows_were_frozen_does_not_count(tmp_path: Path) -> None:
    async def steps(cluster):
        for node in cluster.storage:
            assert await cluster.client.call(node, BeginCut("dies", 60_000), 1) == Pong()
        seconds, version = await cluster.timed(cluster.table.put("new", 1, b"waits for a backup that has died"))
        assert version == 1 and 0.3 < seconds < 0.5
        await asyncio.sleep(0.1)
        for node in cluster.storage:
            with pytest.raises(Unavailable, match="its hold has run out"):
                raise_failure(await cluster.client.call(node, ResumeFlushes("dies"), 1))
        assert open_cuts(cluster) == 0

    play(tmp_path, steps)


def test_an_entry_that_may_never_be_chosen_is_doubtful_until_it_is(tmp_path: Path) -> None:
    async def steps(cluster):
        key, view = timeline_key(b"t", b"new", 256), cluster.store.view
        first, *others = view.routing.storage_order(key)
        await cluster.table.put("new", 1, b"chosen")
        for node in others:
            cluster.network.hold(first, node)
        write = asyncio.create_task(cluster.table.put("new", 2, b"open"))
        await asyncio.sleep(0.02)
        cut = (await cluster.run(take_cut(view, all_buckets(cluster))))[0]._replace(nodes=[first, others[0]])

        async def state():
            dump = CutDump(view, cut, CALLS, only=[key])
            (found,) = (await cluster.run(dump.page(dump.start, b""))).states
            return found.version, found.is_doubtful, found.fingerprint

        with patch.object(cut_dump, "_SETTLE_S", 0.01):  # or the client would go on to another replica
            assert await state() == (2, True, b"")
        cluster.network.heal()
        assert await write == 2
        await cluster.agree()
        assert await state() == (2, False, b"")

    play(tmp_path, steps)


def test_a_replaced_replica_that_still_runs_is_in_no_majority(tmp_path: Path) -> None:
    async def body():
        a, b, c = (f"storage-0-{number}" for number in range(3))
        async with ScriptedCluster(tmp_path / "first") as cluster:
            old = cluster.storage.pop(a)
            await old._node.transport.close()
            try:
                cluster.folder = tmp_path / "second"
                cluster.folder.mkdir()
                await cluster.start_storage(0, 0, lost=True)
                await cluster.ready(300)
                for other in (a, c, "client"):
                    cluster.network.cut(b, other)
                await cluster.put(cluster.key("t", b"ann"), {item_key(2): b"neither the old one nor b has it"})
                outdated = MemoryNetwork()
                for name, service in {a: old, b: cluster.storage[b], c: cluster.storage[c]}.items():
                    outdated.register(name, service.handle)
                view = View(cluster.topology, now=asyncio.get_running_loop().time, random=Random(1))
                cut = await drive(take_cut(view, all_buckets(cluster)), outdated.transport("client"))
                assert (old.status()["state"], cut[0].nodes) == ("voting", [b, c])
            finally:
                await old.stop()

    virtual_time.run(body())


def test_a_replica_abstains_only_for_the_timelines_in_its_quarantine(tmp_path: Path) -> None:
    async def steps(cluster):
        def fail(replica, owner):
            replica_of(cluster, f"storage-0-{replica}").core.isolation.isolate(
                timeline_key(b"t", owner, 256), KeyError("a bug")
            )

        for replica in range(3):
            fail(replica, OWNERS[replica].encode())
        assert (await back_up(cluster))[0] == FILLED
        fail(1, OWNERS[0].encode())
        with pytest.raises(Unavailable, match="too few replicas can read all of bucket"):
            await back_up(cluster, name="two")

    play(tmp_path, steps)


# ---------------------------------------------------------------- it ends beside other work


@pytest.mark.parametrize("way", ["out", "back"])
def test_buckets_that_stay_sealed_come_from_their_old_group(tmp_path: Path, way: str) -> None:
    async def body():
        async with RebalancingCluster(tmp_path, batch=32) as cluster:
            keys = [cluster.key("t", b"%d" % number) for number in range(60)]
            if way == "back":
                await cluster.move(2)
            await asyncio.gather(*(cluster.put(key, {item_key(at): b"v"}) for at, key in enumerate(keys)))
            rebalancing = await cluster.move(2 if way == "out" else 1, batches=0, stop_sealed=True)
            assert rebalancing.sealed and {*map(bucket_of, keys)} & {*cluster.moving()[rebalancing.span]}
            found, report = await back_up(cluster)
            assert (found, report.cuts_lost) == (list(range(len(keys))), [])

    virtual_time.run(body())


def test_a_backup_outlasts_one_restart_and_begins_again_after_a_rolling_one(tmp_path: Path) -> None:
    async def steps(cluster):
        async def restart(*nodes):
            for node in nodes:
                await cluster.stop_nodes(node)
                await cluster.start()

        found, report = await back_up(cluster, once(DumpCut, lambda: restart("storage-0-0")))
        assert (found, report.cuts_lost) == (FILLED, [])
        found, report = await back_up(cluster, once(DumpCut, lambda: restart(*sorted(cluster.storage))), "two")
        assert found == FILLED and ["restarted" in why for why in report.cuts_lost] == [True]
        assert len(list((cluster.folder / "backups" / "two").glob("items-*"))) == 3

    play(tmp_path, steps)


def test_a_file_of_the_cut_that_a_sink_has_removed_leads_to_another_cut(tmp_path: Path) -> None:
    async def steps(cluster):
        async def replace_files():
            old = set(cluster.folder.glob("cold-*/**/*.arrow"))
            await cluster.table.put_many([(OWNERS[at % len(OWNERS)], at, b"new") for at in FILLED])
            await purge(cluster)
            await cluster.sink()
            for path in old:
                path.unlink(missing_ok=True)

        steps = once(PrepareCut, cluster.sink), once(FileRead, replace_files)

        async def before(node, message):
            for step in steps:
                await step(node, message)

        found, report = await back_up(cluster, before)
        assert found == FILLED and report.files and "which is gone" in report.cuts_lost[0]

    play(tmp_path, steps, storage_replicas=1)


def test_two_backups_run_at_once(tmp_path: Path) -> None:
    async def steps(cluster):
        cuts = []

        async def slowly(_node, message):
            if isinstance(message, DumpCut):
                await asyncio.sleep(0.5)
                cuts.append(open_cuts(cluster))

        for found, report in await asyncio.gather(back_up(cluster, slowly), back_up(cluster, slowly, "two")):
            assert (found, report.cuts_lost) == (FILLED, [])
        assert max(cuts) > 3

    play(tmp_path, steps)


# ---------------------------------------------------------------- nothing waits for a cut


def test_a_cut_lasts_as_long_as_its_backup_renews_it(tmp_path: Path) -> None:
    async def steps(cluster):
        abandoned = await cluster.run(take_cut(cluster.store.view, all_buckets(cluster)))
        found, report = await back_up(cluster, once(AskCutRanks, lambda: asyncio.sleep(LEASE_S + 5)))
        assert (found, report.cuts_lost, open_cuts(cluster)) == (FILLED, [], 0)
        assert "silent" in (await cluster.run(renew_cut(abandoned)))[0]

    play(tmp_path, steps, storage_replicas=1)


async def purge(cluster):
    now_us = cluster.storage["storage-0-0"]._wall_us()
    script = sink(cluster.store.view, [], run="purge", now_us=now_us, settings=SINK, erase_within_s=600, purge=True)
    assert (await cluster.run(script)).errors == []


def compact(cluster):
    """Replace all files of a lone replica."""
    space = cluster.storage["storage-0-0"]._life_cycle.rocks.space
    space._db.flush(wait=True)
    space._db.compact_range(None, None)
    return space


def test_a_purge_ends_a_cut_and_the_backup_then_lacks_what_it_has_erased(tmp_path: Path) -> None:
    async def steps(cluster):
        await cluster.table.put("gone", 500, b"secret" * 9)
        compact(cluster)

        async def erase():
            await cluster.table.delete_timeline("gone")
            assert (await cluster.timed(purge(cluster)))[0] < 10

        found, report = await back_up(cluster, once(AskCutRanks, erase))
        assert found == FILLED and ["erasure" in why for why in report.cuts_lost] == [True]

    play(tmp_path, steps, storage_replicas=1)


def test_a_cut_ends_when_it_has_held_up_the_rounds_of_erasure_for_long(tmp_path: Path) -> None:
    async def steps(cluster):
        compact(cluster)
        purger = cluster.storage["storage-0-0"]._purger
        cut = await cluster.run(take_cut(cluster.store.view, all_buckets(cluster)))
        await cluster.table.delete_timeline(OWNERS[0])
        purger._every_s = 10
        purger._files._wanted.set()  # as if it were due
        await asyncio.sleep(6)
        assert "old files" in purger.status()["waits_for"] and not await cluster.run(renew_cut(cut))
        await asyncio.sleep(8)
        assert "erasure" in (await cluster.run(renew_cut(cut)))[0]
        assert cluster.storage["storage-0-0"].counters.totals["purges"]

    play(tmp_path, steps, storage_replicas=1)


def test_a_purge_that_waits_for_something_else_ends_no_cut(tmp_path: Path) -> None:
    async def steps(cluster):
        compact(cluster)
        purger = cluster.storage["storage-0-0"]._purger
        cut = await cluster.run(take_cut(cluster.store.view, all_buckets(cluster)))
        await cluster.table.delete_timeline(OWNERS[0])
        replica_of(cluster, "storage-0-0").core.isolation.isolate(timeline_key(b"t", b"any", 256), KeyError("a bug"))
        await cluster.client.call("storage-0-0", Purge(b"ticket"), 1)
        await asyncio.sleep(2)
        purger._compactions.ask_for_sweep(0)  # any job that replaces files
        await asyncio.sleep(5)
        assert "old files" in purger._compactions.waits_for and not await cluster.run(renew_cut(cut))

    play(tmp_path, steps, storage_replicas=1)


def test_a_nearly_full_disk_is_backed_up_but_keeps_no_files_for_that(tmp_path: Path) -> None:
    async def steps(cluster):
        disk = cluster.storage["storage-0-0"]._disk
        disk._free_bytes_of = lambda _: disk.reserve_bytes + 1_000
        compact(cluster)
        found, report = await back_up(cluster, once(AskCutRanks, lambda: asyncio.sleep(1)))
        assert disk.warning and (found, report.cuts_lost) == (FILLED, [])

        async def replace_files():
            await cluster.table.put(OWNERS[0], 0, b"new")
            space = compact(cluster)
            assert space.pinned_bytes() > 1_000
            await asyncio.sleep(0.3)
            assert space.pinned_bytes() == 0

        found, report = await back_up(cluster, once(AskCutRanks, replace_files), "two")
        assert found == FILLED and ["disk" in why for why in report.cuts_lost] == [True]

    play(tmp_path, steps, storage_replicas=1)


def test_a_majority_suffices(tmp_path: Path) -> None:
    async def steps(cluster):
        absent = {"storage-0-0"}

        async def before(node, message):
            if node in absent and "Cut" in type(message).__name__:
                raise CallError("the connection ended", sent=True)

        assert (await back_up(cluster, before))[0] == FILLED
        absent.add("storage-0-1")
        with pytest.raises(Unavailable, match="no majority of storage group 0 takes part"):
            await back_up(cluster, before, "two")

    play(tmp_path, steps)
