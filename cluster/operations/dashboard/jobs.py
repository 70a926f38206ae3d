"""What the page about jobs shows: runs of the sink, backups, moves between groups, checks and repairs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from ...base.status.backups import LoggedBackup
from ...base.status.cluster import ClusterStatus
from ...base.status.consumers import lag_text
from ...base.status.job_states import ENDED, INTERRUPTED, RUNNING
from ...base.status.nodes import NodeStatus
from ...base.status.router import RouterStatus
from ...base.status.scaling import BlockMoveStatus, BucketMoveStatus
from ...base.status.sink_runs import SinkRun
from ...base.support import formatting
from ...base.support.formatting import duration

_ROUTER_AWAY = "the Router, which starts jobs and records the runs of the sink, does not serve"


def jobs(
    found: ClusterStatus,
    backups: Sequence[LoggedBackup],
    storage_rebalancing: BucketMoveStatus,
    cold_rebalancing: BlockMoveStatus,
    now_s: float,
) -> dict[str, Any]:
    """Return what runs in the background. `backups`: as `BackupLog` lists them."""
    router = found["router"]
    moves = (
        ("storage", storage_rebalancing.get("storage_groups"), storage_rebalancing),
        ("cold", cold_rebalancing.get("cold_groups"), cold_rebalancing),
    )
    return {
        "knows_runs": "runs" in router,
        "next": next_sink(router, now_s),
        "next_backup": _next_backup(router, backups, now_s),
        "runs": [_run(run, now_s) for run in reversed(router.get("runs", []))],
        "backups": [_backup(backup, now_s) for backup in backups],
        "consumers": [{**lag, "text": lag_text(lag, duration)} for lag in router.get("consumers", [])],
        "moves": [
            {"what": f"{tier} groups", "to": goal, **move}
            for tier, goal, move in moves
            if goal is not None and move["state"] not in ("none", "done")
        ],
        "scrubs": [_scrub(node) for node in found["nodes"] if node.get("scrub")],
        "storage_scrubs": [node for node in found["nodes"] if node.get("storage_scrub")],
        "rejoining": [node for node in found["nodes"] if node.get("rejoin")],
    }


def next_job(router: RouterStatus, now_s: float, backups: Sequence[LoggedBackup] = ()) -> dict[str, Any]:
    """Return the job that is at work, or else the one that is due first, in the form of `next_sink`."""
    candidates = filter(None, (next_sink(router, now_s), _next_backup(router, backups, now_s)))
    return min(candidates, key=lambda job: job.get("at", math.inf))


def next_sink(router: RouterStatus, now_s: float) -> dict[str, Any]:
    """Return what the sink does next: `value`, a few words, `more`, `at` if known, and `share` of a run at work."""
    if "sink" not in router:
        return {"value": "The next run is unknown", "more": _ROUTER_AWAY}
    sink = router["sink"]
    if running := [run for run in router.get("runs", []) if run["state"] not in ENDED]:
        run = running[-1]
        share = run["done"] / run["total"] if run.get("total") else None
        more = f"{formatting.count(run.get('rows') or 0, 'item')} moved so far"
        return {"value": "The sink is at work", "more": more, "share": share, "at": -math.inf}
    if sink["schedule"]:
        return _scheduled("The sink", sink["schedule"], sink["next_at"], now_s)
    return {"value": "The sink runs by hand", "more": "`timetier sink` starts it, or set `sink.cron` or `sink.every`"}


def _next_backup(router: RouterStatus, backups: Sequence[LoggedBackup], now_s: float) -> dict[str, Any] | None:
    backup = router.get("backup")
    running = [one["name"] for one in backups if one["state"] == RUNNING]
    if backup and backup["running"] and all(one["name"] != backup["running"] for one in backups):
        running.append(backup["running"])  # it has not reported yet
    if running:
        return {"value": "A backup is at work", "more": running[0], "at": -math.inf}
    if backup and backup["schedule"]:
        return _scheduled("A backup", backup["schedule"], backup["next_at"], now_s)
    return None


def _scheduled(job: str, schedule: str, at_s: float | None, now_s: float) -> dict[str, Any]:
    more = f"schedule: {schedule}"
    if at_s is None:
        return {"value": f"{job} is being planned", "more": more}
    return {
        "value": f"{job} runs in {duration(at_s - now_s)}" if at_s > now_s else f"{job} is due",
        "more": more,
        "at": at_s,
    }


def _seconds(job: SinkRun, now_s: float) -> str:
    """Return how long a job took, or has taken so far."""
    began, ended = job.get("started_at"), job.get("ended_at")
    return "" if not began else formatting.duration(max(0.0, (ended or now_s) - began))


def _run(run: SinkRun, now_s: float) -> dict[str, Any]:
    return {
        **run,
        "took": _seconds(run, now_s),
        "worked": formatting.seconds(round(run["seconds"], 1)) if "seconds" in run else "",
        "by": {"schedule": "schedule", "hand": "an operator"}.get(str(run.get("by")), "a Ray job"),
        "problems": list(run.get("errors") or []),
    }


def _backup(backup: LoggedBackup, now_s: float) -> dict[str, Any]:
    took_s = backup.get("took_s", 0.0) + (now_s - backup["told_at"] if backup["state"] == RUNNING else 0.0)
    took = duration(took_s) if took_s >= 10 else formatting.seconds(round(took_s, 2))
    if backup["state"] == INTERRUPTED and backup["ended_at"] is None:
        took = f"at least {took}" if took_s >= 1 else "unknown"
    place, mark, query = backup["place"].partition("?") if "://" in backup["place"] else (backup["place"], "", "")
    return {**backup, "took": took, "address": f"{place.rstrip('/')}/{backup['name']}{mark}{query}"}


def _scrub(node: NodeStatus) -> dict[str, Any]:
    """Return the present check of a cold node's files, or else the last one."""
    scrub, repairs = node["scrub"], node["repairs"]
    current, last = scrub.get("round"), scrub.get("last")
    result = ""
    if last:
        damage = f"{last['found']:,} damaged, {last['repaired']:,} repaired" if last["found"] else "no damage"
        damage += f", {last['errors']:,} not read" if last.get("errors") else ""
        result = f"{formatting.instant(int(last['ended_at'] * 1e6)).removesuffix(' UTC')}: {damage}"
    return {
        "node": node["node"],
        "state": scrub["state"],
        "in_object_store": "object_store" in node,
        "share": current["bytes"] / current["bytes_total"] if current and current["bytes_total"] else None,
        "last": result,
        "next_at": scrub.get("next_at"),
        **repairs,
    }
