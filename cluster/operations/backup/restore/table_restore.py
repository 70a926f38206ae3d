"""Restores one table, or one timeline, from a backup into a running cluster, by ordinary conditional writes.

The unit is the timeline: it gets exactly the items of the backup, or is left as it is. Each write is conditional on the
version at which the timeline was compared, so nothing that a client writes meanwhile is overwritten.

A long timeline takes several writes, of chunks that are the same in every run. A timeline that holds exactly the first
chunks, one in each of its last versions, was left by an interrupted restore, and is continued. So no record is needed.

Items are written in their original order, since consumers and watches get them by version, and within a version by key.
So a chunk ends before an item with a lower key, and at the position of each consumer group.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any

from ....access.catalog.horizon_lowering import explained_horizons
from ....access.chunks.joining import LACKS_CHUNKS, ChunkJoiner
from ....access.large.upload import large_in, write_large
from ....access.requests.current_versions import current_versions
from ....access.requests.read_requests import PageResults, ReadQueries
from ....access.requests.reads_and_writes import WriteRequest, write
from ....access.requests.single_calls import read_stored_pages
from ....base.support.formatting import instant
from ....errors import Expired, InvalidRequest, TimeTierError, Unavailable, VersionConflict
from ....infra.scripting.drive import drive
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.keys import (
    MIN_TIMESTAMP,
    item_key,
    owner_bytes,
    owner_text,
    split_item_key,
    split_timeline,
    table_bytes,
    timeline_key,
    timestamp_floor,
)
from ....model.messages import PUT, WIPE
from ....model.timelines.heads import MIN_CHUNK_KEY_BYTES, REFERENCE, checksum_of, head_of, is_in_chunks, length_of
from ....model.timelines.packed_items import Item
from ..archive.cold_files import RateLimiter, rate_limiter
from ..archive.format import Manifest
from ..archive.reader import ColdSource, require_all
from ..archive.table_items import TableItems
from ..archive.target import Target
from ..salvage.salvage import describe_losses
from ..upkeep.contents import latest_with_items
from .erased_since import ErasedSince
from .group_restore import TableGroups
from .new_versions import NewVersions, RaiseBase
from .policies import PolicyPlan, SetPolicy

CHUNK_ITEMS = 900
_CHUNK_BYTES = 1 << 20
_GROUP_TIMELINES = 250  # handled at once,
_GROUP_ITEMS = 5_000  # if their first chunks have no more items
_GROUP_BYTES = 4 << 20  # and bytes than this
_TIMEOUT_S = 60.0
_PAUSE_S = 0.2
_EXAMPLES = 10

_Chunk = list[tuple[bytes, bytes, int]]  # key, stored value, and version in the backup


@dataclass(frozen=True, slots=True)
class TableChoice:
    """What to restore. `owner`: None for all. `into`: another name for the table.

    `overwrite`: replace timelines that have other items now. `undelete`: bring back timelines that are empty now, in
    `table` or in `into`. `include_erased`: bring back owners who were erased since the backup.
    """

    table: str
    owner: str | bytes | None = None
    into: str | None = None
    overwrite: bool = False
    undelete: bool = False
    include_erased: bool = False


@dataclass(slots=True)
class TableRestoreReport:
    """Result of restoring a table.

    Timelines: `restored`; `unchanged`, as in the backup already; and left out: `changed` since, or `deleted` since.
    `timelines_left_out`: for any reason; `left_out`: the first of their owners.
    `items`: written. `items_expired`: not written, since they are older than the table's retention. `errors`: why other
    items can't come back. `groups`: the consumer groups that have come back, as TABLE/NAME. `policies`: the one that
    the table has got from the backup, if any. `erased`: timelines of owners who were erased since the backup,
    `erased_owners` the first of these. They stay out unless `include_erased`. That is the expected result, so they are
    in `left_out` only if chosen by `owner`.
    """

    name: str
    table: str
    into: str
    restored: int = 0
    unchanged: int = 0
    changed: int = 0
    deleted: int = 0
    left_out: list[str] = field(default_factory=list)
    items: int = 0
    items_expired: int = 0
    seconds: float = 0.0
    warnings: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    policies: dict[str, dict[str, Any]] = field(default_factory=dict)
    erased: int = 0
    erased_owners: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    timelines_left_out: int = 0

    @property
    def ok(self) -> bool:
        """Whether all has come back that should."""
        return not (self.left_out or self.errors)


@dataclass(slots=True)
class _Timeline:
    """A timeline that is being restored. `chunk`: the next one, [] at the end. `version`: as last seen or written.

    `positions`: of each consumer group in the backup. `done`: the new versions that these stand for.
    """

    owner: bytes
    key: bytes
    rest: Generator[_Chunk, None, None]
    chunk: _Chunk
    positions: list[int]
    done: list[int]
    version: int = 0
    wipes: bool = False

    def advance(self) -> None:
        self.chunk = next(self.rest, [])

    def note_written(self, old: int, new: int) -> None:
        """Record that the backup's items up to the version `old` are there at the version `new`."""
        self.done = [new if old <= position else done for position, done in zip(self.positions, self.done, strict=True)]


