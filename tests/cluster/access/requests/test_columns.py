"""Timelines of known owners: few enough in memory, and always the right ones."""

from __future__ import annotations

import pytest
from timetier.cluster.access.requests import columns
from timetier.cluster.model.keys import timeline_key


def test_timelines_are_right_and_bounded_over_all_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(columns, "_timelines", {})
    monkeypatch.setattr(columns, "_MOST_TIMELINES", 10)
    for number in range(100):
        for table, buckets in ((b"one", 4), (b"one", 1024), (b"two", 4)):
            owner = f"owner{number % 30}"
            known = columns.timeline_keys_of(table, buckets)
            for spelling in (owner, owner.encode()):
                assert known[spelling] == timeline_key(table, owner.encode(), buckets)
            assert columns.timeline_keys_of(table, buckets) is known
            assert sum(map(len, columns._timelines.values())) <= 10
