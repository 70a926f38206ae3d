"""Writes a table's retention horizon to all buckets. *Pure* (scripts, see `effects.py`).

A scan only stops at buckets with old rows or links. But all owners of a table are to take the same items, also when
its retention has ended. So each step of the horizon is written to all the other buckets, too, in batches. The record of
the runs notes when that is complete: until the next step a run has nothing to do for it.
"""

from __future__ import annotations

from collections import Counter

from ...access.catalog.erasure_records import folders_timeline
from ...access.catalog.horizon_lowering import renew_versions
from ...access.requests.reads_and_writes import WriteRequest, write
from ...access.requests.single_calls import read_stored, read_version
from ...errors import TimeTierError, Unavailable, VersionConflict
from ...infra.scripting.bucket_ownership import by_group
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, ask_any, outcome_of, replicas_of
from ...model.blocks.link import decode_horizon, horizon_key
from ...model.keys import MIN_TIMESTAMP, bucket_of, system_timeline
from ...model.messages import PUT, AskVersions, Versions, unpack_i64
from ...model.timelines.version_bases import has_public_versions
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


def before_first_horizon(run: SinkRun, table: bytes, buckets: list[int]) -> Script[None]:
    """Give the timelines of some buckets new versions, if the cluster has backups. Raises the errors of writes.

    Items expire without a new version, and the restore of a backup from before the retention keeps the old one.
    """
    if buckets and has_public_versions(table):
        if run.has_backups is None:
            asking = read_version(run.view, folders_timeline(run.view), run.settings.call_timeout_s)
            run.has_backups = (yield from outcome_of(asking)) != 0
        if run.has_backups:
            yield from renew_versions(run.view, table, (yield from _still_without_horizon(run, table, buckets)))


def _still_without_horizon(run: SinkRun, table: bytes, buckets: list[int]) -> Script[list[int]]:
    """Leave out buckets whose horizon only the replica that was asked has not learned yet, as just after its write."""
    systems, keys = list(map(system_timeline, buckets)), [horizon_key(table)] * len(buckets)
    found = yield from outcome_of(read_stored(run.view, systems, keys, run.settings.call_timeout_s))
    if isinstance(found, TimeTierError):
        return buckets  # one version too many harms nothing
    items = zip(buckets, found.items, strict=True)
    return [bucket for bucket, item in items if item is None or decode_horizon(item.value) == MIN_TIMESTAMP]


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
    view, key, value = run.view, horizon_key(table), horizon.to_bytes(8, "little", signed=True)
    turns = Counter[int]()

    def raise_in(group: int, systems: list[bytes]) -> Script[dict[bytes, None]]:
        nodes = replicas_of(view, group, turns[group])
        turns[group] += 1  # after a conflict: that replica was behind
        found = yield from _read_horizons(run, nodes, table, systems)
        without = [bucket_of(system) for system, (_, present) in found.items() if present == MIN_TIMESTAMP]
        yield from before_first_horizon(run, table, without)
        requests = [
            WriteRequest(system, bytes((PUT,)), [key], [value], if_version=version)
            for system, (version, present) in found.items()
            if present < horizon
        ]
        outcomes = (yield from write(view, requests, run.settings.write_timeout_s)) if requests else []
        for request, outcome in zip(requests, outcomes, strict=True):
            if isinstance(outcome, VersionConflict):
                del found[request.timeline]
            elif isinstance(outcome, TimeTierError):
                raise Unavailable(outcome.message)
        return dict.fromkeys(found)

    yield from by_group(view, list(map(system_timeline, buckets)), raise_in)


def _read_horizons(
    run: SinkRun, nodes: list[str], table: bytes, systems: list[bytes]
) -> Script[dict[bytes, tuple[int, int]]]:
    """Return the version of each system timeline that a replica serves, and the table's horizon then."""

    def is_whole(answer: Versions) -> bool:
        return len(answer.chosen) == 8 * len(systems) and len(answer.horizons) in (0, len(answer.chosen))

    query = Query(AskVersions(systems, table), Versions, run.settings.timeouts, is_whole)
    answer = yield from ask_any(run.view, nodes, query)
    horizons = unpack_i64(answer.horizons) or [MIN_TIMESTAMP] * len(systems)
    reported = zip(systems, unpack_i64(answer.chosen), horizons, strict=True)
    return {system: (version, present) for system, version, present in reported if version >= 0}
