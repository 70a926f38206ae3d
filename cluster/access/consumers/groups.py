"""Creating, joining, resetting and removing groups. *Pure* (scripts, see `effects.py`).

A group exists while it has a membership. Each step can be interrupted, and repeated by anybody. The internal timelines:

| owner | items |
|---|---|
| `groups` | one for each group, so that they can be listed |
| `TABLE/GROUP/roster` | the `Membership` |
| `TABLE/GROUP/bell` | one that is rewritten when workers have to look at the membership; they watch it |
| `TABLE/GROUP/PARTITION` | see `positions.py` |

They lie in any storage groups. Once a group is ready, its leases need only the membership: without the bell, workers
learn of a change at their next renewal, and the list is checked again when it is back.
"""

from __future__ import annotations

import math
from functools import partial
from typing import NamedTuple

import msgspec

from ...base.support.majority import is_majority
from ...errors import InvalidRequest, OutcomeUnknown, Rejected, TooLarge, Unavailable, VersionConflict
from ...infra.scripting.effects import Script, side_by_side
from ...infra.scripting.health.outages import Outages
from ...infra.scripting.replicas import Query, ask_each
from ...infra.scripting.view import View
from ...model.keys import bucket_of, item_key, table_bytes, timeline_key
from ...model.messages import DELETE, KEPT_CHANGES, PUT, ClockReading, ConsumedTables
from ...model.timelines.internal import groups_timeline
from ...model.timelines.partitions import set_of
from ..catalog.table_changes import earliest_of, positions_in, read_changes
from ..requests.read_requests import ReadQueries
from ..requests.reads_and_writes import read_items
from ..requests.records import update
from ..requests.single_calls import read_stored, write_all, write_one
from ..requests.spans import TimelineSpan, read_span
from ..requests.write_requests import WriteRequest, wipe_of
from .beginning import WriteClocks
from .erasure_copies import mark_if_none_erased
from .former_leases import LeaseRecorder
from .group_calls import Lease, Renewal, Start, checked_group
from .membership import Assignment, Membership
from .positions import STATE_TABLE, OtherGeneration, PartitionRecord, Positions
from .work_keys import RESTORED

MAX_GROUPS = 1_000  # of a cluster
_SKIPPED_PAGES = 5  # at once, since that takes a write to each partition
_STEP_S = 2.0  # after which the preparation of a group responds, although it is not ready
_SPARE_SHARE = 0.25  # of the time-out of an attempt
_KEY = item_key(0)
_decode_membership = msgspec.msgpack.Decoder(Membership).decode


class GroupState(NamedTuple):
    """The `membership` at `version` of its timeline, the last `rebalance`, and whether the group `is_listed`."""

    membership: Membership | None
    version: int
    rebalance: int
    is_listed: bool
    written_us: int = 0  # of the membership


def list_groups(view: View) -> Script[list[tuple[str, str]]]:
    """Return the table and the name of each group, sorted. Some may have no membership, after an interruption."""
    _, ids = yield from _read_list(view)
    return sorted((table, name) for table, _, name in (one.decode().partition("/") for one in ids))


def _read_list(view: View) -> Script[tuple[int, list[bytes]]]:
    span = TimelineSpan(list_timeline(view), b"", b"", oldest=True)
    page = yield from read_span(view, span, 2 * MAX_GROUPS, view.settings.timeout_s)
    return page.version, [item.id for item in page.items]


def announce_groups(view: View) -> Script[WriteClocks]:
    """Have a majority of each storage group keep the changes of the listed groups. See `storage/consumed_tables.py`."""
    if not KEPT_CHANGES.is_open(view.routing.topology.cluster_version):
        return WriteClocks(view, [])
    query = Query(ConsumedTables.of(*(yield from _read_list(view))), ClockReading)
    groups = [view.routing.storage_nodes(group) for group in range(view.routing.topology.storage_groups)]
    found = yield from side_by_side([ask_each(view, nodes, query) for nodes in groups])
    for answers in found:
        errors = [answer for answer in answers.values() if isinstance(answer, Unavailable)]
        if not is_majority(len(answers) - len(errors), len(answers)):
            raise errors[0]
    return WriteClocks(view, [answers.values() for answers in found])


def remove_groups_of(view: View, table: str) -> Script[None]:
    for its_table, name in (yield from list_groups(view)):
        if its_table == table:
            yield from Group(view, table, name).remove()


