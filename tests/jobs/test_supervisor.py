"""The local Ray comes back after a crash, with its cluster, until somebody ends it; `status` tells what happened."""

from __future__ import annotations

import configparser
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import msgspec
import pytest
from support.waiting import until
from timetier.actors.runtime.local_ray import LocalRay, find_local_ray, last_ending, stop_local_ray
from timetier.actors.runtime.processes import process_family, start_time
from timetier.actors.runtime.supervisor_lock import find_supervisor
from timetier.jobs.command_line import commands
from timetier.jobs.commands.cluster import up
from timetier.jobs.commands.common import run_command

COMMAND = [sys.executable, "-m", "timetier.jobs.command_line"]
COMMAND_S = 900
CONFIG = """
{buckets: 64, storage: {replicas: 1}, cold: {replicas: 1}, sink: {every: null}, gateway: {port: 0}, default_table: {}}
"""
CLIENT = """
import sys, timetier

table = timetier.connect().table("moments")
for line in sys.stdin:
    while True:
        try:
            table.put("alice", 1_700_000_000_000_000 + int(line), b"x")
            print(len(table.timeline("alice").items), flush=True)
            break
        except (timetier.Unavailable, timetier.OutcomeUnknown):
            pass
"""
RAY_DATA = """
import timetier

store = timetier.connect()
import ray.data

dataset = ray.data.range(1, override_num_blocks=1)
assert len(dataset.take_all()) == 1
assert {actor["namespace"] for actor in ray.util.list_named_actors(all_namespaces=True)} - {"timetier"}
print("has run", flush=True)
input()
"""


