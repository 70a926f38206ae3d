"""`timetier dev`, the programs and commands that find it, and the way from its data to a cluster's."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import timetier
from support.page_examples import guide_blocks
from support.seeds import seeded
from support.waiting import TIMEOUT_S, until
from timetier.actors.temporary import temporary_cluster
from timetier.cluster.api.connection.local_stores import find_local_store
from timetier.cluster.operations.router.state.file import read_state, state_path
from timetier.cluster.operations.router.state.router_state import RouterState

pytestmark = pytest.mark.long

# Runs commands in one process, to save the time of starts, and prints the exit status and the output of each.
COMMANDS = """
import contextlib, io, json, sys
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
found = []
for line in sys.argv[1:]:
    with contextlib.redirect_stdout(io.StringIO()) as told, contextlib.redirect_stderr(told):
        found.append((run_command(commands, line.split()), told.getvalue()))
print(json.dumps(found))
assert "ray" not in sys.modules
"""
COUNT = "import timetier; print(timetier.connect().table('t').count('a'))"


class Shell:
    """A user's terminal: in a folder, and with a default data folder of its own."""

    def __init__(self, folder: Path) -> None:
        self.default = folder / "default"
        variables = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        variables |= {"TIMETIER_DATA": str(self.default), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        self._options: dict[str, Any] = {"cwd": folder, "env": variables, "text": True}

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, **self._options)

    def commands(self, *lines: str) -> list[tuple[int, str]]:
        done = self.run(sys.executable, "-c", COMMANDS, *lines)
        assert done.returncode == 0, done.stderr
        return [tuple(one) for one in json.loads(done.stdout)]

    @contextlib.contextmanager
    def dev(self, *arguments: str, end: int = signal.SIGINT) -> Iterator[dict[str, Any]]:
        command = ["timetier", "dev", "--port=0", "--json", *arguments]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **self._options) as process:
            try:
                assert process.stdout and process.stderr
                yield json.loads(process.stdout.readline() or process.stderr.read()) | {"pid": process.pid}
            finally:
                process.send_signal(end)
                output = process.communicate(timeout=TIMEOUT_S)
            assert (process.returncode, *output) == (-end if end == signal.SIGKILL else 0, "", "")


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    return Shell(tmp_path)


@pytest.mark.full
def test_programs_and_commands_find_it_and_nothing_imports_ray(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "in.csv").write_text("who,when,what\na,2020-01-01,old\na,2021-01-01,newer\n")
    with shell.dev() as dev:
        told = {
            "load in.csv --table t --owner who --time when --value what": "loaded: 2",
            "tables set t --cold-after 10d": "cold_after = 10 days",
            "sink --before 2020-06-01 --by-event-time": "1 row left the storage tier",
            "timeline --table t a": "old",
            "explain t a": "cold",
            "export t out.jsonl": "exported 2 items",
            "tables": "set",
            "tiers": "cold",
            "status": f"runs in process {dev['pid']}",
            "config show": "cold_after: 10d",
            "clocks": "storage-0-0",
            "token create web --table t --read": "created token web",
            "token list": "dev",
            "backup copies": "1 cold file",
            "restore copies --table t --as u": "restored 1 timeline with 2 items",
            "tables drop u --yes": "1 timeline was deleted",
        }
        for (line, wanted), (status, text) in zip(told.items(), shell.commands(*told), strict=True):
            assert status == 0 and wanted in text, (line, text)
        for status, text in shell.commands("down", "scale --cache-nodes 2", "dashboard", "upgrade"):
            assert status == 1 and "does not apply" in text and text.count("\n") == 1, text
        assert shell.run(sys.executable, "-c", COUNT).stdout == "2\n"
        with timetier.connect(dev["url"], token=dev["token"]) as store:
            assert store.table("t").count("a") == 2
        assert "_raylet" not in Path(f"/proc/{dev['pid']}/maps").read_text()
    assert not Path(dev["data_dir"]).exists() and not list(shell.default.iterdir())


