"""Commands that compare the replicas of every group, and repair differences."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from ...cluster.base.support.formatting import count, text_fields
from ...cluster.errors import Unavailable
from . import losses
from .common import ClusterOptions, bytes_text, cluster_options, one_line, progress, show, table_of, warn, with_store

if TYPE_CHECKING:
    from ...cluster.api.client.store import AsyncStore
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.operations.admin.compare import Difference
    from ...cluster.operations.admin.stored_files import StoredFiles
    from ...cluster.operations.admin.verify import VerifyReport, VerifySettings
    from ..differing_items import DifferingItem, ItemCopy


_DIGEST_CHARS = 12  # shown of a digest in a table; JSON has all of it

only_table = click.option("--table", help="Only this table.  [default: all tables, and the links to cold blocks]")
rate_option = click.option(
    "--rate",
    "timelines_per_s",
    metavar="TIMELINES/s",
    type=click.FloatRange(min=1.0),
    default=20_000.0,
    help="Maximum rate of comparison, of all groups together.  [default: 20000 for each group]",
)
named_option = click.option(
    "--named",
    metavar="N",
    type=click.IntRange(min=1, max=100_000),
    default=1_000,
    show_default=True,
    help="Differences to list; further ones are only counted.",
)


@click.command()
@click.option(
    "--items",
    metavar="N",
    type=click.IntRange(min=0, max=100),
    default=0,
    help="Also show up to N differing items of each listed timeline, with their values on each replica.",
)
@only_table
@rate_option
@named_option
@cluster_options
def verify(
    items: int,
    table: str | None,
    timelines_per_s: float,
    named: int,
    cluster: ClusterOptions,
) -> int:
    """Check that all replicas of the storage tier agree.

    Compares a digest of every timeline, while reads and writes continue, and changes nothing. With an object store it
    also checks that every linked file exists.

    The exit status is 0 if all replicas were compared and are equal, and no file is missing.
    """
    return _run("comparing", table, timelines_per_s, named, False, cluster, items=items)


@click.command()
@click.option("--dry-run", is_flag=True, help="Only show what would be repaired, and from which replica.")
@click.option("--from-backup", metavar="URI", help="Instead, put lost and damaged objects back from these backups.")
@click.option("--trust", metavar="NODE", help="Where no majority of its group agrees, this storage node is right.")
@click.option(
    "--accept-loss",
    is_flag=True,
    help="Instead, rebuild timelines that have too few good copies from the items that are still intact.",
)
@only_table
@rate_option
@named_option
@cluster_options
def repair(
    dry_run: bool,
    from_backup: str | None,
    trust: str | None,
    accept_loss: bool,
    table: str | None,
    timelines_per_s: float,
    named: int,
    cluster: ClusterOptions,
) -> int:
    """Repair replicas that differ from the majority.

    Compares all replicas as `timetier verify` does, and overwrites each differing timeline with the majority's data.
    Where no majority agrees, nothing is changed without --trust. The exit status is 0 if all replicas are equal
    afterwards.

    Files that an object store lacks are named, with exit status 1: only a backup has a copy. --from-backup puts
    them back, and those in which a read or `timetier scrub --now` has found damage.

    --accept-loss may lose acknowledged writes of the timelines that --dry-run names with it, and undo deletions in
    them. It mends what depends on them, and keeps the damaged files. It also serves a local store. The exit status is 0
    if no replica lacks a timeline afterwards, all is mended, and no step is left to you. Repeating it is safe.
    """
    if accept_loss:
        if (from_backup, trust, table) != (None, None, None):
            raise click.UsageError(
                "--accept-loss is for all lost timelines: leave out --from-backup, --trust and --table"
            )
        return losses.accept_loss(cluster, dry_run=dry_run)
    if from_backup is not None:
        if table is not None:
            raise click.UsageError("--from-backup repairs the files of all tables: leave out --table")
        if trust is not None:
            raise click.UsageError("--from-backup repairs no replicas: leave out --trust")
        cluster.enter()
        return _repair_objects(from_backup, dry_run, cluster)
    what = "comparing" if dry_run else "repairing"
    return _run(what, table, timelines_per_s, named, not dry_run, cluster, trust)


def _repair_objects(uri: str, dry_run: bool, cluster: ClusterOptions) -> int:
    from ...cluster.operations.backup.archive.target import Target
    from ...cluster.operations.backup.restore.object_repair import repair_objects

    backups = Target.of(uri)
    report = with_store(
        cluster.namespace, lambda store: repair_objects(store.view, store.transport, backups, dry_run=dry_run)
    )
    lines = [f"{'to be put' if dry_run else 'put'} back: {one_line(name)}" for name in report.repaired]
    lines += [f"NOT put back: {one_line(name)}: {one_line(why)}" for name, why in report.failed.items()]
    if report.problem:
        lines.append(f"the files were NOT all checked, so run this again: {one_line(report.problem)}")
    text = "\n".join(lines) or "no file is missing or known to be damaged; `timetier scrub --now` reads them all"
    show({"ok": report.ok, **asdict(report)}, text, as_json=cluster.as_json)
    return 0 if report.ok else 1


def _run(
    what: str,
    table: str | None,
    timelines_per_s: float,
    named: int,
    with_repair: bool,
    cluster: ClusterOptions,
    trusted: str | None = None,
    items: int = 0,
) -> int:
    cluster.enter()
    from ...cluster.operations.admin.verify import VerifySettings

    is_given = click.get_current_context().get_parameter_source("timelines_per_s") is not ParameterSource.DEFAULT
    settings = VerifySettings(timelines_per_s=timelines_per_s, named=named, trusted=trusted, limits_all_groups=is_given)
    with progress(f"{what} buckets") as advance:
        report, files = with_store(
            cluster.namespace, lambda store: _compare(store, table, settings, advance, with_repair=with_repair)
        )
    found, text = _report_json(report), _differences(report)
    if items:
        for at, listed in with_store(cluster.namespace, lambda store: _find_items(store, report, items)).items():
            found["differences"][at] |= _items_json(listed)
            text += _items_text(report.differences[at], listed)
    text += _summary_text(report)
    if files is not None:
        found |= {"ok": found["ok"] and files.ok, "object_store": asdict(files)}
        text += "\n" + files_text(files)
    show(found, text, as_json=cluster.as_json)
    return 0 if found["ok"] else 1


async def _compare(
    store: ClusterStore,
    table: str | None,
    settings: VerifySettings,
    advance: Callable[[int, int], None],
    *,
    with_repair: bool,
) -> tuple[VerifyReport, StoredFiles | None]:
    """Compare all replicas, repair differences if `with_repair`, and `check_files`.

    Raises InvalidRequest when the cluster has no such table or nothing to compare.
    """
    from ...cluster.operations.admin.verify import verify_in_subtasks

    encoded = None
    if table is not None:
        store.table(table)
        encoded = table.encode()
    runner = await store.runner(warn)
    report = await verify_in_subtasks(
        runner,
        store.view,
        settings=settings,
        table=encoded,
        with_repair=with_repair,
        progress=lambda p: advance(p.buckets_done, p.buckets),
    )
    return report, await check_files(store, encoded)


async def _find_items(store: ClusterStore, report: VerifyReport, limit: int) -> dict[int, list[DifferingItem] | str]:
    """Return the differing items, or why they are unknown, by the index of their difference."""
    from ...cluster.infra.scripting.drive import drive
    from ..differing_items import differing_items

    found: dict[int, list[DifferingItem] | str] = {}
    for at, difference in enumerate(report.differences):
        if difference.kind == "differs" and difference.table:
            script = differing_items(store.view.routing.topology, difference, limit)
            try:
                found[at] = await drive(script, store.transport)
            except Unavailable as error:
                found[at] = error.message
    return found


async def check_files(store: AsyncStore, table: bytes | None = None) -> StoredFiles | None:
    """Look for the linked files in the cluster's object stores; None if it has none."""
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.operations.admin.stored_files import check_stored_files
    from ...cluster.operations.sink.settings import SinkSettings
    from ...cluster.operations.sink.storage_calls import strong_links

    if not any(placement.prefix for placement in store.view.routing.topology.placements):
        return None
    read_links = partial(strong_links, store.view, settings=SinkSettings(), owners=False)
    return await drive(check_stored_files(store.view, read_links, table), store.transport)


