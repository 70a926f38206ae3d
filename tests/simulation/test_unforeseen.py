"""A replica survives an exception; the simulation must not let that hide the bug."""

from __future__ import annotations

from typing import Any

import pytest
from timetier.cluster.nodes.replica.paxos.acceptor import Acceptor
from timetier.cluster.nodes.replica.paxos.notices import ChosenNotices

from .plan import make_plan
from .runner import run_plan


@pytest.mark.parametrize(
    ("owner", "name", "told"),
    [(Acceptor, "accept", "is in quarantine"), (ChosenNotices, "send", "reopens its database")],
)
@pytest.mark.medium
def test_one_exception_is_a_violation(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, told: str) -> None:
    def fail_once(*_: Any) -> None:
        monkeypatch.undo()
        raise ZeroDivisionError("planted")

    monkeypatch.setattr(owner, name, fail_once)
    first = run_plan(make_plan(1)).violations[0]
    assert first.guarantee == "no unforeseen errors"
    assert told in first.how
    assert "planted" in first.how
