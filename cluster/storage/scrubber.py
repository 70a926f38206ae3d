"""Reads all rows of a replica in rounds, so that a damaged block is found while both peers are whole.

RocksDB checks the sum of each block that it reads, and a scan passes through all files. Damage ends the life of
the replica, like that which any other read meets, and the round goes on once it is cut out (`life_cycle.py`).
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ..replica.paxos.member import VOTING
from ..replica.state.engine import EngineFailed, RowsUnreadable
from ..replica.state.readable_rows import end_of_damage
from ..status.storage import StorageScrubStatus
from .context import NodeContext
from .life_cycle import LifeCycle
from .rocksdb.engine import RocksEngine
from .rocksdb.garbage import CELL_BYTES, END

TASK = "scrub"
AFTER_START_S = 600.0  # a node that has just started has to catch up, and to fill its caches
LOOK_S = 600.0  # longest pause: the database may be replaced, or the clock set
SLICE_S = 0.001
SLICE_BYTES = 256 << 10
LEAST_BYTES_PER_S = 1 << 20
ROUND_SHARE = 0.5  # of `storage.scrub_every` that a round is paced to take; the rest is for pauses in favour of clients
SAVED_EVERY_S = 60.0


class Scrubber:
    """The scrubbing of one node, from `start` on. All methods are called on its event loop."""

    def __init__(self, node: NodeContext, life: LifeCycle, wall_us: Callable[[], int]) -> None:
        self._node = node
        self._life = life
        self._wall_us = wall_us
        self._measured_at = -SAVED_EVERY_S
        self._total_bytes = 0

    def start(self) -> None:
        """Scrub the engine of each life."""
        self._node.tasks.repeat(TASK, self._work, after_s=min(AFTER_START_S, self._node.config.scrub_every))

    def status(self) -> StorageScrubStatus | None:
        """Return the figures for the node's status; None without a database."""
        if not isinstance(engine := self._life.engine, RocksEngine):
            return None
        condition = engine.condition
        percent = min(99, 100 * condition.bytes_read // max(1, self._total_bytes, condition.bytes_read))
        return {
            "state": "waiting" if condition.cursor is None else "running",
            "percent": None if condition.cursor is None or not self._total_bytes else percent,
            "last_ended_at": condition.ended_us / 1e6 or None,
        }

    async def _work(self) -> float:
        async with self._node.background.slice():
            replica, engine = self._life.replica, self._life.engine
            if replica is None or replica.state != VOTING or not isinstance(engine, RocksEngine):
                return min(LOOK_S, self._node.config.scrub_every)
            try:
                return self._step(engine)
            except EngineFailed as error:
                if not isinstance(error, RowsUnreadable):
                    raise
                low, text = error.rows[0] if error.rows else b"", str(error)
            rows = low, end_of_damage(engine, low + b"\0", END) + b"\0"  # they are read again
            self._life.end_after_error(RowsUnreadable(text, rows=rows))
            return 0.0

    def _step(self, engine: RocksEngine) -> float:
        """Read a slice, if a round is due. Return the pause after it."""
        condition, every_s, now = engine.condition, self._node.config.scrub_every, self._node.now()
        if condition.cursor is None:
            wait_s = every_s - abs(self._wall_us() - condition.began_us) / 1e6  # the clock may have been set back
            if wait_s > 0 and condition.began_us:
                return min(wait_s, LOOK_S)
            condition.began_us, condition.cursor, condition.bytes_read = self._wall_us(), b"", 0
        size, condition.cursor = self._read_slice(engine, condition.cursor)
        condition.bytes_read += size
        self._node.counters.add("storage_scrub_bytes", size)
        if condition.cursor is None:
            condition.ended_us = self._wall_us()
            engine.save_condition(condition)
        elif now >= self._measured_at + SAVED_EVERY_S or not self._total_bytes:
            self._measured_at, self._total_bytes = now, int(engine.size_bytes() * engine.space.compression())
            # Only kind and bucket: the rest of a key may name what has to be erased.
            engine.save_condition(msgspec.structs.replace(condition, cursor=condition.cursor[:CELL_BYTES]))
        return size / max(LEAST_BYTES_PER_S, self._total_bytes / (ROUND_SHARE * every_s))

    def _read_slice(self, engine: RocksEngine, cursor: bytes) -> tuple[int, bytes | None]:
        """Return the bytes read, and where to go on. Each slice has its own scan: a long one would keep old files."""
        size, ends = 0, self._node.now() + SLICE_S
        for key, row in engine.scan_once(cursor, END):
            size += len(key) + len(row)
            if size >= SLICE_BYTES or self._node.now() >= ends:
                return size, key + b"\0"
        return size, None
