"""Writes the consumer groups into a backup.

They are read from the same cut as the timelines. So whatever a position counts as done is in the backup, with all that
the work has made. Only positions are kept: cursors and leases mean nothing in another cluster, where a group compares
the versions of all owners, and so needs no pending entries either. Hence these files have no names of owners.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass, replace

import msgspec

from ....access.catalog.erasure_records import erased_timeline
from ....access.consumers.groups import Group, list_timeline
from ....access.consumers.membership import Membership
from ....access.consumers.positions import POSITION, RECORD, PartitionRecord
from ....access.consumers.work_keys import RESTORED
from ....infra.scripting.drive import drive
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.keys import bucket_of, item_key, split_item_key
from ....model.messages import PUT, TimelineState
from ....nodes.replica.state.rows import VERSION_BYTES, decode_row
from ..archive.cold_files import RateLimiter
from ..archive.dump import DumpPosition
from ..archive.format import GroupRow, SavedGroup, SavedGroups, encode_group_rows
from ..archive.target import BackupFile
from ..salvage.survivors import LoneDump, LoneReplica
from .bucket_reader import PartWriter
from .cut import Cut
from .cut_dump import CutDump
from .order import BackupOrder

_FILE_ROWS = 100_000
_DUMP_BYTES = 64 << 10  # a dump goes on with other timelines, which are of no use here

_Item = tuple[int, bytes, bytes]  # timestamp, id, value


@dataclass(slots=True)
class GroupsWriter:
    """Writes the files of groups, numbered like the `parts`. `lone`: the replicas that are read without a majority."""

    view: View
    transport: Transport
    order: BackupOrder
    lone: Sequence[LoneReplica]
    limiter: RateLimiter
    cut: Cut
    parts: PartWriter

    async def write(self) -> SavedGroups | None:
        """Return what the manifest needs, None if there is nothing. Raises Unavailable."""
        groups = []
        for path in sorted({path.decode() async for _, path, _ in self._items(list_timeline(self.view))}):
            if saved := await self._write_group(Group(self.view, *path.split("/"))):
                groups.append(saved)
        records = self._items(erased_timeline(self.view))
        erased = await self._write_rows(GroupRow(0, name, value) async for _, name, value in records)
        return SavedGroups(groups, erased) if groups or erased else None

    async def _write_group(self, group: Group) -> SavedGroup | None:
        """Return None for a group that has not begun: its workers create it again."""
        async for _, _, value in self._items(group.membership_timeline):
            found = msgspec.msgpack.decode(value, type=Membership)
            if found.is_ready or RESTORED in found.generation:
                files = await self._write_rows(self._positions(group, found.generation))
                return SavedGroup(group.table, group.name, found.generation, found.created_us, files)
        return None

    async def _positions(self, group: Group, generation: str) -> AsyncIterator[GroupRow]:
        for partition, timeline in enumerate(group.positions.timelines[: group.positions.count]):
            async for kind, digest, value in self._items(timeline, first=item_key(RECORD)):
                if kind == POSITION:
                    yield GroupRow(partition, digest, value)
                elif kind == RECORD and msgspec.msgpack.decode(value, type=PartitionRecord).generation != generation:
                    break  # it is being reset: better to hand out too much

    async def _write_rows(self, rows: AsyncIterator[GroupRow]) -> list[BackupFile]:
        files, waiting = [], []
        async for row in rows:
            waiting.append(row)
            if len(waiting) == _FILE_ROWS:
                files.append(await asyncio.to_thread(self._store, waiting))
                waiting = []
        return [*files, await asyncio.to_thread(self._store, waiting)] if waiting else files

    def _store(self, rows: list[GroupRow]) -> BackupFile:
        file = f"{self.order.name}/groups-{self.parts.next_number():05d}.arrow"
        return self.order.target.write(file, [encode_group_rows(rows)])

    async def _items(self, timeline: bytes, *, first: bytes = b"") -> AsyncIterator[_Item]:
        """Yield the items of an internal timeline, oldest first. Those from the key `first` on go before the rest."""
        dump = self._dump_of(timeline)
        is_first = True
        async for state in self._installments(dump, DumpPosition(timeline)):
            if first and is_first:
                is_first = False
                last = self._installments(dump, DumpPosition(timeline, state.version, first)) if state.more else None
                for installment in [state] if last is None else [installment async for installment in last]:
                    for item in _items_in(installment, first, b""):
                        yield item
            for item in _items_in(state, b"", first):
                yield item

    def _dump_of(self, timeline: bytes) -> LoneDump | CutDump:
        bucket, calls = bucket_of(timeline), self.order.settings.calls
        if lone := next((one for one in self.lone if one.buckets[bucket]), None):
            calls = replace(calls, scan_bytes=min(calls.scan_bytes, _DUMP_BYTES))
            return LoneDump(self.view, lone, calls, follows_links=False)
        cut = next(one for one in self.cut.values() if one.buckets[bucket])
        return CutDump(self.view, cut, calls, only=[timeline])

    async def _installments(self, dump: LoneDump | CutDump, start: DumpPosition) -> AsyncIterator[TimelineState]:
        """Yield the installments of the timeline at `start`."""
        place: DumpPosition | None = start
        while place is not None and place.cursor == start.cursor:
            states, place = await drive(dump.page(place), self.transport)
            if states and states[0].timeline == start.cursor:
                await self.limiter(states[0].nbytes())
                yield states[0]


def _items_in(state: TimelineState, low: bytes, high: bytes) -> Iterator[_Item]:
    """Yield the items with low <= key < high (b"": no bound)."""
    for name, row in zip(state.row_keys, state.rows, strict=True):
        key, (_, kind, value) = name[:-VERSION_BYTES], decode_row(row)
        if kind == PUT and low <= key and (not high or key < high):
            yield (*split_item_key(key), value)
