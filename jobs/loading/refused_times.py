"""Finds in the first pass the rows whose times the store would refuse, although the table's retention would keep them.

These are rows beyond `max_ahead` or `max_behind`, and those below a horizon that an earlier retention has left.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from msgspec.structs import replace

from ...cluster.access.requests.time_limits import TimeLimits, expiry, table_limits
from ...cluster.errors import Rejected
from ...cluster.model.keys import MAX_BATCH_ITEMS, MIN_TIMESTAMP
from .key_memory import Digests, KeyMemory, with_numbers
from .rows import ItemBatch
from .writes import LoadTable, retried, selected

OnRefused = Callable[[ItemBatch, int, str, Rejected], None]
"""Gets a batch, the index of a row, the reason by which such rows are counted, and the error of a write."""


class RefusedTimes:
    """Judges rows by the limits at the start of a load. `now_us`: returns the time by which the store judges writes."""

    def __init__(self, table: LoadTable, now_us: Callable[[], int]) -> None:
        self._table, self._policy = table, table.policy
        self._highest_horizon = table.highest_horizon()
        has_limits = self._policy.max_ahead or self._policy.max_behind or self._highest_horizon > MIN_TIMESTAMP
        self._now_us = now_us() if has_limits else 0
        self._bounds = TimeLimits(table_limits(table.name, replace(self._policy, retention=0), self._now_us))
        self._refused = KeyMemory()  # by row

    def judged(self, batch: ItemBatch, on_refused: OnRefused, *, may_be_stored: bool) -> ItemBatch:
        """Return the rows that don't fail. `may_be_stored`: the table may have some, which then need no write."""
        earliest, latest = max(self._bounds.earliest, self._highest_horizon), self._bounds.latest
        if not len(batch) or (earliest <= min(batch.timestamps) and max(batch.timestamps) <= latest):
            return batch
        times = np.array(batch.timestamps, dtype=np.int64)
        suspects = np.flatnonzero((times < earliest) | (times > latest)).tolist()
        for start in range(0, len(suspects), MAX_BATCH_ITEMS):
            refusals = list(self._refusals(batch, suspects[start : start + MAX_BATCH_ITEMS]))
            if may_be_stored and refusals:
                refusals = self._not_stored(batch, refusals)
            for refusal in refusals:
                on_refused(batch, *refusal)
            self._refused.count(_row_digests(batch)[[at for at, _, _ in refusals]])
        return self.without_refused(batch)

    def without_refused(self, batch: ItemBatch) -> ItemBatch:
        """Return what `judged` has returned for the same rows, whatever has changed since."""
        if not self._refused.keys:
            return batch
        return selected(batch, np.flatnonzero(self._refused.get(_row_digests(batch)) == 0))

    def _refusals(self, batch: ItemBatch, suspects: list[int]) -> Iterator[tuple[int, str, Rejected]]:
        old = {batch.owners[at] for at in suspects if batch.timestamps[at] < self._highest_horizon}
        horizons = self._table.horizons(sorted(old)) if old else {}
        for at in suspects:
            owner, timestamp, _ = key = batch.owners[at], batch.timestamps[at], batch.ids[at]
            if error := self._bounds.refusal(*key):
                yield at, f"beyond the table's max_{'ahead' if timestamp > self._bounds.latest else 'behind'}", error
            elif timestamp < horizons.get(owner, MIN_TIMESTAMP):
                limit = expiry(self._table.name, self._policy, horizons[owner], self._now_us)
                yield at, "older than an earlier retention of the table", limit.error(timestamp)

    def _not_stored(
        self, batch: ItemBatch, refusals: list[tuple[int, str, Rejected]]
    ) -> list[tuple[int, str, Rejected]]:
        """A file that is loaded every night has rows that have fallen behind `max_behind` since they were written."""
        keys = [(batch.owners[at], batch.timestamps[at], batch.ids[at]) for at, _, _ in refusals]
        found = zip(refusals, retried(lambda: self._table.get_many(keys)), strict=True)
        return [one for one, item in found if item is None or item.value != batch.values[one[0]]]


def _row_digests(batch: ItemBatch) -> Digests:
    """The rows of one number in different files must not meet in one slot, so the number of the file is mixed in."""
    rows = batch.rows.astype(np.uint64)
    return with_numbers(np.stack([rows >> np.uint64(24), rows * np.uint64(2) + np.uint64(1)], axis=1), rows)
