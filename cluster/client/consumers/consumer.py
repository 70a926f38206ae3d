"""What `Table.consume` returns, and the work that it hands out. All of it runs in a `Worker`, on the store's loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import cached_property, partial
from hashlib import sha256
from numbers import Real
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

import msgspec

from ...errors import InvalidRequest, OutcomeUnknown
from ...timelines.packed_items import V
from ..catalog.table_changes import as_text
from ..changes import Change, checked_timeout
from ..group_calls import LEAST_TAKEOVER_S, MOST_AT_ONCE, MOST_TAKEOVER_S, checked_group
from ..keyed_writes import OnceKey
from .worker import Delivery, Options, Worker

T = TypeVar("T")

Decode = Callable[[Any, Any], Any]
"""See `Codec.decode`."""


def checked_options(group: str, start: Any, concurrency: int, takeover_s: float, timeout_s: float | None) -> Options:
    """Return the arguments of `consume`. Raises InvalidRequest."""
    if start not in ("all", "now"):
        raise InvalidRequest(f"start={start!r}: pass 'all' or 'now'")
    if type(concurrency) is not int or not 1 <= concurrency <= MOST_AT_ONCE:
        raise InvalidRequest(f"concurrency={concurrency!r}: pass 1 to {MOST_AT_ONCE}")
    if not isinstance(takeover_s, Real) or not LEAST_TAKEOVER_S <= takeover_s <= MOST_TAKEOVER_S:
        raise InvalidRequest(f"takeover_s={takeover_s!r}: pass {LEAST_TAKEOVER_S} to {MOST_TAKEOVER_S:g} seconds")
    return Options(checked_group(group), start, concurrency, float(takeover_s), checked_timeout(timeout_s))


class BaseWork(Generic[V]):
    """What `Work` and `AsyncWork` share."""

    def __init__(self, worker: Worker, delivery: Delivery, decode: Decode | None) -> None:
        self._worker = worker
        self._delivery = delivery
        self._decode = decode
        self._ended_by = ""

    @property
    def owner(self) -> str | bytes:
        """The owner whose timeline has changed: a `str` if it is UTF-8."""
        return as_text(self._delivery.batch.owner)

    @cached_property
    def changes(self) -> list[Change[V]]:
        """Its next changes, in the order of their versions: up to about 1,000, or 8 MiB, and only whole versions.

        None is of the kind "restart". A value that does not decode raises `BadValue` here.
        """
        owner, decode = self.owner, self._decode
        changes: list[Change[Any]] = [Change(owner, *change[1:]) for change in self._delivery.batch.changes]
        return changes if decode is None else [decode(owner, one) if one.kind == "put" else one for one in changes]

    @property
    def missed_deletions(self) -> bool:
        """Whether the timeline's log no longer reaches back to the group's position.

        Then `changes` has the items that were written since and still exist, maybe none. Any earlier item may have been
        deleted meanwhile: if you keep a copy, compare it with the timeline.
        """
        return self._delivery.batch.missed_deletions

    @property
    def failures(self) -> int:
        """How often in a row the owner's work has failed before."""
        return self._delivery.failures

    def key(self, change: Change[Any], part: str = "") -> OnceKey:
        """Return an `idempotency_key` for the effect of a `change`: the same one whenever the group hands it out.

        `part`: tells apart several writes to one timeline for the same change. After a reset all keys are new.
        """
        place = change.version, change.kind, change.timestamp, change.id, change.end
        meant = (
            self._worker.table,
            self._worker.options.group,
            self._delivery.generation,
            self._delivery.batch.owner,
            place,
        )
        return OnceKey(sha256(msgspec.msgpack.encode((meant, part))).hexdigest())

    def retry(self) -> None:
        """Give the work up. It comes again after a pause, which doubles from half a second to five minutes.

        Raises InvalidRequest if `done` or `retry` was called before.
        """
        self._end("retry")
        self._send(is_done=False)

    def _end(self, call: str) -> None:
        if self._ended_by:
            raise InvalidRequest(f"{call}() after {self._ended_by}(): the work of owner {self.owner!r} has ended")
        self._ended_by = call

    def _send(self, *, is_done: bool) -> None:
        if asyncio._get_running_loop() is self._worker.loop:
            self._worker.end(self._delivery, is_done=is_done)
        else:
            self._send_later(is_done=is_done)

    def _send_later(self, *, is_done: bool) -> None:
        with suppress(RuntimeError):  # the loop has ended, and the work comes again
            self._worker.loop.call_soon_threadsafe(partial(self._worker.end, self._delivery, is_done=is_done))

    async def _save(self) -> None:
        self._worker.end(self._delivery, is_done=True)
        await self._worker.flush()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {len(self._delivery.batch.changes)} changes of {self.owner!r}>"

    def __del__(self) -> None:
        if not self._ended_by:  # as when its task has raised an exception
            self._send_later(is_done=False)


