"""The background task that runs a replica's maintenance (`replica/upkeep/maintenance.py`), and what follows from it."""

from __future__ import annotations

from dataclasses import dataclass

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


@dataclass(eq=False)
class MaintenanceTask:
    """That of one node."""

    _node: NodeContext
    _life_cycle: LifeCycle
    _steps: Steps
    _disk: DiskSpace
    _restore_gate: RestoreGate
    _prefetcher: Prefetcher
    _clock_monitor: ClockMonitor
    _hold_checks: HoldChecks

    def __post_init__(self) -> None:
        self._announcer = Announcer(self._node)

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
