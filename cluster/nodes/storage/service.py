"""The storage node as a service: creates its parts, starts and stops them, and dispatches messages to them.

It has one event loop, one replica, and threads that flush and prefetch. `life_cycle.py` begins and ends the boots of
the replica, `handlers/` admits the messages that arrive, `steps.py` passes them to the replica and sends its output.
"""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ...base.status.nodes import StorageStatus
from ...base.support.backoff import Backoff
from ...base.support.counters import Counters
from ...base.support.system_calls import uptime_s
from ...errors import InvalidRequest
from ...infra.folders.folder_identity import Identity
from ...infra.folders.folder_stamp import folder_stamp
from ...infra.transports.base import Reply, Transport, call_fast_path
from ...model.blocks.erasure_rounds import CHANGES_SHARE, POPPED_SHARE
from ...model.config import defaults
from ...model.config.budget import IDS_PER_TIMELINE
from ...model.messages import (
    ApplyRebalancing,
    AskBootIds,
    AskCheckpoint,
    AskCheckpointPiece,
    AskClock,
    AskCompactionPermit,
    AskExcerpts,
    AskFolderStamp,
    AskLosses,
    AskReads,
    AskRestore,
    AskSame,
    AskSpace,
    AskSurvivor,
    AwaitTableChanges,
    BeginCut,
    BeginRestore,
    Check,
    ConsumedTables,
    EndCut,
    FolderStamp,
    Message,
    PauseTables,
    PeerBatch,
    Ping,
    PrepareCut,
    Purge,
    PurgeRows,
    ReadFeed,
    ReadItems,
    ReadPages,
    ReadSpan,
    ReadSpans,
    ReleaseCheckpoint,
    RenewCut,
    Restore,
    RestoreWrite,
    ResumeFlushes,
    Settle,
    Survivor,
    WatchChanges,
    Write,
)
from ...model.placement.routing import Routing
from ...model.placement.topology import Topology
from ...model.timelines.version_bases import VersionBases
from ..cache.service import CacheService
from ..replica.query_dispatch import QUERIES, Priority, require_data
from ..replica.replica import Replica
from ..replica.state.lost_timelines import read_lost
from ..replica.state.quarantine import Quarantine
from ..replica.state.settings import ReplicaSettings
from ..replica.writes.items_ahead import unit_of_times
from ..replica.writes.time_bounds import TimeBounds
from .anti_entropy import AntiEntropy
from .bucket_placement import BucketPlacement
from .capacity import Capacity
from .clock_monitor import ClockMonitor
from .consumed_tables import erased_at
from .context import NodeContext
from .copy_check import CopyCheck
from .count_reads import CountReads
from .cut_keeper import CutKeeper, CutMessage
from .damage.bad_blocks import BadBlocks
from .damage.relearner import Relearner
from .damage.scrubber import Scrubber
from .data_folder import DataFolder
from .disk_monitor import DiskMonitor
from .disk_space import DiskSpace
from .engine_backend import EngineBackend, rocks_backend
from .file_donor import FileDonor
from .file_purger import FilePurger
from .flusher import IN_PLACE_S
from .group_clock import Era, GroupClock
from .handlers.peers import PeerHandlers
from .handlers.queries import QueryHandlers
from .handlers.writes import WriteHandlers
from .hold_checks import HoldChecks
from .life_cycle import LifeCycle
from .maintenance_task import MaintenanceTask
from .peer_horizons import PeerHorizons
from .prefetch.prefetcher import Prefetcher
from .rejoin.engine_files import EngineFiles
from .rejoin.file_copy import FileCopy
from .rejoin.rejoiner import Rejoiner
from .restore_gate import RestoreGate
from .rocksdb.engine import DurableEngine
from .status_report import StatusReport
from .steps import Steps
from .version_memory import PrivateVersions, VersionMemory, owner_of

if TYPE_CHECKING:
    from ...model.config.model import StorageConfig


POLL_S = 0.1  # between two checks of the disk and of the queues

_AT_ONCE = Priority.AT_ONCE  # looking up a member of an enum is slow


def wall_us() -> int:
    """Return the microseconds since 1970."""
    return time.time_ns() // 1000


def free_bytes(folder: Path) -> int:
    """Return the free space on the disk of a folder, in bytes. Raises OSError."""
    return shutil.disk_usage(folder).free


