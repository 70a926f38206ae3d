"""Cache of the newest pages of timelines, in a cache node's memory (*pure*).

Its limit is the memory that the pages really occupy. Pages are in two queues, as in S3-FIFO (Yang, Zhang,
Qiu, Yue and Rashmi, "FIFO queues are all you need for cache eviction", 2023): a read only sets a flag, which is
evaluated when space is needed. A page starts on probation, which has a small share; if it was read again before its
eviction, it becomes protected, and is evicted after a whole round without a read. So a scan over many timelines,
each read once, passes through probation and leaves frequently read pages in place.
"""

from __future__ import annotations

from collections import OrderedDict, deque

from ....model.keys import bucket_of, is_system, system_timeline
from .page import CachedPage

_ENTRY_OVERHEAD_BYTES = 250  # key, dictionary entries of pages and queue
_MAX_REMEMBERED_MISSES = 8_192
_MAX_STAYING = 1_024


class PageCache:
    """Newest pages by timeline key, within `budget_bytes`. A budget of 0 disables the cache."""

    def __init__(self, budget_bytes: int, *, protected_share: float = 0.8) -> None:
        """`protected_share`: the part of the budget for pages that were read again.

        `pages`: by timeline; only the methods change it. `staying`: the last timelines whose pages came while there was
        plenty of room, or became protected; for the caller to take. `short`: timelines whose pages were fetched with no
        more items than a read asked for; the caller adds them.
        """
        self.budget_bytes = budget_bytes
        self.evictions = 0
        self.nbytes = 0
        self._probation_budget_bytes = int(budget_bytes * (1 - protected_share))
        self._probation_bytes = 0
        self.pages: dict[bytes, CachedPage] = {}
        # Both queues: oldest first. A plain dictionary would search its first entry among all that it has dropped.
        self._probation: OrderedDict[bytes, None] = OrderedDict()
        self._protected: OrderedDict[bytes, None] = OrderedDict()
        self.staying: deque[bytes] = deque(maxlen=_MAX_STAYING)
        self.short: set[bytes] = set()
        self.barred: set[bytes] = set()  # timelines that get no page; a system timeline stands for its bucket
        self._missed: OrderedDict[bytes, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self.pages)

    @property
    def has_room(self) -> bool:
        """Whether there is plenty of room, so that a new page displaces no other soon."""
        return self.nbytes + self._probation_budget_bytes < self.budget_bytes

    def get(self, timeline: bytes) -> CachedPage | None:
        """Return the page of a timeline, and flag it as used."""
        page = self.pages.get(timeline)
        if page is not None:
            page.used = True
        return page

    def peek(self, timeline: bytes) -> CachedPage | None:
        """Return the page of a timeline without flagging it as used."""
        return self.pages.get(timeline)

    def is_protected(self, timeline: bytes) -> bool:
        """Return whether a timeline has a page that stays as long as it is read."""
        return timeline in self._protected

    def timelines(self) -> list[bytes]:
        """Return the keys of all timelines that have a page."""
        return list(self.pages)

    def size_of(self, timeline: bytes) -> int:
        """Return the memory that the page of a timeline takes, 0 without one."""
        page = self.pages.get(timeline)
        return 0 if page is None else _size(timeline, page)

    def put(self, timeline: bytes, page: CachedPage) -> None:
        """Cache a page that includes the newest item, unless a later version is cached already."""
        size = _size(timeline, page)
        known = self.pages.get(timeline)
        if page.high or (known is not None and known.version > page.version):
            return
        if size > self.budget_bytes or (self.barred and self.is_barred(timeline)):
            self.drop(timeline)
            return
        self.pages[timeline] = page
        if known is None:
            self._probation[timeline] = None
            self._probation_bytes += size
            self._missed.pop(timeline, None)
            self.nbytes += size
            if self.has_room:
                self.staying.append(timeline)
        else:
            page.used = known.used
            grown = size - _size(timeline, known)
            self.nbytes += grown
            if timeline in self._probation:
                self._probation_bytes += grown
        self._evict()

    def add_loaded(self, loaded: dict[bytes, CachedPage]) -> None:
        """Add pages from the disk for timelines that have none. Nothing is evicted before `end_loading`."""
        size = 0
        for timeline, page in loaded.items():
            if timeline not in self.pages and not (self.barred and self.is_barred(timeline)):
                self.pages[timeline] = page
                self._probation[timeline] = None
                size += _size(timeline, page)
        self._probation_bytes += size
        self.nbytes += size

    def end_loading(self, loaded: dict[bytes, CachedPage]) -> None:
        """Make room, once the reads have found these pages. Only a further read shows that one is worth memory."""
        for page in loaded.values():
            page.used = False
        self._evict()

    def drop(self, timeline: bytes) -> None:
        """Remove a timeline's page, if there is one."""
        page = self.pages.pop(timeline, None)
        if page is None:
            return
        size = _size(timeline, page)
        self.nbytes -= size
        self.short.discard(timeline)
        if timeline in self._probation:
            del self._probation[timeline]
            self._probation_bytes -= size
        else:
            del self._protected[timeline]

    def bar(self, timelines: list[bytes]) -> None:
        """Add timelines to `barred`, and drop their pages."""
        added = set(timelines) - self.barred
        self.barred |= added
        for timeline in filter(self.is_barred, list(self.pages) if any(map(is_system, added)) else added):
            self.drop(timeline)

    def is_barred(self, timeline: bytes) -> bool:
        return timeline in self.barred or system_timeline(bucket_of(timeline)) in self.barred

    def is_warm(self, timeline: bytes) -> bool:
        """Return whether a timeline without a page was requested before, recently; record this request.

        Reads of single items fetch a page only for such timelines: for one read it would not pay off.
        """
        if not self.budget_bytes:
            return False
        if timeline in self._missed:
            return True
        self._missed[timeline] = None
        if len(self._missed) > _MAX_REMEMBERED_MISSES:
            self._missed.popitem(last=False)
        return False

    def forget_request(self, timeline: bytes) -> None:
        """Take back what `is_warm` has recorded, since a page would not have answered the request."""
        self._missed.pop(timeline, None)

    def _evict(self) -> None:
        while self.nbytes > self.budget_bytes:
            on_probation = self._probation_bytes > self._probation_budget_bytes or not self._protected
            timeline = next(iter(self._probation if on_probation else self._protected))
            page = self.pages[timeline]
            if not page.used:
                self.drop(timeline)
                self.evictions += 1
                continue
            page.used = False
            if on_probation:
                del self._probation[timeline]
                self._probation_bytes -= _size(timeline, page)
                self.staying.append(timeline)
            else:
                del self._protected[timeline]
            self._protected[timeline] = None  # as the newest entry


def _size(timeline: bytes, page: CachedPage) -> int:
    return len(timeline) + _ENTRY_OVERHEAD_BYTES + page.nbytes