# ---------------------------------------------------------------- output


def _report_json(report: VerifyReport) -> dict[str, Any]:
    listed = report.differing + report.behind + report.undecided + report.mended
    return {
        "ok": report.ok and not report.stale_caches,
        "stale_caches": report.stale_caches,
        "groups": report.groups,
        "buckets": report.buckets,
        "buckets_compared": report.buckets_done,
        "timelines": report.timelines,
        "equal": report.equal,
        "differing": report.differing,
        "behind": report.behind,
        "undecided": report.undecided,
        "mended": report.mended,
        "seconds": round(report.seconds, 3),
        "differences": [_difference_json(difference) for difference in report.differences],
        "differences_not_listed": listed - len(report.differences),
        "not_compared": [
            {"group": n.group, "replica": n.replica, "node": n.node, "from_bucket": n.bucket, "reason": n.reason}
            for n in report.not_compared
        ],
    }


def _difference_json(difference: Difference) -> dict[str, Any]:
    return {
        "kind": difference.kind,
        "group": difference.group,
        "bucket": difference.bucket,
        "table": difference.table.decode(errors="replace"),
        **text_fields("owner", difference.owner),
        "in_large_values": difference.in_large_values,
        "replicas": [
            {
                "replica": replica,
                "version": reported.version,
                "cold_links_version": reported.system,
                "digest": reported.digest.hex() if reported.known else None,
            }
            for replica, reported in sorted(difference.reports.items())
        ],
        "outliers": list(difference.outliers),
        "mended": difference.mended,
        "verdict": difference.in_words(),
    }


