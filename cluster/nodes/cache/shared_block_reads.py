"""Block reads of a cache node: identical ones share a call, and all of them share one limit.

A block may be prefetched before a script needs it (`reader/block_prefetch.py`). The script's own read then joins that
call, or gets the block that it returned. Prefetches take at most half of the limit and never queue.

The limit is per node, not per page: however many pages need the cold tier at once, the cold nodes have a
bounded number of concurrent reads from this node, and the others are queued. Queueing does not use up a node's time:
the time-out of a call starts when it is sent. A read is removed from the queue if it expires or all its callers have
given up.

Like all other calls of a script, these reads need no task of their own (docs/internals/design.md, "Messages").
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec import structs

from ...base.support.counters import Counters
from ...base.support.formatting import seconds
from ...errors import TimeTierError
from ...infra.scripting.effects import Call
from ...infra.transports.base import CallError, Then, Transport, resolve
from ...infra.transports.layer import TransportLayer
from ...model.config import defaults
from ...model.messages import BlockBytes, BlockRead, Check, Checked, Message, Ping
from .reader.block_reader import NOT_SENT

_MAX_KEPT = 64  # blocks that were prefetched and that no caller has asked for yet
_MAX_KEPT_BYTES = 4 << 20


class _ReadKey(NamedTuple):
    """What makes two reads the same."""

    node: str
    file: str
    offset: int
    length: int
    owner: bytes


BlocksToPrefetch = Callable[[Check, Checked], Iterable[Call]]
"""Returns the calls for blocks that a reader will need according to the first response to its query."""

AcceptPrefetched = Callable[[BlockRead, BlockBytes], bool]
"""Takes a block that was prefetched; returns False if the caller that asks for it has to get it from here."""


@dataclass(slots=True, eq=False)
class _Read:
    """A read in progress or queued. `timeout_s`: counted from when it is sent. `is_prefetch`: it has had no caller."""

    place: _ReadKey
    message: BlockRead
    timeout_s: float
    is_prefetch: bool = False
    callers: list[_Caller] = field(default_factory=list)


def _key_of(node: str, message: BlockRead) -> _ReadKey:
    return _ReadKey(node, message.file, message.offset, message.length, message.owner)


@dataclass(slots=True, eq=False)
class _Caller:
    """A caller of a read. `timeout_s`: counted from when it is sent. `timer`: for a time-out before the read ends."""

    read: _Read
    timeout_s: float
    then: Then
    timer: asyncio.TimerHandle | None = None

    def stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None


class SharedBlockReads(TransportLayer):
    """A transport on which identical concurrent block reads share one call, with at most `max_reads` in flight."""

    def __init__(
        self,
        transport: Transport,
        *,
        max_reads: int = defaults.CACHE_BLOCK_READS,
        counters: Counters | None = None,
        to_prefetch: BlocksToPrefetch = lambda query, answer: (),
        accept: AcceptPrefetched = lambda query, answer: False,
    ) -> None:
        """Counters: block_reads_waiting (queued now), block_reads_given_up (whose callers had all given up),
        early_block_reads.
        """
        super().__init__(transport)
        self._counters = counters or Counters()
        self._to_prefetch = to_prefetch
        self._accept = accept
        self._free = max_reads
        self._reserved = max_reads - max_reads // 2  # free calls that prefetches leave to others
        self._kept: OrderedDict[_ReadKey, BlockBytes] = OrderedDict()
        self._kept_bytes = 0
        self._joinable: dict[_ReadKey, _Read] = {}  # reads that further callers may join
        self._queue: dict[_Read, None] = {}  # first come, first served
        self._in_flight: set[_Read] = set()
        self._starting = False

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Call `node`, and return its response.

        Raises CallError if there is no response within `timeout_s` after the call was sent, or if it was not sent
        within the message's own time-out.
        """
        if not isinstance(message, BlockRead):
            return await self._transport.call(node, message, timeout_s)
        if (kept := self._take_kept(_key_of(node, message))) is not None:
            return kept
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        caller = self._join(node, message, timeout_s, partial(resolve, answer))
        try:
            return await answer
        finally:
            self._leave(caller)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a `call`."""
        if isinstance(message, BlockRead):
            if (kept := self._take_kept(_key_of(node, message))) is not None:
                then(kept)
            else:
                self._join(node, message, timeout_s, then)
        elif isinstance(message, Check):
            self._transport.begin(node, message, timeout_s, partial(self._on_checked, message, then))
        elif isinstance(message, Ping):
            self._transport.begin(node, message, timeout_s, partial(self._on_ping_result, node, then))
        else:
            self._transport.begin(node, message, timeout_s, then)

    def prefetch(self, calls: Iterable[Call]) -> None:
        """Start block reads that will probably be needed, as far as the limit leaves room."""
        for call in calls:
            assert isinstance(call.message, BlockRead), "only blocks are prefetched"
            place = _key_of(call.node, call.message)
            if place in self._joinable or place in self._kept or self._queue or self._free <= self._reserved:
                continue
            read = self._joinable[place] = _Read(place, call.message, call.timeout_s, is_prefetch=True)
            self._counters.add("early_block_reads")
            self._send(read)

    def _on_checked(self, query: Check, then: Then, outcome: Message | Exception) -> None:
        """Pass on a response of a storage node, and prefetch the blocks that it links to."""
        if isinstance(outcome, Checked) and outcome.links:
            with suppress(TimeTierError, LookupError, ValueError):  # `then` finds out what is wrong with the response
                self.prefetch(self._to_prefetch(query, outcome))
        then(outcome)

    def _keep(self, place: _ReadKey, block: BlockBytes) -> None:
        """Keep a block for the caller that will ask for it. Beyond the limit the oldest are dropped."""
        self._take_kept(place)
        self._kept[place] = block
        self._kept_bytes += len(block.data)
        while len(self._kept) > _MAX_KEPT or self._kept_bytes > _MAX_KEPT_BYTES:
            _, oldest = self._kept.popitem(last=False)
            self._kept_bytes -= len(oldest.data)

    def _take_kept(self, place: _ReadKey) -> BlockBytes | None:
        block = self._kept.pop(place, None)
        if block is not None:
            self._kept_bytes -= len(block.data)
        return block

    def _on_ping_result(self, node: str, then: Then, outcome: Message | Exception) -> None:
        """Pass on the result of a ping. If it failed, abort the node's reads, so that they don't block others."""
        if isinstance(outcome, Exception):
            for read in [read for read in self._in_flight if read.place.node == node]:
                self._ended(read, CallError(f"{node} did not answer a ping", sent=True))
        then(outcome)

    def _join(self, node: str, message: BlockRead, timeout_s: float, then: Then) -> _Caller:
        place = _key_of(node, message)
        read = self._joinable.get(place)
        if read is None or read.timeout_s < timeout_s:  # a caller with a longer time-out must not fail early with it
            read = self._joinable[place] = _Read(place, message, timeout_s)
            self._queue[read] = None
        read.is_prefetch = False
        caller = _Caller(read, timeout_s, then)
        read.callers.append(caller)
        self._start()
        if read in self._queue:
            wait_s = message.timeout_ms / 1_000 or timeout_s
            caller.timer = asyncio.get_running_loop().call_later(wait_s, self._time_out, caller)
            self._counters.set("block_reads_waiting", len(self._queue))
        elif caller in read.callers:
            self._set_timer(caller)
        return caller

    def _start(self) -> None:
        """Send queued reads as far as the limit allows."""
        if self._starting:
            return  # a call ended at once: the loop below continues with the next one
        self._starting = True
        try:
            while self._free and self._queue:
                read = next(iter(self._queue))
                self._dequeue(read)
                self._send(read)
        finally:
            self._starting = False

    def _send(self, read: _Read) -> None:
        self._in_flight.add(read)
        self._free -= 1
        for caller in read.callers:
            caller.stop_timer()
            self._set_timer(caller)
        # After the time-out its callers try another replica, so the cold node may drop the read then.
        query = structs.replace(read.message, timeout_ms=max(1, int(read.timeout_s * 1_000)))
        ended = partial(self._ended, read)
        try:
            self._transport.begin(read.place.node, query, read.timeout_s, ended)
        except Exception as error:
            ended(error)

    def _ended(self, read: _Read, outcome: Message | Exception) -> None:
        if read not in self._in_flight:
            return  # it was aborted
        self._in_flight.remove(read)
        self._free += 1
        self._forget(read)
        callers, read.callers = read.callers, []
        if read.is_prefetch and isinstance(outcome, BlockBytes) and not self._accept(read.message, outcome):
            self._keep(read.place, outcome)
        self._start()
        for caller in callers:
            caller.stop_timer()
            caller.then(outcome)

    def _set_timer(self, caller: _Caller) -> None:
        """Set a timer for a caller whose time-out is shorter than that of the call that it shares."""
        if caller.timer is None and caller.timeout_s < caller.read.timeout_s:
            caller.timer = asyncio.get_running_loop().call_later(caller.timeout_s, self._time_out, caller)

    def _time_out(self, caller: _Caller) -> None:
        """Time out a caller, whether its read is queued or in progress."""
        is_queued = caller.read in self._queue
        self._leave(caller)
        reason = (
            NOT_SENT if is_queued else f"{caller.read.place.node} returned no block within {seconds(caller.timeout_s)}"
        )
        caller.then(CallError(reason, sent=not is_queued))

    def _leave(self, caller: _Caller) -> None:
        """Remove a caller, if it is still waiting."""
        read = caller.read
        if caller not in read.callers:
            return
        caller.stop_timer()
        read.callers.remove(caller)
        if not read.callers:
            self._counters.add("block_reads_given_up")
            if read in self._queue:
                self._dequeue(read)
                self._forget(read)

    def _dequeue(self, read: _Read) -> None:
        del self._queue[read]
        self._counters.set("block_reads_waiting", len(self._queue))

    def _forget(self, read: _Read) -> None:
        if self._joinable.get(read.place) is read:
            del self._joinable[read.place]

    async def close(self) -> None:
        """Fail queued reads. The transport below, and with it the reads in progress, belongs to its creator."""
        for read in list(self._queue):
            for caller in list(read.callers):
                self._time_out(caller)
