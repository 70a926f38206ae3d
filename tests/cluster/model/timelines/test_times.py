"""Every time that a call takes may be a `datetime`, a date, or a text in ISO 8601."""

from __future__ import annotations

import doctest
import random
from datetime import UTC, date, datetime, timedelta, timezone
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from clusters.sync_tiers import blocking_tiers
from fakes.client_model import POLICY, FixedSource, ModelStore, make_topology
from support import virtual_time
from support.client_settings import client_settings
from timetier.cluster.api.client.bounds import after_key, before_key, since_key
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.types import Put
from timetier.cluster.base.support import iso_times
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import encode_token, item_key, timestamp_floor
from timetier.cluster.model.timelines.times import checked_timestamp

pd = import_module("pandas")

NS = 1_000_000_000
DAY_S = 1_705_276_800  # 2024-01-15
HALF_PAST_NINE = (DAY_S + 34_200) * NS


@pytest.mark.parametrize(
    ("time", "time_ns"),
    [
        ("2024-01-15", DAY_S * NS),
        (date(2024, 1, 15), DAY_S * NS),
        (np.datetime64("2024-01-15"), DAY_S * NS),
        (np.datetime64("2024-01"), (DAY_S - 14 * 86_400) * NS),
        (np.datetime64(3, ("s", 10)), 30 * NS),
        ("2024-01-15T09Z", HALF_PAST_NINE - 1_800 * NS),
        ("2024-01-15T09:30Z", HALF_PAST_NINE),
        ("2024-01-15 09:30:00 UTC", HALF_PAST_NINE),
        ("2024-01-15t09:30:00z", HALF_PAST_NINE),
        ("2024-01-15T10:30:00+01:00", HALF_PAST_NINE),
        ("2024-01-15T04:00-0530", HALF_PAST_NINE),
        ("20240115T093000Z", HALF_PAST_NINE),
        ("2024-01-15T09:30:00,5Z", HALF_PAST_NINE + NS // 2),
        ("2024-01-15T09:30:00.1234567899Z", HALF_PAST_NINE + 123_456_789),
        ("1969-12-31T23:59:59.75Z", -NS // 4),
        (np.str_("2024-01-15T09:30Z"), HALF_PAST_NINE),
        (datetime(2024, 1, 15, 10, 30, 0, 7, timezone(timedelta(hours=1))), HALF_PAST_NINE + 7_000),
        (pd.Timestamp("2024-01-15T10:30:00.000000001+01:00"), HALF_PAST_NINE + 1),
        (np.datetime64("2024-01-15T09:30:00.000000001"), HALF_PAST_NINE + 1),
    ],
    ids=repr,
)
def test_a_time_is_exact_in_every_unit(time: Any, time_ns: int) -> None:
    for per_second in (1, 1_000, 1_000_000, NS):
        timestamp, rest = divmod(time_ns * per_second, NS)
        assert checked_timestamp(time, per_second) == timestamp
        assert after_key(time, per_second) == timestamp_floor(timestamp + (len(str(time)) > len("2024-01-15")))
        assert before_key(time, per_second) == since_key(time, per_second) == timestamp_floor(timestamp + bool(rest))


@pytest.mark.parametrize(
    ("time", "words"),
    [
        (pd.NaT, "is NaT, a missing time"),
        (np.datetime64("NaT", "ns"), "is NaT, a missing time"),
        (datetime(2024, 1, 15), "no time zone.*astimezone"),
        (pd.Timestamp("2024-01-15"), "no time zone.*tz_localize"),
        ("2024-02-30", "not a valid time: day"),
        ("2024-01-15T25:00", "not a valid time: hour"),
        ("2024-01-15T09:00+24:00", "not a valid time"),
        *[(text, "ISO date") for text in ("", "20240115", "2024-01", "15.1.2024", "2024-01-15T09.5", "2024-01-15\n")],
        (timedelta(days=1), "ISO date"),
    ],
    ids=repr,
)
def test_what_is_no_time_gets_one_clear_error(time: Any, words: str) -> None:
    for name, convert in (("timestamp", checked_timestamp), ("before", before_key), ("after", after_key)):
        with pytest.raises(InvalidRequest, match=f"^{name}.*{words}"):
            convert(time, 1_000)


@pytest.mark.parametrize(
    "time",
    ["2263-01-01", date.min, datetime.max.replace(tzinfo=UTC), np.datetime64("3000"), pd.Timestamp("3000", tz="UTC")],
    ids=repr,
)
def test_an_item_can_not_lie_beyond_64_bits(time: Any) -> None:
    with pytest.raises(InvalidRequest, match="64 bits"):
        checked_timestamp(time, NS)


def test_a_token_is_never_taken_for_a_time_even_if_it_begins_like_one() -> None:
    rng = random.Random(1)
    keys = [item_key(rng.randrange(-(2**63), 2**63), rng.randbytes(number % 7)) for number in range(500)]
    assert all(encode_token(key)[-2] == "A" and before_key(encode_token(key), 1) == key for key in keys)
    for token in ("2024-01-15AAAQ", "2024-01-15T093000-01AAE"):
        assert encode_token(before_key(token, 1)) == token
        assert iso_times.iso_ns(token, "before") is None


def test_the_examples_are_right() -> None:
    failed, attempted = doctest.testmod(iso_times)
    assert attempted and not failed


@pytest.mark.parametrize("per_second", [1, 1_000, 1_000_000, NS])
def test_every_call_takes_times_in_the_unit_of_its_table(per_second: int) -> None:
    policy = msgspec.structs.replace(POLICY, per_second=per_second)
    topology = msgspec.structs.replace(make_topology(), tables={"moments": policy})
    days = [date(2024, 1, 15 + number) for number in range(6)]
    stamps = [(DAY_S + number * 86_400) * per_second for number in range(6)]

    async def scenario() -> None:
        async with AsyncStore(
            ModelStore(topology).network.transport("client"), topology, FixedSource(), settings=client_settings()
        ) as store:
            table = store.table("moments")
            await table.put("alice", days[0], b"0")
            await table.put_many([("alice", str(days[1]), b"1"), Put("alice", days[2], b"2", "id")])
            await table.put_many([("alice", datetime(2024, 1, 18, tzinfo=UTC), b"3")])
            await table.append("alice", b"4", timestamp=days[4])
            await table.append_many([("alice", b"5", days[5])])
            items = [item async for item in table.iterate("alice", after="2024-01-14", oldest_first=True)]
            assert [item.timestamp for item in items] == stamps
            assert await table.get("alice", "2024-01-15") == items[0]
            assert await table.get_many([("alice", days[1]), ("alice", days[2], "id")]) == items[1:3]
            assert await table.count("alice", since=days[0], before="2024-01-18") == 3
            assert (await table.timeline("alice", before="2024-01-16")).items == items[:1]
            for before in ("2024-01-16", ["2024-01-16"]):
                assert (await table.timelines(["alice"], before=before))[0].items == items[:1]
            feed = await table.feed(["alice"], since="2024-01-16", before="2024-01-17")
            assert [item.value for item in feed.items] == [b"1"]
            await table.delete("alice", days[0])
            await table.delete_many([("alice", "2024-01-16"), ("alice", days[2], "id")])
            assert (await table.timeline("alice")).items == items[:2:-1]
            with pytest.raises(InvalidRequest, match="item 1: timestamp is NaT"):
                await table.put_many([("bob", days[0], b""), ("bob", pd.NaT, b"")])

    virtual_time.run(scenario())


def test_explain_takes_a_date(tmp_path: Path) -> None:
    with blocking_tiers(tmp_path, tables={"t": msgspec.structs.replace(POLICY, per_second=1_000)}) as tiers:
        tiers.table().put("alice", DAY_S * 1_000, b"x")
        (item,) = tiers.table().explain("alice", "2024-01-15").items
        assert item.timestamp == DAY_S * 1_000 and item.rows
