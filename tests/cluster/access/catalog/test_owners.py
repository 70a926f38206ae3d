"""`table.owners` lists every owner with items, with its newest timestamp and their number, whatever their tier."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import HookedTransport, RebalancingCluster
from clusters.three_tiers import NOW_US, POLICY, ThreeTiers
from support import virtual_time
from timetier.cluster.access.catalog.owner_pages import OwnerFacts
from timetier.cluster.access.catalog.timeline_listing import list_timelines
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.errors import InvalidRequest, TooLarge
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_prefix, item_key, split_timeline
from timetier.cluster.model.messages import AskOwners, Message

YEAR_US = 365 * 86_400_000_000
OLD = NOW_US - YEAR_US
ANCIENT = NOW_US - POLICY.retention + YEAR_US // 2  # expires by the present time


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]]) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 300))


async def listed(
    table: AsyncTable, prefix: str | bytes = "", limit: int = 3
) -> dict[str | bytes, tuple[int, int, bool]]:
    """Return (newest, items, exact) of all owners, page by page."""
    found: dict[str | bytes, tuple[int, int, bool]] = {}
    after: str | None = None
    while True:
        page = await table.owners(prefix=prefix, after=after, limit=limit)
        assert len(page.owners) <= limit
        for facts in page.owners:
            assert facts.owner not in found
            found[facts.owner] = facts[1:]
        if page.next is None:
            return found
        after = page.next


@pytest.mark.medium
def test_owners_of_all_tiers_are_listed_with_what_is_visible(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        for owner, stamps in {
            "sunk": [OLD, OLD + 1, OLD + 2],
            "both": [OLD, NOW_US],
            "late": [OLD + 9],
            "sunk-deleted": [OLD, OLD + 5],
            "sunk-wiped": [OLD],
            "sunk-gone": [OLD],
            "hot": [NOW_US, NOW_US + 1],
            "gone": [NOW_US],
            "much-sunk": [OLD + n for n in range(30)],
            "ancient": [ANCIENT],
            "ancient-and-new": [ANCIENT, NOW_US],
        }.items():
            await table.put_many([(owner, at, b"x") for at in stamps])
        await table.put(b"\xff", NOW_US, b"x")
        await tiers.sink_and_evict(NOW_US - YEAR_US // 2)
        await table.put("late", OLD, b"written after the sink")
        await table.delete("sunk-deleted", OLD + 5)
        await table.put("ancient-hot", ANCIENT, b"x")
        await table.delete_timeline("sunk-wiped")
        await table.delete("sunk-gone", OLD)
        await table.delete("gone", NOW_US)
        expected = {
            "sunk": (OLD + 2, 3, True),
            "both": (NOW_US, 1, False),
            "late": (OLD + 9, 2, True),
            "sunk-deleted": (OLD, 1, True),
            "hot": (NOW_US + 1, 2, True),
            b"\xff": (NOW_US, 1, True),
            "much-sunk": (OLD + 29, 20, False),
            "ancient": (ANCIENT, 1, True),
            "ancient-hot": (ANCIENT, 1, True),
            "ancient-and-new": (NOW_US, 1, False),
        }
        assert await listed(table) == expected
        assert await listed(table, limit=1_000) == expected
        assert await listed(table, "sunk") == {name: expected[name] for name in ("sunk", "sunk-deleted")}
        assert await listed(table, b"s") == {name.encode(): expected[name] for name in ("sunk", "sunk-deleted")}
        await tiers.sink(0, "second", now_us=time.time_ns() // 1_000)  # the oldest items expire
        del expected["ancient"], expected["ancient-hot"]
        expected["ancient-and-new"] = (NOW_US, 1, True)
        assert await listed(table) == expected

    run(tmp_path, body)


@pytest.mark.long
def test_an_owner_is_listed_as_soon_as_its_first_write_is_acknowledged(tmp_path: Path) -> None:
    """Also while the others are written to all the time, and after a replica has failed."""

    async def body(tiers: ThreeTiers) -> None:
        table, stops = tiers.table, False
        written: dict[str, int] = {}

        async def writer(number: int) -> None:
            count = 0
            while not stops:
                count += 1
                owner = f"{number}-{count // 3}"
                await table.put(owner, count, b"x")
                written[owner] = written.get(owner, 0) + 1

        writers = [asyncio.create_task(writer(number)) for number in range(8)]
        for attempt in range(12):
            if attempt == 6:
                await tiers.storage.stop(1)
            await asyncio.sleep(0.02)
            before = dict(written)
            found = await listed(table, limit=10_000)
            assert before.keys() <= found.keys()
            assert all(found[owner][1] >= count for owner, count in before.items())
            assert all(facts[1] <= 3 and facts[2] for facts in found.values())
        stops = True
        await asyncio.gather(*writers)
        assert {owner: facts[1] for owner, facts in (await listed(table, limit=10_000)).items()} == written

    run(tmp_path, body)


@pytest.mark.long
def test_each_owner_is_listed_once_while_buckets_move(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=8) as cluster:
            names = {b"owner-%d" % number for number in range(150)}
            await asyncio.gather(*(cluster.put(cluster.key("t", name), {item_key(7): b"x"}) for name in names))
            for to, hears in ((2, False), (1, True)):
                cluster.hears = hears
                asked = 0

                async def before(_node: str, message: Message, to: int = to) -> None:
                    nonlocal asked
                    asked += isinstance(message, AskOwners)
                    if isinstance(message, AskOwners) and asked % 5 == 1:
                        await cluster.move(to, batches=1)

                transport = HookedTransport(cluster, before)
                found: list[bytes] = []
                cursor = bucket_prefix(0)
                while cursor:
                    part, cursor = await drive(list_timelines(cluster.view, b"t", b"", cursor, 20), transport)
                    found += [split_timeline(one.timeline)[2] for one in part]
                    assert all(
                        (one.items, one.newest, one.is_sure, one.has_more) == (1, 7, True, False) for one in part
                    )
                assert len(found) == len(names)
                assert set(found) == names
                await cluster.move(to)

    virtual_time.run(asyncio.wait_for(body(), 300))


def test_invalid_arguments_are_refused_before_anything_is_sent(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        for wrong in ({"after": "x"}, {"after": "!"}, {"after": 7}, {"limit": 0}, {"prefix": 3}):
            with pytest.raises(InvalidRequest, match=f"{next(iter(wrong))}="):
                await tiers.table.owners(**wrong)
        for large in ({"limit": 10_001}, {"prefix": "x" * 256}):
            with pytest.raises(TooLarge):
                await tiers.table.owners(**large)
        page = await tiers.table.owners()
        assert page == ([], None)
        await tiers.table.put("alice", 1, b"x")
        assert (await tiers.table.owners()).owners == [OwnerFacts("alice", 1, 1, True)]

    run(tmp_path, body)
