"""A scan with a filter on times returns what a full scan would, and reads only what it needs."""

from __future__ import annotations

import dataclasses
import random
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from clusters.storage_cluster import NUMBERS
from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from msgspec.structs import replace
from timetier.cluster.access.datasets import live_blocks, whole_table
from timetier.cluster.access.datasets.block_source import BlockSource
from timetier.cluster.access.datasets.table_dataset import TableDataset
from timetier.cluster.access.datasets.whole_table import Selection, TableScan
from timetier.cluster.model.blocks.block import EncodedBlock, encode_blocks
from timetier.cluster.model.messages import AskItems, AskOwners, Message
from timetier.cluster.nodes.replica.queries import busy_timelines, overlays
from timetier.cluster.operations.sink import file_writer

from .test_whole_table import STEP, fill, neighbours, rows_of, watched

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:timestamp=:UserWarning")]  # these lie in 1970

TIMESTAMP, WRITTEN = pc.field("timestamp"), pc.field("written")
HOUR_US = 3_600_000_000


@pytest.fixture
def tiers(tmp_path: Path) -> Iterator[BlockingTiers]:
    with tiers_in_thread(tmp_path, tables={"t": NUMBERS}) as opened:
        yield opened


@pytest.fixture
def cost(tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that scans, and says how many rows it got, and how many timelines and blocks it read."""
    counts: Counter[str] = Counter()
    read = BlockSource.read

    def counting(source: BlockSource, blocks: list[Any]) -> list[bytes]:
        counts["blocks"] += len(blocks)
        return read(source, blocks)

    async def before(_node: str, message: Message) -> None:
        assert not isinstance(message, AskOwners), "timelines are listed"
        counts["timelines"] += len(message.timelines) if isinstance(message, AskItems) else 0

    def cost(condition: Any, dataset: Any = None) -> tuple[int, int, int]:
        counts.clear()
        rows = (dataset or TableDataset(watched(tiers, before))).to_table(filter=condition).num_rows
        return rows, counts["timelines"], counts["blocks"]

    monkeypatch.setattr(BlockSource, "read", counting)
    return cost


def in_order(rows: pa.Table) -> list[tuple[Any, ...]]:
    return sorted(tuple(row.values()) for row in rows.to_pylist())


def now_us() -> int:
    return time.time_ns() // 1_000


def test_a_filter_reads_only_the_timelines_and_blocks_that_it_needs(tiers: BlockingTiers, cost: Any) -> None:
    table, owners = tiers.table(), neighbours(tiers, 12)
    fill(tiers, owners)  # two windows of four blocks have sunk, and two have not
    since, cold = now_us(), table.cold_dataset()
    assert cost(since < WRITTEN) == cost(since < WRITTEN, cold) == (0, 0, 0)
    assert cost(TIMESTAMP >= 40 * STEP) == (0, 0, 0)
    assert cost(TIMESTAMP < 10 * STEP) == (120, 0, 4)
    table.put(owners[0], 3 * STEP, b"corrected", id=b"id0")
    tiers.quiesce()
    assert cost(since < WRITTEN) == (1, 1, 0)
    assert cost(TIMESTAMP < 10 * STEP) == (120, 1, 5)
    tiers.sink_all(1, before=20 * STEP)
    tiers.quiesce()
    assert cost(since < WRITTEN) == (1, 0, 1)


def test_a_cold_dataset_skips_blocks_however_small_they_are(
    tiers: BlockingTiers, cost: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_blocks, "ENOUGH_ROWS", 100)
    fill(tiers, neighbours(tiers, 12))
    assert cost(TIMESTAMP < 10 * STEP, tiers.table().cold_dataset()) == (120, 0, 4)


def test_blocks_with_many_rows_of_busy_owners_are_read_once(tiers: BlockingTiers, cost: Any) -> None:
    table, owners = tiers.table(), neighbours(tiers, 2)
    fill(tiers, owners, each=60, sunk=60)
    table.put(owners[0], 60 * STEP, b"")
    assert cost(TIMESTAMP >= 0, table.dataset()) == (121, 0, 6)  # both timelines are listed, and read one by one
    table.put(owners[1], 60 * STEP, b"")
    tiers.quiesce()
    assert cost(TIMESTAMP >= 0) == (122, 2, 6)


def without_write_times(*arguments: Any) -> list[EncodedBlock]:
    """Encode blocks as releases up to 0.8 did."""
    return [EncodedBlock(replace(block, written=None), data) for block, data in encode_blocks(*arguments)]


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.full)])
def test_filters_agree_with_a_full_scan_whatever_the_clocks_do(
    tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Some blocks are those of an earlier release, and answers end anywhere."""
    choose, table, began = random.Random(seed), tiers.table(), now_us()
    owners = [*neighbours(tiers, 7), "elsewhere"]
    monkeypatch.setattr(busy_timelines, "_TIMELINES_AT_ONCE", 3)
    monkeypatch.setattr(overlays, "TIMELINES_PER_ANSWER", 1 + 4 * seed)
    for service in tiers.tiers.storage.services.values():
        assert service._life_cycle.replica is not None
        core = service._life_cycle.replica.core
        core.settings = dataclasses.replace(core.settings, slice_rows=2)

    def write_time() -> int:
        return began - choose.randrange(6) * HOUR_US

    for step in range(11):
        with tiers.writing_at(write_time()):
            table.put_many([(choose.choice(owners), at * STEP, b"%d" % step) for at in choose.sample(range(40), 12)])
            owner, at = choose.choice(owners), choose.randrange(40) * STEP
            if step % 7 == 6:
                table.delete_timeline(owner)
            elif step % 7 == 3:
                table.delete_range(owner, after=at, before=at + 9 * STEP)
            elif items := table.timeline(owner).items:
                table.delete(owner, choose.choice(items).timestamp)
        if step % 3 == 1:
            monkeypatch.setattr(file_writer, "encode_blocks", without_write_times if step < 5 else encode_blocks)
            tiers.quiesce()
            tiers.sink(before=choose.randrange(20, 41) * STEP)
            tiers.quiesce()
        low, written = choose.randrange(40) * STEP, write_time()
        span = (low <= TIMESTAMP) & (low + choose.randrange(1, 15) * STEP > TIMESTAMP)
        for dataset in table.dataset(), table.cold_dataset():
            everything = dataset.to_table()
            for condition in span, written <= WRITTEN, written == WRITTEN, span & (written > WRITTEN):
                assert in_order(dataset.to_table(filter=condition)) == in_order(everything.filter(condition)), condition


def test_deletions_hide_sunk_rows_of_timelines_that_are_not_in_memory(tiers: BlockingTiers) -> None:
    table, owners = tiers.table(), neighbours(tiers, 4)
    rows = fill(tiers, owners, each=20)
    table.delete_timeline(owners[0])
    table.delete_range(owners[1], before=5 * STEP)
    table.delete(owners[2], 0, id=b"id0")
    hidden_before = dict(zip(owners, (20 * STEP, 5 * STEP, 1, 0), strict=True))
    tiers.quiesce()
    for number in range(3):
        tiers.thread.run(tiers.tiers.storage.stop(number))
        tiers.thread.run(tiers.tiers.storage.start(number))
    tiers.thread.run(tiers.tiers.storage.ready())
    left = {place: value for place, value in rows.items() if place[1] >= hidden_before[place[0]]}
    for condition in TIMESTAMP >= 0, WRITTEN > 0:
        assert rows_of(table.dataset().to_batches(filter=condition)) == left


def test_blocks_that_are_replaced_during_the_scan_give_each_item_once(
    tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_table, "STEP_BYTES", 700)
    table, owners = tiers.table(), neighbours(tiers, 9)
    rows = fill(tiers, owners, each=30, sunk=30)
    table.put(owners[0], 30 * STEP, b"busy")
    rows[owners[0], 30 * STEP, b""] = b"busy"
    resumed: list[bool] = []
    resume = TableScan._after_replacement

    def noting(scan: TableScan, selection: Selection, bucket: int, sunk: Any, busy: Any) -> Any:
        resumed.append(sunk.has_begun)
        return resume(scan, selection, bucket, sunk, busy)

    monkeypatch.setattr(TableScan, "_after_replacement", noting)
    batches = table.dataset().to_batches(filter=TIMESTAMP >= 0)
    first = next(batches)
    table.put_many([(owner, at, value, item_id) for (owner, at, item_id), value in rows.items()])
    for _ in range(3):
        tiers.quiesce()
        tiers.sink()
    assert rows_of([first, *batches]) == rows and resumed == [True]
