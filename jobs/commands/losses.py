"""`timetier repair --accept-loss`: the timelines that damaged blocks have left with too few good copies.

It accepts their loss (`cluster/operations/admin/losses.py`), repairs what depends on them
(`cluster/operations/backup/salvage/dependents.py`), and then has the nodes forget them. So the next run finishes one
that has failed or was killed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ...cluster.base.support.formatting import count, text_fields
from ...cluster.model.keys import main_table, owner_text, split_timeline
from .common import ClusterOptions, one_line, show, with_store

if TYPE_CHECKING:
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.model.messages import ItemCounts
    from ...cluster.operations.admin.losses import LossReport
    from ...cluster.operations.backup.salvage.dependents import LostItem, Repairs

_AGAIN = "run `timetier repair --accept-loss` again"


@dataclass(slots=True)
class _Result:
    """What a run has found and done. `kept_files`: by node. `unmarked`: why a node still lists repaired timelines."""

    report: LossReport
    repairs: Repairs
    is_dry: bool
    kept_files: dict[str, list[str]] = field(default_factory=dict)
    unmarked: dict[str, str] = field(default_factory=dict)

    @property
    def accepted(self) -> list[bytes]:
        """Also those of an earlier run, which may have been killed before it named them."""
        return [] if self.is_dry else self.report.unrepaired

    @property
    def unrepaired(self) -> list[bytes]:
        return self.report.unrepaired if self.is_dry else sorted(self.repairs.failed)

    @property
    def ok(self) -> bool:
        return self.report.ok and self.repairs.ok and not (self.unrepaired or self.unmarked)


def accept_loss(cluster: ClusterOptions, *, dry_run: bool) -> int:
    """Run the command, and return its exit status."""
    cluster.reach()
    return 0 if with_store(cluster.namespace, lambda store: _run(store, cluster, dry_run=dry_run)).ok else 1


async def _run(store: ClusterStore, cluster: ClusterOptions, *, dry_run: bool) -> _Result:
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.operations.admin.kept_files import find_kept_files
    from ...cluster.operations.admin.losses import find_losses, mark_repaired
    from ...cluster.operations.backup.salvage.dependents import repair_dependents

    topology = store.view.routing.topology
    transport = store.transport
    report = await drive(find_losses(topology, accepts=not dry_run), transport)
    repairs = await drive(repair_dependents(store.view, [] if dry_run else report.unrepaired), transport)
    result = _Result(report, repairs, dry_run, await drive(find_kept_files(topology), transport))
    if not repairs.advice:
        result.unmarked = await drive(mark_repaired(topology, repairs.repaired), transport)
    show(_result_json(result), "\n".join(_result_lines(result)), as_json=cluster.as_json)
    if repairs.advice:  # only now, so that no kill loses it; the exit status is 1 anyway
        await drive(mark_repaired(topology, repairs.repaired), transport)
    return result


# ---------------------------------------------------------------- JSON


def _result_json(result: _Result) -> dict[str, Any]:
    report = result.report
    repairs = result.repairs
    items = report.items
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
        "ok": result.ok,
        "accepted": list(map(_timeline_json, result.accepted)),
        "lost": lost,
        "not_asked": report.unknown | result.unmarked,
        "stale_caches": {},  # a released field; no cache can be stale, since versions jump
        "refusal": report.refusal or None,
        "items": items and {"stay": items.staying, "go_at_least": items.going, "emptied_timelines": items.emptied},
        "lost_items": list(map(_item_json, repairs.lost_items)),
        "erased_again": list(map(_timeline_json, repairs.erased_again)),
        "unmended": [_timeline_json(key) | {"reason": repairs.failed.get(key)} for key in result.unrepaired],
        "notes": repairs.notes,
        "advice": repairs.advice,
        "kept_files": result.kept_files,
    }


def _timeline_json(key: bytes) -> dict[str, Any]:
    bucket, table, owner = split_timeline(key)
    return {"bucket": bucket, "table": main_table(table).decode(errors="replace"), **text_fields("owner", owner)}


def _item_json(item: LostItem) -> dict[str, Any]:
    return {**_timeline_json(item.timeline), "timestamp": item.timestamp, **text_fields("id", item.id)}


# ---------------------------------------------------------------- text


def _result_lines(result: _Result) -> list[str]:
    from ...cluster.operations.admin.kept_files import describe_kept

    repairs = result.repairs
    lines = [text] if (text := _report_text(result.report, dry_run=result.is_dry)) else []
    if repairs.lost_items:
        lines.append(f"deleted {count(len(repairs.lost_items), 'item')} whose large value had lost parts:")
        lines += map(_item_text, repairs.lost_items)
    if repairs.erased_again:
        lines.append("erased items were back, and are deleted again; `timetier sink --purge` removes them from files:")
        lines += _timeline_lines(repairs.erased_again)
    lines += map(one_line, [*repairs.notes, *describe_kept(result.kept_files)])
    lines += [f"TO DO: {one_line(step)}" for step in repairs.advice]
    return lines + _ending_lines(result)


def _report_text(report: LossReport, *, dry_run: bool) -> str:
    """Return what the replicas have accepted, and what they have lost."""
    lines = []
    if report.unrepaired and not dry_run:
        lines.append("in service again; items may be missing or outdated, and deleted ones back:")
        lines += _timeline_lines(report.unrepaired)
    for node, left in report.lost.items():
        lines.append(f"{node} has lost {count(left.count, 'timeline')} with too few good copies:")
        lines += _timeline_lines(left.timelines)
        if more := left.count - len(left.timelines):
            lines.append(f"  and {more:,} more")
        if left.buckets:
            lines.append(f"  and maybe others, in {count(len(left.buckets), 'bucket')} from {left.buckets[0]} on")
        if left.absent:
            lines.append(f"it waits for {one_line(left.absent)}; nothing is accepted before that replica responds")
    if report.items is not None:
        lines.append(_items_text(report.items, is_dry=dry_run or bool(report.lost)))
    return "\n".join(lines)


def _items_text(items: ItemCounts, *, is_dry: bool) -> str:
    going = f"at least {items.going:,}" if items.going else "an unknown number"
    text = (
        f"items of these in the storage tier: {items.staying:,} {'would stay' if is_dry else 'have stayed'}, and "
        f"{going} {'would go' if is_dry else 'have gone'}; those in the cold tier stay"
    )
    if items.emptied:
        text += f"\n  in {count(items.emptied, 'timeline')}, none of those in the storage tier is left"
    return text


def _ending_lines(result: _Result) -> list[str]:
    """Return what is left to do, or that all is well."""
    report = result.report
    lines = []
    if result.unrepaired and result.is_dry:
        lines.append(f"the loss of these is accepted, but what depends on them is not mended: {_AGAIN}")
        lines += _timeline_lines(result.unrepaired)
    elif result.unrepaired:
        lines.append(f"what depends on these is NOT mended: remove the cause, and {_AGAIN}")
        reasons = (f"  {_timeline_text(key)}: {one_line(why)}" for key, why in result.repairs.failed.items())
        lines += dict.fromkeys(reasons)
    lines += [f"{node} has NOT told what it has lost: {one_line(why)}" for node, why in report.unknown.items()]
    lines += [
        f"{node} does not know what is mended ({one_line(why)}): {_AGAIN}" for node, why in result.unmarked.items()
    ]
    if report.refusal:
        lines.append(f"this loss can't be accepted: {one_line(report.refusal)}")
    elif report.lost and result.is_dry:
        lines.append("nothing was changed; without --dry-run, it goes on with what is left")
    elif report.lost:
        lines.append(f"these are NOT accepted: when all replicas respond, {_AGAIN}")
    elif report.ok:
        lines.append("no replica lacks a timeline")
    return lines


def _timeline_lines(keys: Iterable[bytes]) -> list[str]:
    """Return a line for each subject: an owner and a consumer group have several timelines."""
    return list(dict.fromkeys(f"  {_timeline_text(key)}" for key in keys))


def _timeline_text(key: bytes) -> str:
    from ...cluster.access.consumers.positions import STATE_TABLE
    from ...cluster.model.timelines.internal import kind_of

    bucket, table, owner = split_timeline(key)
    if not table:
        return f"the links to the cold blocks of bucket {bucket}"
    if table == STATE_TABLE:
        group = owner.rpartition(b"/")[0]
        return one_line(f"the state of consumer group {group.decode()}") if group else "the list of consumer groups"
    if (kind := kind_of(key)) is not None:
        return kind.title
    return one_line(f"owner {owner_text(owner)} in table {owner_text(main_table(table))}")


def _item_text(item: LostItem) -> str:
    with_id = f", id {owner_text(item.id)}" if item.id else ""
    return f"  {_timeline_text(item.timeline)}, timestamp {item.timestamp}{one_line(with_id)}"
