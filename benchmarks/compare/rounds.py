"""Figures of the slices. A ratio is one of two slices of a round, which met the machine in much the same state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from timetier.jobs.bench.report import figures, sample, spread
from timetier.jobs.bench.workloads import Timing

Timings = dict[str, dict[str, dict[int, Timing]]]
"""By workload, system and round."""


def figures_of(timings: Timings) -> dict[str, Any]:
    """Return `figures` by workload and system, and each slice in `samples`."""
    return {
        "figures": {
            workload: {name: figures(list(by_round.values())) for name, by_round in by_system.items()}
            for workload, by_system in timings.items()
        },
        "samples": [
            {"workload": workload, "system": name, "repeat": repeat, **sample(timing)}
            for workload, by_system in timings.items()
            for name, by_round in by_system.items()
            for repeat, timing in by_round.items()
        ],
    }


def within_rounds(
    samples: Sequence[Mapping[str, Any]], one: tuple[str, str], other: tuple[str, str]
) -> dict[str, float] | None:
    """Return the spread of one rate divided by another, each named by workload and system; None without a pair."""
    ours, theirs = (
        {found["repeat"]: found["items_per_s"] for found in samples if (found["workload"], found["system"]) == name}
        for name in (one, other)
    )
    ratios = [rate / theirs[repeat] for repeat, rate in ours.items() if repeat in theirs]
    return spread(ratios, 3) if ratios else None


def with_range(found: Mapping[str, float] | None, form: str) -> str:
    """Format a spread as `median (min - max)`, or as `-` if there is none."""
    return f"{found['median']:{form}} ({found['min']:{form}} - {found['max']:{form}})" if found else "-"
