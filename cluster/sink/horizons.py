"""Writes a table's retention horizon to all buckets. *Pure* (scripts, see `effects.py`).

A scan only stops at buckets with old rows or links. But all owners of a table are to take the same items, also when
its retention has ended. So each step of the horizon is written to all the other buckets, too, in batches. The record of
the runs notes when that is complete: until the next step a run has nothing to do for it.
"""

from __future__ import annotations

from ..blocks.link import horizon_key
from ..client.transport.reads_and_writes import WriteRequest, write
from ..errors import TimeTierError, Unavailable, VersionConflict
from ..keys import MIN_TIMESTAMP, system_timeline
from ..messages import PUT, AskVersions, Versions, unpack_i64
from ..scripting.bucket_ownership import MOVE_ATTEMPTS, await_move
from ..scripting.effects import Call, CallFailed, Script, reason_of
from .plan import next_horizon, wanted_horizon
from .run import SinkRun, TableSink
from .storage_calls import tables_in_use

BUCKETS_AT_ONCE = 500
MAX_TABLES = 4_096  # in the record; for further tables, every run checks all buckets


def spread_horizon(run: SinkRun, task: TableSink, now_us: int) -> Script[None]:
    """Raise the horizon of a table in all buckets, if a step is due. Failures go to the report. Raises Fenced."""
    name = task.table.decode()
    reached = run.epoch.record.horizons.get(name, MIN_TIMESTAMP)
    if reached > wanted_horizon(task.policy, now_us):  # it may have been lowered since, or the retention was raised
        reached = MIN_TIMESTAMP
    horizon = next_horizon(reached, task.policy, now_us)
    if horizon == reached:
        return
    try:
        if not (run.epoch.record.horizons or (yield from _has_data(run))):
            return  # a backup can only be restored to a cluster in which no bucket has anything
        if (yield from _raise_all(run, task.table, horizon)):
            others = [(table, at) for table, at in run.epoch.record.horizons.items() if table != name]
            yield from run.epoch.write(horizons=dict([*others, (name, horizon)][-MAX_TABLES:]))
            run.report.expired_before[name] = horizon / task.policy.per_second
    except TimeTierError as error:
        run.report.add_error(f"items of table {name} may not have expired: {error.message}")


def _has_data(run: SinkRun) -> Script[bool]:
    present = set(range(run.view.routing.topology.storage_groups)) - run.absent.keys()
    return bool((yield from tables_in_use(run.view, run.settings, any_will_do=True, groups=present)))


def _raise_all(run: SinkRun, table: bytes, horizon: int) -> Script[bool]:
    """Return whether all buckets have the horizon by now. A storage group that fails does not stop the others."""
    routing = run.view.routing
    is_complete = not run.lacking
    for group in run.storage_groups:
        buckets = run.reachable_of(routing.buckets_of_storage_group(group).tolist())
        if run.settings.used_buckets is not None:
            buckets = sorted(run.settings.used_buckets.intersection(buckets))
        try:
            for start in range(0, len(buckets), BUCKETS_AT_ONCE):
                yield from _raise(run, table, horizon, buckets[start : start + BUCKETS_AT_ONCE])
        except TimeTierError as error:
            is_complete = False
            run.report.add_error(
                f"items of table {table.decode()} may not have expired in storage group {group}: {error.message}"
            )
    return is_complete


def _raise(run: SinkRun, table: bytes, horizon: int, buckets: list[int]) -> Script[None]:
    """Raise the horizon in some buckets. Raises Unavailable.

    It never decreases: each write is conditional on the version at which the bucket's horizon was read.
    """
    key, value = horizon_key(table), horizon.to_bytes(8, "little", signed=True)
    reason = ""
    for attempt in range(MOVE_ATTEMPTS):
        if attempt:
            yield from await_move(run.view, attempt)
        found, reason = yield from _read_horizons(run, table, buckets, attempt)
        lagging = {bucket: version for bucket, (version, present) in found.items() if present < horizon}
        requests = [
            WriteRequest(system_timeline(bucket), bytes((PUT,)), [key], [value], if_version=version)
            for bucket, version in lagging.items()
        ]
        outcomes = (yield from write(run.view, requests, run.settings.write_timeout_s)) if requests else []
        buckets = [bucket for bucket in buckets if bucket not in found]
        for bucket, outcome in zip(lagging, outcomes, strict=True):
            if isinstance(outcome, VersionConflict):  # the replica was behind
                buckets.append(bucket)
                reason = outcome.message
            elif isinstance(outcome, TimeTierError):
                raise Unavailable(outcome.message)
        if not buckets:
            return
    raise Unavailable(reason)


def _read_horizons(
    run: SinkRun, table: bytes, buckets: list[int], attempt: int
) -> Script[tuple[dict[int, tuple[int, int]], str]]:
    """Return by bucket the version of its system timeline and the table's horizon then, and why some are missing.

    One replica is asked, another one in each attempt.
    """
    view = run.view
    by_group: dict[int, list[int]] = {}
    for bucket in buckets:
        by_group.setdefault(view.routing.storage_group_of(bucket), []).append(bucket)
    calls = []
    for group, its in by_group.items():
        nodes = view.routing.storage_nodes(group)
        trusted = [node for node in nodes if not view.is_suspect(node)] or nodes
        query = AskVersions([system_timeline(bucket) for bucket in its], table)
        calls.append(Call(trusted[attempt % len(trusted)], query, run.settings.call_timeout_s))
    answers = yield calls
    found: dict[int, tuple[int, int]] = {}
    reason = "buckets are moving to another storage group, and none serves them"
    for its, call, answer in zip(by_group.values(), calls, answers, strict=True):
        size = 8 * len(its)
        if isinstance(answer, Versions) and len(answer.chosen) == size and len(answer.horizons) in (0, size):
            versions, horizons = unpack_i64(answer.chosen), unpack_i64(answer.horizons)
            reported = zip(its, versions, horizons or [MIN_TIMESTAMP] * len(its), strict=True)
            found.update((bucket, (version, present)) for bucket, version, present in reported if version >= 0)
        else:
            reason = f"{call.node}: {reason_of(answer)}"
            if isinstance(answer, CallFailed):
                view.suspect(call.node)
    return found, reason
