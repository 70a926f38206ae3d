"""The steps of `.ci/run` let no failure pass and leave no process; pytest names failures early, and slow files."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.waiting import TIMEOUT_S
from timetier.actors.runtime.processes import start_time

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent


# Its parent ends at once, as that of Ray's processes does.
DAEMON = "(setsid sh -c 'echo $$ >pid; exec sleep 900' &); until [[ -s pid ]]; do sleep 0.05; done"
COMPUTES = "import time\nwhile time.process_time() < 1: pass"


def run_lanes(
    folder: Path, *lanes: list[tuple[object, ...]], keep_going: bool = False
) -> tuple[int, dict[str, str], str]:
    """Return the exit status, the result of each step, and the output."""
    (folder / "prelude").write_text('cd "$work"; both() { false; true; }')
    program = f"""
from lanes import *
plan = [[Step(*step) for step in lane] for lane in {lanes}]
variables = {{"work": sys.argv[1]}}
sys.exit(run_plan(plan, prelude=Path(sys.argv[1], "prelude"), variables=variables, keep_going={keep_going}))
"""
    command = [sys.executable, "-c", program, str(folder)]
    done = subprocess.run(command, cwd=ROOT / ".ci", capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    rows = re.findall(r"^(\w+)(?: +\d+){4}  (\w+)$", done.stdout, re.MULTILINE)
    return done.returncode, {name: result for result, name in rows}, done.stdout + done.stderr


def test_lanes_run_side_by_side_and_wait_where_they_say_so(tmp_path: Path) -> None:
    status, results, output = run_lanes(
        tmp_path,
        [("last", "cat second", ("waits",))],
        [("waits", "until [[ -e first ]]; do sleep 0.05; done; echo its output >second")],
        [("first", "touch first")],
    )
    assert (status, results) == (0, dict.fromkeys(("first", "waits", "last"), "passed"))
    assert "its output" in output


@pytest.mark.parametrize("command", ["false", "both", "false; true", "false | true", "kill -9 $$", "kill -9 $PPID"])
def test_any_error_fails_its_step_and_the_run(tmp_path: Path, command: str) -> None:
    assert run_lanes(tmp_path, [("one", command), ("two", "true")])[:2] == (1, {"one": "FAILED"})


def test_a_failure_stops_the_other_lanes_which_clean_up_and_leave_no_process(tmp_path: Path) -> None:
    endless = f"trap 'touch cleaned; exit' INT; {DAEMON}; touch runs; while true; do sleep 0.05; done"
    found = run_lanes(tmp_path, [("endless", endless)], [("red", "until [[ -e runs ]]; do sleep 0.05; done; false")])
    assert found[:2] == (1, {"red": "FAILED", "endless": "stopped"})
    assert (tmp_path / "cleaned").exists()
    assert not start_time(int((tmp_path / "pid").read_text()))


def test_keep_going_skips_only_what_needs_a_failed_step(tmp_path: Path) -> None:
    status, results, output = run_lanes(
        tmp_path,
        [("indirect", "touch wrong", ("direct",)), ("ordered", "test -e ended", (), ("red", "direct"))],
        [("red", "touch ended; false"), ("direct", "touch wrong", ("red",)), ("next", "touch next")],
        [("beside", "until [[ -e next ]]; do sleep 0.05; done"), ("last", "touch wrong", ("red",))],
        keep_going=True,
    )
    skipped = dict.fromkeys(("direct", "indirect", "last"), "skipped")
    assert (status, results) == (
        1,
        {"red": "FAILED"} | skipped | dict.fromkeys(("ordered", "next", "beside"), "passed"),
    )
    assert "direct: skipped, since it needs red" in output
    assert not (tmp_path / "wrong").exists()


@pytest.mark.parametrize("script", ["run", "full", "soak"])
@pytest.mark.parametrize("failing", ["", "simulated", "chaos manual lint uncompiled", "environment"])
def test_in_the_real_plans_only_a_failed_installation_costs_other_steps(script: str, failing: str) -> None:
    program = f"""
import main
for lane in main.PLANS[{script!r}]:
    lane[:] = [step._replace(command="false" if step.name in {failing.split()} else "true") for step in lane]
print(*(step.name for lane in main.PLANS[{script!r}] for step in lane), flush=True)
raise SystemExit(main.main())
"""
    command = [sys.executable, "-c", program, script, "--keep-going"]
    done = subprocess.run(command, cwd=ROOT / ".ci", capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    others = "skipped" if failing == "environment" else "passed"
    expected = {name: "FAILED" if name in failing.split() else others for name in done.stdout.splitlines()[0].split()}
    rows = re.findall(r"^(\w+)(?: +\d+){4}  (\S+)$", done.stdout, re.MULTILINE)
    assert {name: result for result, name in rows} == expected | {"programs": "passed"}
    assert done.returncode == bool(failing)


def test_a_step_that_can_never_begin_is_no_success(tmp_path: Path) -> None:
    status, _, output = run_lanes(tmp_path, [("one", "true", ("misspelt",))])
    assert status == 1 and "wait for ever" in output


def test_the_cpu_time_of_a_step_includes_its_daemons(tmp_path: Path) -> None:
    command = f"( ({sys.executable} -c '{COMPUTES}'; touch done) &); until [[ -e done ]]; do sleep 0.3; done"
    assert re.search(r" [1-9]\d* s of CPU", run_lanes(tmp_path, [("one", command)])[2])


def test_an_unknown_step_is_told_with_the_known_ones() -> None:
    done = subprocess.run([ROOT / ".ci/run", "lnt"], capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 2 and re.search("no step is called 'lnt': choose from .*lint", done.stderr)


def test_a_failure_is_named_before_the_next_test_runs_and_files_have_times(tmp_path: Path) -> None:
    (tmp_path / "test_two.py").write_text("def test_bad(): assert 1 == 2\ndef test_next(): print('the next one')\n")
    command = [sys.executable, "-m", "pytest", "-p", "conftest", "-qs", "--file-durations=1", "test_two.py"]
    paths = os.pathsep.join([str(ROOT / "tests"), str(ROOT / "tests/helpers")])
    environment = os.environ | {"PYTHONPATH": paths, "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command += ["-p", "_hypothesis_pytestplugin"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert re.search(r"FAILED in call: test_two.py::test_bad\n.*assert 1 == 2\nthe next one", done.stdout), done
    assert re.search(r"CPU s\n( +[\d.]+){2}  test_two.py\n( +[\d.]+){2}  in all", done.stdout)
    assert re.search(r"costliest tests.*\n.*CPU s\n( +[\d.]+){2}  test_two.py::test_(bad|next)\n=", done.stdout)


def test_the_summary_of_a_run_names_the_costliest_tests_of_all_its_steps(tmp_path: Path) -> None:
    def reporting(cpu_s: float, test: str) -> str:
        return f"printf '%s\\t%s\\n' {cpu_s} {test} >>$TEST_COSTS_FILE"

    steps = [("one", reporting(9.5, "cheaper")), ("two", reporting(12.0, "dearer"))]
    assert re.search(r"costliest tests.*\n.*\n +12.0  dearer\n +9.5  cheaper\n", run_lanes(tmp_path, [*steps])[2])
