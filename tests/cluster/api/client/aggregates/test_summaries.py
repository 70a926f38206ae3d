"""The sums and periods of `aggregate`, without a cluster."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import product
from random import Random
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest
from support.json_values import KINDS, ODD, values_of
from support.plain_periods import assert_same_periods, plain_periods
from timetier import InvalidRequest, Item, TooLarge
from timetier.cluster.access.requests.table_unit import TableUnit
from timetier.cluster.api.client.aggregates import summaries
from timetier.cluster.api.client.aggregates.json_numbers import columns_of, object_in
from timetier.cluster.api.client.aggregates.query import calendar_period, checked_query
from timetier.cluster.api.client.aggregates.summaries import Piece, Summaries
from timetier.cluster.model.keys import timestamp_floor

FIELDS = ["n", "a.b"]


def query(every=None, zone=None, fields=(), per_second=1, span=(b"", b""), has_times=True):
    return checked_query(TableUnit("t", per_second), has_times, {b"": "a"}, span, every, zone, fields, counts_bad=True)


def compared(items, step=10_000, per_second=1, **options):
    """Aggregate items, given by timestamp, in steps. Return the periods, after a comparison with plain Python."""
    found = Summaries(query(per_second=per_second, **options))
    stored = [Item(at, items[at], b"", 1, 0) for at in sorted(items)]
    for end in range(len(stored), 0, -step):
        found.add([Piece(0, stored[max(end - step, 0) : end])])
    expected = plain_periods({"a": {(at, b""): value for at, value in items.items()}}, per_second, **options)
    assert_same_periods(found.periods(), expected)
    return found.periods()


@pytest.mark.medium
def test_no_value_changes_what_its_neighbours_count_for():
    for odd, other in product(ODD, [b'{"n": 1}', b'{"n": 0.5}', b'{"n": "1.5"}']):
        compared(dict(enumerate([other, odd, other])), fields=FIELDS)
        compared(dict(enumerate([odd, other, odd])), every=1, fields=["n"])


@pytest.mark.parametrize(
    "values", [[b"", b'{"n": 1}{"n": 2}'], [b'{"n": 1}{"n": 2}', b'{"x": [{}', b"{}]}"], [b"{}{}", b'{"x": "}', b'{"}']]
)
def test_a_value_that_is_two_rows_does_not_make_up_for_one_that_is_none(values):
    compared(dict(enumerate([b'{"n": 9}', *values, b'{"n": 3}'])), every=1, fields=["n"])


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(12))
def test_steps_of_any_size_and_kind_add_up(seed):
    random = Random(seed)
    values = [value for _ in range(3) for _, value in values_of(random, 200)]
    every, step = random.choice([None, 7, 150]), random.choice([70, 200, 1_000])
    compared(dict(enumerate(values, -300)), step, every=every, fields=FIELDS)


@pytest.mark.parametrize("kind", KINDS)
def test_arrow_reads_all_good_values_even_if_they_are_pretty(kind):
    random = Random(1)
    values = [b'{\n "i": 1,\n "n": %s\n}\n' % kind(random) for _ in range(50)] + [b'{"n": null}', b'{\n"i": 2}']
    integers, numbers = columns_of(pa.array(values), ["i", "n"]) or []
    assert (integers.type, numbers.null_count) == (pa.int64(), 2)


def test_python_looks_only_at_the_values_near_a_bad_one(monkeypatch):
    seen = []

    def noted(value):
        seen.append(value)
        return object_in(value)

    monkeypatch.setattr(summaries, "object_in", noted)
    compared({at: b'{"n": 1}' if at != 700 else b"bad" for at in range(2_000)}, fields=["n"])
    assert b"bad" in seen and len(seen) <= 128


def test_sums_are_exact_or_an_error():
    def total(*numbers, step=10_000):
        (period,) = compared({at: b'{"n": %s}' % one for at, one in enumerate(numbers)}, step, fields=["n"])
        return period.fields["n"].sum

    assert total(*[b"%d" % (2**63 - 1)] * 3) == 3 * (2**63 - 1)
    assert repr(total(b'"0.10"', b'"0.20"', b"1")) == repr(total(b'"0.10"', b'"1.2"')) == repr(Decimal("1.30"))
    # Arrow reads integers as floats if another period has a float.
    compared({0: b'{"n": 0.5}', 10: b'{"n": 1}', 11: b'{"n": 2}', 12: b'{"n": "0.1"}'}, 1, every=10, fields=["n"])
    compared({0: b'{"n": 0.5}', 10: b'{"n": %d}' % 2**53, 11: b'{"n": 1}'}, every=10, fields=["n"])
    with pytest.raises(TooLarge, match="range of a float"):
        total(b"1e308", b"1e308")


@pytest.mark.parametrize(
    ("zone", "day", "hours"),
    [
        ("Europe/Berlin", "2024-03-31", 23),
        ("Europe/Berlin", "2024-10-27", 25),
        ("America/Havana", "2024-03-10", 23),  # it has no midnight
        ("America/Havana", "2024-11-03", 25),  # it has two
        ("America/Toronto", "1919-03-31", 23.5),  # the clocks jump from 23:30 to 00:30
        ("Pacific/Apia", "2011-12-29", 24),  # the next day is the 31st
        ("Australia/Lord_Howe", "2024-04-07", 24.5),
        ("Asia/Kathmandu", "1969-12-31", 24),
    ],
)
def test_days_and_months_follow_the_clocks(zone, day, hours):
    noon = int(datetime.fromisoformat(f"{day}T12:00").replace(tzinfo=ZoneInfo(zone)).timestamp())
    start, end = calendar_period(noon, "day", ZoneInfo(zone))
    assert end - start == hours * 3_600
    for every, per_second in [("day", 1_000), ("month", 1)]:
        times = [edge * per_second + shift for edge in (start, end) for shift in (-1, 0, 1)]
        compared(dict.fromkeys(times, b""), per_second=per_second, every=every, zone=zone)


def test_an_hour_of_yesterday_after_midnight_belongs_to_today():
    zone = ZoneInfo("America/St_Johns")  # its clocks went back from 00:01 to 23:01
    midnight = int(datetime(2010, 11, 7, tzinfo=zone).timestamp())
    assert calendar_period(midnight + 600, "day", zone) == (midnight, midnight + 25 * 3_600)


@pytest.mark.parametrize("every", ["day", "month", "1h", 2**63 - 1])
@pytest.mark.parametrize("per_second", [1, 10**9])
def test_every_timestamp_has_a_period(every, per_second):
    compared(dict.fromkeys([-(2**63), -(2**63) + 1, -1, 0, 2**63 - 1], b""), per_second=per_second, every=every)


def test_durations_are_in_the_unit_of_the_table():
    assert [query(every, per_second=1_000).every for every in ("0.1s", "1h", timedelta(days=1), 5, "5")] == [
        *(100, 3_600_000, 86_400_000, 5, 5)
    ]
    assert query("day", UTC).zone == "UTC" and query("day", ZoneInfo("Asia/Tokyo")).zone == "Asia/Tokyo"


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"every": "0.5s"}, "whole number"),
        ({"every": timedelta(0)}, "positive"),
        ({"every": "week"}, '"day", "month"'),
        ({"every": "1d", "zone": "Europe/Berlin"}, "a zone needs"),
        ({"every": "day", "has_times": False}, "pass an integer"),
        *[({"every": "day", "zone": zone}, "name of a time zone") for zone in ("Berlin", "Europe", "../x", "", 1)],
        ({"fields": "temp"}, "a list"),
    ],
)
def test_mistakes_are_refused_with_advice(options, advice):
    with pytest.raises(InvalidRequest, match=advice):
        Summaries(query(**options))


def test_too_many_periods_are_refused_by_the_bounds_or_else_when_they_are_found():
    fields = [f"f{number}" for number in range(25)]
    assert query(1, fields=fields, span=(timestamp_floor(0), timestamp_floor(4_000)))
    with pytest.raises(TooLarge, match="limit is 4000"):
        query(1, fields=fields, span=(timestamp_floor(0), timestamp_floor(4_001)))
    with pytest.raises(TooLarge, match="limit is 4000"):
        Summaries(query(1, fields=fields)).add([Piece(0, [Item(at, b"{}", b"", 1, 0) for at in range(4_001)])])
