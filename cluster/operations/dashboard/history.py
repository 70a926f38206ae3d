"""Rates and latencies of the last day, in bounded memory, from what the nodes report anyway.

Nodes report totals since their start. Their increases are added up over all nodes, so a node that restarts or leaves
changes nothing that was counted before. Each increase is scaled from the node's own clock to the time between two
reports: those take longer while some node hangs, and a node that was silent reports a longer time at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise

from ...base.node_names import tier_of
from ...base.status.actors import ActorStatus
from ...base.status.nodes import NodeStatus
from ...base.support.latencies import quantile_s

MINUTES, HOUR, DAY = "minutes", "hour", "day"
SPANS_S = {MINUTES: 600.0, HOUR: 3_600.0, DAY: 86_400.0}
_STEPS_S = {MINUTES: 10.0, HOUR: 10.0, DAY: 300.0}

_FIGURES = {
    "cache": {
        "items": "items_read",
        "hits": "hits",
        "disk_hits": "disk_hits",
        "misses": "misses",
        "carrier_calls": "messages",
        "cold_reads": "blocks_read",
    },
    "storage": {"items_written": "items_written"},
}
"""Counters of the nodes of each tier, and the total that each is added to."""


@dataclass(slots=True)
class Totals:
    """What the cluster has done since the first report. `bins`: of the durations of calls, by kind."""

    at_s: float
    figures: dict[str, float] = field(default_factory=dict)
    bins: dict[str, list[float]] = field(default_factory=dict)

    def copy(self, at_s: float) -> Totals:
        """Return the same totals at another time."""
        return Totals(at_s, dict(self.figures), {kind: list(bins) for kind, bins in self.bins.items()})


@dataclass(frozen=True, slots=True)
class Point:
    """What the cluster did between two reports, up to `at_s` (seconds since 1970). Latencies are in seconds.

    Reads and writes are calls that succeeded; errors are attempts, which clients repeat.
    Items are counted in all calls. `messages`: from cache nodes to the storage tier. `blocks_read`: cold ones.
    """

    at_s: float
    reads_per_s: float
    writes_per_s: float
    errors_per_s: float
    items_read_per_s: float
    items_written_per_s: float
    read_p50_s: float | None
    read_p99_s: float | None
    write_p50_s: float | None
    write_p99_s: float | None
    hit_share: float | None  # of the reads, by where they were answered from: memory, disk cache, storage tier
    disk_share: float | None
    miss_share: float | None
    messages_per_s: float
    reads_per_message: float | None
    blocks_read_per_s: float
    cache_nodes: float
    silent: int  # cache and storage nodes that did not report, so that their calls are missing
    is_known: bool  # some node did


@dataclass(frozen=True, slots=True)
class NodeLoad:
    """What a process did between its last two reports. `processor`: 1 = one core. `calls_per_s`: from anybody."""

    processor: float
    calls_per_s: float | None


def node_loads(before: Iterable[ActorStatus], after: Iterable[ActorStatus]) -> dict[str, NodeLoad]:
    """Return the load of each actor that has two reports of one process. Arguments: the status of each actor."""
    known = {(node["node"], node.get("pid")): node for node in before if "cpu_s" in node}
    loads = {}
    for node in after:
        old = known.get((node["node"], node.get("pid")))
        if old is not None and "cpu_s" in node and (seconds := node["uptime_s"] - old["uptime_s"]) > 0:
            calls, old_calls = (one.get("figures", {}).get("server_calls") for one in (node, old))
            calls_per_s = None if calls is None else (calls - (old_calls or 0)) / seconds
            loads[node["node"]] = NodeLoad((node["cpu_s"] - old["cpu_s"]) / seconds, calls_per_s)
    return loads


class History:
    """Totals at regular intervals: short ones for the last hour, long ones for the last day."""

    def __init__(self) -> None:
        self._now = Totals(0.0)
        self._seen: dict[str, Totals] = {}  # of each node, at its uptime
        self._kept = {span: deque[Totals](maxlen=int(SPANS_S[span] / _STEPS_S[span]) + 1) for span in SPANS_S}

    def add(self, at_s: float, nodes: Iterable[NodeStatus], direct_reads: int = 0) -> None:
        """Add a report. `nodes`: the status of each node; `at_s`: seconds since 1970.

        `direct_reads`: what applications have read from storage nodes since the last one, for lack of a cache node.
        """
        serving = [node for node in nodes if tier_of(node["node"]) in _FIGURES]
        reporting = [node for node in serving if "figures" in node]
        for node in reporting:
            self._add_node(node, max(0.0, at_s - self._now.at_s))
        self._now.at_s = at_s
        self._now.figures["direct_reads"] = self._now.figures.get("direct_reads", 0.0) + direct_reads
        self._now.figures["cache_nodes"] = sum(node.get("tier") == "cache" for node in reporting)
        self._now.figures["silent"] = len(serving) - len(reporting)
        self._now.figures["reports"] = self._now.figures.get("reports", 0.0) + len(reporting)
        for span, kept in self._kept.items():
            if not kept or at_s - kept[-1].at_s >= 0.9 * _STEPS_S[span] or at_s < kept[-1].at_s:
                kept.append(self._now.copy(at_s))

    def _add_node(self, node: NodeStatus, period_s: float) -> None:
        names = _FIGURES.get(str(node.get("tier")), {})
        figures = {total: float(node["figures"].get(name, 0)) for name, total in names.items()}
        bins: dict[str, list[float]] = {}
        for kind, latency in node.get("latencies", {}).items():
            bins[kind] = [float(count) for count in latency["bins"]]
            figures[f"failed_{kind}"] = float(latency["errors"])
        now = Totals(node.get("uptime_s", 0.0), figures, bins)
        before, self._seen[node["node"]] = self._seen.get(node["node"]), now
        if before is None:
            return  # what it did before its first report can't be assigned to a time
        elapsed_s = now.at_s - before.at_s
        if elapsed_s < 0 or any(figures.get(name, 0.0) < old for name, old in before.figures.items()):
            before = Totals(0.0)  # it has restarted
        seconds = elapsed_s if elapsed_s > 0 else max(now.at_s, period_s)
        scale = period_s / seconds if seconds else 1.0
        for name, value in figures.items():
            self._now.figures[name] = self._now.figures.get(name, 0.0) + scale * (value - before.figures.get(name, 0.0))
        for kind, counts in bins.items():
            known = before.bins.get(kind, [0.0] * len(counts))
            total = self._now.bins.setdefault(kind, [0.0] * len(counts))
            for at, count in enumerate(counts):
                total[at] += scale * max(0.0, count - known[at])

    def first_span(self) -> str:
        """Return the span to show unless another is chosen: the shortest, as long as that holds all there is."""
        return HOUR if len(self._kept[HOUR]) > len(self._kept[MINUTES]) else MINUTES

    def points(self, span: str) -> list[Point]:
        """Return what was done in each interval of one of `SPANS_S`, oldest first."""
        return [_point(before, after) for before, after in pairwise(self._kept[span]) if after.at_s > before.at_s]


def _point(before: Totals, after: Totals) -> Point:
    seconds = after.at_s - before.at_s

    def increase(name: str) -> float:
        return after.figures.get(name, 0.0) - before.figures.get(name, 0.0)

    def bins(kind: str) -> list[float]:
        known = before.bins.get(kind)
        counts = after.bins.get(kind, [])
        return counts if known is None else [a - b for a, b in zip(counts, known, strict=True)]

    reads, writes = bins("reads"), bins("writes")
    misses = increase("misses") + increase("direct_reads")
    looked_up = increase("hits") + misses
    messages = max(0.0, increase("messages") - increase("blocks_read"))  # the others go to cold nodes
    return Point(
        at_s=after.at_s,
        reads_per_s=max(0.0, sum(reads) - increase("failed_reads")) / seconds,
        writes_per_s=max(0.0, sum(writes) - increase("failed_writes")) / seconds,
        errors_per_s=(increase("failed_reads") + increase("failed_writes")) / seconds,
        items_read_per_s=(increase("items_read") + increase("direct_reads")) / seconds,
        items_written_per_s=increase("items_written") / seconds,
        read_p50_s=quantile_s(reads, 0.5),
        read_p99_s=quantile_s(reads, 0.99),
        write_p50_s=quantile_s(writes, 0.5),
        write_p99_s=quantile_s(writes, 0.99),
        hit_share=(increase("hits") - increase("disk_hits")) / looked_up if looked_up else None,
        disk_share=increase("disk_hits") / looked_up if looked_up else None,
        miss_share=misses / looked_up if looked_up else None,
        messages_per_s=messages / seconds,
        reads_per_message=increase("items_read") / messages if messages else None,
        blocks_read_per_s=increase("blocks_read") / seconds,
        cache_nodes=after.figures.get("cache_nodes", 0.0),
        silent=int(after.figures.get("silent", 0.0)),
        is_known=increase("reports") > 0,
    )
