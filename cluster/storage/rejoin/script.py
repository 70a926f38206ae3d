"""The rejoin of a replica that has lost its data, as a script: fence, copy, verify (see `paxos/learning.py`).

It runs while the group reads and writes, as fast as its peers allow, and resumes where it stopped after a restart.
Requests without a response are retried: the rejoin waits, and reports the reason in `progress`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from itertools import cycle
from typing import Protocol, TypeVar, cast

from ...keys import bucket_of, system_timeline
from ...messages import (
    NO_LIFE,
    AcceptedList,
    ApplyRebalancing,
    Arrived,
    AskAccepted,
    AskArrived,
    AskDigests,
    AskLives,
    Digests,
    Failure,
    Lives,
    Message,
    Pong,
    Settle,
    pack_i64,
    unpack_i64,
)
from ...placement.rebalancing import Rebalancing
from ...replica.paxos.learning import DONE, CopyPosition
from ...replica.queries.digests import DIGEST_BYTES
from ...replica.queries.slices import Slices
from ...replica.replica import Replica
from ...scripting.effects import Call, CallFailed, Script, Sleep
from ...status.storage import RejoinStatus
from ...support.key_ranges import covers
from ...timelines.digest_parts import comparable

T = TypeVar("T")

CALL_S = 10.0
ASK_S = 2.0
RETRY_S = 0.5
POLL_S = 0.02
FETCH_S = 0.001  # replaces POLL_S while entries arrive
TURN_BYTES = 64 << 10  # fetched between two pauses
BUSY_PAUSE_S = 0.01  # between two lists; else each round trip of a write would wait for one
STUCK_S = 5.0
SETTLE_ROUNDS = 100
VERIFY_ATTEMPTS = 10  # failed requests to a peer, after which the comparison begins anew with another
_BEHIND_ALL = b"\xff"  # a cursor after which there is no timeline


class TimeLeft:
    """Estimates the `seconds` that some work will still take, by its speed since the first `note`; None before."""

    def __init__(self) -> None:
        self.seconds: int | None = None
        self._first: tuple[float, float] | None = None

    def note(self, done: float, now: float, later_s: float = 0.0) -> None:
        """Record the share that is done. `later_s`: the time of what follows."""
        before, began = self._first = self._first or (done, now)
        if done > before:
            self.seconds = round((1 - done) * (now - began) / (done - before) + later_s)


@dataclass(slots=True)
class RejoinProgress:
    """Progress of a rejoin; `RejoinStatus` describes the fields."""

    phase: str = "asking"
    peer: int = -1
    timelines: int = 0
    bytes: int = 0
    buckets_done: int = 0
    buckets: int = 0
    verified: int = 0
    mended: int = 0
    reason: str = ""
    files_bytes: int = 0
    percent: int = 0
    time_left: TimeLeft = field(default_factory=TimeLeft)

    def begin(self, phase: str, peer: int = -1) -> None:
        """Begin a phase."""
        self.phase, self.peer, self.buckets_done, self.percent, self.time_left = phase, peer, 0, 0, TimeLeft()

    def note(self, done: float, now: float, later_s: float = 0.0) -> None:
        """Record the share of the phase that is done; see `TimeLeft`."""
        self.percent = int(100 * done)
        self.time_left.note(done, now, later_s)

    def status(self) -> RejoinStatus:
        fields = asdict(self)
        fields["remaining_s"] = fields.pop("time_left").seconds
        return cast(RejoinStatus, fields)


class ReplicaStep(Protocol):
    """Runs work on the replica, as one step of its node. Raises when that life has ended."""

    def __call__(self, work: Callable[[Replica], T]) -> T: ...


def ask_lives(nodes: dict[int, str], progress: RejoinProgress) -> Script[list[Lives]]:
    """Wait until all peers vote. Return their lives, and the lives that they have recorded.

    Only all of them together know what the votes of a lost replica have helped to decide.
    """
    while True:
        answers, missing = yield from _ask_once(nodes)
        if not missing:
            progress.reason = ""
            return answers
        progress.reason = f"waiting for all peers to vote, because only together do they have all data: {missing}"
        yield Sleep(RETRY_S)


def find_missing(nodes: dict[int, str]) -> Script[str]:
    """Return which peer does not vote at this moment; "" if all do."""
    _, missing = yield from _ask_once(nodes)
    return missing


def _ask_once(nodes: dict[int, str]) -> Script[tuple[list[Lives], str]]:
    """Return the peers' responses about their lives, and which peer does not vote."""
    answers = yield [Call(node, AskLives(), ASK_S) for node in nodes.values()]
    missing = ""
    noted = [life for answer in answers if isinstance(answer, Lives) for life in answer.noted]
    for (peer, node), answer in zip(nodes.items(), answers, strict=True):
        if not isinstance(answer, Lives) or not answer.votes:
            missing = f"{node}: {answer.reason}" if isinstance(answer, CallFailed) else node
        elif answer.life < max([life for life in noted if life[0] == peer], default=NO_LIFE):
            missing = f"{node}: an outdated process of this node responded"
    return list(answers), missing


