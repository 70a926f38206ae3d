"""What the replicas of a group send each other: batches, with the state of clocks and disks; pings; their boots."""

from __future__ import annotations

from ....infra.transports.base import Reply
from ....model.messages import AskBootIds, BootIds, Fetch, PeerBatch, Ping, Pong
from ...replica.replica import Replica
from ..context import NodeContext
from ..disk_monitor import DiskMonitor
from ..flush_marks import FlushMarks
from ..group_clock import GroupClock
from ..life_cycle import LifeCycle
from ..steps import Steps


class PeerHandlers:
    """Those of one node. They also send the batches of its steps."""

    def __init__(
        self, node: NodeContext, life_cycle: LifeCycle, steps: Steps, monitor: DiskMonitor, clock: GroupClock
    ) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._monitor = monitor
        self._clock = clock
        self._disk = monitor.space
        self._stall_detector = monitor.stalls
        self._names = node.peers()
        self._flush_marks = FlushMarks()
        steps.send_to_peer = self.send

    def send(self, peer: int, batch: PeerBatch) -> None:
        batch.full, batch.critical = self._disk.full, self._disk.critical
        batch.clock_us, batch.expected_us = self._clock.own_us(), self._clock.expected_for_peers_us()
        if (engine := self._life_cycle.rocks) is not None:
            self._flush_marks.stamp(peer, batch, engine.flushed)
        self._node.transport.send(self._names[peer], batch)

    def take_batch(self, message: PeerBatch, reply: Reply) -> bool:
        self._monitor.measure_near_reserve()
        # While the disk hangs, the responses would pile up in memory. Anti-entropy fetches what is dropped here.
        if (
            self._life_cycle.replica is not None
            and self._life_cycle.votes_allowed
            and not self._stall_detector.is_disk_hung
        ):
            now = self._node.now()
            self._stall_detector.heard()
            if message.clock_us and message.boot_id[0] in self._life_cycle.replica.core.peers:
                self._clock.hear(message.boot_id[0], message.clock_us, message.expected_us)
            self._disk.note_peer(message, now)
            self._steps.shared_flush.note_batch(message, now)
            if outdated := self._why_outdated(self._life_cycle.replica, message):
                self._steps.take(Replica.fence, now, outdated)
            else:
                is_learner = self._life_cycle.rejoining is not None
                allowed = self._disk.allowed(message, self._node.topology.storage_replicas, now, is_learner=is_learner)
                self._steps.take(Replica.peer, now, message.boot_id[0], allowed)
            self._life_cycle.rejoin_if_fenced()
            if _is_fetching(message):
                self._node.background.charge(now)
        reply(None)
        return True

    def _why_outdated(self, replica: Replica, batch: PeerBatch) -> str:
        engine = self._life_cycle.rocks
        if engine is None or batch.boot_id[0] not in replica.core.peers:
            return ""
        return self._flush_marks.check(batch, replica.core.boot_id, engine.opened_at, engine.flushed)

    def pong(self, _: Ping) -> Pong:
        node = self._node
        delay_s = max(node.flusher.times.delay_s(), node.read_times.delay_s())
        pong = Pong(round(delay_s * 1e6))
        pong.flush_us = round(node.flusher.latest_s * 1e6)
        pong.majority_flush_us = round(self._stall_detector.majority_flush_s(node.flusher.latest_s) * 1e6)
        return pong

    def boot_ids(self, _: AskBootIds) -> BootIds:
        if self._life_cycle.replica is None or not self._life_cycle.votes_allowed:
            return BootIds((self._node.number, 0, 0), False, [])
        return self._life_cycle.replica.boot_ids()


def _is_fetching(batch: PeerBatch) -> bool:
    """Return whether a peer only fetches entries that it lacks."""
    return bool(batch.messages) and type(batch.messages[0]) is Fetch and type(batch.messages[-1]) is Fetch
