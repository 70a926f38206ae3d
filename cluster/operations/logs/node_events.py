"""Logs the changes of a node that its status shows, and which of its peers respond.

It watches from outside, so the paths of reads and writes do nothing for it.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable, Collection

from ...base.node_names import group_of, node_name
from ...base.status.nodes import NodeStatus
from ...base.support.formatting import duration
from ...base.support.task_runner import TaskRunner
from ...errors import TimeTierError
from ...infra.transports.base import Transport
from ...model.messages import Ping, Pong
from ...model.placement.topology import Topology

STATUS_PERIOD_S = 2.0
PING_PERIOD_S = 1.0
PING_S = 5.0
FIRST_CONTACT_S = 30.0  # nodes start at about the same time, so at first a silent peer is no news
_PINGS, _SLOW_PINGS = 16, 4
_NUMBERS = re.compile(r"\d[\d.,]*")

logger = logging.getLogger(__name__)


class StateLog:
    """Logs a node's state, reason and alarms when they change in more than their numbers, and whom it suspects.

    `status`: returns that of the node. `usual`: states that are no warning.
    """

    def __init__(self, status: Callable[[], NodeStatus], usual: Collection[str]) -> None:
        self._status = status
        self._usual = usual
        self._state = "starting: starting"
        self._alarms: dict[str, str] = {}
        self._suspected: set[str] = set()

    def start(self, tasks: TaskRunner) -> None:
        """Check every few seconds."""

        async def check() -> float:
            self.check()
            return STATUS_PERIOD_S

        tasks.repeat("state-log", check, after_s=STATUS_PERIOD_S)

    def check(self) -> None:
        """Log what has changed since the last check."""
        status = self._status()
        state = status["state"] + (f": {status['reason']}" if status["reason"] else "")
        if _gist(state) != self._state:
            self._state = _gist(state)
            logger.log(logging.INFO if status["state"] in self._usual else logging.WARNING, "is %s", state)
        before, self._alarms = self._alarms, {_gist(alarm): alarm for alarm in map(str, status.get("alarms", ()))}
        for gist in self._alarms.keys() - before.keys():
            logger.warning("alarm: %s", self._alarms[gist])
        for gist in before.keys() - self._alarms.keys():
            logger.info("the alarm is over: %s", before[gist])
        suspected, self._suspected = self._suspected, set(status.get("suspected", ()))
        for peer in sorted(self._suspected - suspected):
            logger.warning("lost its peer %s: reads get no response from it", peer)
        for peer in sorted(suspected - self._suspected):
            logger.info("found its peer %s again", peer)


def _gist(text: str) -> str:
    return _NUMBERS.sub("", text)


def peers_of(node: str, topology: Topology) -> list[str]:
    """Return the other replicas of a node's group. A cache node has none: its status names the nodes that it lost."""
    tier, group = group_of(node)
    if tier == "cache":
        return []
    replicas = topology.cold_replicas if tier == "cold" else topology.storage_replicas
    names = (node_name(tier, group, replica) for replica in range(replicas))
    return [name for name in names if name != node]


def watch_peer(tasks: TaskRunner, transport: Transport, peer: str) -> Callable[[], float]:
    """Start a task that logs when a peer stops and begins to respond. No call depends on what it finds.

    Return a function for the seconds that one of its last pings in four has taken at least, for alarms.
    """
    recent: deque[float] = deque(maxlen=_PINGS)
    now = asyncio.get_running_loop().time
    heard_s = now()
    responds: bool | None = None

    async def ping() -> float:
        nonlocal heard_s, responds
        began = now()
        try:
            pong = await transport.call(peer, Ping(), PING_S)
        except TimeTierError as error:
            recent.clear()
            if responds or (responds is None and now() - heard_s >= FIRST_CONTACT_S):
                logger.warning("lost its peer %s: %s", peer, error)
                responds = False
        else:
            recent.append(0.0 if isinstance(pong, Pong) and pong.is_busy else now() - began)
            if not responds:
                again = "" if responds is None else f" after {duration(now() - heard_s)}"
                logger.info("found its peer %s%s", peer, again)
            responds, heard_s = True, now()
        return PING_PERIOD_S

    tasks.repeat(f"ping-{peer}", ping)
    return lambda: sorted(recent)[-_SLOW_PINGS] if len(recent) >= _SLOW_PINGS else 0.0
