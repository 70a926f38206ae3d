"""Why a local cluster has ended is known afterwards, and the logs of a crash are kept within bounds."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
import pytest
from support.statuses import status_with
from timetier.actors.runtime import endings
from timetier.actors.runtime.endings import DOWN, SIGNAL, crash_reason, crashes_folder, keep_logs, note_start
from timetier.actors.runtime.local_ray import LocalRay, find_local_ray, last_ending, note_ending, stop_local_ray
from timetier.actors.runtime.processes import start_time
from timetier.cluster.base.status.cluster import ClusterEnd
from timetier.jobs.commands.endings import ending_lines, local_history, not_running_text

NO_PID = 2**22 + 1


def record(data: Path, pid: int, started: str, **parts: tuple[int, str]) -> Path:
    """Describe a Ray in a data folder; return the folder of its logs."""
    logs = data / "tmp" / "r" / "session_latest" / "logs"
    logs.mkdir(parents=True)
    (data / "ray").mkdir()
    (data / "ray" / "head.log").write_text("started")
    head = LocalRay(pid, started, str(data / "tmp"), 1, 2, "127.0.0.1:3", parts=parts)
    (data / "ray" / "head.json").write_bytes(msgspec.json.encode(head))
    return logs


def last_end(folder: Path) -> ClusterEnd:
    end = local_history(folder)["last_end"]
    assert end is not None
    return end


def test_a_restart_of_the_machine_is_told_before_and_after_the_clean_up(tmp_path: Path) -> None:
    (record(tmp_path, NO_PID, "another-boot:1") / "raylet.out").write_text("last words")
    os.utime(tmp_path / "ray" / "head.log", (1e9, 1e9))
    before = local_history(tmp_path)
    assert before["last_end"] is not None
    assert (before["last_end"]["cause"], before["last_end"]["at"]) == ("reboot", 1e9)
    assert "ended after 2001-09-0" in not_running_text(tmp_path, before)
    assert not stop_local_ray(tmp_path)
    after = last_end(tmp_path)
    assert after | {"logs": ""} == before["last_end"]
    assert (Path(after["logs"]) / "raylet.out").read_text() == "last words"
    endings.note_failed_restart(tmp_path)
    assert "failed restarts: 1" in not_running_text(tmp_path, local_history(tmp_path))


def test_a_ray_without_its_raylet_is_lost_though_its_head_runs(tmp_path: Path) -> None:
    record(tmp_path, os.getpid(), start_time(os.getpid()), raylet=(NO_PID, "gone"))
    assert find_local_ray(tmp_path) is None
    note_ending(tmp_path, DOWN, "too late")
    assert last_end(tmp_path)["reason"] == "Ray's raylet ended"


def test_the_first_cause_counts_until_the_cluster_starts_again(tmp_path: Path) -> None:
    record(tmp_path, os.getpid(), start_time(os.getpid()))
    assert last_ending(tmp_path) is None
    note_ending(tmp_path, SIGNAL, "a signal")
    note_ending(tmp_path, DOWN, "the command that the signal has led to")
    assert last_end(tmp_path)["cause"] == "signal"
    note_start(tmp_path)
    note_ending(tmp_path, DOWN, "down")
    assert last_end(tmp_path)["cause"] == "down"
    (tmp_path / "ray" / "ended.json").write_text("{")
    assert last_ending(tmp_path) is None


@pytest.mark.parametrize(
    ("log", "reason"),
    [
        ("ERR scripts.py:86 -- \x1b[1mgcs_server\x1b[22m\x1b[26m [exit code=-9]", "Ray's control store was killed"),
        ("monitor [exit code=1]\nraylet [exit code=-6]", "Ray's raylet failed"),
        ("log_monitor [exit code=1]", "Ray's log monitor failed"),
        ("", "Ray's head process ended"),
    ],
)
def test_a_crash_is_told_in_our_words(log: str, reason: str) -> None:
    assert crash_reason(log, []) == reason


def test_only_the_ends_of_the_logs_of_the_last_crashes_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endings, "_FILE_BYTES", 4)
    monkeypatch.setattr(endings, "_CRASH_BYTES", 10)
    logs = record(tmp_path, NO_PID, "")
    for age, name in enumerate(["worker-new.err", "worker-old.err", "worker-oldest.err", "raylet.out"]):
        (logs / name).write_text("0123456789")
        os.utime(logs / name, (1e9 - age, 1e9 - age))
    for crash in "1234567":
        keep_logs(tmp_path, crash, [logs, logs / "missing", *logs.iterdir()])
    assert sorted(path.name for path in crashes_folder(tmp_path).iterdir()) == list("34567")
    kept = list((crashes_folder(tmp_path) / "7").iterdir())
    assert {path.name: path.read_text() for path in kept} == {
        "raylet.out": "6789",
        "worker-new.err": "6789",
        "worker-old.err": "89",
    }
    assert {path.stat().st_mode & 0o777 for path in kept} == {0o600}


def test_status_lists_restarted_actors_and_a_missing_supervisor() -> None:
    router = {"node": "router", "restarts": 0, "last_end": None}
    assert ending_lines(status_with(router=router)) == []
    node = {"node": "cold-0-1", "restarts": 2, "last_end": {"at": None, "reason": "why"}}
    _, restarted, unsupervised = ending_lines(status_with(router=router, nodes=[node], supervised=False))
    assert restarted == "cold-0-1 was restarted 2 times; it last ended: why"
    assert "`timetier up` starts a supervisor" in unsupervised
