"""The sink's program: what it is told on its command line becomes what is sunk."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import cast
from unittest.mock import AsyncMock

import msgspec
import pytest
from click.testing import CliRunner
from fakes.cold_model import POLICY, topology
from timetier.cluster.base.status.sink_runs import SinkResult
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import MAX_TIMESTAMP
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.report import SinkReport
from timetier.cluster.operations.sink_job.sink_run import name_for_files, tables_to_sink
from timetier.cluster.version import CLUSTER_VERSION
from timetier.jobs.commands.sink import report_text
from timetier.jobs.sink import main, run_name


def test_tables_sink_by_their_own_rule_or_by_a_cut_off_that_is_given() -> None:
    shape = topology()
    assert tables_to_sink(shape, (), None, False, 1_000_000_000) == []
    (task,) = tables_to_sink(shape, ("t",), None, False, 1_000_000_000)
    assert (task.table, task.policy, task.cut_offs) == (b"t", POLICY, CutOffs(900, 900_000_000))
    (task,) = tables_to_sink(shape, ("t",), 77, True, 1_000_000_000)
    assert task.cut_offs == CutOffs(77, MAX_TIMESTAMP)
    with pytest.raises(InvalidRequest, match="known: t"):
        tables_to_sink(shape, ("other",), None, False, 0)
    internal = msgspec.structs.replace(shape, default_table=POLICY)
    assert tables_to_sink(internal, ("other",), None, False, 0)
    with pytest.raises(InvalidRequest, match="_timetier"):
        tables_to_sink(internal, ("_timetier",), None, False, 0)


def test_rows_wait_by_the_standing_rule_and_never_when_a_cut_off_is_given_by_hand() -> None:
    shape, now_us = topology(), 1_000_000_000
    (task,) = tables_to_sink(shape, ("t",), None, False, now_us, 60.0)
    assert task.wait_limit == CutOffs(840, 840_000_000)
    for before, by_event_time in ((77, False), (None, True)):
        (task,) = tables_to_sink(shape, ("t",), before, by_event_time, now_us, 60.0)
        assert task.wait_limit is None
    assert tables_to_sink(shape, ("t",), None, False, now_us)[0].wait_limit is None


def test_a_run_is_named_like_its_ray_job(monkeypatch: pytest.MonkeyPatch) -> None:
    job = {"metadata": {"job_submission_id": "raysubmit_Ab1"}}
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", json.dumps(job))
    assert run_name() == "raysubmit_Ab1"
    for other in ("", "{}", "no json", '{"metadata": null}'):
        monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", other)
        assert run_name().startswith("sink-")
    assert run_name() != run_name()


@pytest.mark.parametrize(
    ("run", "name"),
    [
        ("raysubmit_Ab1", "raysubmit-ab1"),
        ("a-cron-job-of-somebody-" + "-" * 5 + "b" * 35, "b" * 35),
        ("___", "sink"),
    ],
)
def test_files_can_be_named_after_any_ray_job(run: str, name: str) -> None:
    assert name_for_files(run) == name


def text_of(fields: Mapping[str, object]) -> str:
    return report_text(cast(SinkResult, fields))


def test_a_report_for_people_says_what_moved_and_why_nothing_did() -> None:
    ended = {"id": "sink-1", "run": "sink-1", "state": "succeeded", "started_at": 1.5, "done": 9, "total": 9}
    figures = SinkReport("sink-1", rows=1_200, raw_bytes=64_000, cold_bytes=9_000, blocks=3, files=1, seconds=2.0)
    assert text_of({**ended, **figures.to_dict()}).splitlines() == [
        "sink-1: succeeded after 2.0 s",
        "1,200 rows left the storage tier",
        "wrote 3 blocks in 1 cold file: 64 kB of data, 9 kB encoded",
    ]
    nothing = {**ended, **SinkReport("sink-1").to_dict()}
    assert "older than the table's cold_after" in text_of(nothing)
    assert "cold_after" not in text_of({**nothing, "before": 5}), "who names a cut-off goes by no rule"
    assert text_of({**ended, "state": "failed", "errors": ["killed"]}) == "sink-1: failed\nerror: killed"


def test_a_report_for_people_has_words_and_units_instead_of_field_names() -> None:
    options = {"by": "hand", "table": "t", "before": "2024-01-15", "by_event_time": True}
    figures = SinkReport(
        "sink-1",
        epoch=7,
        fenced="sink-2",
        waiting_rows=1_500,
        removed_files=2,
        removed_bytes=3_000_000,
        waited_s=1.23456,
        erasure_overdue_s=7_200.0,
        erasure_waits_for=["cold-0-1 does not respond"],
        step_seconds={"scan": 0.5},
    )
    assert text_of({"id": "sink-1", "state": "failed", **options, **figures.to_dict()}).splitlines() == [
        "sink-1: failed after 0.0 s, started by an operator",
        "selected: table t, items before 2024-01-15, by timestamp alone, whenever they were written",
        "0 rows left the storage tier",
        "rows left for a later run, too few to fill a block: 1,500",
        "cold files removed: 2 (3 MB)",
        "paused by rate limits: 1.2 s",
        "stopped because the run sink-2 took over",
        "erasure is overdue by 2 hours",
        "erasure waits: cold-0-1 does not respond",
    ]


def test_the_program_explains_its_options() -> None:
    result = CliRunner().invoke(main, ["--help"])
    assert result.exit_code == 0
    for option in ("--namespace", "--table", "--before", "--by-event-time", "--run", "--check-files"):
        assert option in result.output


def test_the_report_claims_erasure_only_after_a_purge() -> None:
    report = {**SinkReport("a", erased_before=86_400.0).to_dict(), "id": "a", "state": "succeeded"}
    assert "cold files are erased up to 1970-01-02" in text_of(report)
    assert "no file of the cluster" not in text_of(report)
    assert "no file of the cluster" in text_of({**report, "purged": True})


@pytest.mark.parametrize("purge", [False, True])
def test_beside_an_active_run_only_a_purge_fails_and_says_why(monkeypatch: pytest.MonkeyPatch, purge: bool) -> None:
    store = AsyncMock()
    store.__aenter__.return_value.router_call.return_value = "nightly"
    store.__aenter__.return_value.view.routing.topology.cluster_version = CLUSTER_VERSION
    monkeypatch.setattr("timetier.jobs.sink.connect_async", AsyncMock(return_value=store))
    result = CliRunner().invoke(main, ["--purge"] * purge)
    assert result.exit_code == int(purge)
    assert ("not needed" in result.output) != purge
    if purge:
        report = json.loads(result.stdout.splitlines()[0])
        assert not report["purged"]
        assert report["errors"][0].startswith("not erased: the sink run nightly is active")
