"""A Ray that takes its time is waited for, with word of it; one that never comes leaves nothing behind.

In the place of `ray start` here is a program that is as slow as each test needs.
"""

from __future__ import annotations

import fcntl
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from timetier.actors.ray_head import with_retries
from timetier.actors.runtime import local_ray
from timetier.actors.runtime.local_ray import find_local_ray, start_local_ray, stop_local_ray
from timetier.actors.runtime.processes import start_time
from timetier.actors.runtime.ray_internals import with_listen_port
from timetier.cluster.base.support.system_calls import has_lost_a_child
from timetier.cluster.errors import Unavailable
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.long

SLOW = """
import fcntl, pathlib, signal, sys

ready, gate, ends = pathlib.Path(sys.argv[1]), sys.argv[2], sys.argv[3]
if ends:
    sys.exit("the port is taken")
with open(gate) as opened:
    fcntl.flock(opened, fcntl.LOCK_SH)  # until the test releases it
ready.parent.mkdir(parents=True, exist_ok=True)
ready.write_text("127.0.0.1:7")
signal.pause()
"""
Begin = Callable[..., Callable[[], None]]


@pytest.fixture
def slow_ray(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Begin]:
    """Has `ray start` wait until the returned function is called, or end at once."""
    with (tmp_path / "gate").open("w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)

        def begin(*, ends: bool = False) -> Callable[[], None]:
            def command(temp_dir: str, ports: list[int], num_cpus: int | None) -> list[str]:
                ready = f"{temp_dir}/r/ray_current_cluster"
                return [sys.executable, "-c", SLOW, ready, gate.name, "x" if ends else ""]

            monkeypatch.setattr(local_ray, "_command", command)
            monkeypatch.setattr(local_ray, "_REPORT_EVERY_S", 0.1)
            return gate.close

        yield begin


def test_a_slow_start_is_told_of_and_ends_well(slow_ray: Begin, tmp_path: Path) -> None:
    go = slow_ray()
    told: list[str] = []

    def tell(what: str) -> None:
        told.append(what)
        if len(told) == 3:
            go()

    started = start_local_ray(tmp_path, report=tell)
    assert (started.address, find_local_ray(tmp_path)) == ("127.0.0.1:7", started)
    assert all(what.startswith("waiting for the local Ray to be ready") for what in told)
    assert stop_local_ray(tmp_path)
    assert not Path(started.temp_dir).exists()


def test_other_work_is_done_while_ray_starts_and_only_once(slow_ray: Begin, tmp_path: Path) -> None:
    slow_ray(ends=True)
    calls: list[None] = []
    with pytest.raises(Unavailable, match="the port is taken"):
        start_local_ray(tmp_path, meanwhile=lambda: calls.append(None))
    assert len(calls) == 1
    started = start_local_ray(tmp_path, meanwhile=slow_ray())  # it is not ready before that call
    assert stop_local_ray(tmp_path, kill=True)
    assert not started.is_whole() and not Path(started.temp_dir).exists()


def test_an_error_of_that_work_leaves_no_ray_behind(slow_ray: Begin, tmp_path: Path) -> None:
    slow_ray()
    heads: list[int] = []

    def fail() -> None:
        heads.append(json.loads((tmp_path / "ray" / "head.json").read_bytes())["pid"])
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        start_local_ray(tmp_path, meanwhile=fail)
    assert not start_time(heads[0]) and not (tmp_path / "ray" / "head.json").exists()


def test_the_time_limit_of_the_command_holds_for_ray_too(
    slow_ray: Begin, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    slow_ray()
    began = time.monotonic()
    assert run_command(commands, ["up", "--timeout", "3", "--data-dir", str(tmp_path / "data")]) == 1
    assert time.monotonic() - began < 60, "and not for the 600 s that it has by itself"
    told = capsys.readouterr().err
    assert "waiting for the local Ray" in told
    assert "was not ready in time" in told
    assert not (tmp_path / "data" / "ray" / "head.json").exists()


def test_a_ray_that_ends_at_once_is_not_tried_for_minutes(slow_ray: Begin, tmp_path: Path) -> None:
    slow_ray(ends=True)
    told: list[str] = []
    with pytest.raises(Unavailable, match="the port is taken"):
        start_local_ray(tmp_path, report=told.append)
    assert sum("trying again" in what for what in told) == 2


def test_a_ray_that_gives_up_late_is_tried_again_as_long_as_there_is_time(
    slow_ray: Begin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some of Ray's own limits can't be moved; on a machine that slow the next attempt is quicker."""
    slow_ray(ends=True)
    monkeypatch.setattr(local_ray, "_SLOW_S", 0.0)
    told: list[str] = []

    def tell(what: str) -> None:
        told.append(what)
        if len(told) == 5:
            slow_ray()()

    started = start_local_ray(tmp_path, report=tell)
    assert any("the port is taken" in what for what in told)
    assert (started.address, find_local_ray(tmp_path)) == ("127.0.0.1:7", started)
    assert stop_local_ray(tmp_path)


def test_ray_waits_for_its_own_parts_as_long_as_they_live() -> None:
    """As `ray start` does it, with a part that takes its time and one that ends."""
    looks = 0

    def look(node: str) -> str:
        nonlocal looks
        looks += 1
        if looks < 3:
            raise RuntimeError("it is not known yet")
        return node

    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as part:
        assert not has_lost_a_child()
        assert with_retries(look, has_lost_a_child)("raylet") == "raylet"
        looks = -1_000_000
        part.kill()
        with pytest.raises(RuntimeError, match="not known yet"):
            with_retries(look, has_lost_a_child)("raylet")


def test_a_raylet_is_told_on_which_port_its_agent_listens() -> None:
    """Otherwise it waits until the agent says so, and aborts after 15 s."""
    agent = "--dashboard_agent_command=python agent.py --grpc-port=5 --listen-port={} --minimal"
    assert with_listen_port(["raylet", agent.format(52365)])[2:] == ["--dashboard_agent_listen_port=52365"]
    for other in (["raylet", agent.format(0)], ["gcs_server"], with_listen_port(["raylet", agent.format(7)])):
        assert with_listen_port(other) == other
