"""After a restore, a key whose write is in the backup gets its first answer, and any other key writes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest
import timetier
from clusters import many_groups
from clusters.clocked_cluster import ClockedCluster, play
from clusters.scripted_cluster import QUICK
from fakes.pickled_tasks import PickledTasks
from support.backup_checks import check_backup
from support.waiting import TIMEOUT_S
from timetier.cluster.access.requests.keyed_writes import OnceKey
from timetier.cluster.api.client.batches import Batch
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.errors import ItemExists, KeyReused, OutcomeUnknown, TimeTierError
from timetier.cluster.model.keys import is_internal, table_in
from timetier.cluster.model.messages import Accept, Accepts, Chosen, ChosenAll, Entries, Message, PeerBatch
from timetier.cluster.operations.backup.archive import format as backup_format
from timetier.cluster.operations.backup.archive.dump import DumpPosition
from timetier.cluster.operations.backup.archive.format import NEWEST_FORMAT, TIMELINES
from timetier.cluster.operations.backup.archive.reader import find_backup, read_part
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, restore_table
from timetier.cluster.operations.backup.take import bucket_reader, take
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.sink.settings import SinkSettings

from ...access.requests.test_keyed_writes import WRITES, leave_out_tags
from . import test_subtasks
from .test_consumer_groups import CONFIG, command
from .test_survivors import ROW_BY_ROW, SURVIVOR, disaster, owners_of_the_lost

pytestmark = pytest.mark.long

HOUR_US = 3_600_000_000
USUAL = BackupSettings()
IN_PIECES = replace(USUAL, part_bytes=2_000, calls=SinkSettings(scan_bytes=150))

Steps = Callable[[ClockedCluster], Awaitable[None]]


def target_of(cluster: ClockedCluster) -> Target:
    return Target.of(str(cluster.folder.parent / "backups"))


async def back_up(cluster: ClockedCluster, name: str = "one", settings: BackupSettings = USUAL) -> BackupReport:
    return await take_backup(cluster.store.view, cluster.client, target_of(cluster), name, settings=settings)


def play_restored(folder: Path, steps: Steps, name: str = "one", **options: Any) -> None:
    """Take steps in a new cluster that has a backup."""

    async def restored(cluster: ClockedCluster) -> None:
        target = target_of(cluster)
        manifest = find_backup(target, name)
        assert check_backup(target, manifest).errors == []
        await restore_backup(cluster.store.view, cluster.client, cluster, target, manifest, settings=QUICK)
        await asyncio.sleep(1.0)
        await steps(cluster)

    play(folder, restored, **options)


def receipts_in(cluster: ClockedCluster, name: str) -> bytes:
    manifest = find_backup(target := target_of(cluster), name)
    states = [state for part in manifest.parts for state in read_part(target, part, manifest.buckets)]
    return b"".join(state.receipts or b"" for state in states)


async def answers_of_the_job(table: AsyncTable) -> list[Any]:
    answers = []
    for number, write in enumerate(WRITES[:-2]):  # the last two would delete the popped items
        try:
            answers.append(await write(table)(idempotency_key=f"step {number}"))
        except ItemExists as error:
            answers.append((error.message, error.version))
    return answers


@pytest.mark.parametrize("settings", [USUAL, IN_PIECES])
def test_a_job_that_is_run_again_writes_only_what_the_backup_lacks(tmp_path: Path, settings: BackupSettings) -> None:
    first: dict[str, Any] = {}

    async def old(cluster: ClockedCluster) -> None:
        table = cluster.table
        first["once"] = await table.append("once", b"first", idempotency_key=OnceKey("reply"))
        first["sunk"] = [await table.put("sunk", at, b"", idempotency_key=f"put {at}") for at in range(140)]
        await cluster.sink(before=1_000)
        first["all"] = await answers_of_the_job(table)
        await table.put("deleted", 1, b"popped, then deleted")
        await table.pop("deleted", 1, idempotency_key="pop")
        await table.delete_timeline("deleted")
        await back_up(cluster, settings=settings)
        assert b"popped, then deleted" not in receipts_in(cluster, "one")
        await table.append("once", b"lost", idempotency_key="later")

    async def new(cluster: ClockedCluster) -> None:
        table, owners = cluster.table, ["alice", "bob", "once", "sunk"]
        pages = await table.timelines(owners)
        assert await answers_of_the_job(table) == first["all"]
        with pytest.raises(OutcomeUnknown, match="erased"):
            await table.pop("deleted", 1, idempotency_key="pop")
        assert [await table.put("sunk", at, b"", idempotency_key=f"put {at}") for at in range(140)] == first["sunk"]
        assert await table.append("once", b"other", idempotency_key=(key := OnceKey("reply"))) == first["once"]
        assert key.differed
        with pytest.raises(KeyReused):
            await table.put("sunk", 0, b"other", idempotency_key="put 0")
        assert await table.timelines(owners) == pages
        await table.append("once", b"again", idempotency_key="later")
        assert await cluster.values("once") == [b"first", b"again"]

    play(tmp_path / "old", old)
    play_restored(tmp_path / "new", new)


def test_keys_come_into_another_number_of_groups_by_tasks(tmp_path: Path) -> None:
    target, owners, answers = Target.of(str(tmp_path / "backups")), test_subtasks.OWNERS, []

    async def charge(cluster: many_groups.ManyGroups) -> None:
        table = cluster.connect().table("t")
        answers.append(await table.append_many([(one, b"charge") for one in owners], idempotency_key="k"))
        assert await test_subtasks.contents(cluster) == [[b"charge"]] * len(owners)

    async def old(cluster: many_groups.ManyGroups) -> None:
        await charge(cluster)
        await test_subtasks.take(cluster, target, "one", PickledTasks(cluster))

    async def new(cluster: many_groups.ManyGroups) -> None:
        await test_subtasks.restore(cluster, target, find_backup(target, "one"), PickledTasks(cluster))
        await charge(cluster)

    many_groups.play(tmp_path / "old", old)
    many_groups.play(tmp_path / "new", new, storage_groups=3, cold_groups=1, cluster_id="another")
    assert answers[0] == answers[1]


@pytest.mark.parametrize("is_from_survivors", [False, True])
def test_the_key_of_an_entry_that_is_only_accepted_is_kept(tmp_path: Path, is_from_survivors: bool) -> None:
    answers = []

    def only_accepts(node: str, message: Message) -> None:
        if node == SURVIVOR and isinstance(message, PeerBatch):
            message.messages = [one for one in message.messages if isinstance(one, Accept | Accepts)]

    async def write(cluster: ClockedCluster) -> None:
        appends, pops = owners_of_the_lost(cluster, 2)
        appended = await cluster.table.append(appends, b"a", idempotency_key="k")
        answers.append((appended, await cluster.table.pop(pops, 1, idempotency_key="k")))
        assert [await cluster.values(appends), await cluster.values(pops)] == [[b"a"], []]

    async def before(cluster: ClockedCluster) -> None:
        await cluster.table.put(owners_of_the_lost(cluster, 2)[1], 1, b"job", idempotency_key="earlier")
        await asyncio.sleep(1.0)
        cluster.intercept = only_accepts
        await write(cluster)
        if not is_from_survivors:
            await back_up(cluster)  # no replica has stored yet that they are chosen

    if is_from_survivors:
        disaster(tmp_path, before, write, ROW_BY_ROW)
    else:
        play(tmp_path / "old", before)
        play_restored(tmp_path / "new", write)
    assert answers[0] == answers[1] and (popped := answers[0][1]) and popped.value == b"job"


@pytest.mark.parametrize("settings", [USUAL, replace(ROW_BY_ROW, from_survivors=False)])
def test_the_first_write_after_a_restore_keeps_its_key_while_its_jump_is_open(
    tmp_path: Path, settings: BackupSettings
) -> None:
    batch, first_time = Batch().delete_range(before=2).append(b"new"), []

    def only_accepts(node: str, message: Message) -> None:
        if isinstance(message, PeerBatch):
            message.messages = [one for one in message.messages if not isinstance(one, Chosen | ChosenAll | Entries)]

    async def first(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("a", at, b"old") for at in (1, 2)], idempotency_key="earlier")
        await back_up(cluster)

    async def second(cluster: ClockedCluster) -> None:
        cluster.intercept = only_accepts
        first_time.append(await cluster.table.apply("a", batch, idempotency_key="k"))
        await cluster.stop_nodes(cluster.names[cluster.first_replica("a")])
        await back_up(cluster, "two", settings)

    async def third(cluster: ClockedCluster) -> None:
        assert await cluster.table.apply("a", batch, idempotency_key="k") == first_time[0]
        newest = (await cluster.table.timeline("a")).items[0]
        assert newest.version == first_time[0].version, "the backup has had the entry settled"
        assert await cluster.values("a") == [b"old", b"new"]

    play(tmp_path / "first", first)
    play_restored(tmp_path / "second", second)
    play_restored(tmp_path / "third", third, "two")


def test_a_key_lasts_for_the_rest_of_its_time_and_no_backup_keeps_it_for_longer(tmp_path: Path) -> None:
    async def old(cluster: ClockedCluster) -> None:
        await cluster.table.put("idle", 1, b"")
        await cluster.table.append("a", b"early", idempotency_key=OnceKey("early"))
        await cluster.table.append("b", b"early", idempotency_key="early")
        await asyncio.sleep(1.0)
        cluster.passed_us += 10 * HOUR_US
        await cluster.table.append("a", b"late", idempotency_key="late")
        await asyncio.sleep(5.0)
        await back_up(cluster, "first")
        assert (await back_up(cluster)).timelines_reused == 3 and receipts_in(cluster, "one")
        cluster.passed_us += 30 * HOUR_US
        await asyncio.sleep(5.0)
        assert (await back_up(cluster, "later")).timelines_reused == 1 and not receipts_in(cluster, "later")

    async def new(cluster: ClockedCluster) -> None:
        await cluster.table.append("a", b"late", idempotency_key="late")
        await cluster.table.append("a", b"anew", idempotency_key=OnceKey("early"))
        assert await cluster.values("a") == [b"early", b"late", b"anew"]

    play(tmp_path / "old", old)
    play_restored(tmp_path / "new", new, skew_us=25 * HOUR_US)


def test_a_repeated_write_or_drop_does_nothing(tmp_path: Path) -> None:
    async def rows(fails_at: int) -> AsyncIterator[tuple[str, int, bytes]]:
        for at in range(5):
            if at == fails_at:
                raise ConnectionError
            yield "a", at, b"%d" % at

    answers = []

    async def old(cluster: ClockedCluster) -> None:
        await cluster.table.put("dropped", 1, b"")
        answers.append(await cluster.store.drop_table("t", idempotency_key="drop"))
        with pytest.raises((ConnectionError, TimeTierError)):
            await cluster.table.write(rows(3), idempotency_key="import")
        await cluster.table.delete("a", 0)
        await back_up(cluster)

    async def new(cluster: ClockedCluster) -> None:
        assert await cluster.store.drop_table("t", idempotency_key="drop") == answers[0]
        await cluster.table.write(rows(-1), idempotency_key="import")
        assert await cluster.values("a") == [b"1", b"2", b"3", b"4"]

    play(tmp_path / "old", old)
    play_restored(tmp_path / "new", new)


def test_the_restore_of_a_table_neither_brings_keys_nor_frees_any(tmp_path: Path) -> None:
    async def restore_t(cluster: ClockedCluster) -> None:
        target, choice = target_of(cluster), TableChoice("t", overwrite=True)
        await restore_table(cluster.store.view, cluster.client, target, find_backup(target, None), choice)

    async def old(cluster: ClockedCluster) -> None:
        await cluster.table.append("a", b"saved", idempotency_key="saved")
        await back_up(cluster)
        undone = await cluster.table.append("a", b"undone", idempotency_key="undone")
        await restore_t(cluster)
        await cluster.table.append("a", b"saved", idempotency_key="saved")
        assert await cluster.table.append("a", b"undone", idempotency_key="undone") == undone
        assert await cluster.values("a") == [b"saved"]

    async def other(cluster: ClockedCluster) -> None:
        await restore_t(cluster)
        await cluster.table.append("a", b"other", idempotency_key="saved")
        assert sorted(await cluster.values("a")) == [b"other", b"saved"]

    play(tmp_path / "old", old)
    play(tmp_path / "other", other)


def write_format_3(patch: pytest.MonkeyPatch) -> None:
    """Let backups be those of release 0.8: without receipts, and without any of the store's own timelines."""
    query, encode = DumpPosition.query, backup_format._encode

    def without_receipts(table: Any, *footer: Any) -> bytes:
        return encode(table.drop_columns("receipts") if "receipts" in table.schema.names else table, *footer)

    patch.setattr(take, "NEWEST_FORMAT", 3)
    patch.setattr(DumpPosition, "query", lambda *given: msgspec.structs.replace(query(*given), with_receipts=False))
    patch.setattr(bucket_reader, "is_backed_up", lambda timeline: not is_internal(table_in(timeline)))
    patch.setattr(backup_format, "_encode", without_receipts)


