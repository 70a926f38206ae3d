"""The loop shared by all batches of a client; `reads_and_writes.py` has the kinds of batch and their rules. *Pure*.

In each round, every pending request picks a node, requests for the same node are sent in one message (split
below the limits of a message), and all messages are sent in parallel. Requests without a final result go into the next
round, after a pause where an immediate retry would not help. Requests still pending at the deadline get an error, and
so do those that wait for a storage group that is down (`scripting/health/outages.py`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, Protocol, TypeVar, cast

from ... import errors
from ...base.support.formatting import seconds
from ...base.support.majority import is_majority
from ...errors import Rejected, TimeTierError, TooLarge, Unavailable, VersionConflict
from ...infra.scripting.effects import Call, CallFailed, Script, Sleep
from ...infra.scripting.health.outages import Outages, storage_group_name
from ...infra.scripting.health.suspicion import hint_s
from ...infra.scripting.view import View
from ...model.keys import MAX_BATCH_ITEMS, bucket_of, is_system, main_table, owner_text, split_timeline
from ...model.messages import MISPLACED, QUARANTINED, STALE, UNAVAILABLE, UNKNOWN, Failure, Message

MAX_MESSAGE_BYTES = 8 << 20  # a message with more than one request stays below this
MAX_MESSAGE_ITEMS = MAX_BATCH_ITEMS
_ROUNDS_PER_DOUBLING = 3  # number of replicas of a group; the time-out doubles after this many rounds
_SHARES = 4  # nodes among which a call's time is divided if they are silent: a cache node and the replicas
_MAX_DOUBLINGS = 6
WORK_TIMEOUT_FACTOR = 4  # times `attempt_timeout_s`: time-out for a node that answers pings

MAX_TIMEOUT_FACTOR = 12  # times the time-out: absolute limit of a batch, even if the store makes progress
_LAST_MOMENT_S = 0.05  # an attempt that ends with the call may have been too short to find the cause
_MOVE_PAUSE_S = 0.05  # longest pause while a bucket moves to another storage group, which takes little time
_MOVE_ROUNDS = 40  # after that many such pauses something else is wrong
ANSWER_SHARE = 0.9  # share of an attempt's time that the node gets, so that its response arrives before the time-out


class TimelineRequest(Protocol):
    """The part of a request that the loop needs."""

    @property
    def timeline(self) -> bytes:
        """Key of the request's timeline."""


class Response(NamedTuple):
    """What came of one message to a node. `indices`: of the requests in it."""

    node: str
    indices: Sequence[int]
    answer: Message | CallFailed


Q = TypeVar("Q", bound=TimelineRequest)
R = TypeVar("R")


