"""The requests that a storage node accepts or rejects while its cluster is restored from a backup."""

from __future__ import annotations

from ...errors import Unavailable
from ...model.messages import RestoreInfo
from ...model.placement.topology import BEGINNING, Topology
from ..replica.replica import Replica

_RETRY_AFTER_S = 2.0


class RestoreGate:
    """Decides whether requests are rejected because of a restore.

    This depends on the topology and on the restore marker that the replica keeps (`upkeep/restores.py`). `closed`: why
    the node rejects the messages without `in_restore` (`service.py`), "" while it accepts them. So no data is read or
    changed before the restore is complete.
    """

    def __init__(self, name: str) -> None:
        self.closed = ""
        self._name = name

    def update(self, topology: Topology, replica: Replica | None) -> None:
        """Update `closed` for a changed topology or a new boot of the replica."""
        restoring = topology.restoring
        if restoring is not None:
            self.closed = "the cluster is being restored from a backup (`timetier restore`)"
        elif replica is not None and replica.restores.marker.epoch >= topology.epoch:
            # The folder's copy of the topology may be older than the restore, and the Router unreachable.
            self.closed = "its topology is from before the cluster was restored from a backup"
        else:
            self.closed = ""

    def refuse(self) -> Unavailable:
        """Return the error for a rejected request."""
        return Unavailable(f"{self._name}: {self.closed}", retry_after_s=_RETRY_AFTER_S)

    def require(self, topology: Topology, restore: str) -> bool:
        """Return whether the restore is in its first phase. Raises Unavailable if it is unknown to this node."""
        restoring = topology.restoring
        if restoring is None or restoring.restore != restore:
            raise Unavailable(
                f"{self._name} has not been informed of restore {restore} yet", retry_after_s=_RETRY_AFTER_S
            )
        return restoring.phase == BEGINNING

    @staticmethod
    def facts(topology: Topology, replica: Replica) -> RestoreInfo:
        """Return the state of the restore at this node."""
        restoring = topology.restoring
        restore, phase = (restoring.restore, restoring.phase) if restoring is not None else ("", "")
        return RestoreInfo(restore, phase, replica.restores.marker.restore, replica.restores.is_empty(), topology.epoch)
