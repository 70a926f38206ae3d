"""The benchmark of backups works."""

from __future__ import annotations

import pytest
from support.benchmark_run import ROOT, quick_report


@pytest.mark.soak
def test_the_pause_and_the_cpu_of_a_backup_are_measured() -> None:
    report = quick_report("backups", "--earlier", str(ROOT))
    assert all(figures["ratio"] > 0 for figures in report["cpu_s"].values())
    assert report["cuts"] >= 2 and all(figures["median"] > 0 for figures in report["pause_ms"].values())
