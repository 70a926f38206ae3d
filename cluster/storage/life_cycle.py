"""Life cycle of a storage node: how its lives begin and end, and how it recovers when its data is lost.

A life is an open engine and the in-memory replica on top of it. A disk failure or a violated invariant ends it, and the
next life begins from the durable state. A node that has lost its data begins a new incarnation instead and copies the
data from its peers (see `file_copy.py` and `rejoin.py`).

Data that looks damaged is not given up at once: what could not be read is read again for some seconds. Then a bad block
is cut out (`bad_blocks.py`), which loses only the timelines in it. After other damage the node retries for as long as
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
from functools import partial

from ..errors import Corrupt
from ..messages import DAMAGED_BLOCKS, JOURNAL_POSITIONS, Lives
from ..placement.rebalancing import Rebalancing
from ..replica.paxos.member import FENCED
from ..replica.replica import Replica
from ..replica.state.engine import RowsUnreadable
from ..scripting.drive import drive
from ..support.own_folder import FolderLost
from .bad_blocks import BadBlocks
from .context import NodeContext
from .data_folder import DataFolder
from .disk_space import DiskSpace
from .rejoin.file_copy import FileCopy
from .rejoin.peer_agreement import until_peers_agree
from .rejoin.script import Rejoin, RejoinProgress, ReplicaStep, ask_lives, find_missing
from .rocksdb.engine import DurableEngine, EngineDamaged, EngineFailed, RocksEngine

Rows = tuple[bytes, bytes]
"""A range of rows: (lowest key, key above the highest one)."""

logger = logging.getLogger(__name__)

REOPEN_S = 1.0
DAMAGED_FOR_S = 5.0  # until damaged data counts as lost; after that, pause between two retries


@dataclass(slots=True)
class _Damage:
    """What keeps a life from beginning. `rows`: those to read again. `table`: the file, if it can be cut out."""

    since: float = math.inf
    rows: Rows | None = None
    table: str = ""

    def note(self, error: Corrupt | EngineDamaged, table: str, now: float) -> None:
        self.since, self.table = min(self.since, now), table
        if isinstance(error, EngineDamaged) and error.rows is not None:
            self.rows = error.rows

    def has_stayed(self, now: float) -> bool:
        return now - self.since >= DAMAGED_FOR_S


class LifeCycle:
    """The successive lives of one node. All methods are called on its event loop.

    `replica`, `engine`: of the current life, None between two lives. `failed`: why there is no life, otherwise empty.
    `votes_allowed`: whether the replica may respond, because its folder is known as formatted. `rejoining`: progress of
    copying lost data; None if nothing was lost. `is_mending`: there is no life only until a bad block is cut out, or
    until the next has begun with what was relearned.
    """

    def __init__(
        self,
        node: NodeContext,
        data_folder: DataFolder,
        make_replica: Callable[[DurableEngine], Replica],
        began: Callable[[], None],
        file_copy: FileCopy | None,
        disk: DiskSpace,
        bad_blocks: BadBlocks,
    ) -> None:
        """`make_replica`: creates the replica over an open engine. `began`: called when a further life has begun.

        `file_copy`: None if the engine has no files.
        """
        self.replica: Replica | None = None
        self.engine: DurableEngine | None = None
        self.failed = "not started"
        self.votes_allowed = False
        self.is_mending = False
        self.keeps_old_engines = False  # their last removal has failed
        self.rejoining: RejoinProgress | None = None
        self.step_of: Callable[[Replica], ReplicaStep]
        """Returns a function that runs work on one life of the replica, as a step. Set by `Steps`."""
        self.apply_rebalancing: Callable[[Rebalancing], None] = lambda _: None
        """Applies a state of the rebalancing that a peer knows, before the replica copies lost data."""
        self._node = node
        self._identity = node.identity
        self._data_folder = data_folder
        self._make_replica = make_replica
        self._began = began
        self._file_copy = file_copy
        self._disk = disk
        self._bad_blocks = bad_blocks
        self._makes_room = False
        self._lost_at = node.now()
        self._begins_incarnation = False

    @property
    def rocks(self) -> RocksEngine | None:
        """The engine of the current life, if it is RocksDB. Only that one has files to compact, scrub and measure."""
        return self.engine if isinstance(self.engine, RocksEngine) else None

    # ------------------------------------------------------------ a life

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
            self.is_mending = bool(self._bad_blocks.table_to_cut(error))
            if not (self._may_rejoin or self.is_mending):
                raise
            self.failed = error.message
            self._node.tasks.spawn("reopen", self._reopen(None, error))
        if not self._identity.learning:
            self._node.tasks.spawn("old-databases", self.remove_old_engines())  # a crash may have prevented it

    async def stop(self) -> None:
        """End the last life, after writing all its state to disk as far as possible."""
        replica, self.replica, self.failed = self.replica, None, "stopped"
        self._node.pending.fail_all(f"{self._node.name} is stopping")
        if replica is not None:
            replica.core.save_all_meta()
        await self._bad_blocks.stop()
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
        """End this life after a failure of the disk or the core, and begin the next one.

        After such a failure, nothing in memory can be trusted.
        """
        expected = isinstance(error, EngineFailed)
        logger.error(
            # As text: the traceback of an error may hold an iterator, which keeps the lock of the closed database.
            "%s reopens its database after an error: %s",
            self._node.name,
            str(error),
            exc_info=None if expected else error,
        )
        self._node.counters.add("lives_ended_by_errors")
        self.is_mending = bool(self._bad_blocks.table_to_cut(error))
        self._node.tasks.spawn("reopen", self._reopen(self._end(str(error)), error))

    async def renew(self, replica: Replica) -> None:
        """End the life of this replica with all its state on disk, and begin the next, which has lost less."""
        if self.replica is not replica or (engine := self.engine) is None:
            return
        try:
            replica.core.save_all_meta()
            engine.commit()
            await self._node.flusher.after(engine.sync)
        except Exception as error:
            if self.replica is replica:
                self.end_after_error(error)
        if self.replica is replica:
            self.is_mending = True
            self._node.tasks.spawn("reopen", self._reopen(self._end("it reopens its database"), None))

    def check_folder(self) -> None:
        """End this life if its files are no longer at their path."""
        if _is_misplaced(self.engine):
            self.end_without_folder()

    def end_without_folder(self) -> None:
        """End this life, since its folder is gone: the engine would go on writing to files that no start finds."""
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
        """Rejoin as a learner if the peers have recorded a later life than this one."""
        if self.replica is not None and self.replica.state == FENCED and self._may_rejoin:
            self._declare_data_lost(self.replica.reason)

    def _open(self, doubtful: Rows | None = None) -> None:
        """Open the engine and begin a life. `doubtful`: rows that must be readable, otherwise it raises."""
        engine = self._data_folder.open()
        try:
            if doubtful is not None:
                for reverse in (False, True):  # a reverse scan may read rows below them
                    deque(engine.scan(*doubtful, reverse=reverse), maxlen=0)
            self._bad_blocks.prepare(engine)
            replica = self._make_replica(engine)
        except Exception:
            engine.abandon()  # otherwise its lock would block every later life
            raise
        self.engine, self.replica, self.failed = engine, replica, ""
        if self._identity.learning:
            self._node.tasks.spawn("rejoin", self._learn(replica))

    def _end(self, reason: str) -> DurableEngine | None:
        """End the life and fail all pending requests. Return the engine, which the caller has to abandon."""
        self.replica, self.failed = None, reason
        self._node.pending.fail_all(f"{self._node.name}: {reason}")
        engine, self.engine = self.engine, None
        return engine

    async def _abandon(self, engine: DurableEngine | None) -> None:
        if engine is None:
            return
        try:
            # In the flusher's thread, so that a flush in progress ends before the engine closes.
            await self._node.flusher.after(engine.abandon)
        except Exception as error:  # must not keep the next life from beginning
            logger.warning("%s failed to close its database before reopening it: %s", self._node.name, str(error))

    async def _reopen(self, ended: DurableEngine | None, why: Exception | None) -> None:
        """Begin the next life from the durable state, with retries for as long as the disk fails.

        Data that stays damaged is cut out or given up. `ended`: engine of the life that has ended, None if it never
        began; `why`: the error, if any, that ended the life or kept it from beginning.
        """
        damage, pause_s = _Damage(), 0.0 if why is None else REOPEN_S
        if isinstance(why, Corrupt | EngineDamaged):
            damage.note(why, self._bad_blocks.table_to_cut(why), self._node.now())
            if damage.table and ended is not None and not isinstance(why, RowsUnreadable):
                pause_s = DAMAGED_FOR_S  # a compaction has found it, and its range of keys may be all of the database
        del why  # its traceback may hold an iterator, which keeps the lock of the closed database
        try:
            if _is_misplaced(ended):
                await asyncio.sleep(REOPEN_S)  # closing creates files, at which a removal in progress would fail
        finally:
            await self._abandon(ended)
        must_begin = ended is not None
        while self.replica is None:
            await asyncio.sleep(pause_s)
            uncut = ""
            try:
                uncut = await self._cut_out(damage)
                if must_begin:
                    await asyncio.to_thread(self._identity.begin_life)
                    must_begin = False
                self._open(damage.rows)
            except (Corrupt, EngineDamaged) as error:
                damage.note(error, self._bad_blocks.table_to_cut(error), self._node.now())
                self.failed, self.is_mending = str(error), damage.table not in ("", uncut)
                if self._may_rejoin and not self.is_mending:
                    reason = await self._reason_to_keep_data(damage.since)
                    if not reason:
                        self._declare_data_lost(str(error))
                        return
                    self.failed = f"{error}; {reason}"
                logger.warning("%s has damaged data: %s", self._node.name, self.failed)
            except Exception as error:
                # Any error may be transient, and a node that gave up would need an operator to notice.
                self.failed = self._folder_is_gone() if isinstance(error, FolderLost) else str(error)
                self.is_mending = False
                logger.warning("%s can't reopen its database yet, and retries: %s", self._node.name, self.failed)
            pause_s = DAMAGED_FOR_S if damage.has_stayed(self._node.now()) and not self.is_mending else REOPEN_S
        self.is_mending = False
        self._began()

    async def _cut_out(self, damage: _Damage) -> str:
        """Cut out the table of damage that has stayed. Return its name if that fails, else ""."""
        if damage.table and damage.has_stayed(self._node.now()):
            if not await self._bad_blocks.cut_out(damage.table):
                return damage.table
            damage.table, damage.rows = "", None
        return ""

    async def _reason_to_keep_data(self, since: float) -> str:
        """Return why data that has been damaged since `since` is not given up yet; "" if it is."""
        if self._node.now() - since < DAMAGED_FOR_S:
            return "the error may be transient: retrying for some seconds"
        try:
            missing = await drive(find_missing(self._node.peers()), self._node.carrier)
        except Exception as error:  # must not end the task that reopens the node; nobody is known to vote
            missing = f"their state is unknown: {error!r}"
        if missing:
            return f"retrying until all other replicas vote, since they would have to replace the data ({missing})"
        return ""

    # ------------------------------------------------------------ loss of data

    @property
    def _may_rejoin(self) -> bool:
        return self._node.config.rejoin and bool(self._node.peers())

    def _knows_losses(self) -> bool:
        return DAMAGED_BLOCKS.is_open(self._node.topology.cluster_version)

    def _declare_data_lost(self, reason: str) -> None:
        """Treat the data of this node as lost, and rejoin as a learner."""
        if not self._begins_incarnation:  # a learner too may lose its data, or find that its folder is outdated
            logger.error("%s has lost its data and copies it from its peers: %s", self._node.name, reason)
            self._node.counters.add("rejoins")
            engine = self._end(reason)
            self._begins_incarnation, self._lost_at = True, self._node.now()
            self.rejoining = RejoinProgress(reason=reason)
            self._node.tasks.spawn("new-incarnation", self._begin_incarnation(self.rejoining, engine))

    async def _begin_incarnation(self, progress: RejoinProgress, engine: DurableEngine | None) -> None:
        """Begin an incarnation with a number that no peer has seen.

        This waits until all peers vote: only they have what was lost.
        """
        await self._abandon(engine)
        while self.replica is None:
            try:
                await asyncio.to_thread(self._identity.lose_data)
                incarnation = await self._prepare_incarnation(progress)
                await asyncio.to_thread(self._identity.begin_incarnation, incarnation)
                self._open()
                self._begins_incarnation = False
                self._began()
                return
            except Exception as error:
                progress.reason = str(error)
                logger.warning(
                    "%s can't start to rejoin its group yet, and retries: %s", self._node.name, progress.reason
                )
            await asyncio.sleep(REOPEN_S)

    async def _prepare_incarnation(self, progress: RejoinProgress) -> int:
        """Return the number of the next incarnation. Its engine is then missing, or made of a peer's files."""
        while True:
            incarnation, _ = await self._free_incarnation(progress)
            make_room = partial(self._make_room, incarnation)
            if self._disk.lacks_for_rejoin():
                await make_room()
            if self._file_copy is None or (copy := await self._file_copy.run(progress, make_room)) is None:
                return incarnation
            incarnation, lives = await self._free_incarnation(progress)  # hours may have passed
            states = [answer.growth for answer in lives if answer.growth is not None]
            if copy.placed == max([state.version for state in states], default=0):
                break
            await asyncio.sleep(REOPEN_S)  # buckets have begun to move; the donor may not know it yet
        for state in states:
            self.apply_rebalancing(state)  # by an earlier state, it might delete buckets that have come back since
        await asyncio.to_thread(self._file_copy.files.install, self._data_folder.folder_of(incarnation))
        self._node.counters.add("rejoins_by_files")
        return incarnation

    async def _free_incarnation(self, progress: RejoinProgress) -> tuple[int, list[Lives]]:
        """Return a number that no peer has seen, and their responses. Remove what an earlier attempt has left there."""
        progress.begin("asking")
        lives = await drive(ask_lives(self._node.peers(), progress), self._node.carrier)
        noted = [life[1] for answer in lives for life in answer.noted if life[0] == self._node.number]
        incarnation = max(noted, default=1) + 1
        await asyncio.to_thread(self._data_folder.remove, incarnation)
        return incarnation, lives

    async def _learn(self, replica: Replica) -> None:
        """Copy and verify the data, make it durable, then vote."""
        progress = self.rejoining = self.rejoining or RejoinProgress()
        peers = self._node.peers()
        rate = (self._node.config.rejoin_mb_per_s or 0) * (1 << 20)
        step = self.step_of(replica)
        try:
            # Otherwise messages of a peer's old life, which the other peer knows to be over, could be accepted here
            # again.
            lives = await drive(ask_lives(peers, progress), self._node.carrier)
            step(lambda r: r.note_lives([life for answer in lives for life in (answer.life, *answer.noted)]))
            is_busy = self._file_copy is not None and self._file_copy.is_donor_busy
            rejoin = Rejoin(
                step, self._node.now, peers, rate, progress, is_busy=is_busy, knows_losses=self._knows_losses
            )
            await drive(rejoin.fence(), self._node.carrier)
            if not await drive(rejoin.agree(self.apply_rebalancing), self._node.carrier):
                self._declare_data_lost("buckets have moved since it copied the files of a peer")
                return
            await drive(rejoin.script(), self._node.carrier)
            step(lambda r: r.learning.forget_positions())
            engine = self.engine
            if engine is None or self.replica is not replica:
                return
            engine.commit()
            await self._node.flusher.after(engine.sync)
            await asyncio.to_thread(self._identity.end_learning)
            if replica.learning.lost:
                await self.renew(replica)  # only a life that begins with the record abstains for what is in it
            else:
                step(lambda r: r.begin_voting())
        except Exception as error:  # of any kind: a learner that gave up would never vote again
            if self.replica is replica:
                self.end_after_error(error)  # the next life resumes where this one stopped
            return
        self.rejoining = None
        how, took_s = "rows" if replica.learning.copy is None else "files", self._node.now() - self._lost_at
        logger.warning("%s has copied its data in %.1f s, and votes again (by %s)", self._node.name, took_s, how)
        await self.remove_old_engines()

    # ------------------------------------------------------------ former databases

    def check_room(self) -> None:
        """Begin to make room for a learner that copies rows and lacks it. Call it after each measurement."""
        is_learner = self.rejoining is not None and self.replica is not None
        if is_learner and self._disk.lacks_for_rejoin() and not self._makes_room:
            incarnation = self._identity.incarnation
            if self._can_make_room(incarnation):
                self._node.tasks.spawn("old-databases", self._make_room(incarnation))

    def why_short_of_room(self) -> str:
        """Return what a rejoin waits for, if it is short of disk space."""
        if self._makes_room:
            return "it needs the room of its old database, and waits until its peers have caught up with each other"
        if not (lacking := self._disk.lacks_for_rejoin()):
            return ""
        return (
            f"its copy has stopped above storage.disk_reserve_mb: free {math.ceil(lacking / (1 << 20)):,} MiB on its "
            "disk, and as much as it has yet to copy"
        )

    def _can_make_room(self, incarnation: int) -> bool:
        is_allowed = JOURNAL_POSITIONS.is_open(self._node.topology.cluster_version) and not self.keeps_old_engines
        return is_allowed and self._data_folder.has_engines_before(incarnation)

    async def _make_room(self, incarnation: int) -> None:
        """Remove the engines before an incarnation that does not vote yet, once the peers have all that they had."""
        if self._can_make_room(incarnation):
            self._makes_room = True
            try:
                await drive(until_peers_agree(self._node.peers()), self._node.carrier)
                logger.warning("%s removes its old database to make room for the copy", self._node.name)
                await self._remove_engines_before(incarnation)
                self._disk.measure()
            finally:
                self._makes_room = False

    async def remove_old_engines(self) -> None:
        """Remove the engines of earlier incarnations. The current one must have all data and vote."""
        await self._remove_engines_before(self._identity.incarnation)

    async def _remove_engines_before(self, first_kept: int) -> None:
        has_failed = False
        for incarnation in range(1, first_kept):
            try:
                await asyncio.to_thread(self._data_folder.remove, incarnation)
            except OSError as error:
                logger.warning(
                    "%s can't remove its old database of incarnation %d: %s", self._node.name, incarnation, error
                )
                has_failed = True
        self.keeps_old_engines = has_failed


def _is_misplaced(engine: DurableEngine | None) -> bool:
    return isinstance(engine, RocksEngine) and not engine.is_in_place()
