"""Only a real check finds a planted bug, an outdated one fails, and records are replayed and renewed.

That each bug is found is shown by `python -m tests.simulation --planted`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from .biased_plans import PLANS
from .environment import loop
from .plan import make_plan
from .planted import search, trials
from .planted.bugs import BUGS, BY_NAME
from .planted.planting import Bug, Edit, NotPlanted
from .planted.search import Record, find, read_records, run_planted
from .planted.trials import try_plan, try_schedule
from .runner import run_plan

EASY, ITS_CHECK = "flush in place left out", "answers after the fsync"  # found by the first write of any seed
MAJORITY = "majority = majority_of(self._replicas)"


def test_bugs_have_distinct_names_and_known_plans() -> None:
    assert len(BUGS) == len(BY_NAME) >= 150
    assert {bug.plans for bug in BUGS} <= set(PLANS)


def test_a_bug_is_taken_back() -> None:
    bug = BY_NAME[EASY]
    with bug.planted():
        with_bug = {function: function.__code__ for function in bug.sources()}
    before = {function: function.__code__ for function in with_bug}
    assert all(with_bug[function] != code for function, code in before.items())
    with bug.planted():
        assert all(function.__code__ == code for function, code in with_bug.items())
    assert all(function.__code__ is code for function, code in before.items())


def test_an_edit_survives_a_change_of_layout() -> None:
    edit = Edit("Votes.verdict", "majority=majority_of(\n    self._replicas)", "majority = 1")
    assert Bug("", "", [edit]).sources() == BY_NAME["read from one replica"].sources()


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        (Edit("Votes.verdict", "no such line", ""), "(?s)is not in Votes.verdict.*def verdict"),
        (Edit("Votes.verdict", "majority", "1"), "times in Votes.verdict"),
        (Edit("FormerClass.verdict", MAJORITY, "majority = 1"), "there is no function"),
        (Edit("Votes.former_method", MAJORITY, "majority = 1"), "there is no function"),
        (Edit("Votes.verdict", "former_name = majority_of(self._replicas)", "former_name = 1"), "is not in"),
        (Edit("Votes.verdict", MAJORITY, "majority ="), "does not fit in"),
        (Edit("Votes.verdict", "majority_of(self._replicas)", "no_such_name"), "unknown name 'no_such_name'"),
        (Edit("Votes.verdict", "majority_of(self._replicas)", "self.no_such_name"), "unknown name 'no_such_name'"),
    ],
)
def test_an_edit_that_does_not_fit_is_an_error_that_names_its_bug(edit: Edit, reason: str) -> None:
    with pytest.raises(NotPlanted, match="'stale' is outdated") as raised, Bug("stale", "", [edit]).planted():
        pass
    raised.match(reason)


RUN_AS_CONTROLS = {bug.plans for bug in BUGS if not bug.schedule}  # by `--planted`, without their bug
FEW_OPERATIONS = {"owners": 4, "large values": 5}  # and so more seeds
FIRST = [pytest.param(name, [0], 0, id=name) for name in PLANS if name not in RUN_AS_CONTROLS]
RECORDED = read_records().values()
IN_USE = {(record.plans, record.seed) for record in RECORDED if not record.schedule}
IN_USE |= {(name, 0) for name in PLANS if name not in RUN_AS_CONTROLS}
FORMER = [  # of bugs that have a directed test by now
    pytest.param(name, [seed], 0, id=f"{name}, seed {seed}")
    for name, seed in sorted({(record.plans, record.seed) for record in RECORDED if record.plans} - IN_USE)
]
FURTHER = [
    pytest.param(name, range(1, FEW_OPERATIONS.get(name, 3) + 1), 100, id=f"further {name}", marks=pytest.mark.soak)
    for name in PLANS
]


@pytest.mark.long
@pytest.mark.parametrize(("name", "seeds", "operations"), [*FIRST, *FORMER, *FURTHER])
def test_a_plan_violates_nothing(name: str, seeds: Sequence[int], operations: int) -> None:
    outcomes = [run_plan(PLANS[name](seed)) for seed in seeds]
    assert not [violation for outcome in outcomes for violation in outcome.violations]
    assert sum(outcome.operations for outcome in outcomes) > operations


# ---------------------------------------------------------------- what counts as found


def _before(where: str, quote: str, statement: str) -> Bug:
    return Bug("slip", "", [Edit(where, quote, f"{statement}; {quote}")])


@pytest.mark.parametrize(
    "bug",
    [
        _before("Votes.verdict", MAJORITY, "len()"),
        _before("Votes.verdict", MAJORITY, "self.chosen"),
        Bug("wrong type", "", [Edit("Reads.check", "return answer.message(", "return None and answer.message(")]),
        Bug("wrong type", "", [Edit("Votes.verdict", MAJORITY, "return None")]),
    ],
    ids=["TypeError", "AttributeError", "in a replica's caller", "in a reader's caller"],
)
def test_a_crash_is_a_violation_but_finds_nothing(bug: Bug) -> None:
    trial = try_plan(make_plan(1, 20), bug)
    assert not trial.passed
    assert not trial.check
    assert "TypeError" in trial.how or "AttributeError" in trial.how


def test_a_crash_in_a_directed_schedule_finds_nothing() -> None:
    real = BY_NAME["value of the lowest ballot"]
    assert try_schedule(real.schedule, real).check == trials.SCRIPT
    stale = Edit("Acceptor.try_accept", "self.accept(timeline, ballot, message.value)", "self.accept(timeline)")
    finding = find(replace(real, changes=[stale]))
    assert finding.record is None
    assert "TypeError" in finding.how


def test_an_assertion_of_the_product_is_a_check() -> None:
    bug = _before("Reads.check", "answer = CheckAnswer()", "assert not message")
    assert try_plan(make_plan(1, 20), bug).check == "assertion in reads.py: check"


@pytest.mark.medium
def test_an_interrupted_run_finds_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trials, "HANG_S", 0.3)
    endless = _before("Votes.verdict", MAJORITY, "all(True for _ in iter(int, 1))")
    assert try_plan(make_plan(1, 20), endless) == trials.Trial(how="interrupted after 0.3 s")


def test_a_run_with_too_many_steps_finds_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "MAX_STEPS", 100)
    trial = try_plan(make_plan(1, 20))
    assert not trial.check
    assert "more than 100 steps" in trial.how


def test_a_seed_that_fails_without_the_bug_finds_nothing_and_ends_the_search() -> None:
    with BY_NAME[EASY].planted():
        finding = find(replace(BY_NAME["read from one replica"], schedule=""), [0, 1])
    assert (finding.record, finding.runs) == (None, 1)
    assert "fails without a bug" in finding.how


# ---------------------------------------------------------------- records


@pytest.fixture
def records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty file of records, and short plans."""
    monkeypatch.setattr(search, "RECORDS", tmp_path / "records.json")
    monkeypatch.setitem(PLANS, "everything", lambda seed: make_plan(seed, 5))
    search.RECORDS.write_text("{}")
    return search.RECORDS


