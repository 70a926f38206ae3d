"""What the page about jobs shows: runs of the sink, backups, moves between groups, checks and repairs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ..support import formatting

Status = Mapping[str, Any]

ENDED = frozenset({"succeeded", "failed", "interrupted"})


def jobs(
    found: Status, backups: Sequence[Status], storage_growth: Status, cold_growth: Status, now_s: float
) -> dict[str, Any]:
    """Return what runs in the background. `backups`: as `BackupLog` lists them."""
    router = found["router"]
    return {
        "sink": router.get("sink", {}),
        "next": next_sink(router, now_s),
        "runs": [_run(run, now_s) for run in reversed(router.get("runs", []))],
        "backups": [_backup(backup, now_s) for backup in backups],
        "moves": [
            {"what": f"{tier} groups", "to": move[f"{tier}_groups"], **move}
            for tier, move in (("storage", storage_growth), ("cold", cold_growth))
            if f"{tier}_groups" in move and move.get("state") not in (None, "none", "done")
        ],
        "scrubs": [_scrub(node) for node in found["nodes"] if node.get("scrub")],
        "rejoining": [node for node in found["nodes"] if node.get("rejoin")],
    }


def next_sink(router: Status, now_s: float) -> dict[str, Any]:
    """Return what the sink does next: `value`, a few words, `more`, and `share` of a run that is at work."""
    running = [run for run in router.get("runs", []) if run["state"] not in ENDED]
    sink = router.get("sink", {})
    if running:
        run = running[-1]
        share = run["done"] / run["total"] if run.get("total") else None
        more = f"{run.get('rows') or 0:,} items have sunk"
        return {"value": "The sink is at work", "more": more, "share": share}
    if sink.get("next_at"):
        left = formatting.duration(max(0.0, sink["next_at"] - now_s))
        return {"value": f"The sink runs in {left}", "more": f"schedule: {sink['schedule']}"}
    return {"value": "The sink runs by hand", "more": '"timetier sink" starts it, or set sink.cron or sink.every'}


def _seconds(job: Status, now_s: float) -> str:
    """Return how long a job took, or has taken so far."""
    began, ended = job.get("started_at"), job.get("ended_at")
    return "" if not began else formatting.duration(max(0.0, (ended or now_s) - began))


def _run(run: Status, now_s: float) -> dict[str, Any]:
    return {
        **run,
        "took": _seconds(run, now_s),
        "by": {"schedule": "schedule", "hand": "an operator"}.get(str(run.get("by")), "a Ray job"),
        "problems": list(run.get("errors") or []),
    }


def _backup(backup: Status, now_s: float) -> dict[str, Any]:
    return {**backup, "took": _seconds(backup, now_s)}


def _scrub(node: Status) -> dict[str, Any]:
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
