"""Every head in a backup has its parts there, whatever happens between the two reads; and both come back."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.in_process import small_config
from clusters.large_values import MIB, collect, large, timeline_of
from clusters.rebalancing_cluster import HookedTransport, RebalancingCluster
from clusters.scripted_cluster import QUICK, ScriptedCluster
from clusters.three_tiers import SINK
from fakes.client_model import PATIENT, FixedSource
from fakes.memory_network import MemoryTransport
from support import virtual_time
from support.backup_checks import check_backup
from timetier.cluster.access.large.collector import Collector
from timetier.cluster.access.large.upload import write_large
from timetier.cluster.access.requests.single_calls import write_one
from timetier.cluster.access.requests.write_requests import WriteRequest, wipe_of
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import Corrupt, InvalidRequest, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_of, item_key, parts_timeline, split_item_key
from timetier.cluster.model.messages import PUT, Dump, DumpCut, Message
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER, head_of
from timetier.cluster.operations.backup.archive import format as backup_format
from timetier.cluster.operations.backup.archive.reader import ColdSource, find_backup
from timetier.cluster.operations.backup.archive.table_items import TableItems
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, TableRestoreReport, restore_table
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.sink.script import sink
from timetier.cluster.operations.sink.settings import SinkSettings

pytestmark = pytest.mark.long

ROW_BY_ROW = BackupSettings(calls=SinkSettings(scan_bytes=1))

BeforeDump = Callable[[Dump], Awaitable[None]]


def in_parts(text: object) -> bytes:
    """Return a value that is stored in parts, though it is small."""
    return (MARKER + str(text).encode()).ljust(HEAD_BYTES)


class Interrupted(MemoryTransport):
    """Lets something happen before each `DumpCut`."""

    def __init__(self, cluster: ClockedCluster, before: BeforeDump) -> None:
        super().__init__(cluster.network, "backup")
        self._before = before

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        if isinstance(message, DumpCut):
            await self._before(message.dump)
        return await super().call(node, message, timeout_s)


async def backed_up(
    cluster: ClockedCluster, transport: MemoryTransport, settings: BackupSettings = ROW_BY_ROW
) -> tuple[dict[int, bytes], BackupReport]:
    """Take a backup, check it, and return its large values by timestamp."""
    await asyncio.sleep(0.1)
    target = Target.of(str(cluster.folder / "backups"))
    report = await take_backup(cluster.store.view, transport, target, "one", settings=settings)
    manifest = find_backup(target, "one")
    checked, source = check_backup(target, manifest), ColdSource(target, manifest, None)
    assert checked.errors == []
    with closing(source), closing(TableItems(target, manifest, source, [b"t"], None)) as items:
        found = {
            split_item_key(key)[0]: items.large_value(timeline, head)
            for timeline in items.next_timelines()
            for key, value in items.items(timeline)
            if (head := head_of(value))
        }
    assert checked.large_values == len(found)
    return found, report


@pytest.mark.parametrize("is_cold", [False, True])
def test_a_value_that_is_collected_between_its_head_and_its_parts(tmp_path: Path, is_cold: bool) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("a", 1, in_parts("old"))
        if is_cold:
            await cluster.sink(before=100)
        left = [in_parts("new")]

        async def before(dump: Dump) -> None:
            if left and dump.cursor == parts_timeline(timeline_of(cluster, "a")):
                await cluster.table.put("a", 1, left.pop())
                assert await collect(cluster) == 1

        found, report = await backed_up(cluster, Interrupted(cluster, before))
        assert (found, left, report.cuts_lost) == ({1: in_parts("old")}, [], [])

    play(tmp_path, steps)


@pytest.mark.parametrize("way", ["purge", "drop"])
def test_a_value_that_is_erased_between_its_head_and_its_parts(tmp_path: Path, way: str) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("a", 1, in_parts(1))

        async def before(dump: Dump) -> None:
            if dump.cursor == parts_timeline(timeline_of(cluster, "a")) and await cluster.table.count("a"):
                await (cluster.store.drop_table("t") if way == "drop" else cluster.table.delete("a", 1))
                view, now_us = cluster.store.view, cluster.now_us()
                purge = sink(view, [], run="purge", now_us=now_us, settings=SINK, erase_within_s=600, purge=True)
                assert (await cluster.run(purge)).errors == []

        found, report = await backed_up(cluster, Interrupted(cluster, before))
        assert (found, report.cuts_lost) == ({1: in_parts(1)}, []), "the cut keeps no file, only a write buffer"

    play(tmp_path, steps)


def test_a_bucket_that_moves_between_a_head_and_its_parts(tmp_path: Path) -> None:
    async def body() -> None:
        target, left = Target.of(str(tmp_path / "backups")), [in_parts("new"), in_parts("old")]
        async with RebalancingCluster(tmp_path / "a", batch=64) as cluster:
            timelines = (cluster.key("t", b"%d" % number) for number in range(100))
            timeline = next(one for one in timelines if bucket_of(one) in cluster.moving())

            async def put_and_collect() -> None:
                request = WriteRequest(timeline, bytes([PUT]), [item_key(1)], [left.pop()])
                await drive(write_large(cluster.view, request, 60), cluster.client)
                await drive(Collector(cluster.view, 60).collect(b"t"), cluster.client)

            async def before(_node: str, message: Message) -> None:
                if left and isinstance(message, DumpCut) and message.dump.cursor == parts_timeline(timeline):
                    await cluster.move(2)
                    await put_and_collect()

            await put_and_collect()
            await take_backup(cluster.view, HookedTransport(cluster, before), target, "one", settings=ROW_BY_ROW)
        checked = check_backup(target, find_backup(target, "one"))
        assert (left, checked.errors, checked.large_values) == ([], [], 1)

    virtual_time.run(body())


def test_it_ends_although_uploads_outrun_the_log_between_any_two_pieces(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        for node in cluster.storage.values():
            assert node._life_cycle.replica is not None
            core = node._life_cycle.replica.core
            core.settings = replace(core.settings, log_keep_bytes=10)
        await cluster.table.put_many([("a", at, in_parts(at)) for at in range(5)])

        async def before(dump: Dump) -> None:
            for _ in range(3 * (dump.at >= 0 and dump.cursor == parts_timeline(timeline_of(cluster, "a")))):
                await cluster.table.put("a", 0, in_parts("new"))
                await asyncio.sleep(0.5)

        found, report = await backed_up(cluster, Interrupted(cluster, before))
        assert (found, report.cuts_lost) == ({at: in_parts(at) for at in range(5)}, [])

    play(tmp_path, steps)


def test_a_head_without_parts_is_damage_and_earlier_releases_refuse_the_format(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        view, target = cluster.store.view, Target.of(str(tmp_path / "backups"))
        await cluster.table.put("a", 1, in_parts(1))
        await cluster.sink(before=100)
        await cluster.run(write_one(view, wipe_of(parts_timeline(timeline_of(cluster, "a")), -1), 5))
        await take_backup(view, cluster.client, target, "one")
        manifest = find_backup(target, "one")
        (error,) = check_backup(target, manifest).errors
        assert "large value of 'a' in table 't' is damaged" in error
        await cluster.table.put("a", 1, b"stays")
        with pytest.raises(Corrupt, match="large value"):
            await restore_table(view, cluster.client, target, manifest, TableChoice("t", overwrite=True))
        assert await cluster.values("a") == [b"stays"]
        monkeypatch.setattr(backup_format, "NEWEST_FORMAT", 2)
        with pytest.raises(InvalidRequest, match="use a later version"):
            find_backup(target, "one")

    play(tmp_path, steps)


class LittleMemory(ScriptedCluster):
    """Its nodes can't hold the parts of one owner at once, and its first restore is interrupted at the very end."""

    is_interrupted = False

    async def start_storage(self, group: int, replica: int, *, lost: bool = False) -> None:
        config = small_config().model_copy(update={"max_queued_mb": 8})
        await self.start_storage_node(f"storage-{group}-{replica}", config=config)

    async def set_restoring(self, restore: str, phase: str) -> None:
        if not (phase or self.is_interrupted):
            self.is_interrupted = True
            raise Unavailable("interrupted")
        await super().set_restoring(restore, phase)


