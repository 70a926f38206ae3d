"""Merging of reads: those that arrive while a batch is in progress form the next batch.

Cache hits take a lighter batcher; `revalidation_batcher.py` says why.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from ...model.config import defaults
from .reader.requests import Read

if TYPE_CHECKING:
    from ...model.config.model import CacheConfig

_FETCH_BYTES = 32 << 20  # maximum size of the responses to one fetch
_HEAVY_BYTES = 16 << 20  # maximum memory of a job that reads blocks or one large page
MAX_FETCH_ITEMS = 4_096  # items after which a fetch takes no further page, since a storage node serves it in one step
_MAX_SCANNED = 4  # times the batch size: number of queued reads examined for one batch


@dataclass(frozen=True, slots=True)
class ReadLimits:
    """Limits of a cache node's batchers.

    `batch_reads`: maximum number of reads of the fast batcher in one version check. `fetch_reads`: of timelines in a
    fetch from the storage tier. `fetched_bytes`: memory for all fetches and block reads in progress; it limits their
    number. `stall_s`: a batch that takes longer no longer delays the next one. `block_reads`: concurrent reads from
    the cold nodes, over all pages.
    """

    batch_reads: int = defaults.CACHE_BATCH_READS
    fetch_reads: int = defaults.CACHE_FETCH_READS
    fetched_bytes: int = defaults.CACHE_MAX_FETCHED_MB << 20
    stall_s: float = defaults.CACHE_STALL_MS / 1_000
    block_reads: int = defaults.CACHE_BLOCK_READS

    @property
    def max_fetches(self) -> int:
        """Maximum number of concurrent fetches, which get half of the memory."""
        return max(1, self.fetched_bytes // 2 // _FETCH_BYTES)

    @property
    def max_heavy_jobs(self) -> int:
        """Maximum number of concurrent jobs that read blocks or one large page, which get the other half."""
        return max(1, self.fetched_bytes // 2 // _HEAVY_BYTES)


def limits_of(config: CacheConfig) -> ReadLimits:
    """Return the limits from the configuration."""
    return ReadLimits(
        batch_reads=config.batch_reads,
        fetch_reads=config.fetch_reads,
        fetched_bytes=config.max_fetched_mb << 20,
        stall_s=config.stall_ms / 1_000,
        block_reads=config.block_reads,
    )


class ReadBatcher:
    """A queue of reads, with `parallel` batches in progress at a time.

    A batch that takes longer than `stall_s` (a replica is paused, say) no longer delays the next one, as long as
    fewer than `max_batches` are in progress. `one_per_timeline`: a timeline is in one batch at a time, so that reads
    that arrive during a fetch can use its result, and `batch_reads` counts timelines.
    """

    def __init__(
        self,
        start: Callable[[list[Read], Callable[[], None]], None],
        *,
        parallel: int,
        batch_reads: int,
        max_batches: int,
        stall_s: float,
        one_per_timeline: bool,
    ) -> None:
        """`start` begins a batch, and calls back once when it is answered or passed on; it raises nothing."""
        self._start = start
        self._parallel = parallel
        self._batch_reads = batch_reads
        self._max_batches = max_batches
        self._stall_s = stall_s
        self._one_per_timeline = one_per_timeline
        self._queue: deque[Read] = deque()
        self._busy: set[bytes] = set()
        self._running = 0
        self._blocking: dict[object, float] = {}  # batches that delay the next one, and when they began
        self._timer: asyncio.TimerHandle | None = None  # set while reads wait for those
        self._starting = False  # `_start_batches` is running

    def __len__(self) -> int:
        return len(self._queue)

    def put(self, reads: Iterable[Read]) -> None:
        """Queue reads; they start at once if no batch delays them."""
        self._queue.extend(reads)
        self._start_batches()

    def stop(self) -> None:
        """Drop queued reads, and start no more batches."""
        self._queue.clear()
        self._max_batches = 0
        if self._timer is not None:
            self._timer.cancel()

    def _start_batches(self) -> None:
        if self._starting:
            return  # a batch ended at once: the loop below continues with the next one
        self._starting = True
        loop = asyncio.get_running_loop()
        try:
            while self._queue and len(self._blocking) < self._parallel and self._running < self._max_batches:
                batch = self._next_batch()
                if not batch:
                    break
                timelines = {read.timeline for read in batch} if self._one_per_timeline else set()
                self._busy |= timelines
                self._running += 1
                self._blocking[token := object()] = loop.time()
                self._start(batch, partial(self._finished, token, timelines))
        finally:
            self._starting = False
        if self._queue and self._blocking and self._timer is None:
            oldest, began = next(iter(self._blocking.items()))
            self._timer = loop.call_at(began + self._stall_s, self._skip_stalled, oldest)

    def _next_batch(self) -> list[Read]:
        queue = self._queue
        if not self._one_per_timeline:
            return [queue.popleft() for _ in range(min(self._batch_reads, len(queue)))]
        batch: list[Read] = []
        skipped: list[Read] = []
        timelines: set[bytes] = set()
        items = 0
        for _ in range(min(self._batch_reads * _MAX_SCANNED, len(queue))):
            read = queue.popleft()
            if read.timeline in self._busy:
                skipped.append(read)
                continue
            timelines.add(read.timeline)
            if len(timelines) > self._batch_reads:
                skipped.append(read)
                break
            batch.append(read)
            items += read.limit
            if items >= MAX_FETCH_ITEMS:
                break
        queue.extendleft(reversed(skipped))
        return batch

    def _skip_stalled(self, oldest: object) -> None:
        """Let the next batch start although the oldest one is still in progress, if it is."""
        self._timer = None
        self._blocking.pop(oldest, None)
        self._start_batches()

    def _finished(self, token: object, timelines: set[bytes]) -> None:
        self._running -= 1
        self._blocking.pop(token, None)
        self._busy -= timelines
        if self._queue:
            self._start_batches()
