"""Lists the tables of a running cluster, changes their policies, and drops them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NamedTuple

from ..actors.connection import ClusterStore, connect_async
from ..cluster.ages import AGES_S
from ..cluster.client.idle_timelines import find_idle
from ..cluster.client.items import table_bytes
from ..cluster.client.new_tables import similar_names
from ..cluster.client.owner_lists import list_timelines
from ..cluster.client.table_drop import DroppedTable, require_table
from ..cluster.client.table_lists import TableFacts, TableSize, table_size, written_tables
from ..cluster.drive import drive
from ..cluster.effects import Script
from ..cluster.keys import bucket_prefix
from ..cluster.view import View

_COUNTING_S = 10.0

Policy = dict[str, Any]
"""A table's policy as in the configuration, durations in seconds."""


class Older(NamedTuple):
    """About how many items are older than an age in seconds, and their bytes (one copy)."""

    age_s: float
    items: int
    nbytes: int


class Change(NamedTuple):
    """What a change of a policy would do. `is_empty`: nothing was ever written to the table.

    `similar`: names of other tables that may be meant, if this one is new.
    `expiring`: what would expire with the next run of the sink, by age: all of it first, and what of that is older than
    some other ages. `too_long`: about how many owners would lose their oldest items to `keep_last` with that run.
    `at_us`: when that run begins, None if unknown. `idle`: about how many timelines `idle_after` would delete now.
    """

    before: Policy | None
    after: Policy | None
    is_empty: bool
    similar: list[str]
    expiring: list[Older]
    at_us: int | None
    too_long: int = 0
    idle: int = 0


async def all_tables(namespace: str) -> tuple[list[TableFacts], dict[str, Policy]]:
    """Return the tables, and the policies that were set. Raises Unavailable."""
    async with await connect_async(namespace=namespace) as store:
        return await store.tables(), await store.router_call("set_tables")


async def plan_change(namespace: str, name: str, changes: Policy | None) -> Change:
    """Return what a change would do. `changes`: None to follow the configuration again. Raises InvalidRequest."""
    async with await connect_async(namespace=namespace) as store:
        written = await drive(written_tables(store.view, with_emptied=True), store.carrier)
        is_empty, configured = name not in written, store.view.routing.topology.tables
        similar = similar_names(name, {*written, *configured}) if is_empty and name not in configured else []
        before, after = await store.router_call("plan_table", name, changes, is_empty)
        if is_empty or after is None:
            return Change(before, after, is_empty, similar, [], None)
        expiring: list[Older] = []
        too_long = idle = 0
        if _is_less(after["retention"], before and before["retention"]):
            expiring = await _older(store, name, after["timestamp_unit"], after["retention"])
        if _is_less(after["keep_last"], before and before["keep_last"]):
            too_long = await drive(_count_longer(store.view, name, after["keep_last"]), store.carrier)
        if _is_less(after["idle_after"], before and before["idle_after"]):
            idle = await drive(_count_idle(store.view, name, after["idle_after"]), store.carrier)
        at_us = (await store.sink_outlook()).next_at_us if expiring or too_long or idle else None
        return Change(before, after, is_empty, similar, expiring, at_us, too_long, idle)


def _is_less(limit: float | None, before: float | None) -> bool:
    """Return whether a limit keeps less than the one before; None: no limit."""
    return limit is not None and (before is None or limit < before)


def _count_longer(view: View, table: str, count: int) -> Script[int]:
    """Return about how many timelines have more than so many items; a part of them, if there are very many."""
    found, cursor, began_s = 0, bucket_prefix(0), view.now()
    while cursor and view.now() < began_s + _COUNTING_S:
        listing = yield from list_timelines(view, table.encode(), b"", cursor, 1_000)
        found += sum(one.items > count for one in listing.found)
        cursor = listing.next
    return found


def _count_idle(view: View, table: str, idle_s: float) -> Script[int]:
    """Return about how many timelines were not written for so long; a part of them, if there are very many."""
    found, cursor, began_s = 0, bucket_prefix(0), view.now()
    while cursor and view.now() < began_s + _COUNTING_S:
        idle, _, cursor = yield from find_idle(view, table.encode(), cursor, int(idle_s * 1e6), time.time_ns() // 1_000)
        found += len(idle)
    return found


async def plan_drop(namespace: str, name: str) -> TableSize:
    """Return about how much a drop would delete. Raises InvalidRequest if there is no such table."""
    table_bytes(name)
    async with await connect_async(namespace=namespace) as store:
        await drive(require_table(store.view, name), store.carrier)
        return await drive(table_size(store.view, name), store.carrier)


async def drop_table(namespace: str, name: str, progress: Callable[[int, int], None]) -> tuple[DroppedTable, bool]:
    """Drop a table. Return also whether it still has a policy of its own."""
    async with await connect_async(namespace=namespace) as store:
        dropped = await store.drop_table(name, progress=progress)
        return dropped, name in store.view.routing.topology.tables


async def set_table(namespace: str, name: str, changes: Policy | None, *, is_empty: bool) -> None:
    """Change a policy. Raises InvalidRequest, Unavailable."""
    async with await connect_async(namespace=namespace) as store:
        await store.router_call("set_table", name, changes, is_empty)


async def _older(store: ClusterStore, name: str, unit: str, kept_s: float) -> list[Older]:
    """Return what of a table is older than `kept_s` seconds, and than some longer ages; empty if nothing is."""
    per_second = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}[unit]
    ages = [kept_s, *(age_s for age_s in AGES_S.values() if age_s > kept_s)]
    now_s = time.time()
    edges = [int((now_s - age_s) * per_second) for age_s in reversed(ages)]
    size = await drive(table_size(store.view, name, edges), store.carrier)
    found = []
    for number, age_s in enumerate(ages):  # the oldest items come first, so those older than an age are the first ones
        older = len(ages) - number
        found.append(Older(age_s, sum(size.items[:older]), sum(size.nbytes[:older])))
    return [one for one in found if one.items or one.nbytes]
