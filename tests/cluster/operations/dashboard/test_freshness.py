"""The dashboard knows when its survey is outdated, and takes a new one."""

from __future__ import annotations

from timetier.cluster.base.status.sink_runs import SinkRun
from timetier.cluster.operations.admin.disk_use import DiskUse
from timetier.cluster.operations.admin.tiers import Survey
from timetier.cluster.operations.dashboard.freshness import Change, SurveySchedule, Writes, change_since

SURVEY = Survey(100_000_000, False, storage=DiskUse(nodes={"storage-0-0": 1_000, "storage-0-1": 1_000}))


def test_a_sink_run_or_a_change_on_the_disks_outdates_a_survey() -> None:
    run: SinkRun = {"run": "a", "state": "succeeded", "ended_at": 99.0}
    assert change_since(SURVEY, [run], Writes(), {"storage-0-0": 1_100}) == Change(), "a silent node has not shrunk"
    assert change_since(SURVEY, [{**run, "ended_at": 101.0}], Writes(), {}) == ("the sink has run since", True)
    assert change_since(SURVEY, [{"run": "b", "state": "running"}], Writes(), {}) == ("the sink is at work", False)
    assert change_since(SURVEY, [run], Writes(), {"storage-0-0": 800, "storage-0-1": 800}).is_over


def test_any_write_outdates_a_survey_and_the_next_is_due_when_writes_have_ended() -> None:
    writes, changes = Writes(), []
    for at_s, count in ((95.0, 9), (105.0, 0), (115.0, 1), (125.0, 0)):
        writes.note(at_s, count)
        change = change_since(SURVEY, [], writes, {})
        changes.append((bool(change.text), change.is_over))
    assert changes == [(False, False), (False, False), (True, False), (True, True)]


def test_a_slow_survey_is_repeated_within_a_minute_after_a_change_and_rarely_otherwise() -> None:
    times = SurveySchedule()
    assert times.is_due(0.0, soon=False)
    times.note(0.0, 4.0)
    assert not times.is_due(1_800.0, soon=False)
    assert times.is_due(2_100.0, soon=False)
    assert not times.is_due(20.0, soon=True)
    assert times.is_due(30.0, soon=True)
