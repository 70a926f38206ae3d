"""Detects a disk that was put back to a snapshot of the running replica (*pure*).

Such a folder knows all starts of its replica, so the check of boots passes it (`replica/paxos/member.py`). But RocksDB
numbers its writes, and never loses one that is flushed. So each batch tells its receiver how far the sender has
flushed, and echoes the highest such *mark* of the receiver. A replica that hears of a mark beyond its disk has
forgotten promises. The batch that confirms a new boot has the echo too, so it finds out before it votes.
"""

from __future__ import annotations

from ...model.messages import NO_MARK, BootId, FlushMark, PeerBatch


class FlushMarks:
    """The marks that one node has heard while its process runs."""

    def __init__(self) -> None:
        self._of_peers: dict[int, FlushMark] = {}
        self._passed: dict[int, BootId] = {}  # by peer: the boot of this replica that has passed its echo

    def stamp(self, peer: int, batch: PeerBatch, flushed: int) -> None:
        """Complete a batch that leaves. `flushed`: the number of the last durable write."""
        batch.flushed_seen = self._of_peers.get(peer, NO_MARK)
        if self._passed.get(peer) == batch.boot_id:  # else the mark of this boot would replace the evidence
            batch.flushed = flushed

    def check(self, batch: PeerBatch, own: BootId, opened_at: int, flushed: int) -> str:
        """Take in a peer's batch. Return why this replica's disk is outdated; "" if nothing shows that.

        `opened_at`: the number of the last write that was on the disk when the boot `own` began.
        """
        peer = batch.boot_id[0]
        if batch.flushed:
            self._of_peers[peer] = max(self._of_peers.get(peer, NO_MARK), (*batch.boot_id[1:], batch.flushed))
        incarnation, boot, seen = batch.flushed_seen
        _, own_incarnation, own_boot = own
        on_disk = flushed if boot == own_boot else opened_at
        if incarnation == own_incarnation and boot <= own_boot and seen > on_disk:
            return (
                f"replica {peer} knows that this replica had flushed write {seen:,}, but its database ends at "
                f"{on_disk:,}: the disk was put back to a snapshot, or has lost writes"
            )
        self._passed[peer] = own
        return ""