def _items_json(items: list[DifferingItem] | str) -> dict[str, Any]:
    def of_copy(copy: ItemCopy) -> dict[str, Any]:
        fields = copy._asdict()
        excerpt = text_fields("excerpt", fields.pop("excerpt"))
        return fields | excerpt

    def of_item(item: DifferingItem) -> dict[str, Any]:
        rows = [{"replica": replica, "row": copy and of_copy(copy)} for replica, copy in item.copies.items()]
        return {"timestamp": item.timestamp, **text_fields("id", item.id), "offset": item.offset, "replicas": rows}

    return {"items_problem": items} if isinstance(items, str) else {"items": list(map(of_item, items))}


def _items_text(difference: Difference, items: list[DifferingItem] | str) -> str:
    title = one_line(f"owner {bytes_text(difference.owner)} in table {bytes_text(difference.table)}")
    if isinstance(items, str) or not items:
        return f"{title}: {one_line(str(items or 'the items are equal; the ids of their requests differ'))}\n\n"
    lines = [f"{title}:"]
    for item in items:
        part = f", from byte {item.offset:,}" if item.offset else ""
        lines.append(f"  timestamp {item.timestamp}, id {item.id!r}{part}")
        lines += [f"    replica {replica}: {_copy_text(copy)}" for replica, copy in item.copies.items()]
    return "\n".join(lines) + "\n\n"


def _copy_text(copy: ItemCopy | None) -> str:
    if copy is None:
        return "no row"
    value = "deleted" if copy.is_deleted else f"{count(copy.size, 'byte')}: {copy.excerpt!r}"
    return f"version {copy.version}, written at {copy.written_us}, {value}"


def _summary_text(report: VerifyReport) -> str:
    """Format the result in one line, followed by a line for each thing left to do."""
    lines = [
        f"{count(report.timelines, 'timeline')} in {report.buckets_done:,} of {report.buckets:,} buckets compared in "
        f"{report.seconds:.1f} s: {report.equal:,} equal, {report.differing:,} differing, {report.behind:,} behind, "
        f"{report.undecided:,} undecided" + (f", {report.mended:,} repaired" if report.mended else "")
    ]
    if not report.timelines:
        lines.append("there are no timelines to compare")
    for left_out in report.not_compared:
        lines.append(
            f"not compared: {left_out.node}, from bucket {left_out.bucket} on: {left_out.reason}. "
            "`timetier status` shows its state; run this again when it votes"
        )
    left = [difference for difference in report.differences if not difference.mended]
    if any(difference.outliers for difference in left):
        lines.append("`timetier repair` overwrites the data of a differing replica with that of the majority")
    if any(difference.kind == "differs" and not difference.outliers for difference in left):
        lines.append("where no majority agrees, nothing is repaired: compare such a timeline with a backup")
        lines.append("`timetier verify --items 10` shows which items differ")
        lines.append("`timetier repair --trust NODE` then takes the side of one replica")
    if report.undecided:
        lines.append("undecided: run this again when there are fewer writes, or after the sink has ended")
    for node, reason in report.stale_caches.items():
        lines.append(f"{node} may still serve what was repaired ({one_line(reason)}): run `timetier restart {node}`")
    if not report.ok:
        lines.append("the replicas are NOT all equal, or not all were compared")
    elif not report.stale_caches:
        lines.append("all replicas are equal")
    return "\n".join(lines)


def files_text(files: StoredFiles) -> str:
    """Format what the object stores lack, and what to do."""
    if files.ok:
        return f"the object store has all that links name: {count(files.linked, 'file')}"
    lines = [f"missing or cut short: {one_line(url)}" for url in files.missing]
    if files.missing:
        lacks = f"{len(files.missing):,} of {count(files.linked, 'file')}"
        lines.append(f"the object store lacks {lacks} that links name: run `timetier repair --from-backup URI`")
    if files.problem:
        lines.append(f"the files in the object store were NOT all checked: {one_line(files.problem)}")
    return "\n".join(lines)


def _differences(report: VerifyReport) -> str:
    """Format a table of the timelines that differ, followed by an empty line; "" if there are none."""
    if not report.differences:
        return ""
    numbers = sorted({replica for difference in report.differences for replica in difference.reports})
    headings = ["table", "owner", "group", *(f"replica {number}" for number in numbers), "verdict"]
    rows = [
        [
            bytes_text(difference.table) or "(cold links)",
            one_line(bytes_text(difference.owner)) if difference.owner else f"bucket {difference.bucket}",
            str(difference.group),
            *(_report_text(difference, number) for number in numbers),
            _verdict(difference) + " (in large values)" * difference.in_large_values,
        ]
        for difference in report.differences
    ]
    counted = report.differing + report.behind + report.undecided + report.mended
    more = counted - len(report.differences)
    return table_of(headings, rows) + (f"\nand {more:,} more" if more else "") + "\n\n"


def _report_text(difference: Difference, replica: int) -> str:
    reported = difference.reports.get(replica)
    if reported is None:
        return "no response"
    return f"v{reported.version} {reported.digest.hex()[:_DIGEST_CHARS]}" if reported.known else "can't compare"


def _verdict(difference: Difference) -> str:
    if difference.mended:
        return f"{difference.in_words()}: repaired from replica {difference.source}"
    if difference.mended is None and difference.outliers:
        return f"{difference.in_words()}: to be repaired from replica {difference.source}"
    return difference.in_words() + (": repair failed" if difference.mended is False else "")
