"""Times of files: units of numbers and forms of dates are recognised and named, or refused with the choices."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from fakes.memory_table import load_rows
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.times import TimeReader

NINE = datetime(2024, 1, 15, 9, tzinfo=UTC)
LATER = datetime(2024, 2, 3, 18, 30, 15, tzinfo=UTC)
US = 1_000_000


def us(moment: datetime | str) -> int:
    moment = datetime.fromisoformat(moment) if isinstance(moment, str) else moment
    return (moment.replace(tzinfo=moment.tzinfo or UTC) - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1)


def read(cells: Any, *, per_second: int = US, **options: Any) -> tuple[list[int | None], TimeReader]:
    """Read one column, as Arrow and as JSON values, which must agree."""
    array = cells if isinstance(cells, pa.Array) else pa.array(cells)
    found = []
    for one_by_one in (False, True):
        times = TimeReader(TimeOptions(**{"zone": "UTC", **options}), per_second)
        column, problems = times.of_cells(array.to_pylist(), "at") if one_by_one else times.of_array(array, "at")
        found.append(([None if at in problems else time for at, time in enumerate(column.tolist())], times))
    assert found[0][0] == found[1][0]
    return found[0]


# ---------------------------------------------------------------- numbers


@pytest.mark.parametrize("per_second", [1, 1_000, US, 1_000_000_000])
@pytest.mark.parametrize(
    ("numbers", "what"),
    [
        ([1_705_309_200, 1_706_985_015], "are seconds since 1970"),
        ([1_705_309_200_000, 1_706_985_015_000], "are milliseconds since 1970"),
        ([1_705_309_200_000_000, 1_706_985_015_000_000], "are microseconds since 1970"),
        ([1_705_309_200_000_000_000, 1_706_985_015_000_000_000], "are nanoseconds since 1970"),
        ([20240115090000, 20240203183015], "are dates such as 20240115090000"),
        ([20240115090000000, 20240203183015000], "are dates such as 20240115090000"),
    ],
)
@pytest.mark.parametrize("kind", [pa.int64(), pa.string(), pa.float64(), pa.decimal128(38, 0)])
def test_a_column_of_numbers_tells_its_unit(numbers: list[int], what: str, per_second: int, kind: pa.DataType) -> None:
    array = pa.array(numbers, pa.int64())
    array = array.cast(kind, safe=False)
    found, times = read(array, per_second=per_second)
    assert found == [us(NINE) * per_second // US, us(LATER) * per_second // US]
    assert times.notes == [f"the numbers in column 'at' {what}: 2024-01-15 09:00:00 UTC to 2024-02-03 18:30:15 UTC"]


def test_dates_written_as_numbers_are_recognised_and_wrong_ones_rejected() -> None:
    days = [20240101 + day for day in range(31)] * 10
    found, times = read([*days, 20240230, 99991231])
    assert found[:2] == [us("2024-01-01"), us("2024-01-02")]
    assert found[-2:] == [None, us("9999-12-31")]
    assert "are dates such as 20240115: 2024-01-01" in times.notes[0]
    assert read([202401150900, 202402031830])[0] == [us(NINE), us(LATER) - 15 * US]


def test_small_numbers_count_in_the_tables_unit_and_may_go_on_to_grow() -> None:
    times = TimeReader(TimeOptions(), US)
    for start in (0, 9_000, 80_000, 700_000, 6_000_000, 50_000_000, 400_000_000):
        numbers = np.arange(start, start + 100)
        assert times.of_array(pa.array(numbers), "at")[0].tolist() == numbers.tolist()
    assert "small numbers, and taken as microseconds, the table's unit" in times.notes[0]
    with pytest.raises(InvalidRequest, match="1705309200000: it does not match the earlier numbers, which"):
        times.of_array(pa.array([1_705_309_200_000]), "at")


def test_years_are_recognised_by_the_name_of_their_column_and_asked_for_else(tmp_path: Path) -> None:
    from timetier.jobs.loading.rows import Columns

    rows = {"place": ["a", "b"], "year": ["1999", "2001"], "season": [1999, 2001]}
    loaded = load_rows(tmp_path, rows, Columns("place", "year"))
    assert [at for _, at, _ in loaded.items] == [us("1999-01-01"), us("2001-01-01")]
    with pytest.raises(InvalidRequest, match=r"1999 to 2001: they may be years. Pass --time-unit year \(1999-01-01"):
        load_rows(tmp_path, rows, Columns("place", "season"))
    assert read([1999, 2001], unit="year")[0] == [us("1999-01-01"), us("2001-01-01")]
    assert read([1999, 2001], unit="us")[0] == [1999, 2001]


@pytest.mark.parametrize(
    ("numbers", "choices"),
    [
        ([1_705_309_200, 1_705_309_200_000], ["ms"]),  # two files, joined
        ([1_000_000 * second for second in range(1, 3_000, 60)], ["s", "us"]),  # microseconds since some start
        ([2024011509, 2024020318], ["datetime", "s"]),
        ([0.5, 1.0, 1.5, 2.0], ["s", "ms", "us", "ns"]),
        ([45306, 45325.5], ["us"]),  # days of Excel
        ([202312, 202401], ["us"]),  # months
    ],
)
def test_numbers_of_an_unclear_unit_are_refused_with_the_choices(numbers: list[Any], choices: list[str]) -> None:
    with pytest.raises(InvalidRequest, match="column 'at' has the numbers") as error:
        read(numbers)
    assert [part.split(" ")[0] for part in str(error.value).split("--time-unit ")[1:]] == choices


def test_a_later_number_of_another_unit_is_refused_but_odd_dates_are_not() -> None:
    times = TimeReader(TimeOptions(), US)
    times.of_array(pa.array([1_705_309_200_123] * 3), "at")
    odd = [0, -1, -1_500_000_000_000, 253_402_300_799_000]
    assert times.of_array(pa.array(odd), "at")[0].tolist() == [1_000 * number for number in odd]
    with pytest.raises(InvalidRequest, match=r"has the number 1705309200: .* Pass --time-unit s \(2024-01-15 09:00:00"):
        times.of_array(pa.array([1_705_309_200_123, 1_705_309_200]), "at")
    by_hand = TimeReader(TimeOptions(unit="ms"), US)
    assert by_hand.of_array(pa.array([1_705_309_200]), "at")[0].tolist() == [1_705_309_200_000]


CHROME, DOT_NET, NTP = 13_353_760_800_000_000, 638_448_840_000_000_000, 3_918_276_000 << 31


@pytest.mark.parametrize("far", [CHROME, DOT_NET, NTP])
@pytest.mark.parametrize("before", [[], [us(NINE)] * 200])
def test_numbers_that_would_be_dated_centuries_ahead_need_their_unit(far: int, before: list[int]) -> None:
    with pytest.raises(InvalidRequest, match=rf"{far}: .* Pass .*--time-unit us"):
        read([*before, far])
    times = TimeReader(TimeOptions(), US)
    times.of_cells(before, "at")
    with pytest.raises(InvalidRequest, match="--time-unit us"):
        times.of_cells([far], "at")
    assert read([*before, far], unit="us")[0] == [*before, far]


def test_numbers_that_mean_never_need_no_unit() -> None:
    numbers = [us(NINE), us("9999-12-31"), 2**63 - 1]
    assert read(numbers)[0] == numbers


def test_fractions_follow_the_rule_of_whole_numbers() -> None:
    numbers: list[Any] = [1705309200.75, 1705309201.0, "1705309202.000100", 1705309200.0001]
    for per_second, expected in (
        (1, [1705309200, 1705309201, 1705309202, 1705309200]),
        (US, [1705309200_750_000, 1705309201_000_000, 1705309202_000_100, 1705309200_000_100]),
    ):
        found, problems = TimeReader(TimeOptions(), per_second).of_cells(numbers, "at")
        assert (found.tolist(), problems) == (expected, {})
    assert read([0.5, 1.0, -0.25], unit="s")[0] == [500_000, 1_000_000, -250_000]


@pytest.mark.parametrize("per_second", [1, 1_000, US, 1_000_000_000])
def test_finer_times_are_cut_off_towards_the_past(per_second: int) -> None:
    assert read(["1969-12-31T23:59:59.999999999"], per_second=per_second)[0] == [-1]


def test_text_of_nanoseconds_is_exact_in_a_table_of_nanoseconds() -> None:
    texts = ["2024-01-02T03:04:05.123456789Z", "2024-01-02T03:04:05.1234567Z"]
    exact = [1_704_164_645_123_456_789, 1_704_164_645_123_456_700]
    assert read(texts, per_second=10**9)[0] == exact
    assert read([*texts, "Tue, 02 Jan 2024 03:04:05 GMT"], per_second=10**9)[0][:2] == exact


# ---------------------------------------------------------------- texts


@pytest.mark.parametrize(
    "text",
    [
        "2024-01-15 9:00",
        "2024-01-15T09:00Z",
        "2024-01-15 09:00:00 UTC",
        "2024-01-15 01:00:00.000 -0800",
        "2024-01-15 09:00:00 +0000 UTC",
        "2024-01-15 10:00:00.000 +0100 CET m=+0.015",
        "2024-01-15T10:00+01:00[Europe/Berlin]",
        "2024-01-15 10:00:00.000 Europe/Berlin",
        "2024/01/15 09:00:00",
        "2024:01:15 09:00:00",
        "2024-01-15-09.00.00.000000",
        "2024. 1. 15. 9:00",
        "2024年1月15日 9:00",
        "Mon, 15 Jan 2024 09:00:00 GMT",
        "Mon, 15 Jan 2024 04:00:00 EST",
        "15/Jan/2024:10:00:00 +0100",
        "[15/Jan/2024:10:00:00 +0100]",
        "15JAN2024:09:00:00",
        "Mon Jan 15 09:00:00 2024",
        "Mon Jan 15 10:00:00 CET 2024",
        "Mon Jan 15 09:00:00 +0000 2024",
        "Mon Jan 15 10:00:00 2024 +0100",
        "Mon Jan 15 2024 10:00:00 GMT+0100 (Central European Standard Time)",
        "Jan 15, 2024, 9:00:00\u202fAM UTC",
        "Monday, January 15th, 2024 at 9:00 AM",
        "15. Januar 2024 9:00",
        "15 janv. 2024, 10:00:00 CET",
        "15 de enero de 2024 9:00",
        "20240115T090000Z",
        "20240115 090000",
        "20240115090000.0Z",
        "2024-01-15T09:00:00Z[UTC]",
        "2024-Jan-15 09:00",
    ],
)
def test_dates_with_one_reading_are_read(text: str) -> None:
    assert read([text])[0] == [us(NINE)]
    assert read([text, "2024-01-15 09:00", None, ""])[0] == [us(NINE), us(NINE), None, None]


def test_parts_of_a_day_and_ends_of_days() -> None:
    texts = ["2024-01-15 12:05 AM", "2024-01-15 12:05 PM", "2024-01-15 24:00", "2024-01", "2024-01-15+01:00"]
    expected = ["2024-01-15 00:05", "2024-01-15 12:05", "2024-01-16", "2024-01-01", "2024-01-14 23:00"]
    assert read(texts)[0] == [us(text) for text in expected]
    assert read(["2024-01-15-05:00"], zone="Asia/Tokyo")[0] == [us("2024-01-15 05:00")]  # the zone, not the time
    assert read(["2024-01-15 25:00", "2024-02-30 1:00", "13:00 PM", "15 Foo 2024", "soon"])[0] == [None] * 5


def test_dates_with_several_readings_are_refused_with_the_formats_that_settle_them() -> None:
    with pytest.raises(InvalidRequest) as error:
        read(["03/04/2024", "05/04/2024"])
    assert str(error.value) == (
        "column 'at' has times with several readings: '03/04/2024' may be 2024-04-03 (--time-format '%d/%m/%Y') or "
        "2024-03-04 (--time-format '%m/%d/%Y')"
    )
    with pytest.raises(InvalidRequest, match=r"'03.02.2024 9:15 Ort', .* pass --time-format '%d.%m.%Y %H:%M Ort' if"):
        read(["03.02.2024 9:15 Ort", "15.01.2024 10:00 Ort"])
    assert read(["03/04/2024"], format="%d/%m/%Y")[0] == [us("2024-04-03")]
    assert read(["03/04/2024 9:15 PM"], format="%m/%d/%Y %I:%M %p")[0] == [us("2024-03-04 21:15")]


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["01.02.2024 09:15:00", "14.03.2024 09:15:00"], ["2024-02-01 09:15", "2024-03-14 09:15"]),
        (["1/2/2024 9:15 PM", "3/14/2024 12:05 AM"], ["2024-01-02 21:15", "2024-03-14 00:05"]),
        (["01-02-2024T09:15+01:00", "14-03-2024-09:15"], ["2024-02-01 08:15", "2024-03-14 09:15"]),
        (["1. 2. 2024", "14. 3. 2024"], ["2024-02-01", "2024-03-14"]),
        (["01.02.03", "14.03.99"], ["2003-02-01", "1999-03-14"]),
        (["01-Feb-03", "14-Mar-99"], ["2003-02-01", "1999-03-14"]),
        (["14.03.2024", "03/14/2024", "2024-01-15"], ["2024-03-14", "2024-03-14", "2024-01-15"]),
        (["14.03.2024", "30.02.2024", "13.13.2024", "03/04/2024"], ["2024-03-14", None, None, None]),
    ],
)
def test_one_date_settles_the_order_of_those_written_like_it(texts: list[str], expected: list[str | None]) -> None:
    found, times = read(texts)
    assert found == [text and us(text) for text in expected]
    assert times.notes[0].startswith("the dates in column 'at' are read as ")


@pytest.mark.parametrize("texts", [["01/01/2024", "01/02/2024"], ["15.01.24", "30.02.24"], ["1/2/2024", "2/30/2024"]])
def test_dates_that_settle_nothing_are_refused(texts: list[str]) -> None:
    with pytest.raises(InvalidRequest, match="--time-format"):
        read(texts)


def test_dates_in_both_orders_are_refused() -> None:
    with pytest.raises(InvalidRequest, match="different orders, '14/03/2024' and '03/14/2024'"):
        read(["01/02/2024", "14/03/2024", "03/14/2024"])


def test_a_date_with_several_readings_among_others_is_rejected_alone() -> None:
    times = TimeReader(TimeOptions(), US)
    found, problems = times.of_cells(["2024-01-15", "03/04/2024"], "at")
    assert found[0] == us("2024-01-15")
    assert problems[1][0] == "time can't be read"
    assert "may be 2024-04-03" in problems[1][1]


def test_a_small_number_among_dates_is_no_time() -> None:
    assert read(["2024-01-15", "2024", "0"])[0] == [us("2024-01-15"), None, None]
    assert read(["2024-01-15", "20240115"])[0] == [us("2024-01-15")] * 2
    times = TimeReader(TimeOptions(), US)
    for chunk, missing in (["2024-01-15"], 0), (["2023", "2024"], 2), (["2024-01-15"], 0):
        assert len(times.of_cells(chunk, "at")[1]) == missing
    times = TimeReader(TimeOptions(), US)
    times.of_cells(["1", "2"], "at")
    with pytest.raises(InvalidRequest, match="small numbers at first, and dates later: pass --time-unit"):
        times.of_cells(["2024-01-15"], "at")


def test_a_format_is_taken_for_numbers_too_and_checked_first() -> None:
    assert read([202401, 202402], format="%Y%m")[0] == [us("2024-01-01"), us("2024-02-01")]
    assert read(["2024-01-15"], format="%d.%m.%Y")[0] == [None]
    for form, reason in (("%d %b %H:%M", "it has no year"), ("%Y %Q", "bad directive"), ("%Y %Y", "redefinition")):
        with pytest.raises(InvalidRequest, match=reason):
            TimeReader(TimeOptions(format=form), US)
    with pytest.raises(InvalidRequest, match="unknown time unit 'h': pass one of s, ms, us, ns, year, date, datetime"):
        TimeReader(TimeOptions(unit="h"), US)
    with pytest.raises(InvalidRequest, match="there is no time zone 'Berlin'"):
        TimeReader(TimeOptions(zone="Berlin"), US)


# ---------------------------------------------------------------- time zones


@pytest.mark.parametrize("as_text", [False, True])
def test_times_without_a_zone_are_of_the_given_one(as_text: bool) -> None:
    clocks = [datetime(2024, 1, 15, 10), datetime(2024, 7, 15, 10, 0, 0, 5)]
    array = pa.array([str(clock) for clock in clocks] if as_text else clocks)
    found, times = read(array, zone="Europe/Berlin")
    assert found == [us("2024-01-15 09:00"), us("2024-07-15 08:00:00.000005")]
    assert times.notes == []
    assert read(array, zone="UTC")[0] == [us(clock) for clock in clocks]
    with pytest.raises(InvalidRequest, match=r"such as 2024-01-15 10:00:00, but no time zone.*--time-zone"):
        read(array, zone=None)
    assert read(["2024-01-15", "2024-01-15 09:00Z"], zone="Europe/Berlin")[0] == [us("2024-01-14 23:00"), us(NINE)]
    assert read([1_705_309_200], zone="Europe/Berlin")[0] == [us(NINE)]
    assert read([20240115], zone="Europe/Berlin")[0] == [us("2024-01-14 23:00")]


def test_the_hour_that_comes_twice_or_not_at_all_is_said() -> None:
    found, times = read(["2024-10-27 02:30", "2024-03-31 02:30"], zone="Europe/Berlin")
    assert found == [us("2024-10-27 00:30"), us("2024-03-31 01:30")]
    assert times.notes == [
        "2024-03-31 02:30 in Europe/Berlin does not exist, as clocks are turned forward: such times are taken as an "
        "hour later",
        "2024-10-27 02:30 in Europe/Berlin comes twice, as clocks are turned back: such times are taken as the first, "
        "and as the second if the rows jump by 15 minutes or more against their order, or if hourly rows repeat them",
    ]


def test_rows_in_order_tell_the_second_of_the_hours_that_come_twice() -> None:
    quarters = ["01:45", "02:00", "02:15", "02:45", "02:00", "02:30", "02:29", "03:00", "02:00"]
    clocks = pa.array([f"2024-10-27 {quarter}" for quarter in quarters])
    expected = ["23:45", "00:00", "00:15", "00:45", "01:00", "01:30", "01:29", "02:00", "00:00"]
    times = TimeReader(TimeOptions(zone="Europe/Berlin"), US)
    for _ in range(2):  # both passes give the same, whatever chunks the file is read in
        times.begin_file()
        found = [time for at in range(len(clocks)) for time in times.of_array(clocks.slice(at, 1), "at")[0].tolist()]
        assert found == read(clocks, zone="Europe/Berlin")[0]
        assert found == [us(f"2024-10-{26 if time > '20' else 27} {time}") for time in expected]


def test_hourly_rows_give_each_of_the_hours_that_come_twice_its_own_time() -> None:
    hours = [1, 2, 2, 3, 1, 1, 2, 2, 2, 2, 3, 3]  # of one place, then of two together
    clocks = pa.array([f"2024-10-27 0{hour}:00" for hour in hours])
    expected = [us("2024-10-26 23:00") + hour * 3_600 * US for hour in (0, 1, 2, 3, 0, 0, 1, 1, 2, 2, 3, 3)]
    assert read(clocks, zone="Europe/Berlin")[0] == expected
    times = TimeReader(TimeOptions(zone="Europe/Berlin"), US)
    assert [times.of_array(clocks.slice(at, 1), "at")[0][0] for at in range(4)] == expected[:4]
    together = [f"2024-10-27 {time}" for time in ("01:10", "02:20", "02:20")]
    assert len(set(read(together, zone="Europe/Berlin")[0])) == 2


def test_an_abbreviation_is_explained_by_the_zone() -> None:
    texts = ["2024-11-03 01:30:00 CDT", "2024-11-03 01:30:00 CST", "2024-11-03 01:30:00 IST"]
    assert read(texts, zone="America/Chicago")[0] == [us("2024-11-03 06:30"), us("2024-11-03 07:30"), None]
    assert read(texts)[0] == [None] * 3
