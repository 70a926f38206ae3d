"""Watches: an iterator over the changes of timelines. `subscriptions.py` fetches the log entries for it.

**Beyond the log.** The log of a timeline is short. If no replica has the next entry any more, `newer_items.py` makes
the next entries from the items, if it can. The cursor takes them as it takes any, and then asks for the log again.

**Rereading.** Otherwise the watch rereads the whole timeline, page by page, and delivers new log entries between the
pages. A page contributes only items that are no newer than the version of the first page; all others come from the log.
So nothing is delivered twice, and rereading ends however fast the timeline is written. A later page lacks what was
replaced or deleted since the first one, so the reader's copy is complete only once the log has reached the version of
the last page. With a `restart_limit` the pages end after that many items.

**Expiry.** The log still has expired items until a replica deletes their rows, and the replica that sends an entry may
not yet know a horizon that readers have seen. So in a table that may have a horizon, entries are held back for a strong
read of the horizon that starts after they arrived.

**Large values** are read one at a time, when the reader has taken all changes before them. If the parts of one have
been collected by then, the watch rereads the timeline, as if the log had lost that entry.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from ....access.requests.batch import WORK_TIMEOUT_FACTOR
from ....access.requests.changes import Change, changes_of
from ....access.requests.current_versions import CurrentVersions, current_versions
from ....access.requests.read_requests import PageResults, ReadQueries
from ....errors import Unavailable
from ....infra.scripting.drive import drive
from ....infra.scripting.view import View
from ....model.blocks.link import horizon_key
from ....model.keys import MIN_TIMESTAMP, bucket_of, item_key, system_timeline, timestamp_floor
from ....model.timelines.heads import is_whole
from ....model.timelines.packed_items import Item
from ..changes import BaseWatch
from ..store_interface import TableStore, check_loop
from ..watch_marks import WatchMark
from ..whole_values import WholeValues
from .newer_items import NewerItems
from .subscriptions import Subscriptions, WatchBuffer, WatchCursor, subscriptions_of

PAGE_ITEMS = 1_000
STEPS_PER_TURN = 50  # after this many steps without a wait, the watch yields to other tasks
FRESH_S = 1.0  # age at which horizons are read again, for entries that a slow reader has not taken yet
OUTAGE_PAUSE_S = 0.5  # after a read of horizons has failed
_NO_ITEMS = timestamp_floor(MIN_TIMESTAMP)  # a page below it is empty, but has the timeline's version


class _Reread:
    """The state of a timeline that is being reread.

    `base`: version of its first page, -1 before that is read. `before`: item key at which the next page begins.
    `until`: version of its last page, -1 before that is read. `held`: the latest change, held back until it is known
    whether it gets `is_last`. `items`: how many its pages have had.
    """

    __slots__ = ("base", "before", "cursor", "held", "items", "until")

    def __init__(self, cursor: WatchCursor) -> None:
        self.cursor = cursor
        self.base = self.until = -1
        self.before = b""
        self.items = 0
        self.held: Change | None = None


class AsyncWatch(BaseWatch):
    """An asynchronous iterator over the changes of some timelines, see `AsyncTable.watch`."""

    def __init__(
        self,
        store: TableStore,
        timelines: Mapping[bytes, str | bytes],
        starts: Mapping[bytes, WatchMark | None],
        timeout_s: float | None,
        read_stored: Callable[[ReadQueries], Awaitable[PageResults]],
        newer_items: NewerItems,
        whole_values: WholeValues | None,
        restart_limit: int | None = None,
        buffer: WatchBuffer | None = None,
    ) -> None:
        """`read_stored`: reads pages with heads. `whole_values`: None if the reader wants the heads of large values."""
        super().__init__(timelines, starts, timeout_s)
        self._store = store
        self._read_stored = read_stored
        self._newer_items = newer_items
        self._whole_values = whole_values
        self._restart_limit = sys.maxsize if restart_limit is None else restart_limit
        self._unjoined: deque[tuple[WatchCursor, Change]] = deque()  # a large value, and the changes behind it
        self._subscriptions: Subscriptions | None = None  # None until the watch has started
        self._buffer = buffer or WatchBuffer()
        self._cursors: list[WatchCursor] = []
        self._rereads: dict[bytes, _Reread] = {}  # by timeline
        self._unread: dict[bytes, _Reread] = {}  # those with pages left to read, in this order
        self._turns_before_page = 0  # cursors to serve before the next page is read
        self._steps = 0
        self._fresh_until = math.inf

    @property
    def is_over(self) -> bool:
        """Whether the watch, or its store, was closed."""
        return self._buffer.is_over or self._store.view.closing

    async def begin(self) -> None:
        """Start the watch; does nothing if it has started. Earlier changes are returned only if `after` asks."""
        check_loop(self._loop)
        async with self._step_lock:
            while self._subscriptions is None and not self.is_over:
                await self._read(self._begin, None)

    async def _begin(self) -> None:
        versions, horizons = await self._current_versions(list(self._owners))
        marks = {timeline: mark for timeline, mark in self._starts.items() if mark is not None}
        cluster = self._store.view.routing.topology.cluster_id
        self._without_version = {
            timeline for timeline, mark in marks.items() if mark.version > versions[timeline] or not mark.is_of(cluster)
        }
        for timeline, owner in self._owners.items():
            cursor = WatchCursor(timeline, owner, self._buffer)
            cursor.position = marks[timeline].version if timeline in marks else versions[timeline]
            cursor.horizon = horizons.get(timeline)
            if timeline in self._without_version:
                cursor.has_gap = True
                self._buffer.wake(cursor)
            self._cursors.append(cursor)
        self._cluster = cluster
        self._delivered = {cursor.timeline: cursor.position for cursor in self._cursors}
        self._loop = asyncio.get_running_loop()
        self._subscriptions = subscriptions_of(self._store)
        self._subscriptions.join(self._cursors)

    async def _current_versions(self, timelines: list[bytes]) -> CurrentVersions:
        """Return versions that are at least those of all writes that were acknowledged before."""
        view = self._store.view
        script = current_versions(view, timelines, WORK_TIMEOUT_FACTOR * view.attempt_timeout_s())
        current = await drive(script, self._store.transport)
        others = [timeline for timeline in timelines if timeline not in current.versions]
        if others:
            queries = ReadQueries(others, [_NO_ITEMS] * len(others), [1] * len(others))
            found = await self._store.read_all_pages(queries)
            current.versions.update(zip(others, found.versions, strict=True))
        return current

    async def wait(self) -> bool:
        """Wait until there is a change to take; return False if the watch is over. Raises TimeoutError."""
        check_loop(self._loop)
        deadline = None if self._timeout_s is None else asyncio.get_running_loop().time() + self._timeout_s
        async with self._step_lock:
            if self._reading is None and self._store.view.now() >= self._fresh_until:
                self._fresh_until = math.inf
                for cursor in self._buffer.ready:
                    cursor.checked = 0
            while not (self._pending or self.is_over):
                await self._step(deadline)
        return not self.is_over

    async def _step(self, deadline: float | None) -> None:
        """Take one step towards the next change. It can safely be cancelled wherever it waits."""
        buffer, view = self._buffer, self._store.view
        if buffer.error is not None:
            error, buffer.error = buffer.error, None
            raise error
        if self._reading is not None or self._subscriptions is None:
            await self._read(self._begin, deadline)
        elif self._unjoined:
            await self._read(self._join_next, deadline)
        elif self._unread and not self._turns_before_page:
            await self._read(self._continue_reread, deadline)
        elif buffer.ready and buffer.ready[0].has_gap and not buffer.ready[0].entries:
            await self._read(self._pass_gap, deadline)
        elif buffer.ready and _waits_for_horizon(view, buffer.ready[0]):
            await self._read(self._read_horizons, deadline)
        elif buffer.ready:
            self._turns_before_page = max(0, self._turns_before_page - 1)
            self._deliver(buffer.ready.popleft())
            self._steps += 1
            # A reader of heads yields by itself, once it has accounted for the memory of the changes.
            if self._steps % STEPS_PER_TURN == 0 and not (self._pending and self._whole_values is None):
                await asyncio.sleep(0)
        else:
            self._turns_before_page = 0
            if not self._unread:
                await self._wait_until(deadline, buffer.wait())

    def _note_read(self) -> None:
        self._fresh_until = self._store.view.now() + FRESH_S

    # ------------------------------------------------------------ the log

    def _deliver(self, cursor: WatchCursor) -> None:
        """Queue the next buffered changes of one timeline for the reader."""
        assert self._subscriptions is not None, "cursors have entries only after the start"
        # Cursors take turns, one entry each. One that is being reread takes all, or it would fall behind the log.
        last = cursor.checked if _may_expire(self._store.view, cursor) else cursor.position
        while cursor.entries and cursor.entries[0].version <= last:
            entry = self._buffer.pop(cursor)
            changes = changes_of(cursor.owner, entry, MIN_TIMESTAMP if cursor.horizon is None else cursor.horizon)
            for change in changes:
                self._emit(cursor, change)
            if not changes:
                self._skip_version(cursor, entry.version)
            self._end_reread(cursor)
            if not cursor.is_reread:
                break
        if cursor.entries or cursor.has_gap:
            self._buffer.wake(cursor)
        self._subscriptions.join(self._buffer.take_unblocked())

    def _emit(self, cursor: WatchCursor, change: Change) -> None:
        """Queue a change for the reader. During a reread the latest one is held back."""
        reread = self._rereads.get(cursor.timeline)
        if reread is None:
            self._release(cursor, change)
            return
        if reread.held is not None:
            self._release(cursor, reread.held)
        reread.held = change._replace(is_last=False)

    def _release(self, cursor: WatchCursor, change: Change) -> None:
        """Let the reader take a change, once it and those before it have their whole values."""
        if self._unjoined or (self._whole_values is not None and not is_whole(change.id, change.value)):
            self._unjoined.append((cursor, change))
        else:
            self._pending.append((cursor.timeline, change))

    def _skip_version(self, cursor: WatchCursor, version: int) -> None:
        """Count a version as delivered, because it changes nothing, or all of its items have expired."""
        reread = self._rereads.get(cursor.timeline)
        if reread is None:
            self._delivered[cursor.timeline] = version
        elif reread.held is not None:
            reread.held = reread.held._replace(version=version)

    async def _read_horizons(self) -> None:
        """Read the horizons that entries wait for. As with the log, an outage only means waiting."""
        cursors = [cursor for cursor in self._buffer.ready if _waits_for_horizon(self._store.view, cursor)]
        try:
            await _update_horizons(self._store, cursors)
        except Unavailable:
            await asyncio.sleep(OUTAGE_PAUSE_S)

    # ------------------------------------------------------------ large values

    async def _join_next(self) -> None:
        """Read the first large value that waits, and release the changes up to the next one."""
        assert self._whole_values is not None, "else no change waits"
        cursor, change = self._unjoined[0]
        stored = Item(change.timestamp, change.value, change.id, change.version, change.written_us)
        try:
            joined = await self._whole_values.join([(cursor.timeline, stored)])
        except Unavailable:
            await asyncio.sleep(OUTAGE_PAUSE_S)
            return
        if not joined:
            self.restart(cursor.timeline)
            return
        self._unjoined.popleft()
        self._pending.append((cursor.timeline, change._replace(value=joined[0].value)))
        while self._unjoined and is_whole(self._unjoined[0][1].id, self._unjoined[0][1].value):
            self._pending.append((cursor.timeline, self._unjoined.popleft()[1]))

    def restart(self, timeline: bytes) -> None:
        """Drop the changes of a timeline that the reader has not taken yet, and reread it."""
        assert self._subscriptions is not None, "there are changes only after the start"
        cursor = next(cursor for cursor in self._cursors if cursor.timeline == timeline)
        self._unjoined.clear()  # they all come from one step, and so from one timeline
        self._without_version.add(timeline)  # a reader of heads has taken changes that it could not use
        self._withdraw(timeline)
        while cursor.entries:
            self._buffer.pop(cursor)
        if cursor in self._buffer.ready:
            self._buffer.ready.remove(cursor)
        cursor.has_gap = cursor.is_reread = True
        self._rereads[timeline] = self._unread[timeline] = _Reread(cursor)
        self._subscriptions.join([cursor, *self._buffer.take_unblocked()])

    def _withdraw(self, timeline: bytes) -> None:
        """Drop a timeline's pending changes. From the end, so that a thread that takes them meanwhile skips none."""
        withdrawn = []
        with suppress(IndexError):
            while True:
                withdrawn.append(self._pending.pop())
        self._pending.extend([pending for pending in reversed(withdrawn) if pending[0] != timeline])

    # ------------------------------------------------------------ beyond the log

    async def _pass_gap(self) -> None:
        """Give the next cursor some entries that have left the log, or start to reread its timeline."""
        assert self._subscriptions is not None, "cursors have gaps only after the start"
        cursor, entries = self._buffer.ready[0], []
        if not (cursor.is_reread or cursor.timeline in self._without_version):
            try:
                entries = await self._newer_items.after(cursor.timeline, cursor.position, self._restart_limit)
            except Unavailable:
                self._buffer.ready.rotate(-1)  # the other timelines may be within reach
                await asyncio.sleep(OUTAGE_PAUSE_S)
                return
        self._buffer.ready.popleft()
        self._turns_before_page = max(0, self._turns_before_page - 1)
        if entries:
            cursor.has_gap = False
            cursor.take(entries)
            self._subscriptions.join([cursor])
            return
        cursor.is_reread = True
        before = self._rereads.get(cursor.timeline)
        reread = self._rereads[cursor.timeline] = self._unread[cursor.timeline] = _Reread(cursor)
        reread.held = None if before is None else before.held

    async def _continue_reread(self) -> None:
        await self._read_next_page(next(iter(self._unread.values())))
        self._turns_before_page = len(self._buffer.ready)

    async def _read_next_page(self, reread: _Reread) -> None:
        """Read the next page of a timeline that is being reread.

        The read starts after all entries delivered so far were chosen, so the page has no item whose deletion was
        already delivered.
        """
        assert self._subscriptions is not None, "timelines are reread only after the start"
        cursor = reread.cursor
        limit = min(PAGE_ITEMS, self._restart_limit - reread.items)
        before = reread.before if limit else _NO_ITEMS
        found = await self._read_stored(ReadQueries([cursor.timeline], [before], [limit or 1]))
        version, items = found.versions[0], found.items[0]
        if reread.base < 0:
            reread.base = cursor.position = version
            cursor.has_gap = cursor.is_full = False
            self._subscriptions.join([cursor])
            self._emit(cursor, Change(cursor.owner, version, "restart", 0, b"", b""))
        assert reread.held is not None, "at least the restart is held"
        held_version = reread.held.version
        for item in items:
            if item.version <= reread.base:
                change = Change(cursor.owner, held_version, "put", item.timestamp, item.id, item.value, item.written_us)
                self._emit(cursor, change)
        reread.items += len(items)
        if found.more[0] and reread.items < self._restart_limit:
            reread.before = item_key(items[-1].timestamp, items[-1].id)
            return
        reread.until = version
        del self._unread[cursor.timeline]
        self._end_reread(cursor)

    def _end_reread(self, cursor: WatchCursor) -> None:
        """Release the change that was held back, if all pages were read and the log has reached the last one."""
        reread = self._rereads.get(cursor.timeline)
        if reread is not None and reread.held is not None and 0 <= reread.until <= reread.held.version:
            self._release(cursor, reread.held._replace(is_last=True))
            del self._rereads[cursor.timeline]
            cursor.is_reread = False

    # ------------------------------------------------------------ closing

    async def aclose(self) -> None:
        """End the watch. A step that waits raises StopAsyncIteration."""
        check_loop(self._loop)
        self._pending.clear()
        self._buffer.end()
        if self._reading is not None:
            self._reading.cancel()
        if self._subscriptions is not None:
            self._subscriptions.leave(self._cursors)
        for cursor in self._buffer.ready:  # they and the buffer refer to each other, and are freed late
            cursor.entries.clear()

    def __del__(self) -> None:
        # An `async for` that was left by `break` does not close its iterator.
        subscriptions, loop = self._subscriptions, self._loop
        if subscriptions is not None and loop is not None and not self.is_over:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(subscriptions.leave, self._cursors)


