"""Which groups each public call needs, with every storage group and cold group down in turn. Times are virtual."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from enum import Enum, auto
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow.compute as pc
import pytest
from clusters.many_groups import SUNK_BEFORE, ManyGroups, play
from support import virtual_time
from timetier import AsyncStore, AsyncTable, Batch, Store, Table, TimeTierError, Unavailable, WriteManyError
from timetier.cluster.api.client.store_interface import TableStore
from timetier.cluster.api.http.gateway.tokens import tokens_timeline
from timetier.cluster.model.keys import MAX_VALUE_BYTES

pytestmark = pytest.mark.long

AT_ONCE_S = 0.5
NEW = 3 * SUNK_BEFORE  # a timestamp in the storage tier, which reads as no year
OWNERS = [f"o{number}" for number in range(40)]
STORAGE = [f"storage group {number}" for number in range(4)]
COLD = [f"cold group {number}" for number in range(2)]
OF_TOKENS = "storage group 3"  # without it, gateways refuse all: see `http/gateway/test_token_cache.py`
_keys = map(str, count())


class Needs(Enum):
    NOTHING = auto()
    OWNERS = auto()  # the storage groups of the owners that it names
    SUNK = auto()  # and their cold groups
    ALL_STORAGE = auto()
    TOKENS = auto()  # and the group of one subject's revocations, or rates


class Row(NamedTuple):
    """`call`: takes a store, its table "t", and some owners. `is_direct`: a gateway does not offer it.

    `may_wait`: a client that knows of no outage waits once for a record elsewhere, and then does without.
    """

    needs: Needs
    call: Callable[[Any, Any, list[str]], Awaitable[object]]
    is_direct: bool = False
    may_wait: bool = False


async def _all(iterator: Any) -> list[Any]:
    return [one async for one in iterator]


async def _watched(table: Any, owners: list[str], after: Any = None) -> object:
    async with table.watch(owners, after=after, timeout_s=30) as watch:
        await table.put(owners[0], NEW, b"watched")
        return await anext(watch)


async def _large_value(table: Any, owner: str) -> None:
    await table.put(owner, NEW + 9, b"x" * (MAX_VALUE_BYTES + 1))
    assert len((await table.pop(owner, NEW + 9, idempotency_key=next(_keys))).value) > MAX_VALUE_BYTES


async def _now(result: object) -> object:
    return result


async def _first_write(store: Any, cluster_owners: list[str]) -> None:
    """Of which groups these owners are in another table is unknown, so some must succeed."""
    table = store.table(f"new{next(_keys)}")
    try:
        await table.put_many([(owner, NEW, b"x") for owner in cluster_owners])
    except WriteManyError as error:
        assert error.written


# A name is that of the method, and after a comma what is special about this call.
CALLS = {
    "put": Row(Needs.OWNERS, lambda _, t, o: t.put(o[0], NEW, b"x")),
    "put, if absent": Row(Needs.OWNERS, lambda _, t, o: t.put(o[0], NEW, b"x", id=next(_keys), if_absent=True)),
    "put, of a large value": Row(Needs.OWNERS, lambda _, t, o: _large_value(t, o[0])),
    "put_many": Row(Needs.OWNERS, lambda _, t, o: t.put_many([(one, NEW, b"x") for one in o])),
    "write": Row(Needs.OWNERS, lambda _, t, o: t.write([(one, NEW, b"x") for one in o])),
    "write, with a key": Row(
        Needs.OWNERS,
        lambda _, t, o: t.write([(one, NEW, b"x") for one in o], idempotency_key=next(_keys)),
        may_wait=True,
    ),
    "append": Row(Needs.OWNERS, lambda _, t, o: t.append(o[0], b"x", idempotency_key=next(_keys))),
    "append_many": Row(Needs.OWNERS, lambda _, t, o: t.append_many([(one, b"x") for one in o])),
    "delete": Row(Needs.OWNERS, lambda _, t, o: t.delete(o[0], NEW + 1)),
    "pop": Row(Needs.OWNERS, lambda _, t, o: t.pop(o[0], NEW + 1)),
    "delete_many": Row(Needs.OWNERS, lambda _, t, o: t.delete_many([(one, NEW + 1) for one in o])),
    "delete_range": Row(Needs.OWNERS, lambda _, t, o: t.delete_range(o[0], after=NEW + 5, before=NEW + 7)),
    "apply": Row(Needs.OWNERS, lambda _, t, o: t.apply(o[0], Batch().delete(NEW + 1).put(NEW, b"x"))),
    "get": Row(Needs.OWNERS, lambda _, t, o: t.get(o[0], NEW)),
    "get, sunk": Row(Needs.SUNK, lambda _, t, o: t.get(o[0], 1)),
    "get_many": Row(Needs.OWNERS, lambda _, t, o: t.get_many([(one, NEW) for one in o])),
    "get_many, sunk": Row(Needs.SUNK, lambda _, t, o: t.get_many([(one, 1) for one in o])),
    "timeline": Row(Needs.OWNERS, lambda _, t, o: t.timeline(o[0], limit=1)),
    "timeline, sunk": Row(Needs.SUNK, lambda _, t, o: t.timeline(o[0], oldest_first=True)),
    "timelines": Row(Needs.OWNERS, lambda _, t, o: t.timelines(o, limit=1)),
    "timelines, sunk": Row(Needs.SUNK, lambda _, t, o: t.timelines(o, before=SUNK_BEFORE)),
    "timelines, since": Row(Needs.SUNK, lambda _, t, o: t.timelines(o, since=1)),
    "aggregate": Row(Needs.SUNK, lambda _, t, o: t.aggregate(o)),
    "count": Row(Needs.SUNK, lambda _, t, o: t.count(o[0])),
    "iterate": Row(Needs.SUNK, lambda _, t, o: _all(t.iterate(o[0]))),
    "feed": Row(Needs.OWNERS, lambda _, t, o: t.feed(o, limit=1)),
    "feed, sunk": Row(Needs.SUNK, lambda _, t, o: t.feed(o, before=SUNK_BEFORE)),
    "feed, partial": Row(Needs.NOTHING, lambda _, t, o: t.feed(o, before=SUNK_BEFORE, partial=True)),
    "watch": Row(Needs.OWNERS, lambda _, t, o: _watched(t, o)),
    "watch, after a version": Row(Needs.OWNERS, lambda _, t, o: _watched(t, o[:1], after=1), may_wait=True),
    "mark": Row(Needs.NOTHING, lambda _, t, o: _now(t.mark(1))),
    "table": Row(Needs.NOTHING, lambda s, t, o: _first_write(s, OWNERS), may_wait=True),
    "sink_outlook": Row(Needs.NOTHING, lambda s, t, o: s.sink_outlook(), is_direct=True),
    "owners": Row(Needs.ALL_STORAGE, lambda _, t, o: t.owners()),
    "changes": Row(Needs.ALL_STORAGE, lambda _, t, o: _all_changes(t)),
    "tables": Row(Needs.ALL_STORAGE, lambda s, t, o: s.tables()),
    "table_names": Row(Needs.ALL_STORAGE, lambda s, t, o: s.table_names()),
    "drop_table": Row(Needs.ALL_STORAGE, lambda s, t, o: _drop(s)),
    "erase_owner": Row(Needs.ALL_STORAGE, lambda s, t, o: _erase(s, t)),
    "issue_token": Row(Needs.TOKENS, lambda s, t, o: s.issue_token("ann", verbs=["read"], tables=["t"], owners=o)),
    "issue_link": Row(Needs.TOKENS, lambda s, t, o: s.issue_link("t", o[0], NEW)),
    "revoke_subject": Row(Needs.TOKENS, lambda s, t, o: s.revoke_subject("bob")),
    "delete_timeline": Row(Needs.OWNERS, lambda _, t, o: t.delete_timeline(o[-1])),
}
# These have a test of their own: they run in threads or for long, or describe the outage.
ELSEWHERE = {
    "consume": "consumers/test_group_outages.py",
    "dataset": "test_datasets_need_the_groups_of_what_they_read",
    "cold_dataset": "test_datasets_need_the_groups_of_what_they_read",
    "ray_dataset": "its tasks run the scripts of `dataset`",
    "cold_ray_dataset": "its tasks run the scripts of `cold_dataset`",
    "explain": "test_status_and_explain_answer_with_a_group_down",
    "status": "test_status_and_explain_answer_with_a_group_down",
    "close": "each of these tests ends with it",
}


async def _all_changes(table: Any) -> None:
    page = await table.changes()
    while page.more:
        page = await table.changes(page.cursor)


async def _erase(store: Any, table: Any) -> None:
    assert await store.erase_owner("nobody") == {}
    await table.put("leaver", NEW, b"x")
    assert await store.erase_owner("leaver") == {"t": 1}


async def _drop(store: Any) -> None:
    try:
        await store.drop_table("never")
    except TimeTierError as error:
        if error.fields.get("reason") != "no table" and "no table" not in error.message:
            raise


def test_every_public_call_has_a_row() -> None:
    def public(*kinds: type) -> set[str]:
        return {name for kind in kinds for name, one in vars(kind).items() if name[0] != "_" and callable(one)}

    of_stores = {name for name in public(TableStore, AsyncStore) if hasattr(Store, name)}
    assert public(AsyncTable, Table) | of_stores == {name.partition(",")[0] for name in CALLS} | set(ELSEWHERE)


async def fill(cluster: ManyGroups) -> None:
    await cluster.table.put_many([(owner, at, b"x") for owner in OWNERS for at in (1, NEW)])
    await cluster.sink()


def names(error: object, group: str) -> bool:
    causes = error.results if isinstance(error, WriteManyError) else [error]
    return any(isinstance(cause, TimeTierError) and group in cause.message for cause in causes)


async def check_all_calls(cluster: ManyGroups, store: Any, group: str, *, is_direct: bool) -> None:
    """Make each call for owners outside a group that is down, and then for some inside."""
    table, (healthy, lost) = store.table("t"), cluster.split(OWNERS, group)
    is_storage = group in STORAGE
    # A gateway has no other way to its own tokens, and the calls for subjects are the gateways'.
    rows = {name: row for name, row in CALLS.items() if (row.needs != Needs.TOKENS if is_direct else not row.is_direct)}
    for name, row in rows.items():
        if row.needs in (Needs.OWNERS, Needs.SUNK) and not row.may_wait:
            took_s, result = await cluster.timed(row.call(store, table, healthy))
            assert not isinstance(result, Exception) and took_s < AT_ONCE_S, (name, group, took_s, result)
    if not is_storage:  # each cache node learns of it by itself, and a gateway would ask one after the other
        await cluster.timed(cluster.table.timelines(lost, before=SUNK_BEFORE))
    _, first = await cluster.timed(table.timelines(lost, before=SUNK_BEFORE))
    assert isinstance(first, Unavailable) and group in first.message
    await asyncio.sleep(2)
    for name, row in rows.items():
        if row.needs == Needs.TOKENS:
            _, result = await cluster.timed(row.call(store, table, healthy))
            assert (
                names(result, group) or "token can't be checked" in str(result) or not isinstance(result, Exception)
            ), (name, result)
            continue
        fails = row.needs == Needs.SUNK or (is_storage and row.needs != Needs.NOTHING)
        for owners in (healthy, [*lost, *healthy[:1], lost[-1]])[: 1 if name.startswith("write") else 2]:
            took_s, result = await cluster.timed(row.call(store, table, owners))
            assert took_s < AT_ONCE_S, (name, group, took_s, result)
            if fails and (owners is not healthy or row.needs == Needs.ALL_STORAGE):
                assert names(result, group), (name, group, result)
            else:
                assert not isinstance(result, Exception), (name, group, result)


@pytest.mark.parametrize(
    ("group", "way", "is_moving"),
    [
        pytest.param(group, way, is_moving, marks=[pytest.mark.full] * (is_moving or way == "http" or group[-1] != "1"))
        for group in STORAGE + COLD
        for way, is_moving in (("direct", False), ("http", False), ("direct", True))
        if (way, group) != ("http", OF_TOKENS)
    ],
)
def test_a_call_needs_only_the_groups_of_its_owners(tmp_path: Path, group: str, way: str, is_moving: bool) -> None:
    async def steps(cluster: ManyGroups) -> None:
        await fill(cluster)
        assert is_moving or OF_TOKENS in cluster.groups_of(tokens_timeline(256))
        if is_moving:
            await cluster.begin_move()
        async with AsyncExitStack() as stack:
            store: Any = (
                cluster.connect() if way == "direct" else (await stack.enter_async_context(cluster.gateway()))[1]
            )
            with cluster.down(group):
                await check_all_calls(cluster, store, group, is_direct=way == "direct")
            await asyncio.sleep(3)
            assert len(await store.table("t").timelines(OWNERS)) == len(OWNERS)
            await store.table("t").put_many([(owner, NEW, b"back") for owner in OWNERS])

    replicas = 3 if group == STORAGE[1] else 1
    play(tmp_path, steps, storage_groups=4 - is_moving, storage_replicas=replicas)


def test_status_and_explain_answer_with_a_group_down(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        await fill(cluster)
        with cluster.down(STORAGE[2]):
            healthy, _ = cluster.split(OWNERS, STORAGE[2])
            assert (await cluster.store.status())["nodes"]["storage-2-0"]["state"] == "unreachable"
            assert (await cluster.table.explain(healthy[0])).proven

    play(tmp_path, steps)


@pytest.mark.parametrize("group", [STORAGE[0], COLD[0]])
def test_datasets_need_the_groups_of_what_they_read(tmp_path: Path, group: str) -> None:
    async def main() -> None:
        async with ManyGroups(tmp_path, storage_groups=2) as cluster:
            await cluster.start()
            await fill(cluster)
            healthy, _ = cluster.split(OWNERS, group)
            with cluster.down(group, "gone"):
                dataset = await cluster.table.dataset(text=True)
                some = await asyncio.to_thread(dataset.to_table, filter=pc.field("owner").isin(healthy))
                assert some.num_rows == 2 * len(healthy)
                with pytest.raises(Unavailable, match=group.replace(" group ", "( group |-)")):
                    await asyncio.to_thread(dataset.to_table)
                with pytest.raises(Unavailable, match=group.replace(" group ", "( group |-)")):
                    await asyncio.to_thread((await cluster.table.cold_dataset()).to_table)

    virtual_time.run(main(), real_threads=True)
