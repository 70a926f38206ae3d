"""What a group has done: the positions and pending entries of its owners. *Pure* (scripts, see `effects.py`).

Each partition has an internal timeline with these items. A reset or removal of the group deletes them.

| timestamp | id | value |
|---|---|---|
| 3 | digest of an owner | the last version of a gap in which it has lost changes |
| 3 | | the number of these owners |
| 2 | | `PartitionRecord`: the generation of the group to which the other items belong |
| 1 | digest of an owner | its position: the version up to which all its changes are done |
| 0 | digest of an owner | `PendingEntry`: the owner is behind, although the cursor may have passed it |

Every write is conditional on the version at which these were read. So any worker may write at any time, also one that
was replaced, and no position goes back. Only pending entries have names of owners.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from itertools import starmap
from typing import Annotated, NamedTuple

import msgspec

from ...base.support.majority import majority_of
from ...errors import TimeTierError, VersionConflict
from ...infra.scripting.bucket_ownership import shared_timeout_s
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.keys import MAX_BATCH_ITEMS, item_key, timeline_key, timestamp_floor
from ...model.messages import DELETE, KEPT_CHANGES, PUT, WIPE
from ...model.timelines.erasures import digest_of
from ...model.timelines.partitions import PARTITIONS, partition_of
from ..catalog.table_changes import FoundChanges
from ..requests.read_requests import ReadQueries
from ..requests.reads_and_writes import WriteRequest, read_items, read_pages, write
from ..requests.records import update
from ..requests.single_calls import read_stored
from .group_calls import MOST_AT_ONCE, Noted, NotesPage, NotesPlace, Progress, retry_pause_s

STATE_TABLE = b"_consumers"
_PENDING, POSITION, RECORD = range(3)
_LOST = 3
_LOST_KEY: Annotated[bytes, KEPT_CHANGES] = item_key(_LOST)
_RECORD_KEY = item_key(RECORD)
_PENDING_A_PARTITION = 150  # in one page

_Mutation = tuple[int, bytes, bytes]  # kind, item key, value


class PartitionRecord(msgspec.Struct, array_like=True, frozen=True):
    """`is_skipping`: the group begins "now", and its positions are still being set to the present versions."""

    generation: str
    is_skipping: bool = False


class PendingEntry(msgspec.Struct, array_like=True, frozen=True):
    """The `owner` has to reach the version `wanted`. It has had `failures` in a row, the last one at `failed_us`.

    `taken_us`: since when a worker holds its work, or 0. It stays if that worker dies. `part`, `ticket`,
    `sweep`: see `Progress`.
    """

    owner: bytes
    wanted: int
    failures: int
    failed_us: int
    taken_us: int = 0
    part: bytes = b""
    ticket: bytes = b""
    sweep: bytes = b""


class OtherGeneration(Exception):
    """The positions are not those of the caller's generation: the group was reset or removed."""


class Place(NamedTuple):
    """An `owner`, its `timeline`, and the `position` of a group in it. `done_us`, `since_us`: see `Standing`."""

    owner: bytes
    timeline: bytes
    position: int
    done_us: int = 0
    since_us: int = 0


class Standing(NamedTuple):
    """Where an owner stands. `done_us`: when its position was written, 0 if it has none.

    `since_us`: when its partition's record was, and so since when the group exists: see `beginning.py`.
    """

    position: int
    done_us: int
    pending: PendingEntry | None
    since_us: int = 0


class PartitionState(NamedTuple):
    """The `record` of a partition, and a `version` of its timeline that is no later than anything read with it."""

    record: PartitionRecord | None
    version: int


_encode = msgspec.msgpack.Encoder().encode
_decode_record = msgspec.msgpack.Decoder(PartitionRecord).decode
_decode_pending = msgspec.msgpack.Decoder(PendingEntry).decode


