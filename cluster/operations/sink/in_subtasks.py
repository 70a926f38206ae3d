"""A run of the sink with a subtask for each cold group, side by side (`scripting/subtasks.py`).

Files, fences and garbage belong to one cold group, and so do the blocks of each bucket. So a subtask is a run of its
own (`script.py`) for the buckets of its cold group, with its own epoch and section of the record (`run_record.py`). One
that is repeated is like a run after a crash. The run itself does what concerns all: it takes the record, claims the
prefix of an object store, migrates chunks, and purges storage and cache nodes.

While blocks move between cold groups, the links of a bucket name several. Then the run is not divided.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import msgspec

from ...errors import Unavailable
from ...infra.scripting.absent_groups import absent_storage_groups
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script
from ...infra.scripting.rate_limits import NO_LIMITS
from ...infra.scripting.replicas import Query
from ...infra.scripting.subtasks import ProgressSum, Runner, Subtask, TaskContext
from ...infra.scripting.view import View
from ...model.messages import Ping, Pong
from ...model.placement.bucket_set import BucketSet
from ...model.placement.topology import Topology
from .chunks.migration import find_chunks, migrate_chunks
from .cohorts import Cadence
from .erasure import purge_nodes
from .object_calls import tokens_for
from .report import MAX_ERRORS, SinkProgress, SinkReport
from .run import ObjectStores, SinkRun, TableSink
from .run_record import RunRecord, SubtaskEpoch
from .script import Sinker, close_run, new_run, take_epoch
from .settings import SinkSettings


class SinkWork(NamedTuple):
    """What a run is to do, beside its tables; see `sink`."""

    check_files: bool = False
    erase_within_s: float = 0.0
    purge: bool = False
    cadence: Cadence | None = None


@dataclass(frozen=True, slots=True)
class _Order:
    """What each subtask is told; see `SinkRun`. `head`: the record. `elapsed_s`: since the run began."""

    head: RunRecord
    tables: Sequence[TableSink]
    settings: SinkSettings
    work: SinkWork
    elapsed_s: float
    stores: ObjectStores
    absent: Mapping[int, str]
    awaited: set[int]
    unconfirmed_us: int | None
    collected_us: int | None
    uncollected: str


def find_absent(view: View, settings: SinkSettings) -> Script[dict[int, str]]:
    """Return the storage groups that a run leaves out. With only one there is nothing to gain."""
    groups = range(view.routing.topology.storage_groups if view.has_several_groups else 0)
    return absent_storage_groups(view, groups, settings.call_timeout_s, settings.attempts * settings.back_off_s)


async def sink_in_subtasks(
    runner: Runner,
    tables: Sequence[TableSink],
    *,
    run: str,
    now_us: int,
    settings: SinkSettings,
    work: SinkWork,
    absent: Mapping[int, str],
    progress: Callable[[SinkProgress], None] = lambda _: None,
) -> SinkReport:
    """Run the sink once, as `sink` does. `absent`: the result of `find_absent`."""
    assert runner.connection is not None, "the sink needs a cluster"
    view, transport = runner.connection
    whole = new_run(view, tables, run, now_us, settings, work.erase_within_s, work.purge, absent)
    routing, limits = view.routing, whole.settings.limits
    groups = _groups_with_subtasks(routing.topology)
    with whole.until_fenced():
        if not await drive(whole.limited(take_epoch(whole, groups), limits), transport):
            return whole.report
        if not whole.epoch.record.sections:
            await drive(whole.limited(Sinker(whole, progress).work(*work), limits), transport)
            return whole.report
        order = await drive(whole.limited(_prepare(whole, groups, work), limits), transport)
        total = routing.topology.buckets * len(tables)
        progress_sum = ProgressSum(
            lambda done, rows, raw_bytes: progress(SinkProgress("", done, total, rows, raw_bytes))
        )
        subtasks = [
            Subtask(
                f"sink of cold group {group}",
                partial(_sink_subtask, order, group, routing.buckets_of_cold_group(group).tolist()),
                routing.topology.cold_nodes(group),
                on_progress=progress_sum.of_subtask(),
            )
            for group in groups
        ]
        outcomes = dict(zip(groups, await runner.outcomes(subtasks), strict=True))
        await drive(whole.limited(_conclude(whole, outcomes, work), limits), transport)
    whole.report.seconds = view.now() - whole.began_s
    return whole.report


def _groups_with_subtasks(topology: Topology) -> list[int]:
    """Return the cold groups, or none if a run is not divided."""
    is_moving = topology.cold_rebalancing is not None and topology.cold_rebalancing.is_under_way
    groups = topology.used_cold_groups
    return groups if len(groups) > 1 and not is_moving else []


def _prepare(run: SinkRun, groups: Sequence[int], work: SinkWork) -> Script[_Order]:
    """Do what comes before the subtasks. Raises Fenced."""
    if run.url_of(groups[0]):  # all are under one prefix, and claims that overlap would fail
        nodes = {node: group for group in groups for node in run.cold_nodes(group)}
        answering, _ = yield from Query(Ping(), Pong, run.settings.timeouts).ask_all(nodes)
        yield from tokens_for(run, next((nodes[node] for node in answering), groups[0]))
    yield from run.timed("chunks", find_chunks(run, purge=work.purge, has_no_blocks=False))
    yield from run.timed("chunks", migrate_chunks(run, purge=work.purge))
    return _Order(
        run.epoch.record,
        run.tables,
        run.settings,
        work,
        run.view.now() - run.began_s,
        run.stores,
        run.absent,
        run.awaited,
        run.unconfirmed_us,
        run.collected_us,
        run.uncollected,
    )


async def _sink_subtask(order: _Order, group: int, buckets: Sequence[int], context: TaskContext) -> SinkReport:
    view, head, settings = context.view, order.head, order.settings
    run = SinkRun(
        view,
        settings,
        head.run,
        order.tables,
        head.started_us,
        view.now() - order.elapsed_s - context.delay_s,
        SubtaskEpoch(view, settings, head, group, context.attempt),
        SinkReport(head.run),
        deepcopy(order.stores),
        collected_us=order.collected_us,
        uncollected=order.uncollected,
        unconfirmed_us=order.unconfirmed_us,
        cold_group=group,
        own=BucketSet.of(buckets, view.routing.topology.buckets),
        absent=order.absent,
        awaited=order.awaited,
    )
    sinker = Sinker(run, lambda now: context.progress((now.buckets_done, now.rows, now.raw_bytes)))
    limits = NO_LIMITS if settings.limits == NO_LIMITS else lambda: settings.limits.times(context.rate_fraction())
    await drive(run.limited(sinker.execute(*order.work), limits), context.transport)
    return run.report


def _conclude(run: SinkRun, outcomes: Mapping[int, SinkReport | Unavailable], work: SinkWork) -> Script[None]:
    """Merge the reports of the subtasks, and do what comes after them. Raises Fenced."""
    reports = {}
    for group, outcome in outcomes.items():
        if isinstance(outcome, Unavailable):
            outcome = SinkReport(run.run, errors=[f"the share of cold group {group} has not ended: {outcome.message}"])
        run.report.add_subtask(outcome)
        reports[group] = outcome
    erasure = run.epoch.record.erasure
    if work.erase_within_s:
        _merge_erasure(run.report, reports, erasure.erased_us / 1e6)
        erased_us = round(run.report.erased_before * 1e6)
        erasure = msgspec.structs.replace(erasure, erased_us=erased_us, within_s=work.erase_within_s)
    if work.purge and not run.report.fenced:
        yield from run.timed("erase", purge_nodes(run))
    # The run writes no files itself, so it leaves nothing to be checked.
    yield from run.timed(
        "epoch", close_run(run, {"erasure": erasure, "unclean": [], "full": False, "overflowed": False})
    )


def _merge_erasure(report: SinkReport, subtasks: Mapping[int, SinkReport], before: float) -> None:
    """`before`: the time up to which all groups were erased earlier; a subtask that has stopped early reports none."""
    erased = {group: subtask.erased_before or before for group, subtask in subtasks.items()}
    report.erased_by_cold_group = {str(group): time_s for group, time_s in erased.items()}
    report.erased_before = min(erased.values())
    report.erasure_overdue_s = max(subtask.erasure_overdue_s for subtask in subtasks.values())
    report.erasure_waits_for = [
        reason if reason.startswith(f"cold group {group} ") else f"cold group {group}: {reason}"
        for group in sorted(subtasks, key=erased.__getitem__)
        for reason in subtasks[group].erasure_waits_for
    ][:MAX_ERRORS]
