"""The benchmark of connections runs."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_each_way_to_connect_is_measured() -> None:
    ways = quick_report("connections")["ways"]
    assert set(ways) == {"unix", "tcp", "tls"} and ways["tls"]["small_kb"] > 0
