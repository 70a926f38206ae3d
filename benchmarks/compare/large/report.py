"""Shows the part of a report that is about many owners."""

from __future__ import annotations

from typing import Any

from timetier.jobs.commands.common import table_of

from ...systems.servers import TITLES
from ..rounds import with_range
from .shape import LARGE


def tables(large: dict[str, Any]) -> list[str]:
    """Format the paragraphs."""
    parts = [
        f"{large['owners']:,} owners with {large['items']:,} items, {large['full_owners']:,} of them with full pages; "
        f"the cache node holds {large['cache_mb']:,} of {large['pages_mb']:,} MiB of pages"
    ]
    if large["figures"]:
        parts.append(_rates(large))
    if any("timetier" in found for found in large["figures"].values()):
        parts.append(_costs(large))
    if large["faults"]:
        parts.append(_faults(large))
    return parts + [f"{TITLES[name]} is left out of these: {why}" for name, why in large["missing"].items()]


def _rates(large: dict[str, Any]) -> str:
    rows = [
        [
            LARGE[workload].title,
            *(with_range(found.get(name, {}).get("per_s"), ",.0f") for name in ("timetier", "redis")),
            with_range(large["ratios"].get(workload), ".2f"),
            with_range(large["counts"].get(workload, {}).get("hit_rate"), ".2f"),
        ]
        for workload, found in large["figures"].items()
    ]
    about = "items or pages a second: median (min - max); ratio within a round: to Redis, or to timelines in memory\n"
    return about + table_of(["workload", "TimeTier", "Redis", "ratio", "hit rate"], rows)


def _costs(large: dict[str, Any]) -> str:
    own = {workload: found["timetier"] for workload, found in large["figures"].items() if "timetier" in found}
    rows = []
    for workload, found in own.items():
        prepares = large["counts"][workload].get("prepares_per_1000")
        times = [found[name]["median"] for name in ("p50_us", "p99_us", "cpu_us")]
        cells = [f"{us:,.0f}" for us in (*times, *found["cpu_us_by_part"].values())]
        rows.append([LARGE[workload].title, *cells, f"{prepares['median']:,.0f}" if prepares else "-"])
    parts = next(iter(own.values()))["cpu_us_by_part"]
    about = "TimeTier, us: latency of a call; CPU per item or page, in all and by part\n"
    return about + table_of(["", "p50", "p99", "CPU", *parts, "Prepares for 1,000 writes"], rows)


def _faults(large: dict[str, Any]) -> str:
    steps = len(next(iter(large["faults"].values()))["relative"])
    rows = [
        [
            LARGE[name].title,
            f"{one['healthy_per_s']:,}",
            *(f"{rate:.2f}" for rate in one["relative"]),
            str(one["failed"]),
        ]
        for name, one in large["faults"].items()
    ]
    ends = [f"{large['step_s'] * (step + 1):g}" for step in range(steps)]
    about = "cached reads by 64 callers, relative to the rate before a storage node got a signal, by seconds after it\n"
    return about + table_of(["", "a second before", *ends, "failed calls"], rows)
