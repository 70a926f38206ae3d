"""Copies lost timelines from the peers, in passes, and says which it can't (see `replica/paxos/relearning.py`).

A pass goes through all that is lost. If it has got anything back, the next life begins, which serves it.
"""

from __future__ import annotations

import asyncio
import logging
import math

from ..errors import InvalidRequest
from ..keys import bucket_prefix
from ..messages import ABOVE_ALL, ACCEPT_LOSS, AcceptedList, AskAccepted, AskLosses, LossList, Settle, pack_i64
from ..replica.paxos.member import VOTING
from ..replica.paxos.relearning import Page
from ..replica.replica import Replica
from ..replica.state.lost_timelines import buckets_in
from ..replica.state.quarantine import ALARMS_SHOWN, subject_of
from ..scripting.effects import Call, CallFailed, Script, Sleep, reason_of
from ..support.formatting import count
from ..support.key_ranges import KeyRange, union, without
from .context import NodeContext
from .life_cycle import LifeCycle
from .rejoin.script import ASK_S, CALL_S, FETCH_S, POLL_S, RETRY_S, STUCK_S
from .steps import Steps

logger = logging.getLogger(__name__)

TASK = "relearning"
NAMED = 1_000  # timelines in a `LossList`
LONGEST_PAUSE_S = 10.0  # between two passes, unless these take long
PAUSE_PER_PASS = 10
LONGEST_PATIENCE_S = 160.0

_UNMENDED = (
    "a loss of timelines was accepted, but what depends on them is not yet mended: "
    "run `timetier repair --accept-loss` again"
)


