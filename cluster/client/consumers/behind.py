"""The owners of some partitions that are behind: finding them, and reading their next batches.

A worker makes a new `OwnersBehind` whenever its partitions change. An owner is in one place at a time: queued, being
read, ready, pausing after a failure, or parked while somebody has it in flight.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from itertools import islice
from random import Random
from typing import Any, Protocol, TypeVar

from ...errors import Corrupt, OutcomeUnknown, Unavailable
from ...keys import owner_bytes, owner_text, timeline_key
from ..change_waits import LONGEST_WAIT_S
from ..group_calls import Batch, GroupCalls, Lease, NotesPlace, Progress, Wanted, retry_pause_s
from ..store_interface import TableStore
from .backlogs import Backlog
from .batches import BATCH_BYTES

T = TypeVar("T")

OWNERS_A_READ = 250
READY_OWNERS, READY_BYTES = 500, 2 * BATCH_BYTES  # no more is read while so much waits for the application
UNTRIED_OWNERS = 1_000  # no further page of changes is read while so many wait for their first turn
MOST_OWNERS = 100_000  # the same while so many are behind, which takes as many failing ones
BACKLOGS_AT_ONCE = 16
_FIRST_PROBLEM_S, _LONGEST_PROBLEM_S = 0.02, 30.0  # pauses of an owner that can't be read

logger = logging.getLogger(__name__)


class Host(Protocol):
    """What is needed of the worker."""

    store: TableStore
    calls: GroupCalls
    table: str
    title: str
    random: Random

    def is_in_flight(self, owner: bytes) -> bool:
        """Return whether this worker or another one has handed out work of an owner that is not saved yet."""

    def notify(self) -> None:
        """Wake all tasks in `until`."""

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition holds, which is checked after each `notify`."""

    async def retry(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call through outages."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task whose error ends the worker."""

    def skip(self, batch: Batch) -> None:
        """Save the position after a batch that has nothing to hand out, as if it had been."""


@dataclass(slots=True, eq=False)
class _Page:
    """A page of changes: the `cursor` before it, and how many of its owners are `untried`."""

    cursor: str | None
    untried: int = 0


@dataclass(slots=True, eq=False)
class _Owner:
    """An owner that has to reach the version `wanted`. `page`: the one that told of it, until it has had a turn.

    `noted`: the version in its stored note. `problems`: how often in a row it could not be read.
    """

    name: bytes
    wanted: int
    page: _Page | None = None
    noted: int = 0
    failures: int = 0
    problems: int = 0
    backlog: Backlog | None = None
    pause: asyncio.TimerHandle | None = None


class OwnersBehind:
    """The owners that are behind in the partitions of one lease."""

    def __init__(self, host: Host, lease: Lease) -> None:
        self._host = host
        self._generation, self._partitions, self._cursor = lease.generation, lease.partitions, lease.cursor
        self._owners: dict[bytes, _Owner] = {}
        self._pages: deque[_Page] = deque()
        self._untried = 0
        self._queued: dict[bytes, _Owner] = {}
        self._parked: dict[bytes, _Owner] = {}
        self._long: deque[_Owner] = deque()  # those that wait for their turn to have a backlog
        self._backlogs = 0
        self._ready: deque[Batch] = deque()
        self._ready_bytes = 0
        self._tasks: dict[asyncio.Task[None], None] = {}
        if self._partitions:
            self._spawn(self._follow())
            self._spawn(self._read())

    def close(self) -> None:
        """End all tasks and timers."""
        for task in self._tasks:
            task.cancel()
        for owner in self._owners.values():
            if owner.pause is not None:
                owner.pause.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._host.spawn(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    # ------------------------------------------------------------ for the worker

    @property
    def has_ready(self) -> bool:
        return bool(self._ready)

    def take(self) -> tuple[Batch, int]:
        """Remove and return the next ready batch, and its owner's failures. Call `ended` once it is saved."""
        batch = self._ready.popleft()
        self._ready_bytes -= _bytes_of(batch)
        owner = self._owners[batch.owner]
        self._park(owner)
        self._host.notify()
        return batch, owner.failures

    def ended(self, progress: Progress) -> None:
        """Record what was saved of a batch. It may have been handed out under an earlier lease."""
        owner = self._parked.pop(progress.owner, None)
        if owner is None:
            return
        owner.failures = progress.failures
        if progress.done >= owner.wanted:
            self._forget(owner)
        elif progress.failures:
            self._pause(owner, retry_pause_s(owner.failures))
        else:
            self._queue(owner)

    def unpark(self) -> None:
        """Queue the owners that nobody has in flight any more."""
        for name in [name for name in self._parked if not self._host.is_in_flight(name)]:
            self._queue(self._parked.pop(name))

    def checkpoint(self) -> tuple[list[Progress], str | None]:
        """Return notes, and a cursor that may be stored once they are."""
        while self._pages and not self._pages[0].untried:
            self._pages.popleft()
        unnoted = [owner for owner in self._owners.values() if owner.page is None and owner.noted < owner.wanted]
        for owner in unnoted:
            owner.noted = owner.wanted
        notes = [Progress(owner.name, wanted=owner.wanted, failures=owner.failures) for owner in unnoted]
        return notes, self._pages[0].cursor if self._pages else self._cursor

    # ------------------------------------------------------------ finding owners

    async def _follow(self) -> None:
        host, places = self._host, [NotesPlace(partition) for partition in self._partitions]
        while places:
            await host.until(lambda: len(self._owners) < MOST_OWNERS)
            found = await host.retry(partial(host.calls.pending, self._generation, places))
            for note in found.notes:
                owner = _Owner(note.owner, note.wanted, noted=note.wanted, failures=note.failures)
                self._owners[owner.name] = owner
                self._pause(owner, note.pause_s)
            places = found.rest
        while True:
            await host.until(lambda: self._untried < UNTRIED_OWNERS and len(self._owners) < MOST_OWNERS)
            told = await host.retry(partial(host.calls.changes, self._partitions, self._cursor, LONGEST_WAIT_S))
            page, changed = _Page(self._cursor), list(told.changed)
            host.random.shuffle(changed)  # else an owner that crashes its workers would keep the same ones waiting
            for name, version in changed:
                self._add(owner_bytes(name), version, page)
            if page.untried:
                self._pages.append(page)
            self._cursor = told.cursor

    def _add(self, name: bytes, version: int, page: _Page) -> None:
        if (owner := self._owners.get(name)) is not None:
            owner.wanted = max(owner.wanted, version)
            return
        self._owners[name] = owner = _Owner(name, version, page)
        page.untried += 1
        self._untried += 1
        self._queue(owner)

    # ------------------------------------------------------------ reading their batches

    def _has_room(self) -> bool:
        return len(self._ready) < READY_OWNERS and self._ready_bytes < READY_BYTES

    async def _read(self) -> None:
        host = self._host
        while True:
            await host.until(lambda: self._queued and self._has_room())
            asked = {}
            for name in list(islice(self._queued, OWNERS_A_READ)):
                owner = self._queued.pop(name)
                if host.is_in_flight(name):
                    self._park(owner)
                else:
                    asked[name] = owner
            if not asked:
                continue
            wanted = [Wanted(name, owner.wanted) for name, owner in asked.items()]
            for batch in await host.retry(partial(host.calls.read, self._generation, wanted)):
                self._arrived(asked.pop(batch.owner), batch)
            if asked:  # the answer had no room for them
                self._queued = asked | self._queued

    def _arrived(self, owner: _Owner, batch: Batch) -> None:
        if not (batch.is_long and owner.backlog and owner.backlog.position == batch.position):
            self._drop_backlog(owner)
        if batch.problem:
            self._report(owner, batch.problem)
        elif batch.is_long:
            self._begin_backlog(owner, batch)
        elif batch.version > batch.position:
            self._offer(owner, batch)
        elif batch.position >= owner.wanted:
            self._forget(owner)
        else:
            self._queue(owner)  # it has changed again during the read

    def _offer(self, owner: _Owner, batch: Batch) -> None:
        owner.problems = 0
        if batch.is_work:
            self._ready.append(batch)
            self._ready_bytes += _bytes_of(batch)
            self._host.notify()
        else:
            self._park(owner)
            self._host.skip(batch)

    def _report(self, owner: _Owner, problem: str) -> None:
        pause_s = min(_FIRST_PROBLEM_S * 2 ** min(owner.problems, 32), _LONGEST_PROBLEM_S)
        owner.problems += 1
        if pause_s == _LONGEST_PROBLEM_S:
            logger.warning("%s can't read owner %s yet: %s", self._host.title, owner_text(owner.name), problem)
        self._pause(owner, pause_s)

    def _begin_backlog(self, owner: _Owner, long: Batch) -> None:
        host = self._host
        if owner.backlog is None:
            if self._backlogs >= BACKLOGS_AT_ONCE:
                self._long.append(owner)
                return
            timeline = timeline_key(host.table.encode(), owner.name, host.store.buckets)
            owner.backlog = Backlog(host.store, host.calls, timeline, long)
            self._backlogs += 1
        self._count_as_tried(owner)
        self._spawn(self._continue_backlog(owner, owner.backlog))

    async def _continue_backlog(self, owner: _Owner, backlog: Backlog) -> None:
        await self._host.until(self._has_room)
        try:
            batch = await backlog.next_batch()
        except (Unavailable, OutcomeUnknown, Corrupt) as error:
            self._report(owner, error.message)
            return
        if backlog.is_over:
            self._drop_backlog(owner)
        self._offer(owner, batch)

    def _drop_backlog(self, owner: _Owner) -> None:
        if owner.backlog is not None:
            owner.backlog = None
            self._backlogs -= 1
        if self._long and self._backlogs < BACKLOGS_AT_ONCE:
            self._queue(self._long.popleft())

    # ------------------------------------------------------------ moving owners

    def _queue(self, owner: _Owner) -> None:
        owner.pause = None
        self._queued[owner.name] = owner
        self._host.notify()

    def _park(self, owner: _Owner) -> None:
        self._count_as_tried(owner)
        self._parked[owner.name] = owner

    def _pause(self, owner: _Owner, pause_s: float) -> None:
        self._count_as_tried(owner)
        self._drop_backlog(owner)
        owner.pause = asyncio.get_running_loop().call_later(pause_s, self._queue, owner)

    def _forget(self, owner: _Owner) -> None:
        self._count_as_tried(owner)
        self._drop_backlog(owner)
        del self._owners[owner.name]
        self._host.notify()

    def _count_as_tried(self, owner: _Owner) -> None:
        """Let the cursor pass an owner. While it is behind, it then needs a note."""
        if owner.page is not None:
            owner.page.untried -= 1
            self._untried -= 1
            owner.page = None
            self._host.notify()


def _bytes_of(batch: Batch) -> int:
    return sum([len(change.value) + 100 for change in batch.changes])
