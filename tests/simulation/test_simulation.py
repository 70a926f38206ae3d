"""The simulator itself: it finds planted bugs, has no false positives, and repeats a run event by event."""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from timetier.cluster.nodes.replica.state.core import Core
from timetier.cluster.nodes.replica.state.timeline import Timeline

from .__main__ import main
from .biased_plans import PLANS
from .plan import make_plan
from .runner import run_plan
from .shrink import shrink
from .world import World

ROOT = Path(__file__).parents[2]
FOUND_FAULTS = [("everything", seed) for seed in (501417, 501898, 1001090, 1500664, 173791432039, 471717565000)]
FOUND_FAULTS += [("keep last", 7000163), ("everything", 73), ("clocks", 5500063), ("drops", 5901463)]
FOUND_FAULTS += [("everything", 5905871), ("merges", 85348), ("group down", 104), ("everything", 8126168)]


@pytest.fixture
def forgets_fsync(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Plant a bug: promises and acceptances are answered before they are on disk."""

    def touch(self: Core, timeline: Timeline) -> int:
        self.versions.changed.append(timeline)  # else an assertion would find that bug first
        return 0

    monkeypatch.setattr(Core, "touch", touch)
    yield


def test_five_seeds_violate_nothing() -> None:
    outcomes = [run_plan(make_plan(seed, 60)) for seed in range(5)]
    for outcome in outcomes:
        print(outcome.seed, outcome.operations, outcome.crashes, outcome.violations)
    assert not [violation for outcome in outcomes for violation in outcome.violations]
    assert sum(outcome.undecided for outcome in outcomes) == 0
    # The runs are meaningful: nodes crash, blocks are written, and the checks have examined them.
    assert sum(outcome.crashes for outcome in outcomes) > 4
    assert sum(outcome.blocks for outcome in outcomes) > 4
    assert sum(outcome.checked_answers for outcome in outcomes) > 200
    assert sum(outcome.checked_versions for outcome in outcomes) > 100
    assert sum(outcome.checked_warm_versions for outcome in outcomes) > 8
    assert sum(outcome.checked_pages for outcome in outcomes) > 20
    assert sum(outcome.checked_evictions for outcome in outcomes) > 20
    assert sum(outcome.checked_datasets for outcome in outcomes) > 2


@pytest.mark.long
def test_one_seed_is_one_run_also_in_a_process_of_its_own_and_after_others() -> None:
    script = (
        "import sys\n"
        "from tests.simulation.plan import make_plan\n"
        "from tests.simulation.runner import run_plan\n"
        "for seed in sys.argv[1:]:\n"
        "    outcome = run_plan(make_plan(int(seed), 30))\n"
        "    print(seed, outcome.digest, outcome.steps)\n"
    )
    lines: list[str] = []
    for seeds in (["3", "14", "3"], ["14", "3"]):
        ended = subprocess.run(
            [sys.executable, "-c", script, *seeds],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": "0"},
            capture_output=True,
            text=True,
            timeout=600,
            check=True,
        )
        lines += ended.stdout.splitlines()
    assert len(lines) == 5
    assert len(set(lines)) == 2, lines


@pytest.mark.long
@pytest.mark.parametrize("plans", ["everything", "watchers", "feeds"])
def test_a_simulated_cluster_is_freed_after_its_run(plans: str) -> None:
    assert run_plan(PLANS[plans](0)).operations > 0
    # Not by weak references: those are also cleared for garbage that a finalizer revives.
    assert [one for one in gc.get_objects() if type(one) is World] == []


@pytest.mark.long
@pytest.mark.parametrize(("plans", "seed"), FOUND_FAULTS)
def test_seeds_that_have_found_a_fault_violate_nothing(plans: str, seed: int) -> None:
    assert run_plan(PLANS[plans](seed)).violations == []


@pytest.mark.long
@pytest.mark.parametrize("seed", [9, 10, 12])
def test_all_works_again_after_an_accepted_loss(seed: int) -> None:
    outcome = run_plan(PLANS["accepted losses"](seed))
    assert outcome.violations == []
    assert outcome.counters["accepted timelines"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_a_disk_cache_that_lies_violates_nothing(seed: int) -> None:
    assert run_plan(PLANS["disk caches"](seed)).violations == []


@pytest.mark.long
def test_seeds_differ() -> None:
    assert run_plan(make_plan(1, 30)).digest != run_plan(make_plan(2, 30)).digest


def test_leaving_out_a_part_of_a_plan_keeps_the_rest() -> None:
    plan = make_plan(7, 40)
    smaller = plan.without(operations={3, 5}, faults={0})
    assert [one.number for one in smaller.operations] == [n for n in range(40) if n not in (3, 5)]
    assert set(smaller.operations) < set(plan.operations)
    assert smaller.shape == plan.shape


@pytest.mark.usefixtures("forgets_fsync")
@pytest.mark.medium
def test_a_planted_bug_is_found_and_shrunk() -> None:
    plan = next(plan for plan in (make_plan(seed, 40) for seed in range(20)) if run_plan(plan).violations)
    told: list[str] = []
    smaller, outcome = shrink(plan, seconds=300, tell=told.append)
    assert outcome is not None and outcome.violations[0].guarantee == "answers after the fsync"
    assert len(smaller.operations) < 10 and len(smaller.faults) <= len(plan.faults)
    assert told


@pytest.mark.medium
def test_a_plan_without_violation_is_not_shrunk() -> None:
    plan = make_plan(1, 20)
    assert shrink(plan) == (plan, None)


@pytest.mark.long
def test_the_command_ends_with_one_line_of_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "3", "--base-seed", "40", "--operations", "30"]) == 0
    lines = capsys.readouterr().out.splitlines()
    figures = json.loads(lines[-1])
    assert figures["runs"] == 3 and figures["violations"] == 0 and figures["base_seed"] == 40
    assert figures["steps"] > 1_000 and figures["steps_per_s"] > 0 and figures["operations"] >= 90


@pytest.mark.usefixtures("forgets_fsync")
@pytest.mark.medium
def test_the_command_names_failing_seeds_and_how_to_replay_them(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert main(["--seeds", "2", "--base-seed", "40", "--operations", "30"]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert json.loads(lines[-1])["failed_runs"] == 2
    failure = next(line for line in lines if line.startswith("seed 40 "))
    assert "answers after the fsync" in failure
    assert failure.endswith("python -m tests.simulation --replay 40 --operations 30")
    log = tmp_path / "log"
    assert main(["--replay", "40", "--operations", "30", "--log", str(log)]) == 1
    text = log.read_text()
    assert "VIOLATION" in text and "Accepted" in text
    assert capsys.readouterr().out.startswith("seed 40: ")
