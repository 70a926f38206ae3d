"""Checks all files of a replica in rounds, so that damage is found while the replica runs and both peers are whole.

A round reads the disk itself, in a thread (`rocksdb/file_checks.py`). The open database often has what the disk has
lost: it reads the footer of a table and the MANIFEST only once, and other blocks may be in a cache. So it writes a
damaged file anew, which loses nothing.

| file | how it is replaced |
|---|---|
| write-ahead log | by a flush at the beginning of each round, so it needs no check |
| MANIFEST, `ENGINE`, `FACTS`, the node's `IDENTITY` | from memory |
| table | by a compaction. If that can't read a block, the boot ends, and the table is cut out (`bad_blocks.py`). |
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from ....base.status.storage import StorageScrubStatus
from ....base.support.durable_file import write_durably
from ....errors import Unavailable
from ....infra.folders.folder_identity import IDENTITY_FILE
from ...replica.paxos.member import VOTING
from ...replica.state.engine import EngineDamaged
from ..compactions import PIECE_WITHIN_S
from ..context import NodeContext
from ..disk_space import DiskSpace
from ..life_cycle import LifeCycle
from ..rocksdb.engine import VERSION_FILE, RocksEngine, version_record
from ..rocksdb.engine_space import PADDING
from ..rocksdb.file_checks import MANIFEST, TableCheck, damaged_records
from ..rocksdb.garbage import KeyRange
from ..rocksdb.spare_facts import SPARE_FILE

T = TypeVar("T")

logger = logging.getLogger(__name__)

TASK = "scrub"
AFTER_START_S = 600.0  # a node that has just started has to catch up, and to fill its caches
LOOK_S = 600.0  # longest pause: the database may be replaced, or the clock set
SLICE_BYTES = 256 << 10
LEAST_BYTES_PER_S = 1 << 20
ROUND_SHARE = 0.5  # of `storage.scrub_every` that a round is paced to take; the rest is for pauses in favour of clients
SAVED_EVERY_S = 60.0
WRITTEN_WITHIN_S = 1.0  # a record that looks damaged is read again after this time


class _Round:
    """What a round has left to check of one open engine. Tables that are written later wait for the next round.

    `tables`: in the order of their numbers, which is that of their age. `total_bytes`: of the whole round.
    """

    def __init__(self, engine: RocksEngine) -> None:
        self.engine = engine
        progress = engine.scrub_progress
        if (position := progress.position()) is None:
            progress.bytes_read = 0
        first, offset = position or (0, 0)
        checks = [TableCheck(name, table.size) for name, table in engine.space.tables_by_name().items()]
        self.tables = deque(sorted((one for one in checks if one.number >= first), key=lambda one: one.number))
        if self.tables and self.tables[0].number == first and offset < self.tables[0].size:
            self.tables[0].offset = offset
        self.total_bytes = progress.bytes_read + sum(one.size - one.offset for one in self.tables)

    def forget_removed(self) -> None:
        """Leave out the tables that are no longer part of the database."""
        live = self.engine.space.tables_by_name()
        self.total_bytes -= sum(one.size - one.offset for one in self.tables if one.name not in live)
        self.tables = deque(one for one in self.tables if one.name in live)


class _BootEnded(Exception):
    """The engine that was being scrubbed is closed, and must not be used."""


class Scrubber:
    """The scrubbing of one node, from `start` on. All methods are called on its event loop."""

    def __init__(self, node: NodeContext, life_cycle: LifeCycle, disk: DiskSpace, wall_us: Callable[[], int]) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._disk = disk
        self._wall_us = wall_us
        self._round: _Round | None = None
        self._saved_at = -math.inf

    def start(self) -> None:
        """Scrub the engine of each boot."""
        after_s = min(AFTER_START_S, self._node.config.scrub_every)
        self._node.tasks.repeat(TASK, self._work, after_s=after_s, within_s=PIECE_WITHIN_S)

    def status(self) -> StorageScrubStatus | None:
        """Return the figures for the node's status; None without a database."""
        if (engine := self._life_cycle.rocks) is None:
            return None
        progress = engine.scrub_progress
        percent = None
        if self._round is not None and self._round.engine is engine:
            percent = min(99, 100 * progress.bytes_read // max(1, self._round.total_bytes))
        return {
            "state": "waiting" if progress.cursor is None else "running",
            "percent": percent,
            "last_ended_at": progress.ended_us / 1e6 or None,
        }

    async def _work(self) -> float:
        async with self._node.background.slice():
            engine = self._life_cycle.rocks
        if engine is None or not self._may_scrub():
            return min(LOOK_S, self._node.config.scrub_every)
        try:
            return await self._step(engine)
        except _BootEnded:
            return 0.0
        except EngineDamaged as error:
            self._life_cycle.end_after_error(error)
            return 0.0
        except OSError as error:
            raise Unavailable(f"can't scrub the files in {engine.folder}: {error}") from None

    def _may_scrub(self) -> bool:
        """Return whether damage could be cut out. Else to find it would cost the replica all its data."""
        is_voting = self._life_cycle.replica is not None and self._life_cycle.replica.state == VOTING
        return is_voting and self._node.topology.restoring is None

    # ------------------------------------------------------------ a round

    async def _step(self, engine: RocksEngine) -> float:
        """Do the next step, if a round is due. Return the pause after it."""
        progress = engine.scrub_progress
        every_s = self._node.config.scrub_every
        if progress.cursor is None:
            wait_s = every_s - abs(self._wall_us() - progress.began_us) / 1e6  # the clock may have been set back
            if wait_s > 0 and progress.began_us:
                return min(wait_s, LOOK_S)
            progress.began_us = self._wall_us()
            progress.cursor = b""
        if self._round is None or self._round.engine is not engine:
            await self._check_records(engine)
            if not self._disk.full:
                await self._in_thread(engine, engine.space.flush)
            self._round = _Round(engine)
        round_ = self._round
        size = await self._check_slice(round_) if round_.tables else 0
        progress.bytes_read += size
        self._node.counters.add("storage_scrub_bytes", size)
        self._note_position(round_)
        return size / max(LEAST_BYTES_PER_S, round_.total_bytes / (ROUND_SHARE * every_s))

    def _note_position(self, round_: _Round) -> None:
        progress = round_.engine.scrub_progress
        if round_.tables:
            progress.move_to(round_.tables[0].number, round_.tables[0].offset)
        else:
            progress.cursor = None
            progress.ended_us = self._wall_us()
            self._round = None
        if self._round is None or self._node.now() >= self._saved_at + SAVED_EVERY_S:
            self._saved_at = self._node.now()
            round_.engine.save_scrub_progress()

    async def _check_slice(self, round_: _Round) -> int:
        """Check a slice of the first table, and replace that if it is damaged. Return the bytes that were intact."""
        engine = round_.engine
        table = round_.tables[0]
        before = table.offset
        if not table.damage:  # else an earlier attempt to replace it has failed
            await self._in_thread(engine, partial(table.advance, engine.folder, SLICE_BYTES))
            if table.is_done:
                round_.tables.popleft()
            if not table.damage:
                return table.offset - before
            round_.forget_removed()  # a file that a compaction has removed can't be read either
            if table not in round_.tables:
                return 0
            self._report(f"{engine.folder / table.name}: {table.damage}")
            await self._in_thread(engine, partial(self._correct_bits, engine, table))
        if (file := engine.space.tables_by_name().get(table.name)) is not None:
            # A compaction takes whole files, so one key is enough, and spares most of what the table overlaps.
            span = KeyRange(file.low, file.low + b"\0")
            self._require_room(engine, span, table.name)
            await self._in_thread(engine, partial(engine.space.compact, span))
        round_.forget_removed()
        if table in round_.tables:
            raise Unavailable(f"a compaction has not replaced the damaged file {engine.folder / table.name}")
        return 0

    def _correct_bits(self, engine: RocksEngine, table: TableCheck) -> None:
        # After an error the compaction may succeed all the same.
        with contextlib.suppress(OSError), self._node.identity.entered() as anchor:
            table.correct_bits(anchor / engine.folder.name)

    async def _check_records(self, engine: RocksEngine) -> None:
        """Check the small files that a start needs, and replace the damaged ones."""
        identity = self._node.identity
        if await self._in_thread(engine, identity.rewrite_if_damaged):
            self._report(str(identity.folder / IDENTITY_FILE))
        find = partial(damaged_records, engine.folder)
        if damaged := await self._in_thread(engine, find):
            await asyncio.sleep(WRITTEN_WITHIN_S)
            damaged &= await self._in_thread(engine, find)
        if VERSION_FILE in damaged:
            self._report(str(engine.folder / VERSION_FILE))
            await self._in_thread(engine, partial(self._rewrite_version, engine))
        if SPARE_FILE in damaged:
            self._report(str(engine.folder / SPARE_FILE))
            await self._node.flusher.after(engine.spare.save_again)  # where flushes save it
            self._require_open(engine)
        if MANIFEST in damaged:
            self._require_room(engine, PADDING, MANIFEST)
            self._report(str(engine.folder / MANIFEST))
            await self._in_thread(engine, partial(engine.space.rewrite_manifest, engine.manifest_limit_bytes))

    def _rewrite_version(self, engine: RocksEngine) -> None:
        with self._node.identity.entered() as anchor:
            write_durably(anchor / engine.folder.name / VERSION_FILE, version_record())

    # ------------------------------------------------------------ helpers

    def _report(self, what: str) -> None:
        self._node.counters.add("storage_scrub_found")
        logger.warning("%s has found damage on its disk, and writes the file anew: %s", self._node.name, what)

    def _require_room(self, engine: RocksEngine, span: KeyRange, name: str) -> None:
        """Raise Unavailable unless the compaction of a span fits on the disk. `name`: of the file that needs it."""
        layout = engine.space.layout()
        size = min(layout.read_by(span), layout.largest_step(span))
        needed = self._disk.free_bytes_for_compaction(size, is_urgent=True)
        if 0 <= self._disk.free_bytes < needed:  # below 0: not known
            raise Unavailable(
                f"{engine.folder / name} is damaged, and to write it anew needs {math.ceil(needed / (1 << 20)):,} MiB "
                "free on its disk"
            )

    async def _in_thread(self, engine: RocksEngine, work: Callable[[], T]) -> T:
        """Do background work for an engine. Raises _BootEnded if that is closed afterwards, else as the work does."""
        try:
            async with self._node.background.job():
                result = await asyncio.to_thread(work)
        except Exception:
            self._require_open(engine)
            raise
        self._require_open(engine)
        return result

    def _require_open(self, engine: RocksEngine) -> None:
        if self._life_cycle.engine is not engine:
            raise _BootEnded
