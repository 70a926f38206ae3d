"""Run the sink once: the program of a Ray job (or of a task, where Ray has no job server).

The run itself is in `cluster/operations/sink_job/sink_run.py`; this connects, and prints. The exit status is 0 only if
there were no errors. Errors are in the report's `errors`; the next run does the remaining work.
"""

from __future__ import annotations

import asyncio
import os
import sys
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import click

from ..actors.client.connection import connect_async
from ..actors.runtime.ray_internals import own_submission_id
from ..cluster.api.connection.cluster_store import ClusterStore
from ..cluster.base.support.durations import parse_duration
from ..cluster.errors import ConfigError, TimeTierError, Unavailable
from ..cluster.infra.transports.reserved_places import use_reserved_places
from ..cluster.operations.logs.writer import start_log, stop_log
from ..cluster.operations.sink.script import SinkReport
from ..cluster.operations.sink_job.sink_run import sink_once
from ..cluster.version import why_too_old
from .time_argument import TIME

_NICENESS = 10  # the sink is not urgent, and must not take processor time from readers


def run_name() -> str:
    """Return the name of this run: the id of its Ray job, or a random one."""
    return own_submission_id() or f"sink-{uuid.uuid4().hex[:12]}"


async def _other_run(store: ClusterStore, run: str, take_over: bool) -> str:
    """Return the active run that blocks this one, or ""; also "" if the Router does not respond.

    That is safe, since runs fence each other.
    """
    try:
        return str(await store.router_call("admit_sink", run, take_over))
    except Unavailable as error:
        print(f"can't ask the Router whether another run is active: {error}", file=sys.stderr)
        return ""


def _give_way(run: str, other: str, purge: bool) -> bool:
    """Report that another run is active, and return whether that counts as success: for a purge it does not."""
    if not purge:
        print(f"the sink run {other} is active, so this one is not needed; --take-over would replace it")
        return True
    report = SinkReport(run)
    report.add_error(f"not erased: the sink run {other} is active: purge again when it has ended, or pass --take-over")
    print(report.to_json(), flush=True)
    print(report.errors[0], file=sys.stderr)
    return False


async def _run(
    namespace: str, run: str, take_over: bool, purge: bool, sink: Callable[[ClusterStore], Awaitable[SinkReport]]
) -> bool:
    async with await connect_async(namespace=namespace) as store:
        if reason := why_too_old(store.view.routing.topology.cluster_version):  # a user may submit an old release
            raise ConfigError(reason)
        if other := await _other_run(store, run, take_over):
            return _give_way(run, other, purge)
        start_log(Path(store.config.data_dir), "sink")
        report = await sink(store)
        print(report.to_json(), flush=True)
        for error in report.errors:
            _warn(error)
        return not report.errors


def _warn(text: str) -> None:
    print(text, file=sys.stderr)


@click.command()
@click.option("--namespace", default="timetier", help="Ray namespace of the cluster.")
@click.option("--table", "tables", multiple=True, help="Only this table; may be repeated.")
@click.option("--before", type=TIME, help="Cut-off that replaces cold_after: an ISO date, or in the table's unit.")
@click.option("--by-event-time", is_flag=True, help="Select items by timestamp alone, ignoring when they were written.")
@click.option("--run", default=None, help="Name of the run in reports, files and links.")
@click.option("--take-over", is_flag=True, help="Start even if another run is active, which then stops.")
@click.option("--check-files", is_flag=True, help="Check that all cold files in use exist, and remove the others.")
@click.option("--purge", is_flag=True, help="Erase deleted, replaced and expired values from all files now.")
@click.option("--keep-changes", is_flag=True, help="With --purge: but not those that wait for consumer groups.")
@click.option(
    "--every",
    "every_s",
    type=parse_duration,
    metavar="DURATION",
    help="Longest time between the runs of your own scheduler, such as 24h. They then take the buckets in turns.",
)
def main(
    namespace: str,
    tables: tuple[str, ...],
    before: int | str | None,
    by_event_time: bool,
    run: str | None,
    take_over: bool,
    check_files: bool,
    purge: bool,
    keep_changes: bool,
    every_s: float | None,
) -> None:
    """Move old items to the cold tier."""
    if every_s and (tables or before is not None or by_event_time or purge):
        raise click.UsageError("--every can't be combined with --table, --before, --by-event-time or --purge")
    run = run or run_name()
    sink = partial(
        sink_once,
        run=run,
        tables=tables,
        before=before,
        by_event_time=by_event_time,
        check_files=check_files,
        purge=purge,
        keep_changes=keep_changes,
        warn=_warn,
        every_s=every_s,
    )
    try:
        ok = asyncio.run(_run(namespace, run, take_over, purge, sink))
    except TimeTierError as error:
        print(f"timetier sink: {error}", file=sys.stderr)
        ok = False
    finally:
        stop_log()
    sys.exit(0 if ok else 1)


if __name__ == "__main__":
    os.nice(_NICENESS)
    use_reserved_places()
    main()
