"""A running cluster of the previous release, from the repository's history, is upgraded under checked load."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import Any

import pyarrow as pa
import pytest
from programs import checked_load, keyed_load, meter_readings, old_items
from programs.releases import PREVIOUS_COMMIT, PREVIOUS_VERSION, ROOT, unpack
from support.waiting import until
from timetier import __version__
from timetier.actors.runtime.local_ray import find_local_ray, stop_local_ray
from timetier.cluster.model.blocks.block import read_index
from timetier.cluster.version import CLUSTER_VERSION

from .test_upgrade import ACTORS, COMMAND_S, Release, assert_no_failure, wait_for_line

pytestmark = [pytest.mark.own_ray, pytest.mark.usefixtures("lean_ray")]

CONFIG = "{buckets: 64, default_table: {}, cache: {nodes: {min: 1, max: 2}}, sink: {every: null}, gateway: {port: 0}}"
ENOUGH_FOR_FILES = """
import os, time, timetier

with timetier.connect() as store:
    for number in range(20):
        store.table("ballast").put(str(number), time.time_ns() // 1000, os.urandom(1_000_000))
"""


def both_releases(folder: Path) -> tuple[Release, Release]:
    data = folder / "data"
    old, new = Release(folder / "old", PREVIOUS_VERSION, data), Release(folder / "new", __version__, data)
    unpack(PREVIOUS_COMMIT, old.packages / "timetier")
    new.install(ROOT)
    return old, new


def wipe(release: Release, name: str) -> str:
    """Kill a replica and take its folder away, once all vote. Return how it has rejoined, by its log."""

    def voters() -> dict[str, Any]:
        with release.begin("status") as command:  # its exit status may be 1
            nodes = json.loads(command.communicate(timeout=COMMAND_S)[0])["nodes"]
        found = {node["node"]: node for node in nodes if node["state"] == "voting"}
        return found if len(found) == 3 else {}

    pid = until(voters, "all replicas vote")[name]["pid"]
    os.kill(pid, signal.SIGSTOP)
    (release.data / name).rename(release.data.parent / f"wiped-{name}")
    os.kill(pid, signal.SIGKILL)
    log = release.data / "logs" / f"{name}.log"
    return str(until(lambda: re.search(r"votes again \(by (\w+)\)", log.read_text()), f"{name} has rejoined")[1])


def output_of(program: Any) -> str:
    out, _ = program.communicate(timeout=COMMAND_S)
    assert program.returncode == 0
    return str(out)


def run_program(release: Release, module: ModuleType, action: str) -> None:
    with release.process(str(module.__file__), action, stderr=None) as program:
        output_of(program)


def cold_files(data: Path) -> list[str]:
    return [str(path) for path in data.glob("cold-*/*/*.arrow")]


def window_lengths(data: Path) -> set[int]:
    """Return the lengths of the old items' windows in all cold files, as multiples of the table's."""
    blocks = [block for path in cold_files(data) for block in read_index(path).blocks]
    blocks = [block for block in blocks if block.window_start >= old_items.FIRST_US]
    return {(block.window_end - block.window_start) // old_items.WINDOW_US for block in blocks}


def has_secret(data: Path) -> bool:
    return any(old_items.SECRET in pa.ipc.open_file(path).read_all()["value"].to_pylist() for path in cold_files(data))


def test_an_upgrade_is_interrupted_undone_and_finished_and_no_call_fails(tmp_path: Path) -> None:
    """The windows that the previous release has sunk are merged by this one, and both read them as before."""
    old, new = both_releases(tmp_path)
    config = tmp_path / "config.yaml"
    config.write_text(CONFIG)
    with contextlib.ExitStack() as stack:
        stack.callback(stop_local_ray, old.data, kill=True)
        url = old.run("up", "--config", str(config))["gateways"][0]["url"]
        token = old.run("token", "create", "load", "--table", "moments", "--write", "--read")["token"]
        run_program(old, old_items, "write")
        windows = old.run("sink", "--table", old_items.TABLE, "--by-event-time")["blocks"]  # each has one block
        assert windows >= 10 * old_items.WINDOWS
        loads = [
            stack.enter_context(one.process(checked_load.__file__, one.version, url, token, stderr=None))
            for one in (old, new)
        ]
        keyed = [stack.enter_context(one.process(keyed_load.__file__, url, token, stderr=None)) for one in (old, new)]
        assert_no_failure(loads)
        assert_no_failure(keyed)
        assert new.run("status")["alarms"] == []

        # The command is killed among the storage nodes, which go in any order, and the next one goes on. It is waiting
        # for a new process then: a moment earlier, it would leave that replica stopped.
        with new.begin("upgrade") as command:
            first = re.findall(r"storage-0-\d", wait_for_line(command, "restarting storage-"))[0]
            until(lambda: first in new.runs(), f"{first} runs the new release")
        last = max({"storage-0-0", "storage-0-1", "storage-0-2"} - {first})
        assert f"gateway-0 ({old.version})" in new.refusal("upgrade", "--finish")
        assert [one.run("config", "show")["older"] for one in (old, new)] == [[], []]
        wipe(new, first)  # by rows or by files, as both releases can; the old one will open this folder
        rest = set(new.run("upgrade")["restarted"])
        assert {last, "gateway-0"} <= rest
        assert not rest & {"router", "cold-0-0", first}
        assert new.runs() >= ACTORS
        assert window_lengths(new.data) == {1}
        # The old Router will read the record of this run. The other table is merged by its own policy.
        sunk = new.run("sink", "--table", "moments", "--before", "2", "--by-event-time")
        assert sunk["rows"]
        merged = sunk["merged_windows"]

        assert new.run("upgrade", "--undo")["python"] == old.python
        assert {node["version"] for node in old.run("status")["nodes"]} == {old.version}
        assert old.runs() >= ACTORS
        assert_no_failure(loads)

        with new.begin("upgrade") as command:
            printed, told = command.communicate(timeout=COMMAND_S)
        assert command.returncode == 0, told
        assert {"router", "storage-0-2", "gateway-0"} <= set(json.loads(printed)["restarted"])
        assert "restarting storage-0-2" in told and "starting: starting" not in told
        readers = [stack.enter_context(one.process(old_items.__file__, "read", stderr=None)) for one in (old, new)]
        assert new.run("upgrade", "--finish")["cluster_version"] == CLUSTER_VERSION
        assert new.run("config", "show")["older"] == []
        assert merged + new.run("sink")["merged_windows"] >= windows and has_secret(new.data)
        run_program(old, old_items, "delete")
        assert new.run("sink", "--purge")["purged"]
        assert not has_secret(new.data) and window_lengths(new.data) == {old_items.WINDOWS}
        assert min(int(output_of(reader)) for reader in readers) > 1

        for _ in range(3):
            assert_no_failure(keyed)
        ordered = [json.loads(output_of(one)) for one in keyed]
        assert [one["failed"] for one in ordered] == [[], []]
        with new.process(keyed_load.__file__, "check", stderr=None) as program:
            assert int(output_of(program)) == max(one["orders"] for one in ordered)

        assert new.run("token", "rotate", "load")["token"] != token  # the applications go on with the old secret
        assert new.run("sink", "--before", "3", "--by-event-time")["rows"]
        new.execute(ENOUGH_FOR_FILES)
        assert wipe(new, last) == "files"
        assert_no_failure(loads)
        assert new.run("status")["alarms"] == []
        reports = [json.loads(load.communicate(timeout=COMMAND_S)[0]) for load in loads]
    print(reports)
    assert [(one["version"], one["failed"]) for one in reports] == [(old.version, []), (new.version, [])]


@pytest.mark.full
def test_exports_of_both_releases_go_on_through_an_upgrade(tmp_path: Path) -> None:
    """An export waits while nobody reads its output. So each stage of the upgrade gets a part of it."""
    old, new = both_releases(tmp_path)
    config = tmp_path / "config.yaml"
    config.write_text(CONFIG)
    written = meter_readings.readings()
    with contextlib.ExitStack() as stack:
        stack.callback(stop_local_ray, old.data, kill=True)
        old.run("up", "--config", str(config))
        run_program(old, meter_readings, "write")
        sunk = old.run("sink", "--before", str(meter_readings.TIMES[1]), "--by-event-time")["rows"]
        assert sunk == len(meter_readings.OWNERS)
        command = "-m", "timetier.jobs.command_line", "export", meter_readings.TABLE, "-"
        exports = {stack.enter_context(one.process(*command, stderr=None)): list[str]() for one in (old, new)}

        def read_an_eighth() -> None:
            """An export reads a third of this table ahead, and the last stage is to need the nodes, too."""
            for export, lines in exports.items():
                lines += islice(export.stdout, len(written) // 8)
                assert export.poll() is None

        read_an_eighth()
        run_program(new, meter_readings, "sum")
        with new.begin("upgrade") as upgrade:
            wait_for_line(upgrade, "restarting storage-")
            read_an_eighth()
            output_of(upgrade)
        assert new.run("upgrade", "--finish")["cluster_version"] == CLUSTER_VERSION
        run_program(new, meter_readings, "sum")
        for export, lines in exports.items():
            items = [json.loads(line) for line in (*lines, *export.stdout)]
            assert export.wait(COMMAND_S) == 0
            assert len(items) == len(written)
            assert {(item["owner"], item["timestamp"]): json.loads(item["value"]) for item in items} == written


@pytest.mark.full
def test_an_unfinished_upgrade_to_the_previous_release_must_be_finished_first(tmp_path: Path) -> None:
    old, new = both_releases(tmp_path)
    creation = old.packages / "timetier/cluster/router/state/router_state.py"
    creation.write_text(
        creation.read_text().replace("= ray_session, CLUSTER_VERSION", "= ray_session, CLUSTER_VERSION - 1")
    )
    config = tmp_path / "config.yaml"
    config.write_text("{buckets: 64, storage: {replicas: 1}, cold: {replicas: 1}}")
    try:
        old.run("up", "--config", str(config))
        for command in (["upgrade"], ["upgrade", "--finish"], ["up"]):
            assert f"run `timetier upgrade --finish` with timetier {old.version} first" in new.refusal(*command)
        assert {node["version"] for node in old.run("status")["nodes"]} == {old.version}
        old.run("upgrade", "--finish")
        assert new.run("status")["versions"]["cluster_version"] == CLUSTER_VERSION - 1
    finally:
        stop_local_ray(new.data, kill=True)


@pytest.mark.full
def test_a_deleted_environment_is_named_and_no_command_hangs(tmp_path: Path) -> None:
    new = Release(tmp_path / "new", __version__, tmp_path / "data")
    new.install(ROOT)
    doomed = Release(tmp_path / "doomed", __version__, new.data)
    doomed.install(ROOT)
    try:
        doomed.run("up")
        shutil.rmtree(tmp_path / "doomed")
        (alarm,) = [one for one in new.run("status")["alarms"] if one["kind"] == "environment"]
        assert f"the environment {tmp_path}/doomed is gone" in alarm["alarm"]
        for command in (["sink"], ["upgrade"], ["upgrade", "--undo"], ["upgrade", "--finish"]):
            assert f"the environment {tmp_path}/doomed is gone" in new.refusal(*command)
        new.run("down")
        assert find_local_ray(new.data) is None
    finally:
        stop_local_ray(new.data, kill=True)
