"""Keeps the replica that a page's revalidations leave out ready to step in (*pure*).

A revalidation finds a version only in a replica's version cache. The third replica is never asked about a page, so it
may lack the entry, and when another one fails, the page needs a strong read first. So it is asked for the versions of
the pages that are likely to stay cached, in batches that no read waits for. Its answers are not used.
"""

from __future__ import annotations

from collections import defaultdict

from ....base.support.majority import majority_of
from ....infra.scripting.effects import Call
from ....infra.scripting.health.suspicion import Suspicion
from ....model.messages import AskVersions
from ..pages.page_cache import PageCache
from .requests import ReadJob, ReadScript, StepResult
from .round_planner import RoundPlanner

BATCH = 256  # timelines that are worth a message to each replica


class StandbyReplicas:
    """Asks about the timelines of `PageCache.staying`, one batch at a time."""

    def __init__(self, cache: PageCache, planner: RoundPlanner, suspicion: Suspicion, timeout_s: float) -> None:
        self._cache = cache
        self._planner = planner
        self._suspicion = suspicion
        self._timeout_s = timeout_s
        self._is_asking = False

    def due(self) -> list[ReadJob]:
        """Return the job for the next batch, if one is due."""
        staying = self._cache.staying
        if len(staying) < BATCH or self._is_asking:
            return []
        timelines = list(staying)
        staying.clear()
        by_node: defaultdict[str, list[bytes]] = defaultdict(list)
        for timeline, (_, order) in zip(timelines, self._planner.orders(timelines), strict=True):
            for node in order[majority_of(len(order)) :]:
                by_node[node].append(timeline)
        calls = [
            Call(node, AskVersions(keys), self._timeout_s)
            for node, keys in by_node.items()
            if node not in self._suspicion
        ]
        self._is_asking = bool(calls)
        return [ReadJob(self._ask(calls), [])] if calls else []

    def _ask(self, calls: list[Call]) -> ReadScript:
        try:
            yield calls
        finally:
            self._is_asking = False
        return StepResult()
