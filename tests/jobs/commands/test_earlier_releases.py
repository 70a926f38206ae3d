"""A running cluster of each release before 0.3 is upgraded as docs/reference/releases.md says."""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from programs.releases import Installation, earlier_release, this_release
from servers.recording_proxy import recording
from support.waiting import until
from timetier import __version__
from timetier.actors.runtime.local_ray import find_local_ray, stop_local_ray
from timetier.actors.runtime.processes import process_family
from timetier.actors.runtime.supervisor_lock import find_supervisor
from timetier.cluster.version import CLUSTER_VERSION, OLDEST_CLUSTER_VERSION, UPGRADE_WITH_OUTAGE

pytestmark = [pytest.mark.own_ray, pytest.mark.usefixtures("lean_ray")]

RELEASES = [  # commit, version, and keys of the configuration that earlier ones lack
    pytest.param("4277f46e3700", "0.1.0", ""),  # its data pass all migrations
    pytest.param("da30ab8e55e3", "0.1.0", ""),
    pytest.param("98103f644ec6", "0.2.1", "gateway: {port: 0}"),
]
CONFIG = """
buckets: 64
cold: {replicas: 1}
sink: {every: null, rest: 0}
default_table: {timestamp_unit: us, cold_after: 30d, window: 30d}
"""
NODES = {"storage-0-0", "storage-0-1", "storage-0-2", "cache-0-0", "cold-0-0"}
BASE = 1_600_000_000_000_000
OWNERS = "abc"

# Writes the items from one number up to another, and prints all.
WRITE_AND_READ = f"""
import json, sys, timetier
with timetier.connect() as store:
    table = store.table("t")
    for who in {OWNERS!r}:
        for n in range(*map(int, sys.argv[1:])):
            table.put(who, {BASE} + n, f"{{who}}{{n}}".encode())
    print(json.dumps([[item.timestamp, item.value.decode()] for who in {OWNERS!r} for item in table.iterate(who)]))
"""

# Runs commands in one process, to save the time of starts, and prints the exit status and the output of each.
COMMANDS = """
import contextlib, io, json, sys
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
found = {}
for line in sys.argv[1:]:
    with contextlib.redirect_stdout(io.StringIO()) as told, contextlib.redirect_stderr(told):
        found[line] = run_command(commands, line.split()), told.getvalue()
print(json.dumps(found))
"""
REFUSED = (
    *("up", "upgrade", "upgrade --finish", "restart", "config show", "scale --cache-nodes 2", "dashboard", "clocks"),
    *("timeline --table t a", "tables", "sink", "tiers", "verify", "scrub", "disk list", "token list", "backup copy"),
    "logs --namespace timetier",
)

# Makes a job of the sink last until it is ended.
HOLD_SINK = """
import pathlib, signal, sys
if "timetier.jobs.sink" in sys.orig_argv:
    pathlib.Path(__file__).with_name("held").touch()
    signal.pause()
"""


def items(count: int) -> list[list[object]]:
    return [[BASE + n, f"{who}{n}"] for who in OWNERS for n in reversed(range(count))]


@contextlib.contextmanager
def running_sink(old: Installation) -> Iterator[None]:
    (old.packages / "hold_sink.py").write_text(HOLD_SINK)
    (old.packages / "hold_sink.pth").write_text("import hold_sink")
    with subprocess.Popen(old.command("sink"), env=old.variables) as command:
        try:
            yield
        finally:
            command.kill()


def assert_is_shown_and_not_managed(new: Installation, version: str) -> None:
    found = new.program(COMMANDS, "status --json", "status --figures", *REFUSED)
    exit_status, text = found.pop("status --json")
    status = json.loads(text)
    assert (exit_status, status["state"]) == (0, "serving")
    assert {node["node"]: node["version"] for node in status["nodes"]} == dict.fromkeys(NODES, version)
    assert status["versions"]["upgrade"]["next"] == "timetier down"

    exit_status, text = found.pop("status --figures")
    assert exit_status == 0 and "5 of 5 nodes work" in text and UPGRADE_WITH_OUTAGE in text, text
    assert "Traceback" not in text
    advice = f"ConfigError: the cluster runs timetier {version}, this is timetier {__version__}: {UPGRADE_WITH_OUTAGE}"
    told = {
        command: (exit_status, [line for line in text.splitlines() if "timetier " in line])
        for command, (exit_status, text) in found.items()
    }
    assert told == {command: (1, [f"timetier: {advice}"]) for command in REFUSED}


@pytest.mark.full
@pytest.mark.parametrize(("commit", "version", "keys"), RELEASES, ids=[str(one.values[0]) for one in RELEASES])
def test_status_down_and_up_upgrade_a_running_cluster_with_its_data(
    commit: str, version: str, keys: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    data = tmp_path / "data"
    Path("cluster.yaml").write_text(CONFIG + keys)
    with recording() as proxy, contextlib.ExitStack() as stack:
        stack.callback(stop_local_ray, data, kill=True)
        old, new = earlier_release(commit, tmp_path / "old", data, proxy.url), this_release(data)
        old.run("up", "--config", "cluster.yaml")
        head = find_local_ray(data)
        assert head is not None
        assert old.program(WRITE_AND_READ, "0", "20") == items(20)
        assert old.json("sink", "--before", str(BASE + 10), "--by-event-time")["rows"] == 10 * len(OWNERS)

        with running_sink(old):
            assert_is_shown_and_not_managed(new, version)
            until((old.packages / "held").exists, "the sink runs")
            stopped = new.json("down")
        assert stopped["ray_stopped"] and set(stopped["stopped"]) > NODES
        assert process_family(head.pid, head.started, f"TMPDIR={head.temp_dir}/t") == {}
        assert find_supervisor(data) is None

        started = new.run("up", "--json")
        assert "There is no way back" in started.stderr
        versions = json.loads(started.stdout)["versions"]
        assert list(versions["releases"]) == [__version__]
        assert (versions["cluster_version"], versions["upgrade"]["state"]) == (OLDEST_CLUSTER_VERSION, "unfinished")
        assert new.json("upgrade", "--finish")["cluster_version"] == CLUSTER_VERSION
        assert new.program(WRITE_AND_READ, "20", "25") == items(25)
    assert proxy.requests == []


def test_a_clone_without_the_commit_fails_with_the_remedy(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="git fetch --unshallow"):
        earlier_release("0" * 12, tmp_path, tmp_path, "")
