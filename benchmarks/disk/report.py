"""Computes the figures from the slices, and shows them.

A slice has `workload`, `system`, `disk`, `repeat`, `api`, a `timing`, the `counts` of its disk and cache node, and
`cached_ms`: the latencies of the cached reads beside it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Any

import numpy as np
from timetier.jobs.bench.report import figures, spread
from timetier.jobs.bench.workloads import Timing
from timetier.jobs.commands.common import table_of

from ..compare.rounds import with_range
from ..harness.command import Report
from ..systems import servers
from .shape import DISKS, WORKLOADS

SYSTEMS = ("timetier", "earlier", "postgres", "redis", "mongodb", "mongodb-default")
TITLES = {**servers.TITLES, "earlier": "earlier TimeTier"}
WARM_SHARE = 0.9  # of the warm rate

Slice = Mapping[str, Any]


def latencies_within(reads: Iterable[Sequence[float]], began: float, ended: float) -> list[float]:
    """Return the milliseconds of those reads, each its start and its seconds, that were under way in a span."""
    return [round(took * 1e3, 3) for start, took in reads if start < ended and start + took > began]


def summary(slices: Sequence[Slice]) -> dict[str, Any]:
    """Return `figures`: a row for each workload, disk and system that has slices."""
    groups: dict[tuple[str, str, str], list[Slice]] = {}
    for one in slices:
        groups.setdefault((one["workload"], one["disk"], one["system"]), []).append(one)
    rows = []
    for workload in WORKLOADS:
        for disk in DISKS:
            for system in SYSTEMS:
                if own := groups.get((workload, disk, system)):
                    plain = groups.get((workload, "plain", system), []) if disk != "plain" else []
                    ours = groups.get((workload, disk, "timetier"), []) if system != "timetier" else []
                    about = {"workload": workload, "disk": disk, "system": system, "api": own[0]["api"]}
                    ratios = {"to_plain": _ratio(own, plain), "timetier_to_it": _ratio(ours, own)}
                    rows.append({**about, **_figures(own), **ratios, **_cached(own, plain)})
    return {"figures": rows}


def _figures(slices: Sequence[Slice]) -> dict[str, Any]:
    """Counts are divided over all slices together, so that a compaction in one of them is not lost in a median."""
    calls = sum(one["timing"]["calls"] for one in slices)
    counts = {name: sum(one["counts"][name] for one in slices) for name in slices[0]["counts"]}
    return {
        **figures([Timing(**one["timing"]) for one in slices]),
        "p99_ms": float(np.median([one["timing"]["latency_us"]["p99"] for one in slices])) / 1e3,
        "blocks_a_call": counts["reads"] / calls,
        "kb_a_call": counts["read_bytes"] / 1e3 / calls,
        "flushes_a_call": counts["flushes"] / calls,
        "hit_rate": counts["cache_hits"] / counts["cache_reads"] if counts.get("cache_reads") else None,
    }


def _ratio(slices: Sequence[Slice], others: Sequence[Slice]) -> dict[str, float] | None:
    """Return the spread of one rate divided by another of the same round; None without a pair."""
    rates, theirs = ({one["repeat"]: Timing(**one["timing"]).items_per_s for one in some} for some in (slices, others))
    ratios = [rate / theirs[repeat] for repeat, rate in rates.items() if repeat in theirs]
    return spread(ratios, 3) if ratios else None


def _cached(slices: Sequence[Slice], plain: Sequence[Slice]) -> dict[str, Any]:
    """Percentiles are those of all rounds together: one slice has too few reads for a 99th."""
    own, base = ([took for one in some for took in one["cached_ms"]] for some in (slices, plain))
    found: dict[str, Any] = {"cached_reads": len(own)}
    for rank in (50, 99):
        ms = found[f"cached_p{rank}_ms"] = float(np.percentile(own, rank)) if own else None
        found[f"cached_p{rank}_to_plain"] = ms / float(np.percentile(base, rank)) if ms and base else None
    return found


def text(report: Report) -> str:
    """Format the report."""
    parts = [_about(report), f"from a cold start, on the plain disk; and MiB at the end\n{_starts(report)}"]
    for name, workload in WORKLOADS.items():
        if rows := [row for row in report["figures"] if row["workload"] == name]:
            parts.append(f"{workload.title}, warm: median (min - max); ratios within a round\n{_rates(rows)}")
            parts.append(f"for each of its calls; and cached pages beside it, in ms\n{_costs(rows)}")
    return "\n\n".join(parts + [f"{TITLES[name]} is left out: {why}" for name, why in report["missing"].items()])


def _about(report: Report) -> str:
    caches, cloud = report["caches"]["total_mb"], report["disks"]["cloud"]
    lines = [
        report["machine"]["python"],
        f"{report['plan']['owners']:,} owners, {report['items']:,} items, {report['data_mb']:,} MiB; "
        f"caches of {caches:,} MiB, {caches / max(1, report['data_mb']):.0%} of that, but Redis holds everything",
        f"the cloud disk adds {cloud['read_us'] / 1e3:g} ms to a read, and {cloud['flush_us'] / 1e3:g} ms to a flush",
    ]
    if report["plan"].get("on_ray"):
        lines.append("TimeTier runs on Ray, and has its default caches instead")
    if "files_by_level" in report:
        levels = ", ".join(f"{files} in level {level}" for level, files in report["files_by_level"].items())
        lines.append(f"files of a storage node: {levels}")
    return "\n".join(lines)


def warm_seconds(steps_s: Sequence[float]) -> float:
    """Return how long one of equal steps took in their last third."""
    return float(np.median(steps_s[2 * len(steps_s) // 3 :]))


def _recovery(steps_s: Sequence[float], warm_s: float, calls: int) -> list[str]:
    """Return the first and the last rate, and when the first step began that had nearly the warm rate."""
    slow = list(takewhile(lambda seconds: WARM_SHARE * seconds > warm_s, steps_s))
    rates = [f"{calls / seconds:,.0f}" for seconds in (steps_s[0], steps_s[-1])]
    return [*rates, f"{'over ' * (len(slow) == len(steps_s))}{sum(slow):,.0f}"]


def _starts(report: Report) -> str:
    calls = report["plan"]["owners"]
    cells = [
        [
            TITLES[name],
            *_recovery(steps_s, warm_seconds(steps_s), calls),
            *(f"{report[size][name]:,}" for size in ("memory_mb", "files_mb", "disk_cache_mb")),
        ]
        for name, steps_s in report["warming_s"].items()
    ]
    if restarted := report.get("after_restart_s"):
        warm_s = warm_seconds(report["warming_s"]["timetier"])
        cells.append(["TimeTier's cache node alone", *_recovery(restarted, warm_s, calls), "", "", ""])
    rates = ["first calls a second", "last", "seconds to 90 %"]
    return table_of(["system", *rates, "memory of all servers", "files", "disk cache"], cells)


def _rates(rows: Sequence[Mapping[str, Any]]) -> str:
    cells = [
        [
            row["disk"],
            TITLES[row["system"]],
            row["api"],
            with_range(row["per_s"], ",.0f"),
            with_range(row["to_plain"], ".2f"),
            with_range(row["timetier_to_it"], ".2f"),
        ]
        for row in rows
    ]
    return table_of(["disk", "system", "client", "calls a second", "to the plain disk", "TimeTier to it"], cells)


def _costs(rows: Sequence[Mapping[str, Any]]) -> str:
    columns = {
        "p99": ("p99_ms", ".1f"),
        "blocks read": ("blocks_a_call", ".2f"),
        "kB read": ("kb_a_call", ".1f"),
        "hit rate": ("hit_rate", ".2f"),
        "cached p50": ("cached_p50_ms", ".1f"),
        "cached p99": ("cached_p99_ms", ".1f"),
        "p99 to plain": ("cached_p99_to_plain", ".2f"),
        "of reads": ("cached_reads", ","),
    }
    cells = [
        [
            row["disk"],
            TITLES[row["system"]],
            f"{row['cpu_us']['median']:,.0f}",
            f"{row['cpu_us_by_part']['client']:,.0f}",
            *("-" if row[name] is None else format(row[name], form) for name, form in columns.values()),
        ]
        for row in rows
    ]
    return table_of(["disk", "system", "CPU, us", "in the client", *columns], cells)
