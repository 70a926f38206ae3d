"""Fetches log entries for all watches of a client, with one long poll to each storage node.

The client subscribes to each timeline at one replica, normally its first. If that replica fails or no longer serves the
timeline, the next one is asked for what follows the version reached. Subscriptions also move to another replica from
time to time, so that a replica can't lag behind unnoticed.

A `WatchCursor` is the position of one watch in one timeline. It accepts each entry once, in order, and ignores all
others. So it does no harm if a node sends entries again, because another watch started further back or a response came
late.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Iterable
from weakref import WeakKeyDictionary

from ....base.support.backoff import doubled_s
from ....errors import TimeTierError, TooLarge
from ....infra.scripting.drive import ScriptRun
from ....infra.scripting.effects import Call, CallFailed, Script, reason_of
from ....infra.scripting.health.suspicion import hint_s
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.keys import MIN_TIMESTAMP, split_timeline
from ....model.messages import (
    MISPLACED,
    NOT_WATCHED,
    OK,
    Failure,
    Message,
    WatchChanges,
    WatchedChanges,
    WatchedEntry,
    pack_i64,
)
from ..store_interface import TableStore

_log = logging.getLogger(__name__)

TIMELINES_PER_REQUEST = 250  # a node checks each of them while its other requests wait
POLL_S = 30.0  # longest wait of a request
MAX_WAIT_S = 15.0  # added to that wait, it gives the time-out of the request
PING_S = 3.0  # a node with a waiting request is pinged this often
STAY_S = 120.0  # after about this long the timelines of a node move to another one
FIRST_PAUSE_S = 0.02
LONGEST_PAUSE_S = 1.0
CALM_S = 10.0  # after this long without a failure, the back-off starts over
MOVE_PAUSE_S = 0.2  # longest pause while a bucket moves to another storage group
BUFFER_ENTRIES = 10_000  # of one watch
BUFFER_BYTES = 8 << 20
_ENTRY_BYTES = 300  # memory of an entry, apart from keys and values


class WatchCursor:
    """The position of one watch in one timeline.

    * `position`: version of the last entry accepted. `entries`: accepted, but not yet delivered to the reader.
    * `is_full`: further entries were refused, because the watch's buffer has no room.
    * `has_gap`: the next entry is no longer in any log.
    * `is_reread`: the watch is rereading the timeline.
    * `horizon`: items below it have expired; None if unknown. `checked`: the position at which the horizon was last
      read (see `watch.py`).
    """

    __slots__ = (
        *("buffer", "checked", "entries", "has_gap", "horizon", "is_full", "is_reread", "owner"),
        *("position", "table", "timeline"),
    )

    def __init__(self, timeline: bytes, owner: str | bytes, buffer: WatchBuffer) -> None:
        self.timeline = timeline
        self.table = split_timeline(timeline)[1].decode()
        self.owner = owner
        self.buffer = buffer
        self.position = 0
        self.entries: deque[WatchedEntry] = deque()
        self.is_full = self.has_gap = self.is_reread = False
        self.horizon: int | None = None
        self.checked = 0

    def raise_horizon(self, horizon: int) -> None:
        """Record that items below a horizon have expired."""
        self.horizon = horizon if self.horizon is None else max(self.horizon, horizon)

    @property
    def wants_more(self) -> bool:
        """Whether further entries are wanted now."""
        return not (self.is_full or self.has_gap)

    def take(self, entries: Iterable[WatchedEntry]) -> None:
        """Accept the entries that directly follow `position`."""
        for entry in entries:
            if not self.wants_more or (entry.version > self.position + 1 and entry.jumped_from != self.position):
                return
            if entry.version > self.position:
                if self.buffer.add(self, entry):
                    self.position = entry.version
                else:
                    self.is_full = True


class WatchBuffer:
    """The entries of one watch that are not yet delivered. Its size is limited: a slow reader stalls only itself.

    `ready`: cursors with entries or with a gap. `error`: to be raised in the reader. `is_over`: nothing more will come.
    """

    def __init__(self) -> None:
        self.ready: deque[WatchCursor] = deque()
        self.error: TimeTierError | None = None
        self.is_over = False
        self._blocked: list[WatchCursor] = []  # cursors that found no room
        self._entries = 0
        self.size = 0
        self._changed = asyncio.Event()

    def add(self, cursor: WatchCursor, entry: WatchedEntry) -> bool:
        """Add an entry, or return False if there is no room. A timeline that is being reread gets extra room."""
        share = 2 if cursor.is_reread else 1
        is_full = self._entries >= share * BUFFER_ENTRIES or self.size >= share * BUFFER_BYTES
        if is_full or (kept := self.keep(cursor, entry)) is None:
            self._blocked.append(cursor)
            return False
        if not cursor.entries:
            self.wake(cursor)
        cursor.entries.append(kept)
        self._entries += 1
        self.size += entry_bytes(kept)
        return True

    def keep(self, cursor: WatchCursor, entry: WatchedEntry) -> WatchedEntry | None:
        """Return the entry, or an equal one, to be added. None has it fetched again after the next `pop`."""
        return entry

    def pop(self, cursor: WatchCursor) -> WatchedEntry:
        """Remove and return the first entry of a cursor."""
        entry = cursor.entries.popleft()
        self._entries -= 1
        self.size -= entry_bytes(entry)
        return entry

    def take_unblocked(self) -> list[WatchCursor]:
        """Return the cursors that found no room, once half of the buffer is free."""
        if not self._blocked or 2 * self._entries > BUFFER_ENTRIES or 2 * self.size > BUFFER_BYTES:
            return []
        cursors, self._blocked = self._blocked, []
        for cursor in cursors:
            cursor.is_full = False
        return cursors

    def wake(self, cursor: WatchCursor) -> None:
        """Put a cursor into the reader's queue."""
        self.ready.append(cursor)
        self._changed.set()

    def fail(self, error: TimeTierError) -> None:
        """Raise an error in the reader, once."""
        self.error = error
        self._changed.set()

    def end(self) -> None:
        """End the reader's iteration."""
        self.is_over = True
        self._changed.set()

    async def wait(self) -> None:
        """Wait until there is something for the reader."""
        self._changed.clear()
        if not (self.ready or self.error or self.is_over):
            await self._changed.wait()


