"""Script that takes back a retention horizon which lies in the future (see `effects.py`). *Pure*.

Such a horizon hides every new item. It can't simply be lowered: each replica has removed a different part of the
expired rows, and one that lags would go on removing rows by the old horizon, new ones too. So, for some buckets at a
time:

1. Write a *hold* beside the horizon. A replica that has it removes no more rows by that horizon (`state/expiry.py`).
   Wait until every replica has it.
2. Delete all items below the horizon from each timeline, as `delete_range` does. What had expired stays gone.
3. Lower the horizon, on condition that no run of the sink has changed the bucket since step 1. Wait until every
   replica has applied it, since readers go by the greatest horizon that they hear of.
4. Remove the hold.

It may be interrupted anywhere, and run again, also twice at once.

An item that is written between steps 2 and 3 is hidden at first, and appears later. Whoever acts on the absence of
items for good, as the collector of large values does, calls `fence_reset` before reading them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ...blocks.link import FENCE_KEY, hold_key, horizon_key
from ...errors import InvalidRequest, TimeTierError, Unavailable, VersionConflict
from ...keys import bucket_of, bucket_prefix, is_parts_table, split_timeline, system_timeline, timestamp_floor
from ...messages import DELETE, PUT, AskVersions, ClockReading, Versions, unpack_i64
from ...scripting.clocks import cluster_time
from ...scripting.effects import Script, Sleep, reason_of
from ...scripting.view import View
from ..arguments import erase_request
from ..transport.read_requests import ReadQueries
from ..transport.reads_and_writes import WriteRequest, read_items, write
from ..transport.single_calls import read_stored, write_one
from .timeline_listing import list_timelines, patient_call

_BUCKETS_AT_ONCE = 256
_TIMELINES_A_PAGE = 500
_ATTEMPTS = 20  # at buckets and timelines that change meanwhile; then the reset fails
_CATCH_UP_S = 60.0  # for a replica that responds, but lacks a write


class HorizonReset(NamedTuple):
    """`buckets`: how many had a horizon in the future. `horizon`: the one that these have now, in the table's unit."""

    buckets: int
    horizon: int


class _Record(NamedTuple):
    """A horizon or a hold, and the version of the system timeline at which it was read."""

    horizon: int
    version: int


def latest_present(reading: ClockReading, per_second: int) -> int:
    """Return the timestamp beyond which a horizon lies in the future.

    Horizons follow the group's time for deletions. A replica whose own clock is a little slow has not reached that yet.
    """
    return max(reading.now_us, reading.deletion_time_us) * per_second // 1_000_000


def reset_horizon(view: View, name: str) -> Script[HorizonReset]:
    """Give a table the horizon of its retention, or 1970 if it has none, wherever its horizon lies in the future.

    Raises InvalidRequest, and Unavailable unless all replicas of the buckets concerned respond.
    """
    topology = view.routing.topology
    policy = topology.policy(name)
    if policy is None or is_parts_table(name):
        raise InvalidRequest(f"table {name!r} is not configured; known: {', '.join(sorted(topology.tables))}")
    reading = yield from cluster_time(view)
    now, passed = latest_present(reading, policy.per_second), reading.deletion_time_us * policy.per_second // 1_000_000
    reset = _Reset(view, name.encode(), now, passed - policy.retention if policy.retention else 0)
    for first in range(0, topology.buckets, _BUCKETS_AT_ONCE):
        yield from reset.run(range(first, min(first + _BUCKETS_AT_ONCE, topology.buckets)))
    return HorizonReset(reset.lowered, reset.horizon)


def fence_reset(view: View, timeline: bytes, timeout_s: float) -> Script[None]:
    """Make sure that an item which was written before this call, and is found expired after it, never appears.

    Without a hold, all replicas have the result of earlier resets, and a later one deletes the item in step 2. With a
    hold, any write to the system timeline sends a reset that is before step 3 back to its start; and once all replicas
    have that write, no reader goes by a horizon that is lowered already. Raises Unavailable, OutcomeUnknown.
    """
    bucket, table, _ = split_timeline(timeline)
    system = system_timeline(bucket)
    if (yield from read_stored(view, [system], [hold_key(table)], timeout_s)).items[0] is None:
        return
    version = yield from write_one(view, WriteRequest(system, bytes((PUT,)), [FENCE_KEY], [b""]), timeout_s)
    try:
        yield from _await_versions(view, table, {system: version})
    except Unavailable as error:
        command = f"timetier clocks --reset-horizon {table.decode()}"
        raise Unavailable(f"`{command}` has not ended: {error.message}") from None


