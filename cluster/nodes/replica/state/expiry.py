"""Deletes expired rows from the engine, a slice at a time (*pure*).

Items with a timestamp below the chosen horizon of their table are invisible, in every tier
(`bucket_summaries.py`). Their rows in the storage tier are deleted: all versions up to the last chosen one, including
tombstones. That raises the timeline's floor in the same write, so the log is never asked for a value that is gone. Rows
of an open entry stay until it is chosen.

This happens as soon as a replica has applied a horizon, and some time after rows were written below it. Both causes are
recorded on disk in the same write as the change itself, as a row `X bucket table`. That row is deleted when all of the
table's timelines in the bucket have been processed. So a crash loses nothing, and repeated work does no harm.

A horizon that is being lowered has a *hold* beside it, and no row is deleted by it
(`catalog/horizon_lowering.py`).
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Generator, Iterator, Sequence, Set

from ....model.blocks.link import hold_key
from ....model.keys import MIN_TIMESTAMP, bucket_of, system_timeline, timestamp_floor
from ....model.messages import PUT
from .engine import NAME
from .isolation import Isolation
from .needs import ScanNeeds
from .replica_state import ReplicaState
from .row_kinds import EXPIRY, ITEM, end_of
from .rows import decode_row, prefix_end, rows_prefix, version_of
from .sink_bounds import SinkBounds, table_prefix_of
from .slice_budget import SliceBudget
from .timeline import Timeline
from .timeline_cache import TimelineCache

_SEEKS_PER_SLICE = 30

Delete = Callable[["Timeline", list[bytes]], None]
"""Deletes rows of a timeline by name, and raises its floor to the greatest version among them, in one write."""
Settle = Callable[["Timeline", float], None]
"""Determines whether the open entry of a timeline was chosen."""


class Expiry:
    """Tables that may still have expired rows, by bucket and table (`sink_bounds.table_prefix`)."""

    def __init__(self, core: ReplicaState, sink_bounds: SinkBounds, cache: TimelineCache, isolation: Isolation) -> None:
        self.is_paused = False  # every horizon counts as held
        self._core, self._cache, self._isolation = core, cache, isolation
        self._quiet = sink_bounds
        self._floors: dict[bytes, bytes] = {}  # the smallest item key that has not expired
        self._due: dict[bytes, int] = {}  # table prefixes recorded on disk -> how often each was recorded
        self._queue: list[tuple[float, bytes]] = []  # (when to process it, place)
        self._left: set[bytes] = set()  # timelines whose expired rows had to stay, because their entry was open
        self._hurried: set[bytes] = set()  # table prefixes whose sweep a purge is waiting for
        self._now = 0.0
        for name, _ in core.engine.scan(EXPIRY, end_of(EXPIRY)):
            self._due[name[1:]] = 1
            self._queue.append((0.0, name[1:]))

    # ---- what is recorded

    @property
    def watches(self) -> bool:
        """Whether any table has a horizon."""
        return bool(self._floors)

    @property
    def pending(self) -> int:
        """Number of tables, counted per bucket, that are to be processed."""
        return len(self._due)

    def load(self, place: bytes, horizon: int) -> None:
        """Load a horizon that an earlier boot has applied; the work that it caused is already recorded."""
        if horizon != MIN_TIMESTAMP:
            self._floors[place] = timestamp_floor(horizon)

    def moved(self, place: bytes, horizon: int) -> None:
        """Schedule the deletion of the rows that a newly applied horizon hides. MIN_TIMESTAMP: there is none."""
        floor = timestamp_floor(horizon)
        if floor < self._floors.get(place, b""):
            self._quiet.forget_table(place)  # its bound leaves out the rows below the old horizon
        if horizon == MIN_TIMESTAMP:
            self.forget(place)
        elif self._floors.get(place) != floor:
            self._floors[place] = floor
            if self._quiet.may_be_below(place, floor):
                self._note(place)
                heapq.heappush(self._queue, (0.0, place))

    def note(self, timeline: bytes, keys: Sequence[bytes]) -> None:
        """Schedule a sweep if the pending batch writes items below the horizon."""
        place = table_prefix_of(timeline)
        floor = self._floors.get(place)
        if floor is not None:
            least = keys[0] if len(keys) == 1 else min(filter(None, keys), default=b"")
            if least and least < floor:
                if place not in self._due:
                    heapq.heappush(self._queue, (self._now + self._core.settings.expire_rest_s, place))
                self._note(place)

    def _note(self, place: bytes) -> None:
        if place not in self._due:
            self._core.engine.put(EXPIRY + place, b"")
        self._due[place] = self._due.get(place, 0) + 1

    def put_off(self, place: bytes) -> None:
        """Forget the work on a bucket that is not served here; it stays recorded on disk."""
        self._due.pop(place, None)
        self._hurried.discard(place)

    def hurry(self) -> None:
        """Process all recorded tables at once. Done when `is_hurried` ends."""
        self._hurried = set(self._due)
        self._queue = [(0.0, place) for place in sorted(self._due)]

    @property
    def is_hurried(self) -> bool:
        """Whether some of the tables that `hurry` has found are not swept yet."""
        return bool(self._hurried)

    def forget(self, place: bytes) -> None:
        """Forget the horizon in a bucket that was deleted here: if it returns, its rows must be swept again."""
        self._floors.pop(place, None)

    def enter(self, buckets: Set[int]) -> None:
        """Resume the recorded work on buckets that this replica serves again."""
        for name, _ in self._core.engine.scan(EXPIRY, end_of(EXPIRY)):
            if bucket_of(name[1:]) in buckets and name[1:] not in self._due:
                self._due[name[1:]] = 1
                heapq.heappush(self._queue, (0.0, name[1:]))

    def is_held(self, place: bytes) -> bool:
        """Return whether the horizon that this replica goes by may yet be lowered, or has been."""
        system = system_timeline(bucket_of(place))
        prefix, is_held = rows_prefix(system) + hold_key(place[5:]), False
        for name, row in list(self._core.engine.scan(prefix, prefix_end(prefix))):
            _, kind, value = decode_row(row)
            holds = kind == PUT and timestamp_floor(int.from_bytes(value, "little", signed=True)) == self._floors.get(
                place
            )
            # An open entry may be chosen or not, so it can begin a hold, but not end one.
            is_held = holds or (is_held and version_of(name) > self._cache.of(system).chosen)
        return is_held or self.is_paused

    # ---- the task

    def next(self, now: float) -> bytes | None:
        """Return which table of which bucket is to be processed at this time, None for none."""
        self._now = now
        while self._queue and self._queue[0][0] <= now and not self.is_paused:
            _, place = heapq.heappop(self._queue)
            if bucket_of(place) not in self._core.owned or self._core.quarantine.covers_bucket(place):
                self.put_off(place)
            elif place in self._due:
                return place
        return None

    def sweep(self, place: bytes, now: float, delete: Delete, settle: Settle) -> Iterator[bool]:
        """Delete the expired rows of a table in a bucket. Yields True after each slice."""
        floor, slices = self._floors.get(place), self._sweep(place, now, delete, settle)
        while not self.is_held(place) and self._floors.get(place, b"") >= (floor or b""):
            if not next(slices, False):
                return
            yield True
        heapq.heappush(self._queue, (now + self._core.settings.expire_rest_s, place))

    def _sweep(self, place: bytes, now: float, delete: Delete, settle: Settle) -> Iterator[bool]:
        noted, floor = self._due[place], self._floors.get(place)
        is_complete, was_hurried = True, place in self._hurried
        start = ITEM + place
        at, end = start, prefix_end(start)
        ahead = ScanNeeds(self._core.upcoming, self._core.engine, place, floor or b"")
        for seeks in itertools.count(1):
            for _ in ahead.before(at[1:]) if floor else ():
                yield True
            row = None if floor is None else next(iter(self._core.engine.scan(at, end)), None)
            if row is None or floor is None:
                break
            key = row[NAME][1 : len(start) + 1 + row[NAME][len(start)]]
            prefix = rows_prefix(key)
            if row[NAME] < prefix + floor:
                try:
                    is_complete &= yield from self._free(self._cache.of(key), prefix + floor, now, delete, settle)
                except Exception as error:
                    self._isolation.isolate(key, error)
                    is_complete = False
            at = prefix_end(prefix)
            if seeks % _SEEKS_PER_SLICE == 0:
                yield True
        if is_complete and (was_hurried or self._due[place] == noted):
            self._hurried.discard(place)
        if is_complete and self._due[place] == noted:
            del self._due[place]
            self._core.engine.delete(EXPIRY + place)
            if floor is not None:
                self._quiet.nothing_below(place, floor)
        else:
            rest_s = self._core.settings.expire_rest_s
            heapq.heappush(self._queue, (now + (min(rest_s, 1.0) if place in self._hurried else rest_s), place))

    def _free(
        self, timeline: Timeline, high: bytes, now: float, delete: Delete, settle: Settle
    ) -> Generator[bool, None, bool]:
        """Delete the rows of one timeline below `high`. Return False if some had to stay."""
        doomed: list[bytes] = []
        kept = False
        budget = SliceBudget(self._core.settings)
        for name, row in self._core.engine.scan(rows_prefix(timeline.key), high):
            if version_of(name) <= timeline.chosen:
                doomed.append(name)
            else:
                kept = True
            if budget.ends_with(row):
                self._delete(timeline.key, doomed, delete)
                doomed = []
                yield True
        self._delete(timeline.key, doomed, delete)
        if not kept:
            self._left.discard(timeline.key)
        elif timeline.key in self._left:
            settle(self._cache.of(timeline.key), now)  # after a restart, maybe no replica knows it is chosen
        else:
            self._left.add(timeline.key)
        return not kept

    def _delete(self, key: bytes, doomed: list[bytes], delete: Delete) -> None:
        if doomed:
            delete(self._cache.of(key), doomed)
            self._core.counters.add("rows_expired", len(doomed))
