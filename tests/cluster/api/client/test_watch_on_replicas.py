"""Watches on real nodes: items that have expired, entries with a deleted span and items, and the edges of keys."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from clusters.three_tiers import NOW_US, POLICY, ThreeTiers
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.access.requests.changes import Change
from timetier.cluster.access.requests.reads_and_writes import WriteRequest
from timetier.cluster.api.client.changes import BaseWatch
from timetier.cluster.api.client.watches import watch
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, timeline_key
from timetier.cluster.model.messages import DELETE, ERASE, PUT
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.nodes.replica.queries import watchers as node_changes
from timetier.cluster.nodes.replica.writes.expired_writes import ExpiredWrites

EXPIRED = NOW_US - 2 * POLICY.retention


@pytest.fixture
def hidden_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let replicas take items below a horizon, as they do with a write that was on its way when that was chosen."""
    monkeypatch.setattr(ExpiredWrites, "refusals", lambda *_: {})


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]]) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 300))


async def up_to(changes: BaseWatch, version: int) -> list[Change]:
    found = [await anext(changes)]
    while not (found[-1].is_last and found[-1].version >= version):
        found.append(await anext(changes))
    return found


async def expire(tiers: ThreeTiers) -> None:
    """Let the sink move the horizon, and sink nothing."""
    await tiers.sink(EXPIRED - 1)
    await tiers.agree()
    assert await tiers.table.get("alice", EXPIRED) is None


def without_retention(tiers: ThreeTiers) -> None:
    """Tell the client that the table has no retention."""
    topology = tiers.store.view.routing.topology
    tables = {"t": msgspec.structs.replace(POLICY, retention=0)}
    tiers.store.view.update(msgspec.structs.replace(topology, tables=tables, epoch=topology.epoch + 1))


