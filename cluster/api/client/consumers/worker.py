"""Drives a `WorkerState` on its store's event loop: each task waits for a state, makes a call, and reports back."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, TypeVar

from ....access.catalog.change_waits import LONGEST_WAIT_S
from ....access.consumers.behind import MOST_OWNERS, Owner, OwnersBehind
from ....access.consumers.group_calls import MOST_AT_ONCE, SLOW, Heartbeat, Noted, NotesPlace, OwnerChanges
from ....access.consumers.state import Delivery, Options, Outcome, Phase, Save, WorkerState
from ....access.consumers.sweeps import report_of_loss
from ....base.support.backoff import Backoff
from ....base.support.formatting import seconds
from ....errors import InvalidRequest, Rejected, TimeTierError, Unavailable, VersionConflict
from ....model.keys import owner_bytes, owner_text, timeline_key
from ..store_interface import TableStore
from .backlogs import Backlog

T = TypeVar("T")

GATHER_S, GATHER_IN_BACKLOG_S = 0.02, 0.5  # for further positions, while nobody waits for a write
LEAVE_S = 5.0  # after this time a worker that closes is left to be taken for dead
BACKLOGS_AT_ONCE = 16  # that are read, and that keep their keys between turns
RETRIES_AT_ONCE = 4  # reads of owners that could not be read before
FIRST_PAGES = 8  # of changes, at most, before the first round begins
_SLOW_SCAN_S = 3.0  # after which a backlog probably waits for the cold tier
_DRAIN_WAIT_S = 0.1  # a wait for changes does not prove that there are none until it has ended
_WARN_AFTER_S, _WARN_AT_PROBLEM = 10.0, 10

logger = logging.getLogger(__name__)


class Tasks:
    """Tasks that wait for conditions. The first `error` of one ends all. `on_reset`: called for a VersionConflict.

    `on_change`: called at each `notify`, and so whenever a task ends.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_reset: Callable[[], None], on_change: Callable[[], None]
    ) -> None:
        self.error: Exception | None = None
        self._loop, self._on_reset, self._on_change = loop, on_reset, on_change
        self._scopes: dict[asyncio.Task[None], object] = {}
        self._waiters: dict[asyncio.Future[None], Callable[[], object]] = {}
        self._savers: dict[asyncio.Future[None], Save] = {}  # too many to check at each change of the state
        self._is_notified = False

    def spawn(self, scope: object, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._scopes[task] = scope
        task.add_done_callback(self._ended)

    def cancel(self, *scopes: object) -> list[asyncio.Task[None]]:
        return [task for task, scope in self._scopes.items() if scope in scopes and task.cancel()]

    def _ended(self, task: asyncio.Task[None]) -> None:
        del self._scopes[task]
        error = None if task.cancelled() else task.exception()
        if isinstance(error, VersionConflict):
            self._on_reset()
        elif isinstance(error, Exception) and self.error is None:
            self.error = error
            self.cancel(*set(self._scopes.values()))
            self.wake_savers()
        self.notify()

    def notify(self) -> None:
        """Act on a change of the state, and have the conditions checked."""
        if not self._is_notified:
            self._is_notified = True
            self._loop.call_soon(self._wake)
        self._on_change()

    def _wake(self) -> None:
        self._is_notified = False
        for woken, condition in self._waiters.items():
            if not woken.done() and (self.error is not None or condition()):
                woken.set_result(None)

    async def until(self, condition: Callable[[], object], deadline: float = math.inf) -> bool:
        """Wait for a condition, and return False if the deadline comes first. Raises the `error`."""
        while not condition():
            if self.error is not None:
                raise self.error
            self._waiters[woken := self._loop.create_future()] = condition
            try:
                async with asyncio.timeout_at(None if deadline == math.inf else deadline):
                    await woken
            except TimeoutError:
                return False
            finally:
                del self._waiters[woken]
        return True

    def wake_savers(self) -> None:
        for woken, save in self._savers.items():
            if not woken.done() and (self.error is not None or save.is_saved):
                woken.set_result(None)

    async def until_saved(self, save: Save) -> None:
        """Wait until `wake_savers` finds it saved. Raises the `error`."""
        while not save.is_saved:
            if self.error is not None:
                raise self.error
            self._savers[woken := self._loop.create_future()] = save
            try:
                await woken
            finally:
                del self._savers[woken]


class Worker:
    """One worker of a group. Once it `is_stopped`, it hands out no more work."""

    def __init__(self, store: TableStore, table: str, options: Options) -> None:
        """Needs the store's event loop. Raises InvalidRequest."""
        self.table, self.options, self.loop = table, options, asyncio.get_running_loop()
        self.pid = os.getpid()
        self.is_stopped = False
        self.tasks = Tasks(self.loop, self._hurry, self._start_writes)
        self._store, self._calls = store, store.group_calls(table, options.group)
        self._state = WorkerState(store.random.randbytes(8).hex(), options, table.encode(), self.loop.time())
        self._closing: asyncio.Task[None] | None = None
        self.last_save: asyncio.Task[None]  # from `begin` on
        self._has_left = asyncio.Event()
        self._writing: set[int | None] = set()  # the keys of `WorkerState.unsaved` that have a task
        self._awaited: Save | None = None
        self._outages: dict[object, str] = {}  # by call that is being retried, its last error
        scans = min(BACKLOGS_AT_ONCE, self._calls.most_scans or BACKLOGS_AT_ONCE)
        self._scans = asyncio.Semaphore(scans)
        self._retried_scans = asyncio.Semaphore(math.ceil(scans / 2))  # they leave room for those that can be read

    def __str__(self) -> str:
        return f"group {self.options.group!r} of table {self.table!r}"

    @property
    def is_closed(self) -> bool:
        return self._closing is not None

    @property
    def has_left(self) -> bool:
        """Whether the closing has ended."""
        return self._closing is not None and self._closing.done()

    # ------------------------------------------------------------ for the application

    async def begin(self) -> None:
        """Join the group, and create it if need be. Raises the errors of the store."""
        state = self._state
        while not state.lease.is_ready:
            await self._renew()
        if state.lease.others and state.lease.is_extended:
            await self._renew()  # the first one has shown the store's time
            if silent := state.lease.silent:
                await asyncio.sleep(self.options.tick_s)  # for their answer to the joining, in case a clock has jumped
                await self._renew(silent)
        self._store.workers[self] = None
        self.tasks.spawn(self, self._keep_lease())
        self.tasks.spawn(self, self._listen())
        self.last_save = self.loop.create_task(self._save_when_the_loop_ends())
        self.tasks.spawn(state.behind, self._follow(state.behind))

    async def take(self, most: int) -> list[Delivery]:
        """Return the next work, none at the end. Raises the error of a time-out, or what has ended the worker."""
        await asyncio.sleep(0)  # an application that never waits must not keep the lease from being renewed
        state, now, timeout_s = self._state, self.loop.time, self.options.timeout_s
        deadline = math.inf if timeout_s is None else now() + timeout_s

        def is_due() -> bool:
            return self.is_stopped or (self.tasks.error is None and (state.can_take(now()) or state.is_drained(now())))

        state.begin_step(now())
        try:
            while not self.is_stopped:
                self.tasks.notify()
                if not await self.tasks.until(is_due, deadline):
                    raise self._timed_out()
                if state.is_drained(now()):
                    await self.close()
                elif not self.is_stopped and (taken := state.take(most, now())):
                    self.tasks.notify()
                    return taken
                elif state.unsaved[None]:
                    self._awaited = state.unsaved[None][-1]
            return []
        finally:
            state.end_step(now())

    def _timed_out(self) -> Exception:
        state, within = self._state, f"within {seconds(self.options.timeout_s or 0)}"
        outage = next(iter(self._outages.values()), "")
        if not self.options.drain:
            return TimeoutError(f"no work {within}{outage and f', and the store fails ({outage})'}; it can continue")
        if outage or not (state.has_asked() or state.behind.owners):
            return Unavailable(f"{self} could not ask for work {within}: {outage or 'the store has not answered'}")
        return TimeoutError(f"{self} is not drained {within}: work pauses or is held, see `timetier consumers`")

    def report(self, delivery: Delivery, outcome: Outcome | int) -> Save | None:
        """Begin to save the outcome of a delivery, or the index in its batch up to which it is done."""
        state, now = self._state, self.loop.time()
        save = state.advance(delivery, outcome, now) if isinstance(outcome, int) else state.end(delivery, outcome, now)
        self.tasks.notify()
        return save

    async def save(self, outcomes: Iterable[tuple[Delivery, Outcome | int]]) -> None:
        """`report` outcomes, and wait until they are saved. Raises the error that has ended the worker."""
        await self._flush([save for ending in outcomes if (save := self.report(*ending))])

    async def close(self) -> None:
        """Give up the open work, save the rest, and leave the group. If that fails, the others take over in time."""
        await asyncio.shield(self.close_soon())

    def close_soon(self) -> asyncio.Task[None]:
        """Begin `close`, unless that has happened."""
        self.is_stopped = True
        self._closing = self._closing or self.loop.create_task(self._leave())
        return self._closing

    async def _leave(self) -> None:
        state = self._state
        state.leave(self.loop.time())
        self.tasks.notify()
        await asyncio.gather(*self.tasks.cancel(self, state.behind), return_exceptions=True)
        with suppress(Exception):
            async with asyncio.timeout(LEAVE_S):
                if self.tasks.error is None:
                    await self._flush([saves[-1] for saves in reversed(state.unsaved.values()) if saves])
                    await self._renew()
        self._store.workers.pop(self, None)
        self._has_left.set()

    async def _save_when_the_loop_ends(self) -> None:
        """At its end `asyncio.run` cancels all tasks and waits for them. That is the last chance to save."""
        try:
            await self._has_left.wait()
        except asyncio.CancelledError:
            await asyncio.gather(*self.tasks.cancel(None), return_exceptions=True)
            if any(self._state.unsaved.values()) and not self._store.is_closed:
                self._writing.clear()
                self._closing = self.loop.create_task(self._leave())
                await self._closing
            raise

    # ------------------------------------------------------------ the lease

    async def _keep_lease(self) -> None:
        state, now = self._state, self.loop.time
        while True:
            tick = now() + self.options.tick_s if state.lease.others else math.inf
            await self.tasks.until(lambda: state.must_renew(now()), min(tick, max(now(), state.renew_at)))
            for delivery in state.newly_overdue(now()):
                owner, held = owner_text(delivery.owner.name), seconds(now() - delivery.taken_at)
                logger.warning("%s has held work of owner %s for %s without done() or retry()", self, owner, held)
                self.tasks.notify()
            if state.renew_at <= tick or state.must_renew(now()) or state.has_news(now()):
                behind = state.behind
                await self._retry(self._renew)
                if state.behind is not behind:
                    self.tasks.cancel(behind)
                    behind.ready.clear()  # work that the application keeps refers to it
                    self.tasks.spawn(state.behind, self._follow(state.behind))
                self._unpark()

    async def _renew(self, dead: Sequence[Heartbeat] = ()) -> None:
        state = self._state
        cursor = state.checkpoint(self.loop.time())
        self.tasks.notify()
        if state.unsaved[None]:
            self._awaited = last = state.unsaved[None][-1]
            await self.tasks.until(lambda: last.is_saved or len(state.unsaved) > 1)
        try:
            lease = await self._calls.renew(
                state.renewal(None if len(state.unsaved) > 1 else cursor, self.loop.time(), dead)
            )
        except TimeTierError:
            state.renewal_failed()
            raise
        if state.phase is not Phase.LEAVING:
            state.adopt(lease, self.loop.time())
            self.tasks.notify()

    async def _listen(self) -> None:
        """Renew the lease as soon as others have changed the membership."""
        state = self._state
        while True:
            heard = state.lease.rebalance
            latest = await self._retry(partial(self._calls.await_rebalance, heard, LONGEST_WAIT_S), is_needed=False)
            if latest != heard == state.lease.rebalance:
                self._hurry()
                await self.tasks.until(partial(lambda lease: state.lease is not lease, state.lease))

    def _hurry(self) -> None:
        self._state.renew_at = -math.inf
        self.tasks.notify()

    # ------------------------------------------------------------ finding owners

    async def _follow(self, behind: OwnersBehind) -> None:
        """Prepare the first round of an assignment, start its other tasks, and follow its changes."""
        if not behind.lease.partitions:
            return
        tasks, places = self.tasks, list(map(NotesPlace, behind.lease.partitions))
        with suppress(TimeTierError):  # these calls are retried below, where they hold up nothing else
            while places and behind.wants_owners():
                await self._load_pending(behind, places)
        with suppress(TimeTierError):
            for _ in range(FIRST_PAGES):
                if behind.wants_owners() and behind.listed_at == -math.inf:
                    await self._list_changes(behind, 0.0)
        while behind.wants_read():
            await self._read(behind, behind.next_read())
        behind.begin_round()
        queues = [behind.retries] * RETRIES_AT_ONCE + [behind.slow, behind.slow_retries]
        retries = [self._keep_retrying(behind, reads) for reads in queues]
        for work in (self._keep_loading(behind, places), self._keep_reading(behind), self._wake(behind), *retries):
            tasks.spawn(behind, work)
        self._unpark()
        wait_s = _DRAIN_WAIT_S if self.options.drain else LONGEST_WAIT_S
        while await tasks.until(behind.wants_owners):
            await self._retry(partial(self._list_changes, behind, wait_s))

    async def _list_changes(self, behind: OwnersBehind, wait_s: float) -> None:
        began = self.loop.time()
        page = await self._calls.changes(behind.lease.partitions, behind.cursor, wait_s)
        changed = [(owner_bytes(name), version) for name, version in page.changed]
        if not behind.is_ordered:
            self._store.random.shuffle(changed)  # if the first round can't have all, it shall not always lack the same
        behind.add_changed(changed, page.cursor)
        if not page.more:
            behind.listed_at = began
        self.tasks.notify()

    async def _load_pending(self, behind: OwnersBehind, places: list[NotesPlace]) -> None:
        held = behind.held
        page = await self._calls.pending(behind.lease.generation, places)
        behind.add_pending(page.notes, held | behind.held, self.loop.time())
        places[:], behind.unloaded = page.rest, {place.partition for place in page.rest}

    async def _keep_loading(self, behind: OwnersBehind, places: list[NotesPlace]) -> None:
        while places:
            await self.tasks.until(lambda: len(behind.owners) - len(behind.parked) < MOST_OWNERS)
            await self._retry(partial(self._load_pending, behind, places))
            self._unpark()

    def _unpark(self) -> None:
        behind = self._state.behind
        if not self.is_closed and (owners := behind.unpark()):
            self.tasks.spawn(behind, self._resume(behind, owners))
        self.tasks.notify()

    async def _resume(self, behind: OwnersBehind, owners: list[Owner]) -> None:
        places = list(map(NotesPlace, behind.partitions_of(owner.name for owner in owners)))
        entries: dict[bytes, Noted] = {}
        while places:
            page = await self._retry(partial(self._calls.pending, behind.lease.generation, places))
            entries |= {entry.owner: entry for entry in page.notes}
            places = page.rest
        for owner in owners:
            behind.resume(owner, entries.get(owner.name), self.loop.time())

    async def _wake(self, behind: OwnersBehind) -> None:
        while True:
            due = behind.wake_at
            if not await self.tasks.until(partial(lambda due: behind.wake_at < due, due), due):
                behind.wake(max(due, self.loop.time()))
                self.tasks.notify()

    # ------------------------------------------------------------ reading their batches

    async def _keep_reading(self, behind: OwnersBehind) -> None:
        while await self.tasks.until(behind.wants_read):
            await self._read(behind, behind.next_read())

    async def _keep_retrying(self, behind: OwnersBehind, reads: deque[list[Owner]]) -> None:
        while await self.tasks.until(lambda: reads and behind.has_room()):
            await self._read(behind, reads.popleft())

    async def _read(self, behind: OwnersBehind, owners: list[Owner]) -> None:
        asked = {owner.name: owner for owner in owners}
        wanted, is_urgent = list(map(self._state.asking_for, owners)), not owners[0].is_slow
        try:
            batches = await self._calls.read(behind.lease.generation, wanted, is_urgent)
        except VersionConflict:
            raise
        except Exception as error:  # what concerns the whole worker ends it at the next renewal
            self._read_failed(behind, owners, error)
            return
        for batch in batches:
            self._arrived(behind, asked.pop(batch.owner), batch)
        behind.put_back(list(asked.values()))
        self.tasks.notify()

    async def _read_backlog(self, behind: OwnersBehind, owner: Owner, long: OwnerChanges) -> None:
        backlog: Backlog | None = behind.backlogs.get(owner.name)
        if backlog is None or not backlog.covers(long.position):
            timeline = timeline_key(self.table.encode(), owner.name, self._store.buckets)
            backlog = behind.backlogs[owner.name] = Backlog(self._store, self._calls.later_spans, timeline, long)
        async with self._retried_scans if owner.problems else nullcontext(), self._scans:
            await self.tasks.until(behind.has_room)
            keeps_keys = len(behind.backlogs) <= BACKLOGS_AT_ONCE
            overdue = self.loop.call_later(_SLOW_SCAN_S, self._pass_backlogs, behind)
            try:
                batch = await backlog.batch_after(long.position, self.options.max_changes, keeps_keys=keeps_keys)
            except Exception as error:
                self._read_failed(behind, [owner], error)
                return
            finally:
                overdue.cancel()
        batch = long._replace(version=batch.version, changes=batch.changes, is_long=False)
        if report := report_of_loss(batch):
            with suppress(TimeTierError):  # a figure must hold up no work
                await self._calls.read(behind.lease.generation, [report], True)
        if not backlog.covers(batch.version):
            del behind.backlogs[owner.name]
        self._arrived(behind, owner, batch)

    def _pass_backlogs(self, behind: OwnersBehind) -> None:
        behind.pass_backlogs()
        self.tasks.notify()

    def _arrived(self, behind: OwnersBehind, owner: Owner, batch: OwnerChanges) -> None:
        if batch.problem == SLOW:
            behind.set_slow(owner)
        elif batch.problem:
            self._read_failed(behind, [owner], batch.problem)
        elif behind.arrived(owner, batch, self.loop.time()):
            self._state.skip(owner, batch, self.loop.time())
        elif batch.is_long:
            self.tasks.spawn(behind, self._read_backlog(behind, owner, batch))

    def _read_failed(self, behind: OwnersBehind, owners: list[Owner], problem: object) -> None:
        behind.read_failed(owners, self.loop.time())
        if len(owners) == 1 and owners[0].problems % _WARN_AT_PROBLEM == 0:
            logger.warning("%s can't read owner %s yet: %s", self, owner_text(owners[0].name), problem)
        self.tasks.notify()

    # ------------------------------------------------------------ saving

    def _start_writes(self) -> None:
        """Give each list of what is unsaved a task. An owner's next turn waits for that, so it follows every change."""
        for partition, saves in self._state.unsaved.items():
            if saves and partition not in self._writing and self.tasks.error is None:
                self._writing.add(partition)
                self.tasks.spawn(None, self._write(partition))

    async def _flush(self, saves: list[Save]) -> None:
        for save in reversed(saves):
            if not save.is_saved:
                self._awaited = save
                self.tasks.notify()
                await self.tasks.until_saved(save)

    def _must_write(self) -> bool:
        return not (self._awaited is None or self._awaited.is_saved) or len(self._state.unsaved[None]) >= MOST_AT_ONCE

    async def _write(self, partition: int | None) -> None:
        """Write one list of what is unsaved, in order. What arrives during a write shares the next one."""
        state, until, now = self._state, self.tasks.until, self.loop.time
        while state.unsaved.get(partition):
            if partition is None and not await until(self._must_write, now() + GATHER_S):
                # A write has an entry for each partition, so in a backlog it should be full.
                await until(lambda: self._must_write() or not state.behind.is_long, now() + GATHER_IN_BACKLOG_S)
            saves = state.next_write(partition)
            write = partial(self._calls.save, saves[0].generation, [save.progress for save in saves])
            try:
                with suppress(VersionConflict):  # the group was reset, so nothing of it counts
                    await (write() if partition is None else self._retry(write))
            except Rejected:
                raise
            except TimeTierError:
                state.write_failed()
            else:
                state.written(partition, saves, now())
                self.tasks.wake_savers()
                if any(save.ends and save.ends.behind is not state.behind for save in saves):
                    self._unpark()
            self.tasks.notify()
        self._writing.remove(partition)

    async def _retry(self, call: Callable[[], Awaitable[T]], *, is_needed: bool = True) -> T:
        """Repeat a call through outages. `is_needed`: whether work may be missed until it succeeds."""
        backoff, warn_at = Backoff(0.05, 2.0, random=self._store.random), self.loop.time() + _WARN_AFTER_S
        try:
            while True:
                try:
                    return await call()
                except Rejected:
                    raise
                except TimeTierError as error:
                    if self._store.is_closed:
                        raise InvalidRequest("the store is closed: connect again") from None
                    if is_needed:
                        self._outages[call] = error.message
                    if self.loop.time() >= warn_at and next(iter(self._outages), None) is call:
                        warn_at = math.inf
                        logger.warning("%s waits for the store: %s", self, error.message)
                await asyncio.sleep(backoff.next_s())
        finally:
            self._outages.pop(call, None)