async def restore_table(
    view: View,
    transport: Transport,
    target: Target,
    manifest: Manifest,
    choice: TableChoice,
    *,
    set_policy: SetPolicy | None = None,
    raise_base: RaiseBase | None = None,
    elsewhere: Target | None = None,
    bytes_per_s: float = 0.0,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> TableRestoreReport:
    """Restore a table or a timeline.

    `progress`: called with (parts done, total). `set_policy`: see `PolicyPlan`. `raise_base`: see `NewVersions`.

    Raises InvalidRequest, and then nothing was written; Corrupt, Unavailable, OutcomeUnknown: run it again.
    """
    began_s = view.now()
    into = choice.table if choice.into is None else choice.into
    table, _ = table_bytes(choice.table), table_bytes(into)
    owner = None if choice.owner is None else owner_bytes(choice.owner)
    plan, versions = PolicyPlan(set_policy), NewVersions(view, transport, raise_base, manifest, into)
    await drive(plan.add_table(view, manifest, choice.table, into), transport)
    await asyncio.to_thread(require_all, target, manifest)
    saved = [one for one in manifest.saved_groups.groups if one.table == choice.table and owner is None]
    groups = await asyncio.to_thread(TableGroups, view, target, manifest, saved, into)
    source = await asyncio.to_thread(ColdSource, target, manifest, elsewhere)
    erased = await asyncio.to_thread(ErasedSince, target, manifest)
    report = TableRestoreReport(manifest.name, choice.table, into, warnings=erased.warnings)
    limiter = rate_limiter(bytes_per_s, view.now)
    with closing(source), closing(TableItems(target, manifest, source, [table], owner)) as items:
        run = _TableRestore(view, transport, choice, items, groups, erased, plan, versions, report, limiter)
        is_found = False
        while timelines := await asyncio.to_thread(items.next_timelines):
            is_found, owners = True, [split_timeline(timeline)[2] for timeline in timelines]
            for start in range(0, len(owners), _GROUP_TIMELINES):
                await run.restore(owners[start : start + _GROUP_TIMELINES])
                progress(items.parts_done, len(manifest.parts))
    await drive(groups.release(), transport)
    report.groups = sorted(f"{into}/{group.name}" for group in groups.held.values())
    if not (run.has_seen_items or report.items_expired or run.items_refused or report.errors):
        whose = "" if owner is None else f" of {owner_text(owner)}"
        lack = f"backup {manifest.name} has no {'item' if is_found else 'timeline'}{whose} in table {choice.table!r}"
        if other := await asyncio.to_thread(latest_with_items, target, manifest, choice.table, owner):
            lack += f"; the backup of {instant(other.began_us)} has some: pass --name {other.name}"
        if not report.restored:
            raise InvalidRequest(lack)
        report.warnings.append(lack)
    report.warnings += describe_losses(manifest)
    if run.items_refused:
        report.errors.append(
            f"table {into!r} refuses {run.items_refused:,} items that its retention would keep, since it still has the "
            "horizon of a shorter one: run `timetier sink`, which lowers it, and restore again"
        )
    if report.items_expired:
        report.warnings.append(
            f"{report.items_expired:,} items have expired in table {into!r} since the backup: to get them, raise its "
            "retention and run `timetier sink` first, or restore --as a table that you have given a longer retention"
        )
    report.warnings += plan.warnings
    report.seconds = view.now() - began_s
    return report


@dataclass
class _TableRestore:
    """Compares and writes the timelines of one `restore_table`."""

    view: View
    transport: Transport
    choice: TableChoice
    items: TableItems
    consumers: TableGroups
    erased: ErasedSince
    plan: PolicyPlan
    versions: NewVersions
    report: TableRestoreReport
    limiter: RateLimiter
    has_seen_items: bool = False  # in the backup
    items_refused: int = 0  # by a horizon that the table's policy does not explain
    kept_from: bytes = b""  # the item key where its retention ends
    explained: bytes = b""  # the highest horizon of that

    async def restore(self, owners: list[bytes]) -> None:
        keys = self._keys(self.report.into, owners)
        floors = await self._floors(keys)
        group: list[_Timeline] = []
        count = size = 0
        for owner, key in zip(owners, keys, strict=True):
            positions = self.consumers.positions_of(owner)
            one = _Timeline(owner, key, self._chunks(owner, floors[key]), [], positions, [0] * len(positions))
            one.advance()
            self.has_seen_items |= bool(one.chunk)
            group.append(one)
            count, size = count + len(one.chunk), size + _size(one.chunk)
            if count >= _GROUP_ITEMS or size >= _GROUP_BYTES or owner == owners[-1]:
                await self._restore_group(group, floors)
                group, count, size = [], 0, 0

    async def _restore_group(self, group: list[_Timeline], floors: dict[bytes, bytes]) -> None:
        choice, report = self.choice, self.report
        pages = await self._read([one.key for one in group], b"", [len(one.chunk) + 1 for one in group])
        deleted = await self._deleted_in_the_original([one.owner for one in group])
        await drive(self.erased.ask_cluster(self.view), self.transport)
        if self.has_seen_items:
            await drive(self.consumers.hold(), self.transport)
        wanted = deque[_Timeline]()
        for at, one in enumerate(group):
            one.version, has_items = pages.versions[at], bool(pages.items[at])
            is_deleted = one.owner in deleted or (one.version > 0 and not (has_items or pages.more[at]))
            has_backup = bool(one.chunk)
            is_erased = self.erased.has(choice.table, one.owner, report.into)
            if refused := self._refused(one, floors[one.key]):
                if not is_erased or self._note_erased(one):
                    self.items_refused += refused
                    self._leave_out(one)  # with a part of its items, the next restore would find it changed
                continue
            is_beginning = await self._skip_what_is_there(one, pages[at : at + 1])
            if is_beginning and not one.chunk:
                report.unchanged += 1
            elif is_erased and not self._note_erased(one):
                continue
            elif is_deleted and has_backup and not choice.undelete:
                report.deleted += 1
                self._leave_out(one)
            elif is_beginning:
                wanted.append(one)
            elif choice.overwrite:
                one.rest.close()
                one.rest, one.wipes = self._chunks(one.owner, floors[one.key], counts=False), True
                one.advance()
                wanted.append(one)
            else:
                report.changed += 1
                self._leave_out(one)
        if wanted:  # a restore that writes nothing sets nothing
            report.policies |= await self.plan.apply()
            await self.versions.apply()
        while wanted:
            # Those that have begun come first, so that few of them hold a long chunk.
            some, count, size = [], 0, 0
            while wanted and count < _GROUP_ITEMS and size < _GROUP_BYTES:
                some.append(one := wanted.popleft())
                count, size = count + len(one.chunk), size + _size(one.chunk)
            wanted.extendleft(await self._write(some))
        await drive(self.consumers.save((one.owner, one.done) for one in group), self.transport)

    def _refused(self, one: _Timeline, floor: bytes) -> int:
        """Return how many items of a timeline lie below `floor`, although the table's retention would keep them."""
        if floor <= self.explained:
            return 0
        return sum(self.kept_from <= key < floor for key, _, _ in self._history(one.owner, counts=False))

    def _chunks(self, owner: bytes, floor: bytes, *, counts: bool = True) -> Generator[_Chunk, None, None]:
        """Yield a timeline's items in the backup from `floor` on. `counts`: note those below it.

        These count towards the length of a chunk, so that a later run, with a higher floor, cuts at the same places.
        """
        positions = sorted(self.consumers.positions_of(owner))
        chunk: _Chunk = []
        count = size = last_passed = 0
        last_key = b""
        for key, value, version in self._history(owner, counts=counts):
            passed = bisect_left(positions, version)
            if count >= CHUNK_ITEMS or size >= _CHUNK_BYTES or key < last_key or passed != last_passed:
                if chunk:
                    yield chunk
                chunk, count, size = [], 0, 0
            count, size, last_key, last_passed = count + 1, size + len(key) + length_of(value), key, passed
            if key < floor:
                self.report.items_expired += counts and (floor <= self.explained or key < self.kept_from)
            else:
                chunk.append((key, value, version))
        if chunk:
            yield chunk

    def _history(self, owner: bytes, *, counts: bool) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield key, stored value and version. A large value in the old format comes whole, when its last row does."""
        with closing(ChunkJoiner[bytes]()) as joiner:
            for key, value, version in self.items.history(self._in_backup(owner)):
                may_be_old = len(key) >= MIN_CHUNK_KEY_BYTES or value.startswith(REFERENCE)
                if not (may_be_old and is_in_chunks(split_item_key(key)[1], value)):
                    yield key, value, version
                elif joined := joiner.add(owner, *split_item_key(key), value, key):
                    yield *joined, version
            if joiner.incomplete and counts:
                self.report.errors.append(f"an item of {owner_text(owner)} is left out: {LACKS_CHUNKS}")

    async def _skip_what_is_there(self, one: _Timeline, page: PageResults) -> bool:
        """Advance past the chunks that the timeline has. Return whether it has nothing else, and may get the rest.

        The timeline is read by key and the backup by version, so sums of hashes are compared. In a second sum each hash
        is multiplied by its item's version.
        """
        count = total = weighted = 0
        while True:
            for item in (items := page.items[0]):
                hashed = _hash(_key_of(item), item.value)
                count, total, weighted = count + 1, total + hashed, weighted + hashed * item.version
            if not page.more[0]:
                break
            if not items:
                return False
            page = await self._read([one.key], _key_of(items[-1]), [CHUNK_ITEMS])
            if page.versions[0] != one.version:
                return False
        sums, reached = [], []  # of each chunk
        while count > 0 and one.chunk:
            count -= len(one.chunk)
            sums.append(sum(_hash(key, value) for key, value, _ in one.chunk))
            reached.append(one.chunk[-1][2])
            one.advance()
        if count or total != sum(sums):
            return False
        first = one.version - len(sums) + 1
        if weighted == sum(version * hashed for version, hashed in enumerate(sums, first)):
            for version, old in enumerate(reached, first):
                one.note_written(old, version)
            return True
        if not one.chunk:
            one.note_written(reached[-1], one.version)
        return not one.chunk

    async def _deleted_in_the_original(self, owners: list[bytes]) -> set[bytes]:
        """Return the owners that a copy of the table would bring back: they had items, and have none now."""
        table = self.choice.table
        if self.choice.undelete or table == self.report.into:
            return set()
        if self.view.routing.topology.policy(table) is None:
            raise InvalidRequest(
                f"this cluster has no table {table!r}, so it can't tell which of its owners were erased since the "
                "backup: pass --undelete to bring back all of them"
            )
        pages = await self._read(self._keys(table, owners), b"", [1] * len(owners))
        columns = zip(owners, pages.versions, pages.items, pages.more, strict=True)
        return {owner for owner, version, items, more in columns if version and not (items or more)}

    async def _write(self, timelines: list[_Timeline]) -> list[_Timeline]:
        """Write the next chunk of each timeline. Return those that have more."""
        requests = []
        for one in timelines:
            rows = [(b"", b"", 0)] * one.wipes + one.chunk  # the old items go as the first new ones come
            kinds = bytes([WIPE] * one.wipes + [PUT] * len(one.chunk))
            keys, values = [row[0] for row in rows], [self._whole(one.owner, row[1]) for row in rows]
            requests.append(WriteRequest(one.key, kinds, keys, values, if_version=one.version))
        await self.limiter(sum(request.size_bytes for request in requests))
        outcomes = await self._apply(requests)
        going_on = []
        for one, outcome in zip(timelines, outcomes, strict=True):
            if isinstance(outcome, VersionConflict):
                self.report.changed += 1
                self._leave_out(one)
            elif isinstance(outcome, Expired):  # the horizon has risen meanwhile, or is being lowered
                floor = timestamp_floor(outcome.expired_before)
                await self._ask_policy()
                if refused := self._refused(one, floor):
                    self.items_refused += refused
                    self._leave_out(one)
                    continue
                self._skip_below(one, floor)
                going_on += [one] if one.chunk or one.wipes else []
            elif isinstance(outcome, TimeTierError):
                raise outcome
            else:
                self.report.items += len(one.chunk)
                one.version, one.wipes = outcome, False
                if one.chunk:
                    one.note_written(one.chunk[-1][2], outcome)
                one.advance()
                self.report.restored += not one.chunk
                going_on += [one] if one.chunk else []
        return going_on

    def _skip_below(self, one: _Timeline, floor: bytes) -> None:
        """Count the items of the next chunk that have expired, and leave them out."""
        kept = [row for row in one.chunk if row[0] >= floor]
        self.report.items_expired += len(one.chunk) - len(kept)
        one.chunk = kept or next(one.rest, [])

    async def _apply(self, requests: list[WriteRequest]) -> list[int | TimeTierError]:
        """Return the outcome of each request. Those without large values go in one batch."""
        small = {at: request for at, request in enumerate(requests) if not large_in(request)}
        found = await drive(write(self.view, list(small.values()), _TIMEOUT_S, any_time=True), self.transport)
        outcomes = dict(zip(small, found, strict=True))
        for at, request in enumerate(requests):
            if at not in small:
                try:
                    outcomes[at] = await drive(
                        write_large(self.view, request, _TIMEOUT_S, any_time=True), self.transport
                    )
                except (VersionConflict, Expired) as refusal:
                    outcomes[at] = refusal
        return [outcomes[at] for at in range(len(requests))]

    def _in_backup(self, owner: bytes) -> bytes:
        return self.items.timeline_of(self.choice.table.encode(), owner)

    def _whole(self, owner: bytes, stored: bytes) -> bytes:
        head = head_of(stored)
        return stored if head is None else self.items.large_value(self._in_backup(owner), head)

    def _note_erased(self, timeline: _Timeline) -> bool:
        """Count a timeline whose owner was erased since the backup. Return whether it is wanted nevertheless."""
        choice, report = self.choice, self.report
        report.erased += 1
        if len(report.erased_owners) < _EXAMPLES:
            report.erased_owners.append(timeline.owner.decode(errors="backslashreplace"))
        if choice.include_erased:
            return True
        timeline.rest.close()
        if choice.owner is not None:
            self._leave_out(timeline)
        return False

    def _leave_out(self, one: _Timeline) -> None:
        one.rest.close()
        self.report.timelines_left_out += 1
        if len(self.report.left_out) < _EXAMPLES:
            self.report.left_out.append(one.owner.decode(errors="backslashreplace"))

    async def _floors(self, keys: list[bytes]) -> dict[bytes, bytes]:
        """Return for each timeline the item key below which its items have expired. Raises Unavailable."""
        horizons: dict[bytes, int] = {}
        ends_s = self.view.now() + _TIMEOUT_S
        while True:
            unknown = [key for key in keys if key not in horizons]
            found = await drive(current_versions(self.view, unknown, self.view.settings.timeout_s), self.transport)
            horizons |= found.horizons
            if len(horizons) == len(keys):
                await self._ask_policy()
                return {key: max(timestamp_floor(horizon), self.kept_from) for key, horizon in horizons.items()}
            if self.view.now() > ends_s:
                raise Unavailable("the storage nodes can't tell which items have expired: run the command again")
            await self._read(unknown, b"", [1] * len(unknown))  # finds out which replicas respond, and what has moved
            await asyncio.sleep(_PAUSE_S)

    async def _ask_policy(self) -> None:
        """Find out what the table's retention keeps at present."""
        into, bounds = self.report.into, (MIN_TIMESTAMP, MIN_TIMESTAMP)
        planned = self.plan.policies.get(into)
        policy = self.view.routing.topology.policy(into) if planned is None else planned.policy()
        if policy is not None:
            bounds = await drive(explained_horizons(self.view, policy), self.transport)
        self.kept_from, self.explained = map(timestamp_floor, bounds)

    async def _read(self, keys: list[bytes], before: bytes, limits: list[int]) -> PageResults:
        queries = ReadQueries(keys, [before] * len(keys), limits)
        return await drive(read_stored_pages(self.view, queries, _TIMEOUT_S), self.transport)

    def _keys(self, table: str, owners: Iterable[bytes]) -> list[bytes]:
        return [timeline_key(table.encode(), owner, self.view.routing.topology.buckets) for owner in owners]


def _key_of(item: Item) -> bytes:
    return item_key(item.timestamp, item.id)


def _hash(key: bytes, stored: bytes) -> int:
    """Return the same for equal items. Their values may have different heads, or only one of them any."""
    head = head_of(stored)
    return int.from_bytes(blake2b(key + (checksum_of(stored) if head is None else head.checksum)).digest())


def _size(chunk: _Chunk) -> int:
    return sum(len(key) + length_of(value) for key, value, _ in chunk)
