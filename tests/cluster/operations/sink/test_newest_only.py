"""Tables that keep only the newest items of each timeline."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.storage_cluster import topology
from clusters.three_tiers import NOW_US, POLICY, SINK, ThreeTiers
from support import virtual_time
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink

YEAR_US = 365 * 86_400_000_000
OLD = NOW_US - YEAR_US


@pytest.mark.medium
def test_a_run_leaves_the_newest_items_of_each_timeline_in_whatever_tier_they_are(tmp_path: Path) -> None:
    policy = POLICY.__class__(POLICY.per_second, POLICY.cold_after, POLICY.window, POLICY.retention, keep_last=5)

    async def run(tiers: ThreeTiers, name: str) -> SinkReport:
        await tiers.agree()
        cut_offs = chosen_cut_offs(policy, NOW_US, before=NOW_US - YEAR_US // 2, by_event_time=True)
        tasks = [TableSink(b"t", policy, cut_offs)]
        return await drive(sink(tiers.store.view, tasks, run=name, now_us=NOW_US, settings=SINK), tiers.storage.client)

    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": policy})) as tiers:
            table = tiers.table
            await table.put_many([("sunk", OLD + at, b"x") for at in range(9)])
            await table.put_many([("both", OLD + at, b"x") for at in range(3)])
            await tiers.sink_and_evict(NOW_US - YEAR_US // 2, "before")
            await table.put_many([("both", NOW_US + at, b"x") for at in range(4)])
            await table.put_many([(f"few-{number}", NOW_US, b"x") for number in range(40)])
            await table.put_many([(f"many-{number}", NOW_US + at, b"x") for number in range(40) for at in range(8)])
            reminders = [NOW_US + years * YEAR_US for years in range(50, 56)]
            await table.put_many([(owner, at, b"x") for owner in ("few-0", "many-0") for at in reminders])
            report = await run(tiers, "first")
            assert (report.errors, report.shortened_timelines) == ([], 42)
            assert [item.timestamp - OLD for item in (await table.timeline("sunk")).items] == [8, 7, 6, 5, 4]
            both = [item.timestamp for item in (await table.timeline("both")).items]
            assert both == [NOW_US + at for at in (3, 2, 1, 0)] + [OLD + 2]
            assert [await table.count(owner) for owner in ("few-3", "few-0")] == [1, 7]
            assert [await table.count(f"many-{number}") for number in range(40)] == [11] + [5] * 39
            assert [await table.count(owner, since=reminders[0]) for owner in ("few-0", "many-0")] == [6, 6]
            assert (await run(tiers, "second")).shortened_timelines == 0

    virtual_time.run(asyncio.wait_for(main(), 300))