@pytest.mark.parametrize("retention", ["known", "taken back", "set unnoticed"])
@pytest.mark.medium
@pytest.mark.usefixtures("hidden_writes")
def test_an_item_that_is_written_with_an_expired_time_does_not_come(
    retention: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if retention != "set unnoticed":  # as if the replica that sends the log had not heard of any horizon
        monkeypatch.setattr(node_changes, "horizon_of", lambda core, key: MIN_TIMESTAMP)

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await tiers.stop_chores()
        await table.put("alice", EXPIRED, b"expired")
        changes = table.watch("alice")
        if retention != "taken back":
            await changes.begin()
        await expire(tiers)
        if retention != "known":
            without_retention(tiers)
        async with changes:
            await table.put("alice", EXPIRED + 1, b"expired")
            await table.put_many([("alice", NOW_US, b"young"), ("alice", EXPIRED + 2, b"expired")])
            assert [(one.version, one.value) for one in await up_to(changes, 3)] == [(3, b"young")]
            await table.put("alice", EXPIRED + 3, b"expired")
            step = asyncio.ensure_future(anext(changes, None))
            await wait_for(lambda: changes.versions == {"alice": 4} or step.done(), "the mark to pass it")
        assert await step is None

    run(tmp_path, body)


def test_a_watch_does_not_trust_the_horizon_of_the_replica_that_sends_the_log(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.stop_chores()
        for at in (EXPIRED, NOW_US):
            await tiers.table.put("alice", at, b"x")
        async with tiers.table.watch("bob") as early:  # no replica has a horizon when it begins
            await early.begin()
            await expire(tiers)
            with pytest.MonkeyPatch.context() as patches:
                patches.setattr(node_changes, "horizon_of", lambda core, key: MIN_TIMESTAMP)
                patches.setattr(ExpiredWrites, "refusals", lambda *_: {})
                await tiers.table.put_many([("bob", EXPIRED, b"x"), ("bob", NOW_US, b"x")])
                assert [one.timestamp for one in await up_to(early, 1)] == [NOW_US]

    run(tmp_path, body)


def test_what_expires_while_the_log_or_the_watch_still_has_it_does_not_come(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "FRESH_S", 0.0)

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await tiers.stop_chores()
        for at in (EXPIRED + 1, EXPIRED, NOW_US):
            await table.put("alice", at, b"x")
        await tiers.agree()
        async with table.watch("alice", after=0) as slow:
            assert (await anext(slow)).timestamp == EXPIRED + 1
            await expire(tiers)
            assert [one.timestamp for one in await up_to(slow, 3)] == [NOW_US]
        async with table.watch("alice", after=0) as late:
            assert [one.timestamp for one in await up_to(late, 3)] == [NOW_US]

    run(tmp_path, body)


@pytest.mark.usefixtures("hidden_writes")
def test_a_restart_has_no_expired_item_and_ends_with_a_version_that_has_only_those(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "PAGE_ITEMS", 1)

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await tiers.stop_chores()
        await table.put_many([("alice", at, b"x") for at in (EXPIRED, NOW_US, NOW_US + 1)])
        await expire(tiers)
        async with table.watch("alice", after=9) as changes:
            assert (await anext(changes)).kind == "restart"
            await table.put("alice", EXPIRED + 1, b"x")
            assert [one.timestamp for one in await up_to(changes, 2)] == [NOW_US + 1, NOW_US]
            assert changes.marks == {"alice": table.mark(2)}

    run(tmp_path, body)


def test_a_watch_of_a_table_without_retention_reads_nothing(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        without_retention(tiers)
        await tiers.table.timeline("alice")
        read = []

        async def read_all_items(queries: object) -> None:
            read.append(queries)
            raise AssertionError

        tiers.store.read_all_items = read_all_items  # type: ignore[method-assign, assignment]
        async with tiers.table.watch("alice") as changes:
            await tiers.table.put("alice", EXPIRED, b"x")
            assert (await anext(changes)).timestamp == EXPIRED
        assert not read

    run(tmp_path, body)


def applied(changes: list[Change]) -> dict[tuple[int, bytes], bytes]:
    """Return the copy that a watcher makes of changes, as the manual describes them."""
    copy: dict[tuple[int, bytes], bytes] = {}
    for change in changes:
        place, end = (change.timestamp, change.id), change.end
        if change.kind == "put":
            copy[place] = change.value
        elif change.kind == "delete":
            copy.pop(place, None)
        elif change.kind == "clear_range":
            copy = {key: value for key, value in copy.items() if key < place or (end is not None and key >= end)}
        else:
            copy = {}
    return copy


async def stored(tiers: ThreeTiers, owner: str | bytes) -> dict[tuple[int, bytes], bytes]:
    return {(item.timestamp, item.id): item.value async for item in tiers.table.iterate(owner)}


def test_an_entry_with_a_span_and_items_gives_a_right_copy(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        await tiers.stop_chores()  # so that the log stays whole
        await table.put_many([("alice", NOW_US + at, b"old") for at in range(5)])
        span = span_key(b"", item_key(NOW_US + 4))
        keys = [span, item_key(NOW_US + 1), item_key(NOW_US + 2)]
        timeline = timeline_key(b"t", b"alice", tiers.storage.topology.buckets)
        await tiers.store.write_one(WriteRequest(timeline, bytes((ERASE, PUT, DELETE)), keys, [b"", b"new", b""]))
        found = await up_to(table.watch("alice", after=0), 2)
        assert applied(found) == await stored(tiers, "alice") == {(NOW_US + 1, b""): b"new", (NOW_US + 4, b""): b"old"}
        for count, keep_last in ((1, 2), (5, 2), (2, 2), (1, 1), (3, 9)):
            await table.append_many([("alice", b"%d" % number) for number in range(count)], keep_last=keep_last)
            found = await up_to(table.watch("alice", after=0), (await table.timeline("alice")).version)
            assert "restart" not in {change.kind for change in found}
            assert applied(found) == await stored(tiers, "alice")

    run(tmp_path, body)


@pytest.mark.filterwarnings("ignore:.*timestamp")
def test_the_edges_of_owners_keys_and_spans_give_a_right_copy(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table, owner = tiers.table, b"\x00\xff" * 127 + b"\x00"
        await tiers.stop_chores()
        ids = (b"", b"\x00", b"\x00\x01", b"\x00" * 255, b"\xff" * 255)
        times = (MIN_TIMESTAMP, 0, MAX_TIMESTAMP)
        bounds = [None, *times, MIN_TIMESTAMP + 1, MAX_TIMESTAMP - 1]
        async with table.watch([owner, owner], after={owner: None, "not watched": 7}) as changes:
            found: list[Change] = []
            spans: list[dict[str, Any]] = [{name: at} for at in bounds[1:] for name in ("after", "before")]
            for span in (*spans, {"keep_last": 1}, {"keep_last": 7}, {"keep_last": 12}):
                await table.put_many([(owner, at, name, name) for at in times for name in ids])
                await table.delete_range(owner, **span)
                found += await up_to(changes, (await table.timeline(owner)).version)
                assert applied(found) == await stored(tiers, owner), span

    run(tmp_path, body)