def entry_bytes(entry: WatchedEntry) -> int:
    """Return the memory of an entry."""
    return _ENTRY_BYTES * (1 + len(entry.keys)) + sum(map(len, entry.keys)) + sum(map(len, entry.values))


class _Subscription:
    """One timeline, and the cursors of all watches on it.

    `node`: the replica that serves it, "" for none at the moment. `sent_version`: that node sends the entries after
    this version. `tried`: nodes that served or refused it before. `floors`: nodes whose log starts too late, with the
    version after which it starts; infinite for a node that is full.
    """

    __slots__ = ("cursors", "floors", "key", "node", "sent_version", "tried")

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.cursors: list[WatchCursor] = []
        self.node = ""
        self.sent_version = 0
        self.tried: set[str] = set()
        self.floors: dict[str, float] = {}


class Subscriptions:
    """All subscriptions of one client. Used on its event loop only; it has no tasks and needs no closing."""

    def __init__(self, view: View, transport: Transport) -> None:
        self.view = view
        self.transport = transport
        self.name = view.random.randbytes(16)
        self._timelines: dict[bytes, _Subscription] = {}
        self._polls: dict[str, _LongPoll] = {}
        self._unassigned: dict[bytes, None] = {}  # timelines that need a node
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf
        self._failures = 0
        self._failed_at = -math.inf
        self._routing = view.routing

    # ------------------------------------------------------------ cursors

    def join(self, cursors: Iterable[WatchCursor]) -> None:
        """Start to send these cursors the entries after their positions."""
        for cursor in cursors:
            subscription = self._timelines.get(cursor.timeline)
            if subscription is None:
                subscription = self._timelines[cursor.timeline] = _Subscription(cursor.timeline)
            if cursor not in subscription.cursors:
                subscription.cursors.append(cursor)
            self._update(subscription)

    def leave(self, cursors: Iterable[WatchCursor]) -> None:
        """Stop sending entries to these cursors."""
        for cursor in cursors:
            subscription = self._timelines.get(cursor.timeline)
            if subscription is not None and cursor in subscription.cursors:
                subscription.cursors.remove(cursor)
                self._update(subscription)
                if not subscription.cursors:
                    del self._timelines[cursor.timeline]

    def _update(self, subscription: _Subscription) -> None:
        """Subscribe from the lowest position of a timeline's cursors; unsubscribe if none wants entries."""
        positions = [cursor.position for cursor in subscription.cursors if cursor.wants_more]
        if not positions:
            self._unassigned.pop(subscription.key, None)
            if subscription.node:
                self._polls[subscription.node].unsubscribe(subscription.key)
                subscription.node = ""
            return
        wanted = min(positions)
        if wanted != subscription.sent_version:
            subscription.floors.clear()
        if not subscription.node:
            subscription.sent_version = wanted
            self._assign_soon([subscription], 0.0)
        elif wanted != subscription.sent_version:
            subscription.sent_version = wanted
            self._polls[subscription.node].subscribe(subscription.key, wanted)

    # ------------------------------------------------------------ nodes

    def _assign_soon(self, timelines: Iterable[_Subscription], pause_s: float) -> None:
        """Find nodes for timelines after a pause."""
        loop = asyncio.get_running_loop()
        self._unassigned.update(dict.fromkeys([subscription.key for subscription in timelines]))
        due = loop.time() + pause_s
        if self._unassigned and due < self._timer_due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_due = loop.call_later(pause_s, self._assign), due

    def _assign(self) -> None:
        self._timer, self._timer_due = None, math.inf
        if self.view.closing:
            self.end()
            return
        unassigned, self._unassigned = self._unassigned, {}
        order_of, choose = self.view.routing.storage_order, self.view.choose
        for key in unassigned:
            subscription = self._timelines[key]
            order = order_of(key)
            node = choose(order, subscription.tried)
            if node is None:
                subscription.tried.clear()
                node = choose(order, subscription.floors) or order[0]
            subscription.node = node
            poll = self._polls.get(node)
            if poll is None:
                poll = self._polls[node] = _LongPoll(self, node)
            poll.subscribe(key, subscription.sent_version)

    def leave_node(self, node: str, reason: str, *, pause: bool = True) -> None:
        """Move all subscriptions of a node to other replicas."""
        poll = self._polls.pop(node)
        moved = [subscription for subscription in map(self._timelines.get, poll.timelines) if subscription is not None]
        for subscription in moved:
            subscription.node = ""
            subscription.tried.add(node)
        if self.view.closing:
            self.end()
            return
        pause_s = self._pause_s(LONGEST_PAUSE_S) if pause else 0.0
        if pause and self._failures == 10:
            _log.warning("can't watch %d timelines at the moment, will retry: %s: %s", len(moved), node, reason)
        self._assign_soon(moved, pause_s)

    def _pause_s(self, longest_s: float) -> float:
        """Return the pause after a failure: none after the first, then doubling, until failures stop for a while."""
        now = self.view.now()
        self._failures = self._failures + 1 if now < self._failed_at + CALM_S else 1
        self._failed_at = now
        if self._failures == 1:
            return 0.0
        return doubled_s(FIRST_PAUSE_S, self._failures - 2, longest_s) * (0.5 + self.view.random.random() / 2)

    def refused(self, node: str, timelines: Iterable[bytes], error: TooLarge) -> None:
        """Handle a node that has too many watched timelines: raise its error in the readers if no replica has room."""
        for subscription in map(self._timelines.__getitem__, timelines):
            subscription.floors[node] = math.inf
            if all(
                subscription.floors.get(one) == math.inf for one in self.view.routing.storage_order(subscription.key)
            ):
                for cursor in subscription.cursors:
                    cursor.buffer.fail(error)

    def end(self) -> None:
        """End all watches, since the store is closed."""
        buffers = {
            id(cursor.buffer): cursor.buffer
            for subscription in self._timelines.values()
            for cursor in subscription.cursors
        }
        for buffer in buffers.values():
            buffer.end()
        self._timelines.clear()
        self._unassigned.clear()
        self._polls.clear()

    # ------------------------------------------------------------ responses

    def take(self, node: str, answer: WatchedChanges) -> None:
        """Hand the entries of a response to the cursors."""
        misplaced = []
        for news in answer.timelines:
            subscription = self._timelines.get(news.timeline)
            if subscription is None or subscription.node != node:
                self._polls[node].unsubscribe(news.timeline)  # it moved away while a request was in flight
                continue
            if news.outcome == OK and news.entries:
                for cursor in subscription.cursors:
                    if news.horizon is None and cursor.horizon == MIN_TIMESTAMP:
                        cursor.horizon = None
                    elif news.horizon is not None and news.horizon > MIN_TIMESTAMP:
                        cursor.raise_horizon(news.horizon)
                    cursor.take(news.entries)
                subscription.sent_version = news.entries[-1].version
                subscription.tried.clear()
                subscription.floors.clear()
                self._update(subscription)
                continue
            self._polls[node].forget(subscription.key)
            subscription.node = ""
            subscription.tried.add(node)
            if news.outcome == MISPLACED:
                misplaced.append(subscription)
            else:
                subscription.floors[node] = news.version
                self._try_other_logs(subscription)
        if misplaced:
            self.view.on_stale()
            self._assign_soon(misplaced, max(FIRST_PAUSE_S, self._pause_s(MOVE_PAUSE_S)))
        if self._routing is not self.view.routing:
            self._follow_moved_buckets()

    def _try_other_logs(self, subscription: _Subscription) -> None:
        """Ask another replica for the next entry. If no log has it, the cursors have a gap."""
        others = [one for one in self.view.routing.storage_order(subscription.key) if one not in subscription.floors]
        if all(self.view.is_suspect(one) for one in others):
            floor = min(subscription.floors.values())
            for cursor in subscription.cursors:
                if cursor.wants_more and cursor.position < floor:
                    cursor.has_gap = True
                    cursor.buffer.wake(cursor)
            subscription.floors.clear()
        self._update(subscription)

    def _follow_moved_buckets(self) -> None:
        """Move the subscriptions of buckets that have moved: a node that is cut off can't report that itself."""
        before, self._routing = self._routing, self.view.routing
        keys = [key for key, subscription in self._timelines.items() if subscription.node]
        groups = zip(keys, before.storage_groups(keys), self._routing.storage_groups(keys), strict=True)
        moved = [self._timelines[key] for key, old, new in groups if old != new]
        for subscription in moved:
            self._polls[subscription.node].unsubscribe(subscription.key)
            subscription.node = ""
        self._assign_soon(moved, 0.0)


