"""The benchmarks of ordinary calls work."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_each_workload_of_a_blocking_program_is_measured() -> None:
    groups = quick_report("ordinary")["groups"]
    assert set(groups["cluster"]) == set(groups["local"]) and len(groups["local"]) == 14
    assert all(systems["timetier"]["cpu_us"] > 0 for systems in groups["cluster"].values())
    assert sum(systems["sqlite"]["our_cpu"] > 0 for systems in groups["local"].values() if "sqlite" in systems) == 7


@pytest.mark.soak
@pytest.mark.parametrize("group", ["tls", "unpickled", "forked"])
def test_a_blocking_program_is_measured_with_other_kinds_of_store(group: str) -> None:
    workloads = quick_report("ordinary", "--group", group, "--workload", "chat")["groups"][group]
    assert workloads["chat"]["timetier"]["cpu_us"] > 0


@pytest.mark.soak
def test_each_shape_of_a_read_is_measured() -> None:
    calls = quick_report("read_shapes")["calls"]
    assert len(calls) == 8
    assert all(0 < cost["client_us"] < cost["cpu_us"] for cost in calls.values())


@pytest.mark.soak
@pytest.mark.parametrize("part", ["first", "steady"])
def test_feeds_are_paired_with_another_checkout(part: str) -> None:
    (turn,) = quick_report("feeds", "--part", part)["turns"]["long"]
    assert all(earlier > 0 < now for earlier, now in turn.values()) and len(turn) >= 2


@pytest.mark.soak
def test_each_reader_scans_with_each_filter() -> None:
    readers = quick_report("scans")["cpu_ms"]["cold"]
    assert len(readers) == 5 and all(len(cpu_ms) == 4 and cpu_ms["all"] > 0 for cpu_ms in readers.values())


@pytest.mark.soak
def test_each_call_is_paired_with_another_checkout() -> None:
    (workloads,) = quick_report("pairs")["ratios"].values()
    assert len(workloads) == 10
    assert all(ratio > 0 for figures in workloads.values() for ratio in figures.values())


@pytest.mark.soak
def test_a_call_is_paired_with_another_python(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\ntouch "$0.used"\nexec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o700)
    ratios = quick_report("pairs", "--python", str(python), "--workload", "get1")["ratios"]
    assert list(ratios) == [str(python)] and ratios[str(python)]["get1"]["cpu"] > 0
    assert python.with_suffix(".used").exists()
