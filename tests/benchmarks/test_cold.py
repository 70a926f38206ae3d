"""`benchmarks.cold`: every part works at a small size, and reports what it promises."""

from __future__ import annotations

from typing import Any

import pytest
from support.benchmark_run import quick_report
from timetier.benchmarks.cold.run import text

pytestmark = pytest.mark.minio

PARTS = ["sink", "reads", "scrub", "rebuild", "idle", "objects"]


@pytest.fixture(scope="module")
def report() -> dict[str, Any]:
    return quick_report("cold", *(f"--part={part}" for part in PARTS))


@pytest.mark.soak
def test_a_small_run_reports_the_sink_reads_scrubbing_a_rebuild_and_idle_runs(report: dict[str, Any]) -> None:
    sink, reads, idle = report["sink"], report["reads"], report["idle"]
    assert sink["items"] >= 10_000
    assert sink["items_per_s"] > 0
    assert 0 < sink["bytes_per_item"]["cold"] < sink["bytes_per_item"]["raw"]
    assert sink["read_by"]["pyarrow"]["rows"] == sink["items"]
    assert sink["files"]["blocks"] > 0
    for how in ("disk", "page_cache"):
        assert 1 <= reads["file_reads"][how]["median"] <= 2, "one read, maybe after one that doesn't wait for the disk"
        assert 0 < reads["us"][how]["median"] <= reads["us"][how]["p99"]
    assert reads["file_reads"]["decoded"]["median"] == 0
    assert report["scrub"]["scrub_mb_per_s"] > 0
    assert report["rebuild"]["mb_per_s"] > 0
    assert idle["timelines"] == 1_000
    assert idle["idle_s"]["median"] > 0
    assert [part.split()[0] for part in text(report).split("\n\n")] == PARTS


@pytest.mark.soak
def test_a_small_run_counts_the_requests_to_an_object_store(report: dict[str, Any]) -> None:
    found = report["objects"]
    assert found["sink"]["requests"]["PUT"] >= found["sink"]["files"] > 0
    # On a slow machine a GET may be repeated.
    assert 1 <= found["pages"]["requests"] <= 2 and 1 <= found["crowds"]["requests"] <= 2
    assert found["pages"]["requests_of_a_neighbour"] == found["feeds"]["requests_if_recent"] == 0
    assert 0 < found["feeds"]["requests"] <= 2 * found["feeds"]["owners"]
    assert 0 < found["scan"]["requests"] <= 2 * found["sink"]["files"]
    assert "64 readers of one block" in text(report)
