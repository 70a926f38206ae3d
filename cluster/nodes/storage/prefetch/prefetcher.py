"""Keeps reads of a slow disk off the event loop: threads load the blocks first, and the replica then finds them cached.

A replica reads its engine in the middle of a step, which can't be interrupted. So while reads are slow
(`slow_reads.py`), a message waits *before* the node looks at it, until threads have read what it will need
(`message_needs.py`, `needed_rows.py`). To the protocol that is a delay in the network, and a wrong guess costs only
time. Messages that need no disk pass those that wait, except that writes keep their order, and so do the batches of
each peer. Work in slices announces its needs, and pauses for them.

Threads load what client reads need, a write's timeline (on its proposer also its idempotency key, the item of its
condition, and the newest item for a first append), the log entries for a peer that catches up, and the next timelines
of maintenance, of lists and of scans. The event loop still waits for the disk when it

* reads beyond `needed_rows.MOST_BYTES`, or items whose log entries are gone, apart from the first block of the range;
* cuts a long log, copies a timeline or bucket, or compares the replica with its peers;
* lists tables, reads the journal for changes, or answers `tiers`, `explain` or a watch that is behind;
* opens table files for the threads, all before the first slow scan and then each new one, in about five small reads
  that the page cache normally serves;
* times a read.

A message that has waited for `MAX_WAIT_S`, or for which there is no more room, is handled without its blocks. So a node
whose disk hangs stops responding altogether, which is how clients and peers know to do without it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from time import thread_time
from typing import Protocol

from ....base.support.admission import ITEM_BYTES
from ....base.support.read_threads import ReadThreads
from ....base.support.wait_times import WaitTimes
from ....errors import Unavailable
from ....infra.transports.base import Reply
from ....model.messages import Accept, Accepts, Entries, Message, PeerBatch, Promise, State, Write
from ...replica.replica import Replica
from ...replica.state.engine import EngineFailed
from ...replica.state.needs import Need
from ...replica.state.replica_state import value_bytes
from ..context import NodeContext
from ..life_cycle import LifeCycle
from ..pending_requests import weight
from .message_needs import NEEDS
from .needed_rows import Blocks, first_read, load
from .slow_reads import SlowReads

logger = logging.getLogger(__name__)

THREADS = 16
THREADS_OF_A_MESSAGE = 8
THREADS_OF_A_SLICE = 4  # with maintenance and a long answer at once, half of all threads are left for clients
MAX_WAIT_S = 1.0
MAX_MESSAGES = 1_024  # that wait
MAX_BYTES = 16 << 20  # of those, unless it is only one
MAX_NEEDS = 50_000  # that threads have not finished

_AT_ONCE = 32  # needs that a thread reads together
_CLIENTS = -1  # the sender of all writes; a peer is its number


class Loader(Blocks, Protocol):
    """The `loader` of an engine. A node whose engine has none never prefetches."""

    @property
    def is_outdated(self) -> bool:
        """Whether `refresh` has work to do."""

    def refresh(self) -> None:
        """Let go of files that the engine has removed. May run in any thread. Raises EngineFailed."""

    def sample(self, key: bytes, *, is_seek: bool) -> float:
        """Read in place, and return for how many seconds the thread slept."""


@dataclass(slots=True, eq=False)
class _Prefetch:
    """The needs of a message or a slice. `then`: None once nobody waits. `fail`: the reply to a message."""

    then: Callable[[], None] | None
    since: float
    nbytes: int = 0
    sender: int | None = None  # if it keeps its place among those of this sender
    is_loading: bool = False
    fail: Reply | None = None


class Prefetcher:
    """The prefetching of one node. All methods are called on its event loop."""

    def __init__(self, node: NodeContext, life_cycle: LifeCycle, begin: Callable[[Message, Reply], bool]) -> None:
        """`begin`: handles a message that has waited, as if it had just arrived."""
        self.reads = SlowReads()
        self._node = node
        self._life_cycle = life_cycle
        self._begin = begin
        self._threads = ReadThreads(f"{node.name}-prefetch", THREADS)
        self._waiting: dict[_Prefetch, None] = {}  # oldest first
        self._in_order: dict[int, deque[_Prefetch]] = {}  # those with a sender; no queue is empty
        self._bytes = self._needs = 0
        self._is_refreshing = self._has_logged = False

    @property
    def _loader(self) -> Loader | None:
        return getattr(self._life_cycle.engine, "loader", None)

    # ------------------------------------------------------------ messages

    def delays(self, message: Message, reply: Reply) -> bool:
        """Return whether a message has to wait. If so, it is passed to `begin` later."""
        if type(message) not in NEEDS:
            return False
        if self._node.now() >= self.reads.due:
            self._sample(self._needs_of(message))
        if not (self.reads.is_slow or self._in_order):
            return False
        needs, sender = self._affordable(self._needs_of(message)), _sender_of(message)
        if not needs and sender not in self._in_order:
            return False
        then = partial(self._handle, message, reply)
        self._start(
            _Prefetch(then, self._node.now(), _size_of(message), sender, fail=reply), needs, THREADS_OF_A_MESSAGE
        )
        return True

    def _needs_of(self, message: Message) -> Iterable[Need]:
        replica = self._life_cycle.replica
        if replica is not None and self._loader is not None:
            with contextlib.suppress(Exception):  # of a malformed message, for which its handler has the right error
                yield from NEEDS[type(message)](replica, message)

    def _handle(self, message: Message, reply: Reply) -> None:
        try:
            self._begin(message, reply)
        except Exception as error:
            reply(error)

    # ------------------------------------------------------------ work in slices

    def before_slice(self, replica: Replica) -> None:
        """Set whether the next slice is to announce its needs."""
        upcoming = replica.core.upcoming
        upcoming.is_slow = self.reads.is_slow
        upcoming.is_wanted = self._loader is not None and (upcoming.is_slow or self._node.now() >= self.reads.due)

    async def after_slice(self, replica: Replica) -> None:
        """Wait for what the last slice has announced. No other slice may have run since."""
        needs = replica.core.upcoming.take()
        if needs and self._node.now() >= self.reads.due:
            self._sample(needs)
        if needs := self._affordable(needs):
            is_loaded = asyncio.Event()
            self._start(_Prefetch(is_loaded.set, self._node.now()), needs, THREADS_OF_A_SLICE)
            await is_loaded.wait()

    # ------------------------------------------------------------ the node

    def check(self) -> None:
        """End the waits that have lasted too long, and keep the loader up to date. Called several times a second."""
        while self._waiting and next(iter(self._waiting)).since <= self._node.now() - MAX_WAIT_S:
            self._give_up_oldest()
        loader = self._loader
        if loader is not None and not self._is_refreshing and loader.is_outdated:
            self._is_refreshing = True
            self._threads.run([loader.refresh], self._refreshed)
        self._node.counters.set("prefetching", int(self.reads.is_slow))

    def stop(self) -> None:
        """Fail the messages that wait, and end the threads. Closing the engine waits for their present reads."""
        self.reads.is_slow, self.reads.due = False, math.inf
        waiting, self._waiting, self._in_order = self._waiting, {}, {}
        for prefetch in waiting:
            then, prefetch.then = prefetch.then, None
            if prefetch.fail is not None:
                prefetch.fail(Unavailable(f"{self._node.name} is stopping"))
            elif then is not None:
                then()
        self._threads.stop()

    def _sample(self, needs: Iterable[Need]) -> None:
        if (loader := self._loader) is not None:
            began = thread_time()
            need, slept_s = next(iter(needs), None), None
            if need is not None:
                key, is_seek = first_read(need)
                slept_s = loader.sample(key, is_seek=is_seek)
                self._node.read_times.note(slept_s)
            self.reads.note(self._node.now(), thread_time() - began, slept_s)

    # ------------------------------------------------------------ waiting

    def _affordable(self, needs: Iterable[Need]) -> list[Need]:
        """Return the needs that are to be prefetched."""
        return list(islice(needs, MAX_NEEDS - self._needs)) if self.reads.is_slow else []

    def _start(self, prefetch: _Prefetch, needs: list[Need], threads: int) -> None:
        self._waiting[prefetch] = None
        self._bytes += prefetch.nbytes
        if prefetch.sender is not None:
            self._in_order.setdefault(prefetch.sender, deque()).append(prefetch)
        if needs and (loader := self._loader) is not None:
            self._node.counters.add("prefetches", len(needs))
            self._needs += len(needs)
            size = math.ceil(len(needs) / threads)
            shares = [needs[at : at + size] for at in range(0, len(needs), size)]
            jobs = [partial(_load, loader, share, prefetch, self._node.read_times) for share in shares]
            prefetch.is_loading = True
            self._threads.run(jobs, partial(self._loaded, prefetch, len(needs)))
        self._release(prefetch)
        while len(self._waiting) > MAX_MESSAGES or (self._bytes > MAX_BYTES and len(self._waiting) > 1):
            self._give_up_oldest()

    def _loaded(self, prefetch: _Prefetch, needs: int, error: Exception | None) -> None:
        self._needs -= needs
        self._note_error(error)
        if prefetch in self._waiting:
            prefetch.is_loading = False
            self._release(prefetch)

    def _give_up_oldest(self) -> None:
        self._node.counters.add("prefetches_given_up")
        oldest = next(iter(self._waiting))
        oldest.is_loading = False
        self._release(oldest)

    def _release(self, prefetch: _Prefetch) -> None:
        """End its wait if it is loaded and its turn has come, and that of those behind it for which the same holds."""
        sender = prefetch.sender
        if sender is None:
            if not prefetch.is_loading:
                self._end(prefetch)
            return
        while (queue := self._in_order.get(sender)) and not queue[0].is_loading:
            first = queue.popleft()
            if not queue:
                del self._in_order[sender]
            self._end(first)

    def _end(self, prefetch: _Prefetch) -> None:
        del self._waiting[prefetch]
        self._bytes -= prefetch.nbytes
        then, prefetch.then, prefetch.fail = prefetch.then, None, None
        assert then is not None
        then()

    def _note_error(self, error: Exception | None) -> None:
        """Count an error, and do no more: if the disk fails, the replica's own read will say so."""
        if error is None:
            return
        self._node.counters.add("prefetch_errors")
        if not self._has_logged:
            self._has_logged = True
            trace = None if isinstance(error, EngineFailed) else error
            logger.warning("%s failed to prefetch, and reads in place: %s", self._node.name, str(error), exc_info=trace)

    def _refreshed(self, error: Exception | None) -> None:
        self._note_error(error)
        self._is_refreshing = False


def _load(blocks: Blocks, needs: list[Need], prefetch: _Prefetch, times: WaitTimes) -> None:
    for at in range(0, len(needs), _AT_ONCE):
        if prefetch.then is not None:
            some, wait = needs[at : at + _AT_ONCE], times.begin()
            try:
                load(blocks, some)
            finally:
                times.end(wait, len(some))


def _sender_of(message: Message) -> int | None:
    """Return whose order a message has to keep; None if it may be handled at any time."""
    if isinstance(message, PeerBatch):
        return message.boot_id[0]
    return _CLIENTS if isinstance(message, Write) else None


def _size_of(message: Message) -> int:
    """Return about how much memory a message takes."""
    if not isinstance(message, PeerBatch):
        return weight(message)[1]
    size = 0
    for one in message.messages:
        if isinstance(one, Accepts):
            size += sum(map(len, one.values)) + ITEM_BYTES * len(one.values)
        elif isinstance(one, Accept | Promise) and one.value is not None:
            size += value_bytes(one.value)
        elif isinstance(one, Entries):
            size += sum(map(value_bytes, one.values))
        elif isinstance(one, State):
            size += sum(map(len, one.rows)) + ITEM_BYTES * len(one.rows)
    return size + ITEM_BYTES * len(message.messages)
