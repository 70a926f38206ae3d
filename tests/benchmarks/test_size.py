"""`benchmarks.size`: a small run passes all phases, and has figures of each."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.benchmark_run import quick_report
from timetier.actors.runtime.local_ray import LocalRay
from timetier.benchmarks.size.run import text

pytestmark = pytest.mark.long


@pytest.mark.soak
def test_a_small_run_measures_each_phase(local_ray: LocalRay, ray_folder: Path) -> None:
    report = quick_report("size", ray_folder=ray_folder)
    phases = report["runs"][0]["phases"]
    assert list(phases) == ["load", "mix", "sink", "rejoin", "restart"]
    assert all(figures["storage_memory_mb"] > 10 and figures["storage_disk_mb"] > 0 for figures in phases.values())
    assert phases["mix"]["calls_per_s"] > 0 and phases["sink"]["rows"] > 0
    assert text(report).count("2,000 items") == len(phases)
    assert all(cost["now"] > 0 for cost in report["costs"].values()) and "rejoin_s_a_gb" in text(report)
    assert {"load_us_an_item_at_100", "write_us_an_item_at_3"} <= set(report["costs"])
    assert report["large"][0]["rejoin_s"] > 0
    assert report["killed"][0]["restore_again_seconds"] > 0
    jobs = "load", "export", "backup", "sink", "rejoin", "restore"
    assert all(report["real"][0][f"{job}_cpu_s"] > 0 for job in jobs)
    assert [side["read_mib_per_s"] > 0 for side in report["scrub"]] == [False, True, True]
    assert report["groups"]["2"]["backup_tasks"] > 0 and "2 groups to 1" in text(report)
