"""Each test is in a tier. `.ci/run` keeps a test of each guarantee, and `.ci/full` has all other cited proofs."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from .simulation.biased_plans import PLANS

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent
GUARANTEES = (ROOT / "docs/reference/guarantees.md").read_text()
PROMISES = (ROOT / "docs/internals/promises.md").read_text()
CITED = {  # by promise: a section, or each of its subsections
    section.partition("\n")[0]: " ".join(re.findall(r"\*Checked by\*(.*?)(?:\n\n|\Z)", section, re.DOTALL))
    for section in re.split(r"\n###? ", re.sub(r"\n## .*\n(?=\n### )", "", PROMISES))[1:]
}
BENCHMARKS = ("tests/benchmarks/", "tests/integrations/test_benchmark.py")

LIST_COMMANDS = """
import json, plans
print(json.dumps({name: [step.command for lane in plan for step in lane] for name, plan in plans.PLANS.items()}))
"""
LIST_MARKERS = """
import json, pathlib, pytest, sys

class Lister:
    def pytest_collection_finish(self, session):
        markers = {test.nodeid: [marker.name for marker in test.iter_markers()] for test in session.items}
        pathlib.Path(sys.argv[1]).write_text(json.dumps(markers))

sys.exit(pytest.main(["--collect-only", "-qq", "-p", "no:cacheprovider", "tests"], plugins=[Lister()]))
"""


@pytest.fixture(scope="module")
def commands() -> dict[str, list[str]]:
    """By script."""
    return dict(json.loads(subprocess.check_output([sys.executable, "-c", LIST_COMMANDS], cwd=ROOT / ".ci")))


@pytest.fixture(scope="module")
def markers(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """By test."""
    listed = tmp_path_factory.mktemp("gate") / "markers.json"
    environment = os.environ | {"PYTEST_ADDOPTS": ""}
    subprocess.run([sys.executable, "-c", LIST_MARKERS, listed], cwd=ROOT, env=environment, check=True)
    return dict(json.loads(listed.read_text()))


@pytest.fixture(scope="module")
def tiers(commands: dict[str, list[str]], markers: dict[str, list[str]]) -> dict[str, set[str]]:
    """The tests of each script. A step with a path or any other option of pytest does not count."""
    whole = r"(?:PYTHONHASHSEED=0 )?pytest(?: -qx| -n \d| -p no:cacheprovider| --file-durations=\d+| -m '([^']*)')*"
    found = {}
    for script, its in commands.items():
        steps = [f"({step[1] or 'not long'})" for command in its if (step := re.fullmatch(whole, command))]
        selection = compile(" or ".join(steps), script, "eval")
        found[script] = {
            test
            for test, names in markers.items()
            if eval(selection, {}, defaultdict(bool, dict.fromkeys(names, True)))
        }
    return found


def files_in(citation: str) -> list[str]:
    files = re.findall(r"`(\S+\.py)`", citation)
    return files + [f"benchmarks/test_{name}.py" for name in re.findall(r"-m benchmarks\.(\w+)", citation)]


def those_in(files: list[str], tests: set[str]) -> set[str]:
    ends = tuple(f"/{file}" for file in files)
    return {test for test in tests if test.partition("::")[0].endswith(ends)}


def test_each_test_is_in_exactly_one_tier(markers: dict[str, list[str]], tiers: dict[str, set[str]]) -> None:
    assert all(tiers.values())
    assert [test for test in markers if sum(test in tests for tests in tiers.values()) != 1] == []


def test_each_guarantee_keeps_a_test_in_the_gate(tiers: dict[str, set[str]]) -> None:
    assert len(CITED) > 40
    promised, guaranteed = (re.findall(r"^##+ (.*)", page, re.MULTILINE) for page in (PROMISES, GUARANTEES))
    sections = re.findall(r"^## (.*)", PROMISES, re.MULTILINE)
    assert guaranteed == [*sections, "What is not guaranteed"] and len(set(promised)) == len(promised)
    assert [name for name, citation in CITED.items() if not those_in(files_in(citation), tiers["run"])] == []


def test_every_cited_file_and_benchmark_runs_whole(tiers: dict[str, set[str]]) -> None:
    files = [*files_in(" ".join(CITED.values())), "chaos/test_chaos.py", "test_tutorial.py"]
    present = [str(path) for path in (ROOT / "tests").rglob("*.py")]
    assert len(files) > 80
    assert [file for file in files if not any(path.endswith(f"/{file}") for path in present)] == []
    assert those_in(files, tiers["soak"]) == set()


def test_every_cited_plan_exists() -> None:
    """Each plan runs as the control of a planted bug, or else in `simulation/test_planted.py`."""
    names = re.findall(r"`([^`]*)`", " ".join(CITED.values()))
    named = {name for name in names if "." not in name and not name.startswith("timetier ")}
    assert len(named) > 10 and named <= set(PLANS)


def test_the_gate_has_the_readme_all_planted_bugs_the_fixed_seeds_chaos_and_an_upgrade(
    commands: dict[str, list[str]], markers: dict[str, list[str]], tiers: dict[str, set[str]]
) -> None:
    gate = commands["run"]
    assert {"run_the_demo", "pytest -qx --file-durations=10"} <= set(gate)
    assert any(re.fullmatch(r"python -m tests.simulation --planted --max-seeds \d+", command) for command in gate)
    assert those_in(["simulation/test_simulation.py", "simulation/test_planted.py"], tiers["full"]) == set()
    assert any("chaos" in markers[test] for test in tiers["run"])
    assert any("test_previous_release.py::test_an_upgrade_" in test for test in tiers["run"])


def test_the_second_tier_has_all_events_of_machines_and_both_ends_of_the_versions(
    commands: dict[str, list[str]],
) -> None:
    newest = re.findall(r'requires-python = ".*<3\.(\d+)"', (ROOT / "pyproject.toml").read_text())
    steps = {"python -m tests.machines", "test_the_lowest_versions", f"test_the_newest_python 3.{int(newest[0]) - 1}"}
    assert steps <= set(commands["full"])


@pytest.mark.parametrize("script", ["full", "soak"])
def test_a_later_tier_installs_all_that_the_gate_installs(commands: dict[str, list[str]], script: str) -> None:
    installing = {command for command in commands["run"] if command.startswith(("install_", "add_the_"))}
    assert "add_the_apps" in installing
    assert installing <= set(commands[script])


def test_the_soak_has_only_further_seeds_and_benchmarks(tiers: dict[str, set[str]]) -> None:
    others = {test.partition("[")[0] for test in tiers["soak"] if not test.startswith(BENCHMARKS)}
    assert others - {test.partition("[")[0] for test in tiers["run"] | tiers["full"]} == set()
