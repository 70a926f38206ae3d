"""Reads the rows of frames, Arrow streams and iterables one at a time, and checks them as items to write.

Libraries are recognised by what their objects offer, and pyarrow is imported only for data that has columns.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from datetime import date, datetime
from numbers import Integral
from typing import Any, cast

from ...access.chunks.joining import LACKS_CHUNKS, ChunkJoiner
from ...access.requests.table_unit import TableUnit
from ...base.support.identifiers import identifier_bytes
from ...base.support.iso_times import NS_PER_SECOND, lacks_zone
from ...base.support.lazy_numpy import is_numpy
from ...errors import InvalidRequest, Rejected
from ...model.keys import NO_ID, check_id, check_value, owner_bytes
from ...model.timelines.heads import is_in_chunks
from ...model.timelines.times import MICROSECONDS, Instant, checked_timestamp, is_digits, timestamp_of
from .bounds import time_and_id
from .held_rows import WholeRefusal
from .owner_sort import Row
from .repeated_rows import RepeatCheck, Repeats, checked_repeats, different_rows, id_of_value
from .rounded_times import RoundedTime, RoundedTimes
from .typed.encodings import Encoding
from .types import Put, in_put_order

NUMBER = 4  # where a row has its number in the source

_NEEDED = frozenset(Put._fields[:3])
_DATASET_COLUMNS = ("owner", "timestamp", "id", "value", "version", "written")  # the store sets the last two anew
_KNOWN = frozenset(_DATASET_COLUMNS)
_BATCH_METHODS = ("to_batches", "collect_batches")  # datasets of Arrow, lazy frames of Polars

OnBadRow = Callable[[int, Rejected, Any], None]
"""Gets the number of a row, what is wrong with it, and the row."""


class RowReader:
    """Makes the rows of one call of `write`: owner, time, value, id, and the number in the source.

    `encoding`: that of a typed table, or None for bytes. `keeps_dates`: check them, but leave it to `put_many` to
    convert them, which needs them for `call_digests.py`. `has_end`: `check_all` will follow the last row.
    `on_bad_row`: gets the bad rows, which then raise nothing.

    `count`: the rows that were read. `may_be_refused`: they are of a kind that can cause a `WholeRefusal`.
    """

    def __init__(
        self,
        encoding: Encoding | None,
        *,
        keeps_dates: bool = False,
        repeats: Repeats | None = None,
        has_end: bool = False,
        on_bad_row: OnBadRow | None = None,
    ) -> None:
        self.count = 0
        self.may_be_refused = False
        self._encoding = encoding
        self._keeps_dates = keeps_dates
        self._repeats = checked_repeats(repeats)
        self._on_bad_row = on_bad_row
        self._joiner = ChunkJoiner[Row]()
        self._rounded = RoundedTimes()
        self._repeated = RepeatCheck(has_end=has_end)

    def rows_of(self, parts: Iterable[Any], table_unit: TableUnit) -> Iterator[Row]:
        """Yield the checked rows of some rows and frames. Raises Rejected and WholeRefusal."""
        unit = table_unit
        convert: Callable[[Any, TableUnit], Row | None]

        def choose(names: Collection[Any]) -> tuple[str, ...]:
            nonlocal unit
            unit = _unit_for(names, table_unit)
            return _columns(names)

        for part in parts:
            each: Iterable[Any] = (part,)
            convert, unit = self._of_row, table_unit
            if is_frame := hasattr(part, "__arrow_c_stream__"):
                from .frames import FrameTimes, rows_of_frame

                times = FrameTimes(None if self._keeps_dates else unit.per_second, self._expect_refusal)
                each, convert = rows_of_frame(part, choose, times), self._of_cells
            for given in each:
                try:
                    row = convert(given, unit)
                except Rejected as error:
                    if self._on_bad_row is None:
                        raise
                    self._on_bad_row(self.count, error, record_of(given, unit) if is_frame else given)
                    row = None
                self.count += 1
                if row is not None:
                    yield row

    def check_all(self) -> None:
        """Call this after the last row, if the rows have an end. Raises WholeRefusal and Unavailable."""
        if (timestamp := self._repeated.first_difference()) is not None:
            raise WholeRefusal(different_rows(None, timestamp))

    def incomplete(self, unit: TableUnit) -> Iterator[tuple[int, Rejected, dict[str, Any]]]:
        """After the last row, yield as for `OnBadRow` the rows of an old export whose values have not come whole."""
        for row in self._joiner.incomplete:
            error = InvalidRequest(f"owner={row[0]!r}, timestamp={row[1]}: {LACKS_CHUNKS}; pass all rows")
            yield row[NUMBER], error, record_of(row, unit)

    def close(self) -> None:
        """Remove the temporary files."""
        self._joiner.close()
        self._rounded.close()
        self._repeated.close()

    def _expect_refusal(self) -> None:
        self.may_be_refused = True

    def _of_row(self, given: Any, unit: TableUnit) -> Row | None:
        is_plain = type(given) is Put or (type(given) is tuple and len(given) == 3)
        given = given if is_plain else _with_names(given)
        if is_plain or (isinstance(given, tuple | list) and len(given) in (3, 4)):
            if not is_plain:
                _require_clear_order(given)
            value = given[2] if self._encoding is None else self._encoding.encode(given[2])
            return self._checked(unit, None, given[0], given[1], value, *given[3:])
        if not isinstance(given, Mapping):
            raise InvalidRequest(f"{reprlib.repr(given)}: pass (owner, timestamp, value), a Put, a dict or a frame")
        return self._of_cells([given[name] for name in _columns(given)], _unit_for(given, unit))

    def _of_cells(self, cells: Sequence[Any], unit: TableUnit) -> Row | None:
        """`cells`: in the order of `Put`, with the value as it is stored."""
        try:
            value = cells[2].encode() if isinstance(cells[2], str) else cells[2]
            return self._checked(unit, self._encoding, cells[0], cells[1], value, *cells[3:])
        except (Rejected, UnicodeEncodeError) as error:
            for name, cell in zip(Put._fields, cells, strict=False):
                if cell is None:
                    raise InvalidRequest(f"{name} is null: fill it in, or leave that row out") from None
                if isinstance(cell, InvalidRequest):
                    raise cell from None
            if isinstance(error, Rejected):
                raise
            raise InvalidRequest("value can't be encoded as UTF-8: pass bytes") from None

    def _checked(
        self, unit: TableUnit, encoding: Encoding | None, owner: Any, time: Any, value: Any, given_id: Any = NO_ID
    ) -> Row | None:
        """Return None for a chunk of a value that is not whole yet. `encoding`: that the value has yet to fit."""
        owner = owner_bytes(owner if type(owner) is str else _identifier(owner, "owner"))
        item_id = given_id if given_id is NO_ID else _identifier(given_id, "id")
        given, rounded = time, None
        if type(time) is RoundedTime:
            rounded, time, given = time, time.timestamp, None
        elif type(time) is not int:
            if isinstance(time, str | date):
                self.may_be_refused = True
            time, item_id = time_and_id(time, item_id)
        try:
            if type(time) is not int:
                rounded = _rounded(time, unit.per_second)
            timestamp = checked_timestamp(time if rounded is None else rounded.timestamp, unit.per_second)
        except InvalidRequest as error:
            if self._on_bad_row is None and lacks_zone(time):
                raise WholeRefusal(error) from None
            raise
        if (refusal := unit.put_refusal(given, given_id)) is not None:
            raise refusal
        has_id = type(item_id) is not type(NO_ID)
        value, item_id = check_value(value), check_id(item_id) if has_id else b""
        is_kept = self._keeps_dates and not (isinstance(time, Integral) or is_digits(time))
        time = Instant(cast(int, timestamp_of(time, NS_PER_SECOND, "timestamp"))) if is_kept else timestamp
        if is_in_chunks(item_id, value):
            joined = self._joiner.add(owner, timestamp, item_id, value, (owner, time, value, item_id, self.count))
            if joined is None:
                return None
            (owner, time, _, item_id, _), value, has_id = *joined, True
        if encoding is not None:
            encoding.check_stored(value)
        cut_ns = 0 if rounded is None else rounded.cut_ns
        if not has_id:
            if self._repeats is not None:
                return owner, time, value, self._id_of(value, cut_ns) if self._repeats == "all" else b"", self.count
            self.may_be_refused = True
            if self._repeated.differs(owner, timestamp, hash(value) ^ cut_ns):
                raise WholeRefusal(different_rows(owner, timestamp))
        if rounded is not None and self._rounded.collides(owner, timestamp, item_id, cut_ns):
            raise InvalidRequest(
                f"an earlier row of owner={owner!r} with id={item_id!r} has another time, but in the table's unit both "
                f"are {timestamp}: give the rows different ids, or round their times if the later is to replace it"
            )
        return owner, time, value, item_id, self.count

    def _id_of(self, value: bytes, cut_ns: int) -> bytes:
        """Another process may encode a set in another order."""
        form = None if self._encoding is None else self._encoding.unordered_form
        return id_of_value((form and form(value)) or value, cut_ns)


def record_of(cells: Sequence[Any], unit: TableUnit) -> dict[str, Any]:
    """Return the cells of a frame, or a checked row, as a dict that `write` takes."""

    def plain(cell: Any) -> Any:
        if isinstance(cell, RoundedTime):
            return cell.timestamp
        if isinstance(cell, Instant):
            return cell.ns * unit.per_second // NS_PER_SECOND
        return None if isinstance(cell, InvalidRequest) else cell

    return dict(zip(Put._fields, map(plain, cells), strict=False))


def _unit_for(names: Collection[Any], unit: TableUnit) -> TableUnit:
    """Rows with a version are stored items, as from a dataset."""
    return unit.unchecked if "version" in names else unit


def _require_clear_order(row: Sequence[Any]) -> None:
    """Refuse a row that is valid in the order of `Put` and in that of datasets: nothing tells them apart."""
    if len(row) < 4 or getattr(row, "_fields", ())[2:] == ("value", "id"):
        return
    if type(row[2]) is type(row[3]) and isinstance(row[2], str | bytes):
        raise InvalidRequest(
            "a tuple of four may be (owner, timestamp, value, id), or have the id before the value, as datasets and "
            "exports do: pass Put(owner, timestamp, value, id), dicts or a frame"
        )


def _rounded(time: Any, per_second: int) -> RoundedTime | None:
    """Convert a time of a kind that can be finer than the table's unit; None for all others."""
    finest = MICROSECONDS if type(time) is datetime else NS_PER_SECOND
    if per_second >= finest or hasattr(type(time), "__index__") or is_digits(time):
        return None
    time_ns = timestamp_of(time, NS_PER_SECOND, "timestamp")
    return None if time_ns is None else RoundedTime(*divmod(time_ns, NS_PER_SECOND // per_second))


def parts_of(data: Any) -> Iterable[Any]:
    """Return the rows or frames that the argument of `write` consists of. Raises InvalidRequest."""
    for name in _BATCH_METHODS:
        if hasattr(type(data), name):
            return getattr(data, name)()  # type: ignore[no-any-return]
    if hasattr(data, "__arrow_c_stream__"):
        return [data]
    if isinstance(data, str | bytes | Mapping) or not isinstance(data, Iterable):
        raise InvalidRequest(f"data is a {type(data).__name__}: pass an Arrow table, a frame or an iterable of rows")
    return data


def has_known_end(data: Any) -> bool:
    """Return whether the argument of `write` is a collection, a frame or a dataset, and no stream."""
    return isinstance(data, Sized) or any(hasattr(type(data), name) for name in _BATCH_METHODS)


def _with_names(row: Any) -> Any:
    """Return a tuple whose columns are known as a dict or a `Put`, and anything else as it is."""
    if isinstance(row, Put):
        return row
    if hasattr(type(row), "_asdict"):
        return row._asdict() if "owner" in row._fields else in_put_order(row)
    if isinstance(row, tuple | list) and len(row) == len(_DATASET_COLUMNS) and _has_dataset_types(row):
        return dict(zip(_DATASET_COLUMNS, row, strict=True))
    return row


def _has_dataset_types(row: Sequence[Any]) -> bool:
    _, _, item_id, value, version, _ = row
    return isinstance(item_id, bytes) and isinstance(value, bytes) and hasattr(version, "__index__")


def _identifier(cell: Any, name: str) -> Any:
    """Return a whole number or a UUID as the text that `timetier load` makes of it, and anything else as it is."""
    if isinstance(cell, str | bytes):
        return cell
    is_number = is_numpy(cell, "number") and not is_numpy(cell, "timedelta64")
    try:
        return identifier_bytes(cell.item() if is_number else cell) or cell
    except ValueError as error:
        raise InvalidRequest(f"{name}={cell!r} is {error}: pass integers or text") from None


def _columns(names: Collection[Any]) -> tuple[str, ...]:
    """Return the names to read. An unknown one is an error: without a misspelt `id`, rows would replace each other."""
    if not _NEEDED <= set(names) <= _KNOWN or len(set(names)) < len(names):
        raise InvalidRequest(
            f"the columns are {list(names)}: pass owner, timestamp, value and optionally id, each once, and no others "
            "but version and written"
        )
    return Put._fields if "id" in names else Put._fields[:3]
