"""Copies lost timelines from the peers, in passes, and says which it can't (see `replica/paxos/relearning.py`).

A pass goes through all that is lost. If it has got anything back, the next boot begins, which serves it. An operator
may ask for one that also rebuilds the timelines with too few good copies, or counts their items (`rebuilder.py`).
"""

from __future__ import annotations

import asyncio
import logging
import math
from functools import partial

from msgspec.structs import replace

from ....base.support.formatting import count
from ....base.support.key_ranges import KeyRange, covers, union, without
from ....errors import InvalidRequest, Unavailable
from ....infra.scripting.effects import Script, Sleep
from ....infra.scripting.replicas import Query, Timeouts
from ....model.keys import bucket_prefix
from ....model.messages import (
    ACCEPT_LOSS,
    COUNT_ITEMS,
    AcceptedList,
    AskAccepted,
    AskLosses,
    ItemCounts,
    LossList,
    Settle,
    Settled,
    pack_i64,
)
from ...replica.paxos.member import VOTING
from ...replica.paxos.relearning import Batch
from ...replica.replica import Replica
from ...replica.state.lost_timelines import buckets_in
from ...replica.state.quarantine import ALARMS_SHOWN, subject_of
from ..context import NodeContext
from ..copying import ASK_S, CALL_S, POLL_S, RETRY_S, STUCK_S, GrowingTimeout, fetch_timelines
from ..life_cycle import LifeCycle
from ..steps import Steps
from .rebuilder import Rebuilder

logger = logging.getLogger(__name__)

TASK = "relearning"
NAMED = 1_000  # timelines in a `LossList`
LONGEST_PAUSE_S = 10.0  # between two passes, unless these take long
PAUSE_PER_PASS = 10
LONGEST_WAIT_S = 160.0
NO_ACTION = 0

_UNREPAIRED = (
    "a loss of timelines was accepted, but what depends on them is not yet mended: "
    "run `timetier repair --accept-loss` again"
)


