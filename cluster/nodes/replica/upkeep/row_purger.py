"""Deletes at once all values that a replica no longer shows, and reports when that is done (*pure*).

A purge hurries the work that is recorded on disk: visits (`old_entries.py`), tasks and sweeps for expired rows. Each of
its steps passes a timeline once, so later writes can't keep it from ending. It can't end while buckets move or while
something is in quarantine. It starts over after a repair, and after the links of a bucket were copied from a peer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from ....model.keys import bucket_of, is_system
from ..state.core import Core
from ..state.engine import NAME
from ..state.row_kinds import TASK, end_of
from ..state.rows import log_entry, prefix_end
from ..state.timeline import Timeline
from .handover import Handover
from .maintenance import Maintenance
from .old_changes import OldChanges
from .old_entries import OldEntries
from .old_receipts import OldReceipts
from .old_segments import OldSegments

SETTLE_AFTER_S = 1.0  # an entry that has been open for less time is probably still being decided


class RowPurger:
    """The purges of one boot of a replica. Tickets up to `done` are served.

    `oldest_kept_us`: the time of the oldest popped item or waiting change that the last purge has kept, None for none.
    """

    def __init__(
        self,
        core: Core,
        old_entries: OldEntries,
        old_receipts: OldReceipts,
        maintenance: Maintenance,
        handover: Handover,
        settle: Callable[[Timeline, float], None],
    ) -> None:
        self.done = 0
        self.oldest_kept_us: int | None = None
        self._core = core
        self._old_entries = old_entries
        self._old_receipts = old_receipts
        self._maintenance = maintenance
        self._handover = handover
        self._settle = settle
        self._asked = 0
        self._asked_for_popped = 0  # the last ticket that includes popped items of any age
        self._drops_changes_us = 0  # the waiting changes from before this time go, for the tickets that are not served
        self._running: Iterator[bool] | None = None
        self._now = 0.0

    def begin(self, *, keeps_popped: bool, drops_changes_us: int) -> int:
        """Ask for a purge; return its ticket."""
        self._drops_changes_us = max(drops_changes_us, self._drops_changes_us if self.done < self._asked else 0)
        self._asked += 1
        if not keeps_popped:
            self._asked_for_popped = self._asked
        return self._asked

    def run(self, now: float) -> bool:
        """Run one slice. True if there is more to do at once."""
        if self.done == self._asked:
            return False
        self._now = now
        if self._running is None:
            self._running = self._purge(self._asked)
        more = next(self._running, None)
        if more is None:
            self._running = None
        return bool(more)

    def _purge(self, ticket: int) -> Iterator[bool]:
        """Yields True after each slice, and False while it waits."""
        handover, version = self._handover, self._handover.version
        rebalancing, queue = handover.rebalancing, self._core.trim_queue
        states = queue.unclean_states  # such a state ends a visit and may add hidden rows: then start over
        if (
            self._core.quarantine.has_timelines
            or (rebalancing is not None and not rebalancing.done)
            or handover.missing
        ):
            return
        self._old_entries.hurry()
        yield from self._wait_for_visits()
        if opened := list(self._old_entries.opens):
            yield from self._settle_all(self._old_entries.opens)  # they may be deletions that were acknowledged
            self._old_entries.visit_again(opened)
            yield from self._wait_for_visits()
        yield from self._finish_tasks()
        yield from OldSegments(self._core).sweep(is_purge=True)
        popped_us = yield from self._old_receipts.erase_popped(any_age=self._asked_for_popped > self.done)
        self._core.expiry.hurry()
        while self._core.expiry.is_hurried or handover.has_moved_rows:
            yield False
        staging, last = self._core.staging, self._core.staging.last
        while staging.has_any_up_to(last):  # later states are ahead of what was purged, or make it start over
            yield False
        waiting_us = yield from OldChanges(self._core).sweep(self._drops_changes_us)  # last: all steps may keep some
        self.oldest_kept_us = min(filter(None, (popped_us, waiting_us)), default=None)
        if handover.version == version and queue.unclean_states == states and not self._core.quarantine.has_timelines:
            self.done = ticket

    def _wait_for_visits(self) -> Iterator[bool]:
        yield True
        while self._old_entries.is_hurried:
            yield False

    def _settle_all(self, opens: dict[bytes, int]) -> Iterator[bool]:
        core, settles = self._core, False
        while opens:
            for key, entry in list(opens.items()):
                try:
                    timeline = core.timelines.of(key) if self._is_served(key) else None
                    if timeline is None or timeline.chosen >= entry or timeline.record is None:
                        del opens[key]
                    elif settles:
                        self._settle(timeline, self._now)
                except Exception as error:
                    core.isolation.isolate(key, error)
                yield True
            again, settles = self._now + SETTLE_AFTER_S, True
            while opens and self._now < again:
                yield False

    def _finish_tasks(self) -> Iterator[bool]:
        """Wait for the tasks of links, and do the deletions of the others here.

        Those can't be waited for: each may leave its rows to a later one, and writers keep adding tasks.
        """
        at = TASK
        while (row := next(self._core.engine.scan(at, end_of(TASK)), None)) is not None:
            at = row[NAME]
            key, entry = at[1:-8], log_entry(at)
            if self._is_applied(key, entry):
                if is_system(key):
                    yield False
                    continue
                yield from self._delete_cleared(key, entry)
            at = prefix_end(TASK + key)
            yield True

    def _delete_cleared(self, key: bytes, entry: int) -> Iterator[bool]:
        steps, version = self._maintenance.clear_since(key, entry), self._handover.version
        try:
            while self._is_served(key) and self._handover.version == version and next(steps, False):
                yield True
        except Exception as error:
            self._core.isolation.isolate(key, error)

    def _is_applied(self, key: bytes, entry: int) -> bool:
        try:
            return self._is_served(key) and entry <= self._core.timelines.read_only(key).chosen
        except Exception as error:
            self._core.isolation.isolate(key, error)
            return False

    def _is_served(self, key: bytes) -> bool:
        return bucket_of(key) in self._core.owned and not self._core.quarantine.covers(key)