class Relearner:
    """The passes of one node, from `start` on. All methods are called on its event loop."""

    def __init__(self, node: NodeContext, life: LifeCycle, steps: Steps) -> None:
        self._node = node
        self._life = life
        self._steps = steps
        self._wake = asyncio.Event()
        self._left: LossList | None = None  # by the last pass, unless this life is still to make one
        self._accepted_below = b""
        self._pause_s = RETRY_S
        self._patience_s = STUCK_S  # with a peer that sends nothing; it grows, since that may only be slow

    def start(self) -> None:
        self._node.tasks.repeat(TASK, self._work, wake=self._wake)

    def resume(self) -> None:
        """Begin with what the life that has just begun has lost."""
        self._left, self._pause_s = None, RETRY_S
        self._wake.set()

    # ---- what it tells

    def answer(self, replica: Replica, message: AskLosses) -> LossList:
        """Return what is left, and begin to accept that if the message says so."""
        if message.accept_below:
            raise InvalidRequest("this `timetier` is too old to accept a loss safely: use the release of the cluster")
        if not replica.core.quarantine.lost:
            return LossList()
        if message.action == ACCEPT_LOSS:
            logger.warning("%s: an operator accepts what is left of its lost timelines", self._node.name)
            self._accepted_below = ABOVE_ALL
            self.resume()
        left = self._left  # it names nothing if the pass had to leave out buckets that move
        return left if left is not None and (left.count or left.buckets) else LossList(is_busy=True)

    def subjects(self, replica: Replica) -> list[str]:
        """Return the first timelines and buckets that stay lost for now."""
        if self._left is None or not replica.core.quarantine.lost:
            return []
        named = [*map(subject_of, self._left.timelines[:ALARMS_SHOWN])]
        return named + [f"unknown timelines of bucket {bucket}" for bucket in self._left.buckets[:ALARMS_SHOWN]]

    def alarms(self, replica: Replica) -> list[str]:
        """Return an alarm if anything is lost, or is accepted and not yet mended."""
        if not replica.core.quarantine.lost:
            return [_UNMENDED] if replica.relearning.accepted.has_any else []
        said = "it has lost timelines in a damaged block, and votes on all others"
        if self._left is None or not (subjects := self.subjects(replica)):
            return [f"{said}. It copies them from its peers"]
        how_many = count(self._left.count, "timeline") + " and maybe others" * bool(self._left.buckets)
        remedy = "See `timetier repair --accept-loss --dry-run`"
        if self._left.absent:
            remedy = f"It waits for {self._left.absent}"
        return [f"{said}. There are too few good copies of {how_many}: {', '.join(subjects)}. {remedy}"]

    # ---- passes

    async def _work(self) -> float:
        self._wake.clear()
        node, replica = self._node, self._life.replica
        if replica is None or not replica.core.quarantine.lost:
            self._accepted_below, self._patience_s = b"", STUCK_S
            return math.inf
        if replica.state != VOTING or not self._life.votes_allowed:
            return POLL_S if replica.confirmed else RETRY_S
        began, accepted_below, self._accepted_below = node.now(), self._accepted_below, b""
        before = replica.core.quarantine.lost.items
        try:
            left = await node.drive(TASK, self._pass(replica, accepted_below))
        except Exception:
            if self._life.replica is replica:
                raise
            return 0.0  # the error has ended its life, or followed from that
        if without(before, replica.relearning.lost.items):
            await self._life.renew(replica)
            return 0.0
        if not self._accepted_below:
            self._left = left
        self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)
        return max(self._pause_s, PAUSE_PER_PASS * (node.now() - began) * (not left.absent))

    def _pass(self, replica: Replica, accepted_below: bytes) -> Script[LossList]:
        """Relearn all that can be. Return what is left."""
        left, buckets = LossList(), set[int]()
        peers = self._node.peers()
        for low, high in without(replica.relearning.lost.items, _moving(replica)):
            at = low
            while at < high:
                placement = replica.handover.placement
                lists = yield from self._lists(replica, at, peers, left)
                peers = {peer: peers[peer] for peer in lists}  # each page would wait for the others again
                if replica.handover.placement is not placement:
                    return left
                page = yield from self._page(replica, (at, high), lists, accepted_below, left)
                left.timelines += page.stuck[: NAMED - len(left.timelines)]
                left.count += len(page.stuck)
                buckets.update(bucket for keys in page.unnamed for bucket in buckets_in(keys, replica.core.buckets))
                at = page.high
                if replica.handover.placement is not placement:
                    return left
        left.buckets = sorted(buckets)
        return left

    def _lists(
        self, replica: Replica, cursor: bytes, peers: dict[int, str], left: LossList
    ) -> Script[dict[int, AcceptedList]]:
        """Return the lists of those peers that count; `left` is told why another doesn't."""
        asked = {peer: node for peer, node in peers.items() if peer in replica.confirmed}
        query = AskAccepted(replica.core.life, 0, cursor, knows_losses=True)
        answers = yield [Call(node, query, CALL_S + self._patience_s, ASK_S, ASK_S) for node in asked.values()]
        lists = {}
        for peer in peers.keys() - asked.keys():
            left.absent = f"{peers[peer]}, which has not responded since this replica opened its database"
        for (peer, node), answer in zip(asked.items(), answers, strict=True):
            if not isinstance(answer, AcceptedList):
                left.absent = f"{node}: {reason_of(answer)}"
                if isinstance(answer, CallFailed) and answer.alive:
                    self._wait_longer()
            elif (answer.life, answer.placed) != (replica.core.lives.get(peer), replica.handover.version):
                left.absent = f"{node}, which has restarted or moves buckets"
            else:
                lists[peer] = answer
        return lists

    def _wait_longer(self) -> None:
        self._patience_s = min(2 * self._patience_s, LONGEST_PATIENCE_S)

    def _page(
        self, replica: Replica, keys: KeyRange, lists: dict[int, AcceptedList], accepted_below: bytes, left: LossList
    ) -> Script[Page]:
        step, now, placement = self._steps.of(replica), self._node.now, replica.handover.placement
        page = step(lambda r: r.relearning.begin(*keys, lists, accepted_below))
        progress, moved_at, received_before = (-1, -1), now(), _received(replica)
        while replica.handover.placement is placement and (to_do := step(lambda r: r.relearning.advance(now()))):
            if (to_do, _received(replica)) != progress:
                progress, moved_at = (to_do, _received(replica)), now()
            elif now() >= moved_at + self._patience_s:
                left.absent = "a peer that has not sent what it has"
                self._wait_longer()
                break
            yield Sleep(min(max(FETCH_S, now() - moved_at), POLL_S))
        step(lambda r: r.relearning.finish(page, counts=r.handover.placement is placement))
        for peer, entries in page.unsettled.items():
            settle = Settle(list(entries), pack_i64(list(entries.values())), int(1000 * RETRY_S))
            yield [Call(self._node.peers()[peer], settle, ASK_S)]
        bytes_per_s = (self._node.config.rejoin_mb_per_s or math.inf) * (1 << 20)
        yield Sleep((_received(replica) - received_before) / bytes_per_s)
        return page


def _received(replica: Replica) -> int:
    return replica.core.counters.totals.get("catch_up_bytes", 0)


def _moving(replica: Replica) -> list[KeyRange]:
    """Return the buckets that a rebalancing may need as they are here: they have left, or are copied and ready."""
    core, placement = replica.core, replica.handover.placement
    if placement is None or placement.growth.done:
        return []
    ready = set(placement.ready)
    hit = {bucket for keys in replica.relearning.lost.items for bucket in buckets_in(keys, core.buckets)}
    moving = (bucket for bucket in hit if bucket not in core.owned and (bucket in ready or bucket not in core.coming))
    return union((bucket_prefix(bucket), bucket_prefix(bucket + 1)) for bucket in moving)
