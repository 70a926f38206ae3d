"""`timetier scrub --now` follows the rounds of cold nodes."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest
from timetier.cluster.api.client.store import AsyncStore
from timetier.jobs.commands import scrub


class Telling:
    """A store whose cold node tells one state after the other."""

    def __init__(self, *states: dict[str, Any]) -> None:
        self.states = list(states)

    async def status(self) -> dict[str, Any]:
        return {"nodes": {"cold-0-0": self.states.pop(0)}}


def state(queued: int, failing: int, **round_: Any) -> dict[str, Any]:
    return {"scrub": {"last": {"bytes": 9}, **round_}, "repairs": {"queued": queued, "failing": failing}}


def test_a_round_is_followed_until_what_it_has_found_is_repaired_or_can_t_be(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "_POLL_S", 0.0)
    store = Telling(state(1, 0, round={"bytes": 5, "bytes_total": 9}), state(2, 0), state(2, 1), state(1, 1))
    told = asyncio.run(scrub.follow_rounds(cast(AsyncStore, store), ["cold-0-0"], lambda done, total: None))
    assert dict(told["cold-0-0"]["repairs"]) == {"queued": 1, "failing": 1}
