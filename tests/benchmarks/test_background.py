"""`benchmarks.background`: a small run does all kinds of work, and fails no read."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.benchmark_run import quick_report
from timetier.actors.runtime.local_ray import LocalRay
from timetier.benchmarks.background import text

pytestmark = pytest.mark.long


@pytest.mark.soak
def test_a_small_run_gives_the_three_ratios(local_ray: LocalRay, ray_folder: Path) -> None:
    report = quick_report("background", ray_folder=ray_folder)
    assert all(report[ratio] > 0 for ratio in ("sink_to_writes", "move_to_rejoin", "p99_to_quiet"))
    assert all(rate > 0 for rate in report["items_per_s"].values())
    assert [found["failed"] for found in report["reads"].values()] == [0, 0]
    assert text(report).count("times the quiet one") == 2