class AsyncWork(BaseWork[V]):
    """The next changes of one owner, from an `AsyncConsumer`. That owner's further changes wait until it has ended."""

    async def done(self, *, wait: bool = True) -> None:
        """Record that these changes are done. Once it has returned, the group never goes back before them.

        It waits through outages. `wait`: with False it returns at once, and shares a write with other work some
        milliseconds later; if the process dies before that, the work comes again. Raises InvalidRequest if `done` or
        `retry` was called before, or if the group is gone.
        """
        self._end("done")
        if wait:
            await _on_loop_of(self._worker, self._save())
        else:
            self._send(is_done=True)


class AsyncConsumer(Generic[V]):
    """An asynchronous iterator over the work of one worker, from `AsyncTable.consume`. Any event loop may use it.

    `create`: returns the worker, which has not begun. `decode`: for the values of a typed table.
    """

    def __init__(self, create: Callable[[], Awaitable[Worker]], decode: Decode | None = None) -> None:
        self.decode = decode
        self._create = create
        self._worker: Worker | None = None
        self._is_closed = False
        self._beginning = asyncio.Lock()

    async def begin(self) -> Worker:
        """Join the group; does nothing if that is done."""
        async with self._beginning:
            if self._worker is None:
                worker = await self._create()
                await _on_loop_of(worker, worker.begin())
                self._worker = worker
                if self._is_closed:
                    await self.aclose()
        return self._worker

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncWork[V]:
        if not self._is_closed:
            worker = self._worker or await self.begin()

            def work_of(delivery: Delivery) -> AsyncWork[V]:
                return AsyncWork(worker, delivery, self.decode)

            if work := await _on_loop_of(worker, _take(worker, work_of)):
                return work
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Leave the group. A step that waits raises StopAsyncIteration."""
        self._is_closed = True
        if self._worker is not None and not self._worker.is_closed:
            await _on_loop_of(self._worker, self._worker.close())

    async def __aenter__(self) -> Self:
        await self.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()

    def __del__(self) -> None:
        # A loop that was left by `break` or by an exception does not close its iterator.
        if (worker := self._worker) is not None and not worker.is_closed:
            with suppress(RuntimeError):  # the loop has ended
                worker.loop.call_soon_threadsafe(worker.close_soon)


class Work(BaseWork[V]):
    """The next changes of one owner, from a `Consumer`. That owner's further changes wait until it has ended."""

    def __init__(self, worker: Worker, delivery: Delivery, decode: Decode | None, run: Callable[..., Any]) -> None:
        super().__init__(worker, delivery, decode)
        self._run = run

    def done(self, *, wait: bool = True) -> None:
        self._end("done")
        if wait:
            self._run(self._save())
        else:
            self._send(is_done=True)

    done.__doc__ = AsyncWork.done.__doc__


class Consumer(Generic[V]):
    """An iterator over the work of one worker, from `Table.consume`. It ends when it or its store closes."""

    def __init__(self, consumer: AsyncConsumer[V], run: Callable[..., Any]) -> None:
        """Joins the group. `run`: see `Store.run`."""
        self._consumer = consumer
        self._run = run
        self._worker: Worker = run(consumer.begin())

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Work[V]:
        worker, decode, run = self._worker, self._consumer.decode, self._run
        work: Work[V] | None = None
        try:
            work = (
                None if worker.is_closed else run(_take(worker, lambda delivery: Work(worker, delivery, decode, run)))
            )
        except (InvalidRequest, OutcomeUnknown):
            if not worker.is_closed:
                raise
        if work is None:
            raise StopIteration
        return work

    def close(self) -> None:
        """Leave the group, even while another thread waits for work. Under asyncio: `await aclose()`.

        Work that has not ended counts as failed. The other workers get this one's partitions at once.
        """
        if not self._worker.is_closed:
            self._run(self._consumer.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


async def _take(worker: Worker, make: Callable[[Delivery], T]) -> T | None:
    """Return the next work. It is made on the worker's loop, so that it is given up if its caller has gone."""
    delivery = await worker.take()
    return None if delivery is None else make(delivery)


def _on_loop_of(worker: Worker, call: Coroutine[Any, Any, T]) -> Awaitable[T]:
    if asyncio.get_running_loop() is worker.loop:
        return call
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, worker.loop))