class Relearner:
    """The passes of one node, from `start` on. All methods are called on its event loop."""

    def __init__(self, node: NodeContext, life_cycle: LifeCycle, steps: Steps) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._wake = asyncio.Event()
        self._left: LossList | None = None  # by the last pass, unless this boot is still to make one
        self._action = NO_ACTION  # of `AskLosses`, for the next pass
        self._items: ItemCounts | None = None  # by the last pass that has counted
        self._rebuilder = Rebuilder(node, steps)
        self._batches = 0
        self._pause_s = RETRY_S
        self._timeout = GrowingTimeout(STUCK_S, LONGEST_WAIT_S)  # for a peer that sends nothing

    def start(self) -> None:
        self._node.tasks.repeat(TASK, self._work, wake=self._wake)

    def resume(self) -> None:
        """Begin with what the boot that has just begun has lost."""
        self._left = self._items = None
        self._pause_s = RETRY_S
        self._wake.set()

    # ---- what it tells

    def answer(self, replica: Replica, message: AskLosses) -> LossList:
        """Return what is left, after beginning a pass if the message has an action. Raises InvalidRequest."""
        if message.action not in (NO_ACTION, COUNT_ITEMS, ACCEPT_LOSS):
            raise InvalidRequest(f"malformed AskLosses: there is no action {message.action}")
        if not replica.core.quarantine.lost:
            return LossList()
        if message.action:
            if message.action == ACCEPT_LOSS:
                logger.warning("%s: an operator accepts what is left of its lost timelines", self._node.name)
            self._action = message.action
            self.resume()
        left = self._left
        if left is None or not (left.count or left.buckets):  # the pass had to leave out buckets that move
            return LossList(is_busy=True, progress=self._progress(replica))
        return replace(left, items=self._items)

    def _progress(self, replica: Replica) -> int:
        return self._batches + self._rebuilder.rounds + _work_done(replica)

    def subjects(self, replica: Replica) -> list[str]:
        """Return the first timelines and buckets that stay lost for now."""
        if self._left is None or not replica.core.quarantine.lost:
            return []
        named = [*map(subject_of, self._left.timelines[:ALARMS_SHOWN])]
        return named + [f"unknown timelines of bucket {bucket}" for bucket in self._left.buckets[:ALARMS_SHOWN]]

    def alarms(self, replica: Replica) -> list[str]:
        """Return an alarm if anything is lost, or is accepted and not yet repaired."""
        if not replica.core.quarantine.lost:
            return [_UNREPAIRED] if replica.relearning.accepted.has_any else []
        said = "it has lost timelines in a damaged block, and votes on all others"
        if self._left is None or not (subjects := self.subjects(replica)):
            return [f"{said}. It copies them from its peers"]
        how_many = count(self._left.count, "timeline")
        if self._left.buckets:
            how_many += " and maybe others"
        remedy = "See `timetier repair --accept-loss --dry-run`"
        if self._left.absent:
            remedy = f"It waits for {self._left.absent}"
        return [f"{said}. There are too few good copies of {how_many}: {', '.join(subjects)}. {remedy}"]

    # ---- passes

    async def _work(self) -> float:
        self._wake.clear()
        node, replica = self._node, self._life_cycle.replica
        if replica is None or not replica.core.quarantine.lost:
            self._action = NO_ACTION
            self._timeout.reset()
            return math.inf
        if replica.state != VOTING or not self._life_cycle.votes_allowed:
            return POLL_S if replica.confirmed else RETRY_S
        began = node.now()
        action = self._action
        self._action = NO_ACTION
        before = replica.core.quarantine.lost.items
        try:
            left = await node.drive(TASK, self._pass(replica, action))
        except Exception:
            if self._life_cycle.replica is replica:
                raise
            return 0.0  # the error has ended its boot, or followed from that
        if without(before, replica.relearning.lost.items):
            await self._life_cycle.renew(replica)
            return 0.0
        if self._action:
            return 0.0  # it was asked for during this pass
        self._left = left
        if action == COUNT_ITEMS:
            self._items = left.items
        self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)
        return self._pause_s if left.absent else max(self._pause_s, PAUSE_PER_PASS * (node.now() - began))

    def _pass(self, replica: Replica, action: int) -> Script[LossList]:
        """Relearn all that can be. Return what is left."""
        left = LossList(items=ItemCounts() if action == COUNT_ITEMS else None)
        buckets: set[int] = set()
        peers = self._node.peers()
        for low, high in without(replica.relearning.lost.items, _moving(replica)):
            at = low
            while at < high:
                placement = replica.handover.placement
                lists = yield from self._lists(replica, at, peers, left)
                peers = {peer: peers[peer] for peer in lists}  # each batch would wait for the others again
                if replica.handover.placement is not placement:
                    return replace(left, items=None)
                batch = yield from self._batch(replica, (at, high), lists, action, left)
                left.timelines += batch.unrecoverable[: NAMED - len(left.timelines)]
                left.beyond_help += batch.beyond_help[: NAMED - len(left.beyond_help)]
                left.count += len(batch.unrecoverable)
                for keys in batch.unknown_ranges:
                    buckets.update(buckets_in(keys, replica.core.buckets))
                at = batch.high
                if replica.handover.placement is not placement:
                    return replace(left, items=None)
        left.buckets = sorted(buckets)
        return left

    def _lists(
        self, replica: Replica, cursor: bytes, peers: dict[int, str], left: LossList
    ) -> Script[dict[int, AcceptedList]]:
        """Return the lists of those peers that count; `left` is told why another doesn't."""
        asked = {peer: node for peer, node in peers.items() if peer in replica.confirmed}
        message = AskAccepted(replica.core.boot_id, 0, cursor, knows_losses=True)
        timeouts = Timeouts(CALL_S + self._timeout.seconds, ASK_S, ASK_S)
        query = Query(message, AcceptedList, timeouts, on_slow=self._timeout.double)
        answers, reasons = yield from query.ask_all(asked.values())
        lists = {}
        for peer in peers.keys() - asked.keys():
            left.absent = f"{peers[peer]}, which has not responded since this replica opened its database"
        for peer, node in asked.items():
            if (answer := answers.get(node)) is None:
                left.absent = f"{node}: {reasons[node]}"
            elif (answer.boot_id, answer.placed) != (replica.core.boot_ids.get(peer), replica.handover.version):
                left.absent = f"{node}, which has restarted or moves buckets"
            else:
                lists[peer] = answer
        return lists

    def _batch(
        self, replica: Replica, keys: KeyRange, lists: dict[int, AcceptedList], action: int, left: LossList
    ) -> Script[Batch]:
        step, now = self._steps.of(replica), self._node.now
        placement = replica.handover.placement
        received_before = replica.core.timelines.relearned_bytes
        batch = step(lambda r: r.relearning.begin(*keys, lists))

        def advance() -> int:  # nothing is left to copy once buckets move
            return step(lambda r: r.relearning.advance(now())) if replica.handover.placement is placement else 0

        work_done, stuck_s = partial(_work_done, replica), self._timeout.seconds
        if not (yield from fetch_timelines(advance, now, work_done=work_done, stuck_s=stuck_s)):
            left.absent = "a peer that has not sent what it has"
            self._timeout.double()
        if action and len(lists) == len(replica.core.peers):  # one that is away may well be whole
            yield from self._rebuild(replica, batch, lists, left, is_loss_approved=action == ACCEPT_LOSS)
        step(lambda r: r.relearning.finish(batch, is_placement_unchanged=r.handover.placement is placement))
        for peer, entries in batch.unsettled.items():
            settle = Settle(list(entries), pack_i64(list(entries.values())), int(1000 * RETRY_S))
            yield from Query(settle, Settled, Timeouts(ASK_S)).ask_all([self._node.peers()[peer]])
        yield Sleep(self._node.pause_after_copying_s(replica.core.timelines.relearned_bytes - received_before))
        if self._left is None:  # else it is a routine pass, which would look like progress for ever
            self._batches += 1
        return batch

    def _rebuild(
        self, replica: Replica, batch: Batch, lists: dict[int, AcceptedList], left: LossList, *, is_loss_approved: bool
    ) -> Script[None]:
        """Rebuild the timelines of a batch, or count their items. One that fails stays lost."""
        boot_ids = {peer: answer.boot_id for peer, answer in lists.items()}
        lost_before = [answer.lost.items for peer, answer in lists.items() if peer < replica.core.replica]
        for key, known in batch.rebuildable.items():
            try:
                if is_loss_approved:
                    yield from self._rebuilder.rebuild(replica, key, known, boot_ids)
                    batch.unrecoverable.remove(key)
                elif left.items is not None and not any(covers(lost, key) for lost in lost_before):
                    left.items.add((yield from self._rebuilder.count(replica, key, boot_ids)))
            except Unavailable as error:
                self._steps.require_boot(replica)
                logger.warning("%s can't rebuild the %s now: %s", self._node.name, subject_of(key), str(error))
                left.items = None
                return  # the others would wait for the same peer


def _work_done(replica: Replica) -> int:
    """Return a number that grows while timelines are relearned, and by no other catching up."""
    return replica.core.timelines.relearned_bytes + replica.relearning.deleted_rows


def _moving(replica: Replica) -> list[KeyRange]:
    """Return the buckets that a rebalancing may need as they are here: they have left, or are copied and ready."""
    core, placement = replica.core, replica.handover.placement
    if placement is None or placement.rebalancing.done:
        return []
    ready = set(placement.ready)
    hit = {bucket for keys in replica.relearning.lost.items for bucket in buckets_in(keys, core.buckets)}
    moving = (bucket for bucket in hit if bucket not in core.owned and (bucket in ready or bucket not in core.coming))
    return union((bucket_prefix(bucket), bucket_prefix(bucket + 1)) for bucket in moving)
