"""`Table.write`: any number of rows, in calls of `put_many`. One call at a time, so that the later row wins."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Coroutine, Iterable, Iterator
from typing import Any
from uuid import UUID, uuid4

from ..errors import OutcomeUnknown, Rejected, TimeTierError, Unavailable, WriteManyError
from .keyed_writes import IdempotencyKey
from .row_sources import RowReader, parts_of
from .types import Put

BATCH_ROWS = 2_000  # an event loop handles as many in some milliseconds
BATCH_BYTES = 4 << 20  # of values
RETRY_S = 60.0  # how long a batch is retried without any success
_MAX_PAUSE_S = 2.0


class BulkWrite:
    """One call of `write` to an `AsyncTable`, whose file imports this one.

    `ordered`: never repeat a write whose outcome is unknown. It might yet be applied, on top of a later row. With an
    idempotency `key` that can't happen: each batch has a key of its own, and is repeated as a whole.
    """

    def __init__(self, table: Any, key: str | UUID | None = None, *, ordered: bool = True) -> None:
        self._table = getattr(table, "plain", table)
        self._reader = RowReader(None if self._table is table else table)
        store = getattr(self._table, "store", None)  # an unpickled table has none, and connects through Ray
        self._key = IdempotencyKey.of(uuid4() if key is None and store is not None and store.keys_every_write else key)
        self._retried = (Unavailable,) if ordered and self._key is None else (Unavailable, OutcomeUnknown)
        self._batch: list[Put] = []
        self._batch_bytes = self._written = 0
        self._failure: Exception | None = None  # of the data: it is raised once the rows before it are written

    def blocking(self, data: Any, run: Callable[[Coroutine[Any, Any, None]], None]) -> int:
        """Read the data in the caller's thread, to which it may be bound, and `run` each write."""
        items = self._items(data)
        while self._fill(items):
            run(self._flush())
        run(self._flush())
        return self._result()

    async def on_loop(self, data: Any) -> int:
        """Read the data in threads, except for the steps of an asynchronous iterable and its single rows."""
        if not isinstance(data, AsyncIterable):
            await self._write_from_thread(self._items(data))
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

    def _items(self, data: Any) -> Iterator[Put]:
        per_second = self._table.policy.per_second
        try:
            for part in parts_of(data):
                yield from self._reader.items_of(part, per_second)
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
        pending, now = self._batch, asyncio.get_running_loop().time
        pause_s, deadline = 0.05, now() + RETRY_S
        key, failed = None if self._key is None else f"{self._key}/rows/{self._written}", len(pending)
        while pending:
            try:
                await self._table.put_many(pending, idempotency_key=key)
                break
            except TimeTierError as error:
                results = error.results if isinstance(error, WriteManyError) else [error] * len(pending)
            # The rows of a timeline share their outcome, so those that are left keep their order.
            left = [item for item, result in zip(pending, results, strict=True) if isinstance(result, TimeTierError)]
            if len(left) < failed:
                pause_s, deadline, failed = 0.05, now() + RETRY_S, len(left)
            errors = [result for result in results if isinstance(result, TimeTierError)]
            problem = next((error for error in errors if not isinstance(error, self._retried)), errors[0])
            if not isinstance(problem, self._retried) or now() >= deadline:
                rows = f"rows {self._written} to {self._written + len(self._batch) - 1}, of which some may be written"
                raise self._with_position(rows, problem)
            await asyncio.sleep(min(_MAX_PAUSE_S, max(pause_s, getattr(problem, "retry_after_s", None) or 0.0)))
            pending, pause_s = left if key is None else pending, min(_MAX_PAUSE_S, 2 * pause_s)
        self._written += len(self._batch)
        self._batch, self._batch_bytes = [], 0

    def _result(self) -> int:
        if isinstance(self._failure, Rejected):
            raise self._with_position(f"row {self._written}", self._failure)
        if self._failure is not None:
            self._failure.add_note(f"The first {self._written} rows were written.")
            raise self._failure
        return self._written

    def _with_position(self, rows: str, error: TimeTierError) -> TimeTierError:
        message = f"{rows}: {error.message}. The first {self._written} rows were written"
        return type(error)(message, **error.fields | {"written": self._written})
