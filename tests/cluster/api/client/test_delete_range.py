"""`delete_range`: a span goes as a whole, in every tier at once, and its rows go later."""

from __future__ import annotations

import asyncio
import random
from datetime import UTC, datetime
from pathlib import Path

import pytest
from clusters.old_and_new_items import CUT_OFF, OLD, run
from clusters.three_tiers import NOW_US, ThreeTiers
from support.waiting import wait_for
from timetier.cluster.errors import InvalidRequest, TooLarge, VersionConflict
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.timelines.deleted_spans import MAX_DELETED_SPANS
from timetier.cluster.model.timelines.packed_items import Item
from timetier.cluster.nodes.replica.paxos import entry_values
from timetier.cluster.nodes.replica.state.core import Core


def cores_of(tiers: ThreeTiers) -> list[Core]:
    replicas = [service._life_cycle.replica for service in tiers.storage.services.values()]
    return [replica.core for replica in replicas if replica is not None]


async def stamps(tiers: ThreeTiers, owner: str = "alice") -> list[int]:
    """Return the timestamps of all items, oldest first, after a check that all ways to read agree."""
    table = tiers.table
    page = await table.timeline(owner, limit=1_000)
    forward = [item async for item in table.iterate(owner, oldest_first=True, limit_per_page=7)]
    assert [item.timestamp for item in forward] == [item.timestamp for item in reversed(page.items)]
    assert await table.count(owner) == len(forward)
    return [item.timestamp for item in forward]


