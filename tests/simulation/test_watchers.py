"""A watcher receives each chosen change once and in order, whatever fails meanwhile."""

from __future__ import annotations

import pytest
from timetier.cluster.api.client.watches.newer_items import NewerItems
from timetier.cluster.model.messages import WatchedEntry

from .biased_plans import late_watchers, watchers
from .runner import run_plan


@pytest.mark.long
def test_watchers_get_each_change_once_and_in_order() -> None:
    outcomes = [run_plan(watchers(seed)) for seed in range(8)]
    assert not [(outcome.seed, str(violation)) for outcome in outcomes for violation in outcome.violations]
    assert sum(outcome.told_changes for outcome in outcomes) > 300
    assert sum(outcome.told_restarts for outcome in outcomes) > 5


@pytest.mark.full
def test_so_do_those_that_catch_up_from_the_items(monkeypatch: pytest.MonkeyPatch) -> None:
    after, made = NewerItems.after, list[WatchedEntry]()

    async def noting(self: NewerItems, timeline: bytes, position: int, most_versions: int) -> list[WatchedEntry]:
        made.extend(entries := await after(self, timeline, position, most_versions))
        return entries

    monkeypatch.setattr(NewerItems, "after", noting)
    outcomes = [run_plan(late_watchers(seed)) for seed in range(8)]
    assert not [(outcome.seed, str(violation)) for outcome in outcomes for violation in outcome.violations]
    assert any(len(entry.keys) > 1 for entry in made), "no batch has come from the items"
