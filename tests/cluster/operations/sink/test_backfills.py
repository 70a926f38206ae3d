"""A history that is loaded piece by piece is written four times at most, and ends up merged."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from random import Random

import msgspec
import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US, SINK
from timetier.cluster.model.blocks.link import Carried, Link
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.operations.sink.merge_policy import due_merges, filling
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.cluster.operations.sink.storage_calls import StoredLink, strong_links

MONTH_US = 30 * DAY_US
WEEK_US = 7 * DAY_US
POLICY = TablePolicy(per_second=1_000_000, cold_after=MONTH_US, window=MONTH_US)
FIRST_US = (NOW_US // (48 * MONTH_US) - 2) * 48 * MONTH_US  # where a longest window begins
REPAIRS_FAIL_S = 40  # five attempts


def link_of(start_us: int, run: str = "run", written_before: int = MAX_TIMESTAMP) -> Link:
    end_us = start_us + MONTH_US
    return Link(1, 0, b"t", start_us, end_us, 1, end_us, written_before, b"", b"", 1, 1, run, [])


class Bucket:
    """The links of a bucket under the policy. Each rewrite of a link writes all its items, as its generation counts."""

    def __init__(self) -> None:
        self.now_us = NOW_US
        self.stored: dict[int, StoredLink] = {}  # by the start of the window

    @property
    def links(self) -> list[Link]:
        return [self.stored[start].link for start in sorted(self.stored)]

    @property
    def most_writes(self) -> int:
        return max(link.generation for link in self.links)

    def rewrite(self, link: Link, **changes: int) -> None:
        changes.setdefault("generation", link.generation + 1)
        self.stored[link.window_start] = StoredLink(msgspec.structs.replace(link, **changes), self.now_us)

    def sink(self, *months: int) -> None:
        for month in months:
            at = FIRST_US + month * MONTH_US
            if covering := [link for link in self.links if link.window_start <= at < link.window_end]:
                self.rewrite(covering[0])
            else:
                self.stored[at] = StoredLink(link_of(at, f"run-{self.now_us}"), self.now_us)

    def search_after(self, pause_us: int) -> None:
        self.now_us += pause_us
        keys = filling(list(self.stored.values()), POLICY, SinkSettings(), self.now_us)
        limits = {"old_before": self.now_us - MONTH_US, "horizon": MIN_TIMESTAMP}
        for links in due_merges(self.links, POLICY, SinkSettings(), filling_keys=keys, **limits):
            for link in links:
                del self.stored[link.window_start]
            generation = max(link.generation for link in links) + 1
            self.rewrite(links[0], window_end=links[-1].window_end, generation=generation)

    def backfill(self, months: Sequence[int], *, at_once: int = 1, pause_us: int) -> None:
        """Load the months with a search after each piece, and another when all is quiet."""
        for start in range(0, len(months), at_once):
            self.sink(*months[start : start + at_once])
            self.search_after(pause_us)
        self.search_after(2 * WEEK_US)


def in_order(order: str, count: int) -> list[int]:
    months = list(range(count))
    if order == "newest first":
        months.reverse()
    elif order != "oldest first":
        Random(order).shuffle(months)
    return months


ORDERS = ["oldest first", "newest first", "shuffled", "shuffled again"]


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("at_once", [1, 5, 14])
@pytest.mark.parametrize("pause_us", [1, DAY_US, 13 * DAY_US])
def test_a_backfill_in_any_order_is_written_four_times_and_ends_as_one_window(order, at_once, pause_us):
    bucket = Bucket()
    bucket.backfill(in_order(order, 48), at_once=at_once, pause_us=pause_us)
    assert bucket.most_writes <= 4 and len(bucket.links) == 1


@pytest.mark.parametrize("order", ORDERS[:2])
@pytest.mark.parametrize("at_once", [1, 2, 5, 14])
def test_a_backfill_with_long_pauses_is_written_four_times_and_ends_as_few_windows(order, at_once):
    bucket = Bucket()
    bucket.backfill(in_order(order, 48), at_once=at_once, pause_us=MONTH_US)
    assert bucket.most_writes <= 4 and len(bucket.links) <= 7


@pytest.mark.parametrize("order", ORDERS)
def test_of_months_that_straddle_windows_only_the_first_is_merged_before_the_end(order):
    bucket = Bucket()
    for month in in_order(order, 47):
        bucket.sink(month, month + 1)
        bucket.search_after(1)
    assert len(bucket.links) == 47
    bucket.search_after(2 * WEEK_US)
    assert len(bucket.links) == 1


def test_a_history_of_one_run_is_merged_at_once_and_its_gaps_when_it_is_quiet():
    bucket = Bucket()
    bucket.sink(*range(12), *range(24, 36))
    bucket.search_after(1)
    assert len(bucket.links) == 2
    bucket.search_after(2 * WEEK_US)
    assert len(bucket.links) == 1


def test_late_items_beside_a_merged_window_do_not_have_it_merged_again_and_again():
    bucket = Bucket()
    bucket.backfill(range(20), at_once=20, pause_us=MONTH_US)
    bucket.backfill(range(21, 48, 2), pause_us=MONTH_US)
    assert bucket.most_writes <= 4 and len(bucket.links) <= 4


def test_weekly_erasure_does_not_hold_up_a_merge_for_ever():
    bucket = Bucket()
    bucket.sink(0, 5, 40)
    for _ in range(16):
        for link in bucket.links:
            bucket.rewrite(link)
        bucket.search_after(WEEK_US)
    assert len(bucket.links) == 1


def test_windows_that_have_sunk_in_their_time_are_no_backfill_even_after_a_late_item():
    due_us = FIRST_US + 2 * MONTH_US
    by_event_time = StoredLink(link_of(FIRST_US), due_us + WEEK_US)
    assert not filling([by_event_time], POLICY, SinkSettings(), due_us + WEEK_US)
    late = link_of(FIRST_US, written_before=NOW_US - MONTH_US)
    assert filling([StoredLink(late, NOW_US)], POLICY, SinkSettings(), NOW_US - 1)
    timely = Carried(late.window_end, late.window_end, b"", b"")
    with_both = StoredLink(msgspec.structs.replace(late, carried=[timely]), NOW_US)
    assert not filling([with_both], POLICY, SinkSettings(), NOW_US)


@pytest.mark.long
@pytest.mark.parametrize("order", ORDERS[:3])
def test_the_sink_merges_a_backfill_by_months_once_when_it_is_over(tmp_path: Path, order: str) -> None:
    months = in_order(order, 6)

    async def steps(cluster: ClockedCluster) -> None:
        for month in months:
            await cluster.table.put("alice", FIRST_US + month * MONTH_US, b"%d" % month)
            assert (await cluster.sink(before=cluster.now_us())).rows == 1
            assert (await cluster.sink()).merged_windows == 0
        cluster.passed_us += 2 * WEEK_US
        report = await cluster.sink()
        assert (report.merged_windows, report.errors) == (len(months), [])
        links = await cluster.run(strong_links(cluster.store.view, [0], SINK))
        assert [link.generation for link in links[0]] == [2]
        assert await cluster.values("alice") == [b"%d" % month for month in sorted(months)]

    play(tmp_path, steps, replicas=1, buckets=1)


@pytest.mark.long
def test_a_dead_block_that_a_merge_meets_keeps_an_alarm_and_fails_each_weekly_search(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("alice", FIRST_US + month * MONTH_US, b"value") for month in range(3)])
        await cluster.sink(before=cluster.now_us())
        block = (await cluster.run(strong_links(cluster.store.view, [0], SINK)))[0][0].blocks[0]
        intact = {path: path.read_bytes() for path in cluster.folder.glob(f"cold-*/**/{block.file}")}
        for path, data in intact.items():
            damaged = bytearray(data)
            damaged[block.offset + block.length // 2] ^= 1
            path.write_bytes(damaged)
        for _ in range(2):
            assert "no good copy" in (await cluster.sink()).errors[0]
            await asyncio.sleep(REPAIRS_FAIL_S)
            assert not (await cluster.sink()).errors
            assert all("damaged on every replica" in str(node.status()["alarms"]) for node in cluster.cold.values())
            cluster.passed_us += WEEK_US
        for path, data in intact.items():
            path.write_bytes(data)
        assert (await cluster.sink()).merged_windows == 3

    play(tmp_path, steps, replicas=1, buckets=1)
