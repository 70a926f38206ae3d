"""`benchmarks.compare`: what it measures, and what it says of systems that are missing; its tables and its plot."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner
from support.benchmark_run import ROOT, quick_report
from support.waiting import until
from timetier.actors.control.launch import stop_cluster
from timetier.actors.runtime.processes import process_family
from timetier.benchmarks.compare.large import template
from timetier.benchmarks.compare.large.shape import FAULTS, LARGE, LongTail
from timetier.benchmarks.compare.rounds import within_rounds
from timetier.benchmarks.compare.run import main
from timetier.benchmarks.systems.feeds import COMPARED, measured_on
from timetier.benchmarks.systems.worker import NAMESPACE, PREFILLED_NAMESPACE
from timetier.jobs.bench.mix import Mix
from timetier.jobs.bench.report import figures
from timetier.jobs.bench.workloads import Timing

pytestmark = pytest.mark.long


def without_peers(folder: Path) -> dict[str, str]:
    """An environment with every program there is, but the servers of Redis, etcd and MongoDB, and without asyncpg."""
    programs, modules = folder / "programs", folder / "modules"
    for one in (programs, modules):
        one.mkdir()
    (modules / "sitecustomize.py").write_text("import sys; sys.modules['asyncpg'] = None")
    for place in os.environ["PATH"].split(os.pathsep):
        for program in Path(place).iterdir() if Path(place).is_dir() else ():
            if program.name not in ("redis-server", "etcd", "mongod") and not (programs / program.name).is_symlink():
                (programs / program.name).symlink_to(program)
    return {**os.environ, "PATH": str(programs), "PYTHONPATH": str(modules)}


@pytest.mark.soak
def test_without_the_peers_the_comparison_says_which_columns_are_missing_and_goes_on(
    ray_session: None, ray_folder: Path, tmp_path: Path
) -> None:
    plot = tmp_path / "plot.svg"
    options = ["--items", "2500", "--memory-items", "2500", "--seconds", "0.03", "--no-keep-awake"]
    options += ["--owners", "0", "--folder", str(tmp_path), "--plot", str(plot)]
    try:
        environment = without_peers(tmp_path)
        report = quick_report("compare", *options, ray_folder=ray_folder, environment=environment)
    finally:
        stop_cluster(NAMESPACE)
    assert "apt-get install redis-server" in report["missing"]["redis"]
    assert "apt-get install etcd-server" in report["missing"]["etcd"]
    assert "pip install asyncpg" in report["missing"]["postgres"]
    assert "conda-forge mongodb" in report["missing"]["mongodb"]
    assert "redis-server" in report["stderr"]
    assert list(report["figures"]) == list(COMPARED)
    assert all(set(found) == {"timetier"} for found in report["figures"].values())
    assert {"disk", "raw_disk", "decoded"} <= set(report["cold"]["us"])
    assert report["memory"]["timetier"]["after"] > 0
    assert "prepares_per_1000" in report["merging"]["put1000"]
    assert "<svg" in plot.read_text()


@pytest.mark.soak
def test_many_owners_are_measured_in_the_states_that_the_workloads_name(
    ray_session: None, ray_folder: Path, tmp_path: Path
) -> None:
    kept = tmp_path / "template"
    engine = template.engine(kept, LongTail.of(20_000))
    files = {path.name: path.read_bytes() for path in engine.iterdir()}
    # Without those that only add the restart of a node.
    chosen = [name for name in LARGE if name not in ("pages-empty", "replica-stopped")]
    options = ["--no-keep-awake", "--folder", str(tmp_path), "--template", str(kept)]
    try:
        report = quick_report("compare", *options, *(f"--workload={name}" for name in chosen), ray_folder=ray_folder)
    finally:
        stop_cluster(PREFILLED_NAMESPACE)
    assert f"writing {engine}" not in report["stderr"]
    assert {path.name: path.read_bytes() for path in engine.iterdir()} == files
    large = report["large"]
    counts = {name: {key: one["median"] for key, one in found.items()} for name, found in large["counts"].items()}
    assert list(large["figures"]) == [name for name in chosen if name not in FAULTS]
    assert counts["uncached1"]["hit_rate"] == counts["uncached50"]["hit_rate"] == 0
    assert counts["items-empty"]["pages_before"] == 0
    assert counts["items-warm"]["cache_mb"] > 0.9 * large["cache_mb"]
    assert counts["pages-warm"]["hit_rate"] > 0.5
    assert large["figures"]["items-empty"]["timetier"]["cpu_us_by_part"]["cache"] > 0, "of the new process"
    assert large["faults"]["replica-killed"]["healthy_per_s"] > 0
    assert "put-on-disk" in large["ratios"]
    assert ("pages-warm" in large["ratios"]) != ("redis" in large["missing"])
    shown = printed(tmp_path, {**report, "errors": ["one"]})
    assert all(LARGE[name].title in shown for name in chosen)
    assert "etcd is left out of these" in shown


def test_the_mix_reads_only_items_that_owners_of_the_long_tail_have() -> None:
    data = LongTail.of(20_000)
    keys = [step.key for step in Mix(data, np.random.default_rng(1)).steps(1_000, 1 << 62) if step.key]
    numbers = [int(owner[-8:]) for owner, _ in keys]
    assert min(numbers) < data.full < max(numbers)
    assert all(key[1] in data.times(number) for number, key in zip(numbers, keys, strict=True))


def test_a_ratio_pairs_slices_of_the_same_round_even_if_one_has_failed() -> None:
    rates = {"timetier": {0: 10.0, 1: 999.0, 2: 60.0}, "redis": {0: 5.0, 2: 20.0}}
    samples = [
        {"workload": "put1", "system": system, "repeat": repeat, "items_per_s": rate}
        for system, found in rates.items()
        for repeat, rate in found.items()
    ]
    assert within_rounds(samples, ("put1", "timetier"), ("put1", "redis")) == {"median": 2.5, "min": 2.0, "max": 3.0}
    assert within_rounds(samples, ("put1", "timetier"), ("put1", "etcd")) is None


@pytest.mark.soak
def test_an_interrupted_comparison_leaves_nothing_behind() -> None:
    # A socket's path is short, so pytest's folder can't be the one for temporary files.
    with tempfile.TemporaryDirectory(prefix="tt", dir="/tmp") as scratch:
        command = [sys.executable, "-m", "benchmarks.compare", "--system", "timetier"]
        environment = {**os.environ, "TMPDIR": scratch}
        with subprocess.Popen(command, stderr=subprocess.PIPE, cwd=ROOT, env=environment) as process:
            (record,) = until(
                lambda: list(Path(scratch).glob("tt-compare-*/timetier/ray/head.json")), "the Ray to be started"
            )
            head = json.loads(record.read_bytes())
            process.send_signal(signal.SIGINT)
            _, shown = process.communicate(timeout=600)
        assert process.returncode == 130, shown
        assert b"Traceback" not in shown
        assert list(Path(scratch).iterdir()) == []
        assert process_family(head["pid"], head["started"], f"TMPDIR={head['temp_dir']}/t") == {}


def test_a_comparison_of_nothing_but_missing_peers_fails(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.compare", "--system", "redis", "--system", "etcd"],
        cwd=ROOT,
        env={**os.environ, "PATH": str(tmp_path)},
        capture_output=True,
        timeout=600,
    )
    assert done.returncode == 1
    assert done.stdout == b""
    assert b"nothing to measure" in done.stderr
    assert b"Traceback" not in done.stderr


def made_report(rates: dict[str, float]) -> dict[str, Any]:
    """Three repeats of every workload with these rates; latencies are what one item takes."""
    timings = {
        system: [
            Timing(100, 100, 100 / rate / factor, {"p50": 1e6 / rate, "p99": 2e6 / rate}, {"client": 0.01})
            for factor in (1.0, 0.5, 2.0)
        ]
        for system, rate in rates.items()
    }
    return {
        "figures": {
            name: {system: figures(found) for system, found in timings.items() if measured_on(system, name)}
            for name in COMPARED
        },
        "options": {"repeats": 3, "seconds": 1.0, "items": 200_000},
        "machine": {"cores": 2, "cpu": "fast", "python": "Python 3", "file_system": "ext4", "load_before": 0.1},
        "cores_kept_awake": 2,
        "idle_cores": dict.fromkeys(rates, 0.01),
        "cold": {
            "blocks": 2,
            "rows_a_block": 4_096,
            "bytes_a_block": 700_000,
            "us": {"disk": {"median": 900, "min": 800, "max": 1_000}},
        },
        "memory": {
            "items": 1_000,
            "timetier": {"before": 0, "after": 80_000, "bytes_an_item": 80},
            "redis": {"before": 0, "after": 300_000, "bytes_an_item": 300},
        },
        "merging": {"put1000": {"fsyncs_per_batch": {"median": 0.8, "min": 0.7, "max": 1.2}}},
        "missing": {"etcd": "`apt-get install etcd-server`"},
        "errors": ["redis, slice: it failed"],
    }


def printed(tmp_path: Path, report: dict[str, Any], *options: str) -> str:
    """What the command prints of a saved report."""
    (tmp_path / "report.json").write_text(json.dumps(report))
    result = CliRunner().invoke(main, ["--load", str(tmp_path / "report.json"), *options], catch_exceptions=False)
    assert result.exit_code == 1, "the report has an error"
    return result.output


def test_a_saved_report_shows_rates_ratios_and_what_is_missing_or_has_failed(tmp_path: Path) -> None:
    shown = printed(tmp_path, made_report({"timetier": 3_000.0, "redis": 1_000.0}))
    assert "3.00x   0.33x   1.00x" in shown
    assert "3,000 (1,500 - 6,000)" in shown
    assert "ext4; Python 3" in shown
    assert "etcd is missing: `apt-get install etcd-server`" in shown
    assert "failed: redis, slice: it failed" in shown


def test_tables_say_that_etcd_has_no_feeds_and_postgresql_nothing_else(tmp_path: Path) -> None:
    rates = {"timetier": 300.0, "redis": 100.0, "etcd": 200.0, "postgres": 150.0}
    shown = printed(tmp_path, made_report(rates))
    assert "-: not measured, since etcd is not used for feeds, and PostgreSQL for nothing else" in shown
    rows = [
        line.split("  ") for line in shown.splitlines() if line.startswith(("single read  ", "feed of 200 authors"))
    ]
    cells = [[cell.strip() for cell in row if cell] for row in rows]
    assert cells[0] == ["single read", *["300 (150 - 600)", "100 (50 - 200)", "200 (100 - 400)", "-"]]
    title = "feed of 200 authors, newest 20, 64 callers"
    assert cells[1] == [title, *["300 (150 - 600)", "100 (50 - 200)", "-", "150 (75 - 300)"]]


def test_a_report_is_drawn_the_same_each_time(tmp_path: Path) -> None:
    report = made_report({"timetier": 3_000.0, "redis": 1_000.0, "postgres": 2_000.0})
    drawn = []
    for name in ("a.svg", "b.svg"):
        printed(tmp_path, report, "--plot", str(tmp_path / name))
        drawn.append((tmp_path / name).read_text())
    assert drawn[0] == drawn[1]
    assert "<dc:date>" not in drawn[0]
    assert drawn[0].count(">Redis</text>") == 4, "reads, writes, and feeds for two pages"
    assert drawn[0].count(">PostgreSQL</text>") == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--save", "missing/run.json"], "there is no folder"),
        (["--plot", "missing/run.svg"], "there is no folder"),
        (["--plot", "run.txt"], "must end in .svg or .png"),
        (["--load", __file__], "needs a file written by --save"),
        (["--owners", "5"], "at least 20,000"),
    ],
)
def test_options_that_cannot_work_are_refused_before_the_run(options: list[str], message: str) -> None:
    result = CliRunner().invoke(main, options)
    assert result.exit_code == 2
    assert message in result.output
