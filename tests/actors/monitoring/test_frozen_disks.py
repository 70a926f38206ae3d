"""A disk that hangs is named, also where the process that uses it can't say so. Opening a pipe hangs likewise."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest
import ray
from support.statuses import advice_on
from support.waiting import until
from timetier.actors.lifecycle.actor_calls import start_actor
from timetier.actors.monitoring.status import cluster_status
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.base.support import disk_probes, system_calls
from timetier.cluster.base.support.disk_probes import DiskProbes, why_hung
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command


def test_a_silent_actor_is_stalled_only_if_its_folder_hangs(ray_session: None, namespace: str, tmp_path: Path) -> None:
    class Silent:
        def status(self) -> None:
            threading.Event().wait()

    wanted = {"router": "stalled", "storage-0-0": "stalled", "cold-0-0": "unreachable"}
    for name, state in wanted.items():
        (os.mkfifo if state == "stalled" else os.mkdir)(tmp_path / name)
    actors = [start_actor(Silent, name, namespace) for name in reversed(wanted)]
    seen: list[ClusterStatus] = []

    def states() -> dict[str, str]:
        seen.append(cluster_status(namespace, max_wait_s=2.0 + len(seen), data_dir=tmp_path))
        return {one["node"]: one["state"] for one in (seen[-1]["router"], *seen[-1]["nodes"])}

    try:
        until(lambda: states() == wanted)
    finally:
        for actor in actors:
            ray.kill(actor)
    alarms = {one["actor"]: one["alarm"] for one in seen[-1]["alarms"]}
    for subject, folder in (("router", "router"), ("storage group 0", "storage-0-0")):
        assert f"the disk of {tmp_path / folder} hangs" in alarms[subject]
        assert "a restart does not help" in advice_on(subject, seen[-1])


def test_status_names_a_data_folder_that_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("timetier.jobs.commands.status._FOLDER_S", 0.1)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    (tmp_path / "ray").mkdir()
    os.mkfifo(tmp_path / "ray" / "head.json")
    assert run_command(commands, ["status", "--data-dir", str(tmp_path)]) == 1
    assert f"the disk of {tmp_path} hangs" in capsys.readouterr().err


@pytest.mark.parametrize("has_unnamed_files", [True, False])
def test_probes_find_an_idle_disk_that_hangs_and_leave_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_unnamed_files: bool
) -> None:
    goes_on, probes, threads = threading.Event(), DiskProbes(), set(threading.enumerate())
    for name in ("PAUSE_S", "HUNG_S"):
        monkeypatch.setattr(disk_probes, name, 0.02)
    for name in ("sync", "sync_data"):
        monkeypatch.setattr(system_calls, name, lambda descriptor: goes_on.wait())
    if not has_unnamed_files:
        monkeypatch.setattr(system_calls, "_UNNAMED", 0)
    try:
        probes.watch([str(tmp_path), str(tmp_path / "gone")])
        until(lambda: f"the disk of {tmp_path} hangs" in why_hung(probes.status()[0]))
        assert list(tmp_path.iterdir()) == []
        goes_on.set()
        until(lambda: not any(map(why_hung, probes.status())))
    finally:
        goes_on.set()
        probes.watch(())
    until(lambda: all(one in threads or one.name != "disk-probe" for one in threading.enumerate()))