def test_backups_and_receipts_of_an_earlier_release_are_restored(tmp_path: Path) -> None:
    async def old(cluster: ClockedCluster) -> None:
        with pytest.MonkeyPatch.context() as patch:
            leave_out_tags(patch)
            write_format_3(patch)
            await cluster.table.append("a", b"once", idempotency_key=OnceKey("reply"))
            await cluster.table.write([("a", 1, b"")], idempotency_key="import")
            await back_up(cluster, "before")
        manifest = find_backup(target := target_of(cluster), None)
        assert (manifest.format, manifest.timelines) == (3, 1)
        assert pa.ipc.open_file(target.read(manifest.parts[0].timelines)).schema == TIMELINES
        await back_up(cluster, "after")
        assert find_backup(target, "after").format == NEWEST_FORMAT

    async def from_before(cluster: ClockedCluster) -> None:
        await cluster.table.append("a", b"twice", idempotency_key=OnceKey("reply"))
        assert await cluster.values("a") == [b"", b"once"]

    async def from_after(cluster: ClockedCluster) -> None:
        await cluster.table.delete("a", 1)
        await cluster.table.write([("a", 1, b"")], idempotency_key="import")
        assert await cluster.values("a") == [b"once"]

    play(tmp_path / "old", old)
    play_restored(tmp_path / "from-before", from_before, "before")
    play_restored(tmp_path / "from-after", from_after, "after")


