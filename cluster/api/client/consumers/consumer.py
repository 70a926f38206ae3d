"""What `Table.consume` returns, and the work that it hands out. All of it runs in a `Worker`, on the store's loop.

A signal handler may raise, or make a call of its own, between any two steps of a blocking call. So these take no lock,
tell the worker before they note that they have, and tell it again if they are interrupted: twice does no harm.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from itertools import chain
from numbers import Real
from operator import attrgetter
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from ....access.consumers.group_calls import LEAST_TAKEOVER_S, MOST_AT_ONCE, MOST_TAKEOVER_S, checked_group
from ....access.consumers.state import Delivery, Options, Outcome
from ....access.consumers.sweeps import Sweep
from ....access.consumers.work_keys import work_key
from ....access.requests.changes import Change
from ....access.requests.item_refusals import text_if_utf8
from ....access.requests.keyed_writes import OnceKey
from ....access.requests.work_attempts import Written
from ....base.support.public_names import public
from ....errors import InvalidRequest, OutcomeUnknown
from ....model.timelines.packed_items import V
from ..changes import checked_timeout
from .tracked_changes import TrackedChanges
from .worker import Worker

T = TypeVar("T")

_place_of = attrgetter("version", "kind", "timestamp", "id", "end")

Decode = Callable[[Any, Any], Any]
"""See `Codec.decode`."""


def checked_options(
    group: str,
    start: Any,
    concurrency: int,
    takeover_s: float,
    timeout_s: float | None,
    max_changes: int | None,
    drain: bool,
) -> Options:
    """Return the arguments of `consume`. Raises InvalidRequest."""
    if start not in ("all", "now"):
        raise InvalidRequest(f"start={start!r}: pass 'all' or 'now'")
    if type(concurrency) is not int or not 1 <= concurrency <= MOST_AT_ONCE:
        raise InvalidRequest(f"concurrency={concurrency!r}: pass 1 to {MOST_AT_ONCE}")
    if not isinstance(takeover_s, Real) or not LEAST_TAKEOVER_S <= takeover_s <= MOST_TAKEOVER_S:
        raise InvalidRequest(f"takeover_s={takeover_s!r}: pass {LEAST_TAKEOVER_S} to {MOST_TAKEOVER_S:g} seconds")
    if max_changes is not None and (type(max_changes) is not int or max_changes < 1):
        raise InvalidRequest(f"max_changes={max_changes!r}: pass 1 or more, or None")
    if type(drain) is not bool:
        raise InvalidRequest(f"drain={drain!r}: pass True or False")
    timeout_s = checked_timeout(timeout_s)
    return Options(checked_group(group), start, concurrency, float(takeover_s), timeout_s, max_changes, drain)


class BaseWork(Generic[V]):
    """What `Work` and `AsyncWork` share."""

    def __init__(self, worker: Worker, turn: Delivery, decode: Decode | None) -> None:
        self._worker = worker
        self._delivery = turn
        self._decode = decode
        self._failures = turn.owner.failures
        self._reached = turn.start  # the index in the batch up to which it is done
        self._ended_by = ""
        self._written: dict[str, Written] = {}  # by key
        self._changes: TrackedChanges[Change[V]] | None = None  # a fork can leave the lock of `cached_property` held
        # Not `__del__`, which would run for ended work too: Python swallows a Ctrl-C that comes within a finalizer.
        turn.on_drop = weakref.ref(self, lambda _: _soon(worker, worker.report, turn, Outcome.FAILED))

    @property
    def owner(self) -> str | bytes:
        """The owner whose timeline has changed: a `str` if it is UTF-8."""
        return text_if_utf8(self._delivery.batch.owner)

    @property
    def changes(self) -> list[Change[V]]:
        """Its next changes, in the order of their versions: up to about 1,000, or 8 MiB, or `max_changes`.

        Only `max_changes` and `done(through=...)` divide a version. None is of the kind "restart". A value that does
        not decode raises `BadValue` here, unless the table has `bad_values="return"`.
        """
        if self._changes is None:
            self._changes = TrackedChanges(self._decoded())
        return self._changes

    def _decoded(self) -> list[Change[V]]:
        owner, decode, delivery = self.owner, self._decode, self._delivery
        changes: list[Change[Any]] = delivery.batch.changes[delivery.start : delivery.end]
        if changes and type(changes[0].owner) is not type(owner):
            changes = [Change(owner, *change[1:]) for change in changes]
        return (
            changes
            if decode is None
            else [decode(owner, change) if change.kind == "put" else change for change in changes]
        )

    @property
    def missed_deletions(self) -> bool:
        """Whether `changes` stand for deletions that are no longer kept. Apply them like any others.

        They are a "clear", or a "clear_range" for each gap between the items where something may have been deleted.
        """
        return self._delivery.batch.missed_deletions

    @property
    def failures(self) -> int:
        """How often in a row the owner's work has failed without getting further. A worker's death counts too."""
        return self._failures

    def key(self, change: Change[Any], part: str = "") -> OnceKey:
        """Return an `idempotency_key` for the effect of a `change`: the same one whenever the group hands it out.

        `part`: tells apart several writes to one timeline for the same change. Once one has succeeded under a key of
        this work, another one to that timeline raises `KeyReused`. If the work comes again, the first attempt wins. But
        if a batch then has further items after the same first ones, these are written; after other first ones they get
        `KeyReused`. After a reset all keys are new. The group's cluster remembers the key for as long as the change can
        come again.
        """
        batch, deleted_at = self._delivery.batch, 0
        if batch.missed_deletions and getattr(change, "kind", "") == "clear_range":
            sweep = Sweep.decode(batch.sweep)  # after an erasure it does not know which deletions have followed
            deleted_at = sweep.through if sweep.cleared else max((span.version for span in sweep.spans), default=0)
        key = work_key(
            self._worker.table,
            self._worker.options.group,
            self._delivery.behind.lease.generation,
            batch.owner,
            change,
            part,
            deleted_at,
        )
        key.written = self._written.setdefault(str(key), {})
        return key

    def retry(self) -> None:
        """Give the work up. It comes again after a pause, which doubles from half a second to five minutes.

        Raises InvalidRequest if the work has ended.
        """
        _require_own(self._worker)
        self._require_open("retry")
        self._report(Outcome.FAILED)

    def _require_open(self, call: str) -> None:
        if self._ended_by:
            raise InvalidRequest(f"{call}() after {self._ended_by}(): the work of owner {self.owner!r} has ended")

    def _done(self, through: Change[Any] | None) -> Outcome | int:
        """Return what `done` has to report. Raises InvalidRequest."""
        _require_own(self._worker)
        delivery = self._delivery
        if through is not None or not delivery.start < self._reached == delivery.end:  # done() may follow the last
            self._require_open("done")
        if through is not None:
            self._reached = max(self._reached, self._index_of(through) + 1)
            if self._reached < delivery.end:
                return self._reached
        return Outcome.DONE

    def _index_of(self, change: Change[Any]) -> int:
        delivery = self._delivery
        if isinstance(change, Change) and change.owner == self.owner:
            # A version can change one item twice, so the very object counts first.
            same = (at for at, candidate in enumerate(self._changes or (), delivery.start) if candidate is change)
            for index in chain(same, indexes := range(delivery.start, delivery.end)):
                if index in indexes and _place_of(delivery.batch.changes[index]) == _place_of(change):
                    return index
        raise InvalidRequest(f"through: pass one of the `changes` of this work of owner {self.owner!r}")

    def _outcome_of_block(self, error: BaseException | None) -> Outcome | None:
        """Return what the end of `with` has to report, if anything. Raises InvalidRequest."""
        if self._ended_by or _is_inherited(self._worker):
            return None
        if error is not None:
            return Outcome.FAILED
        if self._reached > self._delivery.start:
            return Outcome.RETURNED
        if self._changes is None or (stopped_at := self._changes.stopped_at) is None:
            return Outcome.DONE
        if stopped_at:  # the change at which the loop was left may not have been handled
            self._report(self._delivery.start + stopped_at)
            return Outcome.RETURNED
        self._report(Outcome.FAILED)
        raise InvalidRequest(  # a `break` must not lose the change, and a search would get it again for ever
            f"a loop over work.changes of owner {self.owner!r} has stopped at the first change, as by `break`, any(), "
            "next() or zip(), so `with work:` can't tell whether the work is finished. It comes again. Call "
            "work.done() in the block if it is finished, and else work.retry()"
        )

    def _report(self, outcome: Outcome | int) -> None:
        """Tell the worker an outcome, without waiting until it is saved."""
        try:
            self._send(outcome)
        except BaseException:
            self._send(outcome)
            raise
        self._note(outcome)

    def _send(self, outcome: Outcome | int) -> None:
        if asyncio._get_running_loop() is self._worker.loop:
            self._worker.report(self._delivery, outcome)
        else:
            _soon(self._worker, self._worker.report, self._delivery, outcome)
            if isinstance(outcome, Outcome):
                self._delivery.on_drop = None  # the work may be dropped before the loop's next iteration

    def _note(self, outcome: Outcome | int) -> None:
        if isinstance(outcome, Outcome):
            self._ended_by = "retry" if outcome is Outcome.FAILED else "done"

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self._delivery.end - self._delivery.start} changes of {self.owner!r}>"


@public
class AsyncWork(BaseWork[V]):
    """The next changes of one owner, from an `AsyncConsumer`. See `Work`; use `async with`."""

    async def done(self, *, through: Change[Any] | None = None, wait: bool = True) -> None:
        """Record that these changes are done. Once it has returned, the group never goes back before them.

        `through`: only those up to and including this one. Unless that is the last, the work continues: call it again,
        or end the work. `wait`: with False it returns at once, and shares a write with other work within about half a
        second; if the process dies before that, the work comes again.

        It waits through outages. Raises InvalidRequest if the work has ended, or if the group is gone.
        """
        outcome = self._done(through)
        if wait:
            self._note(outcome)
            await _on_loop_of(self._worker, self._worker.save([(self._delivery, outcome)]))
        else:
            self._report(outcome)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if (outcome := self._outcome_of_block(error)) is Outcome.DONE:
            await self.done()
        elif outcome is not None:
            self._report(outcome)


@public
class AsyncConsumer(Generic[V]):
    """An asynchronous iterator over the work of one worker, from `AsyncTable.consume`. Any event loop may use it.

    `create`: returns the worker, which has not begun. `decode`: for the values of a typed table.
    """

    def __init__(self, create: Callable[[], Awaitable[Worker]], decode: Decode | None = None) -> None:
        self.decode = decode
        self._create = create
        self._worker: Worker | None = None
        self._is_closed = self._is_stopped = False
        self._beginning = asyncio.Lock()

    async def begin(self) -> Worker:
        """Join the group; does nothing if that is done."""
        _require_own(self._worker)
        async with self._beginning:
            if self._worker is None:
                worker = await self._create()
                await _on_loop_of(worker, worker.begin())
                self._worker = worker
                worker.is_stopped |= self._is_stopped
                if self._is_closed:
                    await self.aclose()
        return self._worker

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncWork[V]:
        for work in await self._take(1):
            return work
        raise StopAsyncIteration

    async def take_many(self) -> list[AsyncWork[V]]:
        """Wait for work as a step does, and return all that is ready and fits `concurrency`. Empty at the end."""
        return await self._take(MOST_AT_ONCE)

    async def _take(self, most: int) -> list[AsyncWork[V]]:
        _require_own(self._worker)
        if self._is_closed:
            return []
        worker = self._worker or await self.begin()
        return await _on_loop_of(worker, _Step(worker).take(most, AsyncWork, self.decode))

    async def done_many(self, works: Iterable[BaseWork[V]]) -> None:
        """Do what `done()` does for each of these `works`, in shared writes.

        Raises InvalidRequest, and ends none, if one has ended or is of another consumer.
        """
        own = self._checked(works)
        for work in own:
            work._note(Outcome.DONE)
        if (worker := self._worker) is not None:
            await _on_loop_of(worker, worker.save([(work._delivery, Outcome.DONE) for work in own]))

    def _checked(self, works: Iterable[BaseWork[V]]) -> list[BaseWork[V]]:
        _require_own(self._worker)
        given = list(works) if isinstance(works, Iterable) else [None]
        own = [work for work in given if isinstance(work, BaseWork) and work._worker is self._worker]
        if len(set(own)) < len(given):
            raise InvalidRequest("works: pass a list of this consumer's work, each piece once")
        for work in own:
            work._require_open("done_many")
        return own

    def stop(self) -> None:
        """End the iteration, also a step that waits. Work that you have can still be done; close the consumer then.

        It returns at once, and is safe in any thread and in a signal handler. Under asyncio it is not awaited.
        """
        self._is_stopped = True
        if (worker := self._worker) is not None:
            worker.is_stopped = True
            _soon(worker, worker.tasks.notify)

    async def aclose(self) -> None:
        """Leave the group. A step that waits raises StopAsyncIteration."""
        self._is_closed = True
        if self._worker is not None and not (self._worker.is_closed or _is_inherited(self._worker)):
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
        self._close_soon()

    def _close_soon(self) -> None:
        self._is_closed = True
        if (worker := self._worker) is not None and not worker.is_closed:
            _soon(worker, worker.close_soon)


@public
class Work(BaseWork[V]):
    """The next changes of one owner, from a `Consumer`. That owner's further changes wait until it has ended.

    `with work:` ends it, unless you have: by `retry()` if an exception leaves the block, which propagates, and else
    by `done()`. After `done(through=...)` the end of the block adds nothing to that, and the rest comes again.

    If a loop over `changes` stops early, and no later one reaches their end, only the changes before the last one that
    it has fetched are done. If there are none, the work has failed, and the end of the block raises `InvalidRequest`.
    `any`, `next` and `zip` stop early too: call `done()` after them. To give up at any point, call `retry()`.
    """

    def __init__(self, worker: Worker, turn: Delivery, decode: Decode | None, run: Callable[..., Any]) -> None:
        super().__init__(worker, turn, decode)
        self._run = run

    def done(self, *, through: Change[Any] | None = None, wait: bool = True) -> None:
        outcome = self._done(through)
        if wait:
            _save(self._run, self._worker, [self], outcome)
        else:
            self._report(outcome)

    done.__doc__ = AsyncWork.done.__doc__

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if (outcome := self._outcome_of_block(error)) is Outcome.DONE:
                _save(self._run, self._worker, [self], outcome)
            elif outcome is not None:
                self._report(outcome)
        except BaseException:
            if (outcome := self._outcome_of_block(error)) is not None:
                self._report(outcome)
            raise


@public
class Consumer(Generic[V]):
    """An iterator over the work of one worker, from `Table.consume`. It ends when it or its store closes."""

    def __init__(self, consumer: AsyncConsumer[V], run: Callable[..., Any]) -> None:
        """Joins the group. `run`: see `Store.run`."""
        self._consumer = consumer
        self._run = run
        try:
            self._worker: Worker = run(consumer.begin())
        except BaseException:
            consumer._close_soon()
            raise

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Work[V]:
        step = _Step(self._worker)
        try:
            if works := self._take(step, 1):
                return works[0]
        except BaseException:
            _soon(self._worker, step.abandon)
            raise
        raise StopIteration

    def take_many(self) -> list[Work[V]]:
        step = _Step(self._worker)
        try:
            return self._take(step, MOST_AT_ONCE)
        except BaseException:
            _soon(self._worker, step.abandon)
            raise

    def _take(self, step: _Step, most: int) -> list[Work[V]]:
        worker, run = self._worker, self._run
        _require_own(worker)
        try:
            return [] if worker.is_closed else run(step.take(most, Work, self._consumer.decode, run))
        except (InvalidRequest, OutcomeUnknown):
            if not worker.is_closed:
                raise
            return []

    def done_many(self, works: Iterable[Work[V]]) -> None:
        _save(self._run, self._worker, self._consumer._checked(works), Outcome.DONE)

    def stop(self) -> None:
        self._consumer.stop()

    take_many.__doc__, done_many.__doc__ = AsyncConsumer.take_many.__doc__, AsyncConsumer.done_many.__doc__
    stop.__doc__ = AsyncConsumer.stop.__doc__

    def close(self) -> None:
        """Leave the group, even while another thread waits for work. Under asyncio: `await aclose()`.

        Work that has not ended counts as failed. The other workers get this one's partitions at once.
        """
        try:
            if not (self._worker.has_left or _is_inherited(self._worker)):
                self._run(self._worker.close())
        except BaseException as error:
            self._consumer._close_soon()
            if not (self._worker.is_closed and isinstance(error, InvalidRequest | OutcomeUnknown)):  # with its store
                raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class _Step:
    """One request for work. Its methods run on the worker's loop."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._works: list[Any] = []  # kept, or an interrupt would drop them, and they would count as failed
        self._is_abandoned = False

    async def take(self, most: int, kind: Callable[..., T], *arguments: object) -> list[T]:
        """Return the next work. It is made here, so that it is given up if it is dropped on its way to the caller."""
        self._works = [kind(self._worker, delivery, *arguments) for delivery in await self._worker.take(most)]
        if self._is_abandoned:
            self.abandon()
        return self._works

    def abandon(self) -> None:
        """Give back what the caller will never get. It has not failed, and a traceback may keep it for long."""
        self._is_abandoned = True
        for work in self._works:
            self._worker.report(work._delivery, Outcome.RETURNED)


