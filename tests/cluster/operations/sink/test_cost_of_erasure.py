"""Erasure costs what the deletions touch: files have few owners, and only those with deleted values are read."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from clusters.marked_cluster import DAY_S, MARKS, SETTINGS, START_S, MarkedCluster
from support import virtual_time
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.blocks.block import PARTIAL, FileBuilder, encode_blocks
from timetier.cluster.model.blocks.link import Link
from timetier.cluster.model.blocks.rows import Rows
from timetier.cluster.model.keys import bucket_of, item_key, split_timeline
from timetier.cluster.model.messages import BlockRead, FileInfo, FileRead
from timetier.cluster.operations.sink.file_batch import FileBatch
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.report import SinkReport
from timetier.cluster.operations.sink.run_record import CLEAN, MAX_LOST, Epoch, LostFile, read_record
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.cluster.operations.sink.storage_calls import strong_links

SMALL = replace(SETTINGS, block_rows=8, file_bytes=8 << 20)  # files of 16 owners, and of 64 KiB at least
OWNERS = 96


def placed(windows: int, owners: int, bytes_each: int) -> FileBatch:
    """Return a batch with default settings and so many windows, whose values can't be compressed."""
    names, settings = iter(range(10_000)), SinkSettings()
    batch = FileBatch(
        settings,
        lambda: FileBuilder(f"{next(names)}", table=b"t", per_second=1, cold_group=0, run="r"),
    )
    rows = Rows()
    for owner in range(owners):
        for at in range(-(-bytes_each // 4_096)):
            rows.append(
                b"%06d" % owner, item_key(at), Random(owner * 1_000 + at).randbytes(min(4_096, bytes_each)), 1, 1
            )
    blocks, data = zip(*encode_blocks(rows, 0, settings.block_rows, settings.block_bytes), strict=True)
    for bucket in range(windows):
        batch.place(Link(1, bucket, b"t", 0, 999, 7, 0, 0, bytes(8 * owners), b"", 0, 0, "r", list(blocks)), data)
    return batch


@pytest.mark.parametrize(
    ("windows", "owners", "bytes_each", "files", "generation"),
    [
        (1, 1_024, 4_096, 8, PARTIAL),  # 128 owners each
        (1, 10_240, 200, 4, PARTIAL),  # but half a MiB at least
        (1, 40, 200_000, 1, 7),  # few owners, whatever their size
        (50, 100, 200, 2, 7),  # small windows share files
    ],
)
@pytest.mark.medium
def test_a_file_is_full_by_its_owners(windows: int, owners: int, bytes_each: int, files: int, generation: int) -> None:
    batch = placed(windows, owners, bytes_each)
    assert files <= len(batch.files) <= files + (files > 1)
    assert {entry.generation for file in batch.files.values() for entry in file.builder.entries} == {generation}


def all_rows(folder: Path) -> pa.Table:
    return pa.concat_tables(pa.ipc.open_file(path).read_all() for path in folder.glob("cold-0-0/*/*.arrow"))


class Crowded(MarkedCluster):
    """One window of one bucket, with many owners. `reads`: the requests of the last run for parts of files."""

    async def crowd(self) -> None:
        keys = (self.key("t", b"%d" % number) for number in range(10_000))
        self.timelines = sorted([key for key in keys if bucket_of(key) == 0][:OWNERS], key=split_timeline)
        for key in self.timelines:
            await self.put(key, {item_key(10): Random(key).randbytes(4_000), item_key(20): b"value"})
        await self.put(self.timelines[40], {item_key(30): MARKS["tombstone"], item_key(31): MARKS["overwritten"]})
        await self.put(self.timelines[70], {item_key(30): MARKS["timeline"]})
        await self.sink_all(("t",), 2 * OWNERS + 3, settings=SMALL)
        self.day = 0

    async def round(self) -> SinkReport:
        """Do a whole round of erasure, and check that readers see no change."""
        self.day += 4
        self.reads: list[Any] = []
        await self.quiesce()
        before = await self.pages(self.timelines)
        report = await drive(
            self._watched(self.script(START_S + self.day * DAY_S, ("t",), settings=SMALL)), self.client
        )
        assert not report.errors and report.erased_before >= START_S + self.day * DAY_S
        assert await self.pages(self.timelines) == before
        return report

    def _watched(self, script: Script[SinkReport]) -> Script[SinkReport]:
        answers = None
        while True:
            try:
                effect = script.send(answers)
            except StopIteration as stop:
                report: SinkReport = stop.value
                return report
            calls = effect if isinstance(effect, list) else []
            self.reads += [call.message for call in calls if isinstance(call.message, BlockRead | FileInfo | FileRead)]
            answers = yield effect


def crowded(folder: Path, test: Callable[[Crowded], Awaitable[None]]) -> None:
    async def body() -> None:
        async with Crowded(folder, buckets=16) as cluster:
            await cluster.crowd()
            await test(cluster)

    virtual_time.run(body())


@pytest.mark.long
@pytest.mark.parametrize("change", ["item", "timeline", "late item"])
def test_a_change_of_one_owner_reads_and_replaces_one_file(tmp_path: Path, change: str) -> None:
    async def test(cluster: Crowded) -> None:
        files = cluster.cold_files()
        assert len(files) >= 5
        if change == "item":
            await cluster.put(cluster.timelines[40], {item_key(30): None})
        elif change == "timeline":
            await cluster.wipe(cluster.timelines[70])
        else:
            await cluster.put(cluster.timelines[3], {item_key(15): b"late"})
            await cluster.sink_all(("t",), 1, settings=SMALL)
        report = await cluster.round()
        (gone,) = files - cluster.cold_files()
        assert {read.file for read in cluster.reads} <= {gone} and report.cold_bytes < 100_000
        left = {"item": {"overwritten", "timeline"}, "timeline": {"tombstone", "overwritten"}}
        assert cluster.cold_marks() == left.get(change, {"tombstone", "overwritten", "timeline"})
        (link,) = (await drive(strong_links(cluster.view, [0], SMALL), cluster.client))[0]
        rows = all_rows(tmp_path)
        assert link.rows == sum(link.counts) == len(rows)
        columns = (rows[name].to_pylist() for name in ("owner", "value"))
        assert link.raw_bytes == sum(len(a) + len(item_key(0)) + len(b) for a, b in zip(*columns, strict=True))

    crowded(tmp_path, test)


@pytest.mark.long
def test_a_round_reads_no_file_for_deletions_that_it_has_erased_but_erases_later_ones(tmp_path: Path) -> None:
    async def test(cluster: Crowded) -> None:
        await cluster.round()
        assert cluster.reads == []
        await cluster.put(cluster.timelines[40], {item_key(30): None})
        await cluster.wipe(cluster.timelines[70])
        await cluster.put(cluster.timelines[70], {item_key(50): b"again"})
        await cluster.quiesce()
        await cluster.run(START_S + 4 * DAY_S, ("t",), CutOffs(51, 1 << 62), settings=SMALL, erase_within_s=0)
        await cluster.put(cluster.timelines[40], {item_key(20): None, item_key(21): b"hides nothing"})
        await cluster.round()
        assert cluster.reads and cluster.cold_marks() == {"overwritten"}
        assert (await cluster.round()).files == 0 and cluster.reads == []
        await cluster.put(cluster.timelines[40], {item_key(31): b"new"})
        await cluster.round()
        assert cluster.cold_marks() == set()

    crowded(tmp_path, test)


@pytest.mark.long
def test_files_of_an_earlier_release_are_read_by_one_round_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(cluster: Crowded) -> None:
        monkeypatch.undo()
        (file,) = cluster.cold_files()
        await cluster.round()
        assert cluster.reads == [FileInfo(file)]
        await cluster.round()
        assert cluster.reads == [] and cluster.cold_files() == {file}

    monkeypatch.setattr(Link, "with_file_sizes", lambda link, _: link)
    monkeypatch.setattr(FileBatch, "_fullness", lambda *_: 0.0)  # one file for all
    crowded(tmp_path, test)


@pytest.mark.full
def test_a_run_that_replaces_more_files_than_its_record_holds_removes_them_itself(tmp_path: Path) -> None:
    """The record is almost full of files within their grace, which the loop's clock skips."""
    now_s, settings = START_S + 4 * DAY_S, replace(SMALL, orphan_grace_s=60)
    now_us = now_s * 1_000_000
    dead = [LostFile(f"dead-{number}.arrow", 0, now_us, dead_us=now_us) for number in range(MAX_LOST - 1)]

    async def body() -> None:
        async with Crowded(tmp_path, buckets=16) as cluster:
            await cluster.crowd()
            files = cluster.cold_files()
            for key in cluster.timelines[::4]:
                await cluster.put(key, {item_key(20): None})
            await cluster.quiesce()
            epoch = Epoch(cluster.view, settings, "earlier", now_us)
            await drive(epoch.take(), cluster.client)
            await drive(epoch.write(state=CLEAN, lost=dead), cluster.client)
            assert len(files) > 1 and not epoch.record.overflowed
            await cluster.run(now_s, ("t",), settings=settings)
            record, _ = await drive(read_record(cluster.view, settings), cluster.client)
            assert not files & cluster.cold_files() and not (record.full or record.lost)

    virtual_time.run(body())
