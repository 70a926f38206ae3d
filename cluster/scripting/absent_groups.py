"""Finds the storage groups that a job need not wait for. *Pure* (scripts, see `effects.py`)."""

from __future__ import annotations

from collections.abc import Iterable

from ..keys import system_timeline
from ..messages import AskVersions, Versions
from ..support.backoff import pause_before_s
from .effects import Call, Script, Sleep, reason_of
from .view import View


def absent_storage_groups(
    view: View, groups: Iterable[int], *, timeout_s: float, attempts: int, pause_s: float
) -> Script[dict[int, str]]:
    """Return those of the groups of which no majority answers in any attempt, each with a sentence that says so.

    A ping would not do: a replica answers that although it can't serve. A group without buckets is never absent: its
    nodes have yet to start, or were removed.
    """
    absent = dict.fromkeys(groups, "")
    for attempt in range(attempts):
        if attempt:
            view.on_stale()
            yield Sleep(pause_before_s(attempt, pause_s))
        routing, calls = view.routing, dict[int, list[Call]]()
        for group in absent:
            if group < routing.topology.storage_groups and len(buckets := routing.buckets_of_storage_group(group)):
                query = AskVersions([system_timeline(int(buckets[0]))])
                calls[group] = [Call(node, query, timeout_s) for node in routing.storage_nodes(group)]
        answers = iter((yield [call for its in calls.values() for call in its])) if calls else iter(())
        absent = {}
        for group, its in calls.items():
            failed = {call.node: one for call, one in zip(its, answers, strict=False) if not isinstance(one, Versions)}
            for node in failed:
                view.suspect(node)
            if 2 * len(failed) >= len(its):
                node = min(failed)
                absent[group] = (
                    f"storage group {group} has no majority that answers ({node}: {reason_of(failed[node])})"
                )
        if not absent:
            break
    return absent
