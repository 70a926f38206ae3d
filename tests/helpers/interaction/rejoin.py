"""The production script by which a replica that lost its data rejoins, driven by interaction scripts."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.storage.rejoin.script import Rejoin, RejoinProgress

from interaction.calls import ManualScriptRunner
from interaction.group import ManualGroup

T = TypeVar("T")


class ScriptedRejoin(ManualScriptRunner):
    """One rejoin in one boot of a replica. A wait for messages lasts until the next `rejoin` command."""

    def __init__(self, group: ManualGroup, number: int, say: Callable[[str], None]) -> None:
        super().__init__(f"r{number}", say)
        self._group = group
        self._number = number
        self._replica = group.replica(number)
        self._peers = {peer: f"r{peer}" for peer in self._replica.core.peers}
        self._progress = RejoinProgress()
        self._left: Script[None] | None = Rejoin(
            self._step, self._now, self._peers, lambda _: 0.0, self._progress
        ).script()

    @property
    def is_of_present_boot(self) -> bool:
        return self._group.members[self._number].replica is self._replica

    def _now(self) -> float:
        return self._group.members[self._number].now

    def _step(self, work: Callable[[Replica], T]) -> T:
        assert self.is_of_present_boot, "a rejoin ends with the life that began it"
        found = work(self._replica)
        self._group.after_step(self._number)
        return found

    def next_script(self) -> Script[None] | None:
        script, self._left = self._left, None
        return script

    def slept(self, seconds: float) -> float | None:
        self.say(
            f"{self.name} is {self._progress.phase}" + (f": {self._progress.reason}" if self._progress.reason else "")
        )
        return None

    def ended(self, _result: None) -> None:
        """Finish as the node does: make everything durable, then begin to vote."""
        self._step(lambda replica: replica.learning.forget_positions())
        self._group.sync(self._number)
        self._group.members[self._number].learner = False
        self._step(lambda replica: replica.begin_voting())
