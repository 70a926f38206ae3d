"""Watchers: clients that are sent each entry as soon as this replica knows that it was chosen (*pure*).

A chosen entry is final whichever replica reports it, so a watcher needs only one replica. That replica may lag, but it
sends the entries of a timeline in order, without gaps, and only chosen ones. Those are durable on a majority, so
nothing here waits for this replica's own disk.

A watcher has one request waiting, however many timelines it watches. The replica remembers these, each with the last
version sent. That state is only a cache: a watcher that misses a response starts over with the versions that it has, so
nothing is lost when a replica restarts.

While nothing is watched, each chosen entry costs one truth test (`Watchers.watched`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Set

from ....errors import InvalidRequest, TooLarge, Unavailable
from ....model.keys import bucket_of
from ....model.messages import (
    MISPLACED,
    NOT_WATCHED,
    OK,
    STALE,
    TimelineChanges,
    WatchChanges,
    WatchedChanges,
    WatchedEntry,
    unpack_i64,
)
from ....model.timelines.fences import is_expiry
from ..state.bucket_summaries import NO_SUMMARY
from ..state.core import Core
from ..state.jumps import place_in_log
from ..state.kept_changes import entry_of, without_expired
from ..state.rows import decode_record, keys_with_rows, log_key, row_key
from ..state.sink_bounds import table_prefix_of
from ..state.timeline import Timeline

WATCHER_ID_BYTES = 16
TIMELINES_PER_REQUEST = 1_000
MAX_WATCHERS = 10_000
MAX_WATCHED = 100_000  # timelines of all watchers, about 400 bytes each
MAX_WAIT_S = 60.0
KEPT_S = 30.0  # how long a watcher without a waiting request is remembered
_PASS_PAUSE_S = 0.02  # between two passes over the watchers, for each thousand of them
ENTRIES_PER_STEP = 250  # entries sent in one step of the replica, which other requests wait for
BYTES_PER_STEP = 1 << 20
ENTRY_BYTES = 100  # size of an entry and of an item in an answer, apart from keys and values


class _Watcher:
    """One watcher. `sent`: by timeline, the last version sent to it. `news`: timelines with something to send.

    `reply_id`: of its waiting request, 0 for none. `due`: when that is answered in any case, else when it is forgotten.
    """

    __slots__ = ("due", "name", "news", "reply_id", "sent")

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.sent: dict[bytes, int] = {}
        self.news: dict[bytes, None] = {}
        self.reply_id = 0
        self.due = math.inf


class Watchers:
    """The watchers of one replica.

    `watched`: the watchers of each timeline; whoever applies a chosen entry calls `note` while it is not empty.
    `followed`: number of timelines of all watchers. `due`: when `tick` next has something to do.
    """

    def __init__(self, core: Core) -> None:
        self.watched: dict[bytes, list[_Watcher]] = {}
        self.due = math.inf
        self._core = core
        self._watchers: dict[bytes, _Watcher] = {}
        self.followed = 0
        self._ready: dict[bytes, _Watcher] = {}  # those that wait and have news, the longest waiting first
        self._served: Set[int] = core.owned
        self._is_alone = False

    # ---- requests

    def follow(self, now: float, reply_id: int, message: WatchChanges) -> None:
        """Register a request; the `WatchedChanges` is sent to `reply_id`.

        Raises InvalidRequest or TooLarge, and then changes nothing.
        """
        versions = unpack_i64(message.versions)
        if len(message.watcher) != WATCHER_ID_BYTES or len(versions) != len(message.timelines):
            raise InvalidRequest(
                f"malformed WatchChanges: a watcher id of {len(message.watcher)} bytes, "
                f"{len(message.timelines)} timelines, {len(versions)} versions"
            )
        if len(versions) > TIMELINES_PER_REQUEST:
            raise TooLarge(
                f"a WatchChanges names {len(versions)} timelines, the limit is {TIMELINES_PER_REQUEST}",
                limit=TIMELINES_PER_REQUEST,
            )
        self._core.timelines.load(message.timelines)
        found = [self._version_of(key) for key in message.timelines]
        watcher = self._watchers.get(message.watcher)
        if watcher is None and not message.begins:
            self._core.outbox.reply(reply_id, WatchedChanges([], is_known=False))
            return
        self._require_room(watcher, message)
        if watcher is not None and message.begins:
            self._forget(watcher)
            watcher = None
        if message.begins and not found:
            self._core.outbox.reply(reply_id, WatchedChanges([]))
            return
        if watcher is None:
            watcher = self._watchers[message.watcher] = _Watcher(message.watcher)
        self._answer(watcher, now)  # the request before
        for key, chosen, version in zip(message.timelines, found, versions, strict=True):
            self._set(watcher, key, chosen, version)
        watcher.reply_id = reply_id
        watcher.due = now + min(max(message.timeout_ms, 0) / 1_000, MAX_WAIT_S)
        self.due = min(self.due, watcher.due)
        if watcher.news:
            self._ready[watcher.name] = watcher

    def _version_of(self, key: bytes) -> int | None:
        """Return the version of a timeline, None if it is in quarantine. Raises InvalidRequest for an invalid key."""
        try:
            return self._core.timelines.of(key).chosen
        except Unavailable as error:
            self._core.isolation.isolate(key, error)
            return None

    def _require_room(self, watcher: _Watcher | None, message: WatchChanges) -> None:
        """Raise TooLarge if a request would exceed a limit."""
        watched = self.followed - (len(watcher.sent) if watcher is not None and message.begins else 0)
        if watched + len(message.timelines) > MAX_WATCHED and message.timelines:
            raise TooLarge(
                f"storage replica {self._core.replica} has {watched} watched timelines, the limit is {MAX_WATCHED}",
                limit=MAX_WATCHED,
            )
        if watcher is None and len(self._watchers) >= MAX_WATCHERS:
            raise TooLarge(
                f"storage replica {self._core.replica} has {len(self._watchers)} watchers, the limit is {MAX_WATCHERS}",
                limit=MAX_WATCHERS,
            )

    def _set(self, watcher: _Watcher, key: bytes, chosen: int | None, version: int) -> None:
        """Subscribe a watcher to a timeline from a version on. `chosen`: see `_version_of`."""
        if version <= NOT_WATCHED:
            self._leave(watcher, key)
            return
        if key not in watcher.sent:
            self.watched.setdefault(key, []).append(watcher)
            self.followed += 1
        watcher.sent[key] = version
        if chosen is None or chosen > version or bucket_of(key) not in self._core.owned:
            watcher.news[key] = None
        else:
            watcher.news.pop(key, None)

    def _leave(self, watcher: _Watcher, key: bytes) -> None:
        """Unsubscribe a watcher from a timeline."""
        watcher.news.pop(key, None)
        if watcher.sent.pop(key, None) is not None:
            self.followed -= 1
            others = self.watched[key]
            others.remove(watcher)
            if not others:
                del self.watched[key]

    def _forget(self, watcher: _Watcher) -> None:
        """Drop a watcher, and answer its request."""
        if watcher.reply_id:
            self._core.outbox.reply(watcher.reply_id, WatchedChanges([]))
        for key in list(watcher.sent):
            self._leave(watcher, key)
        self._ready.pop(watcher.name, None)
        del self._watchers[watcher.name]

    # ---- what is chosen

    def note(self, key: bytes) -> None:
        """Record that an entry of a timeline was chosen."""
        for watcher in self.watched.get(key, ()):
            watcher.news[key] = None
            if watcher.reply_id:
                self._ready[watcher.name] = watcher

    def note_all(self, timelines: Iterable[Timeline]) -> None:
        """Do the same as `note` for many timelines."""
        for key in self.watched.keys() & {timeline.key for timeline in timelines}:
            self.note(key)

    @property
    def has_pending_work(self) -> bool:
        """Whether `notify` has something to do."""
        return bool(self._ready) or self._served is not self._core.owned

    def notify(self, now: float) -> None:
        """Answer requests for which there is news: as many as a step has time for."""
        if self._served is not self._core.owned:
            self._served = self._core.owned
            for key in [key for key in self.watched if bucket_of(key) not in self._served]:
                self.note(key)
        step = LogStep(self._core)
        while self._ready and step.has_time:
            watcher = self._ready[next(iter(self._ready))]
            sent = []
            for key in list(watcher.news):
                if not step.has_time:
                    break
                try:
                    changes = step.read(key, watcher.sent[key])
                except Exception as error:
                    self._core.isolation.isolate(key, error)
                    changes = TimelineChanges(key, MISPLACED, 0, [])  # the watcher goes to another replica
                if changes is None or (
                    changes.entries and changes.entries[-1].version == self._core.timelines.of(key).chosen
                ):
                    del watcher.news[key]
                if changes is None:
                    continue
                sent.append(changes)
                if changes.outcome == OK:
                    watcher.sent[key] = changes.entries[-1].version
                else:
                    self._leave(watcher, key)
            if sent:
                self._answer(watcher, now, sent)
            elif not watcher.news:
                del self._ready[watcher.name]  # it already knows more than this replica
        if self._ready:
            self.due = min(self.due, now)  # the next step continues soon

    def _answer(self, watcher: _Watcher, now: float, sent: list[TimelineChanges] | None = None) -> None:
        """Answer the waiting request of a watcher, if there is one."""
        self._ready.pop(watcher.name, None)
        if watcher.reply_id:
            self._core.outbox.reply(watcher.reply_id, WatchedChanges(sent or [], is_alone=self._is_alone))
            watcher.reply_id, watcher.due = 0, now + KEPT_S
            self.due = min(self.due, watcher.due)

    # ---- time

    def tick(self, now: float, *, is_alone: bool) -> None:
        """Answer the requests that have waited long enough, and forget watchers that are gone.

        `is_alone`: this replica has not heard from a majority for a while. Then nobody should wait here.
        """
        self._is_alone = is_alone
        if now < self.due and not is_alone:
            return
        for watcher in list(self._watchers.values()):
            if watcher.reply_id and (watcher.due <= now or is_alone) and watcher.name not in self._ready:
                self._answer(watcher, now)
            elif not watcher.reply_id and watcher.due <= now:
                self._forget(watcher)
        self.due = min([watcher.due for watcher in self._watchers.values()], default=math.inf)
        if thousands := len(self._watchers) // 1_000:  # then one is due all the time, and a pass takes milliseconds
            self.due = max(self.due, now + thousands * _PASS_PAUSE_S)


class LogStep:
    """What is read from the log in one step: `entries` of `size` bytes. Watchers of one timeline share it."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.entries = 0
        self.size = 0
        self._read: dict[tuple[bytes, int], WatchedEntry | None] = {}

    @property
    def has_time(self) -> bool:
        """Whether the step may continue."""
        return self.entries < ENTRIES_PER_STEP and self.size < BYTES_PER_STEP

    def read(self, key: bytes, version: int) -> TimelineChanges | None:
        """Return what follows a version of a timeline: some entries at least, None if there are none."""
        core = self._core
        self.entries += 1
        if bucket_of(key) not in core.owned:
            return TimelineChanges(key, MISPLACED, 0, [])
        timeline = core.timelines.of(key)
        if version >= timeline.chosen:
            return None
        if version < timeline.floor:
            version = place_in_log(core, timeline, version)
        if version < timeline.floor:
            return TimelineChanges(key, STALE, timeline.floor, [])
        horizon = horizon_of(core, key)
        entries: list[WatchedEntry] = []
        for number in range(version + 1, timeline.chosen + 1):
            entry = self._entry(key, number)
            if entry is None:  # as if the log began later: another replica, or a page, has what is missing
                return TimelineChanges(key, OK if entries else STALE, number, entries, horizon)
            entries.append(entry)
            if not self.has_time:
                break
        return TimelineChanges(key, OK, timeline.chosen, entries, horizon)

    def _entry(self, key: bytes, number: int) -> WatchedEntry | None:
        """Return an entry of the log, None if a part of it is missing."""
        if (key, number) in self._read:
            entry = self._read[key, number]
        else:
            entry = self._read[key, number] = _read_entry(self._core, key, number)
        self.entries += 1
        if entry is not None:
            self.size += sum(map(len, entry.values)) + ENTRY_BYTES * (1 + len(entry.keys))
        return entry


