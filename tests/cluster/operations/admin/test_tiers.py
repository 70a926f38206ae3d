"""`tiers` shows by age what lies where and what is read: against real services of all tiers."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from clusters.storage_cluster import DAY_US, topology
from clusters.three_tiers import NOW_US, POLICY, ThreeTiers
from support import virtual_time
from timetier.cluster.api.client.sync_store import mark_reads_as_own
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import PricesConfig
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.messages import Ages, AskAges, Failure, pack_u32
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.model.timelines.ages import BIN_NAMES
from timetier.cluster.nodes.replica.queries import ages
from timetier.cluster.operations.admin import tiers as surveys
from timetier.cluster.operations.admin.tiers import (
    FIRST_SAMPLE,
    Survey,
    TableTiers,
    accuracy_text,
    sample_order,
    survey,
)
from timetier.jobs.commands.tiers import survey_json, survey_text

pytestmark = pytest.mark.long

HOUR_US = DAY_US // 24
AGES_US = {  # an age in the middle of each bin
    "hour": HOUR_US // 2,
    "day": 10 * HOUR_US,
    "week": 3 * DAY_US,
    "month": 20 * DAY_US,
    "quarter": 60 * DAY_US,
    "year": 200 * DAY_US,
    "2 years": 500 * DAY_US,
    "5 years": 1_000 * DAY_US,
    "older": 3_000 * DAY_US,
}
CUT_OFF = NOW_US - 30 * DAY_US
OWNERS = [f"owner-{number}" for number in range(40)]
VALUE = b"v" * 100


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]], tables: list[str] | None = None) -> None:
    async def main() -> None:
        shape = topology(tables=dict.fromkeys(tables or ["t"], POLICY))
        async with ThreeTiers(tmp_path, shape) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 600))


async def fill(tiers: ThreeTiers) -> None:
    """One item of each age for each owner, all within three seconds."""
    items = [(owner, NOW_US - age + n, VALUE) for owner in OWNERS for age in AGES_US.values() for n in range(3)]
    await tiers.table.put_many(items)


async def look(tiers: ThreeTiers, table: str | None = None, *, exact: bool = True, error: float = 0.05) -> Survey:
    script = survey(tiers.store.view, now_us=NOW_US, table=table, exact=exact, error=error)
    return await drive(script, tiers.storage.client)


def by_age(figures: list[int]) -> dict[str, int]:
    return dict(zip(BIN_NAMES, figures, strict=True))


def test_every_item_that_was_loaded_is_counted_once_in_its_tier_and_at_its_age(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        each = 3 * len(OWNERS)
        (hot,) = (await look(tiers)).tables
        assert by_age(hot.storage_items) == dict.fromkeys(BIN_NAMES, each)
        assert sum(hot.cold_items) == 0
        assert all(nbytes > each * len(VALUE) for nbytes in hot.storage_bytes)
        assert (hot.buckets_asked, hot.factor, hot.storage_error) == (hot.buckets, 1.0, 0.0)

        report = await tiers.sink_and_evict(CUT_OFF)
        (sunk,) = (await look(tiers)).tables
        young = {"hour", "day", "week", "month"}
        assert by_age(sunk.storage_items) == {name: each if name in young else 0 for name in BIN_NAMES}
        assert sum(sunk.cold_items) == report.rows == 5 * each
        assert sum(sunk.cold_raw_bytes) == report.raw_bytes
        assert sum(sunk.cold_bytes) == report.cold_bytes
        assert by_age(sunk.cold_items) == {name: 0 if name in young else each for name in BIN_NAMES}
        assert sunk.data_curve()[-1] == 1.0
        assert sunk.data_curve() == sorted(sunk.data_curve())

    run(tmp_path, body)


def test_an_item_that_has_sunk_and_is_not_evicted_yet_counts_once(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        await tiers.stop_chores()
        await tiers.table.put(OWNERS[0], NOW_US - AGES_US["year"], b"replaced before the sink")
        report = await tiers.sink(CUT_OFF)
        await tiers.table.put(OWNERS[0], NOW_US - AGES_US["year"] + 9, b"in a window that has sunk")
        await tiers.agree()
        (found,) = (await look(tiers)).tables
        assert tiers.evicted() == 0
        assert sum(found.storage_items) + sum(found.cold_items) == 27 * len(OWNERS) + 1
        assert found.sunk_items == sum(found.cold_items) == report.rows
        assert by_age(found.storage_bytes)["older"] == 0
        (listed,) = await tiers.store.tables()
        assert listed.items == 27 * len(OWNERS) + 1

    run(tmp_path, body)


def test_a_replica_that_lacks_the_links_does_not_continue_the_count_of_a_bucket(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        bucket = bucket_of(timeline_key(b"t", b"alice", 64))
        cursor = timeline_key(b"t", b"alice", 64)
        for link_version, kind in ((0, Ages), (1, Failure)):
            question = AskAges(b"t", pack_u32([bucket]), b"", cursor, link_version=link_version)
            try:
                answer = await tiers.storage.client.call("storage-0-0", question, 60)
            except Unavailable as error:
                answer = Failure("Unavailable", error.message)
            assert isinstance(answer, kind)

    run(tmp_path, body)


def test_answers_that_end_within_items_or_log_add_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: ThreeTiers) -> None:
        for at in range(12):
            await tiers.table.put("alice", NOW_US - at, Random(at).randbytes(500))
        await tiers.agree()
        (whole,) = (await look(tiers)).tables
        monkeypatch.setattr(ages, "ROWS_PER_ANSWER", 5)
        for service in tiers.storage.services.values():
            core = service._life_cycle.replica.core  # type: ignore[union-attr]
            core.settings = replace(core.settings, slice_rows=5)
        (parts,) = (await look(tiers)).tables
        assert parts.storage_items == whole.storage_items
        assert parts.disk_items == pytest.approx(whole.disk_items, rel=0.1)
        assert whole.disk_log <= parts.disk_log < 2 * whole.disk_log, "short pieces compress less"

    run(tmp_path, body)


def test_a_sample_scans_a_bounded_number_of_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.put_many([(f"o{n}", NOW_US - at, b"") for n in range(300) for at in range(5)])
        monkeypatch.setattr(ages, "ROWS_PER_ANSWER", 20)
        monkeypatch.setattr(surveys, "MAX_ROWS", 600)
        (found,) = (await look(tiers, exact=False, error=0.001)).tables
        assert 2 <= found.buckets_asked <= 20
        assert sum(found.storage_items) == pytest.approx(1_500, rel=2 * found.storage_error)
        assert sum((await look(tiers)).tables[0].storage_items) == 1_500, "--exact has no limit"

    run(tmp_path, body)


def test_the_oldest_unsunk_item_is_as_old_as_the_later_of_its_two_times(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        future_us = 4_000_000_000_000_000
        await tiers.table.put_many([("alice", future_us, b""), ("bob", CUT_OFF - 1, b"")])
        await tiers.agree()
        old = await tiers.table.get("bob", CUT_OFF - 1)
        assert old is not None
        assert (await look(tiers)).tables[0].unsunk_since_us == old.written_us
        await tiers.sink_and_evict(CUT_OFF)
        assert (await look(tiers)).tables[0].unsunk_since_us == future_us

    run(tmp_path, body)


def test_the_reads_of_the_store_itself_are_not_counted(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        await tiers.sink_and_evict(NOW_US)
        await tiers.table.delete_range(OWNERS[0], keep_last=2)
        await tiers.table.append(OWNERS[1], b"new", keep_last=2)
        await tiers.table.explain(OWNERS[2], NOW_US - AGES_US["year"])
        assert len((await tiers.table.owners()).owners) == len(OWNERS)
        mark_reads_as_own(tiers.store)
        for _ in range(2):  # the second time through a storage node
            assert await tiers.table.get(OWNERS[3], NOW_US - AGES_US["day"]) is not None
            assert (await tiers.table.timeline(OWNERS[3])).items
            assert sum((await look(tiers)).tables[0].reads_day) == 0
            tiers.storage.network.kill("cache-0-0")

    run(tmp_path, body)


@pytest.mark.full
def test_deleted_items_are_not_counted_and_late_writes_count_in_both_tiers(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        await tiers.sink_and_evict(CUT_OFF)
        before = (await look(tiers)).tables[0]
        owner = OWNERS[0]
        await tiers.table.delete(owner, NOW_US - AGES_US["week"])
        await tiers.table.put(owner, NOW_US - AGES_US["older"], b"late")
        after = (await look(tiers)).tables[0]
        assert sum(after.storage_items) == sum(before.storage_items)
        assert by_age(after.storage_items)["week"] == by_age(before.storage_items)["week"] - 1
        assert by_age(after.storage_items)["older"] == 1
        assert after.cold_items == before.cold_items, "a block changes only with the next sink"
        await tiers.table.delete_timeline(OWNERS[1])
        await tiers.storage.quiesce()
        wiped = (await look(tiers)).tables[0]
        assert sum(wiped.storage_items) == sum(after.storage_items) - 4 * 3

    run(tmp_path, body)


@pytest.mark.full
def test_a_sample_is_right_within_the_error_that_it_states(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        random = Random(7)
        items = [(f"o{n}", NOW_US - random.randrange(1, 120) * DAY_US, VALUE) for n in range(2_000)]
        await tiers.table.put_many(items)
        await tiers.sink_and_evict(CUT_OFF)
        (exact,) = (await look(tiers)).tables
        (sampled,) = (await look(tiers, exact=False, error=0.2)).tables
        assert sampled.buckets_asked < sampled.buckets
        assert sampled.factor == sampled.buckets / sampled.buckets_asked
        for error, some, all_ in (
            (sampled.storage_error, sampled.storage_bytes, exact.storage_bytes),
            (sampled.cold_error, sampled.cold_raw_bytes, exact.cold_raw_bytes),
        ):
            assert 0 < error <= 0.2
            assert abs(sum(some) - sum(all_)) <= 2 * error * sum(all_), "twice the error: 1 in 10,000"

    shape = topology(tables={"t": POLICY}, buckets=512)

    async def main() -> None:
        async with ThreeTiers(tmp_path, shape) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 600))


def test_a_table_of_one_timeline_is_not_said_to_be_empty(tmp_path: Path) -> None:
    first = set(sample_order(512)[:FIRST_SAMPLE])
    owner = next(f"o{n}" for n in range(99) if bucket_of(timeline_key(b"t", b"o%d" % n, 512)) not in first)

    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": POLICY}, buckets=512)) as tiers:
            await tiers.table.put(owner, NOW_US - 60 * DAY_US, VALUE)
            (hot,) = (await look(tiers, exact=False)).tables
            assert sum(hot.storage_items) == 1
            await tiers.sink_and_evict(CUT_OFF)
            (sunk,) = (await look(tiers, exact=False)).tables
            assert (sum(sunk.storage_items), sum(sunk.cold_items)) == (0, 1)

    virtual_time.run(asyncio.wait_for(main(), 600))


def test_a_tier_that_is_empty_in_a_sample_is_not_said_to_be_empty() -> None:
    tiers = TableTiers("t", 1, buckets=1_024, buckets_asked=64, factor=16.0, storage_error=0.04, cold_error=math.inf)
    assert accuracy_text(tiers).endswith("storage bytes within 4.0% in 95 of 100 cases; no cold data in these buckets")


def test_reads_are_counted_by_the_age_of_what_was_asked_for_and_of_what_pages_brought(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        asked = {"hour": 9, "week": 5, "older": 2}
        for name, count in asked.items():
            for number in range(count):
                await tiers.table.get(OWNERS[number], NOW_US - AGES_US[name])
        await tiers.table.get_many([(owner, NOW_US - AGES_US["year"] + 1) for owner in OWNERS])
        expected = {**dict.fromkeys(BIN_NAMES, 0), **asked, "year": len(OWNERS)}
        (found,) = (await look(tiers)).tables
        assert by_age(found.reads_hour) == by_age(found.reads_day) == expected

        for _ in range(2):  # the first one fills the page, the second is answered from it
            page = await tiers.table.timeline(OWNERS[0], limit=10)
            assert len(page.items) == 10
        for name, count in {"hour": 3, "day": 3, "week": 3, "month": 1}.items():
            expected[name] += 2 * count
        await tiers.table.timeline(OWNERS[0], limit=4, before=NOW_US - AGES_US["quarter"])
        expected["year"] += 3
        expected["2 years"] += 1
        (found,) = (await look(tiers)).tables
        assert by_age(found.reads_day) == expected
        assert found.read_curve()[-1] == 1.0

    run(tmp_path, body)


def test_reads_that_storage_nodes_answer_are_counted_too(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        tiers.storage.network.kill("cache-0-0")
        for owner in OWNERS:
            await tiers.table.get(owner, NOW_US - AGES_US["day"])
        found = await look(tiers)
        assert by_age(found.tables[0].reads_day)["day"] >= len(OWNERS)
        assert list(found.silent) == ["cache-0-0"]

    async def with_own_clock(tiers: ThreeTiers) -> None:
        for service in tiers.storage.services.values():
            service._reader._stats.read_ages._wall_us = lambda: NOW_US
        await body(tiers)

    run(tmp_path, with_own_clock)


def test_pages_in_memory_are_counted_with_the_memory_that_they_take(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        await tiers.table.timelines(OWNERS, limit=6)
        cache = tiers.cache._cache
        for exact in (True, False):
            (found,) = (await look(tiers, exact=exact)).tables
            assert sum(found.memory_bytes) == pytest.approx(cache.nbytes, abs=9)
            assert sum(found.memory_items) == sum(len(cache.peek(key) or ()) for key in cache.timelines()) > 0
        assert by_age(found.memory_items)["hour"] == 3 * len(OWNERS)

    run(tmp_path, body)


def test_tables_are_told_apart(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        other = tiers.store.table("tt")
        await tiers.table.put("alice", NOW_US - AGES_US["day"], b"x")
        await other.put_many([("alice", NOW_US - AGES_US["week"] + at, b"x") for at in range(5)])
        await other.get("alice", NOW_US - AGES_US["week"])
        found = {tiers.table: tiers for tiers in (await look(tiers)).tables}
        assert list(found) == ["t", "tt"], "a table without data is not shown"
        assert (sum(found["t"].storage_items), sum(found["tt"].storage_items)) == (1, 5)
        assert (sum(found["t"].reads_day), sum(found["tt"].reads_day)) == (0, 1)
        (only,) = (await look(tiers, "tt")).tables
        assert only.table == "tt"

    run(tmp_path, body, ["t", "tt", "unused"])


def test_a_dead_storage_node_is_done_without_and_a_dead_group_is_an_error(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await fill(tiers)
        tiers.storage.network.kill("storage-0-1")
        found = await look(tiers)
        assert sum(found.tables[0].storage_items) == 27 * len(OWNERS)
        assert "storage-0-1" in found.silent
        for number in (0, 2):
            tiers.storage.network.kill(f"storage-0-{number}")
        with pytest.raises(Unavailable, match="storage group 0"):
            await look(tiers)

    run(tmp_path, body)


def test_wrong_arguments_are_refused(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        with pytest.raises(InvalidRequest, match="known tables: t"):
            await look(tiers, "other")
        with pytest.raises(InvalidRequest, match=r"0\.05"):
            await look(tiers, error=0)

    run(tmp_path, body)


def test_a_survey_is_text_and_json() -> None:
    table = TableTiers("t", 1, 64, buckets_asked=16, factor=4.0, storage_error=0.04, cold_error=float("inf"))
    table.storage_bytes[0], table.cold_raw_bytes[8], table.reads_day[0] = 10**6, 3 * 10**6, 50
    found = Survey(NOW_US, False, [table], {"cache-0-1": "it is away"})
    told = json.loads(json.dumps(survey_json(found, PricesConfig(), topology()), allow_nan=False))
    assert told["tables"][0]["data_up_to_age"][0] == 0.25
    assert told["tables"][0]["reads_up_to_age"] == [1.0] * 9
    assert (told["tables"][0]["factor"], told["tables"][0]["cold_error"]) == (4.0, None)
    assert told["prices"]["currency"] == "USD"
    text = survey_text(found, PricesConfig(), topology())
    for words in ("16 of 64 buckets", "scaled by 4", "within 4.0%", "25.0% ######", "100.0%", "USD/month", "cache-0-1"):
        assert words in text
    assert survey_text(Survey(NOW_US, True), PricesConfig(), topology()).startswith("no table has data\n\non disk")


def test_timestamps_of_any_unit_have_the_same_ages(tmp_path: Path) -> None:
    per_second = 1_000
    policy = TablePolicy(per_second=per_second, cold_after=30 * 86_400_000, window=90 * 86_400_000)

    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": policy})) as tiers:
            await tiers.table.put_many([("alice", (NOW_US - age) // 1_000, b"x") for age in AGES_US.values()])
            (found,) = (await look(tiers)).tables
            assert found.storage_items == [1] * len(BIN_NAMES)

    virtual_time.run(asyncio.wait_for(main(), 600))
