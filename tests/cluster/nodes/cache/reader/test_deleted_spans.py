"""A read costs what it returns, however much was deleted or has expired beside it: in blocks, rows and steps."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import BUCKETS, DAY_US
from clusters.three_tiers import NOW_US, POLICY, ThreeTiers
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import LinkRef
from timetier.cluster.nodes.cache.pages import page as pages
from timetier.cluster.nodes.cache.pages.page import TimelineRows
from timetier.cluster.nodes.cache.reader import merged_range
from timetier.cluster.nodes.cache.reader.block_reader import BlockReader
from timetier.cluster.nodes.replica.queries import reads, timeline_blocks
from timetier.cluster.nodes.replica.queries import reads as ranges

OLD = NOW_US - 3_000 * DAY_US
ITEMS = 1_920  # 30 blocks


class Costs:
    """What the reads of a cluster have used: blocks by place, and rows that were merged, in all and without a pause."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.blocks: set[tuple[str, int]] = set()
        self.merged = self.most_at_once = self._at_once = 0
        kept = BlockReader.kept

        def counted_kept(reader: BlockReader, ref: LinkRef, owner: bytes) -> Any:
            self.blocks.add((ref.file, ref.offset))
            return kept(reader, ref, owner)

        def counted_merge(hot: TimelineRows, cold: list[TimelineRows], **more: Any) -> TimelineRows:
            if not self._at_once:
                asyncio.get_running_loop().call_soon(self._paused)
            rows = len(hot) + sum(map(len, cold))
            self.merged += rows
            self._at_once += rows
            self.most_at_once = max(self.most_at_once, self._at_once)
            return pages.merge(hot, cold, **more)

        monkeypatch.setattr(BlockReader, "kept", counted_kept)
        monkeypatch.setattr(merged_range, "merge", counted_merge)

    def _paused(self) -> None:
        self._at_once = 0

    def clear(self) -> None:
        self.blocks.clear()
        self.merged = self.most_at_once = 0


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]]) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 300))


async def sunk(tiers: ThreeTiers, stamps: Iterable[int]) -> None:
    await tiers.table.put_many([("alice", stamp, b"v") for stamp in stamps])
    await tiers.sink_and_evict(NOW_US)


async def check_all_reads(tiers: ThreeTiers, left: list[int]) -> None:
    """Read a short timeline in every way. `left`: its timestamps, oldest first."""
    table = tiers.table
    assert [item.timestamp for item in (await table.timeline("alice", oldest_first=True, limit=50)).items] == left
    assert await table.count("alice") == len(left)
    assert [item.timestamp for item in (await table.feed(["alice"], limit=50)).items] == left[::-1]
    assert [item.timestamp for item in (await table.timeline("alice", limit=50)).items] == left[::-1]
    found = [facts.newest for facts in (await table.owners(prefix="alice")).owners]
    assert found == left[-1:]


@pytest.mark.parametrize("step", [1, DAY_US], ids=["one window", "many windows"])
@pytest.mark.parametrize("how", ["newest", "oldest", "middle", "adjoining spans", "wipe"])
@pytest.mark.medium
def test_blocks_inside_a_deleted_span_are_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str, step: int
) -> None:
    costs = Costs(monkeypatch)
    stamps = [OLD + at * step for at in range(ITEMS)]

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await sunk(tiers, stamps)
        if how == "wipe":
            await table.delete_timeline("alice")
            left = []
        elif how == "oldest":
            await table.delete_range("alice", before=stamps[-10])
            left = stamps[-10:]
        elif how == "middle":
            await table.delete_range("alice", after=stamps[4], before=stamps[-5])
            left = stamps[:5] + stamps[-5:]
        else:
            for at in range(9, ITEMS, ITEMS if how == "newest" else 50):  # each takes a part of the one before
                await table.delete_range("alice", after=stamps[at])
            left = stamps[:10]
        await table.put("alice", stamps[1_000], b"written later")
        costs.clear()
        assert await table.get("alice", stamps[500]) is None
        assert not costs.blocks
        await check_all_reads(tiers, sorted([*left, stamps[1_000]]))
        assert len(costs.blocks) <= (2 if left else 0)
        assert costs.merged < ITEMS // 2

    run(tmp_path, body)


@pytest.mark.medium
def test_expired_blocks_of_a_window_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    costs = Costs(monkeypatch)

    async def body(tiers: ThreeTiers) -> None:
        await sunk(tiers, range(OLD, OLD + ITEMS))
        without_leap_days = OLD + ITEMS - 10 + POLICY.retention
        leap_days_us = OLD + ITEMS - 10 - POLICY.expired_before(without_leap_days)
        await tiers.sink(NOW_US, "later", now_us=without_leap_days + leap_days_us)
        costs.clear()
        assert await tiers.table.get("alice", OLD + 500) is None
        await check_all_reads(tiers, list(range(OLD + ITEMS - 10, OLD + ITEMS)))
        assert len(costs.blocks) == 1

    run(tmp_path, body)


