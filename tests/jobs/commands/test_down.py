"""A local cluster without a schedule: its alarm for overdue items, and `timetier down` while the sink runs."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from timetier.actors.runtime.local_ray import find_local_ray, stop_local_ray
from timetier.actors.runtime.processes import process_family

pytestmark = [pytest.mark.own_ray, pytest.mark.full, pytest.mark.usefixtures("lean_ray")]

CONFIG = """
buckets: 64
storage: {replicas: 1}
cold: {replicas: 1}
gateway: {count: 0}
sink: {every: null, storage_reads_per_s: 1}  # a run takes minutes
default_table: {cold_after: 1s}
"""


def test_overdue_items_raise_an_alarm_and_down_ends_a_running_sink_and_the_local_ray(tmp_path: Path) -> None:
    data = tmp_path / "data"
    (tmp_path / "cluster.yaml").write_text(CONFIG)
    (tmp_path / "items.csv").write_text("who,at\n" + "".join(f"u{n},2020-01-01\n" for n in range(500)))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    environment["TIMETIER_DATA"] = str(data)
    program = [sys.executable, "-m", "timetier.jobs.command_line"]

    def timetier(*arguments: str) -> Any:
        done = subprocess.run([*program, *arguments, "--json"], env=environment, cwd=tmp_path, capture_output=True)
        assert done.returncode == 0, done.stderr.decode()
        return json.loads(done.stdout)

    def status_with(condition: Callable[[Any], object]) -> Any:
        deadline = time.monotonic() + 600
        while not condition(found := timetier("status")):
            assert time.monotonic() < deadline, found
            time.sleep(1)
        return found

    sink = None
    try:
        timetier("up", "--config", "cluster.yaml")
        head = find_local_ray(data)
        assert head is not None
        timetier("load", "items.csv", "--table", "moments", "--owner", "who", "--time", "at")
        alarm = status_with(lambda found: found["router"]["sink"]["alarm"])["router"]["sink"]["alarm"]
        assert alarm.startswith("items of moments are long past cold_after")

        sink = subprocess.Popen([*program, "sink", "--before", "2021-01-01", "--by-event-time"], env=environment)
        status_with(lambda found: [run for run in found["router"]["runs"] if run["state"] == "running"])
        assert timetier("down")["ray_stopped"]
        assert process_family(head.pid, head.started, f"TMPDIR={head.temp_dir}/t") == {}
        assert sink.wait(600) != 0
        kept = json.loads((data / "router" / "state.json").read_text())["state"]
        assert [run["state"] for run in kept["runs"]] == ["interrupted"]
    finally:
        if sink is not None:
            sink.kill()
            sink.wait()
        stop_local_ray(data)
