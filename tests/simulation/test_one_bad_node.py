"""Nodes are slow or hang, in virtual time: no call fails. If it is only one, none waits for it after a few seconds."""

from __future__ import annotations

import pytest
from timetier.cluster.infra.scripting.health.slow_nodes import GroupSpeeds

from .biased_plans import one_bad_node, slow_disks
from .checks.slowness import GOES_ROUND
from .plan import BAD_NODE_FAULTS
from .runner import run_plan

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(len(BAD_NODE_FAULTS)), ids=BAD_NODE_FAULTS)
def test_calls_go_round_it(seed: int) -> None:
    outcome = run_plan(one_bad_node(seed))
    assert outcome.violations == []
    assert outcome.refused == outcome.unknown == 0


@pytest.mark.parametrize("seed", range(6))
def test_no_call_fails_while_two_or_all_disks_are_slow(seed: int) -> None:
    outcome = run_plan(slow_disks(seed))
    assert outcome.violations == []
    assert outcome.refused == outcome.unknown == 0


def test_the_check_finds_callers_that_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupSpeeds, "note", lambda *_: False)
    assert {violation.guarantee for violation in run_plan(one_bad_node(0)).violations} == {GOES_ROUND}
