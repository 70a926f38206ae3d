"""A watcher receives each chosen change once and in order, whatever fails meanwhile."""

from __future__ import annotations

import pytest

from .biased_plans import watchers
from .runner import run_plan


@pytest.mark.long
def test_watchers_get_each_change_once_and_in_order() -> None:
    outcomes = [run_plan(watchers(seed)) for seed in range(8)]
    assert not [(outcome.seed, str(violation)) for outcome in outcomes for violation in outcome.violations]
    assert sum(outcome.told_changes for outcome in outcomes) > 300
    assert sum(outcome.told_restarts for outcome in outcomes) > 5
