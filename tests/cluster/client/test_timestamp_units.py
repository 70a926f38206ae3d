"""Warnings about timestamps and bounds in another unit than the table's, and about appends that land far ahead."""

from __future__ import annotations

import asyncio
import itertools
import warnings
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
from clusters.sync_tiers import tiers_in_thread
from fakes.client_model import POLICY, FixedSource, ModelStore, make_topology, open_store
from support.client_settings import client_settings
from timetier.cluster.client.store import AsyncStore
from timetier.cluster.client.table import AsyncTable

NOW_S = 1_766_000_000  # 2025-12-17
UNITS = {"seconds": 1, "milliseconds": 1_000, "microseconds": 1_000_000, "nanoseconds": 1_000_000_000}


def warnings_of(calls: Callable[[AsyncStore], Awaitable[Any]], per_second: int = 1_000_000) -> list[Any]:
    """Return the warnings of calls, with two tables of this unit."""
    policy = msgspec.structs.replace(POLICY, per_second=per_second)
    topology = msgspec.structs.replace(make_topology(), tables={"moments": policy, "others": policy})

    async def run() -> None:
        network = ModelStore(topology).network
        async with AsyncStore(network.carrier("client"), topology, FixedSource(), settings=client_settings()) as store:
            await calls(store)

    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        asyncio.run(run())
    return found


@pytest.mark.parametrize(("own", "other"), list(itertools.permutations(UNITS, 2)))
def test_a_present_time_in_another_unit_is_warned_about(own: str, other: str) -> None:
    timestamp = NOW_S * UNITS[other]
    (warning,) = warnings_of(lambda store: store.table("moments").put("alice", timestamp, b"x"), UNITS[own])
    text = str(warning.message)
    assert f"timestamp={timestamp} is " in text
    assert f"counts {own}. If it is in {other} (2025-12-17), pass timestamp " in text
    expression = text.rpartition("pass ")[2]
    assert eval(expression, {"timestamp": timestamp}) == NOW_S * UNITS[own]
    assert warning.filename == __file__


@pytest.mark.parametrize("unit", UNITS)
def test_counters_and_right_times_are_silent(unit: str) -> None:
    now, later = NOW_S * UNITS[unit], 4_000_000_000 * UNITS[unit]

    async def calls(store: AsyncStore) -> None:
        table = store.table("moments")
        for timestamp in (-1, 0, 1, 2, 1_000_000, now, later, 2**63 - 1, -(2**63)):
            await table.put("alice", timestamp, b"x")
            await table.put_many([("alice", timestamp, b"x"), ("alice", timestamp, b"x", "id")])
            await table.append("alice", b"x", timestamp=timestamp)
        await table.append("alice", b"x")

    assert not warnings_of(calls, UNITS[unit])


def test_it_comes_once_for_each_table_and_client_and_names_the_callers_line() -> None:
    async def calls(store: AsyncStore) -> None:
        for table in (store.table("moments"), store.table("others"), store.table("moments")):
            for _ in range(2):
                await table.put("alice", NOW_S, b"x")

    found = warnings_of(calls) + warnings_of(calls)
    assert len(found) == 4
    assert {warning.filename for warning in found} == {__file__}


def test_the_synchronous_client_warns_too() -> None:
    store, _ = open_store()
    with store, pytest.warns(UserWarning, match="If it is in seconds") as found:
        store.table("moments").put("alice", NOW_S, b"x")
    assert [Path(warning.filename).name for warning in found] == ["timestamp_units.py"]


@pytest.mark.parametrize(
    "call",
    [
        lambda table: table.put_many([("alice", 5, b"x"), ("bob", NOW_S, b"x")]),
        lambda table: table.put_many([("alice", NOW_S * 10**9, b"x"), ("alice", 5, b"x")]),
        lambda table: table.append("alice", b"x", timestamp=NOW_S),
        lambda table: table.append_many([("alice", b"x"), ("alice", b"x", NOW_S)]),
    ],
)
def test_every_call_that_writes_timestamps_looks(call: Callable[[AsyncTable], Awaitable[Any]]) -> None:
    assert len(warnings_of(lambda store: call(store.table("moments")))) == 1


@pytest.mark.parametrize(("own", "other"), list(itertools.product(UNITS, UNITS)))
@pytest.mark.parametrize("name", ["after", "before"])
def test_a_bound_that_deletes_is_warned_about_each_time(name: str, own: str, other: str) -> None:
    bound: dict[str, Any] = {name: NOW_S * UNITS[other]}

    async def calls(store: AsyncStore) -> None:
        table = store.table("moments")
        await table.put("alice", bound[name], b"x")
        await table.delete_range("alice", **bound)
        await table.delete_range("alice", **bound)

    found = warnings_of(calls, UNITS[own])
    assert len(found) == (0 if own == other else 3)
    for warning in found[1:]:
        text = str(warning.message)
        assert text.startswith(f"delete_range: {name}={bound[name]} is ") and f"If it is in {other} " in text
        assert eval(text.rpartition("pass ")[2], bound) == NOW_S * UNITS[own]
        assert (warning.category, warning.filename) == (UserWarning, __file__)


def test_counters_dates_and_items_as_bounds_are_silent() -> None:
    async def calls(store: AsyncStore) -> None:
        for bound in (5, 2**63 - 1, "1970-01-21", (NOW_S, b"")):
            await store.table("moments").delete_range("alice", before=bound)

    assert not warnings_of(calls)


def test_nothing_is_deleted_if_the_warning_is_an_error() -> None:
    store, model = open_store()
    with store, warnings.catch_warnings():
        warnings.simplefilter("error")
        for _ in range(2):
            with pytest.raises(UserWarning, match="If it is in nanoseconds"):
                store.table("moments").delete_range("alice", before=NOW_S * 10**9)
    assert model.entries() == 0


def test_an_append_behind_an_item_some_days_ahead_warns_and_its_advice_helps(tmp_path: Path) -> None:
    with tiers_in_thread(tmp_path) as tiers, warnings.catch_warnings():
        warnings.simplefilter("error")
        table = tiers.table()
        second = table.policy.per_second
        now = datetime.now(UTC)
        soon, later = ((now + timedelta(days=days)).date() for days in (3, 4))
        table.put_many([("alice", soon, b"x"), ("bob", soon, b"x")])
        table.put("carol", (int(now.timestamp()) + 3_600) * second, b"by a clock that is an hour ahead")
        table.append("carol", b"x")
        table.append("alice", b"as it was asked for", timestamp=soon)
        table.append_many([("carol", b"x"), ("bob", b"x", later)])
        with pytest.warns(UserWarning, match=rf"'alice'.* is {soon}.*delete_range\(owner, after=now\)"):
            table.append("alice", b"x")
        table.append("alice", b"once for each timeline")
        with pytest.warns(UserWarning, match=rf"'bob'.* is {later}") as found:
            table.append_many([("carol", b"x"), ("bob", b"x"), ("bob", b"x")])
        assert len(found) == 1
        table.delete_range("alice", after=now)
        assert table.append("alice", b"x").timestamp < (now.timestamp() + 86_400) * second
