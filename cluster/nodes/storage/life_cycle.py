"""Life cycle of a storage node: how its boots begin and end, and how it recovers when its data is lost.

A boot is an open engine and the in-memory replica on top of it. A disk failure or a violated invariant ends it, and the
next boot begins from the durable state. A node that has lost its data begins a new incarnation instead and copies the
data from its peers (`rejoin/`). `life_states.py` names the states in between.

Data that looks damaged is not given up at once: what could not be read is read again for some seconds. Then a bad block
is cut out (`damage/`), which loses only the timelines in it. After other damage the node retries for as long as
another replica of the group does not vote. If two replicas gave up their data at the same time, what both had could be
lost for good.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from ...base.support.own_folder import FolderLost
from ...errors import Corrupt, Unavailable
from ...infra.scripting.drive import drive
from ..replica.paxos.member import FENCED
from ..replica.replica import Replica
from ..replica.state.engine import EngineDamaged, EngineFailed, RowsUnreadable
from .context import NodeContext
from .copying import ReplicaStep
from .data_folder import DataFolder
from .life_states import LifeState
from .rejoin import former_databases
from .rejoin.rejoiner import Rejoiner
from .rejoin.script import RejoinProgress, find_missing
from .rocksdb.engine import DurableEngine, RocksEngine

Rows = tuple[bytes, bytes]
"""A range of rows: (lowest key, key above the highest one)."""

logger = logging.getLogger(__name__)

REOPEN_S = 1.0
DAMAGED_FOR_S = 5.0  # until damaged data counts as lost; after that, pause between two retries


class Cuts(Protocol):
    """What the life cycle needs of `damage/bad_blocks.py`, which has the details."""

    def table_to_cut(self, error: Exception | None) -> str:
        """Return the table that an error shows to be damaged; "" if there is none, or it can't be cut out."""

    async def cut_out(self, table: str) -> bool:
        """Cut a table out of the closed database. Return False if the damage is beyond that."""

    def prepare(self, engine: DurableEngine) -> None:
        """Finish what a cut has left to do in an engine that was just opened."""

    async def stop(self) -> None:
        """Interrupt a cut, and wait until it has closed the database."""


@dataclass(slots=True)
class _Damage:
    """What keeps a boot from beginning. `rows`: those to read again. `table`: the file, if it can be cut out."""

    since: float = math.inf
    rows: Rows | None = None
    table: str = ""

    def note(self, error: Corrupt | EngineDamaged, table: str, now: float) -> None:
        self.since = min(self.since, now)
        self.table = table
        if isinstance(error, EngineDamaged) and error.rows is not None:
            self.rows = error.rows

    def has_stayed(self, now: float) -> bool:
        return now - self.since >= DAMAGED_FOR_S


