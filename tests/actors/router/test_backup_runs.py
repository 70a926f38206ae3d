"""The Router's schedule of backups, with a clock and jobs that the test controls."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from support import virtual_time
from timetier.actors.router.backup_runs import RETRIES_S, SILENT_S, BackupRuns
from timetier.cluster.base.status.backups import EMPTY, BackupUpdate
from timetier.cluster.base.status.job_states import FAILED, INTERRUPTED, RUNNING, SUCCEEDED
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.errors import ConfigError
from timetier.cluster.model.config.model import load_config
from timetier.cluster.operations.dashboard.backups import BackupLog
from timetier.cluster.operations.router.scheduler import JOB, TASK
from timetier.cluster.operations.router.state.router_state import RouterState

PLACE = "s3://bucket/folder"
URI = "s3://KEY1:word1@bucket/folder"
HOUR_S = 3_600
STARTED_S = 200  # the nodes never register here


class Job:
    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.now = RUNNING

    def state(self) -> tuple[str, str]:
        return self.now, f"Traceback of Ray with {URI}"

    def stop(self) -> None:
        self.now = INTERRUPTED


class World:
    def __init__(self, folder: Path, section: str = "every: 1h", kind: str = JOB) -> None:
        (folder / "c.yaml").write_text(f"data_dir: data\nbackup: {{uri: '{URI}', {section}}}")
        self.state = RouterState.open(folder / "data", "n", load_config(folder / "c.yaml"))
        self.kind = kind
        self.jobs: dict[str, Job] = {}
        self.refusal: Exception | None = None
        self.counters = Counters()
        self.now = asyncio.get_running_loop().time
        self.runs = self.begin()

    def begin(self) -> BackupRuns:
        def start(namespace: str, run: str) -> Job:
            if self.refusal is not None:
                raise self.refusal
            return self.jobs.setdefault(run, Job(self.kind))

        find = self.jobs.__getitem__
        self.runs = BackupRuns("n", self.state, self.counters, start=start, find=find, wall_s=self.now, poll_s=30)
        self.runs.begin()
        return self.runs

    def report(self, state: str, run: str | None = None, error: str = "") -> bool:
        run = list(self.jobs)[-1] if run is None else run
        report = BackupUpdate(name="x", place=PLACE, state=state, run=run, began_at=self.now(), error=error)
        return self.runs.report(report)

    def end(self, state: str, error: str = "") -> None:
        self.report(state, error=error)
        list(self.jobs.values())[-1].now = FAILED if state == FAILED else SUCCEEDED

    def alarm(self) -> str:
        status = self.runs.status()
        assert "word1" not in json.dumps(status)
        return str(status["alarm"])


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call(function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", call)


def test_backups_run_on_schedule_one_at_a_time_across_restarts(tmp_path: Path) -> None:
    async def body() -> None:
        world = World(tmp_path)
        await asyncio.sleep(STARTED_S)
        assert len(world.jobs) == 1, "a new place gets one at once"
        world.runs.stop()
        world.begin()
        await asyncio.sleep(3 * HOUR_S)
        assert len(world.jobs) == 1, "it is still running"
        assert world.alarm().startswith("there is no backup yet, after 3 hours")
        world.end(SUCCEEDED)
        await asyncio.sleep(100)
        assert (len(world.jobs), world.alarm()) == (2, "")
        await world.runs.interrupt()
        assert list(world.jobs.values())[-1].now == INTERRUPTED
        world.begin()
        await asyncio.sleep(STARTED_S)
        assert len(world.jobs) == 3, "the interrupted one is repeated"
        world.end(SUCCEEDED)
        world.runs.stop()
        world.begin()
        await asyncio.sleep(HOUR_S / 2)
        assert (len(world.jobs), world.runs.status()["running"]) == (3, "")
        await asyncio.sleep(HOUR_S / 2)
        assert len(world.jobs) == 4
        world.runs.stop()

    virtual_time.run(body())


def test_a_task_is_given_up_when_silent_and_a_backup_by_hand_is_waited_for(tmp_path: Path) -> None:
    async def body() -> None:
        world = World(tmp_path, kind=TASK)
        await asyncio.sleep(STARTED_S)
        (first,) = world.jobs
        world.runs.stop()
        world.begin()
        for run in (first, first, "", "", ""):
            assert world.report(RUNNING, run)
            await asyncio.sleep(SILENT_S - 100)
        assert len(world.jobs) == 1
        await asyncio.sleep(SILENT_S)
        assert len(world.jobs) == 2
        assert not world.report(RUNNING, first)
        world.runs.stop()

    virtual_time.run(body())


def test_failures_are_retried_a_few_times_and_worded(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def body() -> None:
        world = World(tmp_path, "every: 1d")
        await asyncio.sleep(STARTED_S)
        list(world.jobs.values())[-1].now = FAILED
        await asyncio.sleep(60)
        assert "failed: its process ended early" in world.alarm()
        for pause_s in RETRIES_S:
            await asyncio.sleep(pause_s + 100)
            world.end(FAILED, 'access denied {"error": 403}')
        await asyncio.sleep(5 * HOUR_S)
        assert len(world.jobs) == 1 + len(RETRIES_S)
        assert world.alarm().endswith("failed (the last 4 have): access denied")
        assert world.counters.read()["backup_alarm"] == 1
        world.report(SUCCEEDED, "")
        await asyncio.sleep(60)
        assert (world.alarm(), world.counters.read()["backup_alarm"]) == ("", 0)
        world.runs.stop()

    virtual_time.run(body())
    assert "Traceback of Ray" in caplog.text
    assert "word1" not in caplog.text


def test_a_backup_that_ray_does_not_start_is_retried(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def body() -> None:
        world = World(tmp_path)
        world.refusal = OSError("the head is away")
        await asyncio.sleep(STARTED_S)
        assert "Ray did not start it" in world.alarm()
        world.refusal = None
        await asyncio.sleep(RETRIES_S[0] - STARTED_S)
        assert not world.jobs
        await asyncio.sleep(STARTED_S)
        assert len(world.jobs) == 1
        world.runs.stop()

    virtual_time.run(body())
    assert "the scheduled backup did not start: the head is away" in caplog.text


def test_a_stop_of_the_cluster_ends_a_run_that_is_being_submitted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow_call(function: Any, *arguments: Any) -> Any:
        await asyncio.sleep(2 * STARTED_S)
        return function(*arguments)

    async def body() -> None:
        world = World(tmp_path)
        await asyncio.sleep(STARTED_S)
        assert world.runs.status()["running"] and not world.jobs
        await world.runs.interrupt()
        await asyncio.sleep(2 * HOUR_S)
        assert [job.now for job in world.jobs.values()] == [INTERRUPTED]
        assert not world.runs.status()["running"]

    monkeypatch.setattr(asyncio, "to_thread", slow_call)
    virtual_time.run(body())


def test_max_age_counts_backups_by_hand_and_not_the_time_without_data(tmp_path: Path) -> None:
    async def body() -> None:
        world = World(tmp_path, "every: null, max_age: 1h")
        await asyncio.sleep(2 * HOUR_S)
        assert world.alarm() == "there is no backup yet, after 2 hours: take one with `timetier backup`"
        world.report(EMPTY, "")
        assert world.alarm() == ""
        world.report(SUCCEEDED, "")
        await asyncio.sleep(3 * HOUR_S)
        assert (world.jobs, world.alarm()) == ({}, "the last backup is 3 hours old: take one with `timetier backup`")
        world.runs.stop()

    virtual_time.run(body())


@pytest.mark.parametrize(
    "text", [f"backup: {{url: '{URI}'}}", f"backups: {{uri: '{URI}'}}", f"backup: '{URI}'", "backup: {cron: 1 1 * * *}"]
)
def test_a_wrong_section_is_refused_without_its_credentials(tmp_path: Path, text: str) -> None:
    (tmp_path / "c.yaml").write_text(text)
    with pytest.raises(ConfigError, match="backup") as refused:
        load_config(tmp_path / "c.yaml")
    assert "word1" not in str(refused.value)


def test_a_backup_that_dies_before_any_report_gets_its_row_in_the_dashboard(tmp_path: Path) -> None:
    async def body() -> None:
        world, log = World(tmp_path), BackupLog()
        await asyncio.sleep(STARTED_S)
        (killed,) = world.jobs
        world.jobs[killed].now = FAILED
        await asyncio.sleep(RETRIES_S[0] + 100)
        world.end(SUCCEEDED)
        await asyncio.sleep(60)
        for report in world.runs.status()["ended"]:
            log.take(report, world.now())
        later, first = log.latest(world.now())
        assert (later["state"], first["state"], f"backup-{first['name']}") == (SUCCEEDED, FAILED, killed)
        assert "ended early" in first["error"] and first["place"] == PLACE and 0 < first["took_s"] < STARTED_S + 60
        world.runs.stop()

    virtual_time.run(body())
