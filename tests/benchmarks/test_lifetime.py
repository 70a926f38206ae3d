"""`benchmarks.lifetime`: its verdicts follow from its samples, and each part works at a tiny size."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support.benchmark_run import ROOT, quick_report
from timetier.actors.runtime.local_ray import LocalRay
from timetier.benchmarks.lifetime.feed_report import summary
from timetier.benchmarks.systems.servers import Postgres

pytestmark = pytest.mark.long


def report_with(bytes_a_day: int, timelines_a_day: int) -> dict[str, Any]:
    level = {"items": 1_000_000, "cold_bytes": 100e6, "storage_rss_mb": 100, "cache_rss_mb": 100, "cold_rss_mb": None}
    samples = [
        {**level, "day": day, "timelines": day * timelines_a_day, "storage_bytes": 10e6 + day * bytes_a_day}
        for day in range(5, 1_096, 5)
    ]
    for sample in samples[::2]:
        sample["cold_rss_mb"] = 100
    prices = {"storage_gb_month": 0.1, "cold_gb_month": 0.02}
    return {"samples": samples, "copies": 3, "ssd_bytes_per_item": 100, "prices": prices}


def test_storage_may_grow_with_the_timelines_but_not_with_age() -> None:
    assert summary(report_with(0, 0))["levels_off"]
    assert summary(report_with(60_000, 100))["levels_off"]
    assert not summary(report_with(60_000, 0))["levels_off"]


def test_the_saving_compares_both_tiers_with_all_copies_on_ssds() -> None:
    assert summary(report_with(0, 0))["saving"] == pytest.approx(1 - (10 * 0.1 + 100 * 0.02) / (300 * 0.1))


@pytest.mark.soak
def test_a_short_feed_is_sampled_saved_and_drawn_again(local_ray: LocalRay, ray_folder: Path, tmp_path: Path) -> None:
    saved, plot = tmp_path / "run.json", tmp_path / "run.svg"
    report = quick_report("lifetime", "--save", str(saved), ray_folder=ray_folder)
    assert (report["errors"], report["wrong_owners"]) == ({}, [])
    assert report["samples"][-1]["storage_bytes"] > 0
    assert json.loads(saved.read_text())["samples"] == report["samples"]
    command = [sys.executable, "-m", "benchmarks.lifetime", "--load", str(saved), "--plot", str(plot)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert "the tiers save" in done.stdout
    assert "storage tier per day of that age" in done.stdout
    assert "storage tier</text>" in plot.read_text()


@pytest.mark.soak
def test_a_small_table_sinks_as_a_whole() -> None:
    report = quick_report("lifetime", "--part", "table")
    before, after = report["before"], report["after"]
    assert before["log_records"] >= report["size"]["items"]
    assert after["cold_bytes"] > before["cold_bytes"]
    assert after["tiers_cold_bytes"] == pytest.approx(after["cold_bytes"], rel=0.1)


@pytest.mark.soak
def test_a_small_bucket_is_built_read_and_sunk() -> None:
    report = quick_report("lifetime", "--part", "bucket")
    assert report["link_bytes"] > 16 * report["owners"]
    assert report["links_in_memory_bytes"] > report["windows"] * 16 * report["owners"]
    assert (report["deletion_run"]["rows"], report["window_run"]["rows"]) == (0, report["owners"] - 1)


@pytest.mark.soak
def test_a_small_model_of_years_is_read_and_erased() -> None:
    (systems,) = quick_report("lifetime", "--part", "years")["windows"].values()
    # Windows 630 to 643: the end of a year, two quarters, and two months.
    assert systems["this release"]["links_a_bucket"] == 5 and systems["this release"]["tiers_a_month_10"] > 0
    assert list(systems) == ["this release"] + ["PostgreSQL"] * (Postgres().why_missing() is None)
    assert all(figures["page_cpu_ms"] > 0 for figures in systems.values())


@pytest.mark.soak
def test_first_reads_of_a_small_sample_are_right_on_every_system() -> None:
    turns = quick_report("lifetime", "--part", "first", "--from-disk", "0.5")["turns"]
    systems = ["this release", "nothing sunk"] + ["PostgreSQL"] * (Postgres().why_missing() is None)
    assert len(turns) == 5 and all(list(of_workload) == systems for of_workload in turns.values())
    assert turns["page"]["this release"][0]["cold"] > turns["page"]["nothing sunk"][0]["cold"]


@pytest.mark.soak
def test_a_round_among_some_files_gets_only_those_with_deletions() -> None:
    _, quiet, _, busy = quick_report("lifetime", "--part", "files")["MinIO"]
    assert quiet["requests"].get("GET", 0) < 10 < busy["written"] <= busy["requests"]["PUT"]
