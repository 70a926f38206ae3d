"""How a script asks the replicas of a group: any one, each, or a majority. *Pure* (scripts, see `effects.py`).

What to ask of one replica is an `Ask`: a `Query`, or a script that sends several and checks the responses. The
functions here choose the replicas, and go on to the next one if it raises Unavailable or ProtocolError.

    reading = yield from ask_any(view, nodes, Query(AskClock(), ClockReading))
    by_node = yield from ask_majority(view, nodes, Query(AskTables(0), Tables))

A node has no `View`, and a survey of named nodes needs none, since there is no order to choose:

    lives = yield from Query(AskBootIds(), Lives, patience).ask(node)
    by_node, reasons = yield from Query(AskSpace(), SpaceUsed, patience).ask_all(nodes)

A majority can only be had of answers that name `incarnations`, so mypy refuses a caller that could count the old
process of a replaced replica. `by_group` in `bucket_ownership.py` finds the group to ask while buckets move.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from ...base.node_names import NodeName, group_of
from ...base.support.backoff import pause_before_s
from ...base.support.majority import is_majority, majority_of
from ...errors import InvalidRequest, ProtocolError, Unavailable
from ...former_paths import pickled_by_former_path
from ...model.incarnations import R, current
from ...model.messages import OK, Failure, Message, Settle, Settled, pack_i64, unpack_i64
from .effects import Call, CallFailed, Script, Sleep, reason_of, side_by_side
from .health.suspicion import hint_s
from .view import View

T = TypeVar("T")
M = TypeVar("M", bound=Message)

Ask = Callable[[View, str], Script[T]]
"""Returns the script that asks one node."""


@pickled_by_former_path
class NotServed(Unavailable):
    """A replica does not serve a bucket: that may be on its way to another group."""


class Timeouts(NamedTuple):
    """How long to wait. `timeout_s`: for one response. `quiet_s`, `silence_s`: see `Call`; more while nodes are slow.

    `attempts`: rounds over the nodes, where the `Query` itself is what is asked. `pause_s`: between them, doubling.
    `fails_fast`: a storage group that is down (`health/outages.py`) is not asked.
    """

    timeout_s: float = 20.0
    quiet_s: float = 0.0
    silence_s: float = 1.0
    attempts: int = 1
    pause_s: float = 0.0
    fails_fast: bool = False

    def call(self, view: View, node: str, message: Message) -> Call:
        return Call(node, message, self.timeout_s, self.quiet_s, max(self.silence_s, view.silence_s(node, stays=False)))


OF_CLIENTS = Timeouts(quiet_s=0.5, fails_fast=True)
"""For an application's call: a slow node has time, and a dead one holds nobody up."""


@dataclass(frozen=True, slots=True)
class Query(Generic[M]):
    """The `Ask` of one `message`, whose response must be a `want`.

    `on_slow`: called by `ask` and `ask_all` if a node that answers pings has timed out, so that it can get longer.
    """

    message: Message
    want: type[M]
    timeouts: Timeouts = OF_CLIENTS
    is_well_formed: Callable[[M], bool] = lambda answer: True
    on_slow: Callable[[], None] = lambda: None

    def __call__(self, view: View, node: str) -> Script[M]:
        """Raises Unavailable, or InvalidRequest for a rejection that other nodes would repeat."""
        if self.timeouts.fails_fast and (group := group_of(node)[1]) in view.read_outages.down:
            raise view.refusal(group)
        (answer,) = yield [self.timeouts.call(view, node, self.message)]
        if isinstance(answer, self.want):
            view.trust(node)
            if not self.is_well_formed(answer):
                raise Unavailable(f"{node}: malformed response to {type(self.message).__name__}")
            return answer
        if isinstance(answer, CallFailed):
            view.suspect(node)
        elif isinstance(answer, Failure) and answer.kind in ("InvalidRequest", "TooLarge"):
            raise InvalidRequest(f"{node}: {answer.message}")
        elif hint_s(answer):  # else it is well, and the caller's topology may be stale
            view.suspicion.blame(node, answer)
        raise Unavailable(f"{node}: {reason_of(answer)}")

    def ask(self, node: str) -> Script[M]:
        """Return a node's answer, without a `View`. Raises Unavailable, also for a rejection."""
        answers, reasons = yield from self.ask_all([node])
        if reasons:
            raise Unavailable(f"{node}: {reasons[node]}")
        return answers[node]

    def ask_all(self, nodes: Iterable[str]) -> Script[tuple[dict[str, M], dict[str, str]]]:
        """Ask these nodes together and once, without a `View`. Return by node the answers, and why others have none."""
        responses = yield from call_each(nodes, self.message, self.timeouts)
        if any(isinstance(one, CallFailed) and one.alive for one in responses.values()):
            self.on_slow()
        answers = {n: one for n, one in responses.items() if isinstance(one, self.want) and self.is_well_formed(one)}
        return answers, {node: reason_of(one) for node, one in responses.items() if node not in answers}


def call_each(nodes: Iterable[str], message: Message, timeouts: Timeouts) -> Script[dict[str, Message | CallFailed]]:
    """Send a message to these nodes at once. Return the responses as they are, for callers that tell failures apart."""
    calls = [Call(node, message, timeouts.timeout_s, timeouts.quiet_s, timeouts.silence_s) for node in nodes]
    return {call.node: one for call, one in zip(calls, (yield calls) if calls else (), strict=True)}


