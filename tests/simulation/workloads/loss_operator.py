"""An operator who runs `timetier repair --accept-loss` until it succeeds or refuses."""

from __future__ import annotations

from random import Random
from typing import Any

from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.operations.admin.losses import LossReport, find_losses, mark_repaired
from timetier.cluster.operations.backup.salvage.dependents import repair_dependents

from ..plan import stream
from ..world import World
from .workload import Workload

COMMAND_S = 240.0
RUNS = 5  # even at rest the network loses frames
DISTURBED_SHARE = 0.5


class LossOperator:
    """`report`: of the last command that has ended. `left`: what that has left undone, "" for nothing."""

    def __init__(self, world: World, workload: Workload) -> None:
        self.report = LossReport()
        self.left = "no command has ended"
        self._world = world
        self._workload = workload

    def accept(self) -> None:
        """Run the commands. A first one may be killed at any step, and a replica may crash during it."""
        world = self._world
        random = stream(world.plan.seed, "loss operator")
        if random.random() < DISTURBED_SHARE:
            victim = random.choice(world.plan.shape.storage_nodes())
            world.later(random.uniform(0.0, 2.0), lambda: self._crash(victim))
            self._run("repair-killed", random.uniform(0.01, 3.0))
            world.loop.run(lambda: False, 2.0)
            world.loop.run(lambda: not world.unready(), COMMAND_S)
        for number in range(RUNS):
            if self.left and not self.report.refusal:
                self._run(f"repair-{number}", COMMAND_S)

    def _crash(self, name: str) -> None:
        self._world.nodes[name].restart_s = 0.05
        self._world.crash(name)

    def _run(self, name: str, killed_after_s: float) -> None:
        self._workload.jobs.start(name, self._command, killed_after_s)
        self._world.loop.run(lambda: self._workload.done, killed_after_s + 1.0)

    async def _command(self, store: Any, _random: Random, _end: object) -> None:
        topology = store.view.routing.topology
        report = await drive(find_losses(topology, accepts=True), store.transport)
        repairs = await drive(repair_dependents(store.view, report.unrepaired), store.transport)
        unmarked = await drive(mark_repaired(topology, repairs.repaired), store.transport)
        self.report = report
        self.left = "" if report.ok and not (repairs.failed or unmarked) else f"{report}, {repairs.failed}, {unmarked}"
        self._world.trace.note("operator", f"{report}; {repairs}")
        self._world.counters["large values lost with their parts"] += len(repairs.lost_items)
