"""`timetier bench` writes to no table that its command line does not name."""

from __future__ import annotations

import pytest
from timetier.jobs.commands.bench import bench


def test_the_table_of_the_environment_gets_no_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIMETIER_TABLE", "orders")
    assert bench.make_context("bench", []).params["table"] == "bench"