def _summary(capsys: pytest.CaptureFixture[str]) -> Any:
    return json.loads(capsys.readouterr().out.splitlines()[-1])


@pytest.mark.medium
def test_a_bug_without_a_record_fails_until_it_is_recorded(records: Path, capsys: pytest.CaptureFixture[str]) -> None:
    records.write_text('{"a bug that is gone": {"check": "linearizable", "plans": "everything", "seed": 1}}')
    assert run_planted([EASY]) == 1
    assert _summary(capsys)["unrecorded"] == [EASY]
    assert run_planted([EASY], base_seed=7, record=True) == 0
    assert read_records() == {EASY: Record(ITS_CHECK, "everything", 7)}
    assert run_planted([EASY], max_seeds=0) == 0


@pytest.mark.medium
def test_a_stale_seed_is_followed_by_a_search(
    records: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    stale = json.dumps({EASY: {"check": ITS_CHECK, "plans": "everything", "seed": 9}})
    records.write_text(stale)
    monkeypatch.setattr(
        search, "try_plan", lambda plan, *a, **k: trials.Trial() if plan.seed == 9 else try_plan(plan, *a, **k)
    )
    assert run_planted([EASY], max_seeds=0) == 1
    assert run_planted([EASY]) == 0
    assert _summary(capsys)["stale"] == [EASY]
    assert records.read_text() == stale
    assert run_planted([EASY], record=True) == 0
    assert read_records()[EASY] == Record(ITS_CHECK, "everything", 0)


@pytest.mark.medium
def test_a_lost_seed_is_not_renewed_while_another_bug_shows_its_check(
    records: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    record = {"check": ITS_CHECK, "plans": "everything", "seed": 9}
    records.write_text(json.dumps({EASY: record, "answer before fsync": record}))
    monkeypatch.setattr(search, "find", lambda bug, *_, **__: search.Finding(bug.name, Record(ITS_CHECK, bug.plans, 0)))
    assert run_planted([EASY]) == 0
    assert f"LOST ITS SEED: give {EASY!r}" in capsys.readouterr().out
    assert (run_planted([EASY], record=True), read_records()[EASY].seed) == (1, 9)
    assert (run_planted([EASY], record=True, reseed=True), read_records()[EASY].seed) == (0, 0)


@pytest.mark.medium
def test_a_bug_that_gets_a_directed_test_leaves_its_seed_as_a_control(records: Path) -> None:
    bug = BY_NAME["value of the lowest ballot"]
    records.write_text(json.dumps({bug.name: {"check": "linearizable", "plans": "rivals", "seed": 9}}))
    assert run_planted([bug.name], record=True, any_check=True) == 0
    assert read_records()[bug.name] == Record(trials.SCRIPT, "rivals", 9, bug.schedule)


@pytest.mark.medium
def test_another_check_counts_only_on_request(records: Path, capsys: pytest.CaptureFixture[str]) -> None:
    records.write_text(json.dumps({EASY: {"check": "garbage goes", "plans": "everything", "seed": 0}}))
    assert run_planted([EASY], max_seeds=2, record=True) == 1
    assert _summary(capsys)["missed"] == [EASY]
    assert run_planted([EASY], record=True, any_check=True) == 0
    assert read_records()[EASY].check == ITS_CHECK


def test_an_outdated_bug_fails(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    renamed = Bug("renamed", "", [Edit("Votes.former_method", MAJORITY, "majority = 1")])
    monkeypatch.setattr(search, "BUGS", [renamed, replace(BY_NAME[EASY], schedule="test_that_is_gone")])
    assert run_planted([]) == 1
    assert _summary(capsys)["outdated"] == ["renamed", EASY]
