"""Scripts that ask storage nodes for the time (see `effects.py`), and what counts as a jump of it. *Pure*."""

from __future__ import annotations

from collections.abc import Sequence

from ...model.messages import AskClock, ClockReading
from .effects import Script
from .replicas import Query, Timeouts, ask_any
from .view import View

MAX_STEP_US = 3_600_000_000  # of all clocks, while a replica runs; a larger one is a jump
MAX_DOWNTIME_US = 26 * 3_600_000_000  # uptime says nothing about a stop; this is enough for a cluster that runs daily


def read_clocks(view: View, nodes: Sequence[str], *, confirm: bool = False) -> Script[dict[str, ClockReading | str]]:
    """Return by node its reading, or why there is none. `confirm`: see `AskClock`."""
    query = Query(AskClock(confirm), ClockReading, Timeouts(view.settings.timeout_s))
    readings, reasons = yield from query.ask_all(nodes)
    return {node: readings[node] if node in readings else reasons[node] for node in nodes}


def unconfirmed_time(view: View) -> Script[int | None]:
    """Return the earliest time that a storage node expects whose clocks have jumped forward; None if none has.

    One such node is enough: a group that was stopped meanwhile, or a node of an earlier release, may not know of it.
    """
    groups = range(view.routing.topology.storage_groups)
    nodes = [node for group in groups for node in view.routing.storage_nodes(group)]
    readings, _ = yield from Query(AskClock(), ClockReading, Timeouts(view.attempt_timeout_s())).ask_all(nodes)
    return min((one.expected_us for one in readings.values() if one.jump_us > 0), default=None)


def cluster_time(view: View, group: int = 0) -> Script[ClockReading]:
    """Return the reading of any voting replica of a storage group. Raises Unavailable."""
    query = Query(AskClock(), ClockReading, Timeouts(view.settings.timeout_s))
    return ask_any(view, view.routing.storage_nodes(group), query)
