"""Backups beside writes and sinks, of large timelines, to other places, and again and again."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import json
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.fs
import pytest
from clusters.scripted_cluster import QUICK, Items, ScriptedCluster, named
from fakes.memory_files import MemoryFiles
from support import virtual_time
from support.backup_checks import check_backup
from support.waiting import wait_for
from timetier.cluster.errors import Corrupt, InvalidRequest, Unavailable
from timetier.cluster.model.keys import bucket_of, item_key, split_item_key, split_timeline
from timetier.cluster.model.messages import (
    Chosen,
    ChosenAll,
    DumpCut,
    Dumped,
    FileRead,
    Message,
    PeerBatch,
    Restore,
    encode,
)
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.spool import spool_file
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.sink.settings import SinkSettings

pytestmark = pytest.mark.long

Handler = Callable[[Message], Awaitable[Message | None]]
OWNERS = [b"owner-%d" % number for number in range(12)]
CALLS = SinkSettings(scan_bytes=4 << 10, call_timeout_s=5)
IMPATIENT = SinkSettings(call_timeout_s=0.2, attempts=1)
SMALL = BackupSettings(part_bytes=1 << 13, calls=CALLS)


class Memory:
    """What was written to timelines, version by version."""

    def __init__(self, cluster: ScriptedCluster) -> None:
        self.cluster = cluster
        self.states: dict[bytes, dict[int, Items]] = {}

    async def put(self, timeline: bytes, items: dict[bytes, bytes | None]) -> None:
        states = self.states.setdefault(timeline, {0: {}})
        last = max(states)
        after = {**states[last], **{key: value for key, value in items.items() if value is not None}}
        for key, value in items.items():
            if value is None:
                after.pop(key, None)
        # Only this task writes to the timeline, and it is known what the entry does before it is there.
        states[last + 1] = after
        assert await self.cluster.put(timeline, items) == last + 1

    def versions(self) -> dict[bytes, int]:
        return {timeline: max(states) for timeline, states in self.states.items()}


async def write_on(memory: Memory, timelines: list[bytes], seed: int, stop: asyncio.Event) -> None:
    """Write to timelines, one entry after the other, until told to stop."""
    random = Random(seed)
    for number in itertools.count():
        if stop.is_set():
            return
        timeline = random.choice(timelines)
        key = item_key(random.randrange(900), b"" if number % 2 else b"x")
        known = memory.states[timeline][max(memory.states[timeline])]
        deletes = random.random() < 0.2 and known
        items: dict[bytes, bytes | None] = {random.choice(sorted(known)): None} if deletes else {}
        await memory.put(timeline, items or {key: random.randbytes(30), item_key(950): b"%d" % number})


async def take(cluster: ScriptedCluster, target: Target, name: str, settings: BackupSettings = SMALL) -> BackupReport:
    return await take_backup(cluster.view, cluster.client, target, name, settings=settings)


async def expect_prefixes(
    cluster: ScriptedCluster, memory: Memory, low: dict[bytes, int], high: dict[bytes, int]
) -> None:
    """Each timeline is as it was at one version between these."""
    found = await cluster.pages(list(memory.states))
    for timeline, (version, rows) in found.items():
        items, versions = {key: value for key, value, _, _ in rows}, range(low[timeline], high[timeline] + 1)
        if version < 2**40:  # else its last entry was in doubt, and has a new version
            assert version in versions, named(timeline)
            versions = range(version, version + 1)
        assert items in [memory.states[timeline][one] for one in versions], named(timeline)


@pytest.mark.full
def test_a_backup_beside_writes_and_sinks_has_each_timeline_as_it_was_at_one_version(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as old:
            memory = Memory(old)
            timelines = [old.key("t", owner) for owner in OWNERS]
            for timeline in timelines:
                await memory.put(timeline, {item_key(10 * number): b"first" for number in range(40)})
            stop = asyncio.Event()
            writers = [asyncio.create_task(write_on(memory, timelines[at::2], at, stop)) for at in range(2)]
            runs: list[int] = []
            sinks = asyncio.create_task(sink_on(old, stop, runs))
            backups: list[tuple[dict[bytes, int], dict[bytes, int], BackupReport]] = []
            while len(backups) < 3 or (len(runs) < 3 and not sinks.done()):
                low = memory.versions()
                report = await take(old, target, f"b{len(backups)}")
                backups.append((low, memory.versions(), report))
            stop.set()
            await asyncio.gather(*writers)
            assert await sinks > 2, "sinks went on meanwhile"
            assert backups[-1][2].files_kept + backups[-1][2].files_copied > 0
        for number, (low, high, report) in enumerate(backups[-2:], 1):
            checked = check_backup(target, find_backup(target, report.name))
            assert checked.ok, checked.errors
            async with ScriptedCluster(
                tmp_path / f"new-{number}", name=f"n{number}", groups=2, cold_groups=number
            ) as new:
                manifest = find_backup(target, report.name)
                await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
                await expect_prefixes(new, memory, {t: max(low[t] - 1, 0) for t in low}, high)
                assert (await new.verify()).ok

    virtual_time.run(asyncio.wait_for(body(), 600))


async def sink_on(cluster: ScriptedCluster, stop: asyncio.Event, runs: list[int]) -> int:
    """`runs`: gets the number of each run when it begins."""
    while not stop.is_set():
        runs.append(len(runs) + 1)
        await cluster.sink("t", 100 + 40 * runs[-1], f"run-{runs[-1]}")
    return len(runs)


def test_a_bucket_that_sinks_while_it_is_read_is_as_at_the_cut(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as old:
            keys = [old.key("t", b"%d" % number) for number in range(2_000)]
            timelines = [key for key in keys if bucket_of(key) == 5][:8]
            for timeline in timelines:
                await old.put(timeline, {item_key(10 * number): b"value" * 9 for number in range(40)})
            sunk = asyncio.Event()

            def sinks_first(handle: Handler) -> Handler:
                async def handling(message: Message) -> Message | None:
                    cursor = message.dump.cursor if isinstance(message, DumpCut) else b""
                    # not another subtask's
                    if cursor > min(timelines) and bucket_of(cursor) == 5 and not sunk.is_set():
                        sunk.set()
                        await old.sink("t", 300, "between")
                        await wait_for(lambda: old.evicted() >= 30 * len(timelines), "rows to be evicted")
                    return await handle(message)

                return handling

            for name, service in old.storage.items():
                old.network.register(name, sinks_first(service.handle))
            expected = await old.pages(timelines)
            report = await take(old, target, "one", dataclasses.replace(SMALL, part_bytes=1 << 11))
            assert sunk.is_set()
            assert (report.cuts_lost, report.timelines, report.files) == ([], len(timelines), 0)
        assert check_backup(target, find_backup(target, None)).ok
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore_backup(new.view, new.client, new, target, find_backup(target, None), settings=QUICK)
            assert await new.pages(timelines) == expected

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_a_timeline_larger_than_an_answer_is_backed_up_and_restored_in_pieces_while_it_is_written(
    tmp_path: Path,
) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as old:
            memory = Memory(old)
            large, small = old.key("t", b"large"), old.key("u", b"small")
            for start in range(0, 600, 50):
                await memory.put(large, {item_key(at): b"%d" % at * 10 for at in range(start, start + 50)})
            await memory.put(small, {item_key(1): b"one"})
            stop = asyncio.Event()
            writer = asyncio.create_task(write_on(memory, [large], 7, stop))
            low = memory.versions()
            await take(old, target, "one")
            high = memory.versions()
            stop.set()
            await writer
        manifest = find_backup(target, "one")
        assert len(manifest.parts) > 2, "the timeline lies in several parts"
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            await expect_prefixes(new, memory, {t: max(low[t] - 1, 0) for t in low}, high)

    virtual_time.run(asyncio.wait_for(body(), 600))


@pytest.mark.full
def test_timelines_without_rows_fit_in_messages_with_all_their_request_ids(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        sizes: dict[type[Message], list[int]] = {Dumped: [], Restore: []}

        def weighed(handle: Handler) -> Handler:
            async def handling(message: Message) -> Message | None:
                answer = await handle(message)
                for seen in (message, answer):
                    if isinstance(seen, (Dumped, Restore)):
                        sizes[type(seen)].append(len(encode(seen)))
                return answer

            return handling

        async with ScriptedCluster(tmp_path / "a") as old:
            timelines = [old.key("t", b"%d" % number) for number in range(40)]
            for at in range(30):
                await asyncio.gather(*(old.put(timeline, {item_key(at): b"value"}) for timeline in timelines))
            for timeline in timelines:
                await old.wipe(timeline)
            for name, service in old.storage.items():
                old.network.register(name, weighed(service.handle))
            await take(old, target, "one")
            expected = await old.pages(timelines)
        manifest = find_backup(target, "one")
        assert len(manifest.parts) > 2, "parts are of bounded size too"
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            for name, service in new.storage.items():
                new.network.register(name, weighed(service.handle))
            settings = dataclasses.replace(QUICK, message_bytes=CALLS.scan_bytes)
            await restore_backup(new.view, new.client, new, target, manifest, settings=settings)
            assert await new.pages(timelines) == expected
        for kind, found in sizes.items():
            assert 0 < max(found) < 1.5 * CALLS.scan_bytes, kind

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_what_a_lagging_replica_lacks_is_in_the_backup(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as old:
            # Timelines whose first replica is another one, so that nobody waits for the one that is cut off.
            keys = [old.key("t", b"%d" % number) for number in range(40)]
            known, *fresh = [key for key in keys if old.view.routing.storage_order(key)[2] == "storage-0-0"]
            await old.put(known, {item_key(1): b"old"})
            for peer in (1, 2):
                old.network.cut("storage-0-0", f"storage-0-{peer}")
            acknowledged = {known: await old.put(known, {item_key(2): b"new"})}
            for timeline in fresh:
                acknowledged[timeline] = await old.put(timeline, {item_key(3): timeline})
            expected = await old.pages(list(acknowledged))
            assert {timeline: page[0] for timeline, page in expected.items()} == acknowledged
            lagging = old.storage["storage-0-0"]._life_cycle.replica
            assert lagging is not None
            assert max(lagging.core.timelines.chosen_of([known])) < 2
            assert not any(lagging.core.timelines.chosen_of(fresh))
            await take(old, target, "one")  # which asks storage-0-0 first
            for peer in (1, 2):
                old.network.cut("client", f"storage-0-{peer}")
            with pytest.raises(Unavailable):  # one replica alone can't tell what there is
                await take(old, target, "alone", dataclasses.replace(SMALL, calls=IMPATIENT))
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore_backup(new.view, new.client, new, target, find_backup(target, None), settings=QUICK)
            assert await new.pages(list(expected)) == expected

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_a_first_write_that_no_replica_at_hand_knows_to_be_chosen_is_in_the_backup(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as old:
            keys = [old.key("t", b"%d" % number) for number in range(40)]
            timeline = next(key for key in keys if old.view.routing.storage_order(key)[0] == "storage-0-1")
            handle = old.storage["storage-0-0"].handle

            async def hears_no_outcome(message: Message) -> Message | None:
                if isinstance(message, PeerBatch):
                    message.messages = [m for m in message.messages if not isinstance(m, (Chosen, ChosenAll))]
                return await handle(message)

            old.network.register("storage-0-0", hears_no_outcome)
            for peer in (0, 1):
                old.network.cut("storage-0-2", f"storage-0-{peer}")
            assert await old.put(timeline, {item_key(1): b"acknowledged"}) == 1
            await old.stop_nodes("storage-0-1")
            old.network.heal()
            old.network.register("storage-0-0", handle)
            replicas = [old.storage[f"storage-0-{number}"]._life_cycle.replica for number in (0, 2)]
            assert [replica and replica.core.timelines.of(timeline).chosen for replica in replicas] == [0, 0]
            await take(old, target, "one")  # which asks storage-0-0 first, and storage-0-2 what else there is
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore_backup(new.view, new.client, new, target, find_backup(target, None), settings=QUICK)
            version, rows = (await new.pages([timeline]))[timeline]
            assert [value for _, value, _, _ in rows] == [b"acknowledged"]
            assert version == 1, "the backup has had the entry settled"

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_later_backups_copy_only_cold_files_that_are_not_there(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target(pa.fs.PyFileSystem(MemoryFiles()), "backups", "memory")
        async with ScriptedCluster(tmp_path / "a") as old:
            timelines = [old.key("t", owner) for owner in OWNERS]
            for timeline in timelines:
                await old.put(timeline, {item_key(10 * number): b"value" * 9 for number in range(60)})
            await old.sink("t", 300, "first")
            first = await take(old, target, "one")
            assert (first.files_copied, first.files_kept) == (first.files, 0)
            again = await take(old, target, "two")
            assert (again.files_copied, again.files_kept, again.copied_bytes) == (0, first.files, 0)
            await old.quiesce()
            await old.sink("t", 500, "second")
            third = await take(old, target, "three")
            assert third.files_copied + third.files_kept == third.files
            assert third.files_copied > 0
            # One that broke off has left a whole file and a half one, and no manifest.
            files = target.filesystem.handler.files
            whole, half = [name for name in sorted(files) if "/cold/" in name][:2]
            files[half] = files[half][: len(files[half]) // 2]
            for name in [name for name in files if name.endswith("manifest.json")]:
                del files[name]
            with pytest.raises(Corrupt, match=r"manifest\.json is missing"):
                find_backup(target, None)
            fourth = await take(old, target, "four")
            kept = {name.rpartition("/")[2] for name in (whole, half)}
            assert kept <= set(target.entries("cold")[1])
            assert (fourth.files_copied, fourth.files_kept) == (1, fourth.files - 1)
            assert check_backup(target, find_backup(target, None)).ok
            with pytest.raises(InvalidRequest, match="exists already"):
                await take(old, target, "four")
            expected = await old.pages(timelines)
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore_backup(new.view, new.client, new, target, find_backup(target, "four"), settings=QUICK)
            assert await new.pages(timelines) == expected

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_a_backup_for_which_there_was_no_room_can_be_taken_again_under_its_name(tmp_path: Path) -> None:
    async def body() -> None:
        files = MemoryFiles()
        target = Target(pa.fs.PyFileSystem(files), "backups", "memory")
        async with ScriptedCluster(tmp_path / "a") as old:
            for owner in OWNERS:
                await old.put(old.key("t", owner), {item_key(10 * number): b"value" for number in range(60)})
            await old.sink("t", 300, "first")
            for number, full_at in enumerate((".arrow", "items-00001.arrow", "cold-files.arrow", "manifest.json")):
                files.full_at, name, before = full_at, f"backup-{number}", set(files.files)
                with pytest.raises(Unavailable, match="No space left"):
                    await take(old, target, name)
                halves = [file for file in files.files.keys() - before if file.endswith(full_at)]
                assert not halves, "half a file only takes room"
                with pytest.raises(Corrupt, match=r"manifest\.json is missing"):
                    find_backup(target, name)
                files.full_at = None
                await take(old, target, name)
                assert check_backup(target, find_backup(target, name)).ok

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_a_disk_without_room_for_files_on_their_way_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "away"))
    with pytest.raises(Unavailable, match=r"away.*TMPDIR"), spool_file():
        pass


def test_a_folder_with_other_files_is_left_alone(tmp_path: Path) -> None:
    async def body() -> None:
        letter = tmp_path / "home" / "letters" / "to-alice.txt"
        letter.parent.mkdir(parents=True)
        letter.write_text("Dear Alice")
        async with ScriptedCluster(tmp_path / "a") as old:
            with pytest.raises(InvalidRequest, match="letters holds to-alice"):
                await take(old, Target.of(str(tmp_path / "home")), "letters")
        assert letter.read_text() == "Dear Alice"

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_clusters_that_were_restored_from_one_backup_can_share_a_folder(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a", buckets=256) as old:
            timelines = [old.key("t", owner) for owner in OWNERS]
            for timeline in timelines:
                await old.put(timeline, {item_key(10 * number): b"value" for number in range(60)})
            await old.sink("t", 300, "first")
            await take(old, target, "first")
        manifest = find_backup(target, "first")
        for name, cold_groups in (("b", 2), ("c", 3)):  # blocks come to lie in other files in each of them
            async with ScriptedCluster(tmp_path / name, name=name, cold_groups=cold_groups, buckets=256) as new:
                await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
                await take(new, target, name)
        for name in ("first", "b", "c"):
            assert check_backup(target, find_backup(target, name)).errors == []

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_a_backup_by_reference_is_restored_with_the_cold_folders(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as old:
            timelines = [old.key("t", owner) for owner in OWNERS]
            for timeline in timelines:
                await old.put(timeline, {item_key(10 * number): b"value" for number in range(60)})
            await old.sink("t", 300, "first")
            report = await take(old, target, "one", dataclasses.replace(SMALL, copy_cold=False))
            assert (report.files_copied, target.entries("cold")) == (0, ([], {}))
            expected = await old.pages(timelines)
            read: list[Message] = []

            def noting(handle: Handler) -> Handler:
                async def handling(message: Message) -> Message | None:
                    read.extend([message] if isinstance(message, FileRead) else [])
                    return await handle(message)

                return handling

            for name, node in old.cold.items():
                old.network.register(name, noting(node.handle))
            old.network.kill("cold-0-2")
            again = await take(old, target, "two", dataclasses.replace(SMALL, copy_cold=False))
            assert (again.files, again.cold_bytes) == (report.files, report.cold_bytes)
            assert not read, "a cold file never changes, and an earlier backup knows its checksum"
        manifest = find_backup(target, None)
        checked = check_backup(target, manifest)
        assert (checked.ok, checked.files_not_checked) == (True, report.files)
        folders = Target.of(str(tmp_path / "a" / "cold-0-1"))
        assert check_backup(target, manifest, elsewhere=folders).files == report.files
        async with ScriptedCluster(tmp_path / "b", name="b", cold_groups=2) as new:
            with pytest.raises(Corrupt, match=r"cold file .* is missing.*--cold-from"):
                await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            assert new.topology.restoring is None, "nothing was begun"
            await restore_backup(new.view, new.client, new, target, manifest, elsewhere=folders, settings=QUICK)
            assert await new.pages(timelines) == expected

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_the_items_of_a_backup_can_be_read_with_arrow_alone(tmp_path: Path) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path / "a") as old:
            memory = Memory(old)
            timelines = [old.key("t", owner) for owner in OWNERS]
            for timeline in timelines:
                await memory.put(timeline, {item_key(10 * number): b"value" for number in range(60)})
            await old.sink("t", 300, "first")
            await old.quiesce()
            assert old.evicted() > 0
            for timeline in timelines[::2]:
                await memory.put(timeline, {item_key(20): None, item_key(30): b"late"})
            states = memory.states[timelines[1]]
            low, high = item_key(200), item_key(400)
            left = {key: value for key, value in states[max(states)].items() if not low <= key < high}
            states[await old.erase(timelines[1], 200, 400)] = left
            expected = {}
            for name in ("one", "two"):  # what was deleted before the second has left all rows but those of the first
                await take(old, Target.of(str(tmp_path / "backups")), name)
                expected[name] = {
                    (split_timeline(timeline)[2], *split_item_key(key)): value
                    for timeline, states in memory.states.items()
                    for key, value in states[max(states)].items()
                }
                for timeline in timelines:
                    await memory.put(timeline, {item_key(50): None, item_key(60): b"later"})
                evicted = old.evicted()
                await old.sink("t", 300, f"after-{name}")
                await old.quiesce()
                assert old.evicted() > evicted
            for name, items in expected.items():
                assert read_by_arrow(tmp_path / "backups", name, "t") == items

    virtual_time.run(asyncio.wait_for(body(), 600))


def read_by_arrow(folder: Path, name: str, table: str) -> dict[tuple[bytes, int, bytes], bytes]:
    """Values by owner, timestamp and id, with only pyarrow and MessagePack, as in docs/internals/backup-format.md."""
    parts = json.loads((folder / name / "manifest.json").read_bytes())["backup"]["parts"]

    def rows_of(kind: str) -> list[dict[str, Any]]:
        files = [folder / part[kind]["name"] for part in parts]
        return [row for file in files for row in pa.ipc.open_file(file).read_all().to_pylist()]

    timelines = [row for row in rows_of("timelines") if row["table"] == table]
    wiped = {row["owner"]: row["wiped"] for row in timelines}
    spans = {row["owner"]: row["deleted_spans"] for row in timelines}

    def is_deleted(row: dict[str, Any]) -> bool:
        key = (row["timestamp"] + 2**63).to_bytes(8, "big") + row["id"].replace(b"\0", b"\0\xff") + b"\0\1"
        return row["version"] <= wiped[row["owner"]] or any(
            row["version"] <= span["version"] and span["low"] <= key and (not span["high"] or key < span["high"])
            for span in spans[row["owner"]]
        )

    rows = rows_of("items")
    of_links = [row for row in rows if not (row["table"] or row["deleted"]) and row["timestamp"] > -(2**63)]
    links = [msgspec.msgpack.decode(row["value"]) for row in of_links]
    live = {(block[0], block[1]) for link in links for block in link[13]}  # file and offset
    rows = [row for row in rows if row["table"] == table]
    for path in {folder / "cold" / file for file, _ in live}:
        reader = pa.ipc.open_file(path)
        if reader.schema.metadata[b"timetier.table"].decode() == table:
            index = json.loads(reader.metadata[b"timetier.index"])
            offsets = [block[index["columns"].index("offset")] for block in index["blocks"]]
            for number in [number for number, offset in enumerate(offsets) if (path.name, offset) in live]:
                rows += reader.get_batch(number).to_pylist()
    found: dict[tuple[bytes, int, bytes], tuple[int, bool, bytes]] = {}
    for row in rows:
        key = row["owner"], row["timestamp"], row["id"]
        if row["version"] > found.get(key, (0,))[0] and not is_deleted(row):
            found[key] = row["version"], row.get("deleted", False), row["value"]
    return {key: value for key, (_, deleted, value) in found.items() if not deleted}
