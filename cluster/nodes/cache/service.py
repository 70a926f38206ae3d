"""The memory tier's node: serves strongly consistent reads of one storage group, merged into batches.

Reads that a cached page covers are answered from it once the page is revalidated: one revalidation at a time, for
all reads that arrived meanwhile. The others take a strong read (`read_scheduler.py`) beside the revalidation. A node
with a budget of 0 caches no pages and serves the same reads; so do storage nodes while no cache node is available.
"""

from __future__ import annotations

import json
import logging
import random
import time
from collections.abc import Callable, Collection
from functools import partial
from itertools import filterfalse
from typing import Any, cast

from ...base.status.nodes import CacheStatus
from ...base.support import native_code
from ...base.support.admission import overloaded
from ...base.support.counters import Counters
from ...base.support.shared_timer import SharedTimer
from ...errors import InvalidRequest, Unavailable
from ...infra.scripting.drive import ScriptRun
from ...infra.scripting.health.speed_watch import SpeedWatch
from ...infra.transports.base import Reply, Transport, call_fast_path, still_wanted
from ...model.blocks.block import DecodedBlock
from ...model.blocks.block_cache import BlockCache
from ...model.config import defaults
from ...model.keys import MAX_BATCH_ITEMS
from ...model.messages import (
    DEFERRED,
    INVALID,
    MISPLACED,
    AskCachedAges,
    AskReads,
    BarTimelines,
    Message,
    Ping,
    Pong,
    Purge,
    Purged,
    ReadFeed,
    ReadItems,
    ReadPages,
    ReadSpan,
    ReadSpans,
    Status,
    StatusRequest,
)
from ...model.placement.routing import Routing
from ...model.placement.topology import TablePolicy, Topology
from .client_reads import ClientRead, ItemsRead, PagesRead, checked_count
from .disk.disk_cache import DiskCache, DiskSettings, Loaded
from .excerpt_fetches import ExcerptFetches
from .feeds import FeedRead
from .liveness import LivenessTransport
from .lookups import Lookup
from .pages.page import CachedPage
from .pages.page_cache import PageCache
from .read_ages import ReadAgeCounter
from .read_batchers import ReadLimits
from .read_scheduler import ReadScheduler
from .read_stats import ReadStats
from .reader.requests import Read
from .reader.settings import ReaderSettings
from .reader.strong_reader import StrongReader
from .repaired_timelines import RepairedTimelines
from .revalidation_batcher import OnRevalidationDone, RevalidationBatcher, Unconfirmed
from .shared_block_reads import SharedBlockReads
from .spans import SpanRead, SpansRead

_log = logging.getLogger(__name__)

MAX_TIMEOUT_S = 60.0
_MAX_REVALIDATIONS = 16
_KINDS: dict[type[Message], Callable[[Any, PageCache, float, float], ClientRead]] = {
    ReadItems: ItemsRead,
    ReadPages: PagesRead,
    ReadFeed: FeedRead,
    ReadSpan: SpanRead,
    ReadSpans: SpansRead,
}


