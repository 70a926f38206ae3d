"""Compute the results of a benchmark from its slices: medians with minimum and maximum, and the effect of batching."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Iterable, Mapping
from typing import Any

from ...cluster.base.node_names import tier_of
from ...cluster.base.status.nodes import NodeStatus
from .workloads import Timing

MICROSECONDS = 1e6


def spread(values: Iterable[float], digits: int = 1) -> dict[str, float]:
    """Return `median`, `min` and `max`, rounded to `digits`."""
    found = sorted(values)
    return {
        "median": round(statistics.median(found), digits),
        "min": round(found[0], digits),
        "max": round(found[-1], digits),
    }


def figures(timings: list[Timing]) -> dict[str, Any]:
    """Return `per_s` (items or pages), `p50_us` and `p99_us` per call, and `cpu_us` per item, in total and by part."""
    parts = timings[0].cpu_s
    return {
        "per_s": spread((timing.items_per_s for timing in timings), 0),
        "p50_us": spread(timing.latency_us["p50"] for timing in timings),
        "p99_us": spread(timing.latency_us["p99"] for timing in timings),
        "cpu_us": spread((sum(timing.cpu_s.values()) / timing.items * MICROSECONDS for timing in timings), 2),
        "cpu_us_by_part": {
            part: round(statistics.median(t.cpu_s[part] / t.items for t in timings) * MICROSECONDS, 2) for part in parts
        },
    }


def sample(timing: Timing) -> dict[str, Any]:
    """Return one slice as a JSON object."""
    found = dataclasses.asdict(timing)
    found["seconds"] = round(timing.seconds, 6)
    found["cpu_s"] = {part: round(used, 6) for part, used in timing.cpu_s.items()}
    return {**found, "items_per_s": round(timing.items_per_s, 1)}


def storage_counters(nodes: Mapping[str, NodeStatus]) -> dict[str, dict[str, float]]:
    """Return the metrics of the storage nodes, by node. `nodes`: status of all nodes by name."""
    return {name: dict(node.get("figures", {})) for name, node in nodes.items() if tier_of(name) == "storage"}


def merging(
    before: Mapping[str, Mapping[str, float]], after: Mapping[str, Mapping[str, float]], *, replicas: int
) -> dict[str, float]:
    """Return the cost of writes on the storage nodes, from their metrics before and after.

    A *batch* is one message of a client to one replica (a call with many timelines sends one to each replica, since
    each is the first choice for its share). `fsyncs_per_batch`: per replica. `messages_per_batch`: to one peer in one
    direction, of any kind: values, votes, chosen entries. `prepares_per_1000`: per thousand items. `replicas`: per
    group.
    """

    def grown(name: str, usual: float | None = None) -> float:
        # Without `usual` a missing counter raises KeyError, so that a renamed one does not count as zero.
        now = [figures[name] if usual is None else figures.get(name, usual) for figures in after.values()]
        return sum(now) - sum(before.get(node, {}).get(name, 0.0) for node in after)

    batches, items = max(1.0, grown("write_batches")), max(1.0, grown("items_written"))
    directions = max(1, 2 * (replicas - 1))
    return {
        "items_per_batch": round(items / batches, 1),
        "fsyncs_per_batch": round(grown("fsyncs") / replicas / batches, 3),
        "messages_per_batch": round(grown("peer_batches", 0.0) / directions / batches, 3),
        "prepares_per_1000": round(grown("prepares", 0.0) / items * 1_000, 3),
    }