def _save(run: Callable[..., Any], worker: Worker, works: list[BaseWork[Any]], outcome: Outcome | int) -> None:
    """Block until an outcome is saved. After an interrupt the saving continues, and the call can be repeated."""
    try:
        run(worker.save([(work._delivery, outcome) for work in works]))
    except BaseException:
        for work in works:
            work._send(outcome)
        raise
    for work in works:
        work._note(outcome)


def _is_inherited(worker: Worker) -> bool:
    """Return whether a fork has copied the worker. Its loop does not run here, and its sockets are the parent's."""
    return worker.pid != os.getpid()


def _require_own(worker: Worker | None) -> None:
    if worker is not None and _is_inherited(worker):
        raise InvalidRequest(
            f"this consumer belongs to process {worker.pid}, which opened it before a fork: "
            "call consume() again in this process"
        )


def _soon(worker: Worker, call: Callable[..., object], *arguments: object) -> None:
    try:
        if not _is_inherited(worker):
            worker.loop.call_soon_threadsafe(call, *arguments)
    except RuntimeError:
        if not worker.loop.is_closed():  # else the work comes again
            raise


def _on_loop_of(worker: Worker, call: Coroutine[Any, Any, T]) -> Awaitable[T]:
    if asyncio.get_running_loop() is worker.loop:
        return call
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, worker.loop))
