"""The first round of a batch of reads, which needs none of the bookkeeping of `batch.py`. *Pure*.

While the cache nodes are well, each read goes to its first choice, and nearly always that ends it. Only if a response
lacks something does the caller make a `RequestBatch`, which goes on from these responses.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from ...infra.scripting.effects import Call, CallFailed, Script
from ...infra.scripting.view import View
from ...model.messages import OK, FeedPart, FoundItems, Message, Pages
from .batch import MAX_TIMEOUT_FACTOR, WORK_TIMEOUT_FACTOR, Response, attempt_times
from .write_requests import picked

T = TypeVar("T")

READ_SLACK_S = 0.001  # additional time-out for each read in a message


def ask_first_choices(
    view: View, timelines: Sequence[bytes], message: Callable[[Sequence[int], int], Message], timeout_s: float
) -> Script[list[Response]]:
    """Send each cache node one message, and return the responses; none if a node is not well, or a group down.

    `message`: takes the indices of a node's timelines, and its time-out in milliseconds.
    """
    routing = view.routing
    if not routing.topology.cache_nodes:
        return []
    by_node = routing.by_first_cache_node(timelines)
    if not (view.all_well or all(map(view.is_well, by_node))):
        return []
    if view.read_outages.down and not view.read_outages.down.isdisjoint(routing.storage_groups(timelines)):
        return []
    work_s = WORK_TIMEOUT_FACTOR * view.attempt_timeout_s() + READ_SLACK_S * max(map(len, by_node.values()), default=0)
    attempt_s, node_ms = attempt_times(work_s, MAX_TIMEOUT_FACTOR * timeout_s, stays=False)
    quiet_s = view.settings.quiet_s
    answers = yield [
        Call(node, message(indices, node_ms), attempt_s, quiet_s, view.silence_s(node, stays=False))
        for node, indices in by_node.items()
    ]
    return list(map(Response, by_node, by_node.values(), answers))


def column_part(column: Sequence[T], indices: Sequence[int]) -> list[T]:
    """Return the elements of a column that go into one message. `indices`: ascending."""
    return list(column) if len(indices) == len(column) else picked(column, indices)


def time_left_s(view: View, responses: Sequence[Response], began: float, timeout_s: float) -> float:
    """Return the time left after a first round that has not ended the batch: all of it, if a node made progress.

    Nodes that were silent have not used up more than their share, however long earlier stalls made the client wait.
    """
    answers = [response.answer for response in responses]
    if not answers or any(map(_shows_progress, answers)):
        return timeout_s
    used_s = view.now() - began
    if any(isinstance(answer, CallFailed) for answer in answers):
        used_s = min(used_s, timeout_s / 2)
    return max(0.001, timeout_s - used_s)


def _shows_progress(answer: Message | CallFailed) -> bool:
    if isinstance(answer, CallFailed):
        return bool(answer.alive or answer.heard)
    if isinstance(answer, FeedPart):
        return not answer.failed
    return isinstance(answer, FoundItems | Pages) and OK in answer.outcomes
