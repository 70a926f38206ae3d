"""The command that starts a run of the sink and follows it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, cast

import click

from ...actors.runtime.store_choice import await_local_store
from ...cluster.base.status.job_states import ENDED, INTERRUPTED, SUCCEEDED
from ...cluster.base.status.sink_runs import SinkResult, StartedRun
from ...cluster.base.support import formatting
from ...cluster.errors import Unavailable
from ..time_argument import TIME
from .common import (
    ClusterOptions,
    cluster_options,
    note,
    one_line,
    progress,
    run_async,
    show,
)

if TYPE_CHECKING:
    from ...actors.router.sink_jobs import SinkOptions

STARTED_BY = {"schedule": "the schedule", "hand": "an operator", "job": "a Ray job"}

# Counts of a run's report that are shown unless they are 0. Figures for tuning, such as the time of each step, are
# only in the JSON.
_COUNT_LABELS = {
    "waiting_buckets": "buckets whose turn comes in a later run",
    "waiting_rows": "rows left for a later run, too few to fill a block",
    "skipped_timelines": "timelines skipped for lack of a consistent snapshot",
    "fenced_buckets": "buckets skipped because another run changed them",
    "shortened_timelines": "timelines shortened to the table's keep_last",
    "idle_timelines": "timelines deleted by the table's idle_after",
    "converted_values": "large values of an earlier release converted",
    "removed_chunked_values": "replaced or abandoned large values of an earlier release removed",
    "merged_windows": "old windows merged into longer ones",
    "unmerged_buckets": "buckets whose old windows a later run may merge",
    "rewritten_files": "cold files rewritten",
    "removed_files": "cold files removed",
    "orphans_removed": "of these, left behind by crashed runs",
    "waiting_files": "cold files to be removed by a later run",
    "missing_copies": "missing copies of cold files",
}
_BYTES_OF = {"merged_windows": "merged_bytes", "rewritten_files": "rewritten_bytes", "removed_files": "removed_bytes"}


@click.command()
@click.option(
    "--before",
    type=TIME,
    help="Move items older than this ISO date, or timestamp in the table's unit.  [default: each table's cold_after]",
)
@click.option("--by-event-time", is_flag=True, help="Select items by timestamp alone, ignoring when they were written.")
@click.option("--table", help="Only this table.  [default: all]")
@click.option("--follow", is_flag=True, help="Follow the current run instead of starting one.")
@click.option("--take-over", is_flag=True, help="Start even if another run is active, which then stops.")
@click.option("--check-files", is_flag=True, help="Check that all cold files in use exist, and remove the others.")
@click.option("--purge", is_flag=True, help="Erase deleted, replaced and expired values from all files now.")
@cluster_options
def sink(
    before: int | str | None,
    by_event_time: bool,
    table: str | None,
    follow: bool,
    take_over: bool,
    check_files: bool,
    purge: bool,
    cluster: ClusterOptions,
) -> int:
    """Move old items to the cold tier now.

    Runs the sink as a Ray job (a task, if Ray has no dashboard), and waits. With --json the report also has the sizes
    of blocks and files, and the time of each step.

    With --purge the exit status is 0 only if, in all tables, every value that was deleted, replaced or had expired
    before the run is gone from all files. That may rewrite the whole cold tier. Damaged files that a storage node
    keeps after `timetier repair --accept-loss` are left out, and named. Consumer groups with workers first catch up;
    the others lose the changes that wait for them, which is reported.
    """
    if follow and (before is not None or by_event_time or table is not None or take_over or check_files or purge):
        raise click.UsageError("--follow starts no run, so it can't be combined with options for a new run")
    cluster.reach()
    if isinstance(before, int):
        run_async(_check_cut_off(cluster, table, before))
    from ...actors.router.sink_jobs import SinkOptions

    options = None if follow else SinkOptions(before, by_event_time, table, take_over, check_files, purge=purge)
    try:
        with progress("sinking") as advance:
            found = run_async(follow_sink(cluster.namespace, options, advance))
    except KeyboardInterrupt:
        until = " while a program has the store open" * cluster.is_local
        note(f"a run that has started continues{until}: follow it with `timetier sink --follow`")
        raise
    ok = found["state"] == SUCCEEDED
    show(found, report_text(found), as_json=cluster.as_json)
    if found["state"] == INTERRUPTED:
        note("timetier: the sink was interrupted: the next run does the remaining work")
    elif not ok:
        note(f"timetier: the sink failed: {found['reason'].splitlines()[-1] if found['reason'] else 'see its log'}")
    return 0 if ok else 1


async def _check_cut_off(cluster: ClusterOptions, table: str | None, before: int) -> None:
    from ... import connect_async
    from ...cluster.operations.sink_job.sink_run import check_cut_off

    async with await connect_async(cluster.address, namespace=cluster.namespace) as store:
        await check_cut_off(store, table, before)


async def follow_sink(
    namespace: str, options: SinkOptions | None, advance: Callable[[int, int | None], None]
) -> SinkResult:
    """Start a run, wait until it ends, and return its report with its `kind` and `id`.

    `options`: None to follow the current run instead. Raises Unavailable when another run is active, or there is none
    to follow.
    """
    from ...actors.router.stub import RouterStub
    from ...cluster.api.connection.socket_calls import SocketStub
    from ...cluster.model.messages import KEPT_CHANGES
    from ...cluster.operations.sink_job.sink_following import follow_run
    from ...cluster.version import check_version

    local = await await_local_store(None, namespace)
    router = RouterStub(namespace) if local is None else SocketStub(local.socket, local.folder)
    check_version(hello := await router.call("hello", timeout_s=60.0))
    if options is None:
        running = [run for run in await router.call("runs") if run["state"] not in ENDED]
        if not running:
            raise Unavailable("no sink is running: start one with `timetier sink`")
        started: StartedRun = {"kind": running[-1].get("kind", ""), "id": running[-1]["run"]}
    else:
        # A local store of 0.9 refuses an option that it does not know, and keeps no changes anyway.
        if local is not None and not KEPT_CHANGES.is_open(hello["cluster_version"]):
            options = replace(options, keep_changes=False)
        started = await router.call("start_sink", options if local is None else options.non_default(), timeout_s=60.0)
    if started["kind"] == "task":
        note("Ray has no dashboard and therefore no job server: the sink runs as a Ray task")
    return await follow_run(router, started, advance)


def report_text(found: SinkResult) -> str:
    """Format the report of a run that has ended: what it moved, what else it did, and its errors."""
    lines = [f"{found['id']}: {found['state']}"]
    has_report = "blocks" in found  # else it crashed before it sent one
    if has_report:
        lines[0] += f" after {found['seconds']:,.1f} s"
    if found.get("by") in STARTED_BY:
        lines[0] += f", started by {STARTED_BY[found['by']]}"
    if selection := _selection_text(found):
        lines.append(f"selected: {selection}")
    if has_report:
        lines += _moved_lines(found)
    lines += [
        f"table {table}: items from before {formatting.instant(int(at_s * 1e6))} have expired"
        for table, at_s in found.get("expired_before", {}).items()
    ]
    if held_at := found.get("expiry_held_at"):
        lines.append(
            f"items expire as of {formatting.instant(int(held_at * 1e6))}, after a long stop or a jump of the clock: "
            "if the clock is right, run `timetier clocks --confirm`"
        )
    counts = cast(Mapping[str, int], found)  # to look up fields by name
    for name, label in _COUNT_LABELS.items():
        if counts.get(name):
            size = f" ({formatting.size(counts[_BYTES_OF[name]])})" if name in _BYTES_OF else ""
            lines.append(f"{label}: {counts[name]:,}{size}")
    if found.get("waited_s"):
        lines.append(f"paused by rate limits: {found['waited_s']:,.1f} s")
    if found.get("fenced"):
        lines.append(f"stopped because the run {found['fenced']} took over")
    lines += [f"warning: {warning}" for warning in found.get("warnings") or ()]
    return "\n".join([*lines, *_erasure_lines(found), *(f"error: {error}" for error in found.get("errors") or ())])


def _selection_text(found: SinkResult) -> str:
    """Describe the options that selected the items of a run; "" if it followed the policies of all tables."""
    parts = [f"table {found['table']}"] if found.get("table") else []
    parts += [f"items before {found['before']}"] if "before" in found else []
    parts += ["by timestamp alone, whenever they were written"] if found.get("by_event_time") else []
    return ", ".join(parts)


def _moved_lines(found: SinkResult) -> list[str]:
    """Say what a run moved, or why it moved nothing."""
    lines = [f"{formatting.count(found['rows'], 'row')} left the storage tier"]
    if found["blocks"]:
        lines.append(
            f"wrote {formatting.count(found['blocks'], 'block')} in {formatting.count(found['files'], 'cold file')}: "
            f"{formatting.size(found['raw_bytes'])} of data, {formatting.size(found['cold_bytes'])} encoded"
        )
    if not (
        found["rows"] or found.get("purged") or found.get("errors") or found.get("expired_before") or "before" in found
    ):
        lines.append(
            "an item sinks when its timestamp and its time of writing are both older than the table's cold_after: "
            "`timetier explain TABLE OWNER TIMESTAMP` shows when"
        )
    return lines


def _erasure_lines(found: SinkResult) -> list[str]:
    """Say up to when deleted values are erased, and what delays that."""
    from ...cluster.operations.admin.kept_files import describe_kept

    lines = [one_line(line) for line in describe_kept(found.get("kept_files", {}))]
    if found.get("purged"):
        files = "no other file" if lines else "no file"
        lines.append(f"{files} of the cluster has a value that was deleted, replaced or had expired before this run")
        if found.get("keep_changes"):
            lines.append("  except in changes that wait for consumer groups")
    elif found.get("erased_before"):
        lines.append(f"cold files are erased up to {formatting.instant(int(found['erased_before'] * 1e6))}")
    for group, owners in found.get("dropped_changes", {}).items():
        lines.append(f"consumer group {group} has lost changes of {formatting.count(owners, 'owner')}, and gets gaps")
    by_group = found.get("erased_by_cold_group", {})
    if found.get("erasure_overdue_s") or found.get("errors"):  # else they differ by little
        ahead = {group: time_s for group, time_s in by_group.items() if time_s > found.get("erased_before", 0.0)}
        lines += [
            f"cold group {group} is erased up to {formatting.instant(int(at * 1e6))}" for group, at in ahead.items()
        ]
    if found.get("erasure_overdue_s"):
        lines.append(f"erasure is overdue by {formatting.duration(found['erasure_overdue_s'])}")
    return lines + [f"erasure waits: {reason}" for reason in found.get("erasure_waits_for") or ()]
