"""The benchmark of faults of one node runs."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.full  # no soak test, since promises.md cites this benchmark
def test_a_disk_a_link_and_a_cold_disk_are_measured_and_no_call_fails() -> None:
    trials = quick_report("bad_disk", "--no-etcd")["trials"]
    assert {trial["fault"] for trial in trials} == {"slow-flush", "slow-link", "slow-cold"}
    assert all(trial["during"]["rate"] > 0 == trial["failed"] for trial in trials)
