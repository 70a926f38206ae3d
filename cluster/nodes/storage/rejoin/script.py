"""The rejoin of a replica that has lost its data, as a script: fence, then copy (see `paxos/learning.py`).

It runs while the group reads and writes, as fast as its peers allow, and resumes where it stopped after a restart.
Requests without a response are retried: the rejoin waits, and reports the reason in `progress`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from typing import TypeVar, cast

from ....base.status.storage import RejoinStatus
from ....errors import Unavailable
from ....infra.scripting.effects import Script, Sleep
from ....infra.scripting.replicas import Query, Timeouts
from ....model.messages import (
    NO_BOOT_ID,
    AcceptedList,
    ApplyRebalancing,
    Arrived,
    AskAccepted,
    AskArrived,
    AskBootIds,
    BootIds,
    Message,
    Pong,
)
from ....model.placement.rebalancing import Rebalancing
from ...replica.paxos.learning import DONE, CopyPosition
from ...replica.replica import Replica
from ...replica.state.copy_record import CopyRecord
from ..copying import ASK_S, CALL_S, POLL_S, RETRY_S, STUCK_S, GrowingTimeout, ReplicaStep, TimeLeft, fetch_timelines

M = TypeVar("M", bound=Message)

TURN_BYTES = 64 << 10  # fetched between two pauses
BUSY_PAUSE_S = 0.01  # between two lists; else each round trip of a write would wait for one
_TIMEOUTS = Timeouts(CALL_S)
_BEHIND_ALL = b"\xff"  # a cursor after which there is no timeline


@dataclass(slots=True)
class RejoinProgress:
    """Progress of a rejoin; `RejoinStatus` describes the fields."""

    phase: str = "asking"
    peer: int = -1
    timelines: int = 0
    bytes: int = 0
    buckets_done: int = 0
    buckets: int = 0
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
        return cast(RejoinStatus, fields | {"verified": 0, "mended": 0})


def ask_boot_ids(nodes: dict[int, str], progress: RejoinProgress) -> Script[list[BootIds]]:
    """Wait until all peers vote. Return their boots, and the boots that they have recorded.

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


def _ask_once(nodes: dict[int, str]) -> Script[tuple[list[BootIds], str]]:
    """Return the peers' responses about their boots, and which peer does not vote."""
    answers, reasons = yield from Query(AskBootIds(), BootIds, Timeouts(ASK_S)).ask_all(nodes.values())
    missing = ""
    noted = [boot_id for answer in answers.values() for boot_id in answer.noted]
    for peer, node in nodes.items():
        if node in reasons:
            missing = f"{node}: {reasons[node]}"
        elif not answers[node].votes:
            missing = node
        elif answers[node].boot_id < max([boot_id for boot_id in noted if boot_id[0] == peer], default=NO_BOOT_ID):
            missing = f"{node}: an outdated process of this node responded"
    return list(answers.values()), missing


