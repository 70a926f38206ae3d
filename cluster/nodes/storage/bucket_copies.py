"""Copying of buckets that move to this node's group, as a script (`upkeep/handover.py` says why it is safe).

While the old group serves the buckets, rounds copy what has changed since the last one, from one of its replicas. Once
a majority of them is sealed, a last round asks that majority.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from ...base.support.majority import is_majority
from ...errors import ProtocolError, Unavailable
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Query, Timeouts
from ...model.incarnations import current
from ...model.keys import is_system
from ...model.messages import (
    AskMoving,
    AskRows,
    Ballot,
    ConsumedTables,
    CopiedEntries,
    CopyEntries,
    EngineRows,
    Entries,
    Fetch,
    MovingList,
    State,
    Value,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ..replica.paxos.peer_messages import weight
from ..replica.replica import Replica
from .copying import ReplicaStep

WAIT = Timeouts(3.0, quiet_s=0.1, silence_s=0.4)
HASTY = Timeouts(3.0, 0.075, 0.075)  # while a batch is sealed, as long as another replica can be asked instead
FETCHES_AT_ONCE = 200
COMPARED_AT_ONCE = 200  # timelines, in a step of a millisecond
COPIED_IN_MEMORY = 20_000
POLL_S = 0.005
FAR_BEHIND = 64  # entries


class _Listing(NamedTuple):
    """What one replica knows of the timelines of some buckets.

    `chosen`: the version of each. `opens`: the entry that it has accepted after that.
    """

    chosen: dict[bytes, int]
    opens: dict[bytes, tuple[Ballot, Value]]


class _Race:
    """Finds the timelines that are written faster than they are copied. Only the seal can end their copy.

    A *lap* ends at the version that the old group had when it began; the first ones at `versions`.
    """

    def __init__(self, versions: Mapping[bytes, int]) -> None:
        self._versions = versions
        self._laps: dict[bytes, tuple[int, float]] = {}  # where the lap ends, and its length

    def is_lost(self, answer: Entries) -> bool:
        """Return whether an answer ends a lap, and the next one would be no shorter."""
        reached = answer.first + len(answer.values) - 1
        end, length = self._laps.get(answer.timeline, (self._versions.get(answer.timeline, math.inf), math.inf))
        if reached < end:
            return False
        self._laps[answer.timeline] = answer.chosen, answer.chosen - reached
        return answer.chosen - reached >= length and not is_system(answer.timeline)  # states may wait for its links

    def is_chased(self, answer: Entries | State) -> bool:
        """Return whether an answer has what comes before a state, and was written since the first lap began.

        No lap ends before that state. So this is not throttled, or the copy might never gain on the writers.
        """
        earlier = answer.receipts if isinstance(answer, State) else None
        return earlier is not None and earlier.more and earlier.after >= self._versions.get(answer.timeline, math.inf)


def _next_turn(nbytes: int) -> Script[None]:
    yield Sleep(0)


class BucketCopy:
    """One round of copying. `nodes`: the replicas of each old group. `wanted`: buckets with the group to copy from."""

    def __init__(
        self,
        step: ReplicaStep,
        clock: Callable[[], float],
        nodes: Mapping[int, Sequence[str]],
        wanted: Mapping[int, int],
        pause: Callable[[int], Script[None]] = _next_turn,
    ) -> None:
        """`pause`: waits after each step, given the bytes that it has copied."""
        self._step = step
        self._clock = clock
        self._nodes = nodes
        self._pause = pause
        self._groups: dict[int, list[int]] = {}
        for bucket, group in sorted(wanted.items()):
            self._groups.setdefault(group, []).append(bucket)

    def preview(self, version: int) -> Script[int]:
        """Copy what the old groups have at this time. Return how many timelines were behind."""
        behind = 0
        for group, buckets in self._groups.items():
            if self._step(lambda replica, b=buckets: replica.handover.holds_none_of(b)):  # type: ignore[misc]
                yield from self._copy_rows(group, buckets)
            node, found = yield from self._first_list(group, AskMoving(version, False, pack_u32(buckets)))
            behind += yield from self._catch_up({node: found.chosen})
        return behind

    def complete(self, version: int) -> Script[None]:
        """Copy everything that the old groups may have chosen, after they were sealed."""
        opens: dict[bytes, tuple[int, Value]] = {}
        for group, buckets in self._groups.items():
            lists = yield from self._majority_lists(group, AskMoving(version, True, pack_u32(buckets)))
            newest: dict[bytes, int] = {}
            for found in lists.values():
                newest |= {key: at for key, at in found.chosen.items() if at > newest.get(key, 0)}
            left = dict(newest)  # each timeline is compared once, with the first replica that has all of it
            ahead = {
                node: {key: left.pop(key) for key, at in found.chosen.items() if at == left.get(key)}
                for node, found in lists.items()
            }
            yield from self._catch_up(ahead, usual=self._usual_node(group))
            last: dict[bytes, tuple[Ballot, Value]] = {}
            for found in lists.values():
                for key, (ballot, value) in found.opens.items():
                    if found.chosen[key] == newest.get(key, 0) and (key not in last or ballot > last[key][0]):
                        last[key] = ballot, value
            opens |= {key: (newest.get(key, 0), value) for key, (_, value) in last.items()}
        buckets_copied = frozenset(bucket for buckets in self._groups.values() for bucket in buckets)
        adopted = self._step(lambda replica: replica.handover.adopt(opens))
        self._step(lambda replica: replica.handover.finish(version, buckets_copied, adopted))

    def _usual_node(self, group: int) -> str:
        return self._nodes[group][self._step(_number) % len(self._nodes[group])]

    def _copy_rows(self, group: int, buckets: Sequence[int]) -> Script[None]:
        """Copy most timelines of buckets of which this replica has nothing. The rest is copied as log entries."""
        query = AskRows(pack_u32(buckets))
        while True:
            try:
                answer = yield from Query(query, EngineRows, WAIT).ask(self._usual_node(group))
            except Unavailable:
                return
            self._step(lambda replica, a=answer: replica.handover.put_rows(a))  # type: ignore[misc]
            yield from self._pause(sum(map(len, answer.rows)))
            if not answer.next_cursor:
                return
            query = AskRows(query.buckets, answer.next_cursor)

    # ---- lists

    def _first_list(self, group: int, query: AskMoving) -> Script[tuple[str, _Listing]]:
        """Return the list of the first replica that has one. Raises Unavailable."""
        reason = ""
        first = self._step(_number) % len(self._nodes[group])  # each replica of this group asks another one
        for node in [*self._nodes[group][first:], *self._nodes[group][:first]]:
            try:
                found, _ = yield from self._list(node, query)
            except Unavailable as error:
                reason = error.message
                continue
            return node, found
        raise Unavailable(reason)

    def _majority_lists(self, group: int, query: AskMoving) -> Script[dict[str, _Listing]]:
        """Return the lists of a majority of a group's replicas, each of its last incarnation. Raises Unavailable."""
        nodes = self._nodes[group]
        lists: dict[str, _Listing] = {}
        answers: dict[str, MovingList] = {}
        unknown: set[int] | None = None  # buckets that no replica asked so far has served
        reason = ""
        queue, is_hasty = deque(nodes), len(nodes) > 1
        while queue:
            node = queue.popleft()
            try:
                found, answer = yield from self._list(node, query, is_hasty=is_hasty)
            except Unavailable as error:
                if is_hasty:
                    queue.append(node)  # it may only be slow
                reason, is_hasty = error.message, False
                continue
            lists[node], answers[node] = found, answer
            if len(current(answers)) < len(answers):
                raise Unavailable(f"{node} has answered for an incarnation that was replaced")
            absent = set(unpack_u32(answer.absent))
            unknown = absent if unknown is None else unknown & absent
            if is_majority(len(lists), len(nodes)) and not unknown:
                return lists
            reason = f"no replica that has served buckets {sorted(unknown)[:3]} responded"
        raise Unavailable(reason)

    def _list(self, node: str, query: AskMoving, *, is_hasty: bool = False) -> Script[tuple[_Listing, MovingList]]:
        """Return what a replica knows of all timelines in some buckets. Raises Unavailable."""
        found = _Listing({}, {})
        while True:
            answer = yield from Query(query, MovingList, HASTY if is_hasty else WAIT).ask(node)
            chosen = unpack_i64(answer.chosen)
            if len(chosen) != len(answer.timelines) or any(o.index >= len(chosen) for o in answer.opens):
                raise ProtocolError(f"{node} sent a MovingList whose columns don't fit")
            if answer.consumed is not None:
                self._step(partial(_learn, answer.consumed))
            found.chosen.update(zip(answer.timelines, chosen, strict=True))
            found.opens.update({answer.timelines[one.index]: (one.ballot, one.value) for one in answer.opens})
            if not answer.next_cursor:
                return found, answer
            query = AskMoving(query.version, query.sealed, query.buckets, answer.next_cursor)

    # ---- entries

    def _catch_up(self, ahead: Mapping[str, Mapping[bytes, int]], usual: str = "") -> Script[int]:
        """Fetch what is missing here, given which versions each node has. Return how many timelines were behind.

        `usual`: the node that earlier rounds have copied from. It alone keeps its log for what is far behind.
        """
        total = 0
        for node, versions in ahead.items():
            keys = list(versions)
            for start in range(0, len(keys), COMPARED_AT_ONCE):
                part = keys[start : start + COMPARED_AT_ONCE]
                behind = partial(_behind, part, [versions[key] for key in part], node)
                fetches = self._step(behind)
                total += len(fetches)
                far = [one.timeline for one in fetches if 1 < one.first < versions[one.timeline] - FAR_BEHIND]
                if far and usual not in ("", node):
                    with suppress(Unavailable):
                        yield from self._catch_up({usual: {key: versions[key] for key in far}})
                    fetches = self._step(behind)
                yield from self._fetch(node, fetches, versions)
                if fetches and self._step(behind):
                    raise Unavailable(f"{node} has not sent all entries that it has")
                if (start + COMPARED_AT_ONCE) % COPIED_IN_MEMORY == 0:
                    self._step(lambda replica: replica.handover.drop_copied())
                if len(keys) > start + COMPARED_AT_ONCE:
                    yield from self._pause(0)
        return total

    def _fetch(self, node: str, fetches: Sequence[Fetch], versions: Mapping[bytes, int]) -> Script[None]:
        """Fetch timelines up to `versions`, and further for as long as the copy gains on their writers."""
        queue, race = deque(fetches), _Race(versions)
        while queue:
            part = [queue.popleft() for _ in range(min(len(queue), FETCHES_AT_ONCE))]
            answer = yield from Query(CopyEntries(part), CopiedEntries, WAIT).ask(node)
            answered = {message.timeline for message in answer.messages}
            queue.extendleft(fetch for fetch in reversed(part) if fetch.timeline not in answered)
            following = self._step(lambda replica, a=answer: replica.handover.take(a, self._clock(), node))  # type: ignore[misc]
            lost = {one.timeline for one in answer.messages if isinstance(one, Entries) and race.is_lost(one)}
            queue.extend(fetch for fetch in following if fetch.timeline not in lost)
            yield from self._pause(sum(weight(one) for one in answer.messages if not race.is_chased(one)))
            if not answered:
                yield Sleep(POLL_S)


def _number(replica: Replica) -> int:
    return replica.core.replica


def _learn(consumed: ConsumedTables, replica: Replica) -> None:
    replica.core.kept.learn(consumed)


def _behind(timelines: list[bytes], chosen: list[int], node: str, replica: Replica) -> list[Fetch]:
    return replica.handover.behind(timelines, chosen, node)
