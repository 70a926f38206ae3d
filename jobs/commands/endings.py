"""What `timetier status` says about ends: of the local cluster, and of single actors."""

from __future__ import annotations

import time
from pathlib import Path

from ...actors.runtime.endings import REBOOT, crashes_folder
from ...actors.runtime.local_ray import last_ending, remark_on_copy
from ...actors.runtime.supervisor_lock import find_supervisor
from ...cluster.base.status.cluster import ClusterStatus, LocalHistory


def local_history(folder: Path) -> LocalHistory:
    """Return the JSON fields `supervised` and `last_end` of the cluster in a data folder's own Ray."""
    found: LocalHistory = {"supervised": find_supervisor(folder) is not None, "last_end": None}
    if (last := last_ending(folder)) is not None:
        logs = crashes_folder(folder) / last.logs
        found["last_end"] = {
            "at": last.at,
            "cause": last.cause,
            "reason": last.reason,
            "failed_restarts": last.failed_restarts,
            "logs": str(logs) if last.logs and logs.is_dir() else "",
        }
    return found


def not_running_text(folder: Path, history: LocalHistory) -> str:
    """Format the state of a data folder whose Ray does not run. `history`: see `local_history`."""
    advice = "it is being started" if history["supervised"] else "start it with `timetier up`"
    return "\n".join([f"no cluster is running in {folder}{remark_on_copy(folder)}: {advice}", *_cluster_lines(history)])


def ending_lines(found: ClusterStatus, *, can_manage: bool = True) -> list[str]:
    """Format the last end of each restarted actor, and of the cluster. `can_manage`: commands may be suggested."""
    lines = []
    for actor in (found["router"], *found["nodes"], *found.get("gateways", ())):
        if last := actor.get("last_end"):
            times = "once" if actor["restarts"] == 1 else f"{actor['restarts']:,} times"
            when = f" at {_time(last['at'])}" if last["at"] else ""
            lines.append(f"{actor['node']} was restarted {times}; it last ended{when}: {last['reason']}")
    lines += _cluster_lines(found)
    if can_manage and found.get("supervised") is False and found["state"] != "down":
        lines.append("nothing restarts the local Ray if it crashes: `timetier up` starts a supervisor")
    return ["", *lines] if lines else []


def _cluster_lines(history: LocalHistory) -> list[str]:
    last = history.get("last_end")
    if last is None:
        return []
    when = f"{'after' if last['cause'] == REBOOT else 'at'} {_time(last['at'])}"
    lines = [f"the cluster last ended {when}: {last['reason']}"]
    lines += (
        [f"failed restarts: {last['failed_restarts']}, see `timetier logs supervisor`"]
        if last["failed_restarts"]
        else []
    )
    return lines + ([f"Ray's logs of that time: {last['logs']}"] if last["logs"] else [])


def _time(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(seconds))
