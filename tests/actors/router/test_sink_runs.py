"""The Router's book of sink runs: one at a time, followed to their ends, remembered, and an alarm for what failed."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, get_type_hints

import pytest
from ray.exceptions import RayError
from support.statuses import actor_status, said
from support.waiting import wait_for
from timetier.actors.monitoring.alarms import alarms_of
from timetier.actors.router.sink_jobs import SinkOptions
from timetier.cluster.base.status.job_states import FAILED, INTERRUPTED, RUNNING, SUCCEEDED
from timetier.cluster.base.status.sink_runs import SinkFigures, SinkRun, SinkRunOptions
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.base.support.error_reasons import root_cause
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.model.config.model import Config, SinkConfig, TableConfig, load_config
from timetier.cluster.model.config.schedule import Schedule
from timetier.cluster.operations.router.sink_alarms import alarm_of
from timetier.cluster.operations.router.sink_runs import ORPHAN_SILENT_S, SILENT_S, SinkRuns, run_name
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.operations.router.state.sink_history import MAX_RUNS
from timetier.cluster.operations.sink.report import SinkReport


class RayJobs:
    """In the place of Ray's job server: jobs do what they are told to."""

    def __init__(self) -> None:
        self.states: dict[str, tuple[str, str]] = {}
        self.refuses: str | Exception = ""
        self.knows = True
        self.breaks: Exception | None = None
        self.options: list[SinkOptions] = []

    def start(self, namespace: str, options: SinkOptions, run: str) -> Job:
        if isinstance(self.refuses, Exception):
            raise self.refuses
        if self.refuses:
            raise Unavailable(self.refuses)
        self.states[run] = (RUNNING, "")
        self.options.append(options)
        return Job(self, run)

    def find(self, run: str) -> Job:
        return Job(self, run)


class Job:
    kind = "job"

    def __init__(self, jobs: RayJobs, run: str) -> None:
        self._jobs, self._run = jobs, run

    def stop(self) -> None:
        self._jobs.states[self._run] = (INTERRUPTED, "")

    def state(self) -> tuple[str, str]:
        if self._jobs.breaks is not None:
            raise self._jobs.breaks
        if not self._jobs.knows:
            raise Unavailable("no dashboard")
        return self._jobs.states.get(self._run, (FAILED, "Ray has no record of its job any more"))


class Book:
    """Runs over a folder, with a clock that only moves when it is told to."""

    def __init__(
        self, folder: Path, config: Config | None = None, jobs: RayJobs | None = None, *, hours_later: int = 0
    ) -> None:
        self.jobs = jobs or RayJobs()
        self.now = 1_700_000_000.0 + 3_600 * hours_later
        self.counters = Counters()
        if config is None and not (folder / "router").exists():
            config = configured(folder, every=None)
        self.state = RouterState.open(folder, "ns", config)
        self.overdue: list[str] = []
        self.waits: list[float] = []
        self.runs = SinkRuns(
            "ns",
            self.state,
            self.counters,
            start=self.jobs.start,
            find=self.jobs.find,
            find_overdue=self._find_overdue,
            wall_s=lambda: self.now,
            poll_s=0.001,
        )
        self.runs.begin()

    async def _find_overdue(self, waited_s: float) -> list[str]:
        self.waits.append(waited_s)
        return self.overdue

    def entry(self, run: str) -> SinkRun:
        return next(entry for entry in self.state.sink.runs if entry["run"] == run)

    async def ended(self, run: str) -> SinkRun:
        await wait_for(lambda: self.entry(run)["state"] not in (RUNNING, "pending"))
        return self.entry(run)


def configured(folder: Path, **sink: Any) -> Config:
    config = load_config(None, data_dir=folder)
    return config.model_copy(update={"namespace": "ns", "sink": SinkConfig(**sink)})


