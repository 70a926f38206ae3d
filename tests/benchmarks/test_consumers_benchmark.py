"""The benchmark of consumer groups runs."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_rates_delays_and_a_return_are_measured() -> None:
    figures = {name: one["now"] for name, one in quick_report("consumers")["figures"].items()}
    rows = {name.partition(":")[0] for name, value in figures.items() if value > 0}
    assert rows == {"backlog", "single", "now", "slow", "quiet", "writer", "million"}
    rates = [value for name, value in figures.items() if name.endswith("changes a second")]
    assert len(rates) >= 10 and min(rates) > 0 < figures["million: s to find 100 changes"]


@pytest.mark.soak
def test_the_costs_of_kept_changes_are_measured() -> None:
    ratios = quick_report("kept_changes")["ratios"]
    assert len(ratios) == 5 and all(ratio > 0 for ratio in ratios.values())
