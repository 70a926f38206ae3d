"""`timetier repair --accept-loss`: the timelines that damaged blocks have left with too few good copies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...cluster.keys import main_table, owner_text, split_timeline
from ...cluster.support.formatting import count, text_fields
from .common import ClusterOptions, one_line, run_async, show

if TYPE_CHECKING:
    from ...cluster.admin.losses import LossReport

_NO_COPY = "no replica has enough of these: take a backup with `timetier backup --from-survivors`, and restore it"


def accept_loss(cluster: ClusterOptions, *, dry_run: bool) -> int:
    """Run the command, and return its exit status."""
    cluster.reach()
    report = run_async(_find(cluster.namespace, accepts=not dry_run))
    show(_report_json(report), _report_text(report, dry_run=dry_run), as_json=cluster.as_json)
    return 0 if report.ok else 1


async def _find(namespace: str, *, accepts: bool) -> LossReport:
    from ...actors.client.connection import connect_async
    from ...cluster.admin.losses import find_losses
    from ...cluster.scripting.drive import drive

    async with await connect_async(namespace=namespace) as store:
        return await drive(find_losses(store.view.routing.topology, accepts=accepts), store.carrier)


def _report_json(report: LossReport) -> dict[str, Any]:
    lost = {
        node: {
            "count": left.count,
            "timelines": list(map(_timeline_json, left.timelines)),
            "buckets_with_unknown_timelines": left.buckets,
            "waits_for": left.absent or None,
        }
        for node, left in report.lost.items()
    }
    return {
        "ok": report.ok,
        "accepted": list(map(_timeline_json, report.accepted)),
        "lost": lost,
        "not_asked": report.unknown,
        "stale_caches": report.stale_caches,
    }


def _timeline_json(key: bytes) -> dict[str, Any]:
    bucket, table, owner = split_timeline(key)
    return {"bucket": bucket, "table": main_table(table).decode(errors="replace"), **text_fields("owner", owner)}


def _timeline_text(key: bytes) -> str:
    bucket, table, owner = split_timeline(key)
    if not table:
        return f"  the links to the cold blocks of bucket {bucket}"
    return "  " + one_line(f"owner {owner_text(owner)} in table {owner_text(main_table(table))}")


def _report_text(report: LossReport, *, dry_run: bool) -> str:
    lines = []
    if report.accepted:
        lines.append("in service again; items may be missing or outdated, and deleted ones back:")
        lines += map(_timeline_text, report.accepted)
    for node, left in report.lost.items():
        lines.append(f"{node} has lost {count(left.count, 'timeline')} with too few good copies:")
        lines += map(_timeline_text, left.timelines)
        if more := left.count - len(left.timelines):
            lines.append(f"  and {more:,} more")
        if left.buckets:
            lines.append(f"  and maybe others, in {count(len(left.buckets), 'bucket')} from {left.buckets[0]} on")
        if left.absent:
            lines.append(f"it waits for {one_line(left.absent)}; nothing is accepted before that replica responds")
        else:
            lines.append("without --dry-run, it goes on with those of which enough is left" if dry_run else _NO_COPY)
    lines += [f"{node} has NOT told what it has lost: {one_line(why)}" for node, why in report.unknown.items()]
    for node, why in report.stale_caches.items():
        lines.append(f"{node} may still serve what was lost ({one_line(why)}): run `timetier restart {node}`")
    if not (report.lost or report.unknown):
        lines.append("no replica lacks a timeline")
    return "\n".join(lines)
