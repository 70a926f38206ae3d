"""Turns a copy of a peer's database into that of a learner (*pure*).

The copy is what the peer would have found after a crash. Only its *chosen* entries are taken: they stay true, whoever
reports them and however late. So the copy needs no fence, and may be hours old. The result looks like the database of a
learner that has not asked anybody yet, and the argument of `paxos/learning.py` holds unchanged.

| rows | treatment |
|---|---|
| open entries, offers, promises | dropped, or the peer's vote would count twice; they return as knowledge |
| other rows of buckets | kept: they follow from chosen entries |
| staged rows and their redirects | kept, as after a crash: together they hold chosen items |
| facts | deleted, except how far the visits of all timelines have come, and which tables have groups |
| accepted losses | deleted: a fence says what the peer has not voted on |
| journal | deleted, and marked as cut; or a peer that lags would find nothing to fetch here |
| queue of visits | moved before all boots of this folder: a purge ends at the last row of its own boot |

Rights to round 0 need nothing: they belong to boots, and a new incarnation can only offer.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Protocol

from ....base.support.counters import Counters
from ....model.keys import bucket_of, is_system
from ....model.messages import NO_BALLOT
from ..paxos.acceptor import Acceptor
from ..paxos.learning import resting_versions
from ..state.copy_record import CopyRecord
from ..state.core import Core
from ..state.engine import Engine
from ..state.journal import JOURNAL_KEY, cut_journal
from ..state.kept_changes import CONSUMED_KEY
from ..state.replica_state import MAX_ENTRY
from ..state.row_kinds import ACCEPTED_LOSS, FACT, JOURNAL, TRIM_QUEUE, end_of
from ..state.rows import task_key
from ..state.settings import ReplicaSettings
from ..state.trim_queue import SWEPT_KEY, visit_key

ROWS_PER_SLICE = 100


class CopiedEngine(Engine, Protocol):
    """An engine that no replica uses yet."""

    def delete_range(self, low: bytes, high: bytes) -> None:
        """Delete the rows with low <= key < high, without leaving a tombstone of each for later scans to pass."""


def core_between_boots(engine: CopiedEngine, buckets: int, wall_us: Callable[[], int]) -> Core:
    """Return a core with which to read and change the rows of an engine that no replica uses."""
    return Core(
        replica=0,
        replicas=1,
        boot_id=(0, 0, MAX_ENTRY),  # so that its visits are queued after those of the peer
        buckets=buckets,
        engine=engine,
        settings=ReplicaSettings(),
        rng=random.Random(0),
        wall_us=wall_us,
        counters=Counters(),
    )


def adopt_rows(engine: CopiedEngine, record: CopyRecord, buckets: int, wall_us: Callable[[], int]) -> Iterator[float]:
    """Remove all that is the peer's own, and save `record`. Yields the share that is done after each slice."""
    core = core_between_boots(engine, buckets, wall_us)
    yield from _drop_votes(core)
    yield from _renumber_visits(engine)
    for name, _ in engine.scan_once(FACT, end_of(FACT)):
        if name not in (SWEPT_KEY, CONSUMED_KEY):
            engine.delete(name)
    for name, _ in engine.scan_once(ACCEPTED_LOSS, end_of(ACCEPTED_LOSS)):
        engine.delete(name)
    engine.delete_range(JOURNAL, end_of(JOURNAL))
    engine.put(JOURNAL_KEY, cut_journal())
    record.save(engine)
    engine.commit()


def _drop_votes(core: Core) -> Iterator[float]:
    acceptor, cursor = Acceptor(core), b"\0"
    while cursor:
        yield bucket_of(cursor.ljust(4, b"\0")) / core.buckets
        versions, cursor = resting_versions(core, cursor)
        for key in [key for key, version in versions.items() if version < 0]:
            timeline = core.timelines.read_only(key)
            if timeline.record is not None:
                acceptor.forget(timeline)
                if is_system(key):  # its bucket's summary waits for a task
                    core.engine.put(task_key(key, timeline.chosen), b"")
            timeline.promised = NO_BALLOT
            core.meta_rows.save(timeline)  # the open record may have been the only proof of its version
        core.engine.commit()


def _renumber_visits(engine: CopiedEngine) -> Iterator[float]:
    count = 0
    for _, row in engine.scan_once(TRIM_QUEUE, end_of(TRIM_QUEUE)):
        engine.put(visit_key(0, count), row)
        count += 1
        if not count % ROWS_PER_SLICE:
            engine.commit()
            yield 1.0
    engine.delete_range(visit_key(0, count), end_of(TRIM_QUEUE))
