"""Runs the strong reads by which a replica counts the items of a timeline (`writes/shortening.py`)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ...errors import TimeTierError
from ...model.keys import item_key
from ...model.messages import CORRUPT, OK, UNAVAILABLE, ReadSpan, SpanPart, decode, encode
from ..cache.service import CacheService
from ..replica.replica import Replica
from ..replica.writes.item_counts import CountedPart, PartRead
from ..replica.writes.shortening import PendingCount
from .context import NodeContext
from .steps import Steps

_AT_ONCE = 1_000  # leaves most of the reader's queue to clients
_TIMEOUT_MS = 10_000


class CountReads:
    """The reads of one storage node, through its own reader."""

    def __init__(self, node: NodeContext, steps: Steps, reader: CacheService) -> None:
        self._node = node
        self._steps = steps
        self._reader = reader
        self._room = asyncio.Semaphore(_AT_ONCE)

    def begin(self, replica: Replica, count: PendingCount, read: PartRead) -> None:
        """Start a read, whose answer goes to the replica."""
        self._node.tasks.spawn("item-count", self._run(replica, count, read))

    async def _run(self, replica: Replica, count: PendingCount, read: PartRead) -> None:
        async with self._room:
            found = await self._read(count.timeline, read)
        with suppress(TimeTierError):  # the boot of the replica has ended, and its requests with it
            self._steps.of(replica)(lambda _: replica.counted(self._node.now(), count, found))

    async def _read(self, timeline: bytes, read: PartRead) -> CountedPart | int:
        """Return the part that was read; after a failure, the outcome for the requests that wait for it."""
        epoch, counted = self._node.topology.epoch, not read.with_keys
        query = ReadSpan(epoch, timeline, read.low, read.high, read.limit, False, counted, _TIMEOUT_MS, own=True)
        try:
            answer = await self._reader.handle(query)
        except TimeTierError:
            return UNAVAILABLE
        assert answer is not None
        part = decode(encode(answer))  # its items are packed for the wire
        assert isinstance(part, SpanPart)
        if part.outcome != OK:
            return CORRUPT if part.outcome == CORRUPT else UNAVAILABLE
        items = list(reversed(part.items))
        keys = [item_key(item.timestamp, item.id) for item in items]
        writes = [(item.version, item.written_us) for item in items]
        return CountedPart(part.end or read.low, read.high, part.version, part.count, keys, writes)