def horizon_of(core: Core, key: bytes) -> int | None:
    """Return the horizon of a timeline as far as this replica knows it without a read, None if it may be changing."""
    if bucket_of(key) in core.summaries.stale:
        return None
    return core.summaries.known.get(table_prefix_of(key), NO_SUMMARY).horizon


def _read_entry(core: Core, key: bytes, number: int) -> WatchedEntry | None:
    encoded = core.engine.get(log_key(key, number))
    if encoded is None:
        return None
    record = decode_record(encoded)
    rows = core.engine.get_many([row_key(key, item, number) for item in keys_with_rows(record.kinds, record.keys)])
    entry = entry_of(number, record, rows)
    return without_expired(entry, floor) if entry and (floor := expired_since(core, key, number)) else entry


def expired_since(core: Core, key: bytes, number: int) -> bytes:
    """Return the item key below which an expiry after an entry has deleted all items, b"" if there is none.

    The horizon may be lower by now, while the log has these items until their rows are removed.
    """
    spans = core.timelines.of(key).deleted_spans
    if not spans or spans[0].low or spans[0].version < number:
        return b""
    encoded = core.engine.get(log_key(key, spans[0].version + 1))
    return spans[0].high if encoded is not None and any(map(is_expiry, decode_record(encoded).request_ids)) else b""
