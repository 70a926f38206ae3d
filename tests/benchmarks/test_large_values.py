"""`benchmarks.large_values`: the largest value and batch pass real processes, whose memory the kernel reports."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.benchmark_run import quick_report
from timetier.benchmarks.large_values import text
from timetier.cluster.model.keys import MAX_LARGE_VALUE_BYTES

pytestmark = pytest.mark.full

VALUE_MB = MAX_LARGE_VALUE_BYTES / 1e6


def test_a_gateway_holds_no_raw_value_and_those_in_json_once(ray_session: None, ray_folder: Path) -> None:
    report = quick_report("large_values", ray_folder=ray_folder)
    print(text(report))
    calls = report["http"]["calls"]
    for call, values in (("put", 0), ("get", 0), ("timeline", 1), ("put_many", 4)):
        assert calls[call][0]["gateway_mb"] == pytest.approx(values * VALUE_MB, abs=0.75 * VALUE_MB), call
    for call, values in (("put", 0), ("get", 1), ("put_many", 0)):
        assert calls[call][0]["client_mb"] < (values + 0.75) * VALUE_MB, call
    assert all(one["per_s"] > 0 for way in ("ray", "http") for (one,) in report[way]["small"].values())