class CacheService:
    """A `Service` that answers reads for the timelines of one storage group."""

    def __init__(
        self,
        name: str,
        group: int,
        topology: Topology,
        transport: Transport,
        *,
        budget_bytes: int,
        page_items: int = defaults.CACHE_PAGE_ITEMS,
        block_cache_bytes: int = defaults.CACHE_BLOCK_CACHE_MB << 20,
        max_queued_requests: int = defaults.CACHE_MAX_QUEUED_REQUESTS,
        max_queued_bytes: int = defaults.CACHE_MAX_QUEUED_MB << 20,
        counters: Counters | None = None,
        seed: int = 0,
        settings: ReaderSettings | None = None,
        limits: ReadLimits | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_us: Callable[[], int] = lambda: time.time_ns() // 1_000,
        disk: DiskSettings | None = None,
    ) -> None:
        """`budget_bytes`: memory for pages; 0 disables the cache. `max_queued_requests`: maximum number of concurrent
        reads; further ones are rejected with `Unavailable`. `max_queued_bytes`: maximum size of answers that wait for
        the rest of their message; beyond it a read fails. `settings` overrides all other times and limits; `page_items`
        applies only without them. `limits`: of the batchers. `clock`: monotonic seconds. `wall_us`: microseconds since
        1970, for statistics only. `disk`: of the disk cache, None for none. Raises InvalidRequest.
        """
        _check_limits(budget_bytes, block_cache_bytes, max_queued_requests, page_items)
        self.name = name
        self.group = group
        self.counters = counters or Counters()
        self._clock = clock
        self._topology = topology
        self._routing = Routing(topology)
        self._cache = PageCache(budget_bytes)
        self._blocks: BlockCache[DecodedBlock] = BlockCache(block_cache_bytes)
        self._reader = StrongReader(
            self._routing,
            self._cache,
            self._blocks,
            clock=clock,
            random=random.Random(seed),
            settings=settings or ReaderSettings(page_items=page_items),
            counters=self.counters,
        )
        self._disk = None if disk is None else DiskCache(disk, self.counters, clock, seed)
        self._reader.disk = self._disk
        self._repaired = RepairedTimelines(self._cache, self._disk)
        read_ages = ReadAgeCounter(self._policy, clock=clock, wall_us=wall_us, random=random.Random(seed))
        self._stats = ReadStats(self._cache, read_ages, clock)
        self._limits = limits or ReadLimits()
        self._timer = SharedTimer()
        self._speeds = SpeedWatch(transport, self._reader.suspicion, lambda: self._topology, clock)
        self._liveness = LivenessTransport(self._speeds, self._reader.timeouts)
        self._transport = SharedBlockReads(
            self._liveness,
            max_reads=self._limits.block_reads,
            counters=self.counters,
            to_prefetch=self._reader.prefetcher.calls_for,
            accept=self._reader.prefetcher.accept,
        )
        self._max_queued_requests = max_queued_requests
        self._revalidating = 0  # reads that wait for the disk, or for a revalidation
        self._serving = True
        self._revalidations = RevalidationBatcher(
            self._begin_revalidation,
            batch_pages=self._limits.batch_reads,
            max_batches=_MAX_REVALIDATIONS,
            stall_s=self._limits.stall_s,
        )
        self._scheduler = ReadScheduler(
            name, self._reader, self._transport, self._timer, self._limits, max_queued_bytes, clock, self._update_gauges
        )
        self._excerpts = ExcerptFetches(self._reader, self._scheduler, self._liveness, self._timer)

    def _policy(self, table: str) -> TablePolicy | None:
        return self._topology.policy(table)

    # ------------------------------------------------------------ interface `Service`

    async def start(self) -> None:
        """Do nothing: the memory tier starts empty."""

    async def handle(self, message: Message) -> Message | None:
        """Respond to a message. Raises Unavailable if overloaded, InvalidRequest for unsupported messages."""
        if type(message) in _KINDS:
            return await call_fast_path(self.begin, message)
        if isinstance(message, StatusRequest):
            return Status(json.dumps(self.status()).encode())
        if isinstance(message, Ping):
            timeouts = self._reader.timeouts
            return Pong(majority_flush_us=round(timeouts.flushes.slowest_s(timeouts.clock()) * 1e6))
        if isinstance(message, BarTimelines):
            self._repaired.bar(list(filter(_is_timeline, message.timelines)))
            return Pong()
        if isinstance(message, Purge):
            is_done = self._disk is None or self._disk.purge(message.ticket)
            return Purged(is_done, "" if is_done else "the removal of its disk cache")
        if isinstance(message, AskReads | AskCachedAges):
            return await self._stats.answer(message)
        raise InvalidRequest(f"{self.name} is a cache node: it does not support {type(message).__name__} messages")

    def begin(self, message: Message, reply: Reply) -> bool:
        """Start reads without a task. Returns False for other messages. Raises what `handle` does."""
        kind = _KINDS.get(type(message))
        if kind is None:
            return False
        now = self._clock()
        deadline = now + _timeout_s(cast("ReadItems", message).timeout_ms)
        if self._disk is not None and not self._disk.is_empty:
            timelines = [message.timeline] if isinstance(message, ReadSpan) else cast("ReadItems", message).timelines
            if self._cache.barred:  # a load could outlast the bar
                timelines = list(filterfalse(self._cache.is_barred, timelines))
            if absent := dict.fromkeys(filterfalse(self._cache.pages.__contains__, timelines)):
                self._require_room(count := checked_count(timelines))
                self._revalidating += count
                self._disk.load(absent, partial(self._read_loaded, message, count, deadline, reply))
                return True
        self._read(kind(message, self._cache, now, deadline), deadline, reply)
        return True

    def update(self, topology: Topology) -> None:
        """Use a later topology.

        Pages of buckets that have left the group may stay until they are evicted: no replica of it confirms them.
        """
        if topology.epoch > self._topology.epoch:
            self._topology = topology
            self._routing = Routing(topology)
            self._reader.update(self._routing)
            self._stats.read_ages.forget_policies()

    def status(self) -> CacheStatus:
        """Return the node's state and counters."""
        self._update_gauges()
        return {
            "name": self.name,
            "state": "serving" if self._serving else "stopped",
            "reason": "",
            "group": self.group,
            "epoch": self._topology.epoch,
            "native": native_code.IN_USE,
            "suspected": self._reader.suspicion.names(),
            "disk_cache": None if self._disk is None else self._disk.status(),
            "counters": self.counters.read(),
        }

    async def stop(self) -> None:
        """Cancel all reads; their callers get Unavailable."""
        self._serving = False
        self._scheduler.refuse()
        self._revalidations.stop()
        self._excerpts.stop()
        self._scheduler.stop()
        self._speeds.stop()
        self._repaired.stop()
        if self._disk is not None:
            self._disk.stop()
        await self._transport.close()

    def _update_gauges(self) -> None:
        gauges = self.counters.gauges  # set directly, since this follows every batch
        gauges["bytes"] = self._cache.nbytes
        gauges["entries"] = len(self._cache)
        gauges["block_bytes"] = self._blocks.nbytes
        gauges["evictions"] = self._cache.evictions
        gauges["queue"] = self._revalidating + self._excerpts.waiting + self._scheduler.open
        gauges["answer_bytes"] = self._scheduler.answer_bytes

    # ------------------------------------------------------------ requests

    def _read_loaded(self, message: Message, count: int, deadline: float, reply: Reply, found: Loaded) -> None:
        """Go on with a message of `count` reads, for which the disk had these pages."""
        self._revalidating -= count
        cache, applied = self._cache, self._reader.horizons.applied
        loaded = {timeline: applied(timeline, page) for timeline, page in found.items()}
        cache.add_loaded(loaded)
        try:
            request = _KINDS[type(message)](message, cache, self._clock(), deadline)
            request.loaded = loaded
            self._read(request, deadline, reply)
        except Exception as error:
            reply(error)
        cache.end_loading(loaded)  # while the replicas work

    def _read(self, request: ClientRead, deadline: float, reply: Reply) -> None:
        """Answer a request. A feed first gets excerpts for its timelines without a page."""
        self.counters.totals["requests"] += 1
        self._require_room(len(request.lookup.pages))
        if (
            type(request) is FeedRead
            and request.lookup.rest
            and (absent := self._served(request.timelines, request.lookup.rest, request.outcomes))
        ):
            then = partial(self._read_found, request, deadline)
            self._excerpts.fetch(request, request.first_excerpts(absent), reply, then)
        else:
            self._read_found(request, deadline, reply)

    def _read_found(self, request: ClientRead, deadline: float, reply: Reply) -> None:
        """Revalidate the pages of a request, read the rest and those that are not revalidated, and reply."""
        lookup, scheduler, wanted = request.lookup, self._scheduler, still_wanted(reply)
        may_defer = request.may_defer and _has_only_stragglers(lookup)
        missing = 0 if may_defer else len(lookup.rest)
        go_on = partial(self._go_on, request, deadline, reply, wanted)
        early = self._reads_of(request, lookup.rest) if missing else ()  # misses share the revalidation's round trip
        ticket = scheduler.open_ticket(early, deadline, reply, go_on, wanted) if early else None

        def revalidated() -> None:
            if may_defer and _has_only_stragglers(lookup):
                for index in lookup.rest:
                    request.outcomes[index] = DEFERRED
                self.counters.totals["deferred_reads"] += len(lookup.rest)
                go_on()
                return
            late = self._reads_of(request, lookup.rest[missing:]) if len(lookup.rest) > missing else ()
            if ticket is not None:
                scheduler.close_ticket(ticket, late)
            else:
                scheduler.read_all(late, deadline, reply, go_on, wanted)

        self._revalidate(request, reply, revalidated, len(lookup.pages) - len(early))

    def _go_on(self, request: ClientRead, deadline: float, reply: Reply, wanted: Callable[[], bool]) -> None:
        """Begin the next round of reads, or reply if none is needed."""
        if type(request) is FeedRead and (query := self._excerpts.next_query(request)):
            self._excerpts.fetch(request, query, reply, partial(self._go_on, request, deadline, wanted=wanted))
        elif reads := request.next_reads():
            go_on = partial(self._go_on, request, deadline, reply, wanted)
            self._scheduler.read_all(reads, deadline, reply, go_on, wanted)
        else:
            self.counters.totals["items"] += len(request.outcomes) - request.outcomes.count(DEFERRED)
            reply(request.answer())
            request.count(self._stats)

    def _reads_of(self, request: ClientRead, indices: list[int]) -> Collection[Read]:
        return request.reads_of(self._served(request.timelines, indices, request.outcomes))

    def _served(self, timelines: list[bytes], indices: list[int], outcomes: bytearray) -> list[int]:
        """Return those of `indices` whose timelines this group serves, and set the outcomes of the others.

        An invalid one must not get into a batch shared with others.
        """
        valid, served = [], []
        for index in indices:
            if _is_timeline(timelines[index]):
                valid.append(index)
            else:
                outcomes[index] = INVALID
        groups = self._routing.storage_groups([timelines[index] for index in valid])
        for index, group in zip(valid, groups, strict=True):
            if group == self.group:
                served.append(index)
            else:
                outcomes[index] = MISPLACED
        return served

    def _require_room(self, count: int) -> None:
        """Raise Unavailable if the node can't take so many reads."""
        if not self._serving:
            raise Unavailable(f"{self.name} is stopping")
        unanswered = self._revalidating + self._excerpts.waiting + self._scheduler.open
        if unanswered + count > self._max_queued_requests:
            self.counters.add("refused", count)
            raise overloaded(
                f"{self.name} is overloaded: {unanswered} reads are in progress, the limit is "
                f"{self._max_queued_requests}"
            )

    def _revalidate(self, request: ClientRead, reply: Reply, then: Callable[[], None], count: int) -> None:
        """Revalidate the pages that cover reads of a message, then call `then`. `count`: the reads that wait for it."""
        lookup = request.lookup
        if len(lookup.pages) == len(lookup.rest):
            then()
            return
        self._revalidating += count
        self._revalidations.revalidate(
            lookup.covered(), partial(self._on_revalidation, request, reply, then, count, True)
        )

    def _on_revalidation(
        self,
        request: ClientRead,
        reply: Reply,
        then: Callable[[], None],
        count: int,
        is_first: bool,
        unconfirmed: Unconfirmed,
    ) -> None:
        lookup, totals = request.lookup, self.counters.totals
        if unconfirmed:
            again = self._replace_pages(request, unconfirmed, is_first)
            lookup.drop(unconfirmed)
            if again:
                self._revalidations.revalidate(
                    again, partial(self._on_revalidation, request, reply, then, count, False)
                )
                return
        self._revalidating -= count
        totals["hits"] += len(lookup.pages) - len(lookup.rest)
        if request.loaded:
            missed = {request.timelines[index] for index in lookup.rest}
            totals["disk_hits"] += len(request.loaded) - len(missed.intersection(request.loaded))
        try:
            then()
        except Exception as error:
            reply(error)

    def _replace_pages(self, request: ClientRead, unconfirmed: Unconfirmed, by_horizons: bool) -> list[CachedPage]:
        """Put later pages in the place of unconfirmed ones.

        Return those of a later horizon, which need another revalidation.
        """
        cut: dict[CachedPage, CachedPage] = {}
        for index, page in [(index, page) for index, page in enumerate(request.lookup.pages) if page in unconfirmed]:
            if (later := unconfirmed[page]) is not None:
                request.lookup.replace(index, later)
            elif by_horizons:
                timeline = request.timelines[index]
                later = cut[page] if page in cut else self._reader.horizons.applied(timeline, page)
                if later is not page and request.lookup.replace(index, later):
                    cut[page] = later
                    if self._cache.peek(timeline) is page:
                        self._cache.put(timeline, later)
        return list(cut.values())

    def _begin_revalidation(self, pages: list[CachedPage], on_done: OnRevalidationDone) -> ScriptRun[list[int]]:
        """Start to revalidate pages, and report those for which it failed."""
        later: dict[CachedPage, CachedPage] = {}

        def done(running: ScriptRun[list[int]]) -> None:
            try:
                indices = running.result()
            except Exception as error:
                _log.warning("%s: can't prove that pages are current: %r", self.name, error)
                on_done(dict.fromkeys(pages))
                return
            if self._reader.suspicion:
                self._scheduler.probe()
            on_done({pages[index]: later.get(pages[index]) for index in indices} if indices else {})

        running = ScriptRun(self._reader.revalidate(pages, self.group, later), self._liveness, done, None, self._timer)
        running.start()
        return running