def replicas_of(view: View, group: int, turn: int | None = None) -> list[str]:
    """Return the replicas of a storage group, beginning with the one whose `turn` it is. None: a random one."""
    nodes = view.routing.storage_nodes(group)
    first = view.random.randrange(len(nodes)) if turn is None else turn % len(nodes)
    return nodes[first:] + nodes[:first]


def outcome_of(script: Script[T]) -> Script[T | Unavailable]:
    """Return the result of a script, or why its node or group has none."""
    try:
        return (yield from script)
    except Unavailable as error:
        return error
    except ProtocolError as error:
        return Unavailable(error.message)


def ask_any(view: View, nodes: Sequence[str], ask: Ask[T]) -> Script[T]:
    """Return the first answer. Nodes are asked one by one, those that failed recently last. Raises Unavailable."""
    errors: dict[str, Unavailable] = {}
    for pause_s in _pauses_s(ask):
        if pause_s:
            yield Sleep(pause_s)
        for node in sorted(nodes, key=view.is_suspect):
            outcome = yield from outcome_of(ask(view, node))
            if not isinstance(outcome, Unavailable):
                return outcome
            errors[node] = outcome
    raise _failure(nodes, "node", list(errors.values()))


def ask_each(view: View, nodes: Sequence[str], ask: Ask[T]) -> Script[dict[str, T | Unavailable]]:
    """Ask all these nodes at once. Return by node its answer, or why there is none."""
    outcomes = yield from side_by_side([outcome_of(ask(view, node)) for node in nodes])
    return dict(zip(nodes, outcomes, strict=True))


def ask_majority(
    view: View, nodes: Sequence[str], ask: Ask[R], is_enough: Callable[[dict[str, R]], bool] = lambda answers: True
) -> Script[dict[str, R]]:
    """Return by node the answers of a majority of a group's replicas. Raises Unavailable.

    As few as possible are asked, those that failed recently last; further ones unless a majority `is_enough`.
    """
    outcomes: dict[str, R | Unavailable] = {}
    votes: dict[str, R] = {}
    for pause_s in _pauses_s(ask):
        if pause_s:
            yield Sleep(pause_s)
        waiting = sorted([node for node in nodes if node not in votes], key=view.is_suspect)
        while (missing := max(1, majority_of(len(nodes)) - len(votes))) <= len(waiting):
            asked, waiting = waiting[:missing], waiting[missing:]
            outcomes |= yield from ask_each(view, asked, ask)
            votes = _votes_among(outcomes)
            if is_majority(len(votes), len(nodes)) and is_enough(votes):
                return majority_among(nodes, outcomes)
    return majority_among(nodes, outcomes)


def majority_among(nodes: Sequence[str], outcomes: Mapping[str, R | Unavailable]) -> dict[str, R]:
    """Return those answers of a group's replicas that count. Raises Unavailable unless they are a majority."""
    votes = _votes_among({node: outcome for node, outcome in outcomes.items() if node in nodes})
    if not is_majority(len(votes), len(nodes)):
        failed = [(node, outcomes[node]) for node in nodes if node in outcomes and node not in votes]
        errors = [one if isinstance(one, Unavailable) else Unavailable(f"{node} was replaced") for node, one in failed]
        raise _failure(nodes, "majority", errors)
    seen = {NodeName.parse(node).number: one.incarnations for node, one in votes.items() if one.incarnations}
    assert all(seen[at][at] >= other[at] for at in seen for other in seen.values()), (
        "A replaced replica is in no majority"
    )
    return votes


def _votes_among(outcomes: Mapping[str, R | Unavailable]) -> dict[str, R]:
    return current({node: one for node, one in outcomes.items() if not isinstance(one, Unavailable)})


def _pauses_s(ask: Ask[T]) -> list[float]:
    """Return the pause before each round over the nodes."""
    timeouts = ask.timeouts if isinstance(ask, Query) else Timeouts()
    return [0.0, *(pause_before_s(attempt, timeouts.pause_s) for attempt in range(1, timeouts.attempts))]


def _failure(nodes: Sequence[str], lacking: str, errors: Sequence[Unavailable]) -> Unavailable:
    """Return the error of a group, by those of its nodes."""
    if refusal := next((error for error in errors if error.group), None):
        return refusal
    tier, group = group_of(nodes[0])
    kind = NotServed if any(isinstance(error, NotServed) for error in errors) else Unavailable
    nodes_by_reason: dict[str, list[str]] = {}
    for error in errors:
        node, colon, reason = error.message.partition(": ")
        nodes_by_reason.setdefault(colon + reason, []).append(node)
    reasons = "; ".join(", ".join(failed) + reason for reason, failed in nodes_by_reason.items())
    reasons = reasons or "its replicas have failed recently"
    return kind(f"{tier} group {group} has no {lacking} that can answer ({reasons})")


def settle(entries: Mapping[bytes, int], within_s: float, timeouts: Timeouts) -> Ask[dict[bytes, int]]:
    """Have a replica find out whether open entries, by timeline, were chosen, and complete them if so.

    Its answer is the version of each timeline for which it has found that out. It interrupts their writers.
    """
    return partial(_settled, Settle(list(entries), pack_i64(list(entries.values())), int(1_000 * within_s)), timeouts)


def _settled(message: Settle, timeouts: Timeouts, view: View, node: str) -> Script[dict[bytes, int]]:
    count = len(message.timelines)
    query = Query(message, Settled, timeouts, lambda one: len(one.outcomes) == count and len(one.versions) == 8 * count)
    answer = yield from query(view, node)
    found = zip(message.timelines, answer.outcomes, unpack_i64(answer.versions), strict=True)
    return {timeline: version for timeline, outcome, version in found if outcome == OK}
