"""A restore whose replicas write the items straight into table files, and so acknowledge what a crash loses."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from clusters.scripted_cluster import QUICK, Pages, ScriptedCluster
from support import virtual_time
from timetier.cluster.errors import Corrupt
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import AskRestored, Restore
from timetier.cluster.nodes.replica.state.engine import EngineFailed
from timetier.cluster.nodes.replica.state.row_kinds import ITEM, LOG, META
from timetier.cluster.nodes.replica.state.rows import TimelineMeta, prefix_end
from timetier.cluster.nodes.replica.upkeep import bulk_install
from timetier.cluster.nodes.storage import service
from timetier.cluster.nodes.storage.rocksdb.table_file import UNFINISHED_FILE, RocksTableFile
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.long

SETTINGS = dataclasses.replace(QUICK, message_bytes=20_000, max_wait_s=60.0)
FILE_BYTES = 60_000
A, B, C = REPLICAS = [f"storage-0-{replica}" for replica in range(3)]

Backup = tuple[Target, Pages]


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Backup:
    """Timelines of about 8 kB. Some have deletions, and some have sunk in part or in full."""
    folder = tmp_path_factory.mktemp("backup")
    target, rng = Target.of(str(folder / "to")), random.Random(0)

    async def body() -> Pages:
        async with ScriptedCluster(folder / "a") as old:
            keys = [old.key("u" if number % 10 else "t", b"%d" % number) for number in range(50)]
            await asyncio.gather(
                *(old.put(key, {item_key(10 * at): rng.randbytes(400) for at in range(20)}) for key in keys)
            )
            await old.put(keys[0], {item_key(500): b"stays"})
            await old.sink("t", 300, "first")
            await old.put(keys[1], {item_key(0): None})
            await old.erase(keys[2], 50, 80)
            await old.wipe(keys[3])
            await take_backup(old.view, old.client, target, "one", settings=BackupSettings(part_bytes=1 << 15))
            return await old.pages(keys, limit=1_000)

    return target, virtual_time.run(body())


@pytest.fixture(autouse=True)
def ingested(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Make the files small. Return how many each replica has ingested."""
    counts: Counter[str] = Counter()
    settings_of, ingest = service.settings_of, RocksTableFile.ingest

    def counted(file: RocksTableFile) -> None:
        ingest(file)
        counts[file._folder.resolve().parent.name] += 1

    monkeypatch.setattr(RocksTableFile, "ingest", counted)
    monkeypatch.setattr(
        service, "settings_of", lambda *args: dataclasses.replace(settings_of(*args), table_file_bytes=FILE_BYTES)
    )
    return counts


class Watched(ScriptedCluster):
    """`before`: awaited once, before the first request of the read-back. `sent_again`: states, by replica."""

    before: Callable[[], Awaitable[None]] | None = None

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, name="b")
        self.sent_again: Counter[str] = Counter()

    def handler_of(self, name: str, node: Any) -> Any:
        async def handle(message: Any) -> Any:
            if isinstance(message, Restore) and not message.may_buffer:
                self.sent_again[name] += len(message.states)
            return await node.handle(message)

        return handle

    def replica(self, name: str) -> Any:
        life_cycle: Any = self.storage[name]._life_cycle
        return life_cycle.replica

    def buffered(self, name: str) -> list[bytes]:
        return [summary.timeline for summary in self.replica(name).restores._bulk._buffer.summaries]

    async def restart(self, *names: str) -> None:
        await self.stop_nodes(*names)
        for name in names:
            await self.start_storage(0, REPLICAS.index(name))
        await self.ready()

    async def restore(self, backup: Backup, **options: Any) -> None:
        call, turn = self.client.call, asyncio.Lock()

        async def after_the_hook(node: str, message: Any, timeout_s: float) -> Any:
            if isinstance(message, AskRestored):
                async with turn:
                    before, self.before = self.before, None
                    if before is not None:
                        await before()
            return await call(node, message, timeout_s)

        manifest = find_backup(backup[0], None)
        with mock.patch.object(self.client, "call", after_the_hook):
            await restore_backup(self.view, self.client, self, backup[0], manifest, settings=SETTINGS, **options)

    async def expect_whole(self, backup: Backup) -> None:
        assert await self.pages(list(backup[1]), limit=1_000) == backup[1]
        report = await self.verify()
        assert report.ok
        assert not report.differences
        assert not list(self.folder.rglob(UNFINISHED_FILE))


