"""`aggregate`, and the bounds of `count` and `timelines`, directly and through a gateway."""

from __future__ import annotations

import pickle
from datetime import date, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import timetier
from timetier import BadValue, FieldSummary, Period
from timetier.cluster.api.client.aggregates import steps
from timetier.cluster.model.gates import Gate

pytestmark = pytest.mark.long

MIB = 1 << 20


def test_the_result_goes_into_frames_in_one_call(store: timetier.Store, owner: str) -> None:
    table = store.table("t", values="json")
    first = {"price": "12.50", "n": 2**62 + 1, "temp": 1.5}
    table.put_many([(owner, "2024-03-31T21:30Z", first), (owner, "2024-03-31T22:30Z", {"price": "0.1", "temp": 2})])
    fields = ["price", "n", "temp", "none"]
    days = table.aggregate([owner, owner.encode(), "nobody"], every="day", zone="Europe/Berlin", fields=fields)
    assert list(days[0].fields["price"]) == [1, *[Decimal("12.50")] * 4, 0]
    assert type(days[0].fields["n"].sum) is int and timetier.to_json(days)[0]["fields"]["n"]["sum"] == str(2**62 + 1)
    starts = [datetime(2024, *day, tzinfo=ZoneInfo("Europe/Berlin")) for day in [(3, 31), (4, 1)]]
    expected = {"owner": [owner] * 2, "start": starts, "count": [1, 1], "n_sum": [2**62 + 1, None]}
    expected |= {"price_last": [Decimal("12.50"), Decimal("0.1")], "temp_max": [1.5, 2.0], "none_count": [0, 0]}
    for frame in (days.to_pandas(), days.to_polars(), pickle.loads(pickle.dumps(days)).to_pandas()):
        assert {name: list(frame[name]) for name in expected} == expected
    assert list(table.aggregate([], fields=fields).to_pandas()) == days.to_arrow().column_names


@pytest.mark.parametrize("lower", ["since", "after"])
@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/Havana"])
def test_dates_as_bounds_take_whole_days_of_the_zone(store: timetier.Store, owner: str, zone: str, lower: str) -> None:
    table, start = store.table("t"), int(datetime(2024, 4, 29, tzinfo=ZoneInfo(zone)).timestamp())
    table.put_many([(owner, (start + hour * 3_600) * 1_000_000, b"") for hour in range(6 * 24)])
    bounds: dict[str, Any] = {lower: "2024-05-01", "before": date(2024, 5, 3)}
    assert [day.count for day in table.aggregate(owner, every="day", zone=zone, **bounds)] == [24, 24]


def test_a_bad_value_is_named_or_counted(store: timetier.Store, owner: str) -> None:
    store.table("t").put_many([(owner, 1, b'{"n": 1}'), (owner, 2, b'{"n": true, "m": 2}', b"\xff")])
    with pytest.raises(BadValue, match="has a boolean in the field 'n'") as caught:
        store.table("t").aggregate(owner, fields=["m", "n"])
    assert caught.value.fields == {"owner": owner, "timestamp": 2, "id": b"\xff", "value": b'{"n": true, "m": 2}'}
    summaries = {"m": FieldSummary(1, 2, 2, 2, 2), "n": FieldSummary(1, 1, 1, 1, 1, bad=1)}
    counting = store.table("t", bad_values="return")
    assert counting.aggregate(owner, fields=["m", "n"]) == [Period(owner, None, 2, summaries)]
    assert store.table("t").aggregate(owner) == [Period(owner, None, 2, {})]


def test_large_values_count_with_their_fields(store: timetier.Store, owner: str) -> None:
    table, other = store.table("t", values="json"), f"{owner}, short"
    table.put_many([(owner, at, {"n": 1}) for at in range(1_100)])
    for name in (owner, other):
        table.put(name, 5, {"text": "x" * MIB, "n": 1_000})
    periods = table.aggregate(["nobody", other, owner], fields=["n"])
    assert [period.fields["n"].sum for period in periods] == [1_000, 2_099]
    assert [page.items[-1].value["n"] for page in table.timelines([owner, other], since=5, before=7)] == [1_000] * 2


def test_a_long_range_and_a_fleet_are_read_in_few_bounded_steps(gateway, owner, monkeypatch):
    table = gateway.tiers.store.table("t")
    fleet = [f"{owner} {number}" for number in range(600)]
    table.write([(owner, at, b'{"n": %d}' % at) for at in range(12_000)] + [(one, 1, b'{"n": 1}') for one in fleet])
    taken, take = [], steps._Steps.next

    async def noted(self):
        taken.append(await take(self))
        return taken[-1]

    monkeypatch.setattr(steps._Steps, "next", noted)
    periods = table.aggregate([*fleet[:300], owner, *fleet[300:]], fields=["n"])
    assert [period.owner for period in periods] == [*fleet[:300], owner, *fleet[300:]]
    assert periods[300].fields["n"] == FieldSummary(12_000, 0, 11_999, sum(range(12_000)), 11_999)
    long = [piece for pieces in taken for piece in pieces if piece.owner == 300]
    assert [sum(len(run.timestamps) // 8 for run in piece.columns) for piece in long] == [10_000, 2_000]
    assert len(taken) <= 10
    assert [table.count(owner, limit=limit) for limit in (1, 10_000, 11_000, 10**30)] == [1, 10_000, 11_000, 12_000]

    taken.clear()
    monkeypatch.setattr(steps, "SPANS_IN_COLUMNS", Gate(99))  # as during an upgrade
    assert table.aggregate(owner, fields=["n"]) == [periods[300]]
    assert [len(piece.items) for (piece,) in taken] == [10_000, 2_000]


def test_counts_stop_and_pages_end_where_they_are_told(store: timetier.Store, owner: str) -> None:
    table = store.table("t")
    table.put_many([(owner, at, b"") for at in range(5)])
    assert [table.count(owner, since=1, limit=limit) for limit in (3, 4, 5)] == [3, 4, 4]
    with pytest.raises(timetier.InvalidRequest, match="at least 1"):
        table.count(owner, limit=0)
    pages = table.timelines([owner] * 4, limit=3, since=[3, None, 1, 9], before=[None, 2, None, 4])
    assert [[item.timestamp for item in page.items] for page in pages] == [[4, 3], [1, 0], [4, 3, 2], []]
    assert [page.next is None for page in pages] == [True, True, False, True]
    assert {page.version for page in pages} == {1}
