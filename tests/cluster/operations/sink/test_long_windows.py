"""Old windows are merged: readers see the same, replicas evict the same, and no failure loses a link."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from clusters.marked_cluster import DAY_S, MARKS, SETTINGS, MarkedCluster
from clusters.scripted_cluster import POLICY, QUICK
from support import virtual_time
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.blocks.link import Link
from timetier.cluster.model.keys import MIN_TIMESTAMP, bucket_of, item_key
from timetier.cluster.model.messages import RANGE, Check, Checked, pack_i64, pack_u32
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.nodes.cold.file_store import FileStore
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink import window_merger
from timetier.cluster.operations.sink.merge_policy import due_merges, split_at_horizon
from timetier.cluster.operations.sink.plan import CutOffs, standing_cut_offs
from timetier.cluster.operations.sink.report import SinkReport
from timetier.cluster.operations.sink.run_record import MergeSearch
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.cluster.operations.sink.storage_calls import read_links, strong_links
from timetier.jobs.commands.sink import report_text

NOW_S = 2_300  # a dozen windows are old by then
APART, MERGED = [(0, 100), (100, 200), (200, 300)], [(0, 300)]
UNMERGED = replace(SETTINGS, merge_windows=())
ALL_ROWS = CutOffs(1_000, 1 << 62)


def link(start: int, end: int = 0, raw_bytes: int = 1) -> Link:
    return Link(1, 0, b"t", start, end or start + 100, 1, end or start + 100, 0, b"", b"", 1, raw_bytes, "run", [])


def merged(links: list[Link], old_before: int, horizon: int = MIN_TIMESTAMP) -> list[tuple[int, int]]:
    merges = due_merges(links, POLICY, SinkSettings(), old_before=old_before, horizon=horizon)
    return [(merge[0].window_start, merge[-1].window_end) for merge in merges]


def test_the_longest_window_that_is_old_and_fits_into_memory_is_merged() -> None:
    links = [link(start) for start in range(0, 6_700, 100)]
    assert merged(links, 6_650) == [(0, 4_800), (4_800, 6_000), (6_000, 6_300), (6_300, 6_600)]
    large = [link(start, raw_bytes=20 << 20) for start in range(0, 1_200, 100)]
    assert merged(large, 1_200) == [(0, 300), (300, 600), (600, 900), (900, 1_200)]
    assert merged([link(0, 1_200), link(1_200, 1_500), link(1_500)], 1_700) == []
    assert merged([link(0), link(100, 350)], 1_000) == [], "after a change of the table's window"


@pytest.mark.parametrize("horizon", range(1, 4_800, 137))
def test_what_is_split_for_expiry_is_not_merged_again(horizon: int) -> None:
    parts = [(window.start, window.end) for window in split_at_horizon(link(0, 4_800), POLICY, SinkSettings(), horizon)]
    assert parts[0] == (0, horizon // 100 * 100 + 100) and parts[-1][1] == 4_800 and len(parts) <= 9
    assert all(one[1] == other[0] for one, other in pairwise(parts))
    assert merged([link(*part) for part in parts], 10_000, horizon) == []


def test_a_search_of_all_buckets_begins_when_it_is_due_and_the_last_has_ended() -> None:
    def following(search: MergeSearch, now_us: int, *, has_no_blocks: bool = False) -> MergeSearch:
        return search.next(now_us, every_s=1e-4, buckets=16, has_no_blocks=has_no_blocks)

    ended = MergeSearch(50, 16, 16)
    noted = ended.including(7).including(3)
    unfinished = MergeSearch(50, 8, 16)
    assert noted == MergeSearch(50, 3, 8)
    assert [following(search, 149) for search in (ended, noted, unfinished)] == [ended, noted, unfinished]
    assert following(ended, 150) == following(noted, 150) == MergeSearch(150, 0, 16)
    assert following(unfinished, 150) == unfinished
    assert following(ended, 49) == MergeSearch(49, 0, 16), "the clock has gone back"
    assert following(MergeSearch(), 1) == MergeSearch(1, 0, 16)
    assert following(MergeSearch(), 1, has_no_blocks=True) == MergeSearch(1, 16, 16)


class Aged(MarkedCluster):
    """Quiet buckets with three windows of table `t`, as an earlier release has left them."""

    async def age(self, buckets: int = 1) -> None:
        keys = [self.key("t", b"%d" % number) for number in range(3_000)]
        for bucket in range(buckets):
            own = [key for key in keys if bucket_of(key) == bucket][:4]
            for key, kind in zip(own, ("kept", "timeline", "span", "tombstone"), strict=True):
                await self.put(key, {item_key(10): b"a", item_key(110): MARKS[kind], item_key(210): b"c"})
            self.timelines += own
        await self.sink_all(("t",), 12 * buckets, settings=UNMERGED)
        await self.quiesce()

    async def merge(self, at_s: float = NOW_S, **options: Any) -> SinkReport:
        before = await self.pages(self.timelines)
        report = await self.run(at_s, ("t",), ALL_ROWS, **options)
        assert await self.pages(self.timelines) == before
        return report

    async def windows(self, bucket: int = 0) -> list[tuple[int, int]]:
        links = (await drive(strong_links(self.view, [bucket], SETTINGS), self.client))[bucket]
        return sorted((link.window_start, link.window_end) for link in links)


def aged(folder: Path, test: Callable[[Aged], Awaitable[None]], buckets: int = 1) -> None:
    async def body() -> None:
        async with Aged(folder / "cluster") as cluster:
            await cluster.age(buckets)
            await test(cluster)

    virtual_time.run(body())


@pytest.mark.long
@pytest.mark.parametrize("merges_first", [False, True])
def test_values_deleted_before_or_after_a_merge_are_erased_in_time(tmp_path: Path, merges_first: bool) -> None:
    async def test(cluster: Aged) -> None:
        assert not merges_first or (await cluster.merge()).merged_windows == 3
        await cluster.wipe(cluster.timelines[1])
        await cluster.erase(cluster.timelines[2], 100, 120)
        await cluster.put(cluster.timelines[3], {item_key(110): None, item_key(120): b"late"})
        await cluster.merge()
        assert await cluster.windows() == MERGED
        for day in range(1, 7):
            await cluster.run(NOW_S + day * DAY_S)
        await cluster.quiesce()
        assert cluster.cold_marks() == {"kept"} and (await cluster.verify()).ok

    aged(tmp_path, test)


@pytest.mark.long
def test_quiet_buckets_are_merged_at_a_pace_and_the_report_says_so(tmp_path: Path) -> None:
    async def test(cluster: Aged) -> None:
        paced = replace(SETTINGS, rewrite_bytes=1)
        reports = [await cluster.merge(NOW_S + number, settings=paced) for number in range(4)]
        assert [report.merged_windows for report in reports] == [3, 3, 3, 0]
        assert [bool(report.unmerged_buckets) for report in reports] == [True, True, False, False]
        assert [await cluster.windows(bucket) for bucket in range(3)] == [MERGED] * 3
        text = report_text({"id": "run", "state": "succeeded", **reports[0].to_dict()})  # type: ignore[typeddict-item]
        assert "old windows merged into longer ones: 3 (" in text and "a later run may merge: 128" in text

    aged(tmp_path, test, buckets=3)


@pytest.mark.long
def test_a_new_window_among_old_ones_is_merged_by_the_next_run(tmp_path: Path) -> None:
    async def test(cluster: Aged) -> None:
        await cluster.merge()
        await cluster.put(cluster.timelines[0], {item_key(310): b"late", item_key(510): b"later"})
        await cluster.quiesce()
        assert (await cluster.merge(NOW_S + 1)).rows == 2 and len(await cluster.windows()) == 3
        await cluster.merge(NOW_S + 2)
        assert await cluster.windows() == [*MERGED, (300, 600)]

    aged(tmp_path, test)


@pytest.mark.long
def test_no_link_goes_if_a_full_disk_refuses_the_merged_window(tmp_path: Path) -> None:
    def full(*_: Any, **__: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async def test(cluster: Aged) -> None:
        with mock.patch.object(FileStore, "_write", full):
            report = await cluster.merge(may_fail=True)
        assert "did not accept" in report.errors[0] and await cluster.windows() == APART
        await cluster.merge(NOW_S + 1)
        assert await cluster.windows() == MERGED

    aged(tmp_path, test)


@pytest.mark.long
def test_nothing_is_merged_by_the_scan_of_a_replica_that_omits_timelines(tmp_path: Path) -> None:
    scan = window_merger.scan_bucket  # type: ignore[attr-defined]

    def as_an_earlier_release(run: Any, task: Any, *rest: Any, **more: Any) -> Any:
        return scan(run, replace(task, every_timeline=False), *rest, **more)

    async def test(cluster: Aged) -> None:
        with mock.patch.object(window_merger, "scan_bucket", as_an_earlier_release):
            await cluster.merge()
        assert await cluster.windows() == APART

    aged(tmp_path, test)


@pytest.mark.long
def test_a_merged_link_that_would_overlap_another_is_never_written(tmp_path: Path) -> None:
    def without_the_middle(links: list[Link], *_: Any, **__: Any) -> list[list[Link]]:
        return [[links[0], links[2]]]

    async def test(cluster: Aged) -> None:
        with (
            mock.patch.object(window_merger, "due_merges", without_the_middle),
            pytest.raises(AssertionError, match="A merged link replaces all that it overlaps"),
        ):
            await cluster.merge()
        assert await cluster.windows() == APART

    aged(tmp_path, test)


@pytest.mark.long
def test_a_replica_that_has_missed_all_links_but_the_merged_one_evicts_by_it(tmp_path: Path) -> None:
    async def body() -> None:
        async with Aged(tmp_path, buckets=16) as cluster:
            timeline = cluster.key("t", b"alice")
            await cluster.put(timeline, {item_key(at): b"value" for at in (10, 110, 210)})
            await cluster.quiesce()
            await cluster.stop_nodes("storage-0-2")
            await cluster.run(NOW_S, ("t",), ALL_ROWS)
            assert (await cluster.run(NOW_S + 1, ("t",), standing_cut_offs(POLICY, NOW_S * 10**6))).merged_windows == 3
            await cluster.start_storage(0, 2)
            await cluster.ready()
            await cluster.quiesce()
            assert cluster.storage["storage-0-2"].counters.totals["rows_evicted"] == 3 and (await cluster.verify()).ok

    virtual_time.run(body())


@pytest.mark.full
def test_with_a_retention_windows_are_merged_and_split_again_as_they_expire(tmp_path: Path) -> None:
    for windows in (12, 24):
        expire(tmp_path / str(windows), windows)


def expire(tmp_path: Path, windows: int) -> None:
    """Run the sink once in each window, with a retention of so many."""
    policy = TablePolicy(per_second=1, cold_after=100, window=100, retention=100 * windows)
    settings = replace(SETTINGS, merge_every_s=100)

    async def body() -> None:
        async with Aged(tmp_path, buckets=16, tables={"t": policy}) as cluster:
            timeline, times, counts = cluster.key("t", b"alice"), range(5, 3_600, 20), []
            await cluster.put(timeline, {item_key(at): b"%d" % at for at in times})
            await cluster.quiesce()
            for now_s in range(1_350, 3_700, 100):
                await cluster.run(now_s, ("t",), CutOffs(now_s - 100, 1 << 62), settings=settings, erase_within_s=150)
                kept = [b"%d" % at for at in times if at >= now_s - policy.retention]
                assert [row[1] for row in (await cluster.pages([timeline], 500))[timeline][1]] == kept[::-1]
                links = (
                    await drive(strong_links(cluster.view, [bucket_of(timeline)], settings), cluster.client)
                ).popitem()[1]
                assert sum(link.rows for link in links) == sum(
                    now_s - policy.retention <= at < now_s - 100 for at in times
                )
                oldest = min(links, key=lambda link: link.window_start)
                assert now_s < policy.retention + 5 or oldest.window_end - 100 <= now_s - policy.retention + 5
                counts.append(len(links))
            assert max(counts[-12:]) <= {12: 8, 24: 12}[windows], counts

    virtual_time.run(body())


@pytest.mark.long
def test_links_that_are_read_in_pages_beside_a_merge_do_not_overlap(tmp_path: Path) -> None:
    async def body() -> None:
        async with Aged(tmp_path, buckets=16) as cluster:
            timeline = cluster.key("t", b"alice")
            await cluster.put(timeline, {item_key(at): b"value" for at in range(-9_000, 900, 100)})
            await cluster.sink_all(("t",), 99, settings=UNMERGED)
            reading = read_links(cluster.view, bucket_of(timeline), 1, SETTINGS)
            (first,) = next(reading)  # type: ignore[misc]
            assert isinstance(first.message, Check)
            page = await cluster.client.call(first.node, first.message, 5)
            assert (await cluster.merge()).merged_windows == 99
            await cluster.quiesce()

            def rest() -> Script[list[Link]]:
                answer: Any = [page]
                while True:
                    try:
                        answer = yield reading.send(answer)
                    except StopIteration as stop:
                        return list(stop.value)

            found = sorted((link.window_start, link.window_end) for link in await drive(rest(), cluster.client))
            assert found == await cluster.windows(bucket_of(timeline))

    virtual_time.run(body())


@pytest.mark.long
@pytest.mark.parametrize("cold_groups", [1, 2])
def test_backups_from_before_and_after_a_merge_are_restored_and_go_on(tmp_path: Path, cold_groups: int) -> None:
    async def test(cluster: Aged) -> None:
        target, expected = Target.of(str(tmp_path / "backups")), await cluster.pages(cluster.timelines)
        await take_backup(cluster.view, cluster.client, target, "before")
        await cluster.merge(settings=replace(SETTINGS, block_rows=3, file_bytes=1_000))
        await take_backup(cluster.view, cluster.client, target, "after")
        for name in ("before", "after"):
            async with Aged(tmp_path / name, name=name, cold_groups=cold_groups) as new:
                await restore_backup(new.view, new.client, new, target, find_backup(target, name), settings=QUICK)
                new.timelines = cluster.timelines
                assert await new.pages(new.timelines) == expected
                await new.merge()
                await new.wipe(new.timelines[1])
                for day in (4, 5):
                    await new.run(NOW_S + day * DAY_S)
                assert await new.windows() == MERGED and "timeline" not in new.cold_marks()

    aged(tmp_path, test)


@pytest.mark.long
def test_a_replica_tells_the_rows_in_each_block(tmp_path: Path) -> None:
    async def test(cluster: Aged) -> None:
        await cluster.put(cluster.timelines[0], {item_key(at): b"late" for at in (111, 112)})
        await cluster.sink_all(("t",), 2, settings=UNMERGED)
        await cluster.quiesce()
        check = Check([cluster.timelines[0]], pack_i64([-1]), bytes((RANGE,)), [b""], pack_u32([20]))
        answer = await cluster.client.call("storage-0-0", check, 5)
        assert isinstance(answer, Checked) and [ref.rows for ref in answer.links[0].refs] == [1, 3, 1]

    aged(tmp_path, test)
