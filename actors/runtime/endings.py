"""When and why the cluster of a data folder last ended, and the logs that a crashed Ray has left.

Both are only evidence: a full disk must keep the cluster neither from stopping nor from starting, so errors of the
file system are ignored.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

import msgspec

from ...cluster.base.support.durable_file import private_opener, write_durably

DOWN, SIGNAL, CRASH, REBOOT = "down", "signal", "crash", "reboot"
VITAL_PARTS = {"gcs_server": "control store", "raylet": "raylet"}
"""The processes without which a Ray is lost, and what we call them."""

_PARTS = {
    **VITAL_PARTS,
    "dashboard": "dashboard",
    "log_monitor": "log monitor",
    "monitor": "autoscaler",
    "ray_client_server": "server for ray:// clients",
}
_KEPT_CRASHES = 5
_FILE_BYTES = 1 << 20
_CRASH_BYTES = 20 << 20
_CRASH_FILES = 200


class Ending(msgspec.Struct, frozen=True):
    """An end of the cluster.

    `at`: seconds since 1970; if nobody saw the end, the last sign of life. `cause`: `DOWN`, `SIGNAL`, `CRASH` or
    `REBOOT`. `reason`: the same for people. `logs`: name of the folder in `crashes_folder`, "" without one.
    `failed_restarts`: attempts since. `ray`: identifies the Ray in which it ended, until a cluster starts again.
    """

    at: float
    cause: str
    reason: str
    logs: str = ""
    failed_restarts: int = 0
    ray: str = ""


def read_ending(data_dir: Path) -> Ending | None:
    """Return the recorded end; None if there is none, or its file is damaged."""
    try:
        return msgspec.json.decode(_path(data_dir).read_bytes(), type=Ending)
    except (OSError, msgspec.MsgspecError):
        return None


def write_ending(data_dir: Path, ending: Ending) -> None:
    """Record an end in the place of the last one."""
    with contextlib.suppress(OSError):
        write_durably(_path(data_dir), msgspec.json.encode(ending))


def note_start(data_dir: Path) -> None:
    """Record that the cluster starts, so that its next end counts even if that is in the same Ray."""
    if (last := read_ending(data_dir)) is not None and last.ray:
        write_ending(data_dir, msgspec.structs.replace(last, ray=""))


def note_failed_restart(data_dir: Path) -> None:
    """Count an attempt to restart the cluster."""
    if (last := read_ending(data_dir)) is not None:
        write_ending(data_dir, msgspec.structs.replace(last, failed_restarts=last.failed_restarts + 1))


def crash_reason(head_log: str, lost_parts: list[str]) -> str:
    """Return why a Ray has crashed, from its head's log, or else from the `VITAL_PARTS` that its head has outlived."""
    # The head lists the processes that have failed, and then kills all others.
    listed = dict(re.findall(r"(\w+)\S* \[exit code=(-?\d+)", re.sub(r"\x1b\[[0-9;]*m", "", head_log)))
    for name, words in _PARTS.items():
        if name in listed:
            return f"Ray's {words} {'was killed' if listed[name] == '-9' else 'failed'}"
    return f"Ray's {_PARTS[lost_parts[0]]} ended" if lost_parts else "Ray's head process ended"


def crashes_folder(data_dir: Path) -> Path:
    """Return the folder that has one folder of logs for each of the last crashes."""
    return data_dir / "ray" / "crashes"


def keep_logs(data_dir: Path, name: str, files: Iterable[Path]) -> None:
    """Copy the ends of log files to the folder `name` in `crashes_folder`, and remove the oldest such folders."""
    folder = crashes_folder(data_dir) / name
    with contextlib.suppress(OSError):
        folder.parent.mkdir(mode=0o700, exist_ok=True)
        for old in sorted(set(folder.parent.iterdir()) - {folder}, reverse=True)[_KEPT_CRASHES - 1 :]:
            shutil.rmtree(old, ignore_errors=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        room = _CRASH_BYTES
        for path in sorted((path for path in files if path.is_file() and path.stat().st_size), key=_rank)[
            :_CRASH_FILES
        ]:
            size = min(path.stat().st_size, _FILE_BYTES, room)
            if size == 0:
                break
            with path.open("rb") as source, open(folder / path.name, "wb", opener=private_opener) as target:
                source.seek(-size, os.SEEK_END)
                room -= target.write(source.read(size))


def _rank(path: Path) -> tuple[bool, float]:
    """Sort the logs of Ray's vital parts first, and the others by their last change, newest first."""
    return path.name.partition(".")[0] not in ("head", *VITAL_PARTS) or path.suffix[
        1:
    ].isdecimal(), -path.stat().st_mtime


def _path(data_dir: Path) -> Path:
    return data_dir / "ray" / "ended.json"