class Rejoin:
    """One rejoin. `nodes`: peers by replica number. `pause_after_s`: the pause that is due after copying some bytes.

    `is_busy`: the peers have clients, and there is little to fetch between two of their lists.
    """

    def __init__(
        self,
        step: ReplicaStep,
        clock: Callable[[], float],
        nodes: dict[int, str],
        pause_after_s: Callable[[int], float],
        progress: RejoinProgress,
        *,
        is_busy: bool = False,
    ) -> None:
        self._pause_s = BUSY_PAUSE_S if is_busy else 0.0
        self._step = step
        self._clock = clock
        self._nodes = nodes
        self._pause_after_s = pause_after_s
        self._timeout = GrowingTimeout()
        self.progress = progress

    def script(self) -> Script[None]:
        """Run until the replica has all data. Its votes are safe from then on; `copy_check.py` compares later.

        The node then has to make the data durable, and let the replica vote.
        """
        self.progress.buckets = self._step(lambda replica: len(replica.owned))
        yield from self.fence()
        for peer in self._nodes:
            yield from self._copy(peer)
        self._step(self._record_copy)

    def _record_copy(self, replica: Replica) -> None:
        """Record that the data is an unchecked copy. Without files, the first peer has given nearly all of it."""
        if replica.learning.copy is None:
            donor = next(iter(self._nodes))
            replica.learning.copy = CopyRecord(donor, replica.core.incarnations()[donor], replica.handover.version)
            replica.learning.copy.save(replica.core.engine)

    # ---- fence

    def fence(self) -> Script[None]:
        """Wait until every peer has recorded this boot durably, and so rejects messages of earlier ones."""
        self.progress.begin("fencing")
        while missing := set(self._nodes) - self._step(lambda replica: set(replica.confirmed)):
            names = ", ".join(self._nodes[peer] for peer in sorted(missing))
            self.progress.reason = f"waiting until {names} reject messages of its earlier incarnations"
            yield Sleep(POLL_S)
        self.progress.reason = ""

    def agree(self, apply: Callable[[Rebalancing], None]) -> Script[bool]:
        """Make sure that all replicas know the same state of the rebalancing before anything is copied.

        So what the lost votes have helped to decide is in buckets that a peer lists, and is copied from there. Only
        peers that have fenced this replica's earlier boots may be asked. `apply`: applies a state here.

        Return False if the replica began with a peer's files, and these are of another state.
        """
        copy = self._step(lambda replica: replica.learning.copy)
        while not self._step(lambda replica: replica.learning.has_begun):
            for boots in (yield from ask_boot_ids(self._nodes, self.progress)):
                if boots.rebalancing is not None:
                    apply(boots.rebalancing)
            rebalancing = self._step(lambda replica: replica.handover.rebalancing)
            if copy is not None and copy.placed != (0 if rebalancing is None else rebalancing.version):
                return False
            answers = []
            if rebalancing is not None:
                for peer in self._nodes:
                    answers.append((yield from self._try(peer, Query(ApplyRebalancing(rebalancing), Pong, _TIMEOUTS))))
            if None in answers or not (yield from self._has_donor(rebalancing)):
                yield Sleep(RETRY_S)
                continue
            self._step(lambda one, known=rebalancing: one.handover.rebalancing != known or one.learning.begin())  # type: ignore[misc]
        return True

    def _has_donor(self, rebalancing: Rebalancing | None) -> Script[bool]:
        """Return whether a peer has copied all buckets that have moved here, which would else be served empty."""
        if rebalancing is None or rebalancing.done:
            return True
        for peer in self._nodes:
            answer = yield from self._try(peer, Query(AskArrived(), Arrived, _TIMEOUTS))
            if answer is not None and not answer.missing:
                return True
        self.progress.reason = "waiting until a peer has copied the buckets that have moved to this group"
        return False

    # ---- copy

    def _copy(self, peer: int) -> Script[None]:
        position = self._step(lambda replica: replica.learning.position(peer))
        self.progress.begin("copying", peer)
        while position.bucket != DONE:
            self._note_bucket(position.bucket)
            answer = yield from self._list(peer, position.bucket, position.cursor)
            if answer is None or not self._is_of_its_boot(peer, answer):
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
            yield Sleep(max(self._pause_s, self._pause_after_s(copied)))
        self.progress.buckets_done = self.progress.buckets

    def _advance(self, peer: int) -> Script[bool]:
        """Fetch the entries that were noted as missing. Return False if no more arrive.

        A peer that restarts may have forgotten that its last entry was chosen; then its state has to be requested
        again.
        """
        paced_at = self._received()

        def advance() -> int:
            return self._step(lambda replica: replica.learning.advance(peer, self._clock()))

        def pace() -> Script[None]:
            """A peer answers fetches at once, but a list only after the pause that is due for them."""
            nonlocal paced_at
            if (received := self._received()) >= paced_at + TURN_BYTES:
                paced_at = received
                yield from self._list(peer, 0, _BEHIND_ALL)

        return fetch_timelines(advance, self._clock, work_done=self._received, stuck_s=STUCK_S, after_pause=pace)

    def _is_of_its_boot(self, peer: int, answer: AcceptedList) -> bool:
        """Return whether the response is from the peer's fenced boot, and not from an old process of the peer."""
        known = self._step(lambda replica: replica.core.boot_ids.get(peer))
        if answer.boot_id != known:
            self.progress.reason = f"{self._nodes[peer]}: responded as incarnation {answer.boot_id}, expected {known}"
        return answer.boot_id == known

    def _received(self) -> int:
        return self._step(lambda replica: replica.core.counters.totals.get("catch_up_bytes", 0))

    def _list(self, peer: int, bucket: int, cursor: bytes) -> Script[AcceptedList | None]:
        message = AskAccepted(self._step(lambda replica: replica.core.boot_id), bucket, cursor, knows_losses=True)
        return self._try(peer, Query(message, AcceptedList, self._timeout.timeouts(), on_slow=self._timeout.double))

    def _try(self, peer: int, query: Query[M]) -> Script[M | None]:
        """Return a peer's answer; None if there is none, with the reason in `progress`."""
        try:
            answer = yield from query.ask(self._nodes[peer])
        except Unavailable as error:
            self.progress.reason = error.message
            return None
        self.progress.reason = ""
        return answer

    def _note_bucket(self, bucket: int) -> None:
        owned = self._step(lambda replica: replica.owned)
        self.progress.buckets_done = bisect_left(owned, bucket)
        self.progress.note(self.progress.buckets_done / max(1, len(owned)), self._clock())
