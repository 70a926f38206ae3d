"""Collects the status and the gauges of a storage node from its parts."""

from __future__ import annotations

from dataclasses import dataclass

from ...base.status.nodes import StorageStatus
from ...base.status.storage import STALLED
from ...base.support import native_code
from ..replica.paxos.member import LEARNING
from ..replica.state.quarantine import Quarantine
from .anti_entropy import AntiEntropy
from .bucket_placement import BucketPlacement
from .capacity import Capacity
from .clock_monitor import ClockMonitor
from .context import NodeContext
from .copy_check import CopyCheck
from .damage.relearner import Relearner
from .damage.scrubber import Scrubber
from .disk_monitor import DiskMonitor
from .file_purger import FilePurger
from .life_cycle import LifeCycle
from .rejoin.former_databases import FormerDatabases
from .restore_gate import RestoreGate
from .version_memory import VersionMemory


@dataclass(frozen=True)
class StatusReport:
    """The parts that have something to report. It changes none of them."""

    node: NodeContext
    life_cycle: LifeCycle
    monitor: DiskMonitor
    restore_gate: RestoreGate
    quarantine: Quarantine
    versions: VersionMemory
    former: FormerDatabases
    anti_entropy: AntiEntropy
    clock_monitor: ClockMonitor
    copy_check: CopyCheck
    purger: FilePurger
    capacity: Capacity
    relearner: Relearner
    scrubber: Scrubber
    placement: BucketPlacement

    def report(self) -> StorageStatus:
        replica, engine, disk = self.life_cycle.replica, self.life_cycle.engine, self.monitor.space
        state, reason = ("failed", self.life_cycle.failed) if replica is None else (replica.state, replica.reason)
        if replica is not None and not self.life_cycle.votes_allowed:
            state, reason = "joining", "waiting for the Router to record that the data folder is formatted"
        elif replica is not None and self.monitor.stalls.is_disk_hung and (stalled := self.monitor.why_stalled()):
            state, reason = STALLED, stalled
        elif replica is not None and disk.full:
            reason = disk.reason
        elif self.restore_gate.closed and not reason:
            reason = self.restore_gate.closed
        figures: StorageStatus = {
            "state": state,
            "reason": reason,
            "incarnation": self.node.identity.incarnation,
            "boot": self.node.identity.boot,
            "catch_up": self.anti_entropy.figures.copy(),
            "takes_writes": not (disk.full or self.restore_gate.closed),
            "alarms": [] if replica is None else list(self.clock_monitor.alarms(replica)),
            "disk_delays": self.monitor.delays(),
            "quarantine": self.quarantine.alarms(),
            "in_quarantine": self.quarantine.subjects(),
            "space": self.purger.status(),
            "tasks": self.node.tasks.status(),
        }
        if self.life_cycle.rejoining is not None:
            figures["state"] = LEARNING
            lack = self.former.why_short_of_room()
            figures["reason"] = lack or self.life_cycle.rejoining.reason or "copying lost data from its peers"
            figures["rejoin"] = self.life_cycle.rejoining.status()
        elif replica is not None and (check := self.copy_check.status(replica)):
            figures["copy_check"] = check
            if check["differing"]:
                figures["alarms"].append(self.copy_check.alarm(check))
        if replica is not None and engine is not None:
            if (not reason and (warning := disk.warning)) or (
                replica.core.kept.has_rows and (warning := disk.warning_for_consumers)
            ):
                figures["alarms"].append(warning)
            figures |= {
                "engine_bytes": engine.size_bytes(),
                "capacity": self.capacity.figures,
                "timelines_in_memory": replica.core.timelines.in_memory(),
                "queued_requests": replica.proposer.answers.queued,
                "chores": replica.maintenance.pending,
                "followed_timelines": replica.watchers.followed,
                "versions": replica.core.versions.status(self.versions.where),
                "native": native_code.IN_USE,
                "lives": {str(peer): list(boot_id) for peer, boot_id in replica.core.boot_ids.items()},
            }
            figures["quarantine"] += self.relearner.alarms(replica)
            figures["in_quarantine"] += self.relearner.subjects(replica)
        if scrub := self.scrubber.status():
            figures["storage_scrub"] = scrub
        if handover := self.placement.status():
            figures["growth"] = handover
        return figures

    def update_gauges(self) -> None:
        """Record the lengths of queues."""
        self.node.counters.set("quarantined", len(self.quarantine))
        self.node.counters.set("fsyncs_in_place", self.node.flusher.in_place)
        replica = self.life_cycle.replica
        if replica is not None:
            self.node.counters.set("queued_requests", replica.proposer.answers.queued)
            self.node.counters.set("queued_bytes", replica.proposer.answers.queued_bytes)
            self.node.counters.set("timelines_in_memory", replica.core.timelines.in_memory())
            self.node.counters.set("chores", replica.maintenance.pending)
