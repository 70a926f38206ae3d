"""Admits or refuses the messages that change a replica's data: writes, settling, and those of a restore."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ....errors import Unavailable
from ....infra.transports.base import Reply
from ....model.messages import BeginRestore, Restore, RestoreWrite, Settle, Write
from ....model.timelines.heads import PART_BYTES
from ...replica.replica import Replica
from ..context import NodeContext
from ..disk_monitor import DiskMonitor
from ..life_cycle import LifeCycle
from ..paused_tables import PausedTables
from ..peer_horizons import PeerHorizons
from ..restore_gate import RestoreGate
from ..steps import Steps
from .queries import is_client_request


@dataclass(eq=False)
class WriteHandlers:
    """Those of one node. `paused`: the tables that take no writes for now."""

    _node: NodeContext
    _life_cycle: LifeCycle
    _steps: Steps
    _monitor: DiskMonitor
    _peer_horizons: PeerHorizons
    _restore_gate: RestoreGate

    def __post_init__(self) -> None:
        self._disk = self._monitor.space
        self._note_request = self._node.background.throttle.note_request
        self.paused = PausedTables(self._node)

    def write(self, message: Write, reply: Reply, *, has_waited: bool = False) -> bool:
        replica = self._life_cycle.replica
        if replica is not None and replica.intake.expired.has_heard_none and not has_waited:
            self._life_cycle.require_voter()
            if self._peer_horizons.delays(partial(self.write, message, reply, has_waited=True), reply):
                return True
        self._monitor.measure_near_reserve()
        self._monitor.require_working_disk()
        if _is_upload(message):
            reply = self._node.background.pace_upload(reply)
        elif is_client_request(message.timelines):
            self._note_request(self._node.now())
        refused = self._disk.refused_timelines(message, self._node.topology.storage_replicas, self._node.now())
        if self.paused.pauses:
            refused |= self.paused.refused(message.timelines)
        self._steps.submit(partial(Replica.write, refused=refused) if refused else Replica.write, message, reply)
        self._steps.shared_flush.note_write(message.call, self._node.now())
        return True

    def settle(self, message: Settle, reply: Reply) -> bool:
        self._monitor.require_working_disk()
        self._disk.require_for_settling()
        self._steps.submit(Replica.settle, message, reply)
        self._steps.shared_flush.hurry()
        return True

    def begin_restore(self, message: BeginRestore, reply: Reply) -> bool:
        """Take part in a restore, if the topology contains it."""
        topology = self._node.topology
        first = self._restore_gate.require(topology, message.restore)
        self._steps.submit(partial(Replica.begin_restore, epoch=topology.epoch, first=first), message, reply)
        return True

    def restore(self, message: Restore, reply: Reply) -> bool:
        if self._restore_gate.require(self._node.topology, message.restore):
            raise Unavailable(
                f"{self._node.name} has not been informed yet that all replicas are empty", retry_after_s=0.2
            )
        self._disk.require_for_write(self._node.topology.storage_replicas, self._node.now())
        self._steps.submit(Replica.restore, message, reply)
        return True

    def write_of_restore(self, message: RestoreWrite, reply: Reply) -> bool:
        self._restore_gate.require(self._node.topology, message.restore)
        return self.write(message.write, reply)


def _is_upload(message: Write) -> bool:
    """Return whether a write has further parts of an upload. Those of its first write are never held up."""
    return bool(message.guards) and sum(map(len, message.values)) >= PART_BYTES