def _may_expire(view: View, cursor: WatchCursor) -> bool:
    """Return whether a cursor's table may have a horizon. A horizon stays when the table's retention is removed."""
    if cursor.horizon != MIN_TIMESTAMP:
        return True
    policy = view.routing.topology.policy(cursor.table)
    return policy is None or policy.retention > 0


def _waits_for_horizon(view: View, cursor: WatchCursor) -> bool:
    """Return whether the horizon must be read before the next entry of a cursor is delivered."""
    return bool(cursor.entries) and cursor.entries[0].version > cursor.checked and _may_expire(view, cursor)


async def _update_horizons(store: TableStore, cursors: Sequence[WatchCursor]) -> None:
    """Read the horizons for the entries that cursors of one table have now. Raises the error of the read."""
    positions = [cursor.position for cursor in cursors]
    buckets = list({bucket_of(cursor.timeline): None for cursor in cursors})
    key = horizon_key(cursors[0].table.encode())
    found = await store.read_all_items(ReadQueries(list(map(system_timeline, buckets)), [key] * len(buckets)))
    horizons = {
        bucket: MIN_TIMESTAMP if item is None else int.from_bytes(item.value, "little", signed=True)
        for bucket, item in zip(buckets, found.items, strict=True)
    }
    for cursor, position in zip(cursors, positions, strict=True):
        cursor.horizon = horizons[bucket_of(cursor.timeline)]  # lower than before if it was reset
        cursor.checked = position