class _Reset:
    """One reset. `now`, `horizon`: in the table's unit. `lowered`: number of buckets so far."""

    def __init__(self, view: View, table: bytes, now: int, horizon: int) -> None:
        self.lowered = 0
        self.horizon = horizon
        self._view = view
        self._table = table
        self._now = now

    def run(self, buckets: range) -> Script[None]:
        systems = list(map(system_timeline, buckets))
        for attempt in range(_ATTEMPTS):
            if attempt:
                yield Sleep(self._view.back_off_s(attempt))
            holds = yield from self._read(systems, hold_key(self._table))
            horizons = yield from self._read(systems, horizon_key(self._table))
            wrong = {system: found for system, found in horizons.items() if found.horizon > self._now}
            if wrong:
                yield from self._lower(buckets, wrong)
            elif holds:
                current = {system: horizons[system] for system in holds}
                yield from self._await_all_replicas(current)
                yield from self._write(DELETE, hold_key(self._table), current)
            else:
                return
        raise Unavailable(f"the links of buckets {buckets.start} to {buckets[-1]} keep changing: wait for the sink")

    def _lower(self, buckets: range, wrong: Mapping[bytes, _Record]) -> Script[None]:
        held = yield from self._write(PUT, hold_key(self._table), wrong)
        yield from self._await_all_replicas(held)
        cursor = bucket_prefix(buckets.start)
        while cursor:
            found, cursor = yield from list_timelines(
                self._view, self._table, b"", cursor, _TIMELINES_A_PAGE, brief=True, end_bucket=buckets.stop
            )
            yield from self._delete_expired({one.timeline: one.version for one in found}, held)
        lower = {system: _Record(self.horizon, version) for system, (_, version) in held.items()}
        self.lowered += len((yield from self._write(PUT, horizon_key(self._table), lower)))

    def _delete_expired(self, versions: dict[bytes, int], held: Mapping[bytes, _Record]) -> Script[None]:
        """Delete what timelines have below the held horizons.

        Each deletion is conditional on a version that was read while the horizon still stood. So it can't hit an item
        that was written after another reset has lowered the horizon, however late it arrives.
        """
        for _ in range(_ATTEMPTS):
            systems = {timeline: system_timeline(bucket_of(timeline)) for timeline in versions}
            current = yield from self._read(sorted(held.keys() & systems.values()), horizon_key(self._table))
            requests = [
                erase_request(timeline, b"", timestamp_floor(held[system].horizon), versions[timeline])
                for timeline, system in systems.items()
                if system in held and current[system] == held[system]
            ]
            _, versions = yield from self._send(requests)
            if not versions:
                return
        raise Unavailable(f"{len(versions)} timelines are written all the time: pause their writers, and try again")

    def _read(self, systems: list[bytes], key: bytes) -> Script[dict[bytes, _Record]]:
        """Return a record of those system timelines that have it."""
        if not systems:
            return {}
        queries = ReadQueries(systems, [key] * len(systems))
        found = yield from read_items(self._view, queries, self._view.settings.timeout_s)
        if found.errors:
            raise found.errors[min(found.errors)]
        return {
            system: _Record(int.from_bytes(item.value, "little", signed=True), version)
            for system, item, version in zip(systems, found.items, found.versions, strict=True)
            if item is not None
        }

    def _write(self, kind: int, key: bytes, records: Mapping[bytes, _Record]) -> Script[dict[bytes, _Record]]:
        """Write or delete a record of each system timeline that still has its version. Return the new records."""
        requests = []
        for system, (horizon, version) in records.items():
            value = horizon.to_bytes(8, "little", signed=True) if kind == PUT else b""
            requests.append(WriteRequest(system, bytes((kind,)), [key], [value], version))
        written, _ = yield from self._send(requests)
        return {system: _Record(records[system].horizon, version) for system, version in written.items()}

    def _send(self, requests: list[WriteRequest]) -> Script[tuple[dict[bytes, int], dict[bytes, int]]]:
        """Send conditional writes. Return the versions of the timelines that were written, and those of the others."""
        outcomes = (yield from write(self._view, requests, self._view.settings.timeout_s)) if requests else []
        written, conflicts = {}, {}
        for request, outcome in zip(requests, outcomes, strict=True):
            if isinstance(outcome, VersionConflict):
                conflicts[request.timeline] = outcome.version
            elif isinstance(outcome, TimeTierError):
                raise outcome
            else:
                written[request.timeline] = outcome
        return written, conflicts

    def _await_all_replicas(self, records: Mapping[bytes, _Record]) -> Script[None]:
        return _await_versions(self._view, self._table, {system: one.version for system, one in records.items()})


def _await_versions(view: View, table: bytes, versions: Mapping[bytes, int]) -> Script[None]:
    """Wait until all replicas have applied these versions of system timelines. Raises Unavailable."""
    growth = view.routing.topology.growth
    if growth is not None and growth.is_under_way:
        raise Unavailable("a horizon can't be reset while the number of storage groups changes: try again later")
    by_node: dict[str, list[bytes]] = {}
    for system, group in zip(versions, view.routing.storage_groups(list(versions)), strict=True):
        for node in view.routing.storage_nodes(group):
            by_node.setdefault(node, []).append(system)
    for node, systems in by_node.items():
        deadline, attempt = view.now() + _CATCH_UP_S, 0
        while True:
            (answer,) = yield [patient_call(view, node, AskVersions(systems, table))]
            if not isinstance(answer, Versions) or view.now() > deadline:
                why = "it is behind its peers" if isinstance(answer, Versions) else reason_of(answer)
                raise Unavailable(f"a horizon can only be reset while all storage replicas serve ({node}: {why})")
            applied = zip(systems, unpack_i64(answer.chosen), strict=True)
            if all(version >= versions[system] for system, version in applied):
                break
            attempt += 1
            yield Sleep(view.back_off_s(attempt))