@pytest.mark.usefixtures("outside_ray")
def test_a_local_store_keeps_the_keys_of_waiting_work_and_no_item_of_an_erased_owner(tmp_path: Path) -> None:
    def charge(store: timetier.LocalStore) -> Any:
        with store.table("orders").consume("g", timeout_s=TIMEOUT_S) as consumer:
            work = next(consumer)
            return store.table("charges").append("a", b"", idempotency_key=work.key(work.changes[0]))

    with timetier.local(config=CONFIG) as old:
        old.table("orders").append("a", b"")
        charged = charge(old)
        for owner in ("stays", "drops"):  # the second is also the name of a timeline of the store
            old.table("jobs").put(owner, 1, b"job")
            old.table("jobs").pop(owner, 1, idempotency_key="pop")
        old.table("gone").append("a", b"")
        old.drop_table("gone", idempotency_key="drop")
        old.table("gone").append("a", b"anew")
        assert command(old, "backup", tmp_path, "--name", "one") == 0
        assert command(old, "erase", "drops", "--yes", "--no-purge") == 0
        assert command(old, "backup", tmp_path, "--name", "two") == 0
    with timetier.local(config=CONFIG) as new:
        assert command(new, "restore", tmp_path, "--replace", "--name", "one") == 0
        assert (popped := new.table("jobs").pop("stays", 1, idempotency_key="pop")) and popped.value == b"job"
        with pytest.raises(OutcomeUnknown, match="erased"):
            new.table("jobs").pop("drops", 1, idempotency_key="pop")
        new.drop_table("gone", idempotency_key="drop")
        assert new.table("gone").count("a") == 1
        new.advance_clock("3d")
        assert charge(new) == charged
