"""`benchmarks.growth`: a small run moves half of the buckets, no more than needed, and fails no call."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from support.benchmark_run import quick_report
from timetier.actors.runtime.local_ray import LocalRay
from timetier.benchmarks.growth import least_moves, text

pytestmark = pytest.mark.long


def test_the_least_moves_are_those_that_give_each_group_its_share() -> None:
    before = np.array([0, 0, 0, 0, 1, 1], dtype=np.uint16)
    assert least_moves(before, np.array([0, 0, 1, 2, 1, 2], dtype=np.uint16)) == 2
    assert least_moves(before, before[::-1]) == 0, "although four were moved"


@pytest.mark.release
def test_a_small_run_moves_half_of_the_buckets_and_fails_no_call(local_ray: LocalRay, ray_folder: Path) -> None:
    report = quick_report("growth", ray_folder=ray_folder)
    assert report["failed"] == 0, report["errors"]
    (step,) = report["steps"]
    assert (step["buckets"], step["moved_to_least"]) == (512, 1.0)
    assert step["mb"] > 0
    assert step["read_p99_to_rest"] > 0
    assert [phase["phase"] for phase in report["phases"]] == ["1 group", "2 start", "1 -> 2", "2 delete", "2 groups"]
    assert "1 -> 2" in text(report)
