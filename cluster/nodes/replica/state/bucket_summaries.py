"""Summaries of the system timelines of all buckets, a few numbers for each, in memory (*pure*).

A bucket has many links, and parsing them is expensive. Most requests need less: the retention horizon of a table, and
the start of its oldest window. So each replica keeps these for each table of each bucket, in one engine row per bucket:

| key | value | meaning |
|---|---|---|
| `B bucket` | tables with their `TableSummary` | as of what the replica has applied of the bucket's system timeline |

While a horizon is being lowered, the row also lists its hold, as if that were a table named `hold/TABLE`.

**Why a row can be trusted after a crash.** An entry of a system timeline is accepted in one write with the row of its
task (`C`), and that row is deleted only after the task has written the bucket's summary as of that entry. So the row
of a bucket without a task is correct. A bucket with a task is *stale*: its links are read on request.

**Doubt.** A replica that has accepted a horizon, and does not know whether it was chosen, does not know what has
expired. It reports this doubt, because another replica may know, and may have informed readers (`guarantees.md`,
"Expired").

**The horizon hash** stands for all horizons of a replica, so that a cache node can tell in one comparison that its
pages have no expired items (`messages.Same`). It is a hash of the horizons, which replicas that agree have in common,
also across restarts. From accepting a horizon until its bucket's summary has it, the horizon hash is one that nobody
else ever has.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from ....model.blocks.link import HOLD_PREFIX, HORIZON_PREFIX, RECORDS_AT
from ....model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    is_system,
    split_item_key,
    system_timeline,
)
from ....model.messages import NO_BALLOT
from .expiry import Expiry
from .replica_state import ReplicaState
from .row_kinds import SUMMARY, TASK, end_of
from .sink_bounds import table_prefix
from .timeline_cache import TimelineCache

SETTLE_AFTER_S = 0.05  # how long a horizon may stay in doubt while readers ask, before this replica settles it


class TableSummary(NamedTuple):
    """Summary of one table in one bucket.

    `horizon`: items with an older timestamp have expired. `first`: start of the oldest window of its links,
    MAX_TIMESTAMP if it has none.
    """

    horizon: int
    first: int


NO_SUMMARY = TableSummary(MIN_TIMESTAMP, MAX_TIMESTAMP)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[tuple[bytes, int, int]])


class BucketSummaries:
    """Summaries of one replica, by bucket and table (`sink_bounds.table_prefix`); `LinkIndex` updates them.

    `stale`: buckets whose summary may lag -> version of the system timeline as of which it is right, -1 for none.
    `moving`: buckets that may have a horizon that `known` lacks.
    `replaced`: buckets whose system timeline got a whole state, so that links parsed before it are useless.
    `newest_sunk`: by bucket and table, the greatest timestamp in any block, once an append has asked for it.
    """

    def __init__(self, core: ReplicaState, expiry: Expiry, cache: TimelineCache) -> None:
        self._core, self._cache = core, cache
        self._expiry = expiry
        self.known: dict[bytes, TableSummary] = {}
        self.stale: dict[int, int] = {}
        self.replaced: set[int] = set()
        self._tables: dict[int, list[bytes]] = {}  # tables of a bucket that are in `known`
        self._doubted: dict[int, float] = {}  # bucket -> time of the first reader's request that could not be answered
        self.newest_sunk: dict[int, dict[bytes, int]] = {}
        self._horizons: Counter[tuple[bytes, int]] = Counter()  # number of buckets, by table and horizon
        self._hash = 0  # of the horizons in `known`
        self.moving: set[int] = set()
        self._holds: dict[int, dict[bytes, int]] = {}  # by bucket and table
        self._highest: dict[bytes, int] | None = None
        self._moves = 0
        for name, row in core.engine.scan(SUMMARY, end_of(SUMMARY)):
            listed = _decoder.decode(row)
            tables = [one for one in listed if not one[0].startswith(HOLD_PREFIX)]
            holds = {table[len(HOLD_PREFIX) :]: hold for table, hold, _ in listed if table.startswith(HOLD_PREFIX)}
            self._keep(bucket_of(name[1:]), tables, holds)
            for table, horizon, _ in tables:
                expiry.load(table_prefix(name[1:], table), horizon)
        for name, _ in core.engine.scan(TASK, end_of(TASK)):
            if is_system(name[1:-8]):
                self.invalidate(bucket_of(name[1:]))
        self.moving.update(self.stale)
        self._set_horizon_hash()

    @property
    def has_horizons(self) -> bool:
        """Whether any summary in `known` has a horizon."""
        return bool(self._horizons)

    def horizon_moved(self, bucket: int) -> None:
        """Record that a horizon of the bucket may change: pages that were proven current may hold expired items."""
        self.moving.add(bucket)
        self._moves += 1
        self._set_horizon_hash()

    def _set_horizon_hash(self) -> None:
        self.horizon_hash = (_hash_of(self._core.boot_id, self._moves) if self.moving else self._hash) or 1

    def invalidate(self, bucket: int) -> None:
        """Record that the pending engine batch changes the bucket's system timeline, and has a task for it."""
        if not self._core.quarantine.covers_bucket(bucket_prefix(bucket)):  # else nothing may try to read its links
            self.stale[bucket] = -1

    def settled(self, bucket: int) -> None:
        """Record that a task of the bucket is done, and that its summary reflects all that is applied."""
        if self._cache.of(system_timeline(bucket)).accepted == NO_BALLOT:
            self.stale.pop(bucket, None)
            self._doubted.pop(bucket, None)
            self.moving.discard(bucket)
            self._set_horizon_hash()

    def put(self, bucket: int, version: int, tables: list[tuple[bytes, int, int]], holds: dict[bytes, int]) -> None:
        """Store the tables of a bucket with horizon and first window, and its holds, as of a version of its links."""
        self.newest_sunk.pop(bucket, None)
        if bucket in self.stale:
            self.stale[bucket] = version
        before = [
            (table, *self.known[table_prefix(bucket_prefix(bucket), table)]) for table in self._tables.get(bucket, [])
        ]
        if tables != before or holds != self._holds.get(bucket, {}):
            row = _encoder.encode(
                tables + [(HOLD_PREFIX + table, hold, MAX_TIMESTAMP) for table, hold in holds.items()]
            )
            self._core.is_half_written = True  # a horizon that is stored is never treated as new again
            self._core.engine.put(SUMMARY + bucket_prefix(bucket), row)
            self._keep(bucket, tables, holds)
            horizons = {table: MIN_TIMESTAMP for table, _, _ in before} | {table: at for table, at, _ in tables}
            for table, horizon in horizons.items():
                self._expiry.moved(table_prefix(bucket_prefix(bucket), table), horizon)
            self._core.is_half_written = False

    def forget(self, bucket: int) -> None:
        """Drop a bucket's summaries after its row was deleted, because another group serves it."""
        for table in self.tables_of(bucket):
            self._expiry.forget(table_prefix(bucket_prefix(bucket), table))
        self.newest_sunk.pop(bucket, None)
        self._keep(bucket, [], {})

    def forget_task(self, bucket: int) -> None:
        """Stop waiting for a task of a bucket that another group serves; it was deleted."""
        self.moving.discard(bucket)
        self._set_horizon_hash()

    def _keep(self, bucket: int, tables: list[tuple[bytes, int, int]], holds: dict[bytes, int]) -> None:
        prefix, self._highest = bucket_prefix(bucket), None
        self._holds.pop(bucket, None)
        if holds:
            self._holds[bucket] = holds
        for table in self._tables.pop(bucket, []):
            self._count(prefix, table, self.known.pop(table_prefix(prefix, table)).horizon, -1)
        if tables:
            self._tables[bucket] = [table for table, _, _ in tables]
        for table, horizon, first in tables:
            self.known[table_prefix(prefix, table)] = TableSummary(horizon, first)
            self._count(prefix, table, horizon, 1)
        self._set_horizon_hash()

    def _count(self, prefix: bytes, table: bytes, horizon: int, change: int) -> None:
        """Add a bucket's horizon to the hash and the counts of all (`change` = 1), or remove it (-1)."""
        if horizon != MIN_TIMESTAMP:
            self._hash ^= _hash_of(table_prefix(prefix, table), horizon)
            self._horizons[table, horizon] += change
            if not self._horizons[table, horizon]:
                del self._horizons[table, horizon]

    def highest(self) -> dict[bytes, int]:
        """Return by table the greatest horizon or hold that it has in any bucket."""
        if self._highest is None:
            holds = [hold for its in self._holds.values() for hold in its.items()]
            self._highest = dict(sorted([*self._horizons, *holds]))
        return self._highest

    def held_tables(self) -> list[bytes]:
        """Return the tables that have a hold in any bucket."""
        return sorted({table for holds in self._holds.values() for table in holds})

    def hold(self, bucket: int, table: bytes) -> int:
        """Return the horizon that is being lowered, as of the bucket's summary; MIN_TIMESTAMP for none."""
        return self._holds.get(bucket, {}).get(table, MIN_TIMESTAMP)

    def tables_of(self, bucket: int) -> list[bytes]:
        """Return the tables that have links or a horizon in a bucket that is not stale."""
        return self._tables.get(bucket, [])

    # ---- doubt

    def in_doubt(self, bucket: int, table: bytes) -> bool:
        """Return whether a horizon of the table was accepted here but is not known to be chosen."""
        if bucket not in self.stale:
            return False
        record = self._cache.of(system_timeline(bucket)).record
        return record is not None and table in horizons_in(record.keys)

    def doubted(self, bucket: int, now: float) -> bool:
        """Record that a doubt was reported to a reader. Return whether it has lasted long enough to be settled."""
        return now - self._doubted.setdefault(bucket, now) >= SETTLE_AFTER_S


def _hash_of(*facts: object) -> int:
    """Return a number of 63 bits."""
    return int.from_bytes(hashlib.blake2b(repr(facts).encode(), digest_size=8, person=b"horizons").digest()) >> 1


def horizons_in(keys: Iterable[bytes]) -> list[bytes]:
    """Return the tables whose retention horizons are among these items of a system timeline."""
    tables = []
    for key in keys:
        if key:
            timestamp, name = split_item_key(key)
            if timestamp == RECORDS_AT and name.startswith(HORIZON_PREFIX):
                tables.append(name[len(HORIZON_PREFIX) :])
    return tables
