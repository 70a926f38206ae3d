"""`benchmarks.actors` and `benchmarks.event_loops`: all of it works at a small size, here without Ray."""

from __future__ import annotations

import asyncio

import pytest
from timetier.benchmarks import actors, event_loops
from timetier.jobs.bench.data import Dataset

pytestmark = pytest.mark.long


def test_table_has_each_kind_of_request_and_an_idle_second(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actors, "DATA", Dataset("own", 1_000, 1_700_000_000_000_000, 1_000_000, per_owner=2))
    monkeypatch.setattr(actors, "CALLS", dict.fromkeys(actors.CALLS, 2))
    monkeypatch.setattr(actors, "_IDLE_S", 0.2)
    lines = asyncio.run(event_loops.measure(1))
    assert lines[0].split()[3:6] == ["asyncio", "own", "ratio"]
    assert [line[:14].strip() for line in lines] == ["us of CPU", *actors.CALLS, "idle second"]
    assert all(float(line[14:24].replace(",", "")) > 0 for line in lines[1:])
    assert all(float(line.split()[-1]) > 0 for line in lines[1:])