def in_loop(body: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        await asyncio.wait_for(body(), 600)

    asyncio.run(bounded())


def test_a_cut_off_at_timestamp_zero_is_not_taken_for_the_default() -> None:
    assert SinkOptions(before=0).non_default() == {"before": 0}


def test_a_run_is_named_by_its_time_followed_and_remembered_with_its_figures(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        started = await book.runs.start(SinkOptions(table="t"), "hand")
        run = started["id"]
        assert run.startswith("sink-20231114-221320-"), "its Ray job is found by that name"
        assert await book.runs.state(run) == {"state": "pending", "reason": ""}
        book.runs.report({"run": run, "state": RUNNING, "done": 3, "total": 9})
        book.runs.report({"run": run, "state": SUCCEEDED, "rows": 7, "blocks": 2, "cold_bytes": 10, "raw_bytes": 30})
        assert (await book.runs.state(run))["state"] == RUNNING, "its process has not ended yet"
        book.jobs.states[run] = (SUCCEEDED, "")
        await wait_for(lambda: book.runs.under_way() is None)
        entry = RouterState.open(tmp_path, "ns", None).sink.runs[-1]
        assert entry["by"] == "hand"
        assert entry["table"] == "t"
        assert (entry["rows"], entry["blocks"], entry["done"], entry["kind"]) == (7, 2, 3, "job")
        assert entry["ended_at"] == book.now
        figures = book.counters.read()
        assert (figures["sunk_items"], figures["sink_runs_succeeded"], figures["sink_alarm"]) == (7, 1, 0)
        assert (figures["sink_last_items"], figures["sink_last_errors"]) == (7, 0)
        assert figures["sink_succeeded_at"] == book.now
        book.runs.stop()

    in_loop(body)


def test_there_is_one_run_at_a_time_unless_it_is_to_be_replaced(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        first = (await book.runs.start(SinkOptions(), "schedule"))["id"]
        book.now += 5
        with pytest.raises(Unavailable, match=rf"{first} has been active for 5 s.*--follow.*--take-over"):
            await book.runs.start(SinkOptions(), "hand")
        assert await book.runs.admit("by-somebody-else") == first
        assert await book.runs.admit(first) == ""
        second = (await book.runs.start(SinkOptions(take_over=True), "hand"))["id"]
        assert second != first
        assert await book.runs.admit("by-somebody-else", take_over=True) == ""
        for run in (first, second, "by-somebody-else"):
            book.jobs.states[run] = (SUCCEEDED, "")
        await wait_for(lambda: book.runs.under_way() is None)
        assert await book.runs.admit("another") == "", "nobody is at work"
        assert book.entry("another")["by"] == "job"
        book.runs.stop()

    in_loop(body)


def test_a_run_that_crashes_is_noted_as_failed_and_raises_an_alarm_until_one_succeeds(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        for _ in range(2):
            run = (await book.runs.start(SinkOptions(), "hand"))["id"]
            book.jobs.states[run] = (FAILED, "Traceback\n  line\nMemoryError: too much")
            assert (await book.ended(run))["state"] == FAILED
            book.now += 60
        entry = book.state.sink.runs[-1]
        assert (entry["errors"], entry["log"]) == (
            ["MemoryError: too much"],
            "Traceback\n  line\nMemoryError: too much",
        )
        alarm = book.runs.status()["alarm"]
        assert alarm == f"run {run} failed (the last 2 have): MemoryError: too much"
        assert book.counters.read()["sink_alarm"] == 1
        assert said(alarms_of(actor_status("router", sink=book.runs.status()), [])) == [("sink", alarm)]
        restarted = Book(tmp_path)
        assert (restarted.runs.status()["alarm"], restarted.counters.read()["sink_alarm"]) == (alarm, 1)
        restarted.runs.stop()
        run = (await book.runs.start(SinkOptions(), "hand"))["id"]
        assert book.runs.status()["alarm"] == alarm, "that one has begun says nothing yet"
        book.jobs.states[run] = (SUCCEEDED, "")
        await book.ended(run)
        assert book.runs.status()["alarm"] == ""
        assert book.counters.read()["sink_alarm"] == 0
        book.runs.stop()

    in_loop(body)


def test_what_somebody_has_mistyped_starts_no_run_and_raises_no_alarm(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        for options, told in (
            (SinkOptions(table="_x"), "known tables: commits"),
            (SinkOptions(before=1 << 70), "64 bits"),
        ):
            with pytest.raises(InvalidRequest, match=told):
                await book.runs.start(options, "hand")
        assert (book.state.sink.runs, book.runs.status()["alarm"]) == ([], "")
        book.runs.stop()

    in_loop(body)


def test_a_run_that_ray_does_not_take_is_a_failed_run(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        book.jobs.refuses = "the job server is full"
        with pytest.raises(Unavailable, match="full"):
            await book.runs.start(SinkOptions(), "schedule")
        assert "the job server is full" in book.runs.status()["alarm"]
        book.jobs.refuses = ""
        await book.runs.start(SinkOptions(), "schedule")
        book.runs.stop()

    in_loop(body)


@pytest.mark.parametrize("error", [RayError("the head is away"), OSError("reset by peer"), KeyError("odd")])
def test_whatever_ray_raises_bars_no_later_run(tmp_path: Path, error: Exception) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        book.jobs.refuses = error
        with pytest.raises(type(error)):
            await book.runs.start(SinkOptions(), "schedule")
        assert book.runs.under_way() is None
        assert book.runs.status()["alarm"].endswith(root_cause(error))
        book.jobs.refuses = ""

        run = (await book.runs.start(SinkOptions(), "schedule"))["id"]
        book.jobs.breaks = error
        await asyncio.sleep(0.02)
        book.jobs.breaks = None
        assert book.entry(run)["state"] == "pending", "nobody has told that it has ended"
        book.jobs.states[run] = (SUCCEEDED, "")
        assert (await book.ended(run))["state"] == SUCCEEDED
        book.runs.stop()

    in_loop(body)


def test_no_run_begins_and_no_alarm_is_raised_while_the_cluster_is_being_restored(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        book.state.set_restoring("night", "beginning")
        with pytest.raises(Unavailable, match="being restored"):
            await book.runs.start(SinkOptions(), "schedule")
        assert (book.state.sink.runs, book.runs.status()["alarm"]) == ([], "")
        book.state.set_restoring("night", "")
        await book.runs.start(SinkOptions(), "schedule")
        book.runs.stop()

    in_loop(body)


def test_a_restarted_router_follows_the_runs_that_it_finds(tmp_path: Path) -> None:
    async def body() -> None:
        first = Book(tmp_path)
        run = (await first.runs.start(SinkOptions(), "hand"))["id"]
        first.runs.stop()
        second = Book(tmp_path, jobs=first.jobs)
        with pytest.raises(Unavailable, match=run):
            await second.runs.start(SinkOptions(), "hand")
        first.jobs.states[run] = (FAILED, "killed")
        assert (await second.ended(run))["errors"] == ["killed"]
        second.runs.stop()

    in_loop(body)


def test_a_task_whose_router_is_gone_soon_counts_as_interrupted_unless_it_reports(tmp_path: Path) -> None:
    async def body() -> None:
        first = Book(tmp_path)
        first.runs.stop()
        first.state.sink.report_run({"run": "r", "state": RUNNING, "kind": "task", "started_at": first.now})
        second = Book(tmp_path)
        second.state.sink.runs[-1]["reported_at"] = second.now
        second.now = time.time() + ORPHAN_SILENT_S - 10
        second.runs.report({"run": "r", "state": RUNNING})
        await asyncio.sleep(0.02)
        assert second.runs.under_way() is not None, "it is heard of"
        second.now = time.time() + ORPHAN_SILENT_S + 10
        assert (await second.ended("r"))["state"] == INTERRUPTED
        second.runs.report({"run": "r", "state": RUNNING})
        assert second.entry("r")["state"] == INTERRUPTED, "a late word does not revive it"
        second.runs.stop()

    in_loop(body)


def test_a_job_server_that_does_not_answer_does_not_end_a_run_that_is_heard_of(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        run = (await book.runs.start(SinkOptions(), "hand"))["id"]
        book.jobs.knows = False
        book.now = time.time()
        book.runs.report({"run": run, "state": RUNNING})
        await asyncio.sleep(0.02)
        assert book.entry(run)["state"] == RUNNING
        book.runs.report({"run": run, "state": SUCCEEDED})
        book.jobs.knows = True
        book.jobs.states[run] = (SUCCEEDED, "")
        assert (await book.ended(run))["state"] == SUCCEEDED
        book.runs.stop()

    in_loop(body)


def test_a_run_that_ray_begins_after_it_was_given_up_gives_way_to_the_next_one(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        book.now = time.time()
        late = (await book.runs.start(SinkOptions(), "schedule"))["id"]
        book.jobs.knows = False
        book.now += SILENT_S + 10
        assert (await book.ended(late))["state"] == FAILED
        book.jobs.knows = True
        following = (await book.runs.start(SinkOptions(), "schedule"))["id"]
        assert await book.runs.admit(late) == following
        book.jobs.states[following] = (SUCCEEDED, "")
        await book.ended(following)
        book.jobs.states[late] = (RUNNING, "")
        assert await book.runs.admit(late) == ""
        entry = book.entry(late)
        assert (entry["state"], entry["by"], entry["errors"]) == (RUNNING, "schedule", [])
        book.runs.stop()

    in_loop(body)


def test_runs_begin_on_schedule_and_one_that_is_at_work_is_not_overtaken(tmp_path: Path) -> None:
    async def body() -> None:
        config = load_config(None, data_dir=tmp_path)
        config = config.model_copy(
            update={"namespace": "ns", "sink": config.sink.model_copy(update={"every": 3_600.0})}
        )
        book = Book(tmp_path, config)
        await wait_for(lambda: book.runs.status()["next_at"])
        assert book.runs.status()["schedule"] == "every 1h"
        assert book.runs.status()["next_at"] == book.now + 3_600
        book.now += 3_599
        await asyncio.sleep(0.1)
        assert book.runs.under_way() is None
        book.now += 2
        first = (await wait_for(book.runs.under_way))["run"]
        book.jobs.states[first] = (SUCCEEDED, "")
        await book.ended(first)
        book.runs.stop()

        again = Book(tmp_path)
        assert again.runs.under_way() is None, "a restarted Router counts from the last run"
        again.now += 2 * 3_600 + 1
        run = (await wait_for(again.runs.under_way))["run"]
        assert again.entry(run)["by"] == "schedule"
        assert await wait_for(lambda: again.jobs.options) == [SinkOptions()]
        assert await wait_for(lambda: (again.runs.status()["next_at"] or 0) > again.now)
        again.runs.stop()

    in_loop(body)


def test_a_run_that_is_due_while_another_is_at_work_follows_it_at_once(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path, configured(tmp_path, every=3_600))
        long = (await book.runs.start(SinkOptions(), "hand"))["id"]
        await wait_for(lambda: book.runs.status()["next_at"])
        book.now += 3_601
        await asyncio.sleep(0.1)
        assert (book.runs.status()["next_at"] or book.now) < book.now, "it stays due"
        book.jobs.states[long] = (SUCCEEDED, "")
        await wait_for(lambda: book.state.sink.runs[-1]["by"] == "schedule")
        book.runs.stop()

    in_loop(body)


def test_a_replaced_schedule_is_followed_and_a_restart_holds_its_runs(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        book.state.settings.replace_config(configured(tmp_path, every=3_600.0), [], is_proven=True)
        book.runs.follow_schedule()
        assert await wait_for(lambda: book.runs.status()["next_at"]) == book.now + 3_600
        assert book.runs.hold(600) == ""
        book.now += 3_601
        await asyncio.sleep(0.1)
        assert book.runs.under_way() is None
        book.runs.hold(0)
        run = (await wait_for(book.runs.under_way))["run"]
        assert book.runs.hold(0) == run
        book.runs.stop()

    in_loop(body)


def test_a_schedule_that_is_always_due_and_always_refused_leaves_the_router_its_time(tmp_path: Path) -> None:
    """Everybody asks the Router on the loop on which it starts runs."""

    class Leaping(Book):
        looks = 0

        @property
        def now(self) -> float:
            self.looks += 1
            assert self.looks < 10_000, "it never lets anybody else have the loop"
            return 1_700_000_000.0 + 3_601 * self.looks

        @now.setter
        def now(self, value: float) -> None:
            pass

    async def body() -> None:
        config = load_config(None, data_dir=tmp_path)
        hourly = config.sink.model_copy(update={"every": 3_600.0})
        book = Leaping(tmp_path, config.model_copy(update={"namespace": "ns", "sink": hourly}))
        await wait_for(book.runs.under_way)
        refused = book.looks + 100
        await wait_for(lambda: book.looks > refused)
        book.runs.stop()

    in_loop(body)


def test_a_cluster_that_is_restarted_more_often_than_the_sink_is_due_comes_to_its_first_run(tmp_path: Path) -> None:
    async def body() -> None:
        config = load_config(None, data_dir=tmp_path)
        daily = config.sink.model_copy(update={"every": 86_400.0})
        config = config.model_copy(update={"namespace": "ns", "sink": daily})
        for hours in (0, 10, 20):
            book = Book(tmp_path, config, hours_later=hours)
            await asyncio.sleep(0.02)
            assert book.runs.status()["next_at"] == 1_700_000_000.0 + 86_400
            assert book.runs.under_way() is None
            book.runs.stop()
        book = Book(tmp_path, config, hours_later=30)
        run = (await wait_for(book.runs.under_way))["run"]
        assert book.entry(run)["by"] == "schedule"
        book.runs.stop()

    in_loop(body)


def test_a_schedule_that_starts_nothing_any_more_raises_an_alarm() -> None:
    last: SinkRun = {"run": "r", "state": SUCCEEDED}
    hourly = Schedule(every_s=3_600.0)
    assert alarm_of([last], hourly, 1_000.0, 5_000.0) == ""
    assert alarm_of([last], hourly, 1_000.0, 50_000.0) == "a run is overdue: every 1h"
    told = alarm_of([last, {"run": "long", "state": RUNNING}], hourly, 1_000.0, 50_000.0)
    assert told == "a run is overdue: every 1h, but long is still active"


def test_a_time_that_passed_while_the_cluster_was_down_is_no_alarm(tmp_path: Path) -> None:
    async def body() -> None:
        config = configured(tmp_path, cron="30 3 * * *")
        Book(tmp_path, config).runs.stop()
        book = Book(tmp_path, config, hours_later=24 * 3)
        assert book.runs.status()["alarm"] == ""
        book.now += 2 * 86_400
        assert "a run is overdue" in book.runs.status()["alarm"]
        await wait_for(lambda: book.counters.read()["sink_alarm"])
        book.runs.stop()

    in_loop(body)


@pytest.mark.parametrize("state", ["pending", RUNNING])
def test_a_silent_run_that_ray_knows_of_is_slow_and_has_not_failed(tmp_path: Path, state: str) -> None:
    async def body() -> None:
        book = Book(tmp_path)
        run = (await book.runs.start(SinkOptions(), "hand"))["id"]
        book.jobs.states[run] = (state, "")
        book.now = time.time() + 10 * SILENT_S
        await asyncio.sleep(0.05)
        book.jobs.states[run] = (SUCCEEDED, "")
        assert (await book.ended(run))["state"] == SUCCEEDED
        book.runs.stop()

    in_loop(body)


def test_a_stop_of_the_cluster_ends_its_run_without_an_alarm_and_the_next_start_makes_up_for_it(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path, configured(tmp_path))
        await wait_for(lambda: book.runs.status()["next_at"])
        book.now += 86_401
        run = (await wait_for(book.runs.under_way))["run"]
        await book.runs.interrupt()
        assert book.jobs.states[run] == (INTERRUPTED, "")
        book.runs.report({"run": run, "state": FAILED, "errors": ["its nodes are gone"]})
        with pytest.raises(Unavailable, match="being stopped"):
            await book.runs.start(SinkOptions(), "hand")

        again = Book(tmp_path, hours_later=25)
        assert (again.entry(run)["state"], again.runs.status()["alarm"]) == (INTERRUPTED, "")
        assert (await wait_for(again.runs.under_way))["by"] == "schedule"
        again.runs.stop()

    in_loop(body)


def test_overdue_items_raise_an_alarm_without_a_schedule_until_a_run_succeeds(tmp_path: Path) -> None:
    async def body() -> None:
        config = configured(tmp_path, every=None)
        book = Book(tmp_path, config.model_copy(update={"default_table": TableConfig(cold_after=1)}))
        book.overdue = ["a", "b", "c", "d"]
        alarm = await wait_for(lambda: book.runs.status()["alarm"])
        assert alarm.startswith("items of a, b, c and 1 more are long past cold_after, and the sink has no schedule")
        assert (book.counters.read()["sink_alarm"], book.waits[-1]) == (1, 0)
        run = (await book.runs.start(SinkOptions(), "hand"))["id"]
        book.overdue = []
        book.runs.report({"run": run, "state": SUCCEEDED})
        assert (book.runs.status()["alarm"], book.counters.read()["sink_alarm"]) == ("", 0)
        await wait_for(lambda: book.waits[-1] == config.sink.max_wait)
        book.runs.stop()

    in_loop(body)


def test_late_erasure_raises_an_alarm_whether_a_run_says_so_or_none_comes(tmp_path: Path) -> None:
    async def body() -> None:
        book = Book(tmp_path)

        def alarm_after(run: str, **figures: Any) -> str:
            book.runs.report({**SinkRun(run=run, state=SUCCEEDED), **SinkReport(run, epoch=1, **figures).to_dict()})
            return str(book.runs.status()["alarm"])

        assert alarm_after("in-time", erased_before=book.now) == ""
        book.now += 9 * 86_400
        assert re.match(r"erasure is 2 days late.*too seldom.*--purge", book.runs.status()["alarm"])
        held_up = alarm_after("held-up", erasure_overdue_s=7_200.0, erasure_waits_for=["a disk is out"])
        assert re.match(r"erasure is 2 hours late.*a disk is out", held_up)
        assert alarm_after("purge", erased_before=book.now) == ""
        book.now += 8 * 86_400
        for number in range(2 * MAX_RUNS):
            book.runs.report(SinkRun(run=f"failed-{number}", state=FAILED))
        status = book.runs.status()
        assert "failed" in status["alarm"] and status["erasure_alarm"].startswith("erasure is 1 day late")
        assert len(book.state.sink.runs) == MAX_RUNS
        book.runs.stop()

    in_loop(body)


@pytest.mark.parametrize(
    ("created", "later", "schedule"),
    [
        ({}, {}, "every 1d"),
        ({"every": None}, {}, "None"),
        ({"every": None}, {"every": "24h"}, "every 1d"),
        ({"every": None}, {"cron": "30 3 * * *"}, "cron 30 3 * * * (UTC)"),
        ({"cron": "30 3 * * *"}, {}, "every 1d"),
        ({}, {"every": None}, "None"),
    ],
)
def test_a_new_cluster_sinks_daily_and_no_default_gives_a_schedule_to_one_that_has_none(
    tmp_path: Path, created: dict[str, Any], later: dict[str, Any], schedule: str
) -> None:
    for sink in (created, later):
        RouterState.open(tmp_path, "ns", Config.from_json(configured(tmp_path, **sink).to_json(as_given=True)))
    assert str(RouterState.open(tmp_path, "ns", None).config.sink.schedule()) == schedule


def test_names_of_runs_are_fit_for_files_and_jobs() -> None:
    names = {run_name(1_700_000_000.0) for _ in range(50)}
    assert len(names) > 40
    assert all(len(name) <= 40 and set(name) <= set("abcdefghijklmnopqrstuvwxyz0123456789-") for name in names)


def test_the_declared_fields_of_a_run_are_those_that_it_reports() -> None:
    assert get_type_hints(SinkFigures) == get_type_hints(SinkReport)
    assert get_type_hints(SinkRunOptions).keys() == get_type_hints(SinkOptions).keys()


def test_a_field_that_only_another_release_knows_survives_a_restart(tmp_path: Path) -> None:
    report: Any = {"run": "r", "state": SUCCEEDED, "new_figure": 7}
    RouterState.open(tmp_path, "ns", None).sink.report_run(report)
    assert RouterState.open(tmp_path, "ns", None).sink.runs[0].get("new_figure") == 7
