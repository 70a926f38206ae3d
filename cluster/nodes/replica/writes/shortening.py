"""Requests that keep only the newest items of a timeline (*pure*).

Where those items end is decided by the proposer, for the very entry that deletes the others. So shortening is as atomic
as any write, and an append shortens in its own entry.

**Counting.** Some of the items may have sunk, so the node counts them with strong reads (`item_counts.py`). A count is
used only if it holds at the last chosen entry. The items that appends pass over are neither counted nor deleted.

**Progress.** Other writes to the timeline wait for a short count. A long one continues alongside them, and they wait
only while they have made more than a third of its pass useless. So each pass leaves less than half as much to the next
one. If one does not, they wait for all of the next. They don't wait for a read that hangs.

**Appends** count only when the timeline may have a tenth too many items, judging by the last count and the log. If the
items can't be read in time, they are written without shortening.

**Nothing to delete.** The request is then answered without an entry. Not so a retry: its id has to enter the log, or a
delayed first attempt could delete after the call has returned.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Generator
from dataclasses import dataclass
from typing import NamedTuple

from ....model.keys import timestamp_floor
from ....model.messages import COUNTING, DELETE, ERASE, FULL, OK, PUT, UNAVAILABLE, UNCHANGED, UNKNOWN, WIPE, replica_of
from ....model.timelines.deleted_spans import (
    MAX_DELETED_SPANS,
    NO_SPAN,
    DeletedSpan,
    counted_spans,
    span_key,
    span_of,
    with_span,
)
from ..state.core import Core
from ..state.later_records import records_after
from ..state.timeline import KeepLast, Timeline, Waiter
from .answers import Answers
from .item_counts import CountedPart, ItemCounter, PartRead
from .items_ahead import SEARCH_PAUSE_S, Future, StillSearching, is_dated_ahead

SLACK = 10  # appends may exceed `keep_last` by a tenth before the timeline is shortened
_HOLD_S = 0.1  # at the beginning of each pass
_READ_HOLD_S = 2.0  # for one read, or for the return of a request that was notified; longer after slow reads
_READ_PER_LOST = 3
_LINGER_S = 5.0  # a count outlives its requests, which may be on their way back
_READS_PER_NOTICE = 8  # minimum number of reads before callers are notified that the count is still running
_MOST_LIMITS = 50_000  # timelines, about 250 bytes each
_MOST_ENTRIES_WAITED = 32  # entries that a queued append may wait for

Mutations = tuple[bytes, list[bytes], list[bytes]]
"""Kinds, keys and values of an entry."""


@dataclass(slots=True, eq=False)
class PendingCount:
    """A count of items that requests are waiting for, with its timers.

    * `steps`: the pass in progress. `outcome`: why it has failed, else OK.
    * `asked`: ids of the requests that had arrived before it began.
    * `max_wait_s`: a share of the time that callers wait for an answer.
    * `read_at`: when the last read was requested. `notified_at`, `reads`: of the last notice to callers, and since.
    * `may_lose`: items that writes may make useless in this pass. `is_exclusive`: they wait for all of it.
    """

    timeline: bytes
    items: ItemCounter
    asked: set[bytes]
    max_wait_s: float
    began: float
    notified_at: float
    steps: Generator[PartRead, CountedPart, None] | None = None
    outcome: int = OK
    may_lose: float = math.inf
    is_exclusive: bool = False
    reads: int = 0
    read_at: float = 0.0
    slowest_read_s: float = 0.0
    pass_began: float = 0.0
    kept_until: float = 0.0

    @property
    def holds_until(self) -> float:
        """Until when other writes to the timeline wait, unless the count gets further."""
        if self.outcome != OK:
            return 0.0
        if self.is_exclusive or _READ_PER_LOST * self.items.lost > self.items.read:
            return self.read_at + max(_READ_HOLD_S, 2 * self.slowest_read_s)
        return self.pass_began + _HOLD_S


class _Limit(NamedTuple):
    """At `version` a timeline has at most `items` items, besides those below the key `rest` (b"": there are none).

    `until_us`: from then on items count that were passed over.
    """

    version: int
    items: int
    rest: bytes
    until_us: float = math.inf


class Shortening:
    """Shortens the timelines of one replica.

    `reads`: what the node is to read, and to answer with `counted`. `holders`: by timeline, the count that its writes
    may have to wait for, even while the request of that count is away.
    """

    def __init__(self, core: Core, answers: Answers) -> None:
        self._core = core
        self._answers = answers
        self._counts: OrderedDict[tuple[bytes, KeepLast], PendingCount] = OrderedDict()  # last used last
        self._limits: OrderedDict[bytes, _Limit] = OrderedDict()  # the same
        self.reads: list[tuple[PendingCount, PartRead]] = []
        self.holders: dict[bytes, PendingCount] = {}

    # ---- which requests enter the next entry

    def admit(self, timeline: Timeline, waiters: list[Waiter], now: float) -> list[Waiter]:
        """Return those of the queued requests that may enter entry chosen+1: they all keep the same, or nothing."""
        groups: dict[KeepLast | None, list[Waiter]] = {}
        for waiter in waiters:
            groups.setdefault(waiter.keep if waiter.if_version <= timeline.chosen else None, []).append(waiter)
        if (holder := self._holder(timeline, now)) is not None:
            groups = {holder.items.keep: [], **groups}
        for keep, group in groups.items():
            if keep is None:
                return group
            try:
                if group and (ready := self._ready(timeline, keep, group, now)):
                    return ready
            except StillSearching:
                self._core.timers.wake_at(now + SEARCH_PAUSE_S, timeline)
            if (holder := self._holder(timeline, now)) is not None:
                self._core.timers.wake_at(holder.holds_until, timeline)
                break
        return []

    def _holder(self, timeline: Timeline, now: float) -> PendingCount | None:
        """Return the count that the other writes to a timeline have to wait for at present."""
        count = self.holders.get(timeline.key)
        if count is None:
            return None
        count.items.follow(self._core.engine, timeline)
        if now < count.holds_until:
            return count
        if count.steps is None:
            del self.holders[timeline.key]
        return None

    def _ready(self, timeline: Timeline, keep: KeepLast, group: list[Waiter], now: float) -> list[Waiter]:
        """Return the requests of a group that need not wait for a count; answer those that need no entry."""
        if (limit := self._limits.get(timeline.key)) is not None and limit.until_us <= self._core.wall_us():
            del self._limits[timeline.key]  # not in `_room`, which must tell `shorten` the same
        if keep.appends and (fitting := _first(group, self._room(timeline, keep))):
            return fitting
        count = self._count_for(timeline, keep, group, now)
        if count.steps is None and count.outcome == OK:
            count.items.follow(self._core.engine, timeline)
            if not count.items.is_current:
                self._count_again(timeline, count, now)
        if count.outcome != OK:
            return group if keep.appends else self._end(timeline, count, group, count.outcome, now)
        if count.steps is not None:
            return self._wait(timeline, count, group, now)
        if count.items.version > timeline.chosen:
            return group  # they make this replica catch up; see `is_behind`
        if keep.appends:
            queued = sum([len(waiter.keys) for waiter in group])
            is_all = count.items.reserve == keep.items  # so any number can be added
            most = max(keep.items, queued // _MOST_ENTRIES_WAITED) if is_all else count.items.reserve
            return _first(group, most) or group[:1]
        newest, _, _ = count.items.beyond([])
        if not newest:
            done = [
                waiter for waiter in group if waiter.request_id in count.asked and not (waiter.is_retry or waiter.sent)
            ]
            if done or not (group[0].is_retry or group[0].sent):
                return self._end(timeline, count, done, UNCHANGED, now)
        if not _has_room(timeline, _span_to(keep, newest)):
            return self._end(timeline, count, group, FULL, now)
        return group[:1]

    def _wait(self, timeline: Timeline, count: PendingCount, group: list[Waiter], now: float) -> list[Waiter]:
        """Return the requests that wait no longer for a pass in progress."""
        self.holders.setdefault(timeline.key, count)
        if count.items.keep.appends:
            if now >= count.read_at + count.max_wait_s:
                return group
            self._core.timers.wake_at(count.read_at + count.max_wait_s, timeline)
        return []

    def _end(
        self, timeline: Timeline, count: PendingCount, group: list[Waiter], outcome: int, now: float
    ) -> list[Waiter]:
        """Answer requests without an entry. Those that are left get another count."""
        self._forget(count)
        for waiter in group:
            self._answers.drop(timeline, waiter, UNKNOWN if waiter.sent else outcome, timeline.chosen)
        self._core.timers.wake_at(now, timeline)
        return []

    def is_behind(self, timeline: Timeline, keep: KeepLast) -> bool:
        """Return whether a count has seen entries that this replica does not know to be chosen."""
        count = self._counts.get((timeline.key, keep))
        return count is not None and count.items.version > timeline.chosen

    # ---- the entry

    def shorten(self, timeline: Timeline, keep: KeepLast, mutations: Mutations) -> Mutations:
        """Return the mutations of entry chosen+1, given those of the requests that `admit` has just returned."""
        _, keys, values = mutations if keep.appends else (b"", [], [])
        if keep.appends and len(keys) <= self._room(timeline, keep):
            return mutations
        count = self._counts[timeline.key, keep]
        if count.steps is not None or count.outcome != OK:
            self._core.counters.add("appends_not_shortened")
            return mutations
        self._forget(count)
        counted, until_us = self._counted(timeline, keys, count.items.future)
        newest, going, staying = count.items.beyond(counted)
        _, end = span = _span_to(keep, newest)
        if keep.appends:
            items = staying - len(counted) + len(going)
            self._note(timeline.key, _Limit(timeline.chosen, items, newest and end, until_us))
        # An added item that goes at once stays in the entry, as a deletion: a retry finds its key there.
        gone = set(going)
        kinds = bytes([DELETE if key in gone else PUT for key in keys])
        values = [b"" if key in gone else value for key, value in zip(keys, values, strict=True)]
        if keep.appends and not (newest and _has_room(timeline, span)):
            return kinds, keys, values
        return bytes((ERASE,)) + kinds, [span_key(*span), *keys], [b"", *values]

    def _counted(self, timeline: Timeline, added: list[bytes], future: Future | None) -> tuple[list[bytes], float]:
        """Return the added keys that are not passed over, and when the first stored item that is will be due."""
        if future is None:
            return added, math.inf
        entry, now_us = self._core.bases.version_after(timeline.key, timeline.chosen), self._core.wall_us()
        edge = timestamp_floor(future.edge)
        counted = [key for key in added if key < edge or not is_dated_ahead(key, entry, now_us, future.per_second)]
        return counted, math.inf if future.first is None else future.first * 1_000_000 // future.per_second

    # ---- how many items a timeline has at most

    def _room(self, timeline: Timeline, keep: KeepLast) -> int:
        """Return how many items can surely be appended before the timeline has too many."""
        version, items, rest, until_us = self._limits.get(timeline.key) or _Limit(0, 0, b"")
        if version != timeline.chosen:
            records = records_after(self._core.engine, timeline, version) if version < timeline.chosen else None
            if records is None:
                return 0
            for record in records:
                if WIPE in record.kinds:
                    items, rest = 0, b""
                elif (
                    rest and record.kinds[0] == ERASE and DeletedSpan(*span_of(record.keys[0]), 0).covers_all(b"", rest)
                ):
                    rest = b""
                items += record.kinds.count(PUT)
            self._note(timeline.key, _Limit(timeline.chosen, items, rest, until_us))
        return 0 if rest else keep.items + keep.items // SLACK - items

    def _note(self, timeline: bytes, limit: _Limit) -> None:
        self._limits[timeline] = limit
        self._limits.move_to_end(timeline)
        if len(self._limits) > _MOST_LIMITS:
            self._limits.popitem(last=False)

    # ---- counts

    def _count_for(self, timeline: Timeline, keep: KeepLast, group: list[Waiter], now: float) -> PendingCount:
        """Return the count for a group of requests; start one if there is none."""
        name, counts, settings = (timeline.key, keep), self._counts, self._core.settings
        count = counts.pop(name, None)
        while counts and (len(counts) >= settings.max_queued_requests or next(iter(counts.values())).kept_until < now):
            self._forget(next(iter(counts.values())))
        needed = min(keep.items, len(group[0].keys)) if keep.appends else 0
        is_over = count is not None and count.kept_until < now and group[0].request_id not in count.asked
        if count is None or is_over or count.items.reserve < needed:
            if count is not None:
                self._forget(count)
            future = self._future(timeline, keep)
            # Twice the queue leaves room for those that arrive meanwhile.
            queued = 2 * sum([len(waiter.keys) for waiter in group]) if keep.appends else 0
            items = ItemCounter(keep, min(keep.items, queued, settings.entry_items), settings.count_items)
            asked = {waiter.request_id for waiter in group}
            count = PendingCount(timeline.key, items, asked, (group[0].deadline - now) / 3, now, now)
            self._core.counters.add("item_counts")
            self._begin_pass(count, future, now)
        if count.outcome == OK:  # one that has failed is soon tried again
            count.kept_until = max([waiter.deadline for waiter in group]) + _LINGER_S
        counts[name] = count
        return count

    def _forget(self, count: PendingCount) -> None:
        self._counts.pop((count.timeline, count.items.keep), None)
        if self.holders.get(count.timeline) is count:
            del self.holders[count.timeline]

    def _count_again(self, timeline: Timeline, count: PendingCount, now: float) -> None:
        """Read what entries have touched during the last pass."""
        if (
            count.is_exclusive
            and replica_of(timeline.origin) != self._core.replica
            and now > count.began + count.max_wait_s
        ):
            _fail(count, UNAVAILABLE, now)  # the request has to go to the replica that can hold these writers back
            return
        future = self._future(timeline, count.items.keep)
        count.may_lose = min(count.may_lose, count.items.read) / 2
        count.is_exclusive |= count.items.lost > count.may_lose
        self._begin_pass(count, future, now)

    def _future(self, timeline: Timeline, keep: KeepLast) -> Future | None:
        """Return what the timeline has in the future; None if the span has no such time. Raises StillSearching."""
        appends = self._answers.appends
        per_second = appends.ahead.unit_of(timeline.key)
        now = self._core.wall_us() * per_second // 1_000_000
        if not per_second or b"" < keep.high <= timestamp_floor(now + 1):
            return None
        return appends.ahead.future(timeline, per_second, now, appends.horizon_and_newest_sunk(timeline)[1])

    def _begin_pass(self, count: PendingCount, future: Future | None, now: float) -> None:
        count.pass_began = now
        count.steps = count.items.next_pass(future)
        self._advance(count, None, now)

    def _advance(self, count: PendingCount, part: CountedPart | None, now: float) -> None:
        assert count.steps is not None
        try:
            self.reads.append((count, next(count.steps) if part is None else count.steps.send(part)))
            count.read_at = now
        except StopIteration:
            count.steps = None

    def counted(self, now: float, count: PendingCount, found: CountedPart | int) -> None:
        """Take the answer to one of `reads`: the part, or the outcome of a read that has failed."""
        if self._counts.get((count.timeline, count.items.keep)) is not count:
            return
        timeline = self._core.timelines.peek(count.timeline)
        count.reads += 1
        count.slowest_read_s = max(count.slowest_read_s, now - count.read_at)
        if isinstance(found, int):
            _fail(count, found, now)
        elif count.kept_until < now:
            _fail(count, UNAVAILABLE, now)
        else:
            self._advance(count, found, now)
        if timeline is not None:
            count.items.follow(self._core.engine, timeline)  # while the log still has the entries
            self._notify(timeline, count, now)
            self._core.timers.wake_at(now, timeline)

    def _notify(self, timeline: Timeline, count: PendingCount, now: float) -> None:
        """From time to time, tell all who wait for a long count to ask again: else they would try another replica."""
        if count.steps is None or count.reads < _READS_PER_NOTICE or now < count.notified_at + count.max_wait_s:
            return
        count.reads, count.notified_at = 0, now
        for waiter in list(timeline.waiting.values()):
            if not waiter.sent and (waiter.keep == count.items.keep or now < count.holds_until):
                self._answers.drop(timeline, waiter, COUNTING, timeline.chosen)


def _fail(count: PendingCount, outcome: int, now: float) -> None:
    count.steps, count.outcome = None, outcome
    count.kept_until = min(count.kept_until, now + _LINGER_S)


def _first(group: list[Waiter], items: int) -> list[Waiter]:
    """Return the first requests, up to a total of `items` items."""
    for taken, waiter in enumerate(group):
        items -= len(waiter.keys)
        if items < 0:
            return group[:taken]
    return group


def _span_to(keep: KeepLast, newest: bytes) -> tuple[bytes, bytes]:
    """Return the span to delete, given the key of its newest item (b"": none)."""
    return (keep.low, newest + b"\x00") if newest else NO_SPAN


def _has_room(timeline: Timeline, span: tuple[bytes, bytes]) -> bool:
    """Return whether a timeline can have another deleted span."""
    deleted_spans = timeline.deleted_spans
    return (
        len(deleted_spans) < MAX_DELETED_SPANS - 1
        or counted_spans(with_span(deleted_spans, DeletedSpan(*span, 0))) <= MAX_DELETED_SPANS
    )