def position_timelines(table: bytes, group: str, buckets: int) -> list[bytes]:
    """Return the timeline of each partition of a group."""
    names = [b"%b/%b/%d" % (table, group.encode(), partition) for partition in range(PARTITIONS)]
    return [timeline_key(STATE_TABLE, name, buckets) for name in names]


class Positions:
    """The positions of one group. All scripts raise the errors of their reads and writes."""

    def __init__(self, view: View, table: bytes, group: str) -> None:
        self._view = view
        self._table = table
        self._buckets = buckets = view.routing.topology.buckets
        self.count = min(PARTITIONS, buckets)
        self.timelines = position_timelines(table, group, buckets)

    def partition_of(self, owner: bytes) -> int:
        """Return the number of an owner's partition."""
        return partition_of(timeline_key(self._table, owner, self._buckets))

    # ------------------------------------------------------------ reading

    def read(self, generation: str, owners: Sequence[bytes]) -> Script[tuple[list[Place], dict[bytes, str]]]:
        """Return the positions of some owners, and by owner why the others can't be read. Raises OtherGeneration."""
        timelines = {owner: timeline_key(self._table, owner, self._buckets) for owner in owners}
        partitions = {owner: partition_of(timeline) for owner, timeline in timelines.items()}
        standings, _, errors = yield from self._read(generation, partitions, with_pending=False)
        places = [
            Place(owner, timelines[owner], its.position, its.done_us, its.since_us) for owner, its in standings.items()
        ]
        return places, {owner: errors[its].message for owner, its in partitions.items() if its in errors}

    def _read(
        self, generation: str, partitions: dict[bytes, int], *, with_pending: bool
    ) -> Script[tuple[dict[bytes, Standing], dict[int, PartitionState], dict[int, TimeTierError]]]:
        """Return where the owners of the readable `partitions` stand, the states of these, and the others' errors."""
        digests, involved = list(map(digest_of, partitions)), sorted(set(partitions.values()))
        kinds = (POSITION, _PENDING) if with_pending else (POSITION,)
        asked = [*partitions.values()] * len(kinds) + involved
        keys = [item_key(kind, digest) for kind in kinds for digest in digests] + [_RECORD_KEY] * len(involved)
        queries = ReadQueries([self.timelines[partition] for partition in asked], keys)
        found = yield from read_items(self._view, queries, self._timeout_s, own=True)
        errors = {asked[index]: error for index, error in found.errors.items()}
        pairs = list(zip(involved, found.items[-len(involved) :], strict=True))
        since_us = {partition: item.written_us for partition, item in pairs if item}
        records = {
            partition: item and _decode_record(item.value) for partition, item in pairs if partition not in errors
        }
        versions = sorted(set(zip(asked, found.versions, strict=True)), reverse=True)
        if len(versions) > len(involved):  # else a record could be from before a wipe, and a position from after it
            records = {
                partition: state.record
                for partition, state in zip(records, (yield from self.states(records)), strict=True)
            }
        if any(record is None or record.generation != generation for record in records.values()):
            raise OtherGeneration
        earliest, entries = dict(versions), found.items[len(digests) :] if with_pending else [None] * len(digests)
        standings = {}
        for (owner, partition), at, pending in zip(partitions.items(), found.items, entries, strict=False):
            if partition in records:
                position, done_us = (int.from_bytes(at.value), at.written_us) if at else (0, 0)
                standings[owner] = Standing(
                    position, done_us, pending and _decode_pending(pending.value), since_us.get(partition, 0)
                )
        return (
            standings,
            {partition: PartitionState(record, earliest[partition]) for partition, record in records.items()},
            errors,
        )

    def states(self, partitions: Iterable[int]) -> Script[list[PartitionState]]:
        """Return the records of some partitions."""
        timelines = [self.timelines[partition] for partition in partitions]
        found = yield from read_stored(self._view, timelines, [_RECORD_KEY] * len(timelines), self._timeout_s)
        pairs = zip(found.items, found.versions, strict=True)
        return [PartitionState(item and _decode_record(item.value), version) for item, version in pairs]

    def began_us(self) -> Script[int]:
        """Return when the last of the partitions' records was written."""
        timelines = self.timelines[: self.count]
        found = yield from read_stored(self._view, timelines, [_RECORD_KEY] * len(timelines), self._timeout_s)
        return max((item.written_us for item in found.items if item), default=0)

    def pending(self, generation: str, places: Sequence[NotesPlace]) -> Script[NotesPage]:
        """Return the next pending entries of those partitions that can be read, if any. Raises OtherGeneration."""
        page, end = NotesPage([], []), timestamp_floor(_PENDING + 1)
        places = [place for place in places if place.partition < self.count]
        if not places:
            return page
        timelines = [self.timelines[place.partition] for place in places]
        befores = [min(place.before or end, end) for place in places]
        queries = ReadQueries(timelines, befores, [_PENDING_A_PARTITION] * len(places))
        found = yield from read_pages(self._view, queries, self._timeout_s, own=True)
        if len(found.errors) == len(places):
            raise found.errors[0]
        states = yield from self.states([place.partition for at, place in enumerate(places) if at not in found.errors])
        if any(state.record is None or state.record.generation != generation for state in states):
            raise OtherGeneration
        for at, (place, items, more) in enumerate(zip(places, found.items, found.more, strict=True)):
            page.notes += [self._noted(_decode_pending(item.value)) for item in items]
            if more or at in found.errors:
                page.rest.append(NotesPlace(place.partition, item_key(_PENDING, items[-1].id)) if items else place)
        return page

    def all_pending(self, generation: str) -> Script[list[Noted]]:
        """Return the pending entries of all partitions. Raises OtherGeneration."""
        found, places = [], list(map(NotesPlace, range(self.count)))
        while places:
            page = yield from self.pending(generation, places)
            found += page.notes
            places = page.rest
        return found

    def losses(self) -> Script[tuple[int, int]]:
        """Return for how many owners the group has lost changes, and when the last loss was noted."""
        timelines = self.timelines[: self.count]
        found = yield from read_stored(self._view, timelines, [_LOST_KEY] * len(timelines), self._timeout_s)
        items = [item for item in found.items if item]
        return sum(int.from_bytes(item.value) for item in items), max((item.written_us for item in items), default=0)

    def _noted(self, pending: PendingEntry) -> Noted:
        now_s = self._view.wall_s()
        held_s = max(0.001, now_s - pending.taken_us / 1e6) if pending.taken_us else 0.0
        pause_s = max(0.0, retry_pause_s(pending.failures + bool(held_s)) - abs(now_s - pending.failed_us / 1e6))
        tried_us = pending.failed_us if pending.failures or pending.part or pending.sweep else 0
        rest = pending.part, tried_us, pending.ticket, pending.sweep
        return Noted(pending.owner, pending.wanted, pending.failures, pause_s, held_s, *rest)

    # ------------------------------------------------------------ writing

    def save(self, generation: str, progress: Sequence[Progress], *, is_skip: bool = False) -> Script[None]:
        """Raise positions, and write or remove pending entries. Raises OtherGeneration.

        `is_skip`: it has no effect on a partition that has ended its skipping, where workers may have begun.
        """
        by_owner: dict[bytes, list[Progress]] = {}
        for reported in progress:
            by_owner.setdefault(reported.owner, []).append(reported)
        return self._update(
            generation, list(by_owner), lambda at, its: reduce(self._advanced, by_owner[at], its), is_skip
        )

    def skip(self, generation: str, states: list[PartitionState], found: FoundChanges) -> Script[None]:
        """Save the versions of a page that was read after the `states`, and update these. Raises OtherGeneration."""
        skipping, others = PartitionRecord(generation, True), dict(found.versions)
        latest: list[dict[bytes, int]] = [{} for _ in states]
        owner_at = len(timeline_key(self._table, b"", self._buckets))
        # What a majority has reported is no lower than any position before it, so that need not be read.
        for timeline in found.named_by(majority_of(self._view.routing.topology.storage_replicas)):
            if len(its := latest[partition_of(timeline)]) < MAX_BATCH_ITEMS:
                its[timeline[owner_at:]] = others.pop(timeline[owner_at:])
        involved = [
            partition for partition, state in enumerate(states) if latest[partition] and state.record == skipping
        ]
        failed = yield from self._write(
            {partition: (states[partition], [*starmap(_put, latest[partition].items())]) for partition in involved}
        )
        for partition in involved:
            if partition in failed:
                others |= latest[partition]
            else:
                states[partition] = PartitionState(skipping, states[partition].version + 1)
        if others:
            yield from self.save(generation, list(starmap(Progress, others.items())), is_skip=True)
            states[:] = yield from self.states(range(self.count))

    def note_losses(self, generation: str, gaps: Mapping[Place, int]) -> Script[None]:
        """Record that changes are lost after some positions, each up to a version. Raises OtherGeneration."""
        places = list(gaps)

        def attempt() -> Script[None]:
            partitions = sorted({partition_of(place.timeline) for place in places})
            states = dict(zip(partitions, (yield from self.states(partitions)), strict=True))
            if any(state.record is None or state.record.generation != generation for state in states.values()):
                raise OtherGeneration
            asked = [partition_of(place.timeline) for place in places] + partitions
            keys = [item_key(_LOST, digest_of(place.owner)) for place in places] + [_LOST_KEY] * len(partitions)
            found = yield from read_stored(self._view, [self.timelines[at] for at in asked], keys, self._timeout_s)
            numbers = [int.from_bytes(item.value) if item else 0 for item in found.items]
            counts = dict(zip(partitions, numbers[len(places) :], strict=True))
            mutations: dict[int, list[_Mutation]] = {}
            for place, partition, key, noted in zip(places, asked, keys, numbers, strict=False):
                if noted <= place.position:  # else this gap is known
                    counts[partition] += not noted
                    mutations.setdefault(partition, []).append((PUT, key, gaps[place].to_bytes(8)))
            failed = yield from self._write(
                {at: (states[at], [*its, (PUT, _LOST_KEY, counts[at].to_bytes(8))]) for at, its in mutations.items()}
            )
            places[:] = [place for place in places if partition_of(place.timeline) in failed]
            if places:
                raise VersionConflict("a partition of the group has changed")

        if places:
            yield from update(self._view, attempt)

    def end_pauses(self, generation: str, owners: list[bytes]) -> Script[None]:
        """Let the last failures of some owners lie long ago. Raises OtherGeneration."""
        return self._update_pending(generation, owners, lambda entry: msgspec.structs.replace(entry, failed_us=0))

    def forget(self, generation: str, owner: bytes, version: int) -> Script[None]:
        """Remove an owner's pending entry, unless it wants this `version`: until then no cursor has passed that."""
        return self._update_pending(generation, [owner], lambda entry: None if entry.wanted < version else entry)

    def _update_pending(
        self, generation: str, owners: list[bytes], change: Callable[[PendingEntry], PendingEntry | None]
    ) -> Script[None]:
        def changed(_: bytes, standing: Standing) -> Standing:
            return standing._replace(pending=standing.pending and change(standing.pending))

        return self._update(generation, owners, changed, False)

    def _update(
        self, generation: str, owners: list[bytes], change: Callable[[bytes, Standing], Standing], is_skip: bool
    ) -> Script[None]:
        """Change where some owners stand. The error of a partition is raised when the others are written.

        This is no `update`: a worker's own saves meet each other, so the first retry is at once, with further owners.
        """
        conflicts, errors = 0, dict[int, TimeTierError]()
        while owners:
            partitions = {owner: self.partition_of(owner) for owner in owners[:MOST_AT_ONCE]}
            standings, states, unread = yield from self._read(generation, partitions, with_pending=not is_skip)
            errors |= unread
            mutations: dict[int, list[_Mutation]] = {}
            for owner, before in standings.items():
                after, record = change(owner, before), states[partitions[owner]].record
                if after != before and (not is_skip or (record and record.is_skipping)):
                    mutations.setdefault(partitions[owner], []).extend(_mutations(owner, before, after))
            failed = yield from self._write(
                {partition: (states[partition], its) for partition, its in mutations.items()}
            )
            owners = [owner for owner, its in partitions.items() if its in failed] + owners[MOST_AT_ONCE:]
            if failed and (conflicts := conflicts + 1) > 1:
                yield Sleep(self._view.back_off_s(conflicts))
        if errors:
            raise errors[min(errors)]

    def _advanced(self, standing: Standing, progress: Progress) -> Standing:
        position, pending = max(standing.position, progress.done), standing.pending
        wanted = max(progress.wanted, pending.wanted if pending else 0)
        if wanted <= position:
            return standing._replace(position=position, pending=None)
        now_us, is_further = int(self._view.wall_s() * 1e6), position > standing.position
        part, sweep = (b"", b"") if pending is None or is_further else (pending.part, pending.sweep)
        if progress.sweep and progress.done == position and progress.sweep != sweep:
            part, sweep, is_further = progress.part or b"", progress.sweep, True
        if progress.part and progress.done == position and (progress.part > part or progress.part[:8] != part[:8]):
            part, is_further = progress.part, True
        ticket = max(progress.ticket or b"", pending.ticket if pending else b"")
        if pending is None or progress.failures > pending.failures or is_further:
            pending = PendingEntry(progress.owner, wanted, progress.failures, now_us, part=part, sweep=sweep)
        if (held_s := progress.held_s) is not None:
            pending = msgspec.structs.replace(pending, taken_us=now_us - int(held_s * 1e6) if held_s else 0)
        return standing._replace(
            position=position, pending=msgspec.structs.replace(pending, wanted=wanted, ticket=ticket)
        )

    def replace(self, states: dict[int, PartitionState], record: PartitionRecord | None) -> Script[bool]:
        """Give partitions another record, or none. Return False if one has changed since its state was read.

        Positions and pending entries stay only if the generation does.
        """
        writes: dict[int, tuple[PartitionState, list[_Mutation]]] = {}
        for partition, state in states.items():
            stays = record is not None and state.record is not None and state.record.generation == record.generation
            wipe: list[_Mutation] = [] if stays else [(WIPE, b"", b"")]
            writes[partition] = state, wipe if record is None else [*wipe, (PUT, _RECORD_KEY, _encode(record))]
        return not (yield from self._write(writes))

    def _write(self, writes: dict[int, tuple[PartitionState, list[_Mutation]]]) -> Script[set[int]]:
        """Apply the mutations of each partition, unless it has changed. Return the partitions that have."""
        requests = []
        for partition, (state, mutations) in writes.items():
            kinds, keys, values = zip(*mutations, strict=True)
            requests.append(
                WriteRequest(self.timelines[partition], bytes(kinds), list(keys), list(values), state.version)
            )
        outcomes = (yield from write(self._view, requests, self._timeout_s)) if requests else []
        for outcome in outcomes:
            if isinstance(outcome, TimeTierError) and not isinstance(outcome, VersionConflict):
                raise outcome
        return {
            partition
            for partition, outcome in zip(writes, outcomes, strict=True)
            if isinstance(outcome, VersionConflict)
        }

    @property
    def _timeout_s(self) -> float:
        return shared_timeout_s(self._view)


def _put(owner: bytes, position: int) -> _Mutation:
    return PUT, item_key(POSITION, digest_of(owner)), position.to_bytes(8)


def _mutations(owner: bytes, before: Standing, after: Standing) -> list[_Mutation]:
    mutations = [] if after.position == before.position else [_put(owner, after.position)]
    if after.pending != before.pending:
        key = item_key(_PENDING, digest_of(owner))
        mutations.append((DELETE, key, b"") if after.pending is None else (PUT, key, _encode(after.pending)))
    return mutations