@pytest.mark.full
def test_a_folder_and_a_client_outlive_a_kill(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIMETIER_DATA", str(shell.default))
    monkeypatch.setattr("timetier.actors.runtime.store_choice.is_connected", lambda: False)
    with shell.dev("data", end=signal.SIGKILL) as first:
        store = timetier.connect()
        store.table("t").append("a", b"x")
        with shell.dev("data") as beside:
            assert beside["url"] == first["url"]
        assert find_local_store(shell.default) is not None
    assert find_local_store(shell.default) is None
    with store, shell.dev("data", end=signal.SIGTERM) as second:
        assert (second["token"], second["is_default"]) == (first["token"], True)
        assert store.table("t").count("a") == 1
    ((status, text),) = shell.commands("up --data-dir data")
    assert status == 1 and "has the data of a local store" in text


@pytest.mark.full
def test_it_never_stands_in_for_the_data_of_the_default_folder(shell: Shell) -> None:
    with shell.dev() as first, shell.dev() as second:
        assert (first["is_default"], second["is_default"]) == (True, False)
        (_, put), (_, other) = shell.commands(f"put --table t a 1 x --data-dir {second['data_dir']}", "tables")
        assert "version 1" in put and "no table yet" in other
        RouterState.open(shell.default, "timetier", None)
        assert find_local_store(shell.default) is None
    with shell.dev() as third:
        assert not third["is_default"]


def test_the_sink_runs_by_its_schedule(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "dev.yaml").write_text("{buckets: 64, sink: {every: 1s}, tables: {t: {keep_last: 1}}}")
    with shell.dev("--config", "dev.yaml") as dev, timetier.connect(dev["url"], token=dev["token"]) as store:
        store.table("t").append_many([("a", b"1"), ("a", b"2")])
        until(lambda: store.table("t").count("a") == 1, "a run has shortened the timeline")
        path = state_path(Path(dev["data_dir"]))
        until(lambda: any(run.get("waiting_buckets") for run in read_state(path).runs), "buckets wait for their turns")
        assert read_state(path).began_without_chunks


def test_the_tests_of_the_guide_pass_with_the_fixtures(shell: Shell, tmp_path: Path) -> None:
    conftest, tests = guide_blocks("testing.md", "Test with pytest", "python")
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_app.py").write_text(tests)
    done = shell.run("env", "-u", "PYTEST_ADDOPTS", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", "pytest", "-q", "-W", "error")
    assert "3 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.full
def test_its_data_become_those_of_a_cluster_with_their_versions(ray_session: None, tmp_path: Path) -> None:
    from timetier.jobs.commands.backup import _restore_all
    from timetier.jobs.commands.common import ClusterOptions

    shell, large = Shell(tmp_path), seeded.randbytes(2 << 20)
    with timetier.local(tmp_path / "data") as local:
        for number, value in enumerate([b"cold", b"deleted", large]):
            local.table("t").put("a", number, value)
        local.table("t").delete("a", 1)
        local.sink(before=1, by_event_time=True)
        page = local.table("t").timeline("a")
        local.set_policy("ms", timestamp_unit="ms", retention="90d")
        events = local.table("ms")
        events.append("a", b"done")
        for work in events.consume("g", drain=True):
            work.done()
        events.append("a", b"waits")
    assert shell.commands("backup copies --data-dir data")[0][0] == 0
    with temporary_cluster(namespace="test-way-up") as cluster:
        options = ClusterOptions(None, None, "test-way-up", as_json=False)
        _restore_all(options, str(tmp_path / "copies"), None, None, 0.0, replace=False, include_erased=False)
        url, token = cluster.gateway()
        with timetier.connect(url, token=token) as remote:
            assert remote.table("t").timeline("a") == page
            assert remote.table("t").put("a", 5, b"next", if_version=4) > 10**15  # the first write jumps
            assert remote.table("ms").policy == events.policy
            with remote.table("ms").consume("g", drain=True) as worker:
                assert [change.value for change in next(worker).changes] == [b"waits"]
        assert [one["url"] for one in cluster.status()["gateways"]] == [url]