class _LongPoll:
    """The long poll of a client to one node. `timelines`: those that it is subscribed to there.

    One request waits at the node. To change the subscriptions the client sends a second one, which ends that wait.
    """

    def __init__(self, subscriptions: Subscriptions, node: str) -> None:
        self.timelines: dict[bytes, None] = {}
        self._subscriptions = subscriptions
        self._node = node
        self._changes: dict[bytes, int] = {}  # to be sent: the version of each, or NOT_WATCHED
        self._calls: list[ScriptRun[Message | CallFailed]] = []
        self._has_begun = False
        self._is_send_scheduled = False
        stay_s = STAY_S * (0.75 + 0.5 * subscriptions.view.random.random())
        self._leaves_at = subscriptions.view.now() + stay_s

    def subscribe(self, key: bytes, version: int) -> None:
        """Request the entries of a timeline after a version."""
        self.timelines[key] = None
        self._changes[key] = version
        self._schedule_send()

    def unsubscribe(self, key: bytes) -> None:
        """Cancel the subscription to a timeline."""
        self.timelines.pop(key, None)
        self._changes[key] = NOT_WATCHED
        self._schedule_send()

    def forget(self, key: bytes) -> None:
        """Record that the node has ended a subscription."""
        self.timelines.pop(key, None)
        self._changes.pop(key, None)

    def _schedule_send(self) -> None:
        """Send a request at the end of this turn of the event loop, with all changes made until then."""
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._is_send_scheduled = False
        if self._subscriptions.view.closing or self._subscriptions._polls.get(self._node) is not self:
            return
        if len(self._calls) > 1 or (self._calls and not self._changes):
            return  # further changes are sent after the next response
        if not self.timelines and not self._calls and not self._has_begun:
            self._stop()
            return
        keys = list(self._changes)[:TIMELINES_PER_REQUEST]
        versions = [self._changes.pop(key) for key in keys]
        begins = not self._has_begun
        if not self.timelines:
            begins, keys, versions = True, [], []  # the node can forget this client
            self._changes.clear()
        wait_s = 0.0 if self._changes or not self.timelines else POLL_S
        self._has_begun = bool(self.timelines)
        name, wait_ms = self._subscriptions.name, int(wait_s * 1_000)
        message = WatchChanges(name, begins, keys, pack_i64(versions), wait_ms, follows_jumps=True)
        running = ScriptRun(self._call(message, wait_s), self._subscriptions.transport, self._answered)
        self._calls.append(running)
        running.start()

    def _call(self, message: WatchChanges, wait_s: float) -> Script[Message | CallFailed]:
        view = self._subscriptions.view
        silence_s = view.silence_s(self._node, stays=True)
        (answer,) = yield [Call(self._node, message, wait_s + MAX_WAIT_S, PING_S, silence_s)]
        result: Message | CallFailed = answer
        return result

    def _answered(self, running: ScriptRun[Message | CallFailed]) -> None:
        """Handle a response. It may come while `start` runs, or after the node was given up."""
        subscriptions, view = self._subscriptions, self._subscriptions.view
        if running not in self._calls or subscriptions._polls.get(self._node) is not self:
            return
        self._calls.remove(running)
        answer = running.value if running.error is None else None
        if isinstance(answer, WatchedChanges) and answer.is_known:
            subscriptions.take(self._node, answer)
            if answer.is_alone:
                self._give_up("it hears nothing from its peers")
            elif view.now() >= self._leaves_at:
                self._give_up("another one may know more", pause=False)
                end = WatchChanges(subscriptions.name, True, [], b"", 0)
                subscriptions.transport.begin(self._node, end, MAX_WAIT_S, lambda _: None)
            else:
                self._schedule_send()
        elif isinstance(answer, WatchedChanges):
            self._resubscribe()
        else:
            if isinstance(answer, CallFailed) and not answer.alive and not view.closing:
                (view.suspect if answer.sent else view.unreachable)(self._node)
            elif isinstance(answer, Failure) and answer.kind == TooLarge.__name__:
                subscriptions.refused(self._node, self.timelines, TooLarge(answer.message, **answer.fields))
            elif isinstance(answer, Failure):
                # Avoid the node for now, even if its log reaches further back than the others'.
                view.rest(self._node, hint_s(answer) or view.settings.suspect_s)
            self._give_up(str(running.error) if running.error is not None else reason_of(answer))

    def _resubscribe(self) -> None:
        """Send all subscriptions again: the node has restarted, or has dropped this client as idle."""
        self._cancel()
        self._has_begun = False
        timelines = self._subscriptions._timelines
        self._changes = {key: timelines[key].sent_version for key in self.timelines}
        self._schedule_send()

    def _give_up(self, reason: str, *, pause: bool = True) -> None:
        self._cancel()
        self._subscriptions.leave_node(self._node, reason, pause=pause)

    def _cancel(self) -> None:
        calls, self._calls = self._calls, []
        for running in calls:
            running.cancel()

    def _stop(self) -> None:
        self._subscriptions._polls.pop(self._node, None)


_subscriptions_by_store: WeakKeyDictionary[TableStore, Subscriptions] = WeakKeyDictionary()


def subscriptions_of(store: TableStore) -> Subscriptions:
    """Return the subscriptions of a store: one object for all its tables."""
    found = _subscriptions_by_store.get(store)
    if found is None:
        found = _subscriptions_by_store[store] = Subscriptions(store.view, store.transport)
    return found
