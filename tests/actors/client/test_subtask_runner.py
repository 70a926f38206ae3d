"""Jobs on a real Ray: their subtasks are named tasks, which are repeated, refused, held back and cancelled."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import logging
import os
import re
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import timetier
from timetier.actors.client import subtask_runner
from timetier.actors.client.connection import connect_async
from timetier.actors.client.share_worker import Order
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.cluster.errors import Corrupt
from timetier.cluster.infra.scripting.subtasks import Runner, Subtask, TaskLost
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.sink_job.sink_run import sink_once
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.jobs.commands.sink import report_text
from timetier.tests.helpers.on_ray import sample_subtasks

NAMESPACE, OTHER = "test-share-tasks", "test-share-tasks-restored"
ITEMS = {(f"u{number}", at): b"%d at %d" % (number, at) for number in range(40) for at in (1, 5_000)}


def config(namespace: str, folder: Path, storage: int, cold: int) -> Config:
    groups = {"storage": {"groups": storage, "replicas": 1}, "cold": {"groups": cold, "replicas": 1}}
    usual = {"namespace": namespace, "data_dir": folder, "buckets": 256, "tables": {"t": {}}, "sink": {"every": None}}
    return Config.model_validate({**usual, **groups, "gateway": {"count": 0}})


@pytest.fixture(scope="module")
def folder(ray_session: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("shares")
    start_cluster(config(NAMESPACE, folder, 2, 2))
    yield folder
    stop_cluster(NAMESPACE)


def with_runner(steps: Callable[[Runner], Awaitable[Any]]) -> list[str]:
    """Return the runner's notes."""
    notes: list[str] = []

    async def main() -> None:
        async with await connect_async(namespace=NAMESPACE) as store:
            await steps(await store.runner(notes.append))

    asyncio.run(main())
    return notes


def test_a_killed_task_is_repeated_and_a_machine_that_cannot_do_a_subtask_leaves_it_to_the_job(folder: Path) -> None:
    progress: list[int] = []

    async def steps(runner: Runner) -> None:
        subtasks = [
            Subtask("trial", partial(sample_subtasks.die, times), on_progress=progress.append) for times in (0, 1)
        ]
        (first, pid, nice), (second, *_) = await runner.results(subtasks)
        assert (first, second, progress) == (0, 1, [0, 1]) and pid != os.getpid() and nice >= 10
        with pytest.raises(Corrupt, match="of the share"):
            await runner.results([Subtask("trial", sample_subtasks.fail)] * 2)
        refused = Subtask("trial", partial(sample_subtasks.die, 0), needs=[sample_subtasks.refuse])
        assert [pid for _, pid, _ in await runner.results([refused] * 2)] == [os.getpid()] * 2

    lost, refusal = with_runner(steps)
    assert re.fullmatch(r"the task `trial` on \S+ was lost \(WorkerCrashedError\), and is repeated", lost)
    assert re.fullmatch(r"tasks on \S+ can't do their share, so this command does it: no such folder", refusal)


class UnknownOrder:
    """Fails to unpickle as the order of a release with further fields does."""

    def __init__(self, *fields: Any) -> None:
        self._fields = fields

    def __reduce__(self) -> tuple[Any, ...]:
        return Order, (*self._fields, "a further field")


@pytest.mark.parametrize(
    ("order", "reason"),
    [
        (lambda *fields: Order(*fields)._replace(release="0.0"), "and the job runs 0.0"),
        (UnknownOrder, "so this command does it"),
    ],
    ids=["another release", "another order"],
)
def test_a_task_of_another_release_leaves_its_subtask_to_the_job(
    folder: Path, monkeypatch: pytest.MonkeyPatch, order: Any, reason: str
) -> None:
    monkeypatch.setattr(subtask_runner, "Order", order)

    async def steps(runner: Runner) -> None:
        results = await runner.results([Subtask("trial", partial(sample_subtasks.die, 0))] * 2)
        assert [pid for _, pid, _ in results] == [os.getpid()] * 2

    (refusal,) = with_runner(steps)
    assert reason in refusal


@pytest.mark.full
def test_tasks_are_few_wait_for_the_job_and_end_with_it(folder: Path, tmp_path: Path) -> None:
    async def steps(runner: Runner) -> None:
        taken: list[int] = []

        async def take_one(piece: int) -> None:
            taken.append(piece)
            await asyncio.Event().wait()

        paths = [tmp_path / str(number) for number in range(9)]
        subtasks = [Subtask("trial", partial(sample_subtasks.flood, path), on_output=take_one) for path in paths]
        job = asyncio.create_task(runner.results(subtasks))
        slots = subtask_runner.tasks_on(2, 16 << 30)
        while len(taken) < slots:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await asyncio.sleep(3)
        counts = [int(path.read_text()) for path in paths if path.exists()]
        assert len(counts) == len(taken) == slots and max(counts) < 10
        job.cancel()
        await asyncio.gather(job, return_exceptions=True)
        assert not any(path.exists() for path in paths), "each has cleaned up"
        with pytest.raises(TaskLost):
            await runner.results([Subtask("trial", partial(sample_subtasks.die, 99))] * 2)
        assert await runner.results([Subtask("trial", sample_subtasks.vanish)] * 2) == [1, 1]

    with_runner(steps)


