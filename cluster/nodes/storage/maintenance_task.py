"""The background task that runs a replica's maintenance (`replica/upkeep/maintenance.py`), and what follows from it."""

from __future__ import annotations

from .clock_monitor import ClockMonitor
from .consumed_tables import Announcer
from .context import NodeContext
from .disk_space import DiskSpace
from .hold_checks import HoldChecks
from .life_cycle import LifeCycle
from .prefetch.prefetcher import Prefetcher
from .restore_gate import RestoreGate
from .steps import Steps

SLICE_S = 0.001
POLL_S = 0.1  # between two checks for work


class MaintenanceTask:
    """That of one node."""

    def __init__(
        self,
        node: NodeContext,
        life_cycle: LifeCycle,
        steps: Steps,
        disk: DiskSpace,
        restore_gate: RestoreGate,
        prefetcher: Prefetcher,
        clock_monitor: ClockMonitor,
        hold_checks: HoldChecks,
    ) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._disk = disk
        self._restore_gate = restore_gate
        self._prefetcher = prefetcher
        self._clock_monitor = clock_monitor
        self._hold_checks = hold_checks
        self._announcer = Announcer(node)

    async def run(self) -> float:
        """Run the replica's maintenance for a slice of a millisecond or two. Return the pause until the next."""
        async with self._node.background.slice():
            has_more = self._slice()
        if self._life_cycle.replica is not None:
            self._hold_checks.begin(self._life_cycle.replica.old_receipts)
            await self._prefetcher.after_slice(self._life_cycle.replica)
        return 0.0 if has_more else POLL_S

    def _slice(self) -> bool:
        """Do one slice. Return whether there is more."""
        replica, engine = self._life_cycle.replica, self._life_cycle.engine
        held_up = self._disk.stops_maintenance or self._restore_gate.closed  # data under restore must not change
        if replica is None or engine is None or not self._life_cycle.votes_allowed or held_up:
            return False
        more, ends = False, self._node.now() + SLICE_S
        self._prefetcher.before_slice(replica)
        try:
            while (more := replica.run_maintenance(self._node.now())) and self._node.now() < ends:
                if replica.core.upcoming.needs:
                    break
            self._clock_monitor.save(engine)
            self._announcer.check(replica.core)
            engine.commit()  # here its time counts as that of background work
        except Exception as error:
            self._life_cycle.end_after_error(error)
        self._steps.schedule_end()
        return more