class Handling(NamedTuple):
    """How a storage node handles a kind of message. It has either `begin` or `answer`.

    `begin`: takes it on the fast path, without a task. `answer`: may wait. `in_restore`: whether it is also handled
    while the cluster is being restored from a backup.
    """

    begin: Callable[[Any, Reply], bool] | None = None
    answer: Callable[[Any], Message | Awaitable[Message | None]] | None = None
    in_restore: bool = False
    priority: Priority = _AT_ONCE


class StorageService:
    """One storage replica, independent of its process; see `service.Service`.

    It responds with `Unavailable` until `allow_votes` was called, until a peer has confirmed its boot, and while its
    disk fails; `status()` reports which of these applies.
    """

    def __init__(
        self,
        *,
        name: str,
        group: int,
        replica: int,
        folder: Path,
        identity: Identity,
        topology: Topology,
        transport: Transport,
        config: StorageConfig,
        counters: Counters,
        seed: int | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_us: Callable[[], int] = wall_us,
        uptime_s: Callable[[], float] = uptime_s,
        backend: EngineBackend | None = None,
        free_bytes: Callable[[Path], int] = free_bytes,
        versions: VersionMemory | None = None,
        flush_in_place_s: float = IN_PLACE_S,
        erase_within_s: float = defaults.ERASE_WITHIN_S,
        folder_stamp: Callable[[Path], str] = folder_stamp,
        other_files: int | None = None,
        is_stop_measured: bool = False,
        last_era: Era | None = None,
    ) -> None:
        """Create the service; `start` opens its data.

        `clock`: monotonic seconds. `wall_us`: microseconds since 1970. `uptime_s`, `is_stop_measured`, `last_era`:
        see `GroupClock`.

        `backend`: None for RocksDB with the settings in `config`, and with `other_files` (see `allowed_tables`).
        `free_bytes`: free space on the disk of a folder; may raise OSError. `versions`: memory for the version cache;
        None for private memory of this process. `flush_in_place_s`: see `Flusher`. `erase_within_s`: after this time no
        file has a deleted value.
        """
        self.name = name
        self.group = group
        self.number = replica
        self.counters = counters
        self._node = node = NodeContext(
            name=name,
            group=group,
            number=replica,
            identity=identity,
            topology=topology,
            transport=transport,
            config=config,
            counters=counters,
            now=clock,
            flush_in_place_s=flush_in_place_s,
        )
        self._versions = versions or PrivateVersions(config.version_cache_mb << 20)
        self._random = random.Random(seed)
        self._clock = GroupClock(
            topology.storage_replicas,
            wall_us,
            uptime_s,
            is_first=group == 0,
            is_stop_measured=is_stop_measured,
            last_era=last_era,
        )
        self._wall_us = self._clock.now_us
        self._folder_stamp = folder_stamp
        self._settings = settings_of(config, erase_within_s)
        self._reader = _new_reader(node, self._random.getrandbits(32), wall_us)
        self._quarantine = Quarantine()
        self._restore_gate = RestoreGate(name)
        self._restore_gate.update(topology, None)
        self._disk = DiskSpace(name, folder, config.disk_reserve_mb << 20, free_bytes)
        backend = backend or rocks_backend(config, replica, identity, other_files)
        data_folder = DataFolder(folder, identity, backend.open, backend.remove)
        files = backend.files
        file_copy = None if files is None else FileCopy(node, data_folder, files, self._disk, self._wall_us)
        self._rejoiner = Rejoiner(node, data_folder, file_copy, self._disk, lambda state: self._placement.apply(state))
        bad_blocks = BadBlocks(node, data_folder, backend.cut_out, self._wall_us)
        self._life_cycle = LifeCycle(
            node, data_folder, self._make_replica, self._boot_began, self._rejoiner, bad_blocks
        )
        self._clock_monitor = ClockMonitor(self._clock, node, self._life_cycle)
        self._peer_horizons = PeerHorizons(node, self._life_cycle)
        self._create_workers(erase_within_s, files)
        self._handling = self._handling_by_kind()

    def _create_workers(self, erase_within_s: float, files: EngineFiles | None) -> None:
        """Create the parts that work on whichever boot of the replica is the current one."""
        node, life_cycle = self._node, self._life_cycle
        self._steps = Steps(node, life_cycle, lambda *read: self._count_reads.begin(*read))
        self.disk_monitor = DiskMonitor(node, life_cycle, self._steps, self._disk, self._rejoiner.former)
        self._count_reads: CountReads = CountReads(node, self._steps, self._reader)
        self._prefetcher = Prefetcher(node, life_cycle, self._begin_now)
        self._anti_entropy = AntiEntropy(node, life_cycle, self._steps)
        self._placement: BucketPlacement = BucketPlacement(node, self._steps, life_cycle)
        self._copy_check = CopyCheck(node, life_cycle, self._steps)
        self._donor = None if files is None else FileDonor(node, life_cycle, self._steps, self._disk, files)
        drop_checkpoint = None if self._donor is None else self._donor.drop
        self._purger = FilePurger(
            node, life_cycle, self._steps, self._disk, self._wall_us, erase_within_s, drop_checkpoint
        )
        self._cuts = CutKeeper(node, life_cycle, self._steps, self._disk, self._purger.waits_for_scans_of)
        self._capacity = Capacity(node, life_cycle, self._steps)
        self._scrubber = Scrubber(node, life_cycle, self._disk, self._wall_us)
        self._relearner = Relearner(node, life_cycle, self._steps)
        holds = HoldChecks(node, self._wall_us)
        self._maintenance = MaintenanceTask(
            node, life_cycle, self._steps, self._disk, self._restore_gate, self._prefetcher, self._clock_monitor, holds
        )
        self._status = StatusReport(
            node,
            life_cycle,
            self.disk_monitor,
            self._restore_gate,
            self._quarantine,
            self._versions,
            self._rejoiner.former,
            self._anti_entropy,
            self._clock_monitor,
            self._copy_check,
            self._purger,
            self._capacity,
            self._relearner,
            self._scrubber,
            self._placement,
        )

    def _handling_by_kind(self) -> dict[type[Message], Handling]:
        """Create the handlers, and return those of all messages. What the replica answers by itself is in `QUERIES`."""
        node, life_cycle, steps, gate = self._node, self._life_cycle, self._steps, self._restore_gate
        self._queries = queries = QueryHandlers(node, life_cycle, steps, self._prefetcher, self._reader)
        writes = WriteHandlers(node, life_cycle, steps, self.disk_monitor, self._peer_horizons, gate)
        peers = PeerHandlers(node, life_cycle, steps, self.disk_monitor, self._clock)
        of_replica = {
            kind: Handling(queries.query, in_restore=query.in_restore, priority=query.priority)
            if query.slices is None
            else Handling(answer=queries.answer_in_slices, in_restore=query.in_restore)
            for kind, query in QUERIES.items()
        }
        return of_replica | {
            # Three of those queries are the reads of clients, which background work has to make room for.
            AskSame: Handling(queries.same),
            Check: Handling(queries.check),
            AskExcerpts: Handling(queries.check),
            # clients
            Write: Handling(writes.write),
            Settle: Handling(writes.settle),
            WatchChanges: Handling(queries.watch_changes),
            **dict.fromkeys((ReadFeed, ReadItems, ReadPages, ReadSpan, ReadSpans), Handling(queries.read)),
            ConsumedTables: Handling(answer=self._learn_consumed),
            AwaitTableChanges: Handling(answer=queries.await_changes, in_restore=True),
            # peers
            PeerBatch: Handling(peers.take_batch, in_restore=True),
            AskBootIds: Handling(answer=peers.boot_ids, in_restore=True),
            Ping: Handling(answer=peers.pong, in_restore=True),
            **dict.fromkeys(
                (AskCheckpoint, AskCheckpointPiece, ReleaseCheckpoint),
                Handling(answer=self._give_files, in_restore=True),
            ),
            # jobs
            ApplyRebalancing: Handling(self._placement.begin_applying, in_restore=True),
            BeginRestore: Handling(writes.begin_restore, in_restore=True),
            Restore: Handling(writes.restore, in_restore=True),
            RestoreWrite: Handling(writes.write_of_restore, in_restore=True),
            **dict.fromkeys((PrepareCut, BeginCut, ResumeFlushes, RenewCut, EndCut), Handling(self._cut)),
            PauseTables: Handling(
                answer=lambda m: writes.paused.answer(life_cycle.require_replica(), m), in_restore=True
            ),
            AskSurvivor: Handling(answer=self._survivor),
            AskLosses: Handling(answer=lambda m: self._relearner.answer(life_cycle.require_voter(), m)),
            AskRestore: Handling(
                answer=lambda _: gate.facts(node.topology, life_cycle.require_voter()), in_restore=True
            ),
            **dict.fromkeys(
                (Purge, PurgeRows, AskCompactionPermit), Handling(answer=self._purger.answer, in_restore=True)
            ),
            # inspection
            AskClock: Handling(answer=self._tell_clock, in_restore=True),
            AskFolderStamp: Handling(
                answer=lambda _: FolderStamp(self._folder_stamp(node.identity.folder)), in_restore=True
            ),
            AskReads: Handling(answer=self._reader.handle, in_restore=True),
            AskSpace: Handling(answer=self.disk_monitor.space_used, in_restore=True),
        }

    # ------------------------------------------------------------ Service

    async def start(self) -> None:
        """Open the engine, or begin to rejoin if the data is lost.

        Raises Corrupt when the data is damaged and can't be copied from peers, Unavailable when the disk fails.
        """
        await self._reader.start()
        self._life_cycle.start()
        self._restore_gate.update(self._node.topology, self._life_cycle.replica)
        self._node.tasks.repeat("maintenance", self._maintenance.run)
        self._node.tasks.repeat("monitor", self._monitor, backoff=Backoff(POLL_S, 1.0))
        self._anti_entropy.start()
        self._placement.start()
        self._purger.start()
        self._capacity.start()
        self._clock_monitor.start()
        self._peer_horizons.start()
        self._copy_check.resume()
        if self._donor is not None:
            self._donor.start()
        self._scrubber.start()
        self._relearner.start()
        self._steps.schedule_end()

    def allow_votes(self) -> None:
        """Allow this replica to respond, because its folder is known as formatted."""
        self._life_cycle.votes_allowed = True
        self._steps.schedule_end()

    async def handle(self, message: Message) -> Message | None:
        handling = self._handling.get(type(message))
        if handling is None:
            raise InvalidRequest(
                f"{self.name} is a storage node: it does not support {type(message).__name__} messages"
            )
        if self._restore_gate.closed and not handling.in_restore:
            raise self._restore_gate.refuse()
        if handling.answer is not None:
            answer = handling.answer(message)
            return answer if isinstance(answer, Message) else await answer
        if self._has_to_wait(handling.priority):
            return await self._queries.answer_in_turn(message)
        return await call_fast_path(self.begin, message)

    def begin(self, message: Message, reply: Reply) -> bool:
        """Handle a message on the fast path, which takes all but background work."""
        return self._prefetcher.delays(message, reply) or self._begin_now(message, reply)

    def _begin_now(self, message: Message, reply: Reply) -> bool:
        handling = self._handling.get(type(message))
        if handling is None:
            return False
        begin, _, in_restore, priority = handling
        if self._restore_gate.closed and not in_restore:
            raise self._restore_gate.refuse()
        if begin is None or (priority is not _AT_ONCE and self._has_to_wait(priority)):
            return False
        return begin(message, reply)

    def _has_to_wait(self, priority: Priority) -> bool:
        replica = self._life_cycle.replica
        if replica is None or priority is _AT_ONCE:
            return False
        return priority is Priority.BACKGROUND or not replica.handover.is_sealed

    def update(self, topology: Topology) -> None:
        self._node.routing = Routing(topology)
        self._placement.apply(topology.rebalancing)
        self._restore_gate.update(topology, self._life_cycle.replica)
        self._reader.update(topology)
        self._clock_monitor.update(topology)
        if self._life_cycle.replica is not None:
            _apply_topology(self._life_cycle.replica, topology)
            self._peer_horizons.note_change()

    def status(self) -> StorageStatus:
        return self._status.report()

    @property
    def is_repairing(self) -> bool:
        """Whether it is `failed` only for the time that a bad block takes."""
        return self._life_cycle.is_repairing

    async def save_time(self) -> None:
        """Store the expected time now, for a process that may end before its first maintenance."""
        if not self._disk.stops_maintenance:
            await self._clock_monitor.save_durably()

    async def stop(self) -> None:
        self._steps.send_notices()
        await self._node.tasks.stop()
        await self._reader.stop()
        self._prefetcher.stop()
        self._steps.stop()
        await self._life_cycle.stop()
        self._versions.remove()
        self._node.flusher.shutdown()

    async def _monitor(self) -> float:
        self._life_cycle.check_folder()
        self.disk_monitor.measure()
        self._status.update_gauges()
        self._purger.adapt_to_free_space()
        self._cuts.check()
        self.disk_monitor.fail_stalled_writes()
        self._prefetcher.check()
        return POLL_S

    # ------------------------------------------------------------ messages that involve several parts

    async def _tell_clock(self, message: AskClock) -> Message:
        self._life_cycle.require_voter()  # only then does it know the clock of a peer
        return await self._clock_monitor.answer(message)

    async def _survivor(self, _: AskSurvivor) -> Survivor:
        replica = self._life_cycle.require_replica()
        require_data(replica)
        handover, clock = replica.handover, await self._clock_monitor.answer(AskClock())
        is_damaged = bool(self._quarantine.lost)
        return Survivor(replica.boot_ids().votes, handover.rebalancing, sorted(handover.missing), clock, is_damaged)

    async def _learn_consumed(self, message: ConsumedTables) -> Message:
        self._life_cycle.require_replica()
        self._steps.take(lambda replica: replica.core.kept.learn(message))
        return await self._clock_monitor.answer(AskClock())

    async def _give_files(self, message: AskCheckpoint | AskCheckpointPiece | ReleaseCheckpoint) -> Message | None:
        if self._donor is None:
            raise InvalidRequest("its engine has no files")
        return await self._donor.answer(message)

    def _cut(self, message: CutMessage, reply: Reply) -> bool:
        self._steps.hurry_notices()
        reply(self._cuts.answer(self._life_cycle.require_voter(), message))
        return True

    # ------------------------------------------------------------ callbacks for the life cycle

    def _make_replica(self, engine: DurableEngine) -> Replica:
        """Create the replica of a new boot over its engine."""
        identity, topology = self._node.identity, self._node.topology
        owned = self._placement.buckets_at_start(engine)
        owner = owner_of(identity, topology.buckets, owned, topology.digest_seed)
        self._clock_monitor.load(engine)
        if read_lost(engine):
            owner = replace(owner, past=None)  # an entry of the version cache is a vote, so the cache begins empty
        replica = Replica(
            replica=self.number,
            replicas=topology.storage_replicas,
            boot_id=(self.number, identity.incarnation, identity.boot_number),
            buckets=topology.buckets,
            owned=owned,
            engine=engine,
            settings=self._settings,
            rng=self._random,
            wall_us=self._wall_us,
            deletion_time_us=self._clock.deletion_time_us,
            counters=self.counters,
            past=identity.past,
            learner=identity.learning,
            versions=self._versions.open(owner),
            quarantine=self._quarantine,
        )
        _apply_topology(replica, topology)
        self._peer_horizons.note_change()
        replica.core.kept.erased_at = partial(erased_at, replica.core)
        replica.core.kept.former_clocks = self._clock.former_clocks
        replica.core.makes_offers = False  # until it has caught up: see `AntiEntropy`
        self._placement.begin(replica)
        return replica

    def _boot_began(self) -> None:
        self._copy_check.resume()
        self._relearner.resume()
        self._restore_gate.update(self._node.topology, self._life_cycle.replica)
        self._steps.schedule_end()


