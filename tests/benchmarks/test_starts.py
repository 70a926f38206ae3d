"""The benchmark of starts runs."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_each_kind_of_store_is_measured() -> None:
    medians = quick_report("starts")["medians"]
    assert set(medians) == {"local_s", "further_s", "peak_mb", "dev_s", "up_s"} and min(medians.values()) > 0
