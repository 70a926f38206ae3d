"""`benchmarks.checkpoints`. It is here, where plain `pytest` doesn't import LangGraph."""

from __future__ import annotations

import pytest
from timetier.benchmarks.checkpoints import measure, text


@pytest.mark.soak
def test_each_saver_is_timed_or_said_to_be_missing(ray_session: None) -> None:
    report = measure(threads=1, turns=2)
    assert {*report["ms"]} == {"memory", "TimeTier", "TimeTier by HTTP", *([] if report["missing"] else ["PostgreSQL"])}
    assert all(0 < ms["median"] <= ms["p90"] for ms in report["ms"].values())
    assert min(report["bytes"].values()) > 2 * 3 * 400  # the texts of two turns
    ms = {"PostgreSQL": {"median": 10, "p90": 20}, "TimeTier": {"median": 5, "p90": 6}}
    assert text(report | {"ms": ms}).split()[-4:] == ["TimeTier", "5.0", "6.0", "0.50x"]
    assert text(report | {"ms": {}, "missing": "install it"}).endswith("PostgreSQL is missing: install it")