def list_timeline(view: View) -> bytes:
    return groups_timeline(view.routing.topology.buckets)


def roster_timeline(table: bytes, group: str, buckets: int) -> bytes:
    return timeline_key(STATE_TABLE, b"%b/%b/roster" % (table, group.encode()), buckets)


class Group:
    """One group, whether it exists or not. All scripts raise the errors of their reads and writes."""

    def __init__(self, view: View, table: str, name: str) -> None:
        """Raises InvalidRequest."""
        self.table, self.name = table, checked_group(name)
        self.positions = Positions(view, table_bytes(table), name)
        self._view = view
        path, buckets = f"{table}/{name}".encode(), view.routing.topology.buckets
        self.rebalance_timeline = timeline_key(STATE_TABLE, path + b"/bell", buckets)
        self.membership_timeline = roster_timeline(table.encode(), name, buckets)
        self._list_key = item_key(0, path)

    def read(self, *, for_lease: bool = False) -> Script[GroupState]:
        """Return the state of the group.

        `for_lease`: a bell that is not at hand counts as 0, and a list that is not as having the group.
        """
        view = self._view
        # The notification first: it is sent after a change of the membership, so none can fall between the two unheard.
        keys = {self.rebalance_timeline: _KEY, list_timeline(view): self._list_key}
        if for_lease and view.has_several_groups:
            rebalance, is_listed = yield from self._read_if_at_hand(keys)
        else:
            first = yield from read_stored(view, list(keys), list(keys.values()), view.settings.timeout_s)
            rebalance, is_listed = first.versions[0], first.items[1] is not None
        found = yield from read_stored(view, [self.membership_timeline], [_KEY], view.settings.timeout_s)
        membership = None if found.items[0] is None else _decode_membership(found.items[0].value)
        written_us = 0 if found.items[0] is None else found.items[0].written_us
        return GroupState(membership, found.versions[0], rebalance, is_listed, written_us)

    def _read_if_at_hand(self, keys: dict[bytes, bytes]) -> Script[tuple[int, bool]]:
        view = self._view
        asked = [timeline for timeline in keys if self._is_at_hand(timeline, view.read_outages)]
        if not asked:
            return 0, True
        queries = ReadQueries(asked, [keys[timeline] for timeline in asked])
        found = yield from read_items(view, queries, self._short_timeout_s, own=True)
        self._doubt([asked[index] for index in found.errors])
        read = {timeline: index for index, timeline in enumerate(asked) if index not in found.errors}
        bell, listing = read.get(self.rebalance_timeline), read.get(list_timeline(view))
        return 0 if bell is None else found.versions[bell], listing is None or found.items[listing] is not None

    def _is_at_hand(self, timeline: bytes, outages: Outages) -> bool:
        return self._view.routing.storage_group_of(bucket_of(timeline)) not in outages.doubted

    def _doubt(self, timelines: list[bytes]) -> None:
        """Have the next renewals skip these, as long as their storage groups don't answer a probe."""
        for group in self._view.routing.storage_groups(timelines):
            self._view.doubt(group)

    @property
    def _short_timeout_s(self) -> float:
        """For what a renewal can do without: it must not cost the lease."""
        return _SPARE_SHARE * self._view.attempt_timeout_s()

    def why_stale(self) -> Script[Rejected]:
        """Return the error for a caller whose generation is not the present one."""
        if (yield from self.read(for_lease=True)).membership is None:
            return self._gone()
        return VersionConflict(f"group {self.name!r} of table {self.table!r} was reset: renew the lease")

    def _gone(self) -> InvalidRequest:
        return InvalidRequest(
            f"table {self.table!r} has no group {self.name!r} any more: it was removed, its table was dropped, or the "
            "cluster was restored from a backup without it. A new consume() creates it again"
        )

    # ------------------------------------------------------------ workers

    def renew(self, renewal: Renewal) -> Script[Lease]:
        """See `GroupCalls.renew`."""
        if renewal.cursor is not None:  # a bad one would stop whoever gets these partitions
            positions_in(self._view, self.table.encode(), renewal.cursor)
        in_flight = {owner: self.positions.partition_of(owner) for owner in renewal.in_flight}
        return (yield from update(self._view, partial(self._renew, renewal, in_flight)))

    def _renew(self, renewal: Renewal, in_flight: dict[bytes, int]) -> Script[Lease]:
        view, state = self._view, (yield from self.read(for_lease=True))
        if view.has_several_groups and not (state.membership and state.membership.is_ready) and not renewal.leaves:
            state = yield from self.read()  # no group may begin without being listed
        membership = state.membership
        if membership is None and (renewal.generation or renewal.leaves):
            raise self._gone()
        if not state.is_listed:  # also after a removal that has overlapped the creation
            yield from self.add_to_list()
        if membership is None:
            yield from self.write(self.new_membership(renewal.start), state.version)
            return (yield from self._renew(renewal, in_flight))
        if not membership.is_ready:
            yield from self._prepare(membership, state.version, state.written_us)
            return Lease(membership.generation, is_ready=False)
        before, earliest = membership.arrangement(), partial(earliest_of, view, self.table.encode())
        lease = membership.renew(renewal, state.version + 1, state.written_us, in_flight, earliest)
        yield from self.write(membership, state.version)
        lease.rebalance, lease.buckets = state.rebalance, view.routing.topology.buckets
        lease.has_sweeps = True
        if membership.arrangement() != before and (yield from self._notify_if_at_hand()) == state.rebalance + 1:
            lease.rebalance += 1  # nobody else has notified meanwhile
        return lease

    def _notify_if_at_hand(self) -> Script[int]:
        """Like `notify_workers`. Return 0 if the bell can't be written."""
        view, bell = self._view, self.rebalance_timeline
        if not view.has_several_groups:
            return (yield from self.notify_workers())
        if self._is_at_hand(bell, view.write_outages):
            try:
                return (
                    yield from write_one(view, WriteRequest(bell, bytes((PUT,)), [_KEY], [b""]), self._short_timeout_s)
                )
            except (Unavailable, OutcomeUnknown):
                self._doubt([bell])
        return 0

    def new_membership(self, start: Start) -> Membership:
        view, partitions = self._view, set_of(range(self.positions.count))
        return Membership(
            view.random.randbytes(8).hex(), start, int(view.wall_s() * 1e6), [Assignment(partitions, None)]
        )

    def _prepare(self, membership: Membership, version: int, written_us: int) -> Script[None]:
        """Take the next step towards a ready group. Raises VersionConflict if somebody else has taken one."""
        if RESTORED in membership.generation:
            raise Unavailable(
                f"group {self.name!r} of table {self.table!r} waits for `timetier restore`: if that was interrupted, "
                "run it again, or `timetier consumers remove` the group"
            )
        positions, is_skipping = self.positions, membership.start == "now"
        clocks = yield from announce_groups(self._view)
        # A silent node may have dated a change later still. That only gives the group more, so it is not waited for.
        if not (yield from clocks.reach(written_us + clocks.spread_us, with_silent=False)):
            return
        try:
            yield from self.align_partitions(membership, version)
        except VersionConflict:  # somebody else is at it, and a renewal need not wait for them
            return
        if is_skipping:
            (assignment,) = membership.assignments
            view, before = self._view, (yield from positions.states(range(positions.count)))
            deadline = view.now() + _STEP_S
            while True:
                page = yield from read_changes(view, self.table.encode(), assignment.cursor, pages=_SKIPPED_PAGES)
                try:
                    yield from positions.skip(membership.generation, before, page)
                except OtherGeneration:
                    return
                assignment.cursor = page.cursor
                if not (page.more or page.is_moving):
                    break
                version = yield from self.write(membership, version)
                if view.now() >= deadline:
                    return
            states = dict(enumerate((yield from positions.states(range(positions.count)))))
            skipping = {
                n: state for n, state in states.items() if state.record == PartitionRecord(membership.generation, True)
            }
            if not (yield from positions.replace(skipping, PartitionRecord(membership.generation))):
                return
        if clocks.may_differ and not (yield from clocks.reach((yield from positions.began_us()), with_silent=True)):
            return
        yield from mark_if_none_erased(self._view)
        membership.is_ready = True
        yield from self.write(membership, version)

    def align_partitions(self, membership: Membership | None, version: int) -> Script[None]:
        """Empty the partitions of other generations. Raises VersionConflict if they or the membership have changed."""
        record = None if membership is None else PartitionRecord(membership.generation, membership.start == "now")
        states = yield from self.positions.states(range(self.positions.count))
        outdated = {
            partition: state
            for partition, state in enumerate(states)
            if (state.record and state.record.generation) != (record and record.generation)
        }
        # After the partitions: they may belong to a later generation by now.
        is_stale = outdated and (yield from self.read()).version != version
        if is_stale or not (yield from self.positions.replace(outdated, record)):
            raise VersionConflict(f"group {self.name!r} of table {self.table!r} has changed")

    # ------------------------------------------------------------ operators

    def reset(self, start: Start) -> Script[None]:
        """Begin anew, with the same workers. Raises InvalidRequest if there is no such group."""
        fresh, leases = self.new_membership(start), LeaseRecorder(self._view, self.table, self.name)

        def replace() -> Script[None]:
            found, state = yield from self._read_existing()
            yield from leases.record(found.generation, [worker.heartbeat for worker in found.workers])
            yield from self.write(fresh, state.version)

        def prepare() -> Script[None]:
            found, state = yield from self._read_existing()
            while not found.is_ready:
                yield from self._prepare(found, state.version, state.written_us)
                found, state = yield from self._read_existing()

        yield from update(self._view, replace)
        yield from update(self._view, prepare, math.inf)  # a conflict means that a worker has taken the step
        yield from self.notify_workers()

    def retry(self) -> Script[int]:
        """End the pauses of all failed owners, and return their number. Raises InvalidRequest without such a group."""
        owners: list[bytes] | None = None

        def attempt() -> Script[int]:
            nonlocal owners
            membership, state = yield from self._read_existing()
            if not membership.is_ready:
                return 0
            if owners is None:
                pending = yield from self.positions.all_pending(membership.generation)
                owners = [note.owner for note in pending if note.failures or note.pause_s]
                yield from self.positions.end_pauses(membership.generation, owners)
            for assignment in membership.workers:
                assignment.claim = state.version + 1  # so its worker reads the pending entries again
            yield from self.write(membership, state.version)
            yield from self.notify_workers()
            return len(owners)

        return update(self._view, attempt, repeat_on=(VersionConflict, OtherGeneration))

    def _read_existing(self) -> Script[tuple[Membership, GroupState]]:
        state = yield from self.read()
        if state.membership is None:
            raise InvalidRequest(f"table {self.table!r} has no group {self.name!r}: `timetier consumers` lists them")
        return state.membership, state

    def remove(self) -> Script[bool]:
        """Remove all state of the group. Return whether there was any."""
        view, existed, leases = self._view, False, LeaseRecorder(self._view, self.table, self.name)

        def attempt() -> Script[None]:
            nonlocal existed
            found, version, _, is_listed, _ = yield from self.read()
            existed |= is_listed or found is not None
            if found is not None:
                yield from leases.record(found.generation, [worker.heartbeat for worker in found.workers])
                (version,) = yield from write_all(view, [wipe_of(self.membership_timeline, version)])
            if existed:
                yield from self.align_partitions(None, version)

        yield from update(view, attempt)
        if not existed:
            return False
        yield from write_one(view, wipe_of(self.rebalance_timeline, -1), view.settings.timeout_s)  # which also notifies
        unlisting = WriteRequest(list_timeline(view), bytes((DELETE,)), [self._list_key], [b""])
        yield from write_one(view, unlisting, view.settings.timeout_s)
        return True

    # ------------------------------------------------------------ writes

    def add_to_list(self) -> Script[None]:
        if len((yield from list_groups(self._view))) >= MAX_GROUPS:
            message = f"the cluster has {MAX_GROUPS} groups, which is the limit: `timetier consumers remove` some"
            raise TooLarge(message, limit=MAX_GROUPS)
        yield from self._put(list_timeline(self._view), self._list_key, b"")

    def write(self, membership: Membership, if_version: int) -> Script[int]:
        return self._put(self.membership_timeline, _KEY, msgspec.msgpack.encode(membership), if_version)

    def notify_workers(self) -> Script[int]:
        return self._put(self.rebalance_timeline, _KEY, b"")

    def _put(self, timeline: bytes, key: bytes, value: bytes, if_version: int = -1) -> Script[int]:
        request = WriteRequest(timeline, bytes((PUT,)), [key], [value], if_version)
        return write_one(self._view, request, self._view.settings.timeout_s)
