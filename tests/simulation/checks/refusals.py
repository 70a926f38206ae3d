"""Deletions without an id: each is refused exactly when the timeline says so."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf

from timetier.cluster.model.keys import split_item_key, timeline_key

from ..histories.history import Done, Operation, Write
from ..plan import BUCKETS, TABLE
from .truth import History, Report, Truth

BARE_DELETION, MISSED_DELETION = "delete_bare", "missed deletion"
"""Kinds of operations. A session gives the second to calls that were refused."""


def check_refusals(operations: Sequence[Operation], truth: Truth, report: Report) -> None:
    """Judge each call by the versions that its timeline may have had during it."""
    for one in operations:
        if one.kind not in (BARE_DELETION, MISSED_DELETION):
            continue
        assert isinstance(one.arguments, Write)
        history = truth.of(timeline_key(TABLE.encode(), one.timeline.encode(), BUCKETS))
        versions = list(_versions_during(one, operations, history))
        key, is_refused = one.arguments.mutations[0].key, one.kind == MISSED_DELETION
        assert key is not None
        timestamp = key[0]
        misses = {_has_ids(history, version, timestamp) for version in versions}
        if (is_refused or isinstance(one.result, Done)) and is_refused not in misses:
            told = f"{one.client}: {one.kind} at {timestamp} of {one.timeline} in versions {versions}"
            report("a deletion without an id is refused if it would miss", told)


def _versions_during(call: Operation, operations: Sequence[Operation], history: History) -> Iterator[int]:
    done = [
        (one, one.result.version)
        for one in operations
        if one.timeline == call.timeline and isinstance(one.result, Done) and one.result.version is not None
    ]
    first = max((version for one, version in done if (one.returned_at or inf) < call.called_at), default=0)
    later = [version - 1 for one, version in done if one.called_at > (call.returned_at or inf) or one is call]
    return (version for version in history.states if first <= version <= min(later, default=history.version))


def _has_ids(history: History, version: int, timestamp: int) -> bool:
    return any(at == timestamp and item_id for at, item_id in map(split_item_key, history.items(version)))