@pytest.mark.full
def test_a_cluster_a_table_and_an_owner_are_restored(tmp_path: Path) -> None:
    target = Target.of(str(tmp_path / "backups"))
    values = {("a", 1): large(1), ("a", 2): b"small", ("a", 50_000): large(2, 14 * MIB), ("b", 3): in_parts(3)}

    def client_of(cluster: ScriptedCluster) -> AsyncStore:
        return AsyncStore(cluster.network.transport("user"), cluster.topology, FixedSource(), settings=PATIENT)

    async def content(store: AsyncStore, table: str) -> dict[tuple[str, int], bytes]:
        return {(who, item.timestamp): item.value for who in "ab" async for item in store.table(table).iterate(who)}

    async def body() -> None:
        async with ScriptedCluster(tmp_path / "old") as old, client_of(old) as store:

            async def restore(**choice: Any) -> TableRestoreReport:
                return await restore_table(old.view, old.client, target, manifest, TableChoice("t", **choice))

            for (owner, timestamp), value in values.items():
                await store.table("t").put(owner, timestamp, value)
            await store.table("t").put("b", 50_001, in_parts("garbage"))
            await old.sink("t", 100, "run")
            await store.table("t").delete("b", 50_001)
            assert (await take_backup(old.view, old.client, target, "one")).files
            manifest = find_backup(target, "one")
            assert (await restore(owner="b", into="u")).items == 1
            report = await restore(into="u")
            assert (report.restored, report.unchanged, report.items) == (1, 1, 3)
            assert (await restore(into="u")).unchanged == 2
            await store.table("t").put("b", 3, in_parts("other"))
            assert (await restore(owner="b")).changed == (await restore(owner="b", overwrite=True)).restored == 1
            await old.sink("t", 0, "collects")
            assert await content(store, "t") == await content(store, "u") == values
        async with LittleMemory(tmp_path / "new", name="new", cold_groups=2) as new:
            with pytest.raises(Unavailable, match="interrupted"):
                await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            assert (await new.sink("t", 0, "collects")).deleted_parts == 1
            async with client_of(new) as store:
                assert await content(store, "t") == values

    virtual_time.run(body())
