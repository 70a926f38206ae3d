"""`timetier restart` on a real cluster with three storage groups, beside a client."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
import yaml
from support.waiting import until
from timetier.actors.client.connection import connect_async
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.control.restart import RollingRestart
from timetier.actors.control.upgrade import _Upgrade
from timetier.actors.lifecycle.actor_calls import running_router
from timetier.actors.monitoring.status import cluster_status
from timetier.actors.runtime.environments import own_environment
from timetier.cluster.model.config.model import Config
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

from ...helpers.on_ray.background_load import BackgroundLoad

pytestmark = pytest.mark.full  # its tests share a cluster

NAMESPACE = "test-waves"
OWNERS = [f"owner-{number}" for number in range(20)]


class Traffic(BackgroundLoad):
    """Writes to all groups, and reads each item back."""

    async def work(self) -> None:
        async with await connect_async(namespace=NAMESPACE) as store:
            table, at = store.table("moments"), 0
            self.began.set()
            while not self.ended.is_set():
                at += 1
                try:
                    await table.put(OWNERS[at % len(OWNERS)], at, b"v")
                    assert await table.get(OWNERS[at % len(OWNERS)], at) is not None
                except Exception as error:
                    self.failed.append(error)
                await asyncio.sleep(0.05)


@pytest.fixture(scope="module")
def folder(ray_session: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    made = tmp_path_factory.mktemp("waves")
    values = {"namespace": NAMESPACE, "data_dir": made / "data", "buckets": 256, "default_table": {}}
    try:
        start_cluster(Config.model_validate(values | {"storage": {"groups": 3}}))
        with contextlib.chdir(made):  # commands change the working directory
            yield made
    finally:
        stop_cluster(NAMESPACE)


def run(*arguments: str) -> tuple[int, str, str]:
    """Run a command; return its exit status, its output, and its progress and error."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err), contextlib.chdir(Path.cwd()):
        status = run_command(commands, [*arguments, "--namespace", NAMESPACE, "--data-dir", "data"])
    return status, out.getvalue(), err.getvalue()


def edited(folder: Path, section: str, **keys: Any) -> str:
    values = yaml.safe_load(run("config", "show")[1])
    (folder / "edited.yaml").write_text(yaml.safe_dump(values | {section: values[section] | keys}))
    return str(folder / "edited.yaml")


def pids() -> dict[str, Any]:
    return {node["node"]: node.get("pid") for node in cluster_status(NAMESPACE)["nodes"]}


def steps_in(told: str) -> list[list[str]]:
    return [names.split(", ") for names in re.findall(r"restarting (.*) \(", told)]


def test_a_blocked_group_is_left_out_and_named_and_the_next_run_finishes_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, file = pids(), edited(folder, "cache", budget_mb=32)
    silent = [before["cold-0-1"], before["cold-0-2"]]  # one alone would be restarted, and block nothing
    waits = RollingRestart._wait_for_wave

    def impatient_at_the_end(self: RollingRestart, done: int) -> list[str]:
        if done == 12:
            self._timeout_s = 1.0
        return waits(self, done)

    with Traffic() as traffic:
        with monkeypatch.context() as patches:
            patches.setattr("timetier.actors.monitoring.status.actor_statuses.__defaults__", (None, 2.0))
            patches.setattr(RollingRestart, "_wait_for_wave", impatient_at_the_end)
            try:
                for pid in silent:
                    os.kill(pid, signal.SIGSTOP)
                refusal = run("restart", "cold-0-0", "cold-0-1", "--config", file, "--timeout", "1")[2]
                status, _, told = run("restart", "--config", file)
            finally:
                for pid in silent:
                    os.kill(pid, signal.SIGCONT)
        assert "nothing was changed or restarted" in refusal
        assert status == 1
        assert re.search(r"left out 1 group .*: cold group 0: .* needs cold-0-\d, which is unreachable", told), told
        steps = steps_in(told)
        assert steps[:5] == [
            ["cache-0-0"],
            ["storage-0-0"],
            ["storage-0-1"],
            ["storage-0-2"],
            ["cache-1-0", "cache-2-0"],
        ]
        assert any(len(step) == 2 for step in steps[5:]), told
        cold = ["cold-0-0", "cold-0-1", "cold-0-2"]
        assert [name for name, pid in pids().items() if pid == before[name]] == cold

        status, output, told = run("restart", "--config", file, "--json")
    assert status == 0, told
    found = json.loads(output)
    assert (sorted(found["restarted"]), found["changed"], found["older"]) == (cold, [], [])
    assert traffic.failed == []


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_ctrl_c_amid_a_wave_leaves_no_node_stopped_or_missing(
    folder: Path, monkeypatch: pytest.MonkeyPatch, is_upgrade: bool
) -> None:
    before, wave = pids(), ["storage-1-0", "storage-2-0"]
    arguments = NAMESPACE, running_router(NAMESPACE), 600.0, print
    restart = (
        _Upgrade(*arguments, own_environment(), set(), force=False)
        if is_upgrade
        else RollingRestart(*arguments, force=False)
    )
    restart._look()
    kill, calls = ray.kill, []

    def interrupted(actor: Any, *, no_restart: bool) -> None:
        calls.append(actor)
        if len(calls) == 2:
            raise KeyboardInterrupt
        kill(actor, no_restart=no_restart)

    with monkeypatch.context() as patches, pytest.raises(KeyboardInterrupt):
        patches.setattr(ray, "kill", interrupted)
        restart._end_processes(wave)
    until(lambda: all(pids()[name] not in (None, before[name]) for name in wave), "both have started again")
    until(lambda: cluster_status(NAMESPACE)["state"] == "serving", "both serve")
