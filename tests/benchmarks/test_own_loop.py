"""The paired run of TimeTier's event loop and asyncio's works."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_each_workload_is_measured_on_both_loops() -> None:
    workloads = quick_report("own_loop")["workloads"]
    assert len(workloads) == 5
    assert all(0 < one["lower_quartile"] <= one["speed"] <= one["upper_quartile"] for one in workloads.values())
