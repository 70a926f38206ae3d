"""One worker of a group, on its store's event loop: it keeps a lease, hands out work, and saves what is done.

All times are shares of `takeover_s`. A worker renews its lease six times in it, and another one that sees no renewal
for half of it takes its partitions. A worker whose application does not come back for more work gives its partitions to
those that wait, and keeps only the owners that it has in flight.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeVar

from ...errors import InvalidRequest, Rejected, TimeTierError, VersionConflict
from ...support.backoff import Backoff
from ...support.formatting import seconds
from ..change_waits import LONGEST_WAIT_S
from ..group_calls import MOST_AT_ONCE, Batch, Heartbeat, Lease, Progress, Renewal, Start, digest_of
from ..store_interface import TableStore
from .behind import OwnersBehind

T = TypeVar("T")

RENEWALS, SILENCE, BUSY = 1 / 6, 1 / 2, 1 / 15  # shares of `takeover_s`
MOST_UNSAVED = 2 * MOST_AT_ONCE
GATHER_S = 0.02  # for further positions, while nobody waits for a write
LEAVE_S = 5.0  # after this time a worker that closes is left to be taken for dead
_WARN_AFTER_S = 10.0  # of an outage

logger = logging.getLogger(__name__)


class Options(NamedTuple):
    """See `AsyncTable.consume`."""

    group: str
    start: Start
    concurrency: int
    takeover_s: float
    timeout_s: float | None


@dataclass(slots=True, eq=False)
class Delivery:
    """A batch that was handed out, after the owner has had `failures` in a row."""

    batch: Batch
    generation: str
    failures: int


@dataclass(slots=True)
class _Unsaved:
    """`progress` that waits for its write. `delivery`: the one that it ends, if any."""

    generation: str
    progress: Progress
    delivery: Delivery | None


class Worker:
    """See the module's docstring. It is the `Host` of its `OwnersBehind`."""

    def __init__(self, store: TableStore, table: str, options: Options) -> None:
        """Needs the store's event loop. Raises InvalidRequest."""
        self.store, self.table, self.options = store, table, options
        self.calls = store.group_calls(table, options.group)
        self.title = f"group {options.group!r} of table {table!r}"
        self.random = store.random
        self.loop = asyncio.get_running_loop()
        self.is_closed = False
        self._name = self.random.randbytes(8).hex()
        self._closing: asyncio.Task[None] | None = None
        self._error: Exception | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._waiters: list[tuple[Callable[[], object], asyncio.Future[None]]] = []
        self._is_notified = False
        # The lease
        self._lease = Lease("", is_ready=False)
        self._held: set[bytes] = set()
        self._behind = OwnersBehind(self, self._lease)
        self._valid_until = -math.inf  # no work is handed out after it, nor during a renewal
        self._is_due = False  # whether the lease is to be renewed at once
        self._seen: dict[Heartbeat, float] = {}  # when the last beats of others were first seen
        # The application
        self._in_flight: dict[bytes, Delivery] = {}  # until its end is saved
        self._open: dict[Delivery, None] = {}  # those that the application has not ended
        self._takers = 0
        self._taken_at = self.loop.time()
        self._said_busy = False
        self._busy_timer: asyncio.TimerHandle | None = None
        # Saving
        self._unsaved: list[_Unsaved] = []
        self._submitted = self._saved = self._awaited = 0  # counts of all that was ever to be saved
        self._saving: asyncio.Task[None] | None = None

    # ------------------------------------------------------------ for the application

    async def begin(self) -> None:
        """Join the group, and create it if need be. Raises the errors of the store."""
        while not self._lease.is_ready:
            await self._renew()
        self.store.workers[self] = None
        self.spawn(self._keep_lease())
        self.spawn(self._listen())
        self._note_taken()

    async def take(self) -> Delivery | None:
        """Return the next work, None once closed. Raises TimeoutError, and the error that has ended the worker."""
        await asyncio.sleep(0)  # an application that never waits must not keep the lease from being renewed
        if self.options.concurrency == 1:
            for delivery in list(self._open):
                self.end(delivery, is_done=False)
        self._takers += 1
        try:
            if self._said_busy:
                self._hurry()
            while not (self.is_closed or self._can_hand_out()):
                async with asyncio.timeout(self.options.timeout_s):
                    await self.until(lambda: self.is_closed or self._can_hand_out())
        except TimeoutError:
            raise TimeoutError(f"no work within {seconds(self.options.timeout_s or 0)}; it can go on") from None
        finally:
            self._takers -= 1
            self._note_taken()
        if self.is_closed:
            return None
        batch, failures = self._behind.take()
        self._in_flight[batch.owner] = delivery = Delivery(batch, self._lease.generation, failures)
        self._open[delivery] = None
        return delivery

    def _can_hand_out(self) -> bool:
        has_room = len(self._open) < self.options.concurrency and len(self._unsaved) < MOST_UNSAVED
        return self._error is None and has_room and self._behind.has_ready and self.loop.time() < self._valid_until

    def end(self, delivery: Delivery, *, is_done: bool) -> None:
        """Begin to save that work is done, or has failed. Work that was given up can still be done."""
        batch, is_open = delivery.batch, delivery in self._open
        self._open.pop(delivery, None)
        if is_done:
            self._submit(delivery.generation, Progress(batch.owner, done=batch.version), delivery if is_open else None)
        elif is_open:
            progress = Progress(batch.owner, wanted=batch.version, failures=delivery.failures + 1)
            self._submit(delivery.generation, progress, delivery)
        if self._said_busy and self._takers:
            self._hurry()
        self.notify()

    async def flush(self) -> None:
        """Wait until all work that has ended is saved. Raises the error that has ended the worker."""
        self._awaited = goal = self._submitted
        self.notify()
        await self.until(lambda: self._saved >= goal)

    async def close(self) -> None:
        """Give up the open work, save the rest, and leave the group. If that fails, the others take over in time."""
        await asyncio.shield(self.close_soon())

    def close_soon(self) -> asyncio.Task[None]:
        """Begin `close`, unless that has happened."""
        self.is_closed = True
        self._closing = self._closing or self.loop.create_task(self._leave())
        return self._closing

    async def _leave(self) -> None:
        for delivery in list(self._open):
            self.end(delivery, is_done=False)
        await self._stop_tasks()
        with suppress(Exception):
            async with asyncio.timeout(LEAVE_S):
                if self._error is None:
                    await self._renew()
        self.store.workers.pop(self, None)

    async def _stop_tasks(self) -> None:
        self._behind.close()
        if self._busy_timer is not None:
            self._busy_timer.cancel()
        self.notify()
        tasks = [task for task in self._tasks if task is not self._saving]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # ------------------------------------------------------------ the lease

    async def _keep_lease(self) -> None:
        while True:
            shortest_s = min([self.options.takeover_s, *(other.takeover_s for other in self._lease.others)])
            with suppress(TimeoutError):
                async with asyncio.timeout(shortest_s * RENEWALS):
                    await self.until(lambda: self._is_due)
            await self.retry(self._renew)
            self._is_due |= not self._lease.is_ready

    async def _renew(self) -> None:
        """Store a checkpoint, and adopt the partitions that the membership has for this worker now."""
        self._valid_until, self._is_due = -math.inf, False
        lease, options, (notes, cursor) = self._lease, self.options, self._behind.checkpoint()
        for note in notes:
            self._submit(lease.generation, note, None)
        await self.flush()
        began, seen, self._seen = self.loop.time(), self._seen, {}  # an outage must not count as others' silence
        self._said_busy = self._is_busy()
        dead = [other for other, since in seen.items() if began - since >= other.takeover_s * SILENCE]
        renewal = Renewal(self._name, lease.generation, lease.claim, options.start, options.takeover_s, cursor)
        renewal.in_flight = [owner for owner, delivery in self._in_flight.items() if delivery.batch.is_work]
        renewal.dead, renewal.is_busy, renewal.leaves = dead, self._said_busy, self.is_closed
        found = await self.calls.renew(renewal)
        if self.is_closed:
            return
        self._seen = {other: seen.get(other, self.loop.time()) for other in found.others}
        self._adopt(found)
        self._valid_until = began + options.takeover_s * SILENCE
        self.notify()

    def _adopt(self, lease: Lease) -> None:
        is_new = (lease.generation, lease.claim) != (self._lease.generation, self._lease.claim)
        self._lease, self._held = lease, set(lease.held)
        if is_new:
            self._behind.close()
            self._behind = OwnersBehind(self, lease)
        self._behind.unpark()
        self._is_due |= any(owner not in self._in_flight for owner in lease.away)

    async def _listen(self) -> None:
        """Renew the lease as soon as other workers have changed the membership."""
        while True:
            heard = self._lease.rebalance
            if await self.retry(partial(self.calls.await_rebalance, heard, LONGEST_WAIT_S)) == heard:
                continue
            lease = self._lease
            if lease.rebalance == heard:
                self._hurry()
                await self.until(partial(self._has_other_lease_than, lease))

    def _has_other_lease_than(self, lease: Lease) -> bool:
        return self._lease is not lease

    def _hurry(self) -> None:
        self._is_due = True
        self.notify()

    def _is_busy(self) -> bool:
        is_waiting = self._takers and len(self._open) < self.options.concurrency
        return not is_waiting and self.loop.time() >= self._taken_at + self.options.takeover_s * BUSY

    def _note_taken(self) -> None:
        self._taken_at = self.loop.time()
        if self._busy_timer is None and not self.is_closed:
            self._busy_timer = self.loop.call_later(self.options.takeover_s * BUSY, self._check_busy)

    def _check_busy(self) -> None:
        left_s = self._taken_at + self.options.takeover_s * BUSY - self.loop.time()
        self._busy_timer = self.loop.call_later(left_s + 0.001, self._check_busy) if left_s > 0 else None
        if self._is_busy() and not self._said_busy:
            self._hurry()

    # ------------------------------------------------------------ saving

    def _submit(self, generation: str, progress: Progress, delivery: Delivery | None) -> None:
        self._unsaved.append(_Unsaved(generation, progress, delivery))
        self._submitted += 1
        if self._saving is None and self._error is None:
            self._saving = self.spawn(self._save())

    async def _save(self) -> None:
        """Write all that is unsaved, in order. What arrives during a write shares the next one."""
        while self._unsaved:
            with suppress(TimeoutError):
                async with asyncio.timeout(GATHER_S):
                    await self.until(lambda: self._awaited > self._saved or len(self._unsaved) >= MOST_AT_ONCE)
            generation = self._unsaved[0].generation
            count = next((at for at, one in enumerate(self._unsaved) if one.generation != generation), MOST_AT_ONCE)
            batch = self._unsaved[: min(count, MOST_AT_ONCE)]
            with suppress(VersionConflict):  # the group was reset, so nothing of it counts
                await self.retry(partial(self.calls.save, generation, [one.progress for one in batch]))
            del self._unsaved[: len(batch)]
            self._saved += len(batch)
            for one in batch:
                if one.delivery is not None:
                    self._release(one.delivery, one.progress)
            self.notify()
        self._saving = None

    def _release(self, delivery: Delivery, progress: Progress) -> None:
        """Let an owner have its next turn, here or with the worker that has its partition now."""
        del self._in_flight[progress.owner]
        if self.is_closed:
            return
        self._behind.ended(progress if delivery.generation == self._lease.generation else Progress(progress.owner))
        if progress.owner in self._lease.away:
            self._hurry()

    # ------------------------------------------------------------ `Host`

    def is_in_flight(self, owner: bytes) -> bool:
        return owner in self._in_flight or bool(self._held and digest_of(owner) in self._held)

    def skip(self, batch: Batch) -> None:
        self._in_flight[batch.owner] = delivery = Delivery(batch, self._lease.generation, 0)
        self._submit(delivery.generation, Progress(batch.owner, done=batch.version), delivery)

    def notify(self) -> None:
        if not self._is_notified and self._waiters:
            self._is_notified = True
            self.loop.call_soon(self._wake)

    def _wake(self) -> None:
        self._is_notified = False
        for condition, woken in self._waiters:
            if not woken.done() and (self._error is not None or condition()):
                woken.set_result(None)

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            if self._error is not None:
                raise self._error
            self._waiters.append(waiter := (condition, self.loop.create_future()))
            try:
                await waiter[1]
            finally:
                self._waiters.remove(waiter)

    async def retry(self, call: Callable[[], Awaitable[T]]) -> T:
        backoff, warn_at = Backoff(0.05, 2.0, random=self.random), self.loop.time() + _WARN_AFTER_S
        while True:
            try:
                return await call()
            except Rejected:
                raise
            except TimeTierError as error:
                if self.store.is_closed:
                    raise InvalidRequest("the store is closed: connect again") from None
                if self.loop.time() >= warn_at:
                    warn_at = math.inf
                    logger.warning("%s waits for the store: %s", self.title, error.message)
            await asyncio.sleep(backoff.next_s())

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self.loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        error = None if task.cancelled() else task.exception()
        if isinstance(error, VersionConflict):  # the group was reset, and the next lease is of its new generation
            self._hurry()
        elif isinstance(error, Exception) and self._error is None:
            self._error = error
            self._behind.close()
            for other in self._tasks:
                other.cancel()
            self.notify()
