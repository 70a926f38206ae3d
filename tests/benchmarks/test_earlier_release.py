"""Benchmarks with `--earlier` run the previous release, whose modules have other names."""

from __future__ import annotations

from pathlib import Path

import pytest
from programs.releases import PREVIOUS_COMMIT, unpack
from support.benchmark_run import quick_report

pytestmark = pytest.mark.soak


@pytest.fixture
def earlier(tmp_path: Path) -> tuple[str, str]:
    unpack(PREVIOUS_COMMIT, tmp_path / "earlier", "benchmarks", "local_store", "tests/helpers")
    return "--earlier", str(tmp_path / "earlier")


def test_it_reads_the_model_of_years(earlier: tuple[str, str]) -> None:
    (systems,) = quick_report("lifetime", "--part", "years", *earlier)["windows"].values()
    assert systems["earlier"]["page_cpu_ms"] > 0


def test_it_reads_the_sunk_sample(earlier: tuple[str, str]) -> None:
    turns = quick_report("lifetime", "--part", "first", *earlier)["turns"]
    assert turns["page"]["earlier"][0]["cold"] > 0


def test_it_runs_the_mix_on_a_disk(earlier: tuple[str, str]) -> None:
    report = quick_report("disk", "--prefilled", "--system", "earlier", "--workload", "items", *earlier)
    assert {one["system"] for one in report["slices"] if one["timing"]["calls"]} == {"earlier"}