def _check_limits(budget_bytes: int, block_cache_bytes: int, max_queued_requests: int, page_items: int) -> None:
    """Check the arguments of a service. Raises InvalidRequest."""
    for argument, value in (("budget_bytes", budget_bytes), ("block_cache_bytes", block_cache_bytes)):
        if value < 0:
            raise InvalidRequest(f"{argument}={value}: pass 0 or more bytes")
    if max_queued_requests < 1 or not 1 <= page_items <= MAX_BATCH_ITEMS:
        raise InvalidRequest(
            f"max_queued_requests={max_queued_requests}, page_items={page_items}: pass 1 or more, "
            f"and at most {MAX_BATCH_ITEMS} page_items"
        )


def _timeout_s(timeout_ms: int) -> float:
    return min(max(timeout_ms, 1) / 1000, MAX_TIMEOUT_S)


def _has_only_stragglers(lookup: Lookup) -> bool:
    """Return whether so few reads lack a page that sending them again costs less than the others gain."""
    rest, reads = len(lookup.rest), len(lookup.pages)
    return 2 * rest < reads and rest <= max(4, reads // 8)


def _is_timeline(key: bytes) -> bool:
    """Return whether the bytes have the form of a timeline key."""
    if len(key) < 6:
        return False
    end = 5 + key[4]
    return len(key) > end and len(key) == end + 1 + key[end]
