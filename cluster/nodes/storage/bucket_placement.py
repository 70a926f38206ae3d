"""The buckets that a storage node serves, and the copying of those that move to its group.

Without any change of the number of groups that is the share of the static map. Otherwise the node applies each state of
the rebalancing that it receives, from the topology, the mover or its peers; the replica keeps the latest on disk.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import msgspec

from ...base.status.storage import HandoverStatus
from ...base.support.backoff import Backoff
from ...errors import TimeTierError, Unavailable
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.rate_limits import TokenBucket
from ...infra.transports.base import Reply
from ...model.messages import ApplyRebalancing, Pong
from ...model.placement.rebalancing import GroupShare, Rebalancing, moving_buckets, share_of
from ..replica.paxos.member import VOTING
from ..replica.replica import Replica
from ..replica.state.engine import Engine
from ..replica.upkeep.handover import PLACEMENT_KEY, stored_rebalancing
from .bucket_copies import BucketCopy
from .context import NodeContext
from .copying import ReplicaStep
from .life_cycle import LifeCycle
from .steps import Steps

TASK = "bucket-copy"
ROUND_S = 0.05  # pause between two rounds of copying, while the buckets are still served elsewhere
FEW = 100  # with at most this many timelines behind, the next round waits until the batch is about to be sealed
POLL_S = 0.1  # between two checks for that, or for a changed rate limit
RETRY_S = 0.1
LEAVE_S = 0.3  # after this, sealing no longer pauses: the mover waits, and reads of the batch take the slow path
# A replica that has missed a move holds the names of all timelines that it copies at once, so it takes them in parts.
LATE_PARTS, LEAST_LATE_BUCKETS = 64, 8
GROUPS_AT_ONCE = 8  # from which sealed buckets are copied; each may send some megabytes at a time

_OVER = object()

T = TypeVar("T")

logger = logging.getLogger(__name__)


class BucketPlacement:
    """Applies the states of a rebalancing. `reason`: why the last round of copying failed, "" if it did not."""

    def __init__(self, node: NodeContext, steps: Steps, life_cycle: LifeCycle) -> None:
        self.reason = ""
        self._node = node
        self._steps = steps
        self._life_cycle = life_cycle
        self._latest = node.topology.rebalancing
        self._changed = asyncio.Event()
        self._completing: dict[int, asyncio.Task[Exception | None]] = {}  # by old group
        self._preparing = asyncio.Lock()
        self._tokens = TokenBucket(0.0, node.now())

    # ------------------------------------------------------------ boots

    def buckets_at_start(self, engine: Engine) -> list[int]:
        """Return the buckets that a new boot of the replica serves at first, before `begin`."""
        rebalancing = stored_rebalancing(engine.get(PLACEMENT_KEY))
        if rebalancing is None and self._latest is not None:
            rebalancing = self._before(self._latest)
        if rebalancing is None:
            buckets: list[int] = self._node.routing.buckets_of_storage_group(self._node.group).tolist()
            return buckets
        return sorted(self._share(rebalancing).owned)

    def begin(self, replica: Replica) -> None:
        """Apply the latest state of the rebalancing to a new boot of the replica."""
        stored = stored_rebalancing(replica.core.engine.get(PLACEMENT_KEY))
        if stored is not None:
            replica.handover.resume(self._share(stored))
            self._record(stored)
        self._apply(replica)

    def _before(self, rebalancing: Rebalancing) -> Rebalancing:
        """Return the state before a rebalancing began: that of a replica that has not heard of it."""
        return msgspec.structs.replace(
            rebalancing,
            version=0,
            moved=rebalancing.turns[0][1],
            batch=0,
            sealed=False,
            done=False,
            turns=rebalancing.turns[:1],
        )

    # ------------------------------------------------------------ states

    def apply(self, rebalancing: Rebalancing | None) -> None:
        """Apply a state of the rebalancing, if it is the latest."""
        if rebalancing is not None and self._record(rebalancing) and self._life_cycle.replica is not None:
            self._steps.take(self._apply)

    def begin_applying(self, message: ApplyRebalancing, reply: Reply) -> bool:
        """Apply a state of the rebalancing, whether this replica votes or not."""
        self._life_cycle.require_replica()
        if message.rebalancing.sealed:
            self._node.tasks.spawn("bucket-seal", self._seal_batch(message, reply))
        else:
            self._apply_now(message, reply)
        return True

    async def _seal_batch(self, message: ApplyRebalancing, reply: Reply) -> None:
        """Apply a state that seals a batch: its timelines are first written out, in slices."""
        try:
            await self._prepare(message.rebalancing)
            self._life_cycle.require_replica()
        except Exception as error:
            reply(error)
        else:
            self._apply_now(message, reply)

    def _apply_now(self, message: ApplyRebalancing, reply: Reply) -> None:
        reply_id = self._node.pending.enter(message, reply, self._node.now())
        try:
            self._steps.take(lambda r: r.core.outbox.reply(reply_id, Pong(), self._place(r, message.rebalancing)))
        except Exception as error:
            waiting_reply = self._node.pending.leave(reply_id)
            if waiting_reply is not None:  # otherwise it has already failed with all others
                waiting_reply(error)

    async def _prepare(self, rebalancing: Rebalancing) -> None:
        """Do most of the work of `_place` in short steps, between which requests are served. Raises Unavailable."""
        async with self._preparing:
            replica = self._life_cycle.replica
            if replica is None or rebalancing.version <= replica.handover.version:
                return
            step = self._steps.of(replica)
            slices = replica.handover.leave(self._share(rebalancing, replica.handover.rebalancing))
            by = self._node.now() + LEAVE_S
            while True:
                async with self._node.background.slice(by):
                    if step(lambda _: next(slices, _OVER)) is _OVER:
                        return

    def _place(self, replica: Replica, rebalancing: Rebalancing) -> int:
        """Like `apply`, within a step. Return the engine batch that must be durable before the confirmation."""
        self._record(rebalancing)
        self._apply(replica)
        return replica.handover.placement_batch

    def _record(self, rebalancing: Rebalancing) -> bool:
        if self._latest is not None and rebalancing.version <= self._latest.version:
            return False
        self._latest = rebalancing
        return True

    def _apply(self, replica: Replica) -> None:
        rebalancing = self._latest
        if rebalancing is None or rebalancing.version <= replica.handover.version:
            return
        share = self._share(rebalancing, replica.handover.rebalancing)
        replica.handover.place(rebalancing, share, learns=self._node.identity.learning)
        self._changed.set()

    def _share(self, rebalancing: Rebalancing, known: Rebalancing | None = None) -> GroupShare:
        return share_of(self._node.routing.static_map, rebalancing, self._node.group, known)

    # ------------------------------------------------------------ copying

    def start(self) -> None:
        """Copy the buckets that move to this group, whenever there are any."""
        self._node.tasks.repeat(TASK, self._copy_wanted, wake=self._changed, backoff=Backoff(0.0, 0.0))

    async def _copy_wanted(self) -> float:
        replica = self._life_cycle.replica
        self._changed.clear()
        if replica is None or replica.state != VOTING or not replica.handover.wanted():
            return RETRY_S if self._latest is not None and not self._latest.done else math.inf
        try:
            await self._copy(replica)
        except Exception as error:
            self.reason = error.message if isinstance(error, TimeTierError) else repr(error)
            await self._pause(RETRY_S)  # unlike a back-off, it ends when a batch is sealed, for which clients wait
            raise
        self.reason = ""
        return 0.0

    async def _copy(self, replica: Replica) -> None:
        """Run one round: complete what was sealed, else preview."""
        handover = replica.handover
        version, wanted = handover.version, handover.wanted()
        sealed: dict[int, list[int]] = {}
        for bucket, group in wanted.items():
            if handover.is_sealed or bucket not in handover.share.coming:
                sealed.setdefault(group, []).append(bucket)
        if sealed or self._completing:
            await self._complete(replica, sealed)
            return
        nodes = {group: self._nodes_of(group) for group in set(wanted.values())}
        copy = BucketCopy(self._charged(replica), self._node.now, nodes, wanted, partial(self._throttle, replica))
        behind = await self._node.drive(TASK, copy.preview(version))
        self._steps.of(replica)(lambda r: r.handover.record_comparison(version, behind, self._node.now()))
        if behind > FEW:
            await self._pause(ROUND_S)
            return
        while self._life_cycle.replica is replica and not (handover.wants_comparison or self._changed.is_set()):
            self._node.tasks.note_progress(TASK)  # the move may be paused
            await self._pause(POLL_S)

    async def _complete(self, replica: Replica, sealed: dict[int, list[int]]) -> None:
        """Copy sealed buckets from each old group by itself, so that one that is down holds up no other.

        Return when one of these copies has ended, or there is a new state. The others go on.
        """
        running = self._completing
        for group in sorted(sealed.keys() - running.keys())[: GROUPS_AT_ONCE - len(running)]:
            completion = self._complete_from(replica, replica.handover.version, group, sealed[group])
            running[group] = self._node.tasks.spawn(TASK, completion)
        while not (self._changed.is_set() or any(task.done() for task in running.values())):
            await asyncio.wait(running.values(), timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
        errors = [running.pop(group).result() for group in list(running) if running[group].done()]
        if error := next(filter(None, errors), None):
            raise error

    async def _complete_from(self, replica: Replica, version: int, group: int, buckets: list[int]) -> Exception | None:
        """Return its error, for the task that repeats the copy. A later state of the rebalancing is none."""
        coming, nodes = replica.handover.share.coming, {group: self._nodes_of(group)}
        late = [bucket for bucket in buckets if bucket not in coming]
        size = max(LEAST_LATE_BUCKETS, len(late) // LATE_PARTS)
        parts = [late[first : first + size] for first in range(0, len(late), size)]
        try:
            for part in filter(None, [*parts, [bucket for bucket in buckets if bucket in coming]]):
                copy = BucketCopy(self._steps.of(replica), self._node.now, nodes, dict.fromkeys(part, group))
                await self._node.drive(TASK, copy.complete(version))
        except Exception as error:
            return None if isinstance(error, Unavailable) and replica.handover.version > version else error
        return None

    def _nodes_of(self, group: int) -> list[str]:
        """Return the replicas of a group, which this node's topology may not have yet."""
        topology = self._node.topology
        return [topology.storage_node(group, number) for number in range(topology.storage_replicas)]

    def _charged(self, replica: Replica) -> ReplicaStep:
        """Return steps that count as background work."""
        step = self._steps.of(replica)

        def charged(work: Callable[[Replica], T]) -> T:
            began = self._node.now()
            found = step(work)
            step(lambda r: r.core.engine.commit())  # else the rows of many steps would be written in one long step
            self._node.background.charge(began)
            return found

        return charged

    def _throttle(self, replica: Replica, nbytes: int) -> Script[None]:
        """Wait after a step of copying: for this node's clients, and for the limit, which may change meanwhile."""
        self._tokens.set_rate(self._bytes_per_s(), self._node.now())
        self._tokens.take(nbytes, self._node.now())
        yield Sleep(0.0 if replica.handover.is_sealed else self._node.background.take_pause_s())
        # Clients wait for a sealed batch. The next batch makes up for what exceeds the limit then.
        while not replica.handover.is_sealed and (wait_s := self._tokens.wait_s(self._node.now())):
            yield Sleep(min(wait_s, POLL_S))
            self._tokens.set_rate(self._bytes_per_s(), self._node.now())
            if wait_s <= POLL_S:
                return

    def _bytes_per_s(self) -> float:
        """Return the limit of copying, 0 for none."""
        requested = 0.0 if self._latest is None else self._latest.mb_per_s
        return (requested or self._node.config.rejoin_mb_per_s or 0) * (1 << 20)

    async def _pause(self, seconds: float) -> None:
        """Wait for a new state of the rebalancing, at most `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        except TimeoutError:
            return

    def status(self) -> HandoverStatus | None:
        """Return the progress for display, None if the number of groups never changed."""
        replica = self._life_cycle.replica
        if replica is None or replica.handover.placement is None:
            return None
        placement = replica.handover.placement
        moving = moving_buckets(self._node.routing.static_map, placement.rebalancing.low, placement.rebalancing.high)
        return {
            "version": placement.rebalancing.version,
            "buckets_moved": placement.rebalancing.moved,
            "buckets": len(moving),
            "buckets_missing": len(placement.missing),
            "is_sealed": placement.rebalancing.sealed,
            "is_emptied": not replica.owned,
            "reason": self.reason,
        }