def _apply_topology(replica: Replica, topology: Topology) -> None:
    replica.intake.time_bounds = TimeBounds(topology)
    replica.core.bases = VersionBases(topology.version_bases)
    replica.core.cluster_version = topology.cluster_version
    replica.intake.proposer.appends.ahead.unit_of = partial(unit_of_times, topology)
    replica.intake.expired.update(topology)


def _new_reader(node: NodeContext, seed: int, wall_us: Callable[[], int]) -> CacheService:
    """Return the reader that serves strong reads while no cache node does: a cache service that keeps nothing."""
    return CacheService(
        node.name,
        node.group,
        node.topology,
        node.transport,
        budget_bytes=0,
        page_items=1,
        block_cache_bytes=0,
        max_queued_requests=10_000,
        max_queued_bytes=node.config.max_queued_mb << 20,
        counters=Counters(),
        seed=seed,
        clock=node.now,
        wall_us=wall_us,
    )


def settings_of(config: StorageConfig, erase_within_s: float = defaults.ERASE_WITHIN_S) -> ReplicaSettings:
    """Return the replica's settings from the configuration."""
    return ReplicaSettings(
        timelines_in_memory=config.timelines_in_memory,
        request_id_entries=config.request_id_entries,
        request_ids_in_memory=IDS_PER_TIMELINE * config.timelines_in_memory,
        log_keep_entries=config.log_keep_entries,
        log_keep_bytes=config.log_keep_mb << 20,
        log_keep_s=config.log_keep_for,
        keys_for_s=config.keys_for,
        max_keyed_versions=config.max_keyed_versions,
        popped_for_s=erase_within_s * POPPED_SHARE,
        changes_for_s=erase_within_s * CHANGES_SHARE,
        journal_bytes=config.journal_mb << 20,
        journal_keep_s=config.journal_keep_for,
        max_queued_requests=config.max_queued_requests,
        max_queued_bytes=config.max_queued_mb << 20,
        link_cache_bytes=config.link_cache_mb << 20,
        accept_timeout_s=config.accept_timeout_ms / 1000,
        backoff_s=config.prepare_backoff_ms / 1000,
    )
