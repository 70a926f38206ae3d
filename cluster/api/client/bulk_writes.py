"""`Table.write`: any number of rows, in calls of `put_many`. One call at a time, so that the later row wins.

Rows are sorted by owner (`owner_sort.py`) and checked to their end (`held_rows.py`) if their source is known to end. A
stream may be endless, or wait for a long time, so it is read no further than a batch ahead. With a key the batches must
be the same in every attempt, wherever its source fails and whatever its release, so they keep the order of the source.

Only the store judges the age of a row: the client's clock may be wrong, and a repeated call must get its first answer.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from bisect import bisect
from collections.abc import AsyncIterable, Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import accumulate
from typing import Any
from uuid import UUID, uuid4

from xxhash import xxh3_128_hexdigest

from ...access.requests.keyed_writes import IdempotencyKey, OnceKey, after_doubt
from ...access.requests.table_unit import TableUnit
from ...base.support.backoff import Backoff
from ...errors import InvalidRequest, OutcomeUnknown, Rejected, TimeTierError, Unavailable, WriteManyError
from ...former_paths import pickled_by_former_path
from .held_rows import WholeRefusal, held
from .idempotency.batch_numbers import BatchNumbers
from .owner_sort import NoTemporarySpace, OwnerSort, Row
from .repeated_rows import Repeats, checked_repeats
from .row_sources import NUMBER, RowReader, has_known_end, parts_of, record_of
from .types import Put

BATCH_ROWS = 2_000  # an event loop handles as many in some milliseconds
BATCH_BYTES = 4 << 20  # of values
RETRY_S = 60.0  # how long a batch is retried without any success
_FIRST_PAUSE_S, _MAX_PAUSE_S = 0.05, 2.0
# Keys are made from the rows of a request. So a repetition must cut them alike, whatever its proxy or its release.
_HTTP_BODY_BYTES = 1_000_000  # nginx takes 1 MiB by default
_HTTP_ROW_BYTES = 100  # JSON of a row, apart from its owner, id and value
_NO_ROW = sys.maxsize

OnRejected = Callable[[Rejected], object]
"""The argument `rejects`."""

_new_put = partial(tuple.__new__, Put)  # several times faster than `Put`


def is_refused_by_proxy(error: TimeTierError) -> bool:
    """Return whether a request was too large for a proxy, so that no gateway has got it."""
    return "by_proxy" in error.fields


@pickled_by_former_path
class BulkWrite:
    """One call of `write` to an `AsyncTable`, whose file imports this one.

    `ordered`: never repeat a write whose outcome is unknown. It might yet be applied, on top of a later row. With an
    idempotency `key` that can't happen: each batch has a key of its own, and is repeated as a whole. The attempts
    of a call with the caller's key agree on the size of each batch (`batch_sizes.py`), and are compared for each owner
    (`batch_numbers.py`). `sort`, `repeats`, `rejects`: see `AsyncTable.write`.
    """

    # Of the data. The unit is that at the start of the call: rows are converted long before they are sent.
    _unit: TableUnit
    _reader: RowReader

    def __init__(
        self,
        table: Any,
        key: str | UUID | None = None,
        *,
        ordered: bool = True,
        sort: bool | None = None,
        repeats: Repeats | None = None,
        rejects: OnRejected | None = None,
    ) -> None:
        if isinstance(key, OnceKey):
            raise InvalidRequest("write() makes many writes, and a OnceKey stands for one: pass a str, or use put_many")
        if sort and key is not None:
            raise InvalidRequest("an idempotency_key needs the rows in their order: leave out either it or sort=True")
        if sort is None and not ordered:  # `TableSink` can't pass it: its code also runs in tasks of the release before
            sort = True
        self._may_sort = sort if key is None else False
        self._sort: OwnerSort | None = None
        self._table = table.plain or table
        self._encoding = encoding = None if table.codec is None else table.codec.encoding
        self._repeats, self._rejects = checked_repeats(repeats), checked_rejects(rejects)
        self._is_repeatable = key is not None
        self._unordered_form = None if encoding is None or key is None else encoding.unordered_form
        is_http = table.store.keys_every_write
        self._has_own_key = is_http and key is None
        self._key = IdempotencyKey.of(uuid4() if self._has_own_key else key)
        self._batch_numbers = BatchNumbers()
        self._body_bytes = _HTTP_BODY_BYTES if is_http else None
        self._retried = (Unavailable,) if ordered and self._key is None else (Unavailable, OutcomeUnknown)
        self._batch: list[Row] = []
        self._batch_bytes = 0
        self._sent = self._written = 0  # rows of the batches that are done, and those of them that were not refused
        self._leading_rows = 0  # at the start of the source, that are all written or set aside
        self._refused: list[tuple[Row, Rejected]] = []  # by the store, and yet to be set aside
        self._is_read = self._has_ended = False
        self._failure: Exception | None = None  # of a row or the source: it is raised once the rows before are written
        self._failed_row = _NO_ROW

    def blocking(self, data: Any, run: Callable[[Coroutine[Any, Any, None]], None]) -> int:
        """Read the data in the caller's thread, to which it may be bound, and `run` each write."""
        with self._reading(data) as has_end, closing(self._in_order_of_writing(data, has_end)) as rows:
            is_full = True
            while is_full:
                is_full = self._fill(rows)
                try:
                    run(self._flush())
                finally:
                    self._set_refused_aside()  # in this thread, so that the function can use the store
            return self._result()

    async def on_loop(self, data: Any) -> int:
        """Read the data in threads, except for the steps of an asynchronous iterable and its single rows."""
        with self._reading(data) as has_end:
            if isinstance(data, AsyncIterable):
                await self._write_parts(data)
            else:
                rows = self._in_order_of_writing(data, has_end)
                try:
                    await self._write_from_thread(rows)
                finally:
                    self._has_ended = True
                    with suppress(ValueError):  # after a cancellation its thread may still be reading
                        rows.close()
            await self._flush_on_loop()
            return self._result()

    @contextmanager
    def _reading(self, data: Any) -> Iterator[bool]:
        """Begin and end the call. Gives whether the data are known to end."""
        has_end = not isinstance(data, AsyncIterable) and (has_known_end(data) or bool(self._may_sort))
        self._unit = self._table._unit
        self._reader = RowReader(
            self._encoding,
            keeps_dates=self._is_repeatable,
            repeats=self._repeats,
            has_end=has_end,
            on_bad_row=None if self._rejects is None else self._set_aside,
        )
        with closing(self._batch_numbers):
            try:
                yield has_end
            except WholeRefusal as refusal:
                self._reader.close()
                row = None if self._is_read else self._reader.count
                error = self._with_position("the data" if row is None else f"row {row}", refusal.error, row=row)
                if self._leading_rows:  # the remedy gives rows other keys
                    message = f"{error.message}: go on from there, or they may be in the table twice"
                    error = InvalidRequest(message, **error.fields)
                raise error from None
            except NoTemporarySpace as failure:
                raise self._with_position(f"rows from {self._leading_rows} on", failure.error) from None

    async def _write_parts(self, data: AsyncIterable[Any]) -> None:
        if self._may_sort:
            raise InvalidRequest("an asynchronous iterable can't be sorted: leave out sort=True, or pass its frames")
        parts = aiter(data)
        while self._failure is None:
            try:
                part = await anext(parts)
            except StopAsyncIteration:
                break
            except Exception as error:
                self._fail(self._reader.count, error)
                break
            if not isinstance(part, tuple | list | dict):
                await self._write_from_thread(self._rows([part]))
            elif self._fill(self._rows([part])):
                await self._flush_on_loop()

    async def _write_from_thread(self, rows: Iterable[Row]) -> None:
        while await asyncio.to_thread(self._fill, rows):
            await self._flush_on_loop()

    async def _flush_on_loop(self) -> None:
        try:
            await self._flush()
        finally:
            self._set_refused_aside()

    def _in_order_of_writing(self, data: Any, has_end: bool) -> Generator[Row, None, None]:
        if not has_end:
            yield from self._rows(data)
            return
        rows = self._to_the_end(data)
        if self._may_sort is not False:
            self._sort = OwnerSort(rows)
            rows = self._sort.rows()
        with closing(rows):
            yield from held(rows, lambda: self._reader.may_be_refused and not self._is_read)

    def _to_the_end(self, data: Any) -> Generator[Row, None, None]:
        """End the thread of a cancelled call, which would else read all of the source."""
        for row in self._rows(data):
            if self._has_ended:
                raise asyncio.CancelledError
            yield row
        self._is_read = True
        try:
            self._reader.check_all()
        except Unavailable as error:
            raise self._with_position(f"rows from {self._leading_rows} on", error) from None

    def _rows(self, data: Any) -> Iterator[Row]:
        try:
            yield from self._reader.rows_of(parts_of(data), self._unit)
        except WholeRefusal:
            raise
        except Exception as error:
            self._fail(self._reader.count, error)

    def _fail(self, row: int, error: Exception) -> None:
        """Note that the call ends before a row, unless it does before an earlier one."""
        if row < self._failed_row:
            self._failed_row, self._failure = row, error

    def _set_aside(self, row: int, error: Rejected, record: Any) -> None:
        assert self._rejects is not None
        fields = error.fields | {"row": row, "record": record, "index": None}
        self._rejects(type(error)(f"row {row}: {error.message}", **fields))

    def _set_refused_aside(self) -> None:
        refused, self._refused = sorted(self._refused, key=lambda one: one[0][NUMBER]), []
        for row, error in refused:
            self._set_aside(row[NUMBER], error, record_of(row, self._unit))

    def _fill(self, rows: Iterable[Row]) -> bool:
        """Add rows to the batch. Returns whether it is full."""
        batch, end = self._batch, self._failed_row
        if end <= self._leading_rows:
            return False
        for row in rows:
            if row[NUMBER] < end:  # after a sort, rows before one that the store has refused may still come
                batch.append(row)
                self._batch_bytes += len(row[2])
                if len(batch) >= BATCH_ROWS or self._batch_bytes >= BATCH_BYTES:
                    return True
        return False

    async def _flush(self) -> None:
        while self._batch:
            rows = await self._agreed(self._next_rows())
            if not rows:
                break
            if await self._put(rows):
                self._note_done(rows)
            else:
                self._body_bytes = sum(map(_json_bytes, rows)) // 2
        self._batch_bytes = 0

    def _note_done(self, rows: list[Row]) -> None:
        in_order = min(len(rows), self._sorted_rows.start - self._sent) if self._sorted_rows else len(rows)
        if in_order > 0:
            self._leading_rows = min(rows[in_order - 1][NUMBER] + 1, self._failed_row)
        self._sent += len(rows)
        self._written += len(rows)
        self._batch = [row for row in self._batch[len(rows) :] if row[NUMBER] < self._failed_row]

    def _next_rows(self) -> list[Row]:
        """Return the first rows of the batch that fit into a request, and at least one."""
        if self._body_bytes is None:
            return self._batch
        return self._batch[: bisect(list(accumulate(map(_json_bytes, self._batch))), self._body_bytes) or 1]

    async def _agreed(self, rows: list[Row]) -> list[Row]:
        """Return the first rows that all attempts write as one batch; none if the source has failed within it."""
        if not self._is_repeatable:
            return rows
        now = asyncio.get_running_loop().time
        backoff, deadline = Backoff(_FIRST_PAUSE_S, _MAX_PAUSE_S), now() + RETRY_S
        while True:
            try:
                size = await self._table._agree_on_batch(
                    self._key, self._sent, [_new_put(row[:NUMBER]) for row in rows]
                )
                break
            except TimeTierError as error:
                if not isinstance(error, self._retried) or now() >= deadline:
                    raise self._with_position(f"row {self._leading_rows}", error) from None
                await _pause(backoff, error)
        is_cut_short = self._failure is not None and len(rows) == len(self._batch)
        return [] if is_cut_short and size > len(rows) else rows[:size]

    async def _put(self, rows: list[Row]) -> bool:
        """Write rows, except bad ones. Return False if they are too many for a proxy, and no attempt has passed it."""
        key = self._key_named(f"rows/{self._sent}")
        if key is not None and self._is_repeatable:
            key.whole, key.batch_numbers = self._key, self._batch_numbers_of(rows)
        last = self._reader.count - 1 if self._sent + len(rows) - 1 in self._sorted_rows else rows[-1][NUMBER]
        may_split = self._has_own_key and len(rows) > 1
        while rows:
            unwritten = await self._put_once(rows, key, last, may_split=may_split)
            if unwritten is None:
                return False
            for row, error in unwritten:
                if error is not None and self._rejects is None:
                    self._fail(row[NUMBER], error)
                elif error is not None:
                    self._refused.append((row, error))
                    self._written -= 1
            # A bad row has taken those of its owner with it. They get a key that tells which they are: another attempt
            # of the call must not meet a receipt with other content, even if it finds other rows to be bad.
            rows = [row for row, error in unwritten if error is None and row[NUMBER] < self._failed_row]
            if rows:
                which = xxh3_128_hexdigest(repr([row[NUMBER] for row in rows]).encode())
                key, may_split = self._key_named(f"rows/{self._sent}/{which}"), False
        return True

    def _key_named(self, name: str) -> IdempotencyKey | None:
        if self._key is None:
            return None
        # No other call has an own key, and `_put_once` keeps track of the attempts here.
        key = IdempotencyKey(f"{self._key}/{name}")
        return key.with_(unordered_form=self._unordered_form, is_first=self._has_own_key)

    async def _put_once(
        self, rows: list[Row], key: IdempotencyKey | None, last: int, *, may_split: bool
    ) -> list[tuple[Row, Rejected | None]] | None:
        """Retry a call until it fails only for bad rows. Return the rows of their owners, each with its own fault.

        None: see `_put`. `last`: the number of the last row that may be written by then.
        """
        now = asyncio.get_running_loop().time
        backoff, deadline = Backoff(_FIRST_PAUSE_S, _MAX_PAUSE_S), now() + RETRY_S
        failed, in_doubt = len(rows), set[int]()
        while True:
            try:
                await self._table._put_converted([_new_put(row[:NUMBER]) for row in rows], self._unit, key)
                return []
            except WriteManyError as error:
                results, bad = error.results, error.bad_items
            except TimeTierError as error:
                if may_split and is_refused_by_proxy(error):
                    return None
                results, bad = [error] * len(rows), {}
            may_split = False
            # The rows of a timeline share their outcome, so those that are left keep their order.
            left = {at: result for at, result in enumerate(results) if isinstance(result, TimeTierError)}
            if len(left) < failed:
                backoff.reset()
                deadline, failed = now() + RETRY_S, len(left)
            in_doubt.update(rows[at][NUMBER] for at, error in left.items() if isinstance(error, OutcomeUnknown))
            spoiled = {rows[at][0] for at in bad if rows[at][NUMBER] not in in_doubt}  # else it may yet be written
            errors = [error for at, error in left.items() if rows[at][0] not in spoiled]
            if not errors:
                return [(rows[at], bad.get(at)) for at in left]
            problem = next((error for error in errors if not isinstance(error, self._retried)), errors[0])
            if not isinstance(problem, self._retried) or now() >= deadline:
                span = f"rows {self._leading_rows} to {last}, of which some may be written"
                raise self._with_position(span, after_doubt(problem) if in_doubt else problem)
            rows = [rows[at] for at in left] if key is None else rows
            await _pause(backoff, problem)

    def _batch_numbers_of(self, rows: list[Row]) -> dict[bytes, int]:
        try:
            return self._batch_numbers.take({row[0] for row in rows})
        except Unavailable as error:
            raise self._with_position(f"row {self._leading_rows}", error) from None

    def _result(self) -> int:
        self._reader.close()
        for row, error, record in self._reader.incomplete(self._unit) if self._failure is None else ():
            if self._rejects is None:
                self._fail(row, error)
            else:
                self._set_aside(row, error, record)
        if self._failure is None:
            return self._written
        if not self._batch:  # else it is less than the batch that all attempts have agreed on
            self._leading_rows = self._failed_row
        if isinstance(self._failure, Rejected):
            raise self._with_position(f"row {self._failed_row}", self._failure, row=self._failed_row)
        self._failure.add_note(f"The first {self._leading_rows} rows were written.")
        raise self._failure

    @property
    def _sorted_rows(self) -> range:
        """Counted as `_sent` is."""
        return range(0) if self._sort is None else self._sort.sorted_rows

    def _with_position(self, rows: str, error: TimeTierError, row: int | None = None) -> TimeTierError:
        done = "written" if self._rejects is None else "written or set aside"
        message = f"{rows}: {error.message}. The first {self._leading_rows} rows were {done}"
        return type(error)(message, **error.fields | {"written": self._leading_rows, "row": row, "index": None})


def checked_rejects(rejects: OnRejected | None) -> OnRejected | None:
    """Return the argument. Raises InvalidRequest."""
    if rejects is not None and (not callable(rejects) or inspect.iscoroutinefunction(rejects)):
        raise InvalidRequest(f"rejects={rejects!r}: pass a plain function that takes an error, such as a list's append")
    return rejects


async def _pause(backoff: Backoff, error: TimeTierError) -> None:
    """Wait before a retry."""
    await asyncio.sleep(min(_MAX_PAUSE_S, max(backoff.next_s(), getattr(error, "retry_after_s", None) or 0.0)))


def _json_bytes(row: Row) -> int:
    """Return the most that a row adds to a body: an escape has six bytes, and base64 has four for three."""
    return _HTTP_ROW_BYTES + 6 * len(row[0]) + (len(row[3]) + len(row[2])) * 4 // 3
