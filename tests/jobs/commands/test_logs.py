"""`timetier logs`: on a folder, and on the life of a real cluster."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from support.page_samples import assert_sample
from support.waiting import until
from timetier import connect
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.lifecycle.actor_calls import find_actor, wait_until_gone
from timetier.actors.monitoring import logs as cluster_logs
from timetier.actors.runtime.local_ray import LocalRay
from timetier.cluster.model.config.model import load_config
from timetier.cluster.operations.logs.lines import Event
from timetier.cluster.operations.logs.reader import Merger, Query, read_folder
from timetier.cluster.version import __version__
from timetier.jobs.command_line import commands
from timetier.jobs.commands import logs as command
from timetier.jobs.commands.common import run_command

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def timetier(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs a command on the data folder `tmp_path`; returns its status, stdout and stderr."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.chdir(tmp_path)

    def run(name: str, *arguments: str) -> tuple[int, str, str]:
        status = run_command(commands, [name, "--data-dir", str(tmp_path), *arguments])
        return status, *capsys.readouterr()

    return run


def write(data: Path, node: str, text: str, ago_s: float = 0.0, level: str = "info") -> str:
    (data / "logs").mkdir(exist_ok=True)
    line = Event(round((time.time() - ago_s) * 1e6), node, level, text).line() + "\n"
    with (data / "logs" / f"{node}.log").open("a") as file:
        file.write(line)
    return line


def test_the_logs_of_a_cluster_that_does_not_run(tmp_path: Path, timetier: Run) -> None:
    old = write(tmp_path, "router", "old", 90_000, "warning")
    lines = [write(tmp_path, f"cold-0-{number % 3}", "x", 3_000 - 20 * number) for number in range(100)]
    assert timetier("logs") == (0, "".join(lines), "")
    assert timetier("logs", "--since", "2020-01-01")[1] == old + "".join(lines)
    assert timetier("logs", "--since", "1d", "router") == (0, "", "")
    assert timetier("logs", "cold-0-1", "-n", "1")[1] == lines[-3]
    (event,) = json.loads(timetier("logs", "--level", "warning", "--json")[1])["events"]
    assert (event["time"], event["node"], event["level"], event["text"]) == (old[:27], "router", "warning", "old")


def test_bad_input_gets_one_error(tmp_path: Path, timetier: Run) -> None:
    assert timetier("logs") == (1, "", f"timetier: InvalidRequest: there are no logs in {tmp_path}\n")
    write(tmp_path, "router", "x")
    assert timetier("logs", "../x") == (1, "", "timetier: InvalidRequest: there is no log of '../x', only of router\n")
    for wrong in (("--since", "yesterday"), ("--since", "2024-13-01"), ("--lines", "-1"), ("--level", "loud")):
        assert timetier("logs", *wrong)[:2] == (2, "")


def test_following_waits_for_a_log_and_survives_its_rotation(
    tmp_path: Path, timetier: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = ["a", "b", "c"]

    def meanwhile(_: float) -> None:
        if not texts:
            raise KeyboardInterrupt
        write(tmp_path, "sink", texts.pop(0))
        if len(texts) == 1:
            (tmp_path / "logs/sink.log").rename(tmp_path / "logs/sink.log.1")

    monkeypatch.setattr(command, "time", SimpleNamespace(sleep=meanwhile, time_ns=time.time_ns))
    status, output, notes = timetier("logs", "sink", "--follow", "--lines", "0", "--json")
    assert (status, [json.loads(line)["text"] for line in output.splitlines()]) == (130, ["a", "b", "c"])
    assert "waiting" in notes


@pytest.mark.full
def test_the_logs_tell_the_life_of_a_cluster(
    tmp_path: Path,
    timetier: Run,
    ray_session: None,
    local_ray: LocalRay,
    namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loaded = load_config(None, data_dir=tmp_path / "data")
    cold = loaded.cold.model_copy(update={"replicas": 1})  # actors are dear
    config = loaded.model_copy(update={"namespace": namespace, "buckets": 64, "cold": cold})
    cluster = ("--address", local_ray.address, "--namespace", namespace, "--data-dir", str(config.data_dir))
    monkeypatch.setattr(cluster_logs, "uses_client", lambda: True)  # so it needs a task

    def logged(node: str, text: str) -> None:
        def output() -> str:
            return timetier("logs", node, "--since", "1d", *cluster)[1]

        until(lambda: text in output(), f"{node} logs {text!r}", state=output)

    try:
        nodes = [node["node"] for node in start_cluster(config)["nodes"]]
        with connect(namespace=namespace) as store:
            store.table("moments").put("ann", 1_700_000_000_000_000, b"a private value")
        for node in ("router", *nodes):
            logged(node, f"{node}: started: version {__version__}, folder {config.data_dir}")
        logged("router", "storage-0-2 has joined")
        assert timetier("sink", "--before", "2024-01-01", "--by-event-time", *cluster)[0] == 0
        logged("sink", "sank 1 row into 1 file")
        logged("router", "has ended: succeeded")

        logged("storage-0-1", "found its peer storage-0-0")
        ray.kill(find_actor("storage-0-0", namespace), no_restart=True)
        wait_until_gone(namespace, ["storage-0-0"], time.monotonic() + 300)
        logged("storage-0-1", "lost its peer storage-0-0")
        assert_sample("lost its peer", timetier("logs", "storage-0-1", "--since", "1d", *cluster)[1])
        shutil.rmtree(config.data_dir / "storage-0-0")
        logged("storage-0-0", "is voting")
        start_cluster(config)
        logged("storage-0-0", "has copied its data")
        logged("storage-0-1", "found its peer storage-0-0 after")
        assert len(cluster_logs.last_events(config.data_dir, 5)) == 5
    finally:
        stop_cluster(namespace)
    status, output, _ = timetier("logs", "--since", "1d", "--data-dir", str(config.data_dir))
    assert status == 0
    assert "cold-0-0: stopped" in output
    assert "private" not in output


def test_a_machine_that_hangs_gets_one_task_at_a_time(
    tmp_path: Path, ray_session: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hang(path: str) -> None:
        while not Path(path).exists():
            time.sleep(0.05)

    def start(*_: object) -> object:
        tasks.append(ray.remote(hang).options(num_cpus=0).remote(str(tmp_path / "free")))
        return tasks[-1]

    tasks: list[Any] = []
    monkeypatch.setattr(cluster_logs, "uses_client", lambda: True)
    monkeypatch.setattr(cluster_logs, "_late", {})
    monkeypatch.setattr(cluster_logs, "_start_on", start)
    reader = cluster_logs.ClusterLogs(tmp_path, Merger(Query(last=5)))
    try:
        for _ in range(3):
            assert (reader.read(0.1), list(reader.missing.values())) == ([], ["it does not respond"])
        assert len(tasks) == 1
    finally:
        (tmp_path / "free").touch()
    ray.wait(tasks)
    monkeypatch.setattr(cluster_logs, "_start_on", lambda _, *arguments: ray.put(read_folder(*arguments)))
    assert (reader.read(60), reader.missing) == ([], {})