class Rejoin:
    """One rejoin. `nodes`: peers by replica number. `bytes_per_s`: maximum rate of copying, 0 for none.

    `is_busy`: the peers have clients, and there is little to fetch between two of their lists.
    """

    def __init__(
        self,
        step: ReplicaStep,
        clock: Callable[[], float],
        nodes: dict[int, str],
        bytes_per_s: float,
        progress: RejoinProgress,
        *,
        is_busy: bool = False,
    ) -> None:
        self._pause_s = BUSY_PAUSE_S if is_busy else 0.0
        self._step = step
        self._clock = clock
        self._nodes = nodes
        self._bytes_per_s = bytes_per_s
        self._patience_s = CALL_S
        self.progress = progress

    def script(self) -> Script[None]:
        """Run until the replica has all data, verified; `copy_check.py` verifies a copy of files later.

        The node then has to make the data durable, and let the replica vote.
        """
        self.progress.buckets = self._step(lambda replica: len(replica.owned))
        yield from self.fence()
        for peer in self._nodes:
            yield from self._copy(peer)
        if self._step(lambda replica: replica.learning.copy) is None:
            yield from self.verify()

    # ---- fence

    def fence(self) -> Script[None]:
        """Wait until every peer has recorded this life durably, and so rejects messages of earlier ones."""
        self.progress.begin("fencing")
        while missing := set(self._nodes) - self._step(lambda replica: set(replica.confirmed)):
            names = ", ".join(self._nodes[peer] for peer in sorted(missing))
            self.progress.reason = f"waiting until {names} reject messages of its earlier incarnations"
            yield Sleep(POLL_S)
        self.progress.reason = ""

    def agree(self, apply: Callable[[Rebalancing], None]) -> Script[bool]:
        """Make sure that all replicas know the same state of the rebalancing before anything is copied.

        So what the lost votes have helped to decide is in buckets that a peer lists, and is copied from there. Only
        peers that have fenced this replica's earlier lives may be asked. `apply`: applies a state here.

        Return False if the replica began with a peer's files, and these are of another state.
        """
        copy = self._step(lambda replica: replica.learning.copy)
        while not self._step(lambda replica: replica.learning.has_begun):
            for lives in (yield from ask_lives(self._nodes, self.progress)):
                if lives.growth is not None:
                    apply(lives.growth)
            rebalancing = self._step(lambda replica: replica.handover.growth)
            if copy is not None and copy.placed != (0 if rebalancing is None else rebalancing.version):
                return False
            answers = []
            if rebalancing is not None:
                for peer in self._nodes:
                    answers.append((yield from self._ask(peer, ApplyRebalancing(rebalancing))))
            if not all(isinstance(answer, Pong) for answer in answers) or not (yield from self._has_donor(rebalancing)):
                yield Sleep(RETRY_S)
                continue
            self._step(lambda replica, known=rebalancing: replica.handover.growth != known or replica.learning.begin())  # type: ignore[misc]
        return True

    def _has_donor(self, rebalancing: Rebalancing | None) -> Script[bool]:
        """Return whether a peer has copied all buckets that have moved here, which would else be served empty."""
        if rebalancing is None or rebalancing.done:
            return True
        for peer in self._nodes:
            if isinstance(answer := (yield from self._ask(peer, AskArrived())), Arrived) and not answer.missing:
                return True
        self.progress.reason = "waiting until a peer has copied the buckets that have moved to this group"
        return False

    # ---- copy

    def _copy(self, peer: int) -> Script[None]:
        life = self._step(lambda replica: replica.core.life)
        position = self._step(lambda replica: replica.learning.position(peer))
        self.progress.begin("copying", peer)
        while position.bucket != DONE:
            self._note_bucket(position.bucket)
            answer = yield from self._ask(peer, AskAccepted(life, position.bucket, position.cursor, knows_losses=True))
            if not isinstance(answer, AcceptedList) or not self._is_of_its_life(peer, answer):
                yield Sleep(RETRY_S)
                continue
            before = self._received()
            self._step(lambda replica, answer=answer: replica.learning.take(answer))  # type: ignore[misc]
            if not (yield from self._advance(peer)):
                continue
            position = CopyPosition(answer.next_bucket, answer.next_cursor)
            self._step(lambda replica, to=position: replica.learning.note_position(peer, to))  # type: ignore[misc]
            self.progress.timelines += len(answer.timelines)
            copied = self._received() - before
            self.progress.bytes += copied
            yield Sleep(max(self._pause_s, copied / self._bytes_per_s if self._bytes_per_s else 0.0))
        self.progress.buckets_done = self.progress.buckets

    def _advance(self, peer: int) -> Script[bool]:
        """Fetch the entries that were noted as missing. Return False if no more arrive.

        A peer that restarts may have forgotten that its last entry was chosen; then its state has to be requested
        again.
        """
        left, moved_at = (-1, -1), self._clock()
        yielded_at = self._received()
        while now_left := self._step(lambda replica: replica.learning.advance(peer, self._clock())):
            received = self._received()
            if (now_left, received) != left:
                left, moved_at = (now_left, received), self._clock()
            elif self._clock() >= moved_at + STUCK_S:
                return False
            yield Sleep(min(max(FETCH_S, self._clock() - moved_at), POLL_S))
            if received >= yielded_at + TURN_BYTES:
                # A peer answers fetches at once, but this query only after the pause that is due for them.
                yielded_at = received
                life = self._step(lambda replica: replica.core.life)
                yield from self._ask(peer, AskAccepted(life, 0, _BEHIND_ALL, knows_losses=True))
        return True

    def _is_of_its_life(self, peer: int, answer: AcceptedList | Digests) -> bool:
        """Return whether the response is from the peer's fenced life, and not from an old process of the peer."""
        known = self._step(lambda replica: replica.core.lives.get(peer))
        if answer.life != known:
            self.progress.reason = f"{self._nodes[peer]}: responded as incarnation {answer.life}, expected {known}"
        return answer.life == known

    def _received(self) -> int:
        return self._step(lambda replica: replica.core.counters.totals.get("catch_up_bytes", 0))

    # ---- verify

    def verify(self) -> Script[None]:
        """Run until all timelines have been found equal to those of one peer.

        Votes are safe because of the copy from all peers; this checks the copy. A second comparison would prove no
        more, since the learner follows the last peer wherever two differ. And waiting for a peer that has failed since
        the copy would leave the group without a majority. The peer that most data came from is tried last.
        """
        for peer in cycle(reversed(self._nodes)):
            if (yield from self._verify(peer)):
                return

    def _verify(self, peer: int) -> Script[bool]:
        """Compare all timelines with a peer and repair differences. Return False if the peer stops responding."""
        self.progress.begin("verifying", peer)
        query = AskDigests(0, b"")
        failures = 0
        while query.bucket != DONE:
            self._note_bucket(query.bucket)
            answer = yield from self._ask(peer, query)
            if not isinstance(answer, Digests) or not self._is_of_its_life(peer, answer):
                failures += 1
                if failures >= VERIFY_ATTEMPTS:
                    return False
                yield Sleep(RETRY_S)
                continue
            failures = 0
            self.progress.verified += len(answer.timelines)
            query = AskDigests(answer.next_bucket, answer.next_cursor)
            asked_before = False
            rounds = 0
            reported = dict.fromkeys(answer.timelines, 0)
            while again := (yield from self._compare(peer, answer)):
                yield Sleep(POLL_S)
                # Request digests as of the version that this replica has reached: the current version of a timeline
                # that is written constantly is always ahead. Every other time, request them as of the current version,
                # in case the other one is gone. The peer then keeps the next ones (`held_versions.py`).
                asked_before = not asked_before
                versions = zip(answer.timelines, unpack_i64(answer.versions), strict=True)
                reported |= {key: version for key, version in versions if version >= 0}
                rounds += 1
                if not rounds % SETTLE_ROUNDS:
                    # After a restart, the peer may not know that its last entry was chosen, although this replica does.
                    entries = pack_i64([reported[key] + 1 for key in again])
                    yield from self._ask(peer, Settle(again, entries, int(1000 * ASK_S)))
                at = (yield from self._versions_to_compare(again, reported)) if asked_before else [-1] * len(again)
                found = yield from self._ask(peer, AskDigests(0, b"", again, pack_i64(at)))
                if isinstance(found, Digests) and self._is_of_its_life(peer, found):
                    answer = found
                else:
                    failures += 1
                    if failures >= VERIFY_ATTEMPTS:
                        return False
                    yield Sleep(RETRY_S)
        self.progress.buckets_done = self.progress.buckets
        return True

    def _versions_to_compare(self, keys: list[bytes], reported: dict[bytes, int]) -> Script[list[int]]:
        """Wait a while for fetches; return the versions reached, but none below what the peer has `reported`."""

        def is_fetching(replica: Replica) -> bool:
            return any(replica.core.read_only(key).asked_until > self._clock() for key in keys)

        def is_transferring(replica: Replica) -> bool:
            return any(replica.core.read_only(key).incoming is not None for key in keys)

        deadline = self._clock() + STUCK_S
        while self._step(is_fetching) and (self._clock() < deadline or self._step(is_transferring)):
            yield Sleep(POLL_S)
        return self._step(lambda replica: [max(replica.core.read_only(key).chosen, reported[key]) for key in keys])

    def _compare(self, peer: int, answer: Digests) -> Script[list[bytes]]:
        """Return the timelines that are not proven equal yet.

        Entries that are missing here are fetched, and timelines that differ are copied again.
        """
        versions, systems = unpack_i64(answer.versions), unpack_i64(answer.systems)
        left = []
        for index, key in enumerate(answer.timelines):
            theirs = answer.digests[DIGEST_BYTES * index : DIGEST_BYTES * (index + 1)]
            if not (yield from self._is_equal(peer, key, versions[index], systems[index], theirs)):
                left.append(key)
        return left

    def _is_equal(self, peer: int, key: bytes, version: int, system_version: int, theirs: bytes) -> Script[bool]:
        def compare(replica: Replica) -> Slices[bool]:
            if bucket_of(key) not in replica.owned_set:
                return True  # it moves between groups
            if system_version < 0 or covers(replica.learning.lost.items, key):
                return True  # a peer has lost it in a damaged block
            now = self._clock()
            behind = replica.note_behind(now, peer, key, version)
            behind |= replica.note_behind(now, peer, system_timeline(bucket_of(key)), system_version)
            system = replica.core.timeline(system_timeline(bucket_of(key)))
            if version < 0 or behind or system.chosen != system_version:
                return False
            mine = yield from replica.digests.in_slices(key, version, system_version)
            if mine is None or bucket_of(key) not in replica.owned_set:
                return False
            is_equal = len(set(comparable([mine, theirs]))) == 1
            timeline, now = replica.core.timeline(key), self._clock()
            if not is_equal and now >= timeline.asked_until:
                replica.catch_up.mend(timeline, peer, now)
                self.progress.mended += 1
            return is_equal

        slices: Slices[bool] | None = None

        def next_slice(replica: Replica) -> bool | None:
            nonlocal slices
            slices = slices or compare(replica)
            try:
                return next(slices)
            except StopIteration as stop:
                return bool(stop.value)

        while (is_equal := self._step(next_slice)) is None:
            yield Sleep(0)
        return is_equal

    # ---- asking

    def _ask(self, peer: int, message: Message) -> Script[Message | None]:
        call = Call(self._nodes[peer], message, CALL_S)
        if isinstance(message, AskAccepted | AskDigests):
            call = Call(self._nodes[peer], message, self._patience_s, CALL_S / 2, CALL_S / 2)
        (answer,) = yield [call]
        if isinstance(answer, CallFailed):
            if answer.alive:  # a busy peer still works on it, and a digest takes as long as reading its timeline
                self._patience_s *= 2
            self.progress.reason = f"{answer.node}: {answer.reason}"
            return None
        if isinstance(answer, Failure):
            self.progress.reason = f"{self._nodes[peer]}: {answer.message}"
            return None
        self.progress.reason = ""
        found: Message = answer
        return found

    def _note_bucket(self, bucket: int) -> None:
        owned = self._step(lambda replica: replica.owned)
        self.progress.buckets_done = bisect_left(owned, bucket)
        self.progress.note(self.progress.buckets_done / max(1, len(owned)), self._clock())
