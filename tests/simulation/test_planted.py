"""Planted bugs are found by the check that guards their rule, and are removed afterwards."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from .biased_plans import PLANS
from .planted import search
from .planted.bugs import BUGS, BY_NAME
from .planted.planting import Bug, Edit, NotPlanted
from .planted.search import find, passes, run_planted
from .runner import run_plan

QUICK = {
    "answer before fsync": {"answers after the fsync"},
    "one vote suffices": {"chosen by a majority", "acknowledged writes survive"},
    "delta skips an entry": {"cached pages are true", "linearizable"},
    "linked before all copies": {"G8: every item is hot or behind a link"},
}


@pytest.mark.long
@pytest.mark.parametrize("name", QUICK)
def test_a_planted_bug_is_found_by_the_check_of_its_rule(name: str) -> None:
    finding = find(BY_NAME[name], max_seeds=25)
    print(finding)
    assert finding.check in QUICK[name]
    assert not finding.schedule


@pytest.mark.parametrize("bug", [bug for bug in BUGS if bug.schedule], ids=lambda bug: bug.name)
def test_a_rule_that_seeds_seldom_meet_has_a_directed_schedule(bug: Bug) -> None:
    assert passes(bug.schedule)
    with bug.planted():
        assert not passes(bug.schedule)


def test_bugs_have_distinct_names() -> None:
    assert len(BUGS) == len(BY_NAME) >= 150


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
@pytest.mark.long
def test_every_bug_can_be_planted_and_is_taken_back(bug: Bug) -> None:
    assert bug.plans in PLANS
    with bug.planted():
        with_bug = {function: function.__code__ for function in bug.sources()}
    before = {function: function.__code__ for function in with_bug}
    assert all(with_bug[function] != code for function, code in before.items())
    with bug.planted():
        assert all(function.__code__ == code for function, code in with_bug.items())
    assert all(function.__code__ is code for function, code in before.items())


@pytest.mark.parametrize(
    "edit",
    [
        Edit("Votes.verdict", "majority=self._replicas//2\n    + 1", "majority = 1"),
        Edit("FormerClass.verdict", "majority = self._replicas // 2 + 1", "majority = 1"),
        Edit("Votes.former_method", "majority = self._replicas // 2 + 1", "majority = 1"),
        Edit("Votes.verdict", "former_name = self._former_attribute // 2 + 1", "former_name = 1"),
    ],
    ids=["layout", "class", "method", "names in the quote"],
)
def test_an_edit_survives_a_change_of(edit: Edit) -> None:
    assert Bug("", "", [edit]).sources() == BY_NAME["read from one replica"].sources()


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        (Edit("Votes.verdict", "no such line", ""), "(?s)is not in Votes.verdict.*def verdict"),
        (Edit("Votes.verdict", "majority", "1"), "times in Votes.verdict"),
        (Edit("NoClass.no_method", "pass", ""), "there is no function"),
        (Edit("Votes.verdict", "// 2 + 1", "// no_such_name"), "unknown name 'no_such_name'"),
        (Edit("Votes.verdict", "// 2 + 1", "// self.no_such_name"), "unknown name 'no_such_name'"),
    ],
)
def test_an_edit_that_does_not_fit_is_an_error_that_names_its_bug(edit: Edit, reason: str) -> None:
    with pytest.raises(NotPlanted, match="'stale' is outdated") as raised, Bug("stale", "", [edit]).planted():
        pass
    raised.match(reason)


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in PLANS if name != "everything"])
def test_leaning_plans_violate_nothing(name: str) -> None:
    seeds = {"owners": 4, "large values": 5}.get(name, 3)  # these have few operations
    outcomes = [run_plan(PLANS[name](seed)) for seed in range(seeds)]
    assert not [violation for outcome in outcomes for violation in outcome.violations]
    assert sum(outcome.operations for outcome in outcomes) > 100


@pytest.mark.long
def test_the_seed_that_finds_a_bug_is_saved_and_tried_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name, saved = "one vote suffices", tmp_path / "seeds.json"
    saved.write_text('{"a bug that is gone": 1}')
    monkeypatch.setattr(search, "SAVED_SEEDS", saved)
    assert run_planted([name], max_seeds=25, base_seed=7, jobs=1, save_seeds=True) == 0
    assert list(json.loads(saved.read_text())) == [name]
    assert run_planted([name], max_seeds=0, base_seed=None, jobs=1) == 0
    assert run_planted([name], max_seeds=0, base_seed=0, jobs=1) == 1


@pytest.mark.long
def test_a_bug_that_is_not_found_is_a_failure(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_planted(["evicted before the link"], max_seeds=30, base_seed=0, jobs=1) == 0
    assert run_planted(["conditional write shares"], max_seeds=1, base_seed=0, jobs=1) == 1
    lines = capsys.readouterr().out.splitlines()
    assert json.loads(lines[-1])["missed"] == ["conditional write shares an entry"]
