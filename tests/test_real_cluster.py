"""The life of a real cluster, through the real commands, on a machine with an empty home folder behind a proxy."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from on_ray.worker_starts import without_forked_workers
from servers.recording_proxy import recording
from support import cpu_savings
from support.ray_savings import LEAN_RAY
from timetier.actors.runtime.local_ray import find_local_ray, stop_local_ray
from timetier.actors.runtime.processes import process_family

COMMAND_S = 900

# Each Python process of the cluster imports this first.
LIKE_MACOS = """
import os, select, socket
del os.fdatasync, os.posix_fadvise, os.POSIX_FADV_DONTNEED, os.posix_fallocate, os.waitid, os.sched_getaffinity
del select.epoll, socket.SO_PEERCRED
import sys
sys.path.append(os.environ["TESTS_SUPPORT"])
import cpu_savings
cpu_savings.apply()
sys.path.pop()
"""


@pytest.mark.parametrize(
    "prelude",
    [pytest.param("", id="here"), pytest.param(LIKE_MACOS, id="macOS", marks=[pytest.mark.own_ray, pytest.mark.full])],
)
def test_a_cluster_writes_sinks_survives_a_node_calls_no_other_host_and_leaves_nothing(
    tmp_path: Path, prelude: str
) -> None:
    home, data = tmp_path / "home", tmp_path / "data"
    home.mkdir()
    bare = {
        name: value
        for name, value in without_forked_workers(os.environ).items()
        if not name.startswith("RAY_") and not name.lower().endswith("_proxy")
    }
    if prelude:
        (tmp_path / "site").mkdir()
        (tmp_path / "site/sitecustomize.py").write_text(prelude)
        support = Path(cpu_savings.__file__).parent
        bare |= {"PYTHONPATH": str(tmp_path / "site"), "TESTS_SUPPORT": str(support), LEAN_RAY: "1"}
    with recording() as proxy:
        environment = (
            bare | proxy.as_proxy | {"HOME": str(home), "TIMETIER_DATA": str(data), "TIMETIER_TABLE": "moments"}
        )

        def timetier(*arguments: str) -> Any:
            command = [sys.executable, "-m", "timetier.jobs.command_line", *arguments, "--json"]
            done = subprocess.run(command, env=environment, capture_output=True, timeout=COMMAND_S, check=False)
            assert done.returncode == 0, done.stderr.decode()
            return json.loads(done.stdout)

        def values() -> list[str]:
            return [item["value"] for item in timetier("timeline", "alice")["items"]]

        try:
            nodes = timetier("up")["nodes"]
            head = find_local_ray(data)
            assert head is not None
            timetier("put", "alice", "1700000000000000", "old")
            assert timetier("sink", "--before", "1700000000000001", "--by-event-time")["rows"] == 1
            assert len(list(data.glob("cold-0-*/disk-*/*.arrow"))) == 3
            assert values() == ["old"]

            os.kill(next(node["pid"] for node in nodes if node["node"] == "storage-0-0"), signal.SIGKILL)
            timetier("put", "alice", "1700000060000000", "new")
            assert values() == ["new", "old"]

            assert timetier("down")["ray_stopped"]
            assert process_family(head.pid, head.started, f"TMPDIR={head.temp_dir}/t") == {}
            assert not Path(head.temp_dir).exists()
        finally:
            stop_local_ray(data)
    assert proxy.requests == []
    assert list(home.iterdir()) == []
