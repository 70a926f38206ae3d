"""The list of backups, from reports of the programs that take them."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from support.statuses import actor_status, status_with
from timetier.actors.client.backup_reports import BackupReports
from timetier.cluster.operations.dashboard.backups import BackupLog
from timetier.cluster.operations.dashboard.jobs import jobs, next_job


def report(state: str, name: str = "monday", **figures: object) -> dict[str, object]:
    return {"name": name, "place": "s3://bucket", "state": state, "began_at": 1.0, **figures}


def test_a_backup_is_followed_to_its_end() -> None:
    log = BackupLog()
    assert log.take(report("running"), 10.0)
    assert not log.take(report("running", done=5, total=10), 15.0)
    assert log.take(report("succeeded", most_items=7, took_s=12.5), 20.0)
    (backup,) = log.latest(1_000.0)
    assert (backup["state"], backup["started_at"], backup["ended_at"], backup["most_items"]) == (
        "succeeded",
        1.0,
        13.5,
        7,
    )


def test_a_silent_program_counts_as_interrupted() -> None:
    log = BackupLog()
    log.take(report("running"), 10.0)
    assert log.latest(60.0)[0]["state"] == "running"
    assert log.latest(100.0)[0]["state"] == "interrupted"


def test_the_list_survives_a_restart_and_has_ten_backups_at_most() -> None:
    log = BackupLog()
    for at in range(12):
        log.take(report("succeeded", str(at)), float(at))
    again = BackupLog(log.to_json())
    assert [backup["name"] for backup in again.latest(20.0)] == [str(at) for at in range(11, 1, -1)]
    assert BackupLog("[{}]").latest(0.0) == BackupLog("damaged").latest(0.0) == []


def test_each_attempt_under_one_name_has_its_row() -> None:
    log = BackupLog()
    log.take(report("succeeded"), 10.0)
    assert not log.take(report("running"), 11.0), "a report that comes late"
    log.take(report("running", began_at=2.0), 50.0)
    log.take(report("failed", began_at=2.0), 51.0)
    assert [(one["state"], one["started_at"]) for one in log.latest(52.0)] == [("failed", 2.0), ("succeeded", 1.0)]


def test_the_list_of_the_previous_release_is_read_without_its_partial_counts() -> None:
    stored = '[{"name": "a", "state": "succeeded", "items": 3, "started_at": 1, "told_at": 2, "ended_at": 2}]'
    (backup,) = BackupLog(stored).latest(3.0)
    assert backup["name"] == "a" and "most_items" not in backup


def test_a_backup_that_is_stopped_says_so() -> None:
    reports = BackupReports(None, "a", "/b")

    async def stopped() -> None:
        with suppress(asyncio.CancelledError):
            async with reports:
                raise asyncio.CancelledError

    asyncio.run(stopped())
    assert (reports._report["state"], reports._report["error"][:14]) == ("interrupted", "it was stopped")


@pytest.mark.parametrize("wrong", [{}, report("dancing"), report("running", done="5"), report("running", name="")])
def test_malformed_reports_are_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"state|int"):
        BackupLog().take(wrong, 0.0)


def test_a_row_has_the_true_duration_and_address() -> None:
    log = BackupLog()
    log.take(report("succeeded", "new", place="s3://b/f?region=r", took_s=3.2), 500.0)
    log.take(report("succeeded", "of the previous release", place="/a?b"), 31.0)
    log.take(report("running", "killed", took_s=15.0), 16.0)
    log.take(report("running", "killed at once", took_s=0.01), 1.0)
    rows = jobs(status_with(), log.latest(500.0), {"state": "none"}, {"state": "none"}, 500.0)["backups"]
    assert [row["took"] for row in rows] == ["unknown", "at least 15 seconds", "30 seconds", "3.2 s"]
    assert [row["address"] for row in rows[2:]] == ["/a?b/of the previous release", "s3://b/f/new?region=r"]
    assert "killed" in rows[0]["error"]


def test_a_manual_backup_is_the_next_job_until_it_falls_silent() -> None:
    log, sink = BackupLog(), {"schedule": "every day", "next_at": 900.0}
    log.take(report("running"), 1.0)
    router = actor_status("router", sink=sink, backup={"schedule": "", "running": ""})
    assert next_job(router, 2.0, log.latest(2.0))["value"] == "A backup is at work"
    router["backup"]["running"] = "monday"
    assert next_job(router, 99.0, log.latest(99.0))["value"].startswith("The sink")


def test_what_the_router_repeats_changes_nothing_but_a_success_is_believed() -> None:
    log = BackupLog()
    log.take(report("running", run="r"), 2.0)
    given_up = report("interrupted", run="r", began_at=0.5)
    assert [log.take(one, 9.0) for one in (given_up, given_up, report("succeeded", run="r"), given_up)] == [1, 0, 1, 0]
    assert [(one["state"], one["began_at"]) for one in log.latest(9.0)] == [("succeeded", 1.0)]
    for at in range(10):
        log.take(report("succeeded", str(at), began_at=20.0), 30.0)
    assert not log.take(given_up, 40.0), "it has left the list"
