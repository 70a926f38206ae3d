"""One run of the sink with a connected store: its tables and cut-offs, and its reports to the Router.

`cluster/operations/sink/` does the work. A Ray job (`jobs/sink.py`) and a local store both begin with `sink_once`.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from ...access.catalog.horizon_lowering import lower_horizons
from ...access.consumers.waiting import await_running_groups, lost_owners
from ...access.requests.table_unit import TableUnit, is_compact_date, other_unit
from ...api.client.store import AsyncStore
from ...api.connection.cluster_store import ClusterStore
from ...base.status.job_states import FAILED, RUNNING, SUCCEEDED
from ...base.status.sink_runs import SinkRun
from ...base.support import formatting
from ...errors import InvalidRequest, TimeTierError, Unavailable
from ...infra.scripting.clocks import cluster_time
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import side_by_side
from ...model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, is_parts_table, main_table
from ...model.messages import CLOCK_TOLERANCE_US, KEPT_CHANGES
from ...model.placement.topology import Topology
from ...model.timelines.times import timestamp_of
from ..admin.lasting_losses import lasting_loss
from ..admin.stored_files import check_stored_files, known_damage
from ..sink.cohorts import Cadence
from ..sink.in_subtasks import SinkWork, find_absent, sink_in_subtasks
from ..sink.plan import CutOffs, chosen_cut_offs, wait_limit_of
from ..sink.script import SinkProgress, SinkReport, TableSink
from ..sink.settings import SinkSettings, settings_of
from ..sink.storage_calls import strong_links, tables_in_use

_REPORT_PERIOD_S = 0.5
_HEARTBEAT_S = 5.0  # a run that sends no report for long is considered dead
_REPORTED_ERRORS = 10
_REPORTED_ERROR_CHARS = 500

logger = logging.getLogger("timetier.jobs.sink")


async def sink_once(
    store: ClusterStore,
    run: str,
    tables: tuple[str, ...],
    before: int | str | None,
    *,
    by_event_time: bool,
    check_files: bool,
    purge: bool,
    warn: Callable[[str], None],
    every_s: float | None = None,
    keep_changes: bool = False,
) -> SinkReport:
    """Make a run that the Router has admitted, and report its end.

    `tables`: () for all with data. `every_s`: the interval of a scheduler other than the Router.
    """
    if purge and (loss := await drive(lasting_loss(store.view.routing.topology), store.transport)):
        return await _end(store, run, SinkReport(name_for_files(run), errors=[f"not erased: {loss}"]))
    next_in_s = every_s or await _time_to_next_run(store, run)
    cadence = None if next_in_s is None else Cadence(next_in_s, store.config.sink.max_wait)
    absent = await drive(find_absent(store.view, SinkSettings()), store.transport)
    tables = tables or await _tables_with_data(store, warn, absent)
    now_us = await time_of_run(store, absent)
    topology = store.view.routing.topology
    _check_units(topology, tables, before)
    tasks = tables_to_sink(topology, tables, before, by_event_time, now_us, store.config.sink.max_wait)
    logger.info("run %s begins%s, for the tables %s", run, " a purge" * purge, ", ".join(tables) or "(none)")
    report = await run_sink(
        store,
        tasks,
        run,
        now_us,
        check_files=check_files,
        purge=purge,
        keep_changes=keep_changes,
        cadence=cadence,
        absent=absent,
        warn=warn,
    )
    if report.expiry_held_at and cadence is not None:  # nobody reads the report of a scheduled run
        warn("expiry waits after a long stop or a jump of the clock: if that is right, run `timetier clocks --confirm`")
    return await _end(store, run, report)


async def _end(store: ClusterStore, run: str, report: SinkReport) -> SinkReport:
    """Log the end of a run, and report it to the Router."""
    _log_end(run, report)
    errors = [error[:_REPORTED_ERROR_CHARS] for error in report.errors[:_REPORTED_ERRORS]]
    waits = [reason[:_REPORTED_ERROR_CHARS] for reason in report.erasure_waits_for[:_REPORTED_ERRORS]]
    fields: SinkRun = {
        "errors": errors,
        "erasure_waits_for": waits,
        "run": run,
        "state": FAILED if errors else SUCCEEDED,
    }
    await _report(store, {**report.to_dict(), **fields})
    return report


async def _time_to_next_run(store: ClusterStore, run: str) -> float | None:
    """Return the seconds from the start of a run to that of the next; None unless the Router has scheduled it."""
    if (schedule := store.config.sink.schedule()) is None:
        return None
    try:
        runs: list[SinkRun] = await store.router_call("runs")
    except Unavailable:  # then no next run can be counted on
        return None
    began = next((one["started_at"] for one in runs if one["run"] == run and one.get("by") == "schedule"), None)
    return None if began is None else schedule.next_after(began, began) - began


def name_for_files(run: str) -> str:
    """Convert the name of a run to one that is valid in file names."""
    return re.sub("[^a-z0-9-]", "-", run.lower())[-40:].lstrip("-") or "sink"


def tables_to_sink(
    topology: Topology,
    names: tuple[str, ...],
    before: int | str | None,
    by_event_time: bool,
    now_us: int,
    max_wait_s: float | None = None,
) -> list[TableSink]:
    """Return the named tables with their cut-offs. Raises InvalidRequest.

    `max_wait_s`: how long rows may wait for a window to fill, None for not at all. It is ignored with an explicit
    cut-off, which makes all older rows sink.
    """
    by_rule = before is None and not by_event_time
    tasks = []
    for name in names:
        policy = topology.policy(name)
        if policy is None or is_parts_table(name):
            raise InvalidRequest(f"table {name!r} is not configured; known: {', '.join(sorted(topology.tables))}")
        instant = None if before is None else _instant(before, policy.per_second)
        cut_offs: CutOffs = chosen_cut_offs(policy, now_us, before=instant, by_event_time=by_event_time)
        wait_limit = wait_limit_of(policy, now_us, max_wait_s) if by_rule and max_wait_s is not None else None
        tasks.append(TableSink(name.encode(), policy, cut_offs, wait_limit))
    return tasks


def _instant(before: int | str, per_second: int) -> int:
    """Return a cut-off in the unit of a table. Raises InvalidRequest."""
    timestamp = timestamp_of(before, per_second, "before", round_up=True)
    if timestamp is None:
        raise InvalidRequest(f"before={before!r}: pass a timestamp or an ISO date")
    return min(max(timestamp, MIN_TIMESTAMP), MAX_TIMESTAMP)


async def check_cut_off(store: AsyncStore, table: str | None, before: int) -> None:
    """Raise InvalidRequest if the cut-off of a run is in another unit than one of its tables, or reads as a date.

    `table`: None for all tables with data. Raises Unavailable.
    """
    topology = store.view.routing.topology
    names: tuple[str, ...] = () if table is None else (table,)
    policies = [policy for policy in (*topology.tables.values(), topology.default_table) if policy is not None]
    is_suspect = any(other_unit(before, one.per_second) or is_compact_date(before, one.per_second) for one in policies)
    if table is None and is_suspect:  # else spare the search
        absent = await drive(find_absent(store.view, SinkSettings()), store.transport)
        names = await _tables_with_data(store, logger.warning, absent)
    _check_units(topology, names, before)
    for name in names:
        if (policy := topology.policy(name)) is not None:
            TableUnit.of(name, policy).check_no_dates("", before=before)


def _check_units(topology: Topology, names: tuple[str, ...], before: int | str | None) -> None:
    for name in names:
        if (policy := topology.policy(name)) is not None:
            TableUnit.of(name, policy).check("before", before, "")


async def _let_groups_catch_up(store: ClusterStore, now_us: int) -> int:
    """Wait for the groups that have workers. Return `purges_changes_us` for a run that then begins at `now_us`."""
    began_s = store.view.now()
    with suppress(TimeTierError):  # no group can work then, and erasure comes first
        await drive(await_running_groups(store.view), store.transport)
    return now_us + CLOCK_TOLERANCE_US - int((store.view.now() - began_s) * 1e6)


async def run_sink(
    store: ClusterStore,
    tasks: list[TableSink],
    run: str,
    now_us: int,
    *,
    check_files: bool = False,
    purge: bool = False,
    keep_changes: bool = False,
    cadence: Cadence | None = None,
    absent: Mapping[int, str] | None = None,
    warn: Callable[[str], None] = logger.warning,
) -> SinkReport:
    """Run the sink with a connected store, and report its progress to the Router if that responds.

    `absent`: the storage groups to leave out; by default those that are down.
    """
    config = store.config
    settings = replace(
        settings_of(config.sink),
        keys_for_s=config.storage.keys_for,
        has_disk_caches=bool(config.cache.disk_mb),
        expects_long_stops=not store.is_in_ray,
    )
    last: list[SinkProgress] = []
    notes: list[str] = []

    def note(text: str) -> None:
        warn(text)
        notes.append(text)  # whoever has started the run sees its report, and not its log

    if absent is None:
        absent = await drive(find_absent(store.view, settings), store.transport)
    reporter = asyncio.create_task(_report_periodically(store, run, last))
    try:
        drops_changes = purge and not keep_changes and KEPT_CHANGES.is_open(store.view.routing.topology.cluster_version)
        purges_us = await _let_groups_catch_up(store, now_us) if drops_changes and not absent else 0
        settings = replace(settings, purges_changes_us=purges_us)
        present = [group for group in range(store.view.routing.topology.storage_groups) if group not in absent]
        failures = await drive(lower_horizons(store.view, present), store.transport)
        report = await sink_in_subtasks(
            await store.runner(note),
            tasks,
            run=name_for_files(run),
            now_us=now_us,
            settings=settings,
            work=SinkWork(check_files, config.erase_within, purge, cadence),
            absent=absent,
            progress=last.append,
        )
        report.warnings = [text[:_REPORTED_ERROR_CHARS] for text in notes[:_REPORTED_ERRORS]]
        if drops_changes and not absent:
            with suppress(TimeTierError):  # `timetier consumers` has the same figures
                report.dropped_changes = await drive(lost_owners(store.view), store.transport)
        for failure in failures:
            report.add_error(failure)
        if not absent:  # it needs all links
            await review_damage(store, report)
    finally:
        reporter.cancel()
        await asyncio.gather(reporter, return_exceptions=True)
    if last:  # without this the last reported progress would be incomplete
        await _report(store, _progress(run, last))
    return report


async def review_damage(store: AsyncStore, report: SinkReport) -> None:
    """Update the known damage in object stores: add files that the run found missing, drop files that it unlinked."""
    if not any(placement.prefix for placement in store.view.routing.topology.placements):
        return
    known = await drive(known_damage(store.view), store.transport)
    if known or report.missing_copies:
        read_links = partial(strong_links, store.view, settings=SinkSettings(), owners=False)
        await drive(check_stored_files(store.view, read_links), store.transport)


async def _report_periodically(store: ClusterStore, run: str, last: list[SinkProgress]) -> None:
    reported_at = time.monotonic()
    while True:
        if last or time.monotonic() - reported_at >= _HEARTBEAT_S:
            await _report(store, _progress(run, last))
            reported_at = time.monotonic()
        await asyncio.sleep(_REPORT_PERIOD_S)


def _progress(run: str, last: list[SinkProgress]) -> SinkRun:
    """Make the progress report of an active run, and clear `last`."""
    fields: SinkRun = {"run": run, "state": RUNNING}
    if last:
        progress = last[-1]
        last.clear()
        fields |= {"done": progress.buckets_done, "total": progress.buckets_total}
        fields |= {"rows": progress.rows, "raw_bytes": progress.raw_bytes}
    return fields


async def _report(store: ClusterStore, report: SinkRun) -> None:
    try:
        await store.router_report(report)
    except Unavailable as error:  # a run works without the Router
        logger.warning("can't report to the Router: %s", error)


async def time_of_run(store: AsyncStore, absent: Collection[int] = ()) -> int:
    """Return the storage nodes' time in microseconds. A slow local clock would delay sinking and expiry."""
    group = next((one for one in range(store.view.routing.topology.storage_groups) if one not in absent), 0)
    try:
        now_us = (await drive(cluster_time(store.view, group), store.transport)).now_us
    except Unavailable:  # safe, because the run itself never deletes by a time later than the nodes' time
        return time.time_ns() // 1_000
    if (error_us := abs(store.view.wall_s() * 1e6 - now_us)) > CLOCK_TOLERANCE_US:
        logger.warning("this machine's clock is off by %s: synchronize it", formatting.duration(error_us / 1e6))
    return now_us


