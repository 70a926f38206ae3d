"""Anti-entropy: a storage node compares itself with its peers, after a start and periodically (`catch_up.py`)."""

from __future__ import annotations

import asyncio
import logging

from ..errors import TimeTierError
from ..replica.paxos.member import VOTING
from ..replica.paxos.round_zero import OFFERS
from ..scripting.drive import drive
from ..status.storage import CatchUpStatus
from .catch_up import catch_up
from .context import NodeContext
from .life_cycle import LifeCycle
from .steps import Steps

FIRST_PAUSE_S = 0.5
AGAIN_S = 2.0  # longest pause while a timeline is behind

logger = logging.getLogger(__name__)


class AntiEntropy:
    """Periodic catch-up of a replica with its peers, active while `run` runs. `figures`: for the status."""

    def __init__(self, node: NodeContext, life: LifeCycle, steps: Steps) -> None:
        self.figures: CatchUpStatus = {"rounds": 0, "behind": 0, "is_caught_up": False}
        self._node = node
        self._life = life
        self._steps = steps

    async def run(self) -> None:
        """Compare with each peer, repeatedly."""
        pause_s, interval_s = FIRST_PAUSE_S, self._node.config.catch_up_interval_s
        while True:
            await asyncio.sleep(pause_s)
            replica = self._life.replica
            if replica is None or replica.state != VOTING:
                self.figures["is_caught_up"] = False
                continue
            compared = behind = 0
            for peer in replica.core.peers:
                try:
                    script = catch_up(self._steps.of(replica), self._node.now, peer, self._node.peers()[peer])
                    behind += await drive(script, self._node.carrier)
                    compared += 1
                except Exception as error:  # of any kind: the next comparison may succeed
                    self.figures["reason"] = (
                        f"replica {peer}: {error if isinstance(error, TimeTierError) else repr(error)}"
                    )
            if replica.core.journal.has_compared and OFFERS.is_open(self._node.topology.cluster_version):
                replica.core.makes_offers = True
            complete = compared == len(replica.core.peers)
            self.figures["rounds"] += complete
            self.figures["is_caught_up"] = 2 * compared >= len(replica.core.peers)
            if complete:
                self.figures.pop("reason", None)
            if behind and not self.figures["behind"]:
                logger.info("%s catches up: it is behind its peers in about %d timelines", self._node.name, behind)
            elif self.figures["behind"] and complete and not behind:
                logger.info("%s has caught up with its peers", self._node.name)
            self.figures["behind"] = behind
            # Requests and responses get lost, and transfers are postponed: if anything was behind, compare again soon.
            pause_s = interval_s if complete and not behind else min(interval_s, AGAIN_S)
