"""The benchmark of idempotency keys runs."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_each_workload_is_measured_with_and_without_keys() -> None:
    workloads = quick_report("keyed_writes")["workloads"]
    assert len(workloads) == 5 and all(one["plain_us"] > 0 < one["keyed_us"] for one in workloads.values())