class Machine:
    """A data folder, and the commands on it."""

    def __init__(self, folder: Path) -> None:
        self.data, self.config = folder / "data", folder / "cluster.yaml"
        self.config.write_text(CONFIG)
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        # For Ray's memory monitor the machine is always full, so it would kill every node.
        self.environment |= {"TIMETIER_DATA": str(self.data), "RAY_memory_usage_threshold": "0.001"}

    def run(self, *arguments: str, status: int = 0) -> str:
        done = subprocess.run(
            [*COMMAND, *arguments], env=self.environment, capture_output=True, text=True, timeout=COMMAND_S
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout or done.stderr

    def json(self, *arguments: str, status: int = 0) -> Any:
        return json.loads(self.run(*arguments, "--json", status=status))

    def program(self, code: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", code]
        return subprocess.Popen(command, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def head(self) -> LocalRay:
        found = find_local_ray(self.data)
        assert found is not None
        return found

    def log(self) -> str:
        path = self.data / "logs" / "supervisor.log"
        return path.read_text() if path.exists() else ""


@pytest.fixture
def machine(tmp_path: Path, lean_ray: None) -> Iterator[Machine]:
    made = Machine(tmp_path)
    yield made
    stop_local_ray(made.data)


def is_gone(head: LocalRay) -> bool:
    left = process_family(head.pid, head.started, f"TMPDIR={head.temp_dir}/t")
    return not left and not Path(head.temp_dir).exists()


@pytest.mark.own_ray
@pytest.mark.full
def test_a_client_goes_on_after_a_crash_whose_logs_are_kept_and_down_ends_all_after_ray_data(machine: Machine) -> None:
    machine.run("up", "--config", str(machine.config))
    first, supervisor = machine.head(), find_supervisor(machine.data)
    assert supervisor is not None
    with machine.program(CLIENT) as client:
        try:
            assert client.stdout is not None
            print(1, file=client.stdin, flush=True)
            assert client.stdout.readline() == "1\n"
            os.kill(first.parts["gcs_server"][0], signal.SIGKILL)
            until(lambda: "runs again" in machine.log(), "the restart", COMMAND_S, state=machine.log)
            assert client.communicate("2\n", COMMAND_S)[0] == "2\n"
        finally:
            client.kill()
    second = machine.head()
    assert is_gone(first)
    assert second.client_address == first.client_address
    found = machine.json("status")
    assert (found["supervised"], found["last_end"]["cause"]) == (True, "crash")
    assert found["last_end"]["reason"] in machine.log()
    assert "control store" in found["last_end"]["reason"]
    assert {node["restarts"] for node in found["nodes"]} == {0}
    assert [gateway["state"] for gateway in found["gateways"]] == ["serving"]
    kept = {path.name for path in Path(found["last_end"]["logs"]).iterdir()}
    assert {"head.log", "gcs_server.out", "raylet.out"} <= kept
    assert any(name.startswith("worker-") for name in kept)

    with machine.program(RAY_DATA) as program:
        try:
            assert program.stdout is not None
            assert "has run\n" in iter(program.stdout.readline, "")
            assert machine.json("down")["ray_stopped"], "though that program is still connected"
        finally:
            program.kill()
    assert is_gone(second)
    assert start_time(supervisor.pid) != supervisor.started
    assert "it was stopped by `timetier down`" in machine.run("status", status=1)


@pytest.mark.own_ray
@pytest.mark.full
def test_in_the_foreground_it_tells_systemd_outlives_a_raylet_and_stops_on_sigterm(machine: Machine) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0timetier-test-{os.getpid()}")
        systemd.settimeout(COMMAND_S)
        with subprocess.Popen(
            [*COMMAND, "up", "--foreground", "--json", "--config", str(machine.config)],
            env=machine.environment | {"NOTIFY_SOCKET": f"@timetier-test-{os.getpid()}"},
            stdout=subprocess.PIPE,
        ) as service:
            try:
                assert systemd.recv(1_000) == b"READY=1"
                first = machine.head()
                assert "is running already" in machine.run("up", "--foreground", status=1)
                os.kill(first.parts["raylet"][0], signal.SIGTERM)  # Ray's head takes this for an orderly end, and stays
                while not (told := systemd.recv(1_000)).startswith(b"STATUS=the cluster runs again"):
                    assert b"failed" not in told
                assert "Ray's raylet" in machine.log()
                second = machine.head()
            finally:
                service.terminate()
            assert json.loads(service.communicate(timeout=COMMAND_S)[0])["state"] == "serving"
        assert (service.returncode, systemd.recv(1_000)) == (0, b"STOPPING=1")
    assert is_gone(first)
    assert is_gone(second)
    found = machine.json("status", status=1)
    assert (found["supervised"], found["last_end"]["cause"]) == (False, "signal")
    assert "SIGTERM" in found["last_end"]["reason"]


# The real supervisor, with a program in the place of `timetier`.
WITH_PROGRAM = """
import sys
from timetier.jobs import supervisor

data, program, pause_s = sys.argv[1:]
supervisor._COMMAND = (sys.executable, "-c", program)
supervisor._PAUSES_S = (float(pause_s),) * 3
sys.exit(supervisor.supervise_in_foreground(supervisor.Orders(data, "shop", 600.0), ["--first"], print))
"""
ONLY_STARTS_ONCE = "import sys; sys.exit(0 if {'--first', 'down'} & {*sys.argv} else 'the disk is gone')"


def supervisor_of_a_crashed_ray(machine: Machine, program: str, pause_s: float) -> subprocess.Popen[str]:
    (machine.data / "ray").mkdir(parents=True)
    boot = start_time(os.getpid()).partition(":")[0]
    head = LocalRay(2**22 + 1, f"{boot}:1", str(machine.data / "tmp"), 1, 2, "127.0.0.1:3")
    (machine.data / "ray" / "head.json").write_bytes(msgspec.json.encode(head))
    command = [sys.executable, "-c", WITH_PROGRAM, str(machine.data), program, str(pause_s)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("program", "failures"), [(ONLY_STARTS_ONCE, 3), ("", 0), ("exit(3)", 0)], ids=["fails", "crashes", "in part"]
)
def test_restarts_are_bounded_whether_they_fail_or_ray_crashes_again(
    machine: Machine, program: str, failures: int
) -> None:
    with supervisor_of_a_crashed_ray(machine, program, 0.01) as process:
        told = process.communicate(timeout=COMMAND_S)[0]
    assert process.returncode == 1
    assert (told.count("restarting the cluster"), told.count("failed: the disk is gone")) == (3, failures)
    assert "giving up after 3 restarts" in machine.log()


@pytest.mark.long
@pytest.mark.parametrize(("how", "status"), [("down", 0), ("ctrl-c", 130), ("moved", 1)])
def test_a_supervisor_that_waits_for_its_next_attempt_can_be_ended(machine: Machine, how: str, status: int) -> None:
    with supervisor_of_a_crashed_ray(machine, ONLY_STARTS_ONCE, 3_600) as process:
        try:
            until(lambda: "restarting" in machine.log())
            assert "it is being started" in machine.run("status", status=1)
            if how == "down":
                machine.run("down")
            elif how == "ctrl-c":
                process.send_signal(signal.SIGINT)
            else:
                machine.data = machine.data.rename(machine.data.with_name("moved"))
            assert process.wait(COMMAND_S) == status
        finally:
            process.kill()
    ending = last_ending(machine.data)
    assert ending is not None
    assert ending.cause == "crash", "that was before"


@pytest.mark.long
def test_a_first_start_that_fails_is_not_repeated(machine: Machine) -> None:
    with supervisor_of_a_crashed_ray(machine, "exit(1)", 0.01) as process:
        assert process.communicate(timeout=COMMAND_S)[0] == ""
    assert process.returncode == 1


def test_only_a_local_ray_is_run_in_the_foreground(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(commands, ["up", "--foreground", "--address", "127.0.0.1:1", "--data-dir", str(tmp_path)]) == 2
    assert "leave out --address" in capsys.readouterr().err


@pytest.mark.long
def test_systemd_accepts_the_unit_and_timetier_its_command(tmp_path: Path) -> None:
    text = files("timetier.configs").joinpath("timetier.service").read_text()
    unit = configparser.ConfigParser()
    unit.read_string(text)
    program, command, *options = shlex.split(unit["Service"]["ExecStart"])
    assert command == "up"
    given = up.make_context(command, options).params
    assert given["foreground"]
    assert int(unit["Service"]["TimeoutStartSec"].removesuffix("min")) * 60 > 2 * given["timeout_s"]
    assert [unit["Service"][key] for key in ("Type", "KillMode", "OOMPolicy")] == ["notify", "mixed", "continue"]
    path = tmp_path / "timetier.service"
    path.write_text(text.replace(program, sys.executable))  # it has to exist
    done = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, timeout=COMMAND_S)
    assert done.returncode == 0, done.stderr
    assert "timetier.service" not in done.stderr, "an unknown key or value is only a warning"
