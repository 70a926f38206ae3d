"""A consumer needs the storage groups of its roster, of a partition's positions and of an owner. Times are virtual."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import pytest
from clusters.many_groups import ManyGroups, play
from timetier.cluster.access.catalog import erasure_records
from timetier.cluster.access.catalog.erasure_records import erased_timeline
from timetier.cluster.access.consumers import erasure_copies
from timetier.cluster.access.consumers.group_erasure import recall_work
from timetier.cluster.access.consumers.groups import Group, list_timeline
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.model.messages import PUT, AskOwners, Message
from timetier.cluster.model.timelines.erasures import ErasedOwner, record_key

pytestmark = pytest.mark.long

OWNERS = [f"o{number}" for number in range(60)]
GROUPS = [f"storage group {number}" for number in range(4)]


@asynccontextmanager
async def working(table: Any, group: str) -> AsyncIterator[list[Any]]:
    """Yield the list of all work that a new worker gets."""
    works: list[Any] = []

    async def work() -> None:
        async with table.consume(group) as consumer:
            async for one in consumer:
                works.append(one)
                await one.done(wait=False)

    task = asyncio.create_task(work())
    try:
        yield works
        assert not task.done(), task.exception()
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def served(works: list[Any], value: bytes) -> set[str]:
    return {work.owner for work in works if any(change.value == value for change in work.changes)}


def name_with(cluster: ManyGroups, down: str, *, roster: bool) -> str:
    """Return the name of a consumer group whose bell is in a storage group, and whose roster is or is not."""
    groups = (Group(cluster.store.view, "t", f"g{number}") for number in count())
    return next(
        one.name
        for one in groups
        if down in cluster.groups_of(one.rebalance_timeline)
        if (down in cluster.groups_of(one.membership_timeline)) == roster
    )


def to_serve(cluster: ManyGroups, name: str, down: str) -> set[str]:
    """Return the owners that need the storage group neither for themselves nor for their positions."""
    positions = Group(cluster.store.view, "t", name).positions
    timelines = {owner: positions.timelines[positions.partition_of(owner.encode())] for owner in OWNERS}
    return {owner for owner in cluster.split(OWNERS, down)[0] if down not in cluster.groups_of(timelines[owner])}


@pytest.mark.parametrize(
    ("down", "way"),
    [
        pytest.param(down, way, marks=[pytest.mark.full] * (way == "http" or down != GROUPS[1]))
        for down in GROUPS
        for way in ("direct", "http")[: 1 + (down == GROUPS[1])]
    ],
)
def test_running_and_joining_workers_go_on_without_a_group(tmp_path: Path, down: str, way: str) -> None:
    """Each group is taken in turn, so also those with the list of consumer groups, and with the erased owners."""

    async def steps(cluster: ManyGroups) -> None:
        name, (healthy, _) = name_with(cluster, down, roster=False), cluster.split(OWNERS, down)
        expected = to_serve(cluster, name, down)
        async with AsyncExitStack() as stack:
            is_direct = way == "direct"
            store = cluster.connect() if is_direct else (await stack.enter_async_context(cluster.gateway()))[1]
            async with AsyncExitStack() as running:
                works = await running.enter_async_context(working(store.table("t"), name))
                await cluster.table.append_many([(owner, b"before") for owner in OWNERS])
                await asyncio.sleep(3)
                assert served(works, b"before") == set(OWNERS)
                stack.enter_context(outage := cluster.down(down))
                for value, within_s in ((b"first", 20), (b"second", 2)):
                    await cluster.table.append_many([(owner, value) for owner in healthy])
                    await asyncio.sleep(within_s)
                    assert served(works, value) == expected
            await cluster.table.append_many([(owner, b"third") for owner in healthy])
            later = await stack.enter_async_context(
                working((cluster.connect() if is_direct else store).table("t"), name)
            )
            await asyncio.sleep(40)
            assert served(later, b"third") == expected
            outage.__exit__(None, None, None)
            await cluster.table.append_many([(owner, b"back") for owner in cluster.split(healthy, down)[0]])
            await asyncio.sleep(35)
            for value in (b"first", b"second", b"third", b"back"):
                assert served(works + later, value) == set(healthy)

    play(tmp_path, steps)


async def erase(cluster: ManyGroups, owners: list[str], *, as_release_0_7: bool) -> None:
    for owner in owners:
        version, view = await cluster.table.delete_timeline(owner), cluster.store.view
        if as_release_0_7:
            value = msgspec.msgpack.encode(ErasedOwner(version, []))
            key = record_key("t", owner.encode())
            await cluster.store.write_one(WriteRequest(erased_timeline(view), bytes((PUT,)), [key], [value]))
        else:
            await cluster.run(recall_work(view, owner.encode(), {"t": version}))


async def create(cluster: ManyGroups, name: str) -> None:
    async with cluster.table.consume(name):
        pass


@pytest.mark.parametrize("erased_by", ["this release", "release 0.7", "release 0.7, not yet copied"])
def test_erased_owners_stay_hidden_without_the_group_of_their_records(tmp_path: Path, erased_by: str) -> None:
    async def steps(cluster: ManyGroups) -> None:
        view, erased = cluster.store.view, OWNERS[::2]
        (down,) = cluster.groups_of(erased_timeline(view)) & set(GROUPS)
        name = name_with(cluster, down, roster=False)
        await cluster.table.append_many([(owner, b"x") for owner in OWNERS])
        if erased_by == "this release":
            await create(cluster, "earlier")  # which marks the buckets
        await erase(cluster, erased, as_release_0_7=erased_by != "this release")
        await create(cluster, name)
        if erased_by == "release 0.7":
            await cluster.run(erasure_copies.copy_records(view))
        with cluster.down(down, "gone"):
            async with working(cluster.table, name) as works:
                await asyncio.sleep(30)
        is_copied = "not yet" not in erased_by
        assert {work.owner for work in works} == (to_serve(cluster, name, down) - set(erased) if is_copied else set())
        async with working(cluster.connect().table("t"), name) as later:
            await asyncio.sleep(25)
        assert {work.owner for work in works + later} == set(OWNERS) - set(erased)

    play(tmp_path, steps, storage_groups=2)


def test_workers_of_the_earlier_release_find_each_record(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        await cluster.table.append("ann", b"x")
        await create(cluster, "earlier")
        await erase(cluster, ["ann"], as_release_0_7=False)
        records = await cluster.run(erasure_records._read_records(cluster.store.view, "t", [b"ann"]))
        assert records == {b"ann": ErasedOwner(2, ["earlier"], has_id=True)}

    play(tmp_path, steps, storage_groups=2)


def test_copying_goes_on_where_it_was_interrupted_and_begins_anew_when_distrusted(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        view, listings = cluster.store.view, list[Message]()
        await cluster.table.append_many([(owner, b"x") for owner in OWNERS])
        await erase(cluster, OWNERS, as_release_0_7=True)

        async def copy(most: int = 1_000) -> int:
            """Return the number of listings that it took."""
            task = asyncio.ensure_future(cluster.run(erasure_copies.copy_records(view)))

            def count_listings(_: str, message: Message) -> None:
                listings.extend([message] * isinstance(message, AskOwners))
                if len(listings) > most:
                    task.cancel()

            listings.clear()
            cluster.seen = count_listings
            await asyncio.wait([task])
            return len(listings)

        whole = await copy()
        assert whole > 20 and await copy() == 0
        await cluster.run(erasure_copies.distrust_copies(view))
        await copy(most=whole // 2)
        assert 0 < await copy() < whole * 2 // 3
        (down,) = cluster.groups_of(erased_timeline(view)) & set(GROUPS)
        with cluster.down(down, "gone"):
            healthy = [owner.encode() for owner in cluster.split(OWNERS, down)[0]]
            found = await cluster.run(erasure_records.find_records(view, "t", healthy))
        assert found == dict.fromkeys(healthy, ErasedOwner(2, []))

    play(tmp_path, steps, storage_groups=2)


def test_no_group_is_created_without_the_list(tmp_path: Path) -> None:
    """Erasure and backups would miss it."""

    async def steps(cluster: ManyGroups) -> None:
        (down,) = cluster.groups_of(list_timeline(cluster.store.view)) & set(GROUPS)
        group = Group(cluster.store.view, "t", name_with(cluster, down, roster=False))
        with cluster.down(down, "gone"):
            _, error = await cluster.timed(create(cluster, group.name))
            assert down in str(error)
        await asyncio.sleep(1)
        assert (await cluster.run(group.read())).membership is None

    play(tmp_path, steps, storage_groups=2)
