"""The board for Grafana and the alerts for Prometheus. `tests/actors/test_tiers.py` has a real cluster for them."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from servers.prometheus_server import ALERTS, board_queries, panels, program, rule_queries, rules
from timetier.actors.runtime.metric_texts import METRICS

_NAME = re.compile(r'__name__=~"ray_timetier_(\w+?)(?:\(_1\)\?)(?:_total)?"')


def test_queries_name_metrics_that_exist_in_all_forms() -> None:
    """Versions of Ray's exporter differ in the ends of names: x, x_1, and for counters x_total, x_1_total."""
    for query in [*board_queries(), *rule_queries()]:
        names = _NAME.findall(query)
        assert len(names) == query.count("__name__") > 0, query
        assert set(names) <= METRICS.keys()


def test_each_panel_says_what_it_shows_and_uses_the_chosen_source() -> None:
    assert len({panel["id"] for panel in panels()}) == len(panels())
    for panel in panels():
        assert panel["title"]
        assert len(panel["description"]) > 20
        assert {each["datasource"]["uid"] for each in (panel, *panel["targets"])} == {"${datasource}"}


def test_each_alert_says_what_to_do() -> None:
    for rule in rules():
        assert rule["annotations"].keys() == {"summary", "description"}
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["for"]


@pytest.mark.full
@pytest.mark.prometheus
def test_alerts_are_raised_when_they_should_be() -> None:
    examples = Path(__file__).parent / "alerts_test.yaml"
    for command in (["check", "rules", str(ALERTS)], ["test", "rules", str(examples)]):
        done = subprocess.run([program("promtool"), *command], capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr
