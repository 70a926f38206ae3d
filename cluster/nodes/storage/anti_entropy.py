"""Anti-entropy: a storage node compares itself with its peers, after a start and periodically (`catch_up.py`)."""

from __future__ import annotations

import logging

from ...base.status.storage import CatchUpStatus
from ...base.support.backoff import Backoff
from ...errors import TimeTierError, Unavailable
from ..replica.paxos.member import VOTING
from .catch_up import catch_up
from .context import NodeContext
from .life_cycle import LifeCycle
from .steps import Steps

TASK = "catch-up"
FIRST_PAUSE_S = 0.5
AGAIN_S = 2.0  # longest pause while a timeline is behind

logger = logging.getLogger(__name__)


class AntiEntropy:
    """Periodic catch-up of a replica with its peers, from `start` on. `figures`: for the status."""

    def __init__(self, node: NodeContext, life_cycle: LifeCycle, steps: Steps) -> None:
        self.figures: CatchUpStatus = {"rounds": 0, "behind": 0, "is_caught_up": False}
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._pause_s = FIRST_PAUSE_S

    def start(self) -> None:
        """Compare with each peer, repeatedly."""
        again_s = min(self._node.config.catch_up_interval_s, AGAIN_S)
        self._node.tasks.repeat(TASK, self._compare, after_s=FIRST_PAUSE_S, backoff=Backoff(again_s, again_s))

    async def _compare(self) -> float:
        """Do a round, and return the pause until the next. The error of a peer is raised after the others' turns."""
        replica = self._life_cycle.replica
        if replica is None or replica.state != VOTING:
            self.figures["is_caught_up"] = False
            return self._pause_s
        behind = 0
        errors: list[Exception] = []
        for peer in replica.core.peers:
            try:
                script = catch_up(self._steps.of(replica), self._node.now, peer, self._node.peers()[peer])
                behind += await self._node.drive(TASK, script)
            except TimeTierError as error:
                self.figures["reason"] = f"replica {peer}: {error}"
                errors.append(Unavailable(self.figures["reason"]))
            except Exception as error:  # of any kind: the next comparison may succeed
                self.figures["reason"] = f"replica {peer}: {error!r}"
                errors.insert(0, error)
        if replica.core.journal.has_compared:
            replica.core.makes_offers = True
        self._record(len(replica.core.peers), len(errors), behind)
        # Requests and responses get lost, and transfers are postponed: if anything was behind, compare again soon.
        interval_s = self._node.config.catch_up_interval_s
        self._pause_s = min(interval_s, AGAIN_S) if errors or behind else interval_s
        if errors:
            raise errors.pop(0)  # out of the list, or its traceback would keep it alive
        return self._pause_s

    def _record(self, peers: int, failed: int, behind: int) -> None:
        self.figures["rounds"] += not failed
        self.figures["is_caught_up"] = 2 * failed <= peers
        if not failed:
            self.figures.pop("reason", None)
        if behind and not self.figures["behind"]:
            logger.info("%s catches up: it is behind its peers in about %d timelines", self._node.name, behind)
        elif self.figures["behind"] and not failed and not behind:
            logger.info("%s has caught up with its peers", self._node.name)
        self.figures["behind"] = behind
