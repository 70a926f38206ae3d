"""Collects what all replicas have left of a timeline, and has this one rebuild it (`replica/paxos/rebuilding.py`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from ....errors import Unavailable
from ....infra.scripting.effects import Script, Sleep, side_by_side
from ....infra.scripting.replicas import Query, Timeouts
from ....model.messages import AskRemains, BootId, ItemCounts, Message, RemainingRows, Remains
from ...replica.paxos.rebuilding import Rebuild, version_above
from ...replica.paxos.remains import read_remaining_rows, read_remains
from ...replica.replica import Replica
from ..context import NodeContext
from ..copying import ASK_S, POLL_S, STUCK_S
from ..steps import Steps

WAIT = Timeouts(160.0, ASK_S, ASK_S)  # with a peer that answers pings

Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response", bound=Message)


class Rebuilder:
    """The rebuilds of one node. `rounds`: how many slices of rows it has taken.

    `boot_ids`: of the peers, when they listed the timeline. The scripts raise Unavailable if one fails or has
    restarted.
    """

    def __init__(self, node: NodeContext, steps: Steps) -> None:
        self.rounds = 0
        self._node = node
        self._steps = steps

    def count(self, replica: Replica, key: bytes, boot_ids: Mapping[int, BootId]) -> Script[ItemCounts]:
        """Return what `rebuild` would mean for the items, and change nothing."""
        return self._run(replica, key, boot_ids, 0)

    def rebuild(self, replica: Replica, key: bytes, known: int, boot_ids: Mapping[int, BootId]) -> Script[ItemCounts]:
        """Give this replica a new state of a timeline. `known`: the greatest version that a peer has listed."""
        return self._run(replica, key, boot_ids, version_above(known, replica.core.wall_us()))

    def _run(self, replica: Replica, key: bytes, boot_ids: Mapping[int, BootId], fence: int) -> Script[ItemCounts]:
        step = self._steps.of(replica)
        core = replica.core
        placement = replica.handover.placement
        boot_ids = {**boot_ids, core.replica: core.boot_id}
        first = {number: AskRemains(boot_id, key, fence) for number, boot_id in boot_ids.items()}
        remains = yield from self._collect(replica, first, lambda own: read_remains(replica.catch_up, own), Remains)
        rebuild = step(lambda r: Rebuild(core, r.catch_up, r.links, key, remains, fence))
        try:
            while requests := rebuild.requests(boot_ids):
                rows = yield from self._collect(
                    replica, requests, lambda own: read_remaining_rows(core, own), RemainingRows
                )
                yield from self._take(replica, rebuild, rows)
            if replica.handover.placement is not placement:
                raise Unavailable("buckets move")
            if fence:
                step(lambda r: rebuild.install(r.relearning.accepted))
        finally:
            rebuild.close()
        return rebuild.counts

    def _collect(
        self,
        replica: Replica,
        requests: Mapping[int, Request],
        own_answer: Callable[[Request], Response],
        expected: type[Response],
    ) -> Script[dict[int, Response]]:
        """Return the responses of all replicas to their requests, by number."""
        peers = self._node.peers()
        asks = [Query(requests[peer], expected, WAIT).ask(node) for peer, node in peers.items()]
        found = dict(zip(peers, (yield from side_by_side(asks)), strict=True))
        own = replica.core.replica
        found[own] = self._steps.of(replica)(lambda _: own_answer(requests[own]))
        return found

    def _take(self, replica: Replica, rebuild: Rebuild, answers: Mapping[int, RemainingRows]) -> Script[None]:
        """Hand a slice of rows to a rebuild, and keep the pace of a rejoin."""
        step = self._steps.of(replica)
        now = self._node.now
        deadline = now() + STUCK_S
        while not step(lambda _: rebuild.has_links_of(answers, now())):
            if (yield Sleep(POLL_S)) >= deadline:  # the links go on arriving, so that the next attempt gets further
                raise Unavailable("the links of its bucket have not arrived")
        step(lambda _: rebuild.take(answers))
        self.rounds += 1
        received = sum(len(row) for peer in replica.core.peers for row in answers[peer].rows)
        yield Sleep(self._node.pause_after_copying_s(received))
