"""The benchmark of all calls lacks none, and works."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from support.benchmark_run import quick_report
from timetier.benchmarks.calls.caller import HTTP, INTERFACES, LOCAL, POSTGRES
from timetier.benchmarks.calls.cases import CASES
from timetier.benchmarks.calls.data import Data
from timetier.benchmarks.harness.processes import start_family_clock

from ..chaos.calls import public_calls


def test_each_public_call_has_a_case() -> None:
    assert {case.call for case in CASES} == public_calls()
    assert len({case.name for case in CASES}) == len(CASES)
    assert all(len(case.input.repeats) == 2 for case in CASES if case.input.unit)


def test_the_data_follow_from_the_seed() -> None:
    first, again, other = (Data(seed, owners=3, each=4, long=5).rows(is_typed=False) for seed in (1, 1, 2))
    assert first == again != other and len(first) == 17


def test_the_cpu_of_a_process_that_starts_and_ends_is_counted() -> None:
    seconds = start_family_clock()
    subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.2: pass"], check=True)
    assert seconds() >= 0.15


@pytest.mark.soak
def test_each_case_is_measured_on_each_of_its_interfaces(ray_session: None, ray_folder: Path) -> None:
    figures = quick_report("calls", ray_folder=ray_folder)["figures"]
    assert set(figures) | {POSTGRES} == set(INTERFACES)
    for interface, cases in figures.items():
        assert set(cases) == {case.name for case in CASES if interface in case.interfaces}
    assert all(one["call_us"] > 0 for name in (HTTP, LOCAL) for one in figures[name]["Table.put"].values())
