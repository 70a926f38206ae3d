"""`timetier upgrade` to a made-up next release. `test_previous_release.py` interrupts an upgrade, and undoes it."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import site
import subprocess
import time
import venv
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from on_ray.worker_starts import with_forked_workers
from programs import checked_load, next_release
from support.waiting import until
from timetier import __version__
from timetier.actors.runtime.local_ray import find_local_ray, stop_local_ray
from timetier.cluster.operations.backup.archive.reader import complete_backups
from timetier.cluster.operations.backup.archive.target import Target

pytestmark = [pytest.mark.own_ray, pytest.mark.full]

COMMAND_S = 900
NODES = {"cache-0-0", *(f"{tier}-0-{number}" for tier in ("cold", "storage") for number in range(3))}
ACTORS = {*NODES, "router", "autoscaler", "dashboard", "gateway-0"}
IDLE_MOVER = """
from timetier.actors.lifecycle import actor_calls
from timetier.actors.scaling import bucket_mover

actor_calls.running_router("timetier")
actor_calls.call_actor(bucket_mover.start_bucket_mover("timetier"), "expect", "an order", 3600)
"""


class Release:
    """An environment with one release, and with the other packages of the tests' environment."""

    def __init__(self, folder: Path, version: str, data: Path, **variables: str) -> None:
        venv.create(folder, symlinks=True)
        self.version, self.python, self.data = version, str(folder / "bin/python"), data
        (self.packages,) = folder.glob("lib/*/site-packages")
        (self.packages / "shared.pth").write_text("\n".join(site.getsitepackages()))
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "PYTHONPATH"))}
        self._variables = with_forked_workers(kept) | {"TIMETIER_DATA": str(data)} | variables

    def install(self, package: Path) -> None:
        (self.packages / "timetier").unlink(missing_ok=True)
        (self.packages / "timetier").symlink_to(package)
        os.utime(Path(self.python).parents[1])  # for the fork server

    def execute(self, code: str) -> None:
        subprocess.run([self.python, "-Pc", code], env=self._variables, cwd=self.data, timeout=COMMAND_S, check=True)

    @contextlib.contextmanager
    def process(self, *arguments: str, stderr: int | None = subprocess.PIPE) -> Iterator[Any]:
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr}
        with subprocess.Popen([self.python, "-P", *arguments], env=self._variables, text=True, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    def begin(self, *arguments: str) -> contextlib.AbstractContextManager[Any]:
        print(time.strftime("%X"), self.version, *arguments)
        return self.process("-m", "timetier.jobs.command_line", *arguments, "--json")

    def run(self, *arguments: str) -> Any:
        with self.begin(*arguments) as command:
            return result_of(command)

    def refusal(self, *arguments: str) -> str:
        with self.begin(*arguments) as command:
            told = "".join(command.communicate(timeout=COMMAND_S))
            assert command.returncode == 1, told
            return told

    def runs(self) -> set[str]:
        """Return the actors and jobs whose last process has run the code of this release, by their own logs."""
        starts = {log.stem: log.read_text().rpartition("started: version ")[2] for log in self.data.glob("logs/*.log")}
        return {name for name, text in starts.items() if text.startswith(f"{self.version},")}


def result_of(command: Any) -> Any:
    out, err = command.communicate(timeout=COMMAND_S)
    assert command.returncode == 0, out + err
    return json.loads(out)


def wait_for_line(command: Any, text: str) -> str:
    told = line = ""
    while text not in line:
        line = command.stderr.readline()
        assert line, told + command.stdout.read()
        told += line
    return line


def assert_no_failure(loads: list[Any]) -> None:
    for load in loads:
        print(file=load.stdin, flush=True)
    assert [json.loads(load.stdout.readline())["failed"] for load in loads] == [[], []]


def pids(status: dict[str, Any]) -> dict[str, int]:
    return {one["node"]: one["pid"] for one in status["nodes"]}


@pytest.fixture
def releases(tmp_path: Path) -> Iterator[tuple[Release, Release]]:
    data = tmp_path / "data"
    old, new = Release(tmp_path / "old", __version__, data), Release(tmp_path / "new", next_release.RELEASE, data)
    old.install(next_release.ROOT)
    package = next_release.write(new.packages)
    assert "def _commit_for_node" in (package / "actors/router/actor.py").read_text()
    for path in package.glob("actors/*/*.py"):  # so that each release's actors have a method that the other's lack
        path.write_text(path.read_text().replace("_bring_up", "_launch").replace("_commit_for_node", "_commit_again"))
    yield old, new
    stop_local_ray(data, kill=True)


@pytest.mark.usefixtures("lean_ray")
def test_what_the_next_release_adds_waits_for_the_finish_and_no_call_fails(
    releases: tuple[Release, Release], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = releases
    config: dict[str, Any] = {
        "buckets": 64,
        "default_table": {},
        "cache": {"nodes": {"min": 1, "max": 2}},
        "sink": {"every": None},
        "gateway": {"port": 0},
    }
    first, later = tmp_path / "first.yaml", tmp_path / "later.yaml"
    first.write_text(yaml.safe_dump(config))
    later.write_text(yaml.safe_dump(config | {"storage": {"motto": "on"}, "backup": {"uri": str(tmp_path / "copy")}}))
    started = old.run("up", "--config", str(first))
    access = (
        started["gateways"][0]["url"],
        old.run("token", "create", "load", "--table", "moments", "--write", "--read")["token"],
    )
    with contextlib.ExitStack() as stack:
        loads = [
            stack.enter_context(one.process(checked_load.__file__, one.version, *access, stderr=None))
            for one in releases
        ]
        assert_no_failure(loads)

        # A release whose Router does not start changes nothing.
        source = new.packages / "timetier/actors/router/actor.py"
        whole = source.read_text()
        source.write_text(whole.replace("self._removals = Removals()", "self._removals = 1 // 0"))
        assert "so the former one is back" in new.refusal("upgrade")
        source.write_text(whole)

        # Forward, while a node is killed. Then jobs are new, whoever starts them, but new keys have to wait.
        old.execute(IDLE_MOVER)
        with new.begin("upgrade") as command:
            wait_for_line(command, "restarting cold-0-2")
            os.kill(pids(started)["storage-0-1"], signal.SIGKILL)
            assert set(result_of(command)["restarted"]) >= ACTORS
        assert old.run("sink", "--before", "10", "--by-event-time")["rows"]
        assert new.runs() >= {*ACTORS, "mover", "sink"}
        assert "storage.motto" in new.refusal("restart", "--config", str(later))
        assert_no_failure(loads)

        # It is finished only when all have answered.
        status = old.run("status")
        assert not any(node["figures"].get("deflated_writes") for node in status["nodes"])
        os.kill(status["autoscaler"]["pid"], signal.SIGSTOP)
        assert "autoscaler can't be asked" in new.refusal("upgrade", "--finish", "--timeout", "1")
        os.kill(status["autoscaler"]["pid"], signal.SIGKILL)  # Ray restarts it, from the new environment
        assert new.run("upgrade", "--finish")["cluster_version"] == next_release.CLUSTER_VERSION
        assert "nothing to undo" in new.refusal("upgrade", "--undo")
        assert "too old" in old.refusal("upgrade", "--undo")
        until(lambda: any(node["figures"].get("deflated_writes") for node in new.run("status")["nodes"]))
        assert "storage.motto" in new.run("restart", "storage-0-0", "--config", str(later))["changed"]
        backups = until(lambda: complete_backups(Target.of(str(tmp_path / "copy"))), "a scheduled backup")
        assert backups[0].program == new.version
        reports = [json.loads(load.communicate(timeout=COMMAND_S)[0]) for load in loads]
    with capsys.disabled():
        for one in reports:
            print(f"\n{one['version']}: {one['calls']} calls, {len(one['failed'])} failed, slowest {one['slowest_s']}")
    assert [(one["version"], one["failed"]) for one in reports] == [(old.version, []), (new.version, [])]


def test_restarts_take_the_release_that_is_due(releases: tuple[Release, Release], tmp_path: Path) -> None:
    old, new = releases
    config = tmp_path / "small.yaml"
    config.write_text(
        "{buckets: 64, default_table: {}, storage: {replicas: 1}, cold: {replicas: 1}, gateway: {count: 0, port: 0}}"
    )
    started = old.run("up", "--config", str(config))
    assert "replicas = 1" in new.refusal("upgrade")

    # As in a Pod with a new image: Ray restarts the same actors, and their environment has another release.
    old.install(new.packages / "timetier")
    for pid in (pids(started)["storage-0-0"], started["router"]["pid"]):
        os.kill(pid, signal.SIGKILL)
    until(lambda: new.runs() == {"router", "storage-0-0"})
    assert new.run("up")["state"] == "serving"
    old.install(next_release.ROOT)

    # Stopped halfway, and started by the new command on the old release's Ray.
    old.execute("from timetier.actors.control.launch import stop_cluster; stop_cluster()")
    assert {node["python"] for node in new.run("up")["nodes"]} == {new.python}
    (gateway,) = old.run("scale", "--gateways", "1", "--address", started["ray_client"])["gateways"]
    assert gateway["version"] == new.version
    assert old.run("status")["versions"]["upgrade"]["next"] == "timetier upgrade --finish"
    new.run("upgrade", "--finish")
    assert old.run("status")["versions"]["upgrade"] is None
    with old.process("-m", "timetier.jobs.sink") as job:
        assert "use a newer TimeTier" in job.communicate(timeout=COMMAND_S)[1]

    # The supervisor is still the old release's, which can't open the folders any more.
    head = find_local_ray(new.data)
    assert head is not None
    os.kill(head.parts["raylet"][0], signal.SIGKILL)
    log = new.data / "logs/supervisor.log"
    until(lambda: "runs again" in log.read_text() or "has failed" in log.read_text(), "the restart")
    assert {node["python"] for node in new.run("status")["nodes"]} == {new.python}
