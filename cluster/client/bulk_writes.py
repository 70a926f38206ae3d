"""`Table.write`: any number of rows, in calls of `put_many`. One call at a time, so that the later row wins.

Rows are sorted by owner (`owner_sort.py`) if their source is known to end. A stream may be endless, or wait for a long
time, so it is read no further than a batch ahead. With a key the batches must be the same in every attempt, wherever
its source fails and whatever its release, so they keep the order of the source.
"""

from __future__ import annotations

import asyncio
from bisect import bisect
from collections.abc import AsyncIterable, Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import closing, suppress
from itertools import accumulate
from typing import Any
from uuid import UUID, uuid4

from ..errors import InvalidRequest, OutcomeUnknown, Rejected, TimeTierError, Unavailable, WriteManyError
from ..keys import check_id, owner_bytes
from ..support.backoff import Backoff
from ..transport.keyed_writes import IdempotencyKey, OnceKey, after_doubt
from ..transport.table_unit import TableUnit
from .idempotency.owner_turns import OwnerTurns
from .owner_sort import NoTemporarySpace, OwnerSort
from .row_sources import RowReader, has_known_end, parts_of
from .types import Put

BATCH_ROWS = 2_000  # an event loop handles as many in some milliseconds
BATCH_BYTES = 4 << 20  # of values
RETRY_S = 60.0  # how long a batch is retried without any success
_FIRST_PAUSE_S, _MAX_PAUSE_S = 0.05, 2.0
# Keys are made from the rows of a request. So a repetition must cut them alike, whatever its proxy or its release.
_HTTP_BODY_BYTES = 1_000_000  # nginx takes 1 MiB by default
_HTTP_ROW_BYTES = 100  # JSON of a row, apart from its owner, id and value


def is_refused_by_proxy(error: TimeTierError) -> bool:
    """Return whether a request was too large for a proxy, so that no gateway has got it."""
    return "by_proxy" in error.fields


