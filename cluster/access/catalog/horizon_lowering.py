"""Scripts that lower a retention horizon whose cause has ended (see `effects.py`). *Pure*.

That is the case when its table was dropped, when the retention was raised or removed, and when a wrong clock was
corrected. The horizon can't simply be lowered: each replica, cache and block still has a different part of what has
expired, and a replica that lags would go on removing rows by the old horizon, new ones too. So, for some buckets of one
storage group at a time:

1. Write a *hold* beside the horizon. A replica that has it removes no more rows by that horizon (`state/expiry.py`).
   Wait until every replica has it.
2. Delete all items below the horizon from each timeline, by an *expiry* (`fences.py`), which no watch or consumer gets.
   A replica proposes it only while the horizon stands, so it hits no later item, however late it arrives.
3. Lower the horizon, on condition that nobody has changed the bucket's system timeline since step 1. Wait until every
   replica has applied it, since readers go by the greatest horizon that they hear of.
4. Remove the hold. Only then do replicas take items below the old horizon (`writes/expired_writes.py`).

It may be interrupted anywhere, and run again, also twice at once.

A write that a replica took before it knew of the horizon may be chosen between steps 2 and 3: its item is hidden at
first, and appears later. Whoever acts on the absence of items for good, as the collector of large values does, calls
`fence_lowering` before reading them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ...errors import InvalidRequest, TimeTierError, Unavailable, VersionConflict
from ...infra.scripting.clocks import cluster_time
from ...infra.scripting.effects import Script, Sleep, reason_of
from ...infra.scripting.replicas import OF_CLIENTS
from ...infra.scripting.view import View
from ...model.blocks.link import FENCE_KEY, decode_horizon, encode_horizon, former_horizon_key, hold_key, horizon_key
from ...model.keys import (
    MIN_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    is_parts_table,
    owner_in,
    split_timeline,
    system_timeline,
    timestamp_floor,
)
from ...model.messages import CLOCK_TOLERANCE_US, DELETE, PUT, AskHorizons, AskVersions, Horizons, Versions, unpack_i64
from ...model.placement.bucket_set import BucketSet
from ...model.placement.topology import TablePolicy
from ...model.timelines.erasures import ErasedOwner
from ...model.timelines.id_kinds import EXPIRY
from ..requests.reads_and_writes import WriteRequest, write
from ..requests.single_calls import read_stored, write_one
from ..requests.write_requests import erase_request
from .erasure_records import find_records
from .timeline_listing import ListedTimeline, list_timelines

_BUCKETS_AT_ONCE = 256
_TIMELINES_A_PAGE = 500
_ATTEMPTS = 20  # at buckets whose system timelines change meanwhile; then the next run of the sink goes on
_CATCH_UP_S = 60.0  # for a replica that responds, but lacks a write


class LoweredHorizon(NamedTuple):
    """`buckets`: in how many it was lowered. `horizon`: the one that these have now, MIN_TIMESTAMP for none."""

    buckets: int
    horizon: int


class _Goal(NamedTuple):
    """Horizons `above` this have no cause, and are lowered `to` that. `is_drop`: the former horizon is forgotten."""

    above: int
    to: int
    is_drop: bool = False


class _Records(NamedTuple):
    """What a bucket has about a table while its system timeline has `version`. MIN_TIMESTAMP: no such record."""

    version: int
    horizon: int
    hold: int
    former: int


_Changes = Mapping[bytes, int]
"""New values of records by their keys; MIN_TIMESTAMP deletes one."""


def lower_horizons(view: View, groups: Iterable[int]) -> Script[list[str]]:
    """Lower the horizons in these storage groups that are higher than the policies explain. Return what has failed.

    It costs one query to each replica while there are none.
    """
    failures = []
    for group in groups:
        answers = yield [OF_CLIENTS.call(view, node, AskHorizons()) for node in view.routing.storage_nodes(group)]
        known = [answer for answer in answers if isinstance(answer, Horizons)]
        for table in sorted({table for one in known for table in one.highest}):
            if (policy := view.routing.topology.policy(table.decode())) is None:
                continue  # nobody can write to it, and its unit is unknown
            try:
                goal = yield from _goal_of(view, group, policy)
                if any(table in one.held or one.highest.get(table, MIN_TIMESTAMP) > goal.above for one in known):
                    yield from _Lowering(view, table, group, goal).run()
            except TimeTierError as error:
                failures.append(f"table {table.decode()} may still refuse old items: {error.message}")
    return failures


def lower_horizon(view: View, name: str) -> Script[LoweredHorizon]:
    """Do the same as `lower_horizons` for one table in all groups. Raises InvalidRequest, Unavailable."""
    topology = view.routing.topology
    policy = topology.policy(name)
    if policy is None or is_parts_table(name):
        raise InvalidRequest(f"table {name!r} is not configured; known: {', '.join(sorted(topology.tables))}")
    buckets, horizon = 0, MIN_TIMESTAMP
    for group in range(topology.storage_groups):
        goal = yield from _goal_of(view, group, policy)
        buckets, horizon = buckets + (yield from _Lowering(view, name.encode(), group, goal).run()), goal.to
    return LoweredHorizon(buckets, horizon)


def remove_horizon(view: View, table: bytes) -> Script[None]:
    """Remove the horizon of a dropped table. Raises Unavailable."""
    for group in range(view.routing.topology.storage_groups):
        yield from _Lowering(view, table, group, _Goal(MIN_TIMESTAMP, MIN_TIMESTAMP, is_drop=True)).run()


def fence_lowering(view: View, timeline: bytes, timeout_s: float) -> Script[None]:
    """Make sure that an item which was written before this call, and is found expired after it, never appears.

    Without a hold, all replicas have the result of earlier lowerings, and a later one deletes the item in step 2. With
    a hold, any write to the system timeline sends a lowering that is before step 3 back to its start; and once all
    replicas have that write, no reader goes by a horizon that is lowered already. Raises Unavailable, OutcomeUnknown.
    """
    bucket, table, _ = split_timeline(timeline)
    system = system_timeline(bucket)
    if (yield from read_stored(view, [system], [hold_key(table)], timeout_s)).items[0] is None:
        return
    version = yield from write_one(view, WriteRequest(system, bytes((PUT,)), [FENCE_KEY], [b""]), timeout_s)
    yield from _await_versions(view, table, {system: version})


def renew_versions(view: View, table: bytes, buckets: Iterable[int]) -> Script[None]:
    """Give the timelines of some buckets a new version, by an expiry of nothing. Raises the errors of writes."""
    lowering = _Lowering(view, table, 0, _Goal(MIN_TIMESTAMP, MIN_TIMESTAMP))
    yield from lowering.delete_expired(dict.fromkeys(buckets, MIN_TIMESTAMP))


def explained_horizons(view: View, policy: TablePolicy) -> Script[tuple[int, int]]:
    """Return the timestamp from which a policy keeps items now, and the greatest horizon that it explains."""
    goal = yield from _goal_of(view, 0, policy)
    return goal.to, goal.above


def _goal_of(view: View, group: int, policy: TablePolicy) -> Script[_Goal]:
    """Return the goal that a policy gives. After a jump of the clocks a horizon stays if either time explains it."""
    if not policy.retention:
        return _Goal(MIN_TIMESTAMP, MIN_TIMESTAMP)
    reading = yield from cluster_time(view, group)
    latest_us = max(reading.now_us, reading.deletion_time_us) + CLOCK_TOLERANCE_US
    return _Goal(policy.expired_before(latest_us), policy.expired_before(reading.deletion_time_us))


class _Lowering:
    """Takes the steps for one table in one storage group."""

    def __init__(self, view: View, table: bytes, group: int, goal: _Goal) -> None:
        self._view = view
        self._table = table
        self._goal = goal
        self._buckets: list[int] = view.routing.buckets_of_storage_group(group).tolist()
        self._lowered = 0

    def run(self) -> Script[int]:
        """Return in how many buckets the horizon was lowered. Raises Unavailable unless all replicas respond."""
        for start in range(0, len(self._buckets), _BUCKETS_AT_ONCE):
            yield from self._finish(self._buckets[start : start + _BUCKETS_AT_ONCE])
        return self._lowered

    def _finish(self, buckets: Sequence[int]) -> Script[None]:
        for attempt in range(_ATTEMPTS):
            found = yield from self._read(list(map(system_timeline, buckets)))
            if high := {system: its for system, its in found.items() if its.horizon > self._goal.above}:
                yield from self._lower(high)
            elif left := {system: its for system, its in found.items() if self._leftovers(its)}:
                yield from self._release(left)
            else:
                return
            yield Sleep(self._view.back_off_s(attempt) if attempt > 1 else 0.0)
        raise Unavailable(f"the links of buckets {buckets[0]} to {buckets[-1]} keep changing")

    def _lower(self, high: Mapping[bytes, _Records]) -> Script[None]:
        """Take steps 1 to 3."""
        # A hold keeps expired rows on the disks, so none is written while it could not be removed.
        yield from self._await_all_replicas(_versions_of(high))
        holds = {system: {hold_key(self._table): its.horizon} for system, its in high.items()}
        held = yield from self._write(holds, _versions_of(high))
        yield from self._await_all_replicas(held)
        overtaken = yield from self.delete_expired({bucket_of(system): high[system].horizon for system in held})
        # Only the consumers of 0.9 read the former horizon.
        horizon, former = horizon_key(self._table), former_horizon_key(self._table)
        changes = {
            system: {horizon: self._goal.to, former: max(high[system].horizon, high[system].former)}
            for system in held
            if bucket_of(system) not in overtaken
        }
        self._lowered += len((yield from self._write(changes, held)))

    def delete_expired(self, horizons: Mapping[int, int]) -> Script[set[int]]:
        """Delete what the timelines of some buckets have below their horizons. Return those that have a lower one."""
        view, overtaken = self._view, set[int]()
        only = BucketSet.of(horizons, view.routing.topology.buckets)
        cursor = bucket_prefix(min(horizons)) if horizons else b""
        while cursor:
            found, cursor = yield from list_timelines(
                view, self._table, b"", cursor, _TIMELINES_A_PAGE, brief=True, end_bucket=max(horizons) + 1, only=only
            )
            found = yield from self._without_erased(found)
            timelines = [one.timeline for one in found]
            view.remember_all(timelines, [one.version for one in found])
            requests = [erase_request(key, b"", timestamp_floor(horizons[bucket_of(key)]), -1) for key in timelines]
            for request in requests:
                request.request_id = EXPIRY.random_id(view.random)
            written = yield from self._send(requests)
            overtaken.update(bucket_of(key) for key in timelines if key not in written)
        return overtaken

    def _without_erased(self, found: list[ListedTimeline]) -> Script[list[ListedTimeline]]:
        """Leave out timelines that end with an erasure: they have nothing, and another version would list the owner."""
        empty = {owner_in(one.timeline): one for one in found if not one.may_hold_rows}
        records = yield from find_records(self._view, self._table.decode(), list(empty))
        erased = {
            empty[owner].timeline
            for owner, record in records.items()
            if isinstance(record, ErasedOwner) and record.version == empty[owner].version
        }
        return [one for one in found if one.timeline not in erased]

    def _release(self, left: Mapping[bytes, _Records]) -> Script[None]:
        """Take step 4, and wait until it holds for every writer."""
        yield from self._await_all_replicas(_versions_of(left))
        changes = {system: self._leftovers(its) for system, its in left.items()}
        yield from self._await_all_replicas((yield from self._write(changes, _versions_of(left))))

    def _leftovers(self, records: _Records) -> _Changes:
        """Return the deletions that are due in a bucket whose horizon is low enough."""
        due = {hold_key(self._table): records.hold}
        if self._goal.is_drop:
            due[former_horizon_key(self._table)] = records.former
        return {key: MIN_TIMESTAMP for key, value in due.items() if value != MIN_TIMESTAMP}

    def _read(self, systems: list[bytes]) -> Script[dict[bytes, _Records]]:
        keys = [key_of(self._table) for key_of in (horizon_key, hold_key, former_horizon_key)]
        timelines = [system for system in systems for _ in keys]
        found = yield from read_stored(self._view, timelines, keys * len(systems), self._view.settings.timeout_s)
        values = [MIN_TIMESTAMP if item is None else decode_horizon(item.value) for item in found.items]
        parts = [slice(at, at + len(keys)) for at in range(0, len(values), len(keys))]
        # With the lowest version, a write fails if anything has changed between the reads.
        return {key: _Records(min(found.versions[at]), *values[at]) for key, at in zip(systems, parts, strict=True)}

    def _write(self, changes: Mapping[bytes, _Changes], versions: Mapping[bytes, int]) -> Script[dict[bytes, int]]:
        """Change records of those system timelines that still have their versions. Return their new versions."""
        requests = []
        for system, its in changes.items():
            kinds = bytes(DELETE if value == MIN_TIMESTAMP else PUT for value in its.values())
            values = [b"" if value == MIN_TIMESTAMP else encode_horizon(value) for value in its.values()]
            requests.append(WriteRequest(system, kinds, list(its), values, versions[system]))
        return self._send(requests)

    def _send(self, requests: list[WriteRequest]) -> Script[dict[bytes, int]]:
        """Return the versions of the timelines whose writes met no conflict."""
        outcomes = (yield from write(self._view, requests, self._view.settings.timeout_s)) if requests else []
        written = {}
        for request, outcome in zip(requests, outcomes, strict=True):
            if isinstance(outcome, int):
                written[request.timeline] = outcome
            elif not isinstance(outcome, VersionConflict):
                raise outcome
        return written

    def _await_all_replicas(self, versions: Mapping[bytes, int]) -> Script[None]:
        return _await_versions(self._view, self._table, versions)


def _versions_of(records: Mapping[bytes, _Records]) -> dict[bytes, int]:
    return {system: its.version for system, its in records.items()}


def _await_versions(view: View, table: bytes, versions: Mapping[bytes, int]) -> Script[None]:
    """Wait until all replicas have applied these versions of system timelines. Raises Unavailable."""
    rebalancing = view.routing.topology.rebalancing
    if rebalancing is not None and rebalancing.is_under_way:
        raise Unavailable("a horizon can't be lowered while the number of storage groups changes: try again later")
    by_node: dict[str, list[bytes]] = {}
    for system, group in zip(versions, view.routing.storage_groups(list(versions)), strict=True):
        for node in view.routing.storage_nodes(group):
            by_node.setdefault(node, []).append(system)
    for node, systems in by_node.items():
        deadline, attempt = view.now() + _CATCH_UP_S, 0
        while True:
            (answer,) = yield [OF_CLIENTS.call(view, node, AskVersions(systems, table))]
            if not isinstance(answer, Versions) or view.now() > deadline:
                why = "it is behind its peers" if isinstance(answer, Versions) else reason_of(answer)
                raise Unavailable(f"a horizon can only be lowered while all storage replicas serve ({node}: {why})")
            applied = zip(systems, unpack_i64(answer.chosen), strict=True)
            if all(version >= versions[system] for system, version in applied):
                break
            attempt += 1
            yield Sleep(view.back_off_s(attempt))
