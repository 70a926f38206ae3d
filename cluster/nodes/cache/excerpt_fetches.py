"""Fetches excerpts for the feeds of a cache node (`reader/excerpts.py`), and puts them into its cache.

A feed that needs an excerpt which is being fetched waits for that fetch. This is safe although the fetch is older than
the feed, since an excerpt proves nothing: each feed has its pages revalidated afterwards.

Excerpts count towards the node's limit of unsent responses, from their request until their feed is answered. A feed
that gets none, for whatever reason, takes strong reads instead.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from ...base.support.shared_timer import SharedTimer
from ...infra.scripting.drive import ScriptRun
from ...infra.transports.base import Reply, Transport, still_wanted
from ...model.messages import MAX_EXCERPTS, MAX_EXCERPTS_BYTES, Message
from .feeds import FeedRead
from .pages.labels import MAX_REPLICAS
from .pages.page import CachedPage
from .pages.page_columns import NO_PAGE
from .read_scheduler import ReadScheduler
from .reader.excerpts import ExcerptQuery, Place
from .reader.strong_reader import StrongReader

_log = logging.getLogger(__name__)

MAX_FETCHES = 16  # in progress; further ones wait
_FETCH_BYTES = (MAX_REPLICAS + 1) * MAX_EXCERPTS_BYTES  # the items of each replica, and the heads
_SHARE_OF_TIME = 0.5  # of a feed's remaining time, so that strong reads can take over

Found = dict[Place, CachedPage]


class HoldingReply:
    """The `Reply` of a feed, which ends the count of its excerpts. `nbytes`: their size."""

    def __init__(self, reply: Reply, scheduler: ReadScheduler) -> None:
        self.nbytes = 0
        self.is_wanted = still_wanted(reply)
        self._reply = reply
        self._scheduler = scheduler

    def __call__(self, outcome: Message | Exception | None) -> None:
        self._scheduler.release(self.nbytes)
        self.nbytes = 0
        self._reply(outcome)


@dataclass(slots=True, eq=False)
class _Waiter:
    """A feed that waits for `left` fetches."""

    feed: FeedRead
    reply: HoldingReply
    then: Callable[[Reply], None]
    left: int = 0


@dataclass(slots=True, eq=False)
class _Fetch:
    """`waiters`: with the places that each wants of it."""

    query: ExcerptQuery
    waiters: dict[_Waiter, list[Place]] = field(default_factory=dict)


class ExcerptFetches:
    """The fetches of one node. `waiting`: the number of timelines in the feeds that wait for any."""

    def __init__(
        self, reader: StrongReader, scheduler: ReadScheduler, transport: Transport, timer: SharedTimer
    ) -> None:
        self.waiting = 0
        self._reader = reader
        self._scheduler = scheduler
        self._transport = transport
        self._timer = timer
        self._by_place: dict[Place, _Fetch] = {}
        self._queue: deque[_Fetch] = deque()
        self._running: dict[ScriptRun[Found], _Fetch] = {}
        self._is_starting = self._is_stopped = False

    def next_query(self, feed: FeedRead) -> ExcerptQuery | None:
        """Keep what a feed has gained since its revalidation began. Return the query that extends its pages, if any."""
        reader, pages = self._reader, feed.lookup.pages
        if feed.fetched:
            revalidated = [index for index in feed.fetched if pages[index] is not NO_PAGE]
            feed.fetched.clear()
            reader.counters.add("hits", -len(revalidated))  # as which the revalidation has just counted them
            reader.counters.add("misses", len(revalidated))
            for index in revalidated if reader.disk is not None else ():
                reader.store(feed.timelines[index], pages[index], feed.began)
        while feed.longer:
            reader.cache_longer(*feed.longer.pop(), feed.began)
        return None if self._is_stopped else feed.next_excerpts()

    def fetch(self, feed: FeedRead, query: ExcerptQuery, reply: Reply, then: Callable[[Reply], None]) -> None:
        """Give a feed the excerpts that are found. Then call `then`, with the reply to use from there on."""
        waiter = _Waiter(feed, reply if isinstance(reply, HoldingReply) else HoldingReply(reply, self._scheduler), then)
        own: _Fetch | None = None
        for place in query.places:
            if (fetch := self._by_place.get(place)) is None:
                if own is None or len(own.query.places) == MAX_EXCERPTS:
                    self._queue.append(own := _Fetch(query._replace(places=[])))
                fetch = self._by_place[place] = own
                own.query.places.append(place)
            if waiter not in fetch.waiters:
                fetch.waiters[waiter] = []
                waiter.left += 1
            fetch.waiters[waiter].append(place)
        self.waiting += len(feed.timelines)
        self._start_queued()

    def stop(self) -> None:
        """Cancel all fetches. Their feeds go on without excerpts."""
        self._is_stopped = True
        running, self._running = self._running, {}
        for script, fetch in running.items():
            script.cancel()
            self._scheduler.release(_FETCH_BYTES)
            self._end(fetch, {})
        self._start_queued()

    def _start_queued(self) -> None:
        if self._is_starting:
            return  # a fetch ended at once: the loop below continues with the next one
        self._is_starting = True
        try:
            while self._queue and len(self._running) < MAX_FETCHES:
                fetch = self._queue.popleft()
                deadlines = [waiter.feed.deadline for waiter in fetch.waiters if waiter.reply.is_wanted()]
                left_s = max(deadlines) - self._reader.timeouts.clock() if deadlines else 0.0
                if left_s > 0 and not self._is_stopped and self._scheduler.hold(_FETCH_BYTES):
                    self._start(fetch, _SHARE_OF_TIME * left_s)
                else:
                    self._end(fetch, {})
        finally:
            self._is_starting = False

    def _start(self, fetch: _Fetch, left_s: float) -> None:
        script = self._reader.excerpts.read(fetch.query, left_s, will_stay=self._reader.cache.has_room)
        running = ScriptRun(script, self._transport, self._on_done, None, self._timer)
        self._running[running] = fetch
        running.start()

    def _on_done(self, running: ScriptRun[Found]) -> None:
        fetch = self._running.pop(running)
        self._scheduler.release(_FETCH_BYTES)
        try:
            found = running.result()
        except Exception as error:
            _log.warning("%s: can't read the pieces of a feed: %r", self._scheduler.name, error)
            found = {}
        cache = self._reader.cache
        newest = {timeline: page for (timeline, bound), page in found.items() if not bound}
        cache.add_loaded(newest)
        self._end(fetch, found)
        cache.end_loading(newest)  # while the replicas work on the revalidation
        self._start_queued()

    def _end(self, fetch: _Fetch, found: Found) -> None:
        for place in fetch.query.places:
            del self._by_place[place]
        for waiter, places in fetch.waiters.items():
            its = {place: found[place] for place in places if place in found}
            if self._scheduler.hold(nbytes := sum([page.nbytes for page in its.values()])):
                waiter.reply.nbytes += nbytes
                waiter.feed.take_excerpts(its)
            waiter.left -= 1
            if not waiter.left:
                self.waiting -= len(waiter.feed.timelines)
                try:
                    waiter.then(waiter.reply)
                except Exception as error:
                    waiter.reply(error)