class RequestBatch(ABC, Generic[Q, R]):
    """One batch of requests. Subclasses define which nodes a request may go to and how responses are handled.

    `timeout_s`: how long the batch continues without a sign of progress from the store; longer while pings are slow. It
    ends after `MAX_TIMEOUT_FACTOR` times that in any case. `slack_s`: additional time-out for each request of a
    message. `stays`: whether a node that answers pings gets its requests a second time before another node does, which
    would have to start from scratch. `unavailable`: the reason for that outcome, if the node gives none.
    """

    slack_s = 0.0
    stays = False
    is_probe = False
    has_timed_out = False
    unavailable = "no majority of the replicas responded in time, or the node is overloaded"

    def __init__(self, view: View, requests: Sequence[Q], timeout_s: float) -> None:
        self.view = view
        self.requests = requests
        self.timeout_s = timeout_s
        self.progress_at = now = view.now()  # last sign of progress, or the start
        self._began = now - max(0.0, view.settings.timeout_s - timeout_s)  # it may have waited before
        self.end = now + MAX_TIMEOUT_FACTOR * timeout_s
        self.results: list[R | TimeTierError | None] = [None] * len(requests)
        self.pending = list(range(len(requests)))
        self.max_requests = MAX_MESSAGE_ITEMS  # per message; reduced after a response was too large
        self.must_wait = False
        self._tried: dict[int, set[str]] = {}
        self._reasons: dict[int, tuple[str, str]] = {}  # the node that has failed a request last, and why
        self._causes: dict[int, str] = {}  # what a node said it waited for, which tells more than any later failure
        self._hints: dict[int, float] = {}  # retry hint of the last node, in seconds
        self._retry_at: dict[str, float] = {}  # when each node that gave a hint may be tried again
        self._busy_s = 0.0
        self._pauses = 0
        self._is_moving = False  # a node of this round has rejected a request as misplaced
        self._move_rounds = 0
        self._stayed: set[int] = set()  # requests sent to a node twice, since it answered pings
        self._refusers: dict[tuple[int, int], set[str]] = {}  # by request and outcome, the nodes that have given it
        self._unserved: set[int] = set()  # requests whose group has said that it does not serve their bucket
        self._late_rounds = 0  # rounds in which a node timed out, but answered pings
        self._silent_rounds = 0  # rounds in which a node did not respond at all

    def run(self, first: Sequence[Response] = ()) -> Script[list[R | TimeTierError]]:
        """Run the batch. `first`: the responses of a round in which all requests were already sent."""
        view, outages = self.view, self.outages
        while self.pending:
            if not first:  # a response counts however late it is: it may report a write that was applied
                if outages.down and not self.is_probe and not self._refuse_groups_that_are_down():
                    break
                left_s = self._left_s()
                if left_s <= 0 or view.closing:
                    self._give_up()
                    break
                plan = [(node, part) for node, indices in self.plan().items() for part in self.split(indices)]
                answers = yield [self._call(node, indices, left_s) for node, indices in plan]
            else:
                plan = [(response.node, list(response.indices)) for response in first]
                answers = [response.answer for response in first]
                first = ()
            self.must_wait, self._busy_s, self._is_moving = False, 0.0, False
            for (node, indices), answer in zip(plan, answers, strict=True):
                if not isinstance(answer, CallFailed) or any(self.results[index] is None for index in indices):
                    self._take(node, indices, answer)
            if outages.doubted:
                self._note_served_groups()
            if None not in self.results:
                self.pending = []
                break
            waited = len(self.pending)
            self.pending = [index for index in self.pending if self.results[index] is None]
            if view.has_several_groups and view.now() >= self._began + view.attempt_timeout_s():
                for group in sorted(set().union(*self._awaited_groups())):
                    view.doubt(group)
            at_work = any(isinstance(answer, CallFailed) and answer.alive for answer in answers)
            self._late_rounds += at_work
            self._silent_rounds += any(
                isinstance(answer, CallFailed) and answer.sent and not answer.alive for answer in answers
            )
            heard = any(isinstance(answer, CallFailed) and answer.heard for answer in answers)
            if at_work or heard or len(self.pending) < waited:
                self.progress_at = view.now()
            if self.pending and self.must_wait:
                pause_s = view.back_off_s(self._pauses)
                self._pauses += 1
                if self._is_moving and self._move_rounds < _MOVE_ROUNDS:
                    pause_s = min(pause_s, _MOVE_PAUSE_S)
                    self._move_rounds += 1
                yield from self._pause(pause_s + self._hinted_pause_s())
        return cast("list[R | TimeTierError]", self.results)

    def _pause(self, pause_s: float) -> Script[None]:
        """Wait for the next round, or until the end if too little time would be left for it."""
        left_s, shortest_s = self._left_s(), self.shortest_retry_s()
        yield Sleep(max(0.0, pause_s if pause_s + shortest_s <= left_s else left_s))
        # Responses to earlier attempts may have arrived meanwhile.
        self.pending = [index for index in self.pending if self.results[index] is None]
        if self.pending and 0 < self._left_s() < shortest_s:
            self._give_up()
            self.pending = []

    def _left_s(self) -> float:
        """Return how much longer the store may stay silent."""
        now = self.view.now()
        return min(self.progress_at + call_wait_s(self.view, now, self.timeout_s), self.end) - now

    # defined by the kinds of batch

    @property
    def outages(self) -> Outages:
        """The states of the storage groups for this kind of request."""
        return self.view.read_outages

    @abstractmethod
    def candidates(self, index: int) -> list[str]:
        """Return the nodes that can serve the request, first choice first."""

    def cost(self, index: int) -> tuple[int, int]:
        """Return the (items, bytes) that the request adds to its message or to the response."""
        return 1, len(self.requests[index].timeline)

    @abstractmethod
    def message(self, indices: list[int], timeout_ms: int) -> Message:
        """Create the message for these requests."""

    @abstractmethod
    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        """Process a response. Return False if it has the wrong type, or its columns don't match the requests."""

    def take_late(self, indices: list[int], answer: Message) -> bool:
        """Use the good results of a response that came after its time-out. Return whether it ends the batch."""
        return False

    def mark_unknown(self, indices: Sequence[int]) -> None:
        """Note that an attempt of these requests may have been applied, or may still be."""

    def shortest_retry_s(self) -> float:
        """Return how much time must be left after a pause for the pending requests to be sent again."""
        return 0.0

    def timeout_error(self, index: int, message: str, retry_after_s: float, **fields: str) -> TimeTierError:
        """Return the error of a request that timed out. `retry_after_s`: hint for the caller."""
        return Unavailable(message, retry_after_s=retry_after_s, **fields)

    def reject(self, index: int, error: TimeTierError) -> None:
        """Fail a request that can't succeed as it is."""
        self.results[index] = error

    def shrink(self, indices: list[int], error: TimeTierError) -> None:
        """Request less at once, since the response to these requests would exceed a frame."""
        if len(indices) > 1:
            self.max_requests = max(1, len(indices) // 2)
        else:
            self.reject(indices[0], error)

    # steps of the loop

    def pick(self, index: int) -> str:
        """Return the node for the request in this round."""
        tried = self._tried.get(index, ())
        node = self.view.choose(self.candidates(index), tried, self.requests[index].timeline)
        if node is None:  # the topology has changed, and all its nodes were tried
            self._tried.pop(index, None)
            node = self.candidates(index)[0]
        return node

    def plan(self) -> dict[str, list[int]]:
        """Return the pending requests by their node in this round."""
        by_node: dict[str, list[int]] = {}
        for index in self.pending:
            by_node.setdefault(self.pick(index), []).append(index)
        return by_node

    def split(self, indices: list[int]) -> list[list[int]]:
        if len(indices) == 1:
            return [indices]
        parts: list[list[int]] = []
        part: list[int] = []
        items = size_bytes = 0
        for index in indices:
            more_items, more_bytes = self.cost(index)
            items += more_items
            size_bytes += more_bytes
            full = items > MAX_MESSAGE_ITEMS or size_bytes > MAX_MESSAGE_BYTES or len(part) >= self.max_requests
            if full and part:
                parts.append(part)
                part, items, size_bytes = [], more_items, more_bytes
            part.append(index)
        parts.append(part)
        return parts

    def _call(self, node: str, indices: list[int], left_s: float) -> Call:
        view = self.view
        # If all of them are silent, the store may be slow: retrying faster would only add load.
        factor = 1 << min(self._silent_rounds // _ROUNDS_PER_DOUBLING, _MAX_DOUBLINGS)
        usual_s = (view.longest_silence_s if self._silent_rounds else view.silence_s)(node, stays=self.stays)
        silence_s = min(usual_s * factor, share_s(view, left_s, self._silent_rounds))
        # A node that works on a request has much longer, and twice as long each time.
        work_s = WORK_TIMEOUT_FACTOR * view.attempt_timeout_s() * (1 << min(self._late_rounds, _MAX_DOUBLINGS))
        work_s += self.slack_s * len(indices)
        attempt_s, node_ms = attempt_times(work_s, self.end - view.now(), stays=self.stays)
        late = partial(self.take_late, indices) if self.stays else None
        return Call(node, self.message(indices, node_ms), attempt_s, view.settings.quiet_s, silence_s, late)

    def _take(self, node: str, indices: list[int], answer: Any) -> None:
        if isinstance(answer, CallFailed):
            if answer.alive and self.stays and not self._stayed.issuperset(indices):
                self._retry_same_node(node, indices, answer.reason)
                return
            if answer.sent:
                self.view.suspect(node)
                self.mark_unknown(indices)
            else:
                self.view.unreachable(node)
            self.retry(node, indices, answer.reason)
        elif isinstance(answer, Failure):
            self._take_failure(node, indices, answer)
        elif self.take_response(node, indices, answer):
            self.view.trust(node)
        else:
            self.view.suspect(node)
            self.mark_unknown(indices)
            self.retry(node, indices, f"it sent an unexpected response ({type(answer).__name__})")

    def _retry_same_node(self, node: str, indices: Sequence[int], reason: str) -> None:
        """Send the requests to the same node once more, since it seems to work on them."""
        self._stayed.update(indices)
        self.mark_unknown(indices)
        for index in indices:
            self._reasons[index] = node, f"{reason}, but it answers pings"

    def _take_failure(self, node: str, indices: list[int], answer: Failure) -> None:
        kind = getattr(errors, answer.kind, None)
        if kind is TooLarge:
            self.shrink(indices, TooLarge(answer.message, **answer.fields))
        elif isinstance(kind, type) and issubclass(kind, Rejected):
            for index in indices:
                self.reject(index, kind(answer.message, **answer.fields))
        else:
            if kind is not Unavailable or answer.fields.get("internal"):
                self.mark_unknown(indices)
            wait_s = hint_s(answer)
            if wait_s:
                self._take_hint(node, indices, answer, wait_s)
            else:
                self.view.suspect(node)
                self.retry(node, indices, answer.message)

    def _take_hint(self, node: str, indices: Sequence[int], answer: Failure, hint_s: float) -> None:
        """Apply a node's retry hint: the node is not tried before then, and others come first.

        An overloaded node causes a pause in any case: if all rejected requests went to the other nodes at once,
        they would be overloaded next.
        """
        self.view.rest(node, hint_s)
        self._retry_at[node] = self.view.now() + hint_s
        busy = bool(answer.fields.get("busy"))
        if busy:
            self._busy_s = max(self._busy_s, hint_s)
        self.retry(node, indices, f"{answer.message}; it asked for a retry in {seconds(hint_s)}", wait=busy)
        for index in indices:
            self._hints[index] = hint_s

    def _hinted_pause_s(self) -> float:
        """Return the minimum pause: until the first node may be tried again, if all of them gave a hint."""
        candidates = self.candidates(self.pending[0])
        earliest = min(self._retry_at.get(node, 0.0) for node in candidates)
        return max(self._busy_s, earliest - self.view.now(), 0.0)

    def retry(self, node: str, indices: Sequence[int], reason: str, *, wait: bool = False) -> None:
        """Send the requests to another node in the next round; pause before it if all of them were tried."""
        self.must_wait = self.must_wait or wait
        for index in indices:
            tried = self._tried.setdefault(index, set())
            tried.add(node)
            self._reasons[index] = node, reason
            self._hints.pop(index, None)
            if tried.issuperset(self.candidates(index)):
                tried.clear()
                self.must_wait = True

    def retry_outcome(self, node: str, index: int, outcome: int, cause: str = "") -> None:
        """Retry a single request after this outcome. `cause`: why it is UNAVAILABLE, if that is known."""
        if outcome == QUARANTINED:
            self._take_quarantine(node, index)
            return
        if outcome == MISPLACED:
            self.view.on_stale()
            self._is_moving = True
            if self._is_of_group(node, index, outcome):
                self._unserved.add(index)
            reason = f"it does not own that bucket; the client's topology has epoch {self.view.routing.topology.epoch}"
        elif outcome == UNAVAILABLE and cause:
            reason = cause
            if index not in self._causes or self._left_s() > _LAST_MOMENT_S:
                self._causes[index] = cause
        elif outcome == UNAVAILABLE:
            reason = self.unavailable
        elif outcome == UNKNOWN:
            reason = "no majority of the replicas confirmed it in time"
        elif outcome == STALE:
            reason = "the timeline changes faster than its writes arrive"
        else:
            reason = f"outcome {outcome}"
        self.retry(node, [index], reason, wait=True)

    def _is_of_group(self, node: str, index: int, outcome: int) -> bool:
        """Count a node's outcome. Return whether it holds for the whole storage group, and not just for one replica."""
        nodes = self._refusers.setdefault((index, outcome), set())
        nodes.add(node)
        # A node that serves a read has asked the replicas itself.
        return not self.stays or is_majority(len(nodes), len(self.candidates(index)))

    def _take_quarantine(self, node: str, index: int) -> None:
        """Go to the next replica, or fail at once if no majority is left: the other requests wait for this one."""
        if not self._is_of_group(node, index, QUARANTINED):
            self.retry(node, [index], "it has the timeline in quarantine")
            return
        what = describe_timeline(self.requests[index].timeline)
        why = "is in quarantine after an error, or its rows are damaged: see `timetier status`"
        self.results[index] = self.timeout_error(index, f"{what} {why}", self.view.settings.back_off_max_s)

    def _groups_of(self, indices: Sequence[int]) -> list[int]:
        return self.view.routing.storage_groups([self.requests[index].timeline for index in indices])

    def _awaited_groups(self) -> list[list[int]]:
        """Return for each pending request its storage group; if that refuses it, also those of its handover."""
        routing, awaited = self.view.routing, []
        for index, group in zip(self.pending, self._groups_of(self.pending), strict=True):
            needed = routing.handovers.get(bucket_of(self.requests[index].timeline), ())
            awaited.append([group, *needed] if index in self._unserved else [group])
        return awaited

    def _obstacles(self) -> dict[int, int]:
        """Return the pending requests that wait for a group that is down, each with that group."""
        pairs = zip(self.pending, self._awaited_groups(), strict=True)
        down = self.outages.down
        return {index: group for index, groups in pairs for group in reversed(groups) if group in down}

    def _note_served_groups(self) -> None:
        served = [index for index in self.pending if not isinstance(self.results[index], TimeTierError | None)]
        for group in self.outages.doubted.keys() & self._groups_of(served):
            self.view.on_loop(partial(self.outages.answered, group))

    def _refuse_groups_that_are_down(self) -> bool:
        """Fail the pending requests that wait for these groups. Return whether others are left."""
        obstacles = self._obstacles()
        refusals = {group: self.view.refusal(group) for group in set(obstacles.values())}
        for index, group in obstacles.items():
            message = f"{describe_timeline(self.requests[index].timeline)}: {refusals[group].message}"
            self.results[index] = self.timeout_error(index, message, **refusals[group].fields)
        self.pending = [index for index in self.pending if self.results[index] is None]
        return bool(self.pending)

    def _give_up(self) -> None:
        self.has_timed_out = True
        remark = self.view.remark_on_silence() if self.pending and not self.view.closing else ""
        # Less than half is left only for a call that has waited in a queue, or that is not meant to wait.
        if self.view.has_several_groups and self.timeout_s >= self.view.settings.timeout_s / 2:
            for group in sorted(set().union(*self._awaited_groups())):
                self.view.timed_out(group)
        obstacles = self._obstacles()
        for index in self.pending:
            what = describe_timeline(self.requests[index].timeline)
            last = ": ".join(self._reasons[index]) if index in self._reasons else "no answer yet"
            detail = self._causes.get(index) or f"last: {last}"
            why = "the store was closed" if self.view.closing else f"no answer within {seconds(self.timeout_s)}"
            hint_s = self._hints.get(index, self.view.settings.back_off_max_s)
            down = {"group": storage_group_name(obstacles[index])} if index in obstacles else {}
            why += f" from {down['group']}" if down else ""
            self.results[index] = self.timeout_error(index, f"{what}: {why} ({detail}){remark}", hint_s, **down)


def call_wait_s(view: View, now: float, timeout_s: float) -> float:
    """Return how long the store may be silent: long enough for each node to take twice its slowest recent time."""
    return 2 * view.adaptive_timeout.max_wait_s(now, timeout_s / 2, MAX_TIMEOUT_FACTOR * timeout_s / 2)


def share_s(view: View, left_s: float, silent: int) -> float:
    """Return how much of a call's remaining time one node may be silent, after `silent` others have been."""
    return min(left_s, max(view.settings.quiet_s, left_s / max(1, _SHARES - silent)))


def attempt_times(work_s: float, most_s: float, *, stays: bool) -> tuple[float, int]:
    """Return the seconds that an attempt may take, and the milliseconds to tell the node. `stays`: see `RequestBatch`.

    A node keeps a write only a little longer than its caller waits: a write whose outcome is unknown should be applied
    soon or never.
    """
    attempt_s = min(work_s, most_s)
    node_s = min(2 * attempt_s, most_s) if stays else attempt_s
    return attempt_s, max(1, int(node_s * 1_000 * ANSWER_SHARE))


def describe_timeline(timeline: bytes) -> str:
    """Describe a timeline key for error messages."""
    bucket, table, owner = split_timeline(timeline)
    if is_system(timeline):
        return f"system timeline of bucket {bucket}"
    return f"timeline of owner {owner_text(owner)} in table {main_table(table).decode()!r}"


def version_conflict(timeline: bytes, version: int, if_version: int) -> VersionConflict:
    """Return the error for a timeline that has `version`."""
    text = conflict_text(describe_timeline(timeline), version, if_version, f"if_version={if_version}")
    return VersionConflict(text, version=version)


def conflict_text(subject: str, version: int, if_version: int, condition: str) -> str:
    """Return the message of a conflict. `subject`: the timeline in words. `condition`: as the caller has put it."""
    text = f"{subject} has version {version}, not {condition}"
    if if_version == 0:
        text += (
            ", which means never written: a delete is a write, too. If the timeline is empty now, pass the version of "
            "its empty page"
        )
    return text
