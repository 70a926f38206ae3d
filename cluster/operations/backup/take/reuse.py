"""Takes the timelines that have not changed from an earlier backup, instead of from the cluster. All methods block.

A replica gives each state a *fingerprint*, a hash of all that the state is made of (`replica/queries/dumps.py`), and
the backup keeps it. The next backup offers these fingerprints, and the replica leaves out the rows where it finds one
again. Versions would not do: rows sink, expire and are repaired without a new version, and a data folder that is put
back gives versions out twice.

Reused rows are copied, so no backup needs another one. A part is read and checked before anything of it is offered, so
one that is damaged or pruned costs only time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from ....errors import Corrupt, Unavailable
from ....model.keys import bucket_of
from ....model.messages import TimelineState
from ....nodes.replica.queries.dumps import TIMELINES_PER_ANSWER
from ..archive.format import BackupPart, PartTables, StoredState, key_at, read_fingerprints, read_timelines
from ..archive.target import Target

_PARTS_IN_MEMORY = 2  # a page may begin in one, and end in the next
_LEAST_SHARE = 0.2  # of a part; less is copied at once, or it would keep all of the part in memory


class _Run(NamedTuple):
    """The rows from `start` to `end` of a part's timelines, which are of one bucket. `last`: the last one's key."""

    last: bytes
    part: int
    start: int
    end: int


class EarlierBackup:
    """The parts of a backup, as a source of states. `damage`: what was wrong with the first that is damaged."""

    def __init__(self, target: Target, parts: Sequence[BackupPart]) -> None:
        self.damage = ""
        self._target = target
        self._parts = parts
        self._loaded: dict[int, PartTables] = {}  # the least recently used one first
        self._offered: dict[bytes, tuple[int, int]] = {}  # part and row, by fingerprint
        self._unusable: set[int] = set()
        self._runs = sorted(run for part in range(len(parts)) for run in self._runs_of(part))

    def offer(self, cursor: bytes, is_wanted: Callable[[int], bool]) -> bytes:
        """Return the fingerprints for a page that begins at `cursor`. `is_wanted`: whether it may have a bucket."""
        self._offered, parts = {}, set()
        for at in range(bisect_left(self._runs, cursor, key=lambda run: run.last), len(self._runs)):
            run = self._runs[at]
            if run.part in self._unusable or not is_wanted(bucket_of(run.last)):
                continue
            parts.add(run.part)
            if len(parts) > _PARTS_IN_MEMORY or len(self._offered) >= TIMELINES_PER_ANSWER:
                break
            if (tables := self._load(run.part)) is not None:
                self._offer_run(run, tables, cursor)
        return b"".join(self._offered)

    def _offer_run(self, run: _Run, tables: PartTables, cursor: bytes) -> None:
        rows = range(run.start, run.end)
        if bucket_of(run.last) == bucket_of(cursor):
            rows = rows[bisect_left(rows, cursor, key=lambda row: key_at(tables.timelines, row)) :]
        for row in rows[:TIMELINES_PER_ANSWER]:
            if fingerprint := tables.fingerprints[row][0]:
                self._offered[fingerprint] = run.part, row

    def fill_in(self, states: list[TimelineState]) -> list[TimelineState | StoredState]:
        """Return the states of the page for the last offer, with stored ones where the replica has sent no rows."""
        filled: list[TimelineState | StoredState] = list(states)
        wanted: dict[int, dict[int, int]] = {}  # by part: the row for each index of a state
        for index, state in enumerate(states):
            if place := self._offered.get(state.fingerprint):
                wanted.setdefault(place[0], {})[index] = place[1]
        for part, rows in wanted.items():
            tables, found = self._loaded[part], list(rows.values())
            if sum(tables.fingerprints[row][1] for row in found) < _LEAST_SHARE * tables.nbytes:
                tables, found = tables.take(found), list(range(len(found)))
            for index, row, items in zip(rows, found, tables.item_counts()[found].tolist(), strict=True):
                filled[index] = StoredState(states[index].timeline, tables, row, items, tables.fingerprints[row][1])
        return filled

    def _runs_of(self, part: int) -> list[_Run]:
        file = self._parts[part].timelines
        try:
            data = self._target.read(file)
            timelines = read_timelines(data, file.name)
        except (Corrupt, Unavailable) as error:
            self._give_up(part, error)
            return []
        if not read_fingerprints(data):
            return []
        ends = [*(np.flatnonzero(np.diff(timelines["bucket"].to_numpy())) + 1).tolist(), len(timelines)]
        spans = zip([0, *ends[:-1]], ends, strict=True)
        return [_Run(key_at(timelines, end - 1), part, start, end) for start, end in spans]

    def _load(self, part: int) -> PartTables | None:
        tables = self._loaded.pop(part, None)
        if tables is None:
            if len(self._loaded) == _PARTS_IN_MEMORY:
                del self._loaded[next(iter(self._loaded))]
            timelines, items = self._parts[part].timelines, self._parts[part].items
            try:
                tables = PartTables.decode(self._target.read(timelines), self._target.read(items), items.name)
            except (Corrupt, Unavailable) as error:
                self._give_up(part, error)
                return None
        self._loaded[part] = tables
        return tables

    def _give_up(self, part: int, error: Corrupt | Unavailable) -> None:
        self._unusable.add(part)
        if isinstance(error, Corrupt):
            self.damage = self.damage or error.message
