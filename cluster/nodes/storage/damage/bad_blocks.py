"""Cuts bad blocks out of a node's database between two boots, in a thread (see `rocksdb/excision.py`)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from ....errors import Corrupt, TimeTierError, Unavailable
from ...replica.state.accepted_losses import forget_unsaved_rows, has_unsaved_rows
from ...replica.state.engine import EngineDamaged, EngineFailed
from ...replica.state.lost_timelines import read_lost
from ...replica.upkeep.gaps import close_gaps
from ..context import NodeContext
from ..data_folder import CutOut, DataFolder
from ..rocksdb.engine import DurableEngine, RocksEngine
from ..rocksdb.excision import damaged_table
from ..set_aside import keep_waiting_files, remove_waiting_files

logger = logging.getLogger(__name__)


class BadBlocks:
    """The cuts of one node. `cut`: None if its engine has no files."""

    def __init__(
        self, node: NodeContext, data_folder: DataFolder, cut: CutOut | None, wall_us: Callable[[], int]
    ) -> None:
        self._node = node
        self._data_folder = data_folder
        self._cut = cut
        self._wall_us = wall_us
        self._running: asyncio.Future[bool] | None = None
        self._is_stopped = False

    def table_to_cut(self, error: Exception | None) -> str:
        """Return the table that an error shows to be damaged; "" if there is none, or it can't be cut out.

        A learner and a restore can begin anew.
        """
        if self._cut is None or self._node.topology.restoring is not None or self._node.identity.learning:
            return ""
        return damaged_table(str(error)) if isinstance(error, Corrupt | EngineDamaged) else ""

    async def cut_out(self, table: str) -> bool:
        """Correct a table of the closed database, or else cut it out. Return False if the damage is beyond that.

        Raises EngineFailed and OSError, which may be transient.
        """
        self._running = asyncio.ensure_future(asyncio.to_thread(self._cut_and_close_gaps, table))
        try:
            is_cut = await asyncio.shield(self._running)
        except (Corrupt, EngineDamaged) as error:
            logger.warning("%s can't cut %s out of its database: %s", self._node.name, table, str(error))
            return False
        if is_cut:
            self._node.counters.add("tables_cut_out")
            logger.warning("%s has cut %s out of its database, since it is damaged", self._node.name, table)
        else:
            logger.warning("%s has corrected a flipped bit in %s", self._node.name, table)
        return True

    def _cut_and_close_gaps(self, table: str) -> bool:
        assert self._cut is not None
        if not self._cut(self._data_folder.folder_of(self._node.identity.incarnation), table, self._require_running):
            return False
        with contextlib.suppress(TimeTierError, OSError):  # `prepare` tries again, but it holds up the event loop
            engine = self._data_folder.open()
            try:
                self.prepare(engine)
                engine.sync()
            finally:
                engine.abandon()
        return True

    def prepare(self, engine: DurableEngine) -> None:
        """Finish what a cut has left to do in an engine that was just opened. Raises EngineFailed."""
        close_gaps(engine, self._node.topology.buckets, self._wall_us)
        if isinstance(engine, RocksEngine) and not self._node.identity.learning:  # a learner has healed nothing yet
            try:
                self._settle_files(engine)
            except OSError as error:
                raise EngineFailed(f"can't keep or remove the damaged files in {engine.folder}: {error}") from None

    def _settle_files(self, engine: RocksEngine) -> None:
        """Keep the files that were set aside if a loss was accepted, and remove them if all is healed."""
        with self._node.identity.entered() as folder:
            if has_unsaved_rows(engine):
                keep_waiting_files(folder, engine.folder.name)
            if not read_lost(engine):
                remove_waiting_files(folder)
                if has_unsaved_rows(engine):  # the files say so now; those of later cuts may well be healed
                    forget_unsaved_rows(engine)
                    engine.commit()

    def _require_running(self) -> None:
        if self._is_stopped:
            raise Unavailable("the node is stopping")

    async def stop(self) -> None:
        """Interrupt a cut, and wait until it has closed the database."""
        self._is_stopped = True
        if self._running is not None:
            await asyncio.gather(self._running, return_exceptions=True)
