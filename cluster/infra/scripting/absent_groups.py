"""Finds the storage groups that a job need not wait for. *Pure* (scripts, see `effects.py`)."""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import Unavailable
from ...model.keys import system_timeline
from ...model.messages import AskVersions, Versions
from .effects import Script, Sleep, side_by_side
from .replicas import Query, Timeouts, ask_each, majority_among, outcome_of
from .view import View

_PAUSE_S = 0.3


def absent_storage_groups(view: View, groups: Sequence[int], timeout_s: float, for_s: float) -> Script[dict[int, str]]:
    """Return those of the groups of which no majority answers `for_s`, each with a sentence that says so."""
    ends_at = view.now() + for_s
    while True:
        is_last = view.now() >= ends_at
        found = yield from side_by_side([outcome_of(_probe(view, group, timeout_s)) for group in groups])
        absent = {group: one.message for group, one in zip(groups, found, strict=True) if isinstance(one, Unavailable)}
        if is_last or not absent:
            return absent
        groups = list(absent)
        view.on_stale()
        yield Sleep(_PAUSE_S)


def _probe(view: View, group: int, timeout_s: float) -> Script[None]:
    """Raises Unavailable. A group without buckets is never absent: its nodes have yet to start, or were removed."""
    routing = view.routing
    if group < routing.topology.storage_groups and len(buckets := routing.buckets_of_storage_group(group)):
        # A ping would not do: a replica answers that although it can't serve.
        query = Query(AskVersions([system_timeline(int(buckets[0]))]), Versions, Timeouts(timeout_s))
        nodes = routing.storage_nodes(group)
        majority_among(nodes, (yield from ask_each(view, nodes, query)))