@pytest.mark.medium
def test_blocks_that_were_rewritten_without_an_owner_are_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs = Costs(monkeypatch)
    stamps = [OLD + at * POLICY.window for at in range(20)]

    async def body(tiers: ThreeTiers) -> None:
        bucket = timeline_key(b"t", b"alice", BUCKETS)[:4]
        neighbours = [
            next(name for n in range(9_999) if timeline_key(b"t", name := b"%s%d" % (head, n), BUCKETS)[:4] == bucket)
            for head in (b"a", b"z")
        ]
        await tiers.table.put_many([(owner, stamp, b"v") for owner in neighbours for stamp in stamps])
        await sunk(tiers, stamps)
        await tiers.table.delete_range("alice", after=stamps[0])
        replicas = [node._life_cycle.replica for node in tiers.storage.services.values()]
        await wait_for(lambda: all(one and one.core.wipes.held for one in replicas), "the deletion to be noted")
        assert (await tiers.sink(NOW_US, "later")).blocks
        await tiers.agree()
        costs.clear()
        await check_all_reads(tiers, stamps[:1])
        assert len(costs.blocks) == 1
        assert await tiers.table.count(neighbours[0]) == len(stamps)

    run(tmp_path, body)


@pytest.mark.parametrize("how", ["tombstones", "small spans"])
@pytest.mark.medium
def test_rows_that_have_to_be_looked_at_are_merged_once_and_in_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    costs = Costs(monkeypatch)
    monkeypatch.setattr(merged_range, "HIDDEN_AT_ONCE", 100)

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await sunk(tiers, range(OLD, OLD + 10 * ITEMS, 10))
        assert await table.count("alice", after=OLD - 1) == ITEMS  # from now on all blocks are in memory
        if how == "tombstones":
            await asyncio.gather(*(table.delete("alice", OLD + 10 * at) for at in range(10, ITEMS)))
        else:  # with gaps, in which a block may have items
            for at in range(10, ITEMS, 40):
                await table.delete_range("alice", after=OLD + 10 * at - 1, before=OLD + 10 * (at + 39) + 1)
        costs.clear()
        page = await table.timeline("alice", before=OLD + 10 * ITEMS)
        assert [item.timestamp for item in page.items] == list(range(OLD + 90, OLD - 1, -10))
        assert costs.merged <= 6 * ITEMS
        assert costs.most_at_once < 600

    run(tmp_path, body)


@pytest.mark.parametrize("oldest_first", [False, True])
@pytest.mark.parametrize("wipe", [False, True])
@pytest.mark.medium
def test_rows_of_a_deleted_span_are_skipped_before_they_are_purged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, oldest_first: bool, wipe: bool
) -> None:
    for module in (ranges, reads):
        monkeypatch.setattr(module, "MAX_HIDDEN_ROWS", 20)

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await tiers.stop_chores()
        await table.put_many([("alice", NOW_US + at, b"v") for at in range(3_000)])
        await (
            table.delete_timeline("alice") if wipe else table.delete_range("alice", after=NOW_US, before=NOW_US + 2_999)
        )
        await table.put("alice", NOW_US + 1_500, b"written later")
        left = [NOW_US + at for at in ([1_500] if wipe else [0, 1_500, 2_999])]
        await tiers.agree()
        page = await table.timeline("alice", oldest_first=oldest_first)
        assert [item.timestamp for item in page.items] == (left if oldest_first else left[::-1])
        assert sum(node.counters.totals.get("checks", 0) for node in tiers.storage.services.values()) < 40
        await table.put("alice", NOW_US + 700, b"and after the span was noted")
        await check_all_reads(tiers, sorted([*left, NOW_US + 700]))

    run(tmp_path, body)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.medium
def test_no_visible_item_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(merged_range, "HIDDEN_AT_ONCE", 1)
    monkeypatch.setattr(merged_range, "_CHUNK_ITEMS", 1)
    monkeypatch.setattr(timeline_blocks, "MAX_LINKS", 2)
    for module in (ranges, reads):
        monkeypatch.setattr(module, "MAX_HIDDEN_ROWS", 5)

    async def body(tiers: ThreeTiers) -> None:
        table, there = tiers.table, set[int]()
        for turn in range(8):
            stamps = [OLD + at * DAY_US // 4 for at in rng.sample(range(1_000), rng.choice([5, 400]))]
            await table.put_many([("alice", stamp, b"v") for stamp in stamps])
            there.update(stamps)
            if turn % 3 == 0:
                await tiers.sink(NOW_US, f"run-{turn}")
            low, high = sorted(rng.sample(sorted(there), 2))
            await table.delete_range("alice", after=low, before=high)
            there = {stamp for stamp in there if not low < stamp < high}
            await table.delete("alice", low)
            there.remove(low)
            for oldest_first in (False, True):
                items = table.iterate("alice", limit_per_page=rng.choice([17, 90]), oldest_first=oldest_first)
                assert [item.timestamp async for item in items] == sorted(there, reverse=not oldest_first)

    run(tmp_path, body)