def _log_end(run: str, report: SinkReport) -> None:
    for error in report.errors[:_REPORTED_ERRORS]:
        logger.error("run %s: %s", run, error)
    logger.info(
        "run %s has ended after %s: sank %s into %s (%s), removed %s; %s",
        run,
        formatting.seconds(report.seconds),
        formatting.count(report.rows, "row"),
        formatting.count(report.files, "file"),
        formatting.size(report.cold_bytes),
        formatting.count(report.removed_files, "file"),
        formatting.count(len(report.errors), "error"),
    )


async def _tables_with_data(
    store: AsyncStore, warn: Callable[[str], None], absent: Collection[int] = ()
) -> tuple[str, ...]:
    """Return the tables that have rows and a policy; tables without a policy do not sink."""
    topology = store.view.routing.topology
    present = [group for group in range(topology.storage_groups) if group not in absent]
    is_moving = topology.rebalancing is not None and not topology.rebalancing.done  # then their order matters
    searches = [
        tables_in_use(store.view, SinkSettings(), groups=its) for its in ([present] if is_moving else zip(present))
    ]
    in_use = await drive(side_by_side(searches), store.transport)
    names = sorted({main_table(name).decode() for its in in_use for name in its})
    known = tuple(name for name in names if store.view.routing.topology.policy(name) is not None)
    for name in sorted(set(names) - set(known)):
        warn(f"table {name!r} has data but no policy in the configuration: it does not sink")
    return known