def test_a_span_is_gone_from_every_tier_and_what_is_written_later_stays(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await table.put_many([("alice", OLD + at, b"old") for at in range(20)])
        await table.put_many([("alice", NOW_US + at, b"new") for at in range(20)])
        await tiers.sink_and_evict(CUT_OFF)
        version = (await table.timeline("alice", limit=1)).version
        assert await table.delete_range("alice", after=OLD + 4, before=NOW_US + 10) == version + 1
        left = [OLD + at for at in range(5)] + [NOW_US + at for at in range(10, 20)]
        assert await stamps(tiers) == left
        assert await table.get("alice", OLD + 5) is None
        assert await table.get("alice", NOW_US + 9) is None
        assert isinstance(await table.get("alice", OLD + 4), Item)

        await table.put("alice", OLD + 7, b"again")
        await table.put("alice", NOW_US + 3, b"again")
        left = sorted([*left, OLD + 7, NOW_US + 3])
        assert await stamps(tiers) == left
        await tiers.sink(CUT_OFF, "second")
        assert await stamps(tiers) == left

    run(tmp_path, body)


@pytest.mark.medium
def test_the_next_run_of_the_sink_removes_the_rows_from_the_blocks(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await table.put_many([(owner, OLD + at, b"x") for owner in ("alice", "bob") for at in range(20)])
        await tiers.sink_and_evict(CUT_OFF)
        await table.delete_range("alice", before=OLD + 15)
        await wait_for(lambda: all(core.wipes.held for core in cores_of(tiers)), "a note of what blocks hold")
        report = await tiers.sink(CUT_OFF, "second")
        assert report.rows == 0, "nothing was eligible"
        assert await stamps(tiers) == [OLD + at for at in range(15, 20)]
        explained = await table.explain("alice", OLD + 3)
        assert explained.items[0].rows == [], "no block has the row any more"
        assert [(span.first, span.last) for span in explained.deleted_spans] == [(None, OLD + 14)]
        again = await tiers.sink(CUT_OFF, "third")
        assert again.blocks == 0, "there is nothing left to do"
        assert await stamps(tiers, "bob") == [OLD + at for at in range(20)]

    run(tmp_path, body)


@pytest.mark.medium
def test_random_deletions_in_all_tiers_leave_what_a_dictionary_would(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table, chance = tiers.table, random.Random(5)
        places = [OLD + at for at in range(12)] + [NOW_US + at for at in range(12)]
        truth: dict[int, bytes] = {}
        for step in range(120):
            turn = chance.random()
            if turn < 0.45:
                items = dict.fromkeys(chance.sample(places, 4), b"%d" % step)
                truth.update(items)
                await table.put_many([("alice", at, value) for at, value in items.items()])
            elif turn < 0.55:
                at = chance.choice(places)
                truth.pop(at, None)
                await table.delete("alice", at)
            elif turn < 0.8:
                low, high = sorted(chance.sample(places, 2))
                after, before = chance.choice([(low, high), (None, high), (low, None)])
                truth = {
                    at: value
                    for at, value in truth.items()
                    if not ((after is None or at > after) and (before is None or at < before))
                }
                await table.delete_range("alice", after=after, before=before)
            elif turn < 0.87:
                await tiers.sink(chance.choice([CUT_OFF, OLD + 6]), f"run-{step}")
            found = await table.timeline("alice", limit=100)
            assert {item.timestamp: item.value for item in found.items} == truth, step

    run(tmp_path, body)


def test_the_newest_items_of_a_span_can_be_kept(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await table.put_many([("alice", OLD + at, b"old") for at in range(10)])
        await table.put_many([("alice", NOW_US + at, b"new") for at in range(5)])
        await tiers.sink_and_evict(CUT_OFF)
        version = (await table.timeline("alice", limit=1)).version
        assert await table.delete_range("alice", keep_last=15) == version, "nothing was to be deleted"
        with pytest.raises(VersionConflict) as conflict:
            await table.delete_range("alice", keep_last=15, if_version=version + 5)
        assert conflict.value.version == version
        assert await table.delete_range("alice", keep_last=8, if_version=version) == version + 1
        assert await stamps(tiers) == [OLD + at for at in range(7, 10)] + [NOW_US + at for at in range(5)]
        await table.delete_range("alice", before=NOW_US, keep_last=1)
        assert await stamps(tiers) == [OLD + 9] + [NOW_US + at for at in range(5)]

    run(tmp_path, body)


@pytest.mark.long
def test_appends_can_keep_a_timeline_short(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        for number in range(25):
            await table.append("chat", b"%d" % number, keep_last=5)
            assert await table.count("chat") == min(number + 1, 5)
        for number in range(6):
            await table.append_many([("log", b"x")] * 30, keep_last=100)
            assert min(30 * (number + 1), 100) <= await table.count("log") <= 130
        await table.append_many([(f"room-{number}", b"x") for number in range(200)] * 4, keep_last=3)
        assert [await table.count(f"room-{number}") for number in (0, 99, 199)] == [3, 3, 3]
        newest = await table.timeline("chat", limit=10)
        assert [item.value for item in newest.items] == [b"24", b"23", b"22", b"21", b"20"]
        timeline = timeline_key(b"t", b"chat", tiers.storage.topology.buckets)
        assert len(cores_of(tiers)[0].timelines.of(timeline).deleted_spans) == 1, "each takes the place of those before"

    run(tmp_path, body)


@pytest.mark.medium
def test_replicas_that_start_again_or_were_away_know_what_was_deleted(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table, storage = tiers.table, tiers.storage
        await table.put_many([("alice", OLD + at, b"old") for at in range(20)])
        await tiers.sink_and_evict(CUT_OFF)
        await storage.stop(2)
        await table.delete_range("alice", after=OLD + 2, before=OLD + 18)
        await storage.start(2)
        for number in (0, 1):
            await storage.ready()
            await storage.stop(number)
            assert await stamps(tiers) == [OLD, OLD + 1, OLD + 2, OLD + 18, OLD + 19]
            await storage.start(number)

    run(tmp_path, body)


def test_wrong_spans_are_refused_with_what_to_pass(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        with pytest.raises(InvalidRequest, match="delete_timeline"):
            await table.delete_range("alice")
        with pytest.raises(InvalidRequest, match="nothing between"):
            await table.delete_range("alice", after=5, before=5)
        for wrong in (0, -1, True, "5", 1.5):
            with pytest.raises(InvalidRequest, match="keep_last"):
                await table.delete_range("alice", keep_last=wrong)  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest, match="keep_last"):
                await table.append("alice", b"x", keep_last=wrong)  # type: ignore[arg-type]
        assert (await table.timeline("alice")).version == 0
        await table.put("alice", NOW_US, b"x")
        when = datetime.fromtimestamp(NOW_US / 1e6 + 1, UTC)
        await table.delete_range("alice", before=when)
        assert await stamps(tiers) == []

    run(tmp_path, body)


def test_a_timeline_with_too_many_deleted_spans_says_how_to_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_values, "MAX_DELETED_SPANS", 10)

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        for number in range(10):
            await table.delete_range("alice", after=100 * number, before=100 * number + 50)
        with pytest.raises(TooLarge, match="covers some of them") as error:
            await table.delete_range("alice", after=5_000, before=5_050)
        assert error.value.limit == MAX_DELETED_SPANS
        await table.put("alice", 7, b"writes go on")
        await table.delete_range("alice", before=450)
        await table.delete_range("alice", after=5_000, before=5_050)

    run(tmp_path, body)


def test_a_watch_names_the_span(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await table.put("alice", 5, b"x", id=b"a")
        token = (await table.timeline("alice")).items[0]
        async with table.watch("alice", after=1) as changes:
            await table.delete_range("alice", after=3, before=9)
            await table.delete_range("alice", before=4)
            found = [await anext(changes) for _ in range(2)]
        assert token.id == b"a"
        assert [(one.kind, one.timestamp, one.id, one.end) for one in found] == [
            ("clear_range", 4, b"", (9, b"")),
            ("clear_range", -(1 << 63), b"", (4, b"")),
        ]

    run(tmp_path, body)


async def rows_left(tiers: ThreeTiers) -> int:
    """Return the greatest number of rows that any replica has of alice."""
    prefix = b"R" + timeline_key(b"t", b"alice", tiers.storage.topology.buckets)
    return max(sum(1 for _ in core.engine.scan(prefix, prefix + b"\xff")) for core in cores_of(tiers))


def test_the_rows_of_a_span_are_freed_in_the_background(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.put_many([("alice", NOW_US + at, b"x") for at in range(1_000)])
        await tiers.table.delete_range("alice", after=NOW_US + 9, before=NOW_US + 990)
        rows = 1_000
        async with asyncio.timeout(120):
            while rows > 20:
                await asyncio.sleep(0.05)
                rows = await rows_left(tiers)
        assert len(await stamps(tiers)) == rows == 20

    run(tmp_path, body)
