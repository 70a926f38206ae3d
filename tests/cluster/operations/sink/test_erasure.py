"""Scheduled runs erase deleted, replaced and expired values from all cold files, in time and in batches."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest
from clusters.marked_cluster import DAY_S, KINDS, MARKS, SETTINGS, START_S, WITHIN_S, MarkedCluster, marks_in
from fakes.sink_world import Crashed, crash_after
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.access.explain.explain import explain
from timetier.cluster.access.explain.explanation import ErasureView
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_of, item_key, split_timeline, timeline_hash
from timetier.cluster.model.messages import DiskRetry, FileWrite, FileWritten
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink import erasure
from timetier.cluster.operations.sink.run_record import compare_all_next
from timetier.cluster.operations.sink.storage_calls import strong_links

GRACE = replace(SETTINGS, orphan_grace_s=600.0)

pytestmark = pytest.mark.long


def with_marks(
    folder: Path, test: Callable[[MarkedCluster], Awaitable[None]], *, in_store: bool = False, **options: float
) -> None:
    """Run a test on a cluster whose marks have sunk and were deleted."""

    async def body() -> None:
        cluster = MarkedCluster(folder / "cluster", disks=2, buckets=16)
        async with cluster.use_object_store() if in_store else cluster:
            await cluster.fill(**options)
            await cluster.delete(**options)
            assert cluster.cold_marks() == set(MARKS)
            before = await cluster.pages(cluster.timelines)
            await test(cluster)
            assert await cluster.pages(cluster.timelines) == before

    virtual_time.run(body())


def day(number: float) -> float:
    return START_S + number * DAY_S


@pytest.mark.parametrize(("rewrite_bytes", "in_store"), [(0, False), (1 << 30, False), (0, True)])
def test_daily_runs_erase_every_kind_of_deletion_in_time(tmp_path: Path, rewrite_bytes: int, in_store: bool) -> None:
    async def test(cluster: MarkedCluster) -> None:
        settings, files = replace(GRACE, rewrite_bytes=rewrite_bytes), cluster.cold_files()
        for number in range(1, 7):  # they visit no table
            report = await cluster.run(day(number), settings=settings)
            assert not report.erasure_overdue_s
            assert number > 3 or cluster.cold_files() == files
        assert cluster.cold_marks() == {"kept"}
        assert day(4) <= report.erased_before < day(5)
        await take_backup(cluster.view, cluster.client, Target.of(str(tmp_path / "backup")), "one")
        assert marks_in(tmp_path / "backup", "**/*.arrow") == {"kept"}

    with_marks(tmp_path, test, in_store=in_store)


def test_files_of_a_release_without_erasure_are_swept_by_the_first_run(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        assert (await cluster.run(START_S + 60)).erased_before >= START_S + 60
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test, erase_within_s=0)


def test_restored_files_are_swept_by_the_next_run(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        await drive(compare_all_next(cluster.view, SETTINGS, START_S * 10**6), cluster.client)
        await cluster.run(START_S + 60)
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test)


def test_a_trickle_of_deletions_is_erased_in_batches(tmp_path: Path) -> None:
    async def body() -> None:
        async with MarkedCluster(tmp_path, buckets=16) as cluster:
            busy = cluster.key("t", b"busy")
            await cluster.put(busy, {item_key(at): b"old" for at in range(20)})
            await cluster.sink_all(("t",), 20)
            wrote = []
            for number in range(1, 14):
                await cluster.put(busy, {item_key(number): None})
                wrote += [number] * bool((await cluster.run(day(number), ("t",))).files)
            assert wrote == [4, 8, 12]
            await cluster.run(day(17))
            assert not (await cluster.run(day(21))).files, "nothing was deleted since"

    virtual_time.run(body())


def test_a_round_is_spread_over_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "_BUCKETS_PER_STEP", 4)
    monkeypatch.setattr(erasure, "_FILES_PER_STEP", 2)

    async def test(cluster: MarkedCluster) -> None:
        reports = [
            await cluster.run(day(3.5) + hour * 3_600, settings=replace(SETTINGS, rewrite_bytes=1))
            for hour in range(1, 23, 3)
        ]
        assert "later runs continue it" in reports[0].erasure_waits_for[0]
        assert sum(bool(report.files) for report in reports) >= 3
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test)


def test_a_long_grace_does_not_delay_erasure(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        settings = replace(SETTINGS, orphan_grace_s=10.0 * WITHIN_S)
        assert "not yet removed" in (await cluster.run(day(4), settings=settings)).erasure_waits_for[0]
        await cluster.run(day(5), settings=settings)
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test)


@pytest.mark.parametrize("in_store", [False, True])
def test_runs_that_end_anywhere_leave_nothing_behind(tmp_path: Path, in_store: bool) -> None:
    async def test(cluster: MarkedCluster) -> None:
        steps, report = 3, None
        while report is None or report.erased_before < day(4):
            steps += 7
            with contextlib.suppress(Crashed):
                report = await drive(crash_after(cluster.script(day(4) + steps * 60), steps), cluster.client)
        assert cluster.runs > 10
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test, in_store=in_store)


def test_partial_files_are_removed(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        piece = FileWrite("crashed-0123abcd-00001.arrow", 1, 0, MARKS["timeline"], False, 0)
        assert isinstance(await cluster.client.call("cold-0-1", piece, 60), FileWritten)
        await cluster.run(day(4))
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test)


def test_a_file_that_turns_up_in_an_object_store_after_a_round_is_removed_by_the_next(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        late = {f"group-0/{name}": data for name, data in cluster.cold_objects().items()}
        assert (await cluster.run(day(4))).erased_before >= day(4)
        cluster.objects.objects.update(late)
        assert cluster.cold_marks() > {"kept"}
        for number in range(5, 10):
            await cluster.run(day(number), settings=GRACE)
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test, in_store=True)


def test_a_disk_that_was_away_is_overdue_until_it_is_back_and_erased(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        folder = cluster.folder / "cold-0-2"
        ordinal = next(n for n in range(2) if marks_in(folder, f"disk-{n}/*.arrow") - {"kept"})
        cluster.cold["cold-0-2"].disk_manager.disk(ordinal).fail("its cable is loose")
        await cluster.run(day(4))
        report = await cluster.run(day(7.25))
        assert report.erasure_overdue_s == pytest.approx(DAY_S / 4, abs=3_600)
        assert f"cold-0-2 does not list disk {ordinal}" in report.erasure_waits_for[0]
        assert marks_in(cluster.folder, "cold-0-[01]/**/*.arrow") == {"kept"}
        assert cluster.cold_marks() > {"kept"}
        await cluster.client.call("cold-0-2", DiskRetry(ordinal), 60)
        await wait_for(lambda: cluster.cold["cold-0-2"].disk_manager.disk(ordinal).readable, "the disk to serve")
        await cluster.run(day(7.3))
        assert not (await cluster.run(day(7.4))).erasure_overdue_s
        assert cluster.cold_marks() == {"kept"}

    with_marks(tmp_path, test)


def test_a_block_without_a_good_copy_does_not_keep_the_rest_from_being_erased(tmp_path: Path) -> None:
    async def body() -> None:
        async with MarkedCluster(tmp_path, buckets=16) as cluster:
            await cluster.fill()
            await cluster.delete()
            bucket = bucket_of(cluster.of("other table"))
            links = (await drive(strong_links(cluster.view, [bucket], SETTINGS), cluster.client))[bucket]
            block = next(link for link in links if (link.table, link.window_start) == (b"u", 0)).blocks[0]
            for path in cluster.folder.glob(f"cold-*/*/{block.file}"):
                data = bytearray(path.read_bytes())
                data[block.offset + block.length - 1] ^= 1
                path.write_bytes(data)
            report = await cluster.run(day(8), may_fail=True)
            assert "can't be erased" in report.errors[0]
            assert report.erasure_overdue_s > 0
            shutil.copytree(tmp_path / "cold-0-0", tmp_path / "rest", ignore=shutil.ignore_patterns(block.file))
            assert marks_in(tmp_path / "rest", "**/*.arrow") == {"kept"}

    virtual_time.run(body())


def test_a_link_makes_replicas_wait_for_the_write_that_replaced_an_erased_row(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        await cluster.run(day(4))
        for kind in ("timeline", "span", "tombstone", "overwritten"):
            bucket, table, owner = split_timeline(cluster.of(kind))
            links = (await drive(strong_links(cluster.view, [bucket], SETTINGS), cluster.client))[bucket]
            assert max(link.needed_version(timeline_hash(table, owner)) for link in links) == 2

    with_marks(tmp_path, test)


def test_explain_says_what_is_still_to_be_erased(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        async def told(kind: str) -> ErasureView:
            _, table, owner = split_timeline(cluster.of(kind))
            script = explain(cluster.view, table.decode(), owner, None, None, now_us=0)
            return (await drive(script, cluster.client)).to_erase

        rows = {**dict.fromkeys(KINDS, 1), "timeline": 3, "other table": 3, "overwritten and sunk": 0, "kept": 0}
        assert {kind: (await told(kind)).cold_rows for kind in MARKS} == rows
        found = await told("span")
        assert set(found.cold_files) < cluster.cold_files()
        assert (found.erased_before_us, found.within_s) == (START_S * 10**6, WITHIN_S)
        assert "1 row in 1 cold file" in found.in_words()[0]
        await cluster.run(day(4))
        await cluster.run(day(4.1))  # a replica has applied the record of the run before
        for kind in MARKS:
            found = await told(kind)
            assert (found.cold_rows, found.unread_blocks) == (0, 0)
            assert (found.erased_before_us or 0) >= day(4) * 10**6

    with_marks(tmp_path, test)
