"""Read the times of a load: detect what its numbers and texts mean, and apply that to all its rows.

- Arrow timestamps and dates are taken as they are.
- Numbers count the unit that the first chunk of the column shows (`time_numbers.py`). If it shows several, or a later
  number clearly counts another one, the load is refused before anything is written: it needs --time-unit.
- Texts are dates in a form with one reading (`time_texts.py`), or of the format that --time-format gives. The order of
  day and month may be shown by any row (`date_order.py`). If a column has only texts with several readings, the load is
  refused; if it has others, those rows are rejected.

Times without a zone are in --time-zone. Without that, a time of day refuses the load, and a date means UTC; so does a
midnight, which is how many programs write dates. What is finer than the table's unit is rounded down, towards the past.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...cluster.base.support import formatting
from ...cluster.base.support.arrow_cells import cells_of, decoded, is_text
from ...cluster.errors import InvalidRequest
from ...cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP
from .clock_texts import is_empty, joined, usual_form
from .column_names import remark_on_wrapper
from .date_order import DateOrder
from .json_values import WrittenNumber
from .options import TimeOptions
from .repeated_hour import JUMP_S, RepeatedHour
from .time_numbers import (
    CALENDAR_UNITS,
    EPOCH_UNITS,
    UNIT_NAMES,
    Flags,
    Numbers,
    UnclearUnit,
    UnitDecision,
    calendar_seconds,
    centuries_ahead,
    decide_unit,
    epoch_units,
    in_other_unit,
)
from .time_texts import (
    AmbiguousDate,
    Moment,
    check_format,
    of_datetime,
    offset_and_name,
    offset_at,
    read_format,
    read_text,
    zone_of,
)

Problems = dict[int, tuple[str, ...]]  # by position: the reason, and details of this row

_MISSING = ("time is missing",)
_UNREADABLE = "time can't be read"
_OVERFLOW = (_UNREADABLE, "does not fit in 64 bits in the table's unit")
_AMONG_DATES = (_UNREADABLE, "a small number among dates (pass its unit by --time-unit)")
_DAY_S = 86_400
_NS = EPOCH_UNITS["ns"]
_CALENDAR_S = (-62_135_510_400, 253_402_214_400)  # the years 1 to 9999, less a day on each side
_NUMBER = re.compile(r"[+-]?[0-9]{1,20}(?:\.[0-9]*)?")
_SHORT_WHOLE_NUMBERS = r"^-?[0-9]{1,18}$"  # integers that always fit in 64 bits

# Other forms of a date in ISO 8601, to be read at once too.
_TO_ISO = (
    (r"^(\d{4})/(\d\d)/(\d\d)", r"\1-\2-\3"),
    (r"(\d) ?(?:UTC|GMT)$", r"\1Z"),
    (r"(\d) ([+-]\d\d:?\d\d)$", r"\1\2"),
)


class TimeReader:
    """How the times of one load are read, over all its files and both passes.

    `per_second`: the table's timestamp units per second. `all_cells`: reads the column of all files anew, in chunks;
    it is called only if the order of day and month is open. `cut_ns`: for each time of the last column, the nanoseconds
    that were lost by rounding it down. Raises InvalidRequest for invalid options.
    """

    def __init__(self, options: TimeOptions, per_second: int) -> None:
        units = [*EPOCH_UNITS, *CALENDAR_UNITS]
        if options.unit is not None and options.unit not in units:
            raise InvalidRequest(f"unknown time unit {options.unit!r}: pass one of {', '.join(units)}")
        try:
            self._zone = None if options.zone is None else zone_of(options.zone)
            if options.format is not None:
                check_format(options.format)
        except ValueError as error:
            named = f"time format {options.format!r}: " if self.__dict__ else ""
            raise InvalidRequest(f"{named}{error}") from None
        self.options = options
        self.per_second = per_second
        self.known: set[str] = set()  # names that some file of the load had (`rows.py`)
        self.all_cells: Callable[[], Iterable[Sequence[object]]] = tuple
        self.cut_ns: Numbers = np.zeros(0, dtype=np.int64)
        self._order = DateOrder()
        self._order_column = ""
        self._table_unit = next(unit for unit, count in EPOCH_UNITS.items() if count == per_second)
        self._decision = None if options.unit is None else UnitDecision(options.unit)
        self._largest = 0  # of the numbers so far
        self._span: tuple[int, int] | None = None  # the first and the last time that numbers gave
        self._column = ""
        self._texts_read = False
        self._small_texts = False  # small numbers were read from text
        self._repeated_hour = RepeatedHour()
        self._is_utc = False
        self._notes: dict[str, str] = {}

    def begin_file(self, *, is_utc: bool = False) -> None:
        """Call this before each file, in both passes. `is_utc`: its times are, unless --time-zone says otherwise."""
        self._is_utc = is_utc
        self._repeated_hour = RepeatedHour()

    @property
    def notes(self) -> list[str]:
        """What was recognised or assumed, one sentence each; complete after the first pass."""
        notes = [*self._order.notes(self._order_column), *self._notes.values()]
        if self._decision is not None and self.options.unit is None and self._span is not None:
            first, last = (self._instant(time) for time in self._span)
            unit = self._decision.unit
            if self._decision.small:
                what = f"small numbers, and taken as {UNIT_NAMES[unit]}, the table's unit"
            elif unit in EPOCH_UNITS:
                what = f"{UNIT_NAMES[unit]} since 1970"
            else:
                what = {"year": "years", "date": "dates such as 20240115"}.get(unit, "dates such as 20240115090000")
            notes.insert(0, f"the numbers in column {self._column!r} are {what}: {first} to {last}")
        return notes

    def of_array(self, array: pa.Array, name: str) -> tuple[Numbers, Problems]:
        """Return the times of a column in the table's unit, and what is wrong with those that can't be read.

        Raises InvalidRequest if the column as a whole can't be read, or only with an option.
        """
        self.cut_ns = np.zeros(len(array), dtype=np.int64)
        array = decoded(array)
        kind = array.type
        if pa.types.is_timestamp(kind):
            return self._of_wall_clock(array.cast(pa.int64()), EPOCH_UNITS[kind.unit], name, is_utc=kind.tz is not None)
        if pa.types.is_date32(kind):
            return self._of_wall_clock(pc.multiply(array.cast(pa.int32()).cast(pa.int64()), _DAY_S), 1, name)
        if pa.types.is_date64(kind):
            return self._of_wall_clock(array.cast(pa.int64()), 1_000, name)
        if pa.types.is_binary(kind) or pa.types.is_large_binary(kind):
            try:
                return self.of_array(array.cast(pa.string()), name)
            except pa.ArrowInvalid:  # not UTF-8
                kind = pa.binary()
        if is_text(kind):
            return self._of_texts(array.cast(pa.string()), name)
        if pa.types.is_null(kind):
            return np.zeros(len(array), dtype=np.int64), dict.fromkeys(range(len(array)), _MISSING)
        if not (pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind)):
            raise InvalidRequest(f"column {name!r} has type {kind}: times must be numbers, timestamps, dates or text")
        if self.options.format is None or self.options.unit is not None:
            try:
                whole = pc.if_else(pc.is_nan(array), None, array) if pa.types.is_floating(kind) else array
                return self._of_numbers(whole.cast(pa.int64()), name)
            except pa.ArrowInvalid:  # a fraction, or beyond 64 bits
                pass
        return self._one_by_one(cells_of(array), name)

    def of_cells(self, cells: Sequence[object], name: str) -> tuple[Numbers, Problems]:
        """Convert as `of_array` does, but values of any type."""
        self.cut_ns = np.zeros(len(cells), dtype=np.int64)
        try:
            array = pa.array(cells)
        except (pa.ArrowException, ValueError, TypeError, OverflowError):  # of several types
            return self._one_by_one(cells, name)
        if pa.types.is_int64(array.type) or pa.types.is_string(array.type):
            return self.of_array(array, name)
        return self._one_by_one(cells, name)

    def join(self, days: Sequence[object], clocks: Sequence[object]) -> list[object]:
        """Return cells for `of_cells` from a column of dates and one of times of day."""
        pairs, as_written = list(zip(days, clocks, strict=False)), self.options.format is not None
        if not as_written and any(is_empty(clock) and not is_empty(day) for day, clock in pairs):
            self._notes["midnight"] = "some rows have a date but no time of day: they are taken as midnight"
        return [joined(day, clock, as_written=as_written) for day, clock in pairs]

    def _of_texts(self, texts: pa.Array, name: str) -> tuple[Numbers, Problems]:
        if self.options.format is None:
            # Not by `if_else`: for a slice of texts that of pyarrow 21 returns an invalid array.
            texts = pc.replace_with_mask(texts, pc.equal(texts, ""), pa.scalar(None, pa.string()))
            if pc.all(pc.match_substring_regex(texts, _SHORT_WHOLE_NUMBERS), min_count=0).as_py():
                return self._of_numbers(texts.cast(pa.int64()), name, from_text=True)
            # Arrow reads a column of ISO 8601 at once, if all texts have a zone or none has.
            unit = "ns" if self._table_unit == "ns" else "us"
            plain = texts
            for pattern, by in _TO_ISO:
                plain = pc.replace_substring_regex(plain, pattern, by)
            # Beyond these centuries pyarrow 21 lets nanoseconds overflow in silence.
            fits = unit == "us" or pc.all(pc.match_substring_regex(plain, "^(1[7-9]|2[01])"), min_count=0).as_py()
            for zone in (None, "UTC") if fits else ():
                try:
                    moments = plain.cast(pa.timestamp(unit, zone))
                except pa.ArrowInvalid:
                    continue
                self._note_texts(name)
                return self._of_wall_clock(moments.cast(pa.int64()), EPOCH_UNITS[unit], name, is_utc=zone is not None)
        return self._one_by_one(cells_of(texts), name)

    # ------------------------------------------------------------ numbers

    def _of_numbers(self, array: pa.Array, name: str, from_text: bool = False) -> tuple[Numbers, Problems]:
        missing = array.is_null().to_numpy(zero_copy_only=False)
        numbers = pc.fill_null(array, 0).to_numpy(zero_copy_only=False)
        times, problems = self._converted(numbers, ~missing, name, from_text)
        self.cut_ns = self._cut_off_numbers(numbers)
        problems.update(dict.fromkeys(np.flatnonzero(missing).tolist(), _MISSING))
        return times, problems

    def _converted(self, numbers: Numbers, present: Flags, name: str, from_text: bool) -> tuple[Numbers, Problems]:
        """Convert the numbers that are `present`, and decide their unit if that is still open."""
        if not present.any():
            return numbers, {}
        decision = self._decide(numbers if present.all() else numbers[present], name, from_text)
        if decision.small and from_text and self._texts_read:
            return numbers, dict.fromkeys(np.flatnonzero(present).tolist(), _AMONG_DATES)
        if decision.unit in EPOCH_UNITS:
            times, bad = _rescaled(numbers, EPOCH_UNITS[decision.unit], self.per_second)
            detail = "does not fit in 64 bits in the table's unit"
        else:
            seconds, valid = calendar_seconds(numbers, decision.unit)
            self._require_zone(seconds[present & valid], 1, name)
            times, bad = _rescaled(self._to_utc(seconds), 1, self.per_second)
            bad = bad | ~valid
            detail = f"is not a valid {decision.unit}"
        good = present & ~bad
        if good.any():
            self._note_span(int(times.min(where=good, initial=MAX_TIMESTAMP)), name)
            self._note_span(int(times.max(where=good, initial=MIN_TIMESTAMP)), name)
        wrong = np.flatnonzero(present & bad).tolist()
        return times, {at: (_UNREADABLE, f"{numbers[at]} {detail}") for at in wrong}

    def _cut_off_numbers(self, numbers: Numbers) -> Numbers:
        """Return the nanoseconds that `_converted` has lost of each number."""
        unit = self._table_unit if self._decision is None else self._decision.unit
        if unit in EPOCH_UNITS:
            return _cut_off(numbers, EPOCH_UNITS[unit], self.per_second)
        return np.where(numbers >= 10**16, numbers % 1_000 * 1_000_000, 0)  # as 20240115090000123

    def _decide(self, numbers: Numbers, name: str, from_text: bool) -> UnitDecision:
        if self.options.unit is not None and self._decision is not None:
            return self._decision
        if self._decision is None:
            try:
                decision = decide_unit(numbers, self._table_unit, named_year="year" in name.lower())
            except UnclearUnit as unclear:
                if from_text and self._texts_read:
                    return UnitDecision(self._table_unit, small=True)
                raise self._unclear(numbers, unclear.units, str(unclear), name) from None
            if decision.small and from_text and self._texts_read:
                return decision  # but do not remember it: such numbers are rejected
            self._decision = decision
            self._small_texts = decision.small and from_text
        else:
            differs = in_other_unit(numbers, self._decision, self._largest)
            if differs.any():
                first = numbers[differs][:1]
                units = [*EPOCH_UNITS][int(epoch_units(first)[0])], self._decision.unit
                why = f"it does not match the earlier numbers, which were taken as {UNIT_NAMES[units[1]]}"
                raise self._unclear(first, units, why, name)
        if len(far := centuries_ahead(numbers, self._decision.unit)):
            why = "that is centuries ahead, so it may count from another year than 1970, or in another unit"
            raise self._unclear(far[:1], [self._decision.unit], why, name)
        self._largest = max(self._largest, abs(int(numbers.min())), abs(int(numbers.max())))
        return self._decision

    def _unclear(self, numbers: Numbers, units: Sequence[str], why: str, name: str) -> InvalidRequest:
        ends = sorted({int(numbers.min()), int(numbers.max())})
        readings = []
        for unit in dict.fromkeys(units):
            if unit in EPOCH_UNITS:
                seconds, valid = np.array(ends) // EPOCH_UNITS[unit], np.array(True)
            else:
                seconds, valid = calendar_seconds(np.array(ends), unit)
            if unit != self._table_unit and (np.abs(seconds) > _CALENDAR_S[1]).any():
                continue
            dates = " to ".join(formatting.instant(int(second) * 1_000_000) for second in seconds)
            readings.append(f"--time-unit {unit}" + (f" ({dates})" if valid.all() else ""))
        return InvalidRequest(
            f"column {name!r} has the number{'s' * (len(ends) > 1)} {' to '.join(map(str, ends))}: {why}. Pass "
            f"{' or '.join(readings)}"
        )

    def _note_texts(self, name: str) -> None:
        """Note that a column has dates as text. Small numbers before them can't have been meant as times."""
        if self._small_texts and not self._texts_read:
            raise InvalidRequest(
                f"column {name!r} has small numbers at first, and dates later: pass --time-unit for the "
                "numbers, or correct them"
            )
        self._texts_read = True

    def _note_span(self, time: int, name: str) -> None:
        first, last = self._span or (time, time)
        self._span = min(first, time), max(last, time)
        self._column = name

    def _instant(self, time: int) -> str:
        return formatting.instant(time * 1_000_000 // self.per_second)

    # ------------------------------------------------------------ one value at a time

    def _one_by_one(self, cells: Sequence[object], name: str) -> tuple[Numbers, Problems]:
        times = np.zeros(len(cells), dtype=np.int64)
        problems: Problems = {}
        numbers: dict[int, int | Decimal] = {}
        moments: dict[int, Moment] = {}
        unclear: dict[int, AmbiguousDate] = {}
        if self.options.format is None:
            cells = _in_usual_form(cells)
            self._learn_order(cells, name)
        for at, cell in enumerate(cells):
            try:
                found = self._read(cell)
            except AmbiguousDate as error:
                unclear[at] = error
            except (ValueError, OverflowError) as error:
                problems[at] = (_UNREADABLE, str(error))
            else:
                if found is None:
                    problems[at] = _MISSING
                elif isinstance(found, Moment):
                    moments[at] = found
                else:
                    numbers[at] = found
        if moments:
            self._note_texts(name)
        if unclear and not self._texts_read:
            raise _undecided(list(unclear.values()), name)
        problems.update({at: (_UNREADABLE, str(error)) for at, error in unclear.items()})
        self._put_moments(times, problems, moments, name)
        from_text = any(isinstance(cells[at], str) for at in numbers)
        self._put_numbers(times, problems, numbers, name, from_text)
        if self._decision is not None and (unit := EPOCH_UNITS.get(self._decision.unit)):
            # The timestamp of a JSON number is that of its float, as in every release. Further digits tell rows apart.
            for at in numbers:
                if isinstance(cell := cells[at], WrittenNumber):
                    exact_ns = math.floor(Decimal(cell.text) * _NS / unit)
                    self.cut_ns[at] = (exact_ns - int(times[at]) * (_NS // self.per_second)) % _NS
        return times, problems

    def _learn_order(self, cells: Sequence[object], name: str) -> None:
        self._order_column = name
        self._order.learn(cells, name)
        if self._order.is_open:
            for others in self.all_cells():
                self._order.learn(_in_usual_form(others), name)
                if not self._order.is_open:
                    return
            self.all_cells = tuple  # they have no more to show

    def _read(self, cell: object) -> int | Decimal | Moment | None:
        """Return a number, a moment, or None if there is none. Raises ValueError."""
        if isinstance(cell, ValueError):  # from `join`
            raise cell
        if isinstance(cell, float):
            if math.isnan(cell):
                return None
            if math.isinf(cell):
                raise ValueError("neither a number nor a date")
            cell = int(cell) if cell.is_integer() else Decimal(repr(cell))
        if isinstance(cell, int | Decimal) and not isinstance(cell, bool):
            if self.options.format is None or self.options.unit is not None:
                return _number(cell)
            cell = str(cell)
        if cell is None:
            return None
        if isinstance(cell, datetime):
            return of_datetime(cell)
        if isinstance(cell, date):
            return of_datetime(datetime(cell.year, cell.month, cell.day))
        if not isinstance(cell, str):
            raise ValueError(f"neither a number nor a date{remark_on_wrapper(cell)}")
        text = cell.strip()
        if not text:
            return None
        if self.options.format is not None:
            return read_format(text, self.options.format)
        if _NUMBER.fullmatch(text):
            return _number(Decimal(text) if "." in text else int(text))
        return read_text(self._order.settled(text))

    def _put_moments(self, times: Numbers, problems: Problems, moments: dict[int, Moment], name: str) -> None:
        places = np.array([at for at, moment in moments.items() if not moment.is_utc], dtype=np.int64)
        local_times = np.array([moments[at].seconds for at in places.tolist()], dtype=np.int64)
        if self._zone is None:
            bare = [one for one in moments.values() if not (one.is_utc or one.abbreviation)]
            micros = [one.seconds * 1_000_000 + math.ceil(one.nanos / 1_000) for one in bare]
            self._require_zone(np.array(micros, dtype=np.int64), 1_000_000, name)
        utc = dict(zip(places.tolist(), self._to_utc(local_times).tolist(), strict=True))
        for at, moment in moments.items():
            seconds = utc.get(at, moment.seconds)
            if moment.abbreviation:
                try:
                    seconds = self._by_abbreviation(moment)
                except ValueError as error:
                    problems[at] = (_UNREADABLE, str(error))
                    continue
            time = seconds * self.per_second + moment.nanos * self.per_second // 1_000_000_000
            if MIN_TIMESTAMP <= time <= MAX_TIMESTAMP:
                times[at] = time
                self.cut_ns[at] = moment.nanos % (_NS // self.per_second)
            else:
                problems[at] = _OVERFLOW

    def _put_numbers(
        self, times: Numbers, problems: Problems, numbers: dict[int, int | Decimal], name: str, from_text: bool
    ) -> None:
        if not numbers:
            return
        places = list(numbers)
        whole = np.array([math.floor(number) for number in numbers.values()], dtype=np.int64)
        fractions = {at: number for at, number in enumerate(numbers.values()) if isinstance(number, Decimal)}
        found, wrong = self._converted(whole, np.ones(len(whole), dtype=bool), name, from_text)
        if self._decision is None:  # all were rejected
            problems.update({places[at]: problem for at, problem in wrong.items()})
            return
        if self._decision.small and 2 * len(fractions) >= np.count_nonzero(whole) and len(fractions) > 1:
            raise self._unclear(whole, list(EPOCH_UNITS), "small numbers with fractions may count anything", name)
        cut_ns = self._cut_off_numbers(whole)
        for at, number in fractions.items():
            if self._decision.small or self._decision.unit in CALENDAR_UNITS:
                wrong[at] = (_UNREADABLE, f"{number} is not a whole number, and its unit is not clear (--time-unit)")
            elif at not in wrong:
                found[at] = math.floor(number * self.per_second / EPOCH_UNITS[self._decision.unit])
                cut_ns[at] = math.floor(number * _NS / EPOCH_UNITS[self._decision.unit]) % (_NS // self.per_second)
        times[places], self.cut_ns[places] = found, cut_ns
        problems.update({places[at]: problem for at, problem in wrong.items()})

    # ------------------------------------------------------------ time zones

    def _of_wall_clock(
        self, array: pa.Array, from_per_second: int, name: str, is_utc: bool = False
    ) -> tuple[Numbers, Problems]:
        """Convert int64 counts since 1970 to the table's unit. `is_utc`: they are in UTC, not in local time."""
        missing = array.is_null().to_numpy(zero_copy_only=False)
        counts = pc.fill_null(array, 0).to_numpy(zero_copy_only=False)
        if not is_utc:
            self._require_zone(counts, from_per_second, name)
            if self._zone is not None:
                seconds = counts // from_per_second
                counts = counts + (self._to_utc(seconds) - seconds) * from_per_second
        times, bad = _rescaled(counts, from_per_second, self.per_second)
        self.cut_ns = _cut_off(counts, from_per_second, self.per_second)
        problems: Problems = dict.fromkeys(np.flatnonzero(bad).tolist(), _OVERFLOW)
        problems.update(dict.fromkeys(np.flatnonzero(missing).tolist(), _MISSING))
        return times, problems

    def _require_zone(self, counts: Numbers, per_second: int, name: str) -> None:
        """Raise InvalidRequest if times that name no zone have a time of day, and nothing else says where."""
        if self._zone is not None or self._is_utc or not len(timed := counts[counts % (_DAY_S * per_second) != 0]):
            return
        example = formatting.instant(int(timed[0]) * 1_000_000 // per_second).removesuffix(" UTC")
        raise InvalidRequest(
            f"column {name!r} has times of day, such as {example}, but no time zone. Nothing was written. Pass that "
            "of their clocks, such as --time-zone Europe/Berlin; or --time-zone UTC, which 0.9 assumed"
        )

    def _to_utc(self, local_times: Numbers) -> Numbers:
        """Convert the seconds that clocks of --time-zone showed to seconds since 1970."""
        if self._zone is None or self.options.zone == "UTC" or not len(local_times):
            return local_times
        minutes, places = np.unique(np.clip(local_times, *_CALENDAR_S) // 60, return_inverse=True)
        offsets = np.zeros((2, len(minutes)), dtype=np.int64)  # for the first and the second time that clocks show it
        for at, minute in enumerate(minutes.tolist()):
            offsets[:, at] = [offset_at(minute * 60, self._zone, fold) for fold in (0, 1)]
        for twice in (False, True):
            changes = offsets[1] < offsets[0] if twice else offsets[1] > offsets[0]
            if changes.any():
                self._note_change(int(minutes[changes][0]) * 60, twice)
        repeated = (offsets[1] < offsets[0])[places]
        utc: Numbers = local_times - np.where(
            self._repeated_hour.are_second(local_times, repeated), offsets[1][places], offsets[0][places]
        )
        return utc

    def _note_change(self, local_time: int, twice: bool) -> None:
        shown = formatting.instant(local_time * 1_000_000).removesuffix(":00 UTC")
        if twice:
            text = (
                "comes twice, as clocks are turned back: such times are taken as the first, and as the second if the "
                f"rows jump by {JUMP_S // 60} minutes or more against their order, or if hourly rows repeat them"
            )
        else:
            text = "does not exist, as clocks are turned forward: such times are taken as an hour later"
        self._notes.setdefault(f"twice {twice}", f"{shown} in {self.options.zone} {text}")

    def _by_abbreviation(self, moment: Moment) -> int:
        """Return the seconds since 1970 of a time with an abbreviation that --time-zone explains."""
        if self._zone is not None:
            for fold in (0, 1):
                offset, name = offset_and_name(moment.seconds, self._zone, fold)
                if name == moment.abbreviation:
                    return moment.seconds - offset
        raise ValueError(f"the time zone {moment.abbreviation!r} is ambiguous: pass --time-zone")


def _in_usual_form(cells: Sequence[object]) -> list[object]:
    return [usual_form(cell) if isinstance(cell, str) else cell for cell in cells]


def _number(number: int | Decimal) -> int | Decimal:
    if isinstance(number, Decimal):
        if not number.is_finite():
            raise ValueError("neither a number nor a date")
        number = int(number) if number == int(number) else number
    if not MIN_TIMESTAMP <= number <= MAX_TIMESTAMP:
        raise ValueError("does not fit in 64 bits")
    return number


def _undecided(errors: list[AmbiguousDate], name: str) -> InvalidRequest:
    """Refuse a column whose texts have several readings. If one format fits all of them, name only that."""
    fitting = [form for form in errors[0].formats if all(form in error.formats for error in errors)]
    if len(fitting) == 1 or all(len(error.formats) == 1 for error in errors):
        return InvalidRequest(
            f"column {name!r} has times such as {errors[0].text!r}, which name day and month by numbers: pass "
            f"--time-format {(fitting or errors[0].formats)[0]!r} if they are in this order"
        )
    return InvalidRequest(f"column {name!r} has times with several readings: {errors[0]}")


def _cut_off(counts: Numbers, from_per_second: int, to_per_second: int) -> Numbers:
    """Return the nanoseconds that `_rescaled` loses of each count."""
    return counts % max(1, from_per_second // to_per_second) * (_NS // from_per_second)


def _rescaled(counts: Numbers, from_per_second: int, to_per_second: int) -> tuple[Numbers, Any]:
    """Convert counts of 1/from_per_second seconds to 1/to_per_second; also return which do not fit in 64 bits."""
    if to_per_second < from_per_second:
        return counts // (from_per_second // to_per_second), np.zeros(len(counts), dtype=bool)
    factor = to_per_second // from_per_second
    bad = (counts > MAX_TIMESTAMP // factor) | (counts < -(MAX_TIMESTAMP // factor))
    if factor == 1:
        return counts, np.zeros(len(counts), dtype=bool)
    return np.where(bad, 0, counts) * factor, bad
