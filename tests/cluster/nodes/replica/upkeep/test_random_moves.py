"""Random schedules of moving buckets: nothing acknowledged is lost, applied twice or confirmed by the wrong group."""

from __future__ import annotations

import pytest
from groups.random_moves import Schedule
from timetier.tests.simulation.planted.bugs import BY_NAME

QUICK = ("buckets move without a seal", "one sealed replica suffices", "open entries left behind")


@pytest.mark.medium
def test_moves_lose_and_repeat_nothing() -> None:
    for seed in range(20):
        Schedule(seed).run()


@pytest.mark.parametrize("name", QUICK)
def test_a_planted_bug_is_found(name: str) -> None:
    with BY_NAME[name].planted(), pytest.raises(AssertionError):
        for seed in range(60):
            Schedule(seed).run()
