"""One table or timeline comes back into a running cluster, and nothing newer is lost or erased brought back unasked."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from clusters.scripted_cluster import KEPT, POLICY, TABLES, ScriptedCluster
from support import virtual_time
from timetier.cluster.errors import Corrupt, InvalidRequest, Unavailable
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.operations.backup.archive import table_items
from timetier.cluster.operations.backup.archive.format import MANIFEST, encode_manifest
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore import table_restore
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, TableRestoreReport, restore_table
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink.settings import SinkSettings

pytestmark = pytest.mark.long
OWNERS = [b"alice", b"bob", b"carol", b"dave", b"erin", b"\xff\x00"]
MORE = {**TABLES, "copy": POLICY, "second": POLICY, "ms": TablePolicy(1_000, 1_000, 100)}
SMALL = BackupSettings(part_bytes=1 << 11, calls=SinkSettings(scan_bytes=1 << 10))

Contents = dict[bytes, list[tuple[bytes, bytes]]]


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_restore, "CHUNK_ITEMS", 16)
    monkeypatch.setattr(table_items, "BATCH_BYTES", 10_000)


async def contents(cluster: ScriptedCluster, table: str, owners: Sequence[bytes] = OWNERS) -> Contents:
    pages = await cluster.pages([cluster.key(table, owner) for owner in owners], limit=100)
    return {owner: [row[:2] for row in pages[cluster.key(table, owner)][1]] for owner in owners}


async def fill(cluster: ScriptedCluster, table: str = "t", *, spans: bool = True) -> None:
    """Hot and cold items, with every kind of deletion above cold blocks."""
    alice, bob, carol, dave, *_ = keys = [cluster.key(table, owner) for owner in OWNERS]
    for key in keys:
        await cluster.put(key, {item_key(10 * at, b"\x00" * (at % 2)): b"value %d" % at for at in range(60)})
    await cluster.sink(table, 300, f"run-{table}")
    await cluster.put(alice, {item_key(20): b"replaced", item_key(40): None, item_key(41): b"", item_key(400): None})
    if spans:
        await cluster.erase(bob, 100, 450)
    await cluster.put(bob, {item_key(200): b"after the span"})
    await cluster.wipe(carol)
    await cluster.put(carol, {item_key(5): b"anew"})
    await cluster.wipe(dave)


async def restore(cluster: ScriptedCluster, target: Target, table: str = "t", **choice: Any) -> TableRestoreReport:
    manifest = find_backup(target, None)
    return await restore_table(cluster.view, cluster.client, target, manifest, TableChoice(table, **choice))


def counts(report: TableRestoreReport) -> tuple[int, int, int, int]:
    return report.restored, report.unchanged, report.changed, report.deleted


def test_a_table_comes_back_and_later_changes_stay_unless_asked(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a", tables=MORE) as cluster:
            await fill(cluster)
            await fill(cluster, "u")
            await take_backup(cluster.view, cluster.client, target, "one", settings=SMALL)
            then = await contents(cluster, "t")
            assert counts(await restore(cluster, target)) == (0, 6, 0, 0)

            await cluster.put(cluster.key("t", b"alice"), {item_key(7): b"newer"})
            await cluster.wipe(cluster.key("t", b"bob"))
            await cluster.put(cluster.key("t", b"dave"), {item_key(7): b"newer"})
            await cluster.erase(cluster.key("t", b"erin"), 0, 440)  # what is left is exactly the first chunk
            await cluster.put(cluster.key("t", b"new"), {item_key(7): b"not in the backup"})
            now = await contents(cluster, "t")
            report = await restore(cluster, target)
            assert (counts(report), sorted(report.left_out)) == ((0, 2, 3, 1), ["alice", "bob", "dave", "erin"])
            assert await contents(cluster, "t") == now

            assert counts(await restore(cluster, target, into="copy")) == (4, 1, 0, 1)
            assert await contents(cluster, "copy") == {**then, b"bob": []}
            assert counts(await restore(cluster, target, into="second", owner=b"bob", undelete=True)) == (1, 0, 0, 0)
            assert await contents(cluster, "second") == {**{owner: [] for owner in OWNERS}, b"bob": then[b"bob"]}

            assert counts(await restore(cluster, target, overwrite=True)) == (3, 2, 0, 1)
            assert await contents(cluster, "t") == {**then, b"bob": []}
            assert counts(await restore(cluster, target, undelete=True)) == (1, 5, 0, 0)
            assert await contents(cluster, "t") == await contents(cluster, "u") == then
            assert (await contents(cluster, "t", [b"new"]))[b"new"]

            refusals: list[tuple[dict[str, Any], str]] = [
                ({"table": "copy"}, "has no timeline in table 'copy'"),
                ({"owner": "nobody"}, "has no timeline of 'nobody'"),
                ({"into": "unknown"}, "is not configured"),
                ({"into": "ms"}, "another timestamp_unit"),
            ]
            for choice, words in refusals:
                with pytest.raises(InvalidRequest, match=words):
                    await restore(cluster, target, **choice)
            for path in (tmp_path / "backups" / "cold").iterdir():
                path.write_bytes(bytes(path.stat().st_size))
            with pytest.raises(Corrupt, match="of the backup is damaged"):
                await restore(cluster, target)

    virtual_time.run(asyncio.wait_for(body(), 300))


def test_a_restore_goes_on_after_any_write_and_yields_to_a_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = table_restore._TableRestore._write

    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a", tables=MORE) as cluster:
            await fill(cluster)
            await take_backup(cluster.view, cluster.client, target, "one")
            then = await contents(cluster, "t")

            async def write_and_die(run: Any, timelines: list[Any]) -> Any:
                if await write(run, timelines) or timelines:
                    raise Unavailable("killed")
                return []

            monkeypatch.setattr(table_restore._TableRestore, "_write", write_and_die)
            await cluster.put(cluster.key("copy", b"alice"), {item_key(7): b"to be overwritten"})
            kills = 0
            for overwrite in (False, True):
                while True:
                    try:
                        report = await restore(cluster, target, into="copy", overwrite=overwrite)
                        break
                    except Unavailable:
                        kills += 1
                        assert kills < 50
                assert report.changed == (not overwrite)
            assert kills >= 8
            assert await contents(cluster, "copy") == then

            async def write_after_a_client(run: Any, timelines: list[Any]) -> Any:
                await cluster.put(cluster.key("second", b"alice"), {item_key(7): b"meanwhile"})
                return await write(run, timelines)

            monkeypatch.setattr(table_restore._TableRestore, "_write", write_after_a_client)
            assert counts(await restore(cluster, target, into="second", owner="alice", overwrite=True)) == (0, 0, 1, 0)
            assert await contents(cluster, "second", [b"alice"]) == {b"alice": [(item_key(7), b"meanwhile")]}

    virtual_time.run(asyncio.wait_for(body(), 300))


def as_format_1(target: Target) -> None:
    manifest = find_backup(target, None)
    parts = []
    for part in manifest.parts:
        table = pa.ipc.open_file(target.read(part.timelines)).read_all().drop_columns(["deleted_spans", "receipts"])
        sink = pa.BufferOutputStream()
        with pa.ipc.new_file(sink, table.schema) as writer:
            writer.write_table(table)
        written = target.write(part.timelines.name, [sink.getvalue().to_pybytes()])
        parts.append(msgspec.structs.replace(part, timelines=written))
    target.write(f"one/{MANIFEST}", [encode_manifest(msgspec.structs.replace(manifest, format=1, parts=parts))])


def test_expired_items_stay_away_also_from_format_1_in_a_cluster_with_other_buckets(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as old:
            await fill(old, "kept", spans=False)
            await old.sink("kept", 300, "expires", now_us=(KEPT.retention + 150) * 1_000_000)
            await take_backup(old.view, old.client, target, "one")
            then = await contents(old, "kept")
            assert then[b"erin"][-1][0] == item_key(150, b"\x00")
            await old.sink("kept", 300, "later", now_us=(KEPT.retention + 250) * 1_000_000)
            report = await restore(old, target, "kept")  # by the real time, all are older than the retention
            assert report.items == 0 < report.items_expired and "longer retention" in report.warnings[0]
            old.change_topology(tables={**old.topology.tables, "kept": POLICY})
            old.view.update(old.topology)
            report = await restore(old, target, "kept")
            assert (counts(report), report.items_expired) == ((0, 2, 0, 0), 0) and len(report.left_out) == 4
            assert not report.ok and "refuses 40 items" in report.errors[0]
        as_format_1(target)
        async with ScriptedCluster(tmp_path / "b", name="b", buckets=64) as new:
            await restore(new, target, "kept", into="t")
            assert await contents(new, "t") == then

    virtual_time.run(asyncio.wait_for(body(), 300))


def test_a_table_that_has_no_policy_any_more_comes_back_only_with_undelete(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path, tables=MORE) as cluster:
            await cluster.put(cluster.key("second", b"alice"), {item_key(7): b"to be erased"})
            await take_backup(cluster.view, cluster.client, target, "one")
            await cluster.wipe(cluster.key("second", b"alice"))
        async with ScriptedCluster(tmp_path) as cluster:
            with pytest.raises(InvalidRequest, match="pass --undelete"):
                await restore(cluster, target, "second", into="t")
            assert await contents(cluster, "t", [b"alice"]) == {b"alice": []}
            assert counts(await restore(cluster, target, "second", into="t", undelete=True)) == (1, 0, 0, 0)

    virtual_time.run(asyncio.wait_for(body(), 300))
