"""A campaign tells a run that hangs from one that gets no processor."""

import time
from contextlib import suppress

import pytest

from . import campaign
from .plan import make_plan
from .runner import Outcome


@pytest.mark.parametrize("loops", [False, True])
@pytest.mark.medium
def test_only_a_run_that_computes_for_too_long_is_interrupted(monkeypatch, loops):
    finished = []

    def run_plan(plan):
        with suppress(campaign.Hangs):  # like a background task whose result nobody awaits
            while loops:
                sum(range(1_000))
            time.sleep(1.2)
            finished.append(plan.seed)
        return Outcome(plan.seed)

    monkeypatch.setattr(campaign, "HANG_S", 1)
    monkeypatch.setattr(campaign, "run_plan", run_plan)
    (outcome,) = campaign.run_seeds(iter([("", 7)]), make_plan, jobs=1, seconds=None)
    assert finished == ([] if loops else [7])
    assert ["processor time" in violation.how for violation in outcome.violations] == ([True] if loops else [])
