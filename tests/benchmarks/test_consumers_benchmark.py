"""The benchmark of consumer groups runs."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_rates_delays_and_a_return_are_measured() -> None:
    report = quick_report("consumers")
    assert all(report["backlog"][way]["1"] > 0 for way in ("no_wait", "tasks", "plain"))
    assert report["quiet"]["no_wait"]["p50_ms"] > 0 < report["beside_writer"]["beside"]
    assert report["many_owners"]["back_s"] > 0