@pytest.mark.full
def test_a_task_that_has_stopped_is_repeated(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subtask_runner, "SILENCE_S", 15.0)
    stopped: list[int] = []

    async def steps(runner: Runner) -> None:
        def on_progress(pid: int) -> None:
            if not stopped:
                stopped.append(pid)
                os.kill(pid, signal.SIGSTOP)

        subtasks = [Subtask("trial", sample_subtasks.take_a_while, on_progress=on_progress)] * 2
        assert sorted(await runner.results(subtasks)) == [0, 1]

    try:
        assert "was silent" in with_runner(steps)[0]
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(stopped[0], signal.SIGKILL)


@pytest.mark.parametrize("when", ["at work", pytest.param("before it begins", marks=pytest.mark.full)])
def test_a_subtask_that_hangs_is_named_and_done_by_the_job(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    monkeypatch.setattr(subtask_runner, "NAMED_AFTER_S", 1.0)
    monkeypatch.setattr(subtask_runner, *(("SILENCE_S", 8.0) if when == "at work" else ("START_S", 20.0)))
    needs = [] if when == "at work" else [partial(sample_subtasks.open_pipe, pipe)]

    async def steps(runner: Runner) -> None:
        hanging = Subtask("trial", partial(sample_subtasks.hang_in_a_task, pipe), needs=needs)
        assert await runner.results([hanging] * 2) == [False, False]

    named, *_, moved = with_runner(steps)
    assert re.match(r"the task `trial` on \S+: it has made no progress for 1 s", named)
    assert re.search(r"no progress for \d+ s.*so this command does the shares of that machine", moved)


def test_the_warnings_of_tasks_reach_the_operator_and_a_slow_task_is_not_stuck(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subtask_runner, "NAMED_AFTER_S", 2.0)

    async def steps(runner: Runner) -> None:
        assert await runner.results([Subtask("trial", partial(sample_subtasks.crawl, 5))] * 2) == [True, True]

    (warning,) = with_runner(steps)
    assert re.fullmatch(r"the task `trial` on \S+: the store throttles", warning)


def test_the_report_of_a_sink_says_what_has_become_of_its_tasks(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subtask_runner, "Order", lambda *fields: Order(*fields)._replace(release="0.0"))

    async def sink() -> Any:
        async with await connect_async(namespace=NAMESPACE) as store:
            options: dict[str, Any] = {"by_event_time": False, "check_files": False, "purge": False, "warn": print}
            return await sink_once(store, f"run-{time.time_ns()}", ("t",), None, **options)

    found: Any = {"id": "run", "state": "succeeded", **asyncio.run(sink()).to_dict()}
    assert re.search(r"warning: tasks on \S+ can't do their share", report_text(found))


def command(*words: object, namespace: str = NAMESPACE) -> Any:
    output, notes = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(notes), contextlib.chdir("."):
        status = run_command(commands, [*map(str, words), "--namespace", namespace, "--json"])
    assert status == 0 and "this command does" not in notes.getvalue(), notes.getvalue()
    return json.loads(output.getvalue())


def tasks_in(caplog: pytest.LogCaptureFixture) -> set[str]:
    found = set(re.findall(r"the task `timetier (.*?)` has taken", caplog.text))
    caplog.clear()
    return found


def test_the_sink_backups_checks_and_exports_run_as_tasks(
    folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def sink() -> Any:
        async with await connect_async(namespace=NAMESPACE) as store:
            await store.table("t").put_many([(*key, value) for key, value in ITEMS.items()])
            options: dict[str, Any] = {"by_event_time": True, "check_files": False, "purge": False, "warn": pytest.fail}
            return await sink_once(store, f"run-{time.time_ns()}", (), 1_000, **options)

    caplog.set_level(logging.INFO, subtask_runner.__name__)
    report = asyncio.run(sink())
    assert (report.errors, report.rows) == ([], len(ITEMS) // 2)
    assert tasks_in(caplog) == {"sink of cold group 0", "sink of cold group 1"}
    assert command("backup", folder / "backups")["files_copied"] == 2
    assert tasks_in(caplog) >= {f"backup of {tier}-{group}-0" for tier in ("storage", "cold") for group in (0, 1)}
    assert command("backup", folder / "backups", "--verify")["ok"] and len(tasks_in(caplog)) == 4
    assert command("export", "t", tmp_path / "t.parquet")["items"] == len(ITEMS)
    assert tasks_in(caplog) == {"export of storage group 0", "export of storage group 1"}
    rows = pq.read_table(tmp_path / "t.parquet").to_pylist()
    assert {(row["owner"].decode(), row["timestamp"]): row["value"] for row in rows} == ITEMS


@pytest.mark.full
def test_a_restore_to_other_groups_runs_as_tasks(
    folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, subtask_runner.__name__)
    with timetier.connect(namespace=NAMESPACE) as store:
        store.table("t").put_many([(*key, value) for key, value in ITEMS.items()])
    command("backup", tmp_path / "backups")
    start_cluster(config(OTHER, tmp_path / "new", 3, 1))
    try:
        command("restore", tmp_path / "backups", "--drill", namespace=OTHER)
        assert tasks_in(caplog) >= {f"restore of storage group {group}" for group in range(3)}
        with timetier.connect(namespace=OTHER) as store:
            assert [item and item.value for item in store.table("t").get_many(list(ITEMS))] == list(ITEMS.values())
    finally:
        stop_cluster(OTHER)
