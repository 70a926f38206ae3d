"""`.ci/run` has every proof that guarantees.md cites, and `.ci/soak` only more of the same."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from .simulation.biased_plans import PLANS

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent
CITED = " ".join(
    re.findall(r"\*Checked by\*(.*?)(?:\n\n|\Z)", (ROOT / "docs/reference/guarantees.md").read_text(), re.S)
)
BENCHMARKS = ("tests/benchmarks/", "tests/integrations/test_benchmark.py")


@pytest.fixture(scope="module")
def commands() -> list[str]:
    program = "from plans import GATE; print(*(step.command for lane in GATE for step in lane), sep='\\n')"
    return subprocess.check_output([sys.executable, "-c", program], cwd=ROOT / ".ci", text=True).splitlines()


@pytest.fixture(scope="module")
def selection(commands: list[str]) -> str:
    """The markers of what the gate runs. A step with a path or any other option of pytest does not count."""
    whole = r"(?:PYTHONHASHSEED=0 )?pytest(?: -qx| -n \d| -p no:cacheprovider| --file-durations=\d+| -m '([^']*)')*"
    return " or ".join(f"({found[1] or 'not long'})" for command in commands if (found := re.fullmatch(whole, command)))


@pytest.fixture(scope="module")
def left_out(selection: str) -> list[str]:
    return collected(f"not ({selection})", "tests")


def collected(markers: str, *paths: str) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider", "-m", markers, *paths]
    listed = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTEST_ADDOPTS": ""}, text=True)
    return re.findall(r"^tests/\S+::.*", listed, re.MULTILINE)


def test_every_cited_file_and_benchmark_runs_whole(left_out: list[str]) -> None:
    files = re.findall(r"`(\S+\.py)`", CITED)
    files += [f"benchmarks/test_{name}.py" for name in re.findall(r"-m benchmarks\.(\w+)", CITED)]
    files += ["chaos/test_chaos.py", "test_tutorial.py"]
    present = [str(path) for path in (ROOT / "tests").rglob("*.py")]
    assert len(files) > 80
    assert [file for file in files if not any(path.endswith(f"/{file}") for path in present)] == []
    assert [test for test in left_out if any(f"/{file}::" in test for file in files)] == []


def test_every_cited_plan_exists() -> None:
    """Each plan runs as the control of a planted bug, or else in `simulation/test_planted.py`."""
    named = {name for name in re.findall(r"`([^`]*)`", CITED) if "." not in name and not name.startswith("timetier ")}
    assert len(named) > 10 and named <= set(PLANS)


def test_all_planted_bugs_all_events_of_machines_and_the_lowest_versions_run(commands: list[str]) -> None:
    assert {"python -m tests.machines", "test_the_lowest_versions"} <= set(commands)
    assert any(re.fullmatch(r"python -m tests.simulation --planted --max-seeds \d+", command) for command in commands)


def test_only_further_seeds_and_benchmarks_are_left_out(left_out: list[str], selection: str) -> None:
    others = {test.partition("[")[0] for test in left_out if not test.startswith(BENCHMARKS)}
    in_gate = collected(selection, *{test.partition("::")[0] for test in others})
    assert others - {test.partition("[")[0] for test in in_gate} == set()