class LifeCycle:
    """The successive boots of one node. All methods are called on its event loop.

    `replica`, `engine`: of the current boot, None between two boots. `failed`: why there is no boot, otherwise empty.
    `votes_allowed`: whether the replica may respond, because its folder is known as formatted.
    """

    def __init__(
        self,
        node: NodeContext,
        data_folder: DataFolder,
        make_replica: Callable[[DurableEngine], Replica],
        began: Callable[[], None],
        rejoiner: Rejoiner,
        cuts: Cuts,
    ) -> None:
        """`make_replica`: creates the replica over an open engine. `began`: called when a further boot has begun."""
        self.state = LifeState.NEW
        self.replica: Replica | None = None
        self.engine: DurableEngine | None = None
        self.failed = "not started"
        self.votes_allowed = False
        self.step_of: Callable[[Replica], ReplicaStep]
        """Returns a function that runs work on one boot of the replica, as a step. Set by `Steps`."""
        self._node = node
        self._identity = node.identity
        self._data_folder = data_folder
        self._make_replica = make_replica
        self._began = began
        self._rejoiner = rejoiner
        self._cuts = cuts

    @property
    def rocks(self) -> RocksEngine | None:
        """The engine of the current boot, if it is RocksDB. Only that one has files to compact, scrub and measure."""
        return _as_rocks(self.engine)

    @property
    def is_repairing(self) -> bool:
        """Whether there is no boot only until a bad block is cut out, or what was relearned takes effect."""
        return self.state in (LifeState.CUTTING, LifeState.RENEWING)

    @property
    def rejoining(self) -> RejoinProgress | None:
        """The progress of copying lost data, over any number of boots; None if nothing was lost."""
        return self._rejoiner.progress

    def require_replica(self) -> Replica:
        """Return the replica. Raises Unavailable unless there is one that may respond."""
        if self.replica is None:
            raise Unavailable(f"{self._node.name} has failed: {self.failed}", retry_after_s=REOPEN_S)
        if not self.votes_allowed:
            raise Unavailable(f"{self._node.name} is joining", retry_after_s=0.2)
        return self.replica

    def require_voter(self) -> Replica:
        """Return the replica. Raises Unavailable unless it votes."""
        replica = self.require_replica()
        replica.require_voting()
        return replica

    def _enter(self, state: LifeState, failed: str = "") -> None:
        """Make a transition. `failed`: why the new state has no boot."""
        assert self.state.may_become(state), f"{self.state.name} can't become {state.name}"
        assert state.has_boot == (self.replica is not None), f"{state.name} with the replica {self.replica}"
        self.state = state
        self.failed = failed

    def _state_after(self, error: Exception) -> LifeState:
        return LifeState.CUTTING if self._cuts.table_to_cut(error) else LifeState.REOPENING

    # ------------------------------------------------------------ a boot

    def start(self) -> None:
        """Open the engine, or begin to rejoin if the data is lost.

        Raises Corrupt when the data is damaged and can't be copied from peers, Unavailable when the disk fails.
        """
        try:
            if self._identity.incarnation:
                self._open()
            else:
                self._declare_data_lost("its data folder was emptied, or contains only outdated data")
        except (Corrupt, EngineDamaged) as error:
            state = self._state_after(error)
            if state is LifeState.REOPENING and not self._may_rejoin:
                raise
            self._enter(state, error.message)
            self._node.tasks.spawn("reopen", self._reopen(None, error))
        if not self._identity.learning:
            self._node.tasks.spawn(former_databases.TASK, self.remove_old_engines())  # a crash may have prevented it

    async def stop(self) -> None:
        """End the last boot, after writing all its state to disk as far as possible."""
        replica = self.replica
        self.replica = None
        self._enter(LifeState.STOPPED, "stopped")
        self._node.pending.fail_all(f"{self._node.name} is stopping")
        if replica is not None:
            replica.core.meta_rows.save_all()
        await self._cuts.stop()
        await self._node.flusher.after(lambda: None)  # wait for a flush in progress
        if self.engine is not None:
            try:
                if replica is not None:
                    self.engine.commit()
                    replica.core.journal.settle()
                self.engine.close()
            except Exception as error:  # on a full disk; what was acknowledged is in the log
                logger.warning("%s can't shut down its database cleanly: %s", self._node.name, str(error))
                self.engine.abandon()
            self.engine = None

    def end_after_error(self, error: Exception) -> None:
        """End this boot after a failure of the disk or the core, and begin the next one.

        After such a failure, nothing in memory can be trusted.
        """
        if not self.state.has_boot:
            return  # the error has followed from the end of the boot
        expected = isinstance(error, EngineFailed)
        logger.error(
            # As text: the traceback of an error may hold an iterator, which keeps the lock of the closed database.
            "%s reopens its database after an error: %s",
            self._node.name,
            str(error),
            exc_info=None if expected else error,
        )
        self._node.counters.add("lives_ended_by_errors")
        engine = self._end(self._state_after(error), str(error))
        self._node.tasks.spawn("reopen", self._reopen(engine, error))

    async def renew(self, replica: Replica) -> None:
        """End the boot of this replica with all its state on disk, and begin the next, which has lost less."""
        if self.replica is not replica or (engine := self.engine) is None:
            return
        try:
            replica.core.meta_rows.save_all()
            engine.commit()
            await self._node.flusher.after(engine.sync)
        except Exception as error:
            if self.replica is replica:
                self.end_after_error(error)
        if self.replica is replica:
            ended = self._end(LifeState.RENEWING, "it reopens its database")
            self._node.tasks.spawn("reopen", self._reopen(ended, None))

    def check_folder(self) -> None:
        """End this boot if its files are no longer at their path."""
        if _is_misplaced(self.engine):
            self.end_without_folder()

    def end_without_folder(self) -> None:
        """End this boot, since its folder is gone: the engine would go on writing to files that no start finds."""
        if self.replica is not None:
            self.end_after_error(EngineFailed(self._folder_is_gone()))

    def _folder_is_gone(self) -> str:
        if self._may_rejoin:
            otherwise = f"Else run `timetier restart {self._node.name}`, and it copies its data from its peers"
        else:
            otherwise = "Else start the store anew, or restore its data from a backup"
        return (
            f"its data folder {self._identity.folder} was removed, replaced or unmounted while it ran. If that very "
            f"folder comes back (not an older copy), it continues by itself. {otherwise}"
        )

    def rejoin_if_fenced(self) -> None:
        """Rejoin as a learner if the peers have recorded a later boot than this one."""
        if self.replica is not None and self.replica.state == FENCED and self._may_rejoin:
            self._declare_data_lost(self.replica.reason)

    def _open(self, doubtful: Rows | None = None) -> None:
        """Open the engine and begin a boot. `doubtful`: rows that must be readable, otherwise it raises."""
        state = LifeState.LEARNING if self._identity.learning else LifeState.OPEN
        assert self.state.may_become(state) and self.engine is None, f"No life begins in {self.state.name}"
        engine = self._data_folder.open()
        try:
            if doubtful is not None:
                for reverse in (False, True):  # a reverse scan may read rows below them
                    deque(engine.scan(*doubtful, reverse=reverse), maxlen=0)
            self._cuts.prepare(engine)
            replica = self._make_replica(engine)
        except Exception:
            engine.abandon()  # otherwise its lock would block every later boot
            raise
        self.engine = engine
        self.replica = replica
        self._enter(state)
        if state is LifeState.LEARNING:
            self._node.tasks.spawn("rejoin", self._learn(replica))
        else:
            self._rejoiner.progress = None  # the last boot may have ended while it recorded the end of its rejoin

    def _end(self, state: LifeState, reason: str) -> DurableEngine | None:
        """End any boot and fail all pending requests. Return the engine, which the caller has to abandon."""
        self.replica = None
        self._enter(state, reason)
        self._node.pending.fail_all(f"{self._node.name}: {reason}")
        engine = self.engine
        self.engine = None
        return engine

    async def _abandon(self, engine: DurableEngine | None) -> None:
        if engine is None:
            return
        try:
            # In the flusher's thread, so that a flush in progress ends before the engine closes.
            await self._node.flusher.after(engine.abandon)
        except Exception as error:  # must not keep the next boot from beginning
            logger.warning("%s failed to close its database before reopening it: %s", self._node.name, str(error))

    async def _reopen(self, ended: DurableEngine | None, why: Exception | None) -> None:
        """Begin the next boot from the durable state, with retries for as long as the disk fails.

        Data that stays damaged is cut out or given up. `ended`: engine of the boot that has ended, None if it never
        began; `why`: the error, if any, that ended the boot or kept it from beginning.
        """
        damage = _Damage()
        pause_s = 0.0 if why is None else REOPEN_S
        if isinstance(why, Corrupt | EngineDamaged):
            damage.note(why, self._cuts.table_to_cut(why), self._node.now())
            if damage.table and ended is not None and not isinstance(why, RowsUnreadable):
                pause_s = DAMAGED_FOR_S  # a compaction has found it, and its range of keys may be all of the database
        del why  # its traceback may hold an iterator, which keeps the lock of the closed database
        try:
            if _is_misplaced(ended):
                await asyncio.sleep(REOPEN_S)  # closing creates files, at which a removal in progress would fail
        finally:
            await self._abandon(ended)
        must_begin = ended is not None
        while not self.state.has_boot:
            await asyncio.sleep(pause_s)
            if self.state is LifeState.STOPPED:  # the boot has ended while the node was stopping
                return
            uncut_table = ""
            try:
                if damage.table and damage.has_stayed(self._node.now()) and not await self._cut_out(damage):
                    uncut_table = damage.table
                if must_begin:
                    await asyncio.to_thread(self._identity.begin_boot)
                    must_begin = False
                self._open(damage.rows)
            except (Corrupt, EngineDamaged) as error:
                damage.note(error, self._cuts.table_to_cut(error), self._node.now())
                may_cut = damage.table not in ("", uncut_table)
                self._enter(LifeState.CUTTING if may_cut else LifeState.REOPENING, str(error))
                if self._may_rejoin and not may_cut:
                    reason = await self._reason_to_keep_data(damage.since)
                    if not reason:
                        self._declare_data_lost(str(error))
                        return
                    self.failed = f"{error}; {reason}"
                logger.warning("%s has damaged data: %s", self._node.name, self.failed)
            except Exception as error:
                # Any error may be transient, and a node that gave up would need an operator to notice.
                reason = self._folder_is_gone() if isinstance(error, FolderLost) else str(error)
                self._enter(LifeState.REOPENING, reason)
                logger.warning("%s can't reopen its database yet, and retries: %s", self._node.name, self.failed)
            pause_s = DAMAGED_FOR_S if damage.has_stayed(self._node.now()) and not self.is_repairing else REOPEN_S
        self._began()
        if self._rejoiner.former.exist():  # they may have waited for lost timelines
            self._node.tasks.spawn(former_databases.TASK, self.remove_old_engines())

    async def _cut_out(self, damage: _Damage) -> bool:
        """Cut out the damaged table. Return whether that has worked; then there is nothing left to read again."""
        assert self.engine is None, "Only a closed database is cut"
        if is_cut := await self._cuts.cut_out(damage.table):
            damage.table = ""
            damage.rows = None
        return is_cut

    async def _reason_to_keep_data(self, since: float) -> str:
        """Return why data that has been damaged since `since` is not given up yet; "" if it is."""
        if self._node.now() - since < DAMAGED_FOR_S:
            return "the error may be transient: retrying for some seconds"
        try:
            missing = await drive(find_missing(self._node.peers()), self._node.transport)
        except Exception as error:  # must not end the task that reopens the node; nobody is known to vote
            missing = f"their state is unknown: {error!r}"
        if missing:
            return f"retrying until all other replicas vote, since they would have to replace the data ({missing})"
        return ""

    # ------------------------------------------------------------ loss of data

    @property
    def _may_rejoin(self) -> bool:
        return self._node.config.rejoin and bool(self._node.peers())

    def _declare_data_lost(self, reason: str) -> None:
        """Treat the data of this node as lost, and rejoin as a learner. A learner too may lose its data."""
        logger.error("%s has lost its data and copies it from its peers: %s", self._node.name, reason)
        engine = self._end(LifeState.AWAITING_PEERS, reason)
        progress = self._rejoiner.note_loss(reason)
        self._node.tasks.spawn("new-incarnation", self._begin_incarnation(progress, engine))

    async def _begin_incarnation(self, progress: RejoinProgress, ended: DurableEngine | None) -> None:
        await self._abandon(ended)
        await self._rejoiner.begin_incarnation(progress, self._open, REOPEN_S)
        self._began()

    async def _learn(self, replica: Replica) -> None:
        """Copy the data, make it durable, then vote."""
        step = self.step_of(replica)
        try:
            is_copied = await self._rejoiner.learn(step)
            engine = self.engine
            if engine is None or self.replica is not replica:
                return
            if not is_copied:
                self._declare_data_lost("buckets have moved since it copied the files of a peer")
                return
            engine.commit()
            await self._node.flusher.after(engine.sync)
            await asyncio.to_thread(self._identity.end_learning)
            if self.replica is replica:
                self._enter(LifeState.OPEN)
            if replica.learning.lost:
                await self.renew(replica)  # only a boot that begins with the record abstains for what is in it
            else:
                step(lambda r: r.begin_voting())
        except Exception as error:  # of any kind: a learner that gave up would never vote again
            if self.replica is replica:
                self.end_after_error(error)  # the next boot resumes where this one stopped
            return
        self._rejoiner.note_end()
        await self.remove_old_engines()

    # ------------------------------------------------------------ former databases

    @property
    def keeps_old_engines(self) -> bool:
        """Whether the last removal of the engines of earlier incarnations has failed."""
        return self._rejoiner.former.has_failed

    async def remove_old_engines(self) -> None:
        """Remove the engines of earlier incarnations, unless the current one may lack something that they have."""
        is_whole = self.state is LifeState.OPEN and self.replica is not None and not self.replica.core.quarantine.lost
        if is_whole or not self._rejoiner.former.exist():
            await self._rejoiner.former.remove()


def _as_rocks(engine: DurableEngine | None) -> RocksEngine | None:
    return engine if isinstance(engine, RocksEngine) else None


def _is_misplaced(engine: DurableEngine | None) -> bool:
    return (rocks := _as_rocks(engine)) is not None and not rocks.is_in_place()
