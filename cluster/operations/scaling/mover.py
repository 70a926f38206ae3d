"""Moves buckets between storage groups, batch by batch, as the placement log says. *Pure* (scripts, see `effects.py`).

    copying   the new groups copy the batch while the old ones serve it, until little is missing
    sealed    the old groups stop serving it; the new ones copy the rest from a majority of them
    moved     the new groups serve it

While calls wait for a bucket, only its two groups are needed, and the log's. So a batch of more than two groups counts
as moved after `LONGEST_SEAL_S` in any case. That is safe, since a replica serves no bucket before it has copied it
(`replica/upkeep/handover.py`): each pair of groups then completes its own buckets.

A mover has no state of its own: it reads the log before each step, and each step is safe to repeat. So it can be
killed at any instant, and several of them at once do no harm.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

import msgspec

from ...base.node_names import group_of
from ...base.support.majority import majority_of
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script, Sleep, reason_of
from ...infra.scripting.replicas import Timeouts, call_each
from ...infra.scripting.view import View
from ...infra.transports.base import Transport
from ...model.messages import ApplyRebalancing, Arrived, AskArrived, AskMoving, Message, MovingList, Pong, pack_u32
from ...model.placement.rebalancing import FIRST_BATCH, Rebalancing, groups_of_moves, largest_batch, moving_buckets
from .placement_log import read_rebalancing, write_rebalancing

LONGEST_SEAL_S = 1.0
_TIMEOUTS = Timeouts(1.0, quiet_s=0.1, silence_s=0.3)  # all queries are answered at once, and may be repeated
_COUNTING = _TIMEOUTS._replace(timeout_s=3.0)  # for a slice of a bucket's timelines, which is background work
HASTY_S = 0.075  # `quiet_s` and `silence_s` at first: calls to a sealed batch are waiting, and a majority is enough
LONGEST_POLL_S = 0.2
REPEAT_SEAL_S = 1.0  # while a batch stays sealed
STALL_CHECK_S = 0.5  # between two reads of the log by `finish_steps`; a batch is normally sealed for a tenth of that


@dataclass(frozen=True, slots=True)
class MoveSettings:
    """Settings of a mover.

    `sealed_s`: how long a batch should be sealed; its size follows from that. `first_batch`, `most_buckets`: bounds of
    that size. `few`: a batch may be sealed when at most this many timelines are missing, at first. `poll_s`: first
    pause between polls of the progress. `late_s`: how long the last replica of a group may delay a batch that a
    majority has. `most_timelines`: of a batch of several buckets; all are listed while it is sealed.
    """

    sealed_s: float = 0.15
    first_batch: int = FIRST_BATCH
    most_buckets: int = 4_096
    few: int = 100
    poll_s: float = 0.01
    late_s: float = 0.02
    most_timelines: int = 20_000


class Mover:
    """Moves buckets until nothing is left to move, or the change is paused.

    `reason`: what it waits for, "" if it makes progress.
    """

    def __init__(self, view: View, settings: MoveSettings | None = None) -> None:
        self.reason = ""
        self._copied: dict[str, int] = {}  # by node
        self._view = view
        self._settings = settings or MoveSettings()
        self._buckets = self._settings.first_batch
        self._most_buckets = self._settings.most_buckets
        self._has_counted = False
        self._sealed_at: float | None = None
        self._sealed_s: deque[float] = deque(maxlen=8)  # how long the last batches were sealed
        self._seal: Rebalancing | None = None  # the last one announced, which the view's topology may be far behind
        self._untold: list[int] = []  # the groups that the last `announce` has left out, or has given up
        self._deadline = math.inf  # from then on, the handover of the last state waits for no group
        self._log_version = 0  # of the log's timeline, after the last state that this mover has read or written

    def read(self) -> Script[Rebalancing | None]:
        """Return the last state, None if the number of groups has never changed."""
        rebalancing, self._log_version = yield from read_rebalancing(self._view)
        return rebalancing

    @property
    def copied_bytes(self) -> int:
        """Size of what the groups have copied since their nodes started, without the copies within a group."""
        groups: dict[tuple[str, int], int] = {}
        for node, copied in self._copied.items():
            group = group_of(node)
            groups[group] = max(copied, groups.get(group, 0))
        return sum(groups.values())

    def announce(self, rebalancing: Rebalancing) -> Script[None]:
        """Send a state to the groups that calls wait for, until a majority of each has applied it."""
        urgent = self._urgent_groups(rebalancing)
        groups = self._groups(rebalancing) if urgent is None else urgent
        if len(urgent or ()) <= 2:
            self._deadline = math.inf
        elif self._seal is None or rebalancing.version != self._seal.version + 1:
            self._deadline = self._view.now() + LONGEST_SEAL_S
        self._untold = [group for group in self._groups(rebalancing) if group not in groups]
        apply = ApplyRebalancing(rebalancing)
        if rebalancing.sealed:
            self._seal = rebalancing
            # The owners first: until they are sealed, the others' queries to them would fail, and be retried after a
            # pause.
            targets = self._targets(rebalancing)
            sources = [group for group in groups if group not in targets]
            yield from self._query_groups(sources, apply, _is_pong, self._deadline)
            groups = [group for group in groups if group in targets]
        self._adapt_batch_size(rebalancing)
        self._untold += yield from self._query_groups(groups, apply, _is_pong, self._deadline)

    def announce_to_others(self, rebalancing: Rebalancing) -> Script[None]:
        """Do the same for all other groups, once no call waits. So no batch is sealed while a group is down."""
        yield from self._query_groups(self._untold, ApplyRebalancing(rebalancing), _is_pong)

    def advance(self, rebalancing: Rebalancing) -> Script[Rebalancing | None]:
        """Do what a state asks for, and write the next one. Return the last one, None if there is nothing left to do.

        Callers must know a state in which nothing is sealed before this begins.
        """
        if rebalancing.done or (rebalancing.paused and not rebalancing.sealed):
            return None
        moving = len(moving_buckets(self._view.routing.static_map, rebalancing.low, rebalancing.high))
        left = rebalancing.left_of(moving)
        if rebalancing.sealed:
            yield from self._wait(rebalancing, self._targets(rebalancing), lambda answer: answer.ready)
            following = self._moved(rebalancing, left - rebalancing.batch)
        elif rebalancing.batch:
            if len(rebalancing.turns) > 1:  # only those who have copied a bucket can give it back
                groups = groups_of_moves(self._view.routing.static_map, rebalancing, rebalancing.span)
                yield from self._wait(rebalancing, groups, lambda answer: not answer.missing)
            began_s = self._view.now()

            def is_near(answer: Arrived) -> bool:
                # Under heavy writes a copy never gets that close, so the threshold doubles each second.
                return 0 <= answer.behind <= self._settings.few * 2 ** min(30.0, self._view.now() - began_s)

            yield from self._wait(rebalancing, self._targets(rebalancing), is_near)
            following = msgspec.structs.replace(rebalancing, version=rebalancing.version + 1, sealed=True)
        elif left:
            following = msgspec.structs.replace(
                rebalancing, version=rebalancing.version + 1, batch=min(left, self._buckets)
            )
        else:
            if not (yield from self._wait_for_all(rebalancing)):
                return (yield from self.read())
            following = msgspec.structs.replace(rebalancing, version=rebalancing.version + 1, done=True)
        version = yield from write_rebalancing(self._view, following, self._log_version)
        if version:
            self._log_version = version
            return following
        return (yield from self.read())  # another mover, or an operator, was quicker

    def _moved(self, rebalancing: Rebalancing, left: int) -> Rebalancing:
        moved = rebalancing.moved - rebalancing.batch if rebalancing.back else rebalancing.moved + rebalancing.batch
        batch = min(left, self._buckets)
        return msgspec.structs.replace(
            rebalancing, version=rebalancing.version + 1, moved=moved, batch=batch, sealed=False
        )

    def limit_batches(self, rebalancing: Rebalancing) -> Script[None]:
        """Keep the next batches within `most_timelines`. One bucket is counted: a hash gives all about as many.

        The time of a seal can't do that: it comes too late for the first batch, and may be that of a slow machine.
        """
        if self._has_counted or rebalancing.done or rebalancing.paused:
            return
        if rebalancing.sealed:  # calls wait, so the size that an earlier mover has chosen must do
            self._buckets = min(self._buckets, rebalancing.batch)
            return
        routing, most = self._view.routing, self._settings.most_timelines
        query, timelines = AskMoving(rebalancing.version, False, pack_u32([0])), 0
        for node in routing.storage_nodes(routing.storage_group_of(0)):
            while isinstance(answer := (yield [_COUNTING.call(self._view, node, query)])[0], MovingList):
                timelines += len(answer.timelines)
                self._most_buckets = max(1, min(self._most_buckets, most // max(1, timelines)))
                self._buckets = min(self._buckets, self._most_buckets)
                if not answer.next_cursor or self._most_buckets == 1:
                    self._has_counted = True
                    return
                query = msgspec.structs.replace(query, cursor=answer.next_cursor)

    def _adapt_batch_size(self, rebalancing: Rebalancing) -> None:
        """Adapt the size of the next batches to how long the last one was sealed.

        Part of that does not depend on the size, and on a slow machine it is long: smaller batches would not help.
        """
        now = self._view.now()
        if rebalancing.sealed:
            self._sealed_at = self._sealed_at or now
            return
        if self._sealed_at is not None:
            sealed_s, self._sealed_at = now - self._sealed_at, None
            self._sealed_s.append(sealed_s)
            least_s = min(self._sealed_s)
            if sealed_s > max(2 * self._settings.sealed_s, 3 * least_s):
                self._buckets = max(1, self._buckets // 2)
            elif sealed_s < max(self._settings.sealed_s, 1.5 * least_s):
                factor = 4 if sealed_s < self._settings.sealed_s / 2 else 2
                moving = len(moving_buckets(self._view.routing.static_map, rebalancing.low, rebalancing.high))
                most = max(self._settings.first_batch, largest_batch(moving))
                self._buckets = min(self._most_buckets, most, factor * self._buckets)

    # ------------------------------------------------------------ waiting

    def _groups(self, rebalancing: Rebalancing) -> list[int]:
        """Return the groups that take part. At the end, empty ones are removed."""
        return list(range(min(rebalancing.high, self._view.routing.topology.storage_groups)))

    def _urgent_groups(self, rebalancing: Rebalancing) -> list[int] | None:
        """Return the groups of a sealed batch, or of the buckets that have just moved. None: other news, for all."""
        routing = self._view.routing
        states = filter(None, (routing.topology.rebalancing, self._seal))
        known = max(states, key=lambda state: state.version, default=None)
        if rebalancing.sealed:
            return groups_of_moves(routing.static_map, rebalancing, rebalancing.span)
        if rebalancing.done:  # once that is published, empty groups are removed
            return None
        if known is not None and known.version >= rebalancing.version:
            return []
        moved = rebalancing.moved_since(known)
        return groups_of_moves(routing.static_map, rebalancing, moved) or None

    def _targets(self, rebalancing: Rebalancing) -> list[int]:
        """Return the groups that the batch moves to."""
        static_map = self._view.routing.static_map
        batch = moving_buckets(static_map, rebalancing.low, rebalancing.high)[rebalancing.span]
        owners = static_map.owners(rebalancing.goal)
        return sorted({int(group) for group in owners[batch]})

    def _wait(self, rebalancing: Rebalancing, groups: list[int], is_done: Callable[[Arrived], bool]) -> Script[None]:
        """Wait until a majority of each of some groups satisfies `is_done`, or a sealed batch can wait no longer."""

        def is_good(answer: object) -> bool:
            if not isinstance(answer, Arrived) or answer.version < rebalancing.version:
                return False
            return answer.version > rebalancing.version or is_done(answer)  # the log has advanced without this mover

        deadline, seal = (self._deadline, rebalancing) if rebalancing.sealed else (math.inf, None)
        yield from self._query_groups(groups, AskArrived(), is_good, deadline, seal)

    def _repeat_seal(self, seal: Rebalancing) -> Script[None]:
        """Send a sealed state to all replicas of its groups once more, also to those that have failed.

        No topology carries it. And the majority that has applied it may not do for the copy: one of them may have lost
        its data, or have stopped since. Then the batch waits for a replica that has missed the announcement.
        """
        nodes = [node for group in self._urgent_groups(seal) or () for node in self._view.routing.storage_nodes(group)]
        yield from call_each(nodes, ApplyRebalancing(seal), _TIMEOUTS)

    def _wait_for_all(self, rebalancing: Rebalancing) -> Script[bool]:
        """Wait until no replica lacks anything, since the old groups delete it after that.

        That lasts as long as a node is down. Return False if the change is paused or reversed meanwhile.
        """
        topology = self._view.routing.topology
        nodes = [topology.storage_node(g, r) for g in range(rebalancing.high) for r in range(topology.storage_replicas)]
        while nodes:
            answers = yield from call_each(nodes, AskArrived(), _TIMEOUTS)
            states = [self._view.routing.topology.rebalancing, *answers.values()]
            if any(isinstance(one, Rebalancing | Arrived) and one.version > rebalancing.version for one in states):
                return False
            late = []
            for node, answer in answers.items():
                if not isinstance(answer, Arrived):
                    late.append(node)
                    self.reason = f"{node}: {reason_of(answer)}"
                elif answer.missing or answer.version < rebalancing.version:
                    late.append(node)
                    self.reason = f"{node} still copies {answer.missing} buckets"
            nodes = late
            if nodes:
                yield Sleep(10 * self._settings.poll_s)
        self.reason = ""
        return True

    def _query_groups(
        self,
        groups: Collection[int],
        query: Message,
        is_good: Callable[[object], bool],
        deadline: float = math.inf,
        seal: Rebalancing | None = None,
    ) -> Script[list[int]]:
        """Ask the storage nodes of some groups until a majority of each has given a good answer.

        Nodes that failed are left out while there are enough others; the last one of a group gets a little more time.
        `seal`: a state that is repeated while this lasts. Return the groups without such a majority at the `deadline`;
        each is asked at least once.
        """
        topology = self._view.routing.topology
        nodes = {group: [topology.storage_node(group, r) for r in range(topology.storage_replicas)] for group in groups}
        majority = majority_of(topology.storage_replicas)
        good: set[str] = set()
        enough_at: float | None = None
        began_s, timeouts = self._view.now(), _TIMEOUTS._replace(quiet_s=HASTY_S, silence_s=HASTY_S)
        repeat_at, has_asked = began_s + REPEAT_SEAL_S, False
        while True:
            short = [group for group in groups if len(good.intersection(nodes[group])) < majority]
            waiting = [node for group in groups for node in nodes[group] if node not in good]
            healthy = [node for node in waiting if not self._view.is_suspect(node)]
            if not short:
                enough_at = enough_at or self._view.now()
                if not healthy or self._view.now() >= enough_at + self._settings.late_s:
                    break
            elif has_asked and self._view.now() >= deadline:
                return short
            elif seal is not None and self._view.now() >= repeat_at:
                yield from self._repeat_seal(seal)
                repeat_at = self._view.now() + REPEAT_SEAL_S
            asked = (
                healthy if not short or all(_are_enough(nodes[g], good, healthy, majority) for g in short) else waiting
            )
            has_asked = True
            for node, answer in (yield from call_each(asked, query, timeouts)).items():
                if isinstance(answer, Arrived):
                    self._copied[node] = answer.copied_bytes
                if is_good(answer):
                    good.add(node)
                elif not isinstance(answer, Arrived):
                    self.reason = f"{node}: {reason_of(answer)}"
                    self._view.suspicion.blame(node, answer)
                    timeouts = _TIMEOUTS
                    continue
                self._view.trust(node)
            # Copying takes seconds, and each query costs a node as much as a read.
            poll_s = max(self._settings.poll_s, min((self._view.now() - began_s) / 4, LONGEST_POLL_S))
            yield Sleep(poll_s if len(good) < sum(map(len, nodes.values())) else 0)
        self.reason = ""
        return []


def _is_pong(answer: object) -> bool:
    return isinstance(answer, Pong)


def _are_enough(nodes: Collection[str], good: Collection[str], healthy: Collection[str], majority: int) -> bool:
    return sum(node in good or node in healthy for node in nodes) >= majority


async def move_buckets(
    mover: Mover, transport: Transport, publish: Callable[[Rebalancing], Awaitable[None]]
) -> Rebalancing | None:
    """Move buckets until nothing is left to move, or the change is paused. Return the last state.

    `publish`: makes a state known to all clients and nodes. Raises Unavailable, ProtocolError.
    """
    rebalancing = await drive(mover.read(), transport)
    while rebalancing is not None:
        await drive(mover.announce(rebalancing), transport)
        if not rebalancing.sealed:
            await publish(rebalancing)
            await drive(mover.announce_to_others(rebalancing), transport)
        await drive(mover.limit_batches(rebalancing), transport)
        following = await drive(mover.advance(rebalancing), transport)
        if following is None:
            return rebalancing
        rebalancing = following
    return None


async def finish_steps(mover: Mover, transport: Transport, publish: Callable[[Rebalancing], Awaitable[None]]) -> None:
    """Finish the steps of a mover that has died, until nothing moves any more or the change is paused.

    Such a mover may leave a batch sealed, which nobody serves, or a state that was decided, but that nodes and clients
    do not know. Calls must not wait for its restart. Any process may continue from there, since each state is written
    on condition that the one before is still the last. So this only checks whether the log has stalled, and begins no
    new batch. If the mover was just slow, both take the same step, which does no harm.

    `publish`: as for `move_buckets`. Raises Unavailable, ProtocolError.
    """
    seen: Rebalancing | None = None
    published = 0  # version of the last state that this function has published
    while True:
        rebalancing = await drive(mover.read(), transport)
        if rebalancing is None or rebalancing.done or rebalancing.paused:
            return
        if rebalancing == seen and rebalancing.version > published:
            await drive(mover.announce(rebalancing), transport)
            if rebalancing.sealed:
                await drive(mover.limit_batches(rebalancing), transport)
                rebalancing = await drive(mover.advance(rebalancing), transport) or rebalancing
                await drive(mover.announce(rebalancing), transport)
            if not rebalancing.sealed:
                await publish(rebalancing)
                published = rebalancing.version
        seen = rebalancing
        await drive(_wait(), transport)


def _wait() -> Script[None]:
    yield Sleep(STALL_CHECK_S)
