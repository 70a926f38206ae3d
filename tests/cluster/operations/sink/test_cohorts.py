"""Scheduled runs take the buckets in turns: no row waits beyond `max_wait`, and no deletion waits at all."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import SINK
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.effects import Sleep
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.messages import Message, Scan
from timetier.cluster.operations.sink import script
from timetier.cluster.operations.sink.cohorts import COHORTS, Cadence, due_cohorts
from timetier.cluster.operations.sink.script import SinkReport, sink
from timetier.cluster.operations.sink.storage_calls import strong_links
from timetier.cluster.operations.sink_job.sink_run import tables_to_sink

HOUR_S, DAY_S, WEEK_S = 3_600, 86_400, 7 * 86_400
BUCKETS = 8  # the first cohort has two
_NAMES = {bucket_of(timeline_key(b"t", b"o%d" % number, BUCKETS)): f"o{number}" for number in range(100)}
OWNERS = [_NAMES[bucket] for bucket in range(BUCKETS)]
DAILY = Cadence(DAY_S, WEEK_S)


def follow(runs: Iterable[tuple[float, float]]) -> list[list[float]]:
    """Return how long the cohorts of each run have waited, given its time and the planned time until the next."""
    last, waits = [0.0] * COHORTS, []
    for now, next_in_s in runs:
        due = due_cohorts([now - at for at in last], WEEK_S, next_in_s)
        waits.append([now - last[cohort] for cohort in due])
        last = [now if cohort in due else at for cohort, at in enumerate(last)]
    return waits


@pytest.mark.parametrize("hours", [[1], [5], [24], [36], [48], [100], [168], [24, 24, 24, 24, 72], [1, 23], [23, 25]])
def test_each_cohort_comes_within_max_wait_and_not_much_sooner(hours: list[int]) -> None:
    gaps = [one * HOUR_S for one in hours] * (20 * 168 // sum(hours))
    waits = list(itertools.chain(*follow(zip(itertools.accumulate(gaps), gaps[1:], strict=False))))
    assert max(waits) <= WEEK_S and len(waits) >= 18 * COHORTS
    assert min(waits[3 * COHORTS :]) >= WEEK_S - max(gaps)


def test_daily_runs_that_start_late_take_one_cohort_each_and_catch_up_after_an_outage() -> None:
    days = [*range(1, 15), *range(18, 40)]
    waits = follow((day * (DAY_S + 30) + day % 3 * 20, DAY_S) for day in days)
    assert list(map(len, waits)) == [1] * 14 + [4] + [1] * 21


def test_all_cohorts_are_due_without_a_period_or_after_a_clock_was_ahead() -> None:
    assert len(due_cohorts([0.0] * COHORTS, 0, DAY_S)) == len(due_cohorts([-1.0] + [1.0] * 6, WEEK_S, DAY_S)) == COHORTS


async def next_day(cluster: ClockedCluster, cadence: Cadence | None = DAILY, *, may_fail: bool = False) -> SinkReport:
    """Run the sink a day later. Each window is too small for a block."""
    cluster.passed_us += DAY_US
    await asyncio.sleep(0.1)
    now_us, settings = cluster.now_us(), replace(SINK, min_block_bytes=1 << 16 if cadence else 0)
    tasks = tables_to_sink(cluster.topology, ("t",), None, False, now_us, WEEK_S)
    report = await cluster.run(
        sink(
            cluster.store.view, tasks, run="r", now_us=now_us, settings=settings, erase_within_s=WEEK_S, cadence=cadence
        )
    )
    assert may_fail or not report.errors
    await asyncio.sleep(0.5)
    return report


async def fill(cluster: ClockedCluster) -> int:
    """Give each bucket a sunk item, and one that becomes old on each of the next days. Return the first timestamp."""
    cluster.passed_us += -cluster.now_us() % cluster.policy.window
    start = cluster.now_us() + DAY_US // 2
    await cluster.table.put_many([(owner, start + day * DAY_US, b"%d" % day) for owner in OWNERS for day in range(20)])
    cluster.passed_us += cluster.policy.cold_after
    assert (await next_day(cluster)).rows == BUCKETS, "the first run takes all"
    return start


async def cold_rows(cluster: ClockedCluster) -> list[int]:
    found = await cluster.run(strong_links(cluster.store.view, range(BUCKETS), SINK))
    return [sum(link.rows for link in found[bucket]) for bucket in range(BUCKETS)]


def days(first: int) -> list[bytes]:
    return [b"%d" % day for day in range(first, 20)]


@pytest.mark.medium
def test_a_daily_run_takes_a_seventh_of_the_buckets_and_a_run_by_hand_all(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster)
        assert [(await next_day(cluster)).waiting_buckets for _ in range(3)] == [6, 7, 7]
        await cluster.restart(*cluster.names)
        assert [(await next_day(cluster)).rows for _ in range(5)] == [4, 5, 6, 7, 14]
        assert await cold_rows(cluster) == [9, 9, 3, 4, 5, 6, 7, 8]
        cluster.passed_us += 2 * DAY_US
        await next_day(cluster)
        assert await cold_rows(cluster) == [9, 9, 12, 12, 12, 6, 7, 8]
        await next_day(cluster, None)
        assert await cold_rows(cluster) == [13] * BUCKETS
        assert [await cluster.values(owner) for owner in OWNERS] == [days(0)] * BUCKETS

    play(tmp_path, steps, buckets=BUCKETS)


@pytest.mark.medium
def test_a_cohort_that_fails_is_repeated_by_the_next_run(tmp_path: Path) -> None:
    def refuse_scans(_: str, message: Message) -> None:
        if isinstance(message, Scan) and message.bucket == 2:
            raise Unavailable("no scan")

    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster)
        with mock.patch("timetier.cluster.operations.sink.file_writer.choose_disk", side_effect=Unavailable("no disk")):
            assert (await next_day(cluster, may_fail=True)).errors
        with mock.patch.object(cluster, "intercept", refuse_scans):
            assert (await next_day(cluster, may_fail=True)).errors
        assert await cold_rows(cluster) == [3, 3, 1, 1, 1, 1, 1, 1]
        await next_day(cluster)
        assert await cold_rows(cluster) == [3, 3, 4, 1, 1, 1, 1, 1]

    play(tmp_path, steps, buckets=BUCKETS)


@pytest.mark.medium
def test_a_cohort_during_which_buckets_move_is_repeated(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await next_day(cluster)
        real = script.Sinker._rewrite_rest

        def after_the_move(sinker, task):
            moving = asyncio.ensure_future(cluster.add_group())
            while not moving.done():
                yield Sleep(0.5)
            moving.result()
            yield from real(sinker, task)

        with mock.patch.object(script.Sinker, "_rewrite_rest", after_the_move):
            assert (await next_day(cluster)).waiting_buckets == 128 - 19
        assert [128 - (await next_day(cluster)).waiting_buckets for _ in range(2)] == [19 + 18, 18]

    play(tmp_path, steps, buckets=128, replicas=1)


@pytest.mark.medium
def test_deletions_and_policies_do_not_wait_for_a_cohort(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        start = await fill(cluster)
        await cluster.table.delete_timeline(OWNERS[5])
        await cluster.table.delete_range(OWNERS[6], before=start + 1)
        await cluster.table.delete(OWNERS[7], start)
        await asyncio.sleep(1)
        await next_day(cluster)
        assert await cluster.values(OWNERS[6]) == days(1)
        assert await cold_rows(cluster) == [2, 2, 1, 1, 1, 0, 1, 1]
        for _ in range(3):
            await next_day(cluster)
        assert (await cold_rows(cluster))[7] == 0, "by a round of erasure"
        cluster.change_policy(keep_last=18)
        await next_day(cluster)
        assert await cluster.values(OWNERS[7]) == days(2)
        cluster.change_policy(retention=34 * DAY_US)
        await next_day(cluster)
        assert [await cluster.values(owner) for owner in OWNERS] == [days(3)] * 5 + [[]] + [days(3)] * 2

    play(tmp_path, steps, buckets=BUCKETS)


@pytest.mark.medium
def test_nothing_waits_for_a_cohort_on_a_filling_disk_or_with_a_short_cold_after(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster)
        disk = cluster.storage["storage-0-2"]._disk
        with mock.patch.object(disk, "_free_bytes_of", return_value=10 * disk.reserve_bytes):
            disk.measure()
            assert (await next_day(cluster)).buckets == BUCKETS
        disk.measure()
        assert (await next_day(cluster)).buckets == 1
        cluster.change_policy(cold_after=DAY_US)
        assert [(await next_day(cluster)).waiting_buckets for _ in range(2)] == [0, 0]

    play(tmp_path, steps, buckets=BUCKETS)
