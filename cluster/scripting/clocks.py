"""Scripts that ask storage nodes for the time (see `effects.py`). *Pure*."""

from __future__ import annotations

from collections.abc import Sequence

from ..errors import Unavailable
from ..messages import AskClock, ClockReading
from .effects import Call, Script, reason_of
from .view import View


def read_clocks(view: View, nodes: Sequence[str], *, confirm: bool = False) -> Script[dict[str, ClockReading | str]]:
    """Return by node its reading, or why there is none. `confirm`: see `AskClock`."""
    query, settings = AskClock(confirm), view.settings
    answers = yield [Call(node, query, settings.timeout_s) for node in nodes]
    return {
        node: answer if isinstance(answer, ClockReading) else reason_of(answer)
        for node, answer in zip(nodes, answers, strict=True)
    }


def cluster_time(view: View) -> Script[ClockReading]:
    """Return the reading of any voting replica of the first storage group. Raises Unavailable."""
    reasons = []
    for node in sorted(view.routing.storage_nodes(0), key=view.is_suspect):
        reading = (yield from read_clocks(view, [node]))[node]
        if isinstance(reading, ClockReading):
            return reading
        reasons.append(f"{node}: {reading}")
    raise Unavailable(f"no storage node tells the time ({'; '.join(reasons)})")
