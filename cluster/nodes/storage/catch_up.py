"""Catch-up of a replica that was away, as a script: compare versions with a peer and fetch what is missing.

The replica votes and responds meanwhile, so the catch-up is throttled: a few hundred entries are in flight at a time,
some ten milliseconds of work at either end, and the next ones are requested when those have arrived. If all were
requested at once, the responses would block the node for seconds.
"""

from __future__ import annotations

from collections.abc import Callable

from ...errors import ProtocolError, Unavailable
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Query, Timeouts
from ...model.keys import bucket_of
from ...model.messages import AskChanged, AskChosen, ChangedList, ChosenList, unpack_i64
from ..replica.replica import Replica
from .copying import ReplicaStep, fetch_timelines

LIST_WAIT = Timeouts(5.0)
COMPARED_AT_ONCE = 200
ENTRIES_UNDER_WAY = 400
ENTRIES_AN_ANSWER = 256  # at most; the replica itself fetches the rest of a longer timeline
POLL_S = 0.004
MAX_WAIT_S = 10.0  # without any timeline arriving, until a catch-up that must complete fails


def catch_up(
    step: ReplicaStep, clock: Callable[[], float], peer: int, node: str, *, must_complete: bool = False
) -> Script[int]:
    """Fetch what replica `peer` at `node` has and this one lacks. Return how many timelines were behind.

    The cost depends on what has changed at the peer since the last comparison (`state/journal.py`); all timelines are
    compared only if its journal does not reach back that far. What does not arrive before its fetch times out is left
    for the next comparison. With `must_complete` it is fetched again, and is an error only when nothing arrives any
    more. Raises Unavailable, ProtocolError.
    """
    window = _Window(step, clock, peer, MAX_WAIT_S if must_complete else 0.0)
    query = step(lambda replica: replica.core.journal.question(peer))
    behind = 0
    while True:
        answer = yield from Query(query, ChangedList, LIST_WAIT).ask(node)
        if answer.whole:
            behind += yield from _take(step, window, _pairs(node, answer))
        else:
            behind += yield from _compare_all(step, window, node)
        query = AskChanged(query.replica, answer.reached, query.safe)
        if not answer.more:
            break
    yield from window.drain(0)
    if not window.overdue:
        step(lambda replica: replica.core.journal.compared(peer, answer.reached))
    elif must_complete:
        raise Unavailable(f"{window.overdue} timelines have not arrived from {node} yet")
    return behind


def _compare_all(step: ReplicaStep, window: _Window, node: str) -> Script[int]:
    """Compare all timelines. Return how many were behind."""
    behind = 0
    query = AskChosen(0, b"")
    while query.bucket >= 0:
        answer = yield from Query(query, ChosenList, LIST_WAIT).ask(node)
        behind += yield from _take(step, window, _pairs(node, answer))
        query = AskChosen(answer.next_bucket, answer.next_cursor)
    return behind


def _take(step: ReplicaStep, window: _Window, pairs: list[tuple[bytes, int]]) -> Script[int]:
    """Fetch the timelines that are behind the peer's versions in `pairs`. Return how many there are."""
    behind = 0
    for start in range(0, len(pairs), COMPARED_AT_ONCE):
        missing, deferred = _missing(step, pairs[start : start + COMPARED_AT_ONCE])
        window.overdue += deferred
        behind += len(missing)
        for name, chosen, entries in missing:
            yield from window.fetch(name, chosen, entries)
        yield Sleep(0)
    return behind


def _pairs(node: str, answer: ChangedList | ChosenList) -> list[tuple[bytes, int]]:
    """Return the timelines of a peer's response with their chosen versions. Raises ProtocolError."""
    chosen = unpack_i64(answer.chosen)
    if len(chosen) != len(answer.timelines):
        raise ProtocolError(f"{node} returned {len(chosen)} versions for {len(answer.timelines)} timelines")
    return list(zip(answer.timelines, chosen, strict=True))


def _missing(step: ReplicaStep, pairs: list[tuple[bytes, int]]) -> tuple[list[tuple[bytes, int, int]], int]:
    """Return (timeline, version of the peer, number of entries missing here) for each timeline that is behind.

    Also return how many are deferred, since their buckets are still being copied from another group.
    """

    def compare(replica: Replica) -> tuple[list[tuple[bytes, int, int]], int]:
        own = replica.core.timelines.chosen_of([name for name, _ in pairs])
        replica.core.counters.add("catch_up_compared", len(pairs))
        ahead = [pair for pair, chosen in zip(pairs, own, strict=True) if pair[1] > chosen]
        served, late = replica.owned_set, replica.handover.missing
        found = [(name, chosen, _lacking(replica, name, chosen)) for name, chosen in ahead if bucket_of(name) in served]
        return [row for row in found if row[2] > 0], sum(bucket_of(name) in late for name, _ in ahead)

    return step(compare)


def _lacking(replica: Replica, name: bytes, chosen: int) -> int:
    """Return how many entries of a timeline are to be fetched to reach a version: none of one in quarantine."""
    try:
        return chosen - replica.core.timelines.of(name).chosen
    except Unavailable as error:
        replica.core.isolation.isolate(name, error)
        return 0


class _Window:
    """The timelines being fetched: by name, the version to reach and the number of entries expected."""

    def __init__(self, step: ReplicaStep, clock: Callable[[], float], peer: int, max_wait_s: float) -> None:
        """`max_wait_s`: fetches that time out are repeated, until no timeline has arrived for this long."""
        self._max_wait_s = max_wait_s
        self._progress_at = clock()
        self._step = step
        self._clock = clock
        self._peer = peer
        self._under_way: dict[bytes, tuple[int, int]] = {}
        self._entries = 0
        self.overdue = 0  # timelines whose fetch timed out

    def fetch(self, name: bytes, chosen: int, entries: int) -> Script[None]:
        """Request a timeline, once there is room in the window."""
        weight = min(entries, ENTRIES_AN_ANSWER)
        yield from self.drain(ENTRIES_UNDER_WAY - weight)
        self._step(lambda replica: replica.note_behind(self._clock(), self._peer, name, chosen))
        self._under_way[name] = (chosen, weight)
        self._entries += weight
        self._progress_at = self._clock()

    def drain(self, entries: int) -> Script[None]:
        """Wait until at most `entries` entries are in flight. Each fetch has its own time-out."""
        if self._entries > entries:
            yield from fetch_timelines(
                lambda: max(0, self._step(self._settle) - entries), self._clock, least_pause_s=POLL_S
            )

    def _settle(self, replica: Replica) -> int:
        """Remove the timelines that have arrived or timed out. Return the entries that are still in flight."""
        for name, (chosen, weight) in list(self._under_way.items()):
            has_come = _lacking(replica, name, chosen) <= 0
            if has_come:
                self._progress_at = self._clock()
            elif not self.overdue and self._clock() < self._progress_at + self._max_wait_s:
                replica.note_behind(self._clock(), self._peer, name, chosen)  # sends nothing while a fetch is under way
            if has_come or self._clock() >= replica.core.timelines.of(name).asked_until:
                self.overdue += not has_come
                del self._under_way[name]
                self._entries -= weight
        return self._entries