def test_files_give_a_replica_the_same_rows_as_writes(backup: Backup, tmp_path: Path, ingested: Counter[str]) -> None:
    async def body() -> None:
        async with Watched(tmp_path) as new:
            core = new.replica(C).core
            core.settings = dataclasses.replace(core.settings, table_file_bytes=1 << 30)
            rows: dict[str, Any] = {}

            async def look() -> None:
                for name in (A, C):
                    new.replica(name).restores._bulk.ingest_or_discard()
                    engine = new.replica(name).core.engine
                    items, metas, log = (
                        {key: row for key, row in engine.scan(kind, prefix_end(kind)) if key[1:].startswith(keys)}
                        for kind in (ITEM, META, LOG)
                    )
                    decoded = {key: TimelineMeta.decode(row) for key, row in metas.items()}
                    for meta in decoded.values():
                        meta.written = 0
                    rows[name] = items, decoded, list(log)

            keys, new.before = tuple(backup[1]), look
            await new.restore(backup)
            assert all(rows[A])
            assert rows[A] == rows[C]
            assert ingested[A] >= 4
            assert not ingested[C]
            assert not new.sent_again
            await new.restart(*REPLICAS)
            await new.expect_whole(backup)

    virtual_time.run(body())


@pytest.mark.parametrize("restarted", [[B], REPLICAS])
def test_what_a_restart_loses_is_sent_again_in_the_same_run(backup: Backup, tmp_path: Path, restarted: Any) -> None:
    async def body() -> None:
        async with Watched(tmp_path) as new:

            async def restart() -> None:
                assert all(map(new.buffered, restarted))
                await new.restart(*restarted)

            new.before = restart
            await new.restore(backup)
            assert set(new.sent_again) <= set(restarted)
            assert new.sent_again or len(restarted) == 1, "a single one may get them from its peers"
            assert max(new.sent_again.values(), default=0) < len(backup[1]) / 3
            await new.expect_whole(backup)

    virtual_time.run(body())


def test_a_file_is_dropped_if_the_replica_has_heard_of_one_of_its_timelines(backup: Backup, tmp_path: Path) -> None:
    async def body() -> None:
        async with Watched(tmp_path) as new:

            async def load() -> None:
                new.replica(A).core.timelines.of(new.buffered(A)[0])

            new.before = load
            await new.restore(backup)
            assert set(new.sent_again) == {A}
            await new.expect_whole(backup)

    virtual_time.run(body())


def test_an_engine_that_fails_between_a_file_and_its_meta_rows_has_all_in_the_end(
    backup: Backup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ingest, failed = RocksTableFile.ingest, set()

    def fail_once(file: RocksTableFile) -> None:
        ingest(file)
        if (name := file._folder.resolve().parent.name) not in failed:
            failed.add(name)
            raise EngineFailed("the disk has a hiccup")

    monkeypatch.setattr(RocksTableFile, "ingest", fail_once)

    async def body() -> None:
        async with Watched(tmp_path) as new:
            await new.restore(backup)
            assert failed == set(REPLICAS)
            assert new.sent_again
            await new.expect_whole(backup)

    virtual_time.run(body())


def test_a_run_that_is_stopped_with_states_in_the_buffers_is_resumed(backup: Backup, tmp_path: Path) -> None:
    def stop(what: str, done: int, total: int) -> None:
        if what == "replicas":
            raise InterruptedError

    async def body() -> None:
        async with Watched(tmp_path) as new:
            with pytest.raises(InterruptedError):
                await new.restore(backup, progress=stop)
            assert new.buffered(A)
            await new.restore(backup)
            assert not new.sent_again
            await new.expect_whole(backup)

    virtual_time.run(body())


def test_a_replica_that_loses_them_a_second_time_keeps_the_cluster_closed(
    backup: Backup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        async with Watched(tmp_path) as new:

            async def lose() -> None:
                bulk = new.replica(A).restores._bulk
                bulk._buffer = None
                monkeypatch.setattr(bulk, "put", lambda states: 0)

            new.before = lose
            with pytest.raises(Corrupt, match=f"{A} differs from the backup"):
                await new.restore(backup)
            assert new.topology.restoring is not None

    virtual_time.run(body())


def test_timelines_too_small_to_fill_a_file_get_none(
    backup: Backup, tmp_path: Path, ingested: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_install, "MOST_SUMMARY_ROWS", 5)

    async def body() -> None:
        async with Watched(tmp_path) as new:
            await new.restore(backup)
            assert not ingested
            await new.expect_whole(backup)

    virtual_time.run(body())
