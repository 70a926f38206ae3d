"""`Backlog`: what a stream has got from the store and not yet sent. All viewers of a timeline share each entry."""

from __future__ import annotations

from ...client.subscriptions import WatchBuffer, WatchCursor, entry_bytes
from ...client.transport.read_requests import PageResults, ReadQueries
from ...errors import Unavailable
from ...messages import WatchedEntry
from .counted_reads import bytes_of, page_bytes
from .limits import UNCOUNTED_BYTES
from .quotas import SharedAllocation
from .requests import Request

_REFERENCE_BYTES = 200  # what each viewer has of an entry for itself
_MIN_READ_AHEAD_BYTES = 64 << 10  # a stream may read so far ahead even if room is short


class Backlog(WatchBuffer):
    """The buffer of a stream's watch, and the current page of its restart.

    When room gets short it reads less far ahead, since the log keeps the rest. Without room for that, the stream ends.
    """

    def __init__(self, request: Request) -> None:
        super().__init__()
        self._call, self._store = request.call, request.store
        self._unsent: list[SharedAllocation] = []  # entries that have become changes
        self._keeps_reservation = False  # between two pages, since the watch holds back the last item, which is long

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
        self.release_sent()  # entries may have had no changes
        await super().wait()

    async def read_page(self, queries: ReadQueries) -> PageResults:
        """Read a page of a restart, when there is room for it."""
        call, quota = self._call, self._call.limits.restarts
        if not self._keeps_reservation:
            quota.release(call)
            await call.acquire_queued(quota, page_bytes(queries.limits[0]), None)
        found = await self._store.read_all_pages(queries, heads=True)
        (items,) = found.items
        self._keeps_reservation = bool(found.more[0]) and len(items[-1].value) > UNCOUNTED_BYTES
        if not self._keeps_reservation:
            quota.release_part(call, max(0, quota.held.get(call, 0) - 2 * bytes_of(items)))  # as items, and as changes
        return found

    def release_sent(self) -> None:
        """Give back the room of all that has become changes."""
        call, limits = self._call, self._call.limits
        if self._unsent:
            limits.bytes.release_part(call, _REFERENCE_BYTES * len(self._unsent))
        while self._unsent:
            limits.bytes.leave(call, self._unsent.pop())
        if not self._keeps_reservation:
            limits.restarts.release(call)
