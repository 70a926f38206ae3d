"""Buffers the log entries that an event stream has read but not yet sent. Streams of one timeline share the entries."""

from __future__ import annotations

from ....access.requests.read_requests import PageResults, ReadQueries
from ....errors import Unavailable
from ....model.messages import WatchedEntry
from ...client.watches.subscriptions import WatchBuffer, WatchCursor, entry_bytes
from .counted_reads import bytes_of, page_bytes
from .limits import UNCOUNTED_BYTES
from .quotas import SharedAllocation
from .requests import Request

_REFERENCE_BYTES = 200  # each stream's own overhead for a shared entry
_MIN_READ_AHEAD_BYTES = 64 << 10  # allowed even when memory is scarce


class Backlog(WatchBuffer):
    """The buffer of a stream's watch, charged to the gateway's quotas. It also accounts for the pages of a restart.

    In a *restart*, the watch reads the timeline's items again, because it cannot continue from the log.

    When memory gets scarce, the stream reads less far ahead and fetches the rest from the log later. If even the
    minimum read-ahead does not fit, the stream is evicted.
    """

    def __init__(self, request: Request) -> None:
        super().__init__()
        self._call, self._store = request.call, request.store
        self._unsent: list[SharedAllocation] = []  # entries that the watch has turned into changes
        self._keeps_reservation = False  # true while the watch holds a long item over to the next page

    def keep(self, cursor: WatchCursor, entry: WatchedEntry) -> WatchedEntry | None:
        call, quota = self._call, self._call.limits.bytes
        if self.size >= _MIN_READ_AHEAD_BYTES and not quota.has_headroom(call, entry_bytes(entry)):
            return None
        try:
            key = cursor.timeline, entry.version
            shared = quota.join(call, key) or call.share(key, entry, entry_bytes(entry))
            call.acquire_nowait(quota, _REFERENCE_BYTES)
        except Unavailable as error:
            call.evict(error)
            return None
        kept: WatchedEntry = shared.content
        return kept

    def pop(self, cursor: WatchCursor) -> WatchedEntry:
        entry = super().pop(cursor)
        if (shared := self._call.limits.bytes.join(self._call, (cursor.timeline, entry.version))) is not None:
            self._unsent.append(shared)
        return entry

    async def wait(self) -> None:
        self._keeps_reservation = False
        self.release_sent()  # an entry without changes is never sent, so release it here
        await super().wait()

    async def read_page(self, queries: ReadQueries) -> PageResults:
        """Wait for quota, then read one page of a restart."""
        call, quota = self._call, self._call.limits.restarts
        if not self._keeps_reservation:
            quota.release(call)
            await call.acquire_queued(quota, page_bytes(queries.limits[0]), None)
        found = await self._store.read_all_pages(queries, heads=True)
        (items,) = found.items
        self._keeps_reservation = bool(found.more[0]) and len(items[-1].value) > UNCOUNTED_BYTES
        if not self._keeps_reservation:
            # The page is in memory twice: as items and as changes.
            quota.release_part(call, max(0, quota.held.get(call, 0) - 2 * bytes_of(items)))
        return found

    def release_sent(self) -> None:
        """Release the quota of all entries that the watch has turned into changes."""
        call, limits = self._call, self._call.limits
        if self._unsent:
            limits.bytes.release_part(call, _REFERENCE_BYTES * len(self._unsent))
        while self._unsent:
            limits.bytes.leave(call, self._unsent.pop())
        if not self._keeps_reservation:
            limits.restarts.release(call)