class BulkWrite:
    """One call of `write` to an `AsyncTable`, whose file imports this one.

    `ordered`: never repeat a write whose outcome is unknown. It might yet be applied, on top of a later row. With an
    idempotency `key` that can't happen: each batch has a key of its own, and is repeated as a whole. The attempts
    of a call with the caller's key agree on the size of each batch (`batch_sizes.py`), and are compared for each owner
    (`owner_turns.py`). `sort`: see `AsyncTable.write`.
    """

    _unit: TableUnit  # at the start of the call: rows are converted long before they are sent

    def __init__(
        self, table: Any, key: str | UUID | None = None, *, ordered: bool = True, sort: bool | None = None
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
        encoding = None if table.codec is None else table.codec.encoding
        self._reader = RowReader(encoding, keeps_dates=key is not None)
        self._is_repeatable = key is not None
        self._unordered_form = None if encoding is None or key is None else encoding.unordered_form
        is_http = table.store.keys_every_write
        self._has_own_key = is_http and key is None
        self._key = IdempotencyKey.of(uuid4() if self._has_own_key else key)
        self._turns = OwnerTurns()
        self._body_bytes = _HTTP_BODY_BYTES if is_http else None
        self._retried = (Unavailable,) if ordered and self._key is None else (Unavailable, OutcomeUnknown)
        self._batch: list[Put] = []
        self._batch_bytes = self._written = 0
        self._has_ended = False
        self._failure: Exception | None = None  # of the data: it is raised once the rows before it are written

    def blocking(self, data: Any, run: Callable[[Coroutine[Any, Any, None]], None]) -> int:
        """Read the data in the caller's thread, to which it may be bound, and `run` each write."""
        self._unit = self._table._unit
        with closing(self._turns):
            with closing(self._in_order_of_writing(data)) as items:
                while self._fill(items):
                    run(self._flush())
            run(self._flush())
        return self._result()

    async def on_loop(self, data: Any) -> int:
        """Read the data in threads, except for the steps of an asynchronous iterable and its single rows."""
        with closing(self._turns):
            return await self._on_loop(data)

    async def _on_loop(self, data: Any) -> int:
        self._unit = self._table._unit
        if not isinstance(data, AsyncIterable):
            items = self._in_order_of_writing(data)
            try:
                await self._write_from_thread(items)
            finally:
                self._has_ended = True
                with suppress(ValueError):  # after a cancellation its thread may still be reading
                    items.close()
        elif self._may_sort:
            raise InvalidRequest("an asynchronous iterable can't be sorted: leave out sort=True, or pass its frames")
        else:
            parts = aiter(data)
            while self._failure is None:
                try:
                    part = await anext(parts)
                except StopAsyncIteration:
                    break
                except Exception as error:
                    self._failure = error
                    break
                if not isinstance(part, tuple | list | dict):
                    await self._write_from_thread(self._items([part]))
                elif self._fill(self._items([part])):
                    await self._flush()
        await self._flush()
        return self._result()

    async def _write_from_thread(self, items: Iterable[Put]) -> None:
        while await asyncio.to_thread(self._fill, items):
            await self._flush()

    def _in_order_of_writing(self, data: Any) -> Generator[Put, None, None]:
        if not (has_known_end(data) if self._may_sort is None else self._may_sort):
            yield from self._items(data)
            return
        self._sort = OwnerSort(self._until_cancelled(self._items(data)))
        try:
            with closing(self._sort.rows()) as rows:
                yield from (Put(*row) for row in rows)
        except NoTemporarySpace as failure:
            raise self._with_position(f"rows from {self._leading_rows} on", failure.error) from None

    def _until_cancelled(self, items: Iterator[Put]) -> Iterator[Put]:
        """End the thread of a cancelled call, which would else sort all of the source."""
        for item in items:
            if self._has_ended:
                raise asyncio.CancelledError
            yield item

    def _items(self, data: Any) -> Iterator[Put]:
        try:
            for part in parts_of(data):
                yield from self._reader.items_of(part, self._unit)
        except Exception as error:
            self._failure = error

    def _fill(self, items: Iterable[Put]) -> bool:
        """Add items to the batch. Returns whether it is full."""
        for item in items:
            self._batch.append(item)
            self._batch_bytes += len(item.value)
            if len(self._batch) >= BATCH_ROWS or self._batch_bytes >= BATCH_BYTES:
                return True
        return False

    async def _flush(self) -> None:
        while self._batch:
            rows = await self._agreed(self._next_rows())
            if not rows:
                break
            if await self._put(rows):
                self._written += len(rows)
                self._batch = self._batch[len(rows) :]
            else:
                self._body_bytes = sum(map(_json_bytes, rows)) // 2
        self._batch_bytes = 0

    def _next_rows(self) -> list[Put]:
        """Return the first rows of the batch that fit into a request, and at least one."""
        if self._body_bytes is None:
            return self._batch
        return self._batch[: bisect(list(accumulate(map(_json_bytes, self._batch))), self._body_bytes) or 1]

    async def _agreed(self, rows: list[Put]) -> list[Put]:
        """Return the first rows that all attempts write as one batch; none if the source has failed within it."""
        if not self._is_repeatable:
            return rows
        now = asyncio.get_running_loop().time
        backoff, deadline = Backoff(_FIRST_PAUSE_S, _MAX_PAUSE_S), now() + RETRY_S
        while True:
            try:
                size = await self._table._agree_on_batch(self._key, self._written, rows)
                break
            except TimeTierError as error:
                if not isinstance(error, self._retried) or now() >= deadline:
                    raise self._with_position(f"row {self._written}", error) from None
                await _pause(backoff, error)
        is_cut_short = self._failure is not None and len(rows) == len(self._batch)
        return [] if is_cut_short and size > len(rows) else rows[:size]

    async def _put(self, rows: list[Put]) -> bool:
        """Write rows. Return False if they are too many for a proxy, and no attempt can have passed it."""
        pending, now = rows, asyncio.get_running_loop().time
        may_split = self._has_own_key and len(rows) > 1
        backoff, deadline = Backoff(_FIRST_PAUSE_S, _MAX_PAUSE_S), now() + RETRY_S
        key, failed, is_in_doubt = None, len(pending), False
        if self._key is not None:
            key = IdempotencyKey(f"{self._key}/rows/{self._written}").with_(unordered_form=self._unordered_form)
            key.is_first = self._has_own_key  # no other call has it, and `is_in_doubt` speaks for the attempts here
            if self._is_repeatable:
                key.whole, key.turns = self._key, self._turns_of(rows)
        while pending:
            try:
                await self._table._put_converted(pending, self._unit, key)
                break
            except TimeTierError as error:
                if may_split and is_refused_by_proxy(error):
                    return False
                may_split = False
                results = error.results if isinstance(error, WriteManyError) else [error] * len(pending)
            # The rows of a timeline share their outcome, so those that are left keep their order.
            left = [item for item, result in zip(pending, results, strict=True) if isinstance(result, TimeTierError)]
            if len(left) < failed:
                backoff.reset()
                deadline, failed = now() + RETRY_S, len(left)
            errors = [result for result in results if isinstance(result, TimeTierError)]
            problem = next((error for error in errors if not isinstance(error, self._retried)), errors[0])
            is_in_doubt |= any(isinstance(error, OutcomeUnknown) for error in errors)
            if not isinstance(problem, self._retried) or now() >= deadline:
                last = self._written + len(rows) - 1
                last = self._sorted_rows[-1] if last in self._sorted_rows else last
                span = f"rows {self._leading_rows} to {last}, of which some may be written"
                raise self._with_position(span, after_doubt(problem) if is_in_doubt else problem)
            pending = left if key is None else pending
            await _pause(backoff, problem)
        return True

    def _turns_of(self, rows: list[Put]) -> dict[bytes, int]:
        try:
            return self._turns.take({owner_bytes(row.owner) for row in rows})
        except Unavailable as error:
            raise self._with_position(f"row {self._written}", error) from None

    def _result(self) -> int:
        incomplete = self._reader.end()
        self._failure = self._failure or incomplete
        if isinstance(self._failure, Rejected):
            raise self._with_position(f"row {self._written + len(self._batch)}", self._failure)
        if self._failure is not None:
            self._failure.add_note(f"The first {self._written} rows were written.")
            raise self._failure
        return self._written

    @property
    def _sorted_rows(self) -> range:
        return range(0) if self._sort is None else self._sort.sorted_rows

    @property
    def _leading_rows(self) -> int:
        """The number of rows at the start of the source that are all written."""
        return self._sorted_rows.start if self._written in self._sorted_rows else self._written

    def _with_position(self, rows: str, error: TimeTierError) -> TimeTierError:
        message = f"{rows}: {error.message}. The first {self._leading_rows} rows were written"
        return type(error)(message, **error.fields | {"written": self._leading_rows})


async def _pause(backoff: Backoff, error: TimeTierError) -> None:
    """Wait before a retry."""
    await asyncio.sleep(min(_MAX_PAUSE_S, max(backoff.next_s(), getattr(error, "retry_after_s", None) or 0.0)))


def _json_bytes(row: Put) -> int:
    """Return the most that a row adds to a body: an escape has six bytes, and base64 has four for three."""
    return _HTTP_ROW_BYTES + 6 * len(owner_bytes(row.owner)) + (len(check_id(row.id)) + len(row.value)) * 4 // 3
