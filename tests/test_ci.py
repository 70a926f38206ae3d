"""The steps of `.ci/run` let no failure pass and leave no process; pytest names failures early, and slow files."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.waiting import TIMEOUT_S, until
from timetier.actors.runtime.processes import start_time

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent


def run_steps(folder: Path, lines: str) -> subprocess.CompletedProcess[str]:
    script = f'set -euo pipefail; source "$0"; work=$PWD; trap end_steps EXIT; {lines}'
    command = ["bash", "-c", script, str(ROOT / ".ci/steps.sh")]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


@pytest.mark.parametrize("how", ["step", "beside", "when_idle"])
@pytest.mark.parametrize(("program", "status", "result"), [("true", 0, "passed"), ("false", 1, "FAILED")])
def test_each_step_decides_the_status_and_later_ones_still_run(
    tmp_path: Path, how: str, program: str, status: int, result: str
) -> None:
    done = run_steps(tmp_path, f"{how} one {program}; wait_for_steps; step two true; stop_if_failed")
    assert done.returncode == status, done.stderr
    listed = re.findall(r"== (\w+) in +\d+ s.*: (\w+)", done.stdout.partition("== all steps")[2])
    assert listed == [(result, "one"), ("passed", "two")]


@pytest.mark.parametrize("how", ["step", "beside"])
def test_an_error_in_the_middle_of_a_function_fails_its_step(tmp_path: Path, how: str) -> None:
    done = run_steps(tmp_path, f"both() {{ false; true; }}; {how} one both; wait_for_steps; stop_if_failed")
    assert done.returncode == 1
    assert "FAILED" in done.stdout


@pytest.mark.parametrize("how", ["beside", "when_idle"])
def test_steps_in_the_background_end_with_the_run(tmp_path: Path, how: str) -> None:
    run_steps(tmp_path, f"{how} one sh -c 'echo $$ >pid; exec sleep 900'; until [[ -s pid ]]; do sleep 0.05; done")
    pid = int((tmp_path / "pid").read_text())
    until(lambda: not start_time(pid), "the end of the step")


def test_a_failure_is_named_before_the_next_test_runs_and_files_have_times(tmp_path: Path) -> None:
    (tmp_path / "test_two.py").write_text("def test_bad(): assert 1 == 2\ndef test_next(): print('the next one')\n")
    command = [sys.executable, "-m", "pytest", "-p", "conftest", "-qs", "--file-durations=1", "test_two.py"]
    paths = os.pathsep.join([str(ROOT / "tests"), str(ROOT / "tests/helpers")])
    environment = os.environ | {"PYTHONPATH": paths, "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command += ["-p", "_hypothesis_pytestplugin"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert re.search(r"FAILED in call: test_two.py::test_bad\n.*assert 1 == 2\nthe next one", done.stdout), done
    assert re.search(r"\ds main test_two.py\n.*\ds main in all", done.stdout)
