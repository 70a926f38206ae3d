"""A cold node answers a batch of first reads in one message, and waits for no slow disk."""

from __future__ import annotations

import threading
from pathlib import Path

import msgspec
import pytest
from clusters.cold_group import ColdGroup, run
from clusters.cold_node import flip
from timetier.cluster.base.support import cached_reads
from timetier.cluster.model.blocks.block import checksum, decode_block, read_index
from timetier.cluster.model.blocks.link import FORMAT
from timetier.cluster.model.messages import AskNewestRows, BlockBytes, BlockRead, Failure, NewestRows, RowColumns
from timetier.cluster.nodes.cold.newest_rows import SLOW_S


@pytest.fixture
def nothing_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cached_reads, "read_at_once", lambda *_: -1)


def reads_of(group: ColdGroup, file: str, limit: int = 3) -> tuple[list[BlockRead], list[RowColumns | None]]:
    """Return a read of one owner for each block of a file, and its newest rows."""
    data, reads, rows = group.contents[file], [], list[RowColumns | None]()
    for entry in read_index(data).blocks:
        block = decode_block(data[entry.offset : entry.offset + entry.length])
        owner = max(block.owners())
        reads.append(BlockRead(file, entry.offset, entry.length, entry.crc, owner, FORMAT))
        rows.append(block.rows_of(owner, limit=limit))
    return reads, rows


async def ask(group: ColdGroup, reads: list[BlockRead], limit: int = 3) -> tuple[list[RowColumns | None], bool]:
    answer = await group.call(0, AskNewestRows(reads, [limit] * len(reads)))
    assert isinstance(answer, NewestRows) and answer.crc == checksum(answer.data)
    return msgspec.msgpack.decode(answer.data, type=list[RowColumns | None]), answer.has_slow_disk


async def until_answered(group: ColdGroup, reads: list[BlockRead]) -> list[RowColumns | None]:
    """Return the rows of the first response that a busy machine has not made late."""
    for _ in range(200):
        note_latency(group, 0.00001)
        if (found := (await ask(group, reads))[0])[-1] is not None and found.count(None) <= 2:
            return found
    raise AssertionError("the node never returns the rows")


def note_latency(group: ColdGroup, took_s: float, disks: tuple[int, ...] = (0, 1)) -> None:
    for disk in disks * 5:
        group.nodes[0]._reads.of(disk).times.note(took_s)


