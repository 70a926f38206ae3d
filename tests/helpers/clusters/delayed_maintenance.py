"""`pytest --delay-maintenance`: replicas begin their chores late, which fails tests that lack a `quiesce()`."""

from __future__ import annotations

import asyncio

import pytest
from timetier.cluster.nodes.storage.maintenance_task import MaintenanceTask

DELAY_S = 0.15  # for the first replica; the others take two and three times as long, so that they differ meanwhile


def delay_maintenance(patch: pytest.MonkeyPatch) -> None:
    """Delay the storage nodes of this process."""
    maintain = MaintenanceTask.run

    async def delayed(self: MaintenanceTask) -> float:
        pause_s = await maintain(self)
        if not pause_s or _has_chores(self):
            return pause_s
        await asyncio.sleep(pause_s)
        return DELAY_S * (1 + self._node.number) if _has_chores(self) else 0.0

    patch.setattr(MaintenanceTask, "run", delayed)


def _has_chores(task: MaintenanceTask) -> bool:
    replica = task._life_cycle.replica
    return replica is not None and replica.maintenance.pending > 0