@pytest.mark.usefixtures("nothing_cached")
def test_blocks_on_quick_disks_are_read_by_one_job_for_each_disk(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        for disk in (0, 1):
            await group.write(f"{disk}.arrow", disk)
        (first, first_rows), (second, second_rows) = reads_of(group, "0.arrow"), reads_of(group, "1.arrow")
        lanes, started = group.nodes[0]._reads, []
        start = lanes.start
        lanes.start = lambda work, *, disk=None: (started.append(disk), start(work, disk=disk))[1]  # type: ignore[method-assign, func-returns-value]
        assert len(first) > 2
        assert await until_answered(group, first + second) == first_rows + second_rows
        assert started[-2:] == [0, 1] and started.count(0) == started.count(1)

    run(tmp_path, body, block_cache_bytes=0)


@pytest.mark.usefixtures("nothing_cached")
def test_a_block_that_a_message_names_many_times_is_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(group: ColdGroup) -> None:
        await group.write("a.arrow", 0)
        reads, rows = reads_of(group, "a.arrow")
        reader, jobs = group.nodes[0]._newest_rows, []
        start = reader._start_jobs
        monkeypatch.setattr(reader, "_start_jobs", lambda *what: (jobs.append(what[2]), start(*what))[1])  # type: ignore[func-returns-value]
        assert await until_answered(group, reads[:2] * 4) == rows[:2] * 4
        assert jobs[-1] == [0, 1]

    run(tmp_path, body, block_cache_bytes=0)


@pytest.mark.parametrize("is_cached", [True, False])
def test_a_damaged_or_missing_block_is_left_out_and_reported_to_who_asks_for_it_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cached: bool
) -> None:
    if not is_cached:
        monkeypatch.setattr(cached_reads, "read_at_once", lambda *_: -1)

    async def body(group: ColdGroup) -> None:
        await group.write("a.arrow", 0)
        reads, rows = reads_of(group, "a.arrow")
        flip(group.place(0, 0) / "a.arrow", reads[0].offset + reads[0].length // 2)
        gone = msgspec.structs.replace(reads[1], file="gone.arrow")
        assert await until_answered(group, [gone, *reads]) == [None, None, *rows[1:]]
        alone = await group.call(0, reads[0])
        assert isinstance(alone, Failure) and alone.kind == "Corrupt"

    run(tmp_path, body)


@pytest.mark.usefixtures("nothing_cached")
def test_a_disk_that_hangs_holds_up_no_response_and_is_then_left_alone(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        for disk in (0, 1):
            await group.write(f"{disk}.arrow", disk)
        (stuck, _), (reads, rows) = reads_of(group, "0.arrow"), reads_of(group, "1.arrow")
        assert await until_answered(group, reads) == rows  # now they are in the node's cache
        group.files[0].hanging[group.place(0, 0)] = threading.Event()
        assert (await ask(group, stuck + reads))[0] == [None] * len(stuck) + rows
        lane = group.nodes[0]._reads.of(0)
        await group.wait_for(lambda: lane.times.hanging_s() > 0.1, "the read to hang")
        waiting = lane.waiting
        assert await ask(group, stuck + reads) == ([None] * len(stuck) + rows, True)
        assert lane.waiting == waiting

    run(tmp_path, body, real_threads=True)


@pytest.mark.usefixtures("nothing_cached")
def test_blocks_on_a_slow_disk_are_left_to_single_reads_until_it_is_quick_again(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await group.write("a.arrow", 0)
        reads, rows = reads_of(group, "a.arrow")
        note_latency(group, 2 * SLOW_S)
        assert await ask(group, reads) == ([None] * len(reads), True)
        assert isinstance(await group.call(0, reads[0]), BlockBytes)
        assert await until_answered(group, reads) == rows

    run(tmp_path, body, block_cache_bytes=0)


def test_a_response_is_bounded(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await group.write("a.arrow", 0, owners=1, each=50)
        (read,), (rows,) = reads_of(group, "a.arrow", 50)
        await group.call(0, read)
        found, _ = await ask(group, [read] * 2_000, 50)
        assert 100 < found.count(rows) < 500 and found.count(rows) + found.count(None) == 2_000

    run(tmp_path, body)


def test_a_bound_leaves_out_the_rows_from_it_on(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await group.write("a.arrow", 0, owners=1, each=50)
        (read,), (rows,) = reads_of(group, "a.arrow", 50)
        assert rows is not None
        await group.call(0, read)
        answer = await group.call(0, AskNewestRows([read] * 3, [2] * 3, [b"", rows[0][9], rows[0][-1]]))
        assert isinstance(answer, NewestRows)
        assert [found[0] for found in msgspec.msgpack.decode(answer.data)] == [rows[0][:2], rows[0][10:12], []]

    run(tmp_path, body)


@pytest.mark.parametrize(("limits", "before"), [([], []), ([0], []), ([1, 1], []), ([1], [b"", b""])])
def test_wrong_limits_and_bounds_are_refused(tmp_path: Path, limits: list[int], before: list[bytes]) -> None:
    async def body(group: ColdGroup) -> None:
        await group.write("a.arrow", 0)
        answer = await group.call(0, AskNewestRows(reads_of(group, "a.arrow")[0][:1], limits, before))
        assert isinstance(answer, Failure) and answer.kind == "InvalidRequest"

    run(tmp_path, body)
