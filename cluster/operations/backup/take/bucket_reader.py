"""Reads some buckets into parts of a backup: one subtask of it.

They come from a cut, or from a survivor. A bucket counts only when all files that its links name are in the backup.
Memory holds one part, and a few of the one before (`reuse.py`), whatever the size of a bucket or of a timeline.

A task gives its parts random numbers. So one that was thought dead can't replace a part that counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from ....infra.scripting.drive import drive
from ....infra.scripting.subtasks import TaskContext
from ....model.blocks.link import Link
from ....model.keys import bucket_of, is_internal, is_parts_table, is_system, table_in
from ....model.messages import TimelineState
from ....model.timelines.backed_up import is_backed_up
from ..archive.dump import CutLost, DumpPosition
from ..archive.format import BackupPart, ColdFile, StoredState, encode_part
from ..archive.reader import links_of
from ..archive.target import Target
from ..salvage.survivors import LoneDump, LoneReplica, Survey
from .cold_copies import ColdCopier, Copies, Earlier, NamedFile, files_named_by
from .cut import GroupCut
from .cut_dump import CutDump
from .erased_names import Erased, NameFilter
from .order import BackupOrder
from .own_folder import unused_numbers
from .reuse import EarlierBackup
from .waiting_parts import WaitingParts

_OBJECT_BYTES = 100  # memory for a row, or an entry's request ids, in addition to its bytes

_State = TimelineState | StoredState


class PartWriter:
    """Writes the parts of the backup `name`, with the numbers after `last`."""

    def __init__(self, target: Target, name: str, last: int = 0) -> None:
        self._target = target
        self._name = name
        self._last = last

    def next_number(self) -> int:
        self._last += 1
        return self._last

    def store(self, states: Sequence[_State], number: int = 0) -> BackupPart:
        """Write a part, by default under the next number. Blocks."""
        number = number or self.next_number()
        timelines, items = encode_part(states)
        return BackupPart(
            self._target.write(f"{self._name}/timelines-{number:05d}.arrow", [timelines]),
            self._target.write(f"{self._name}/items-{number:05d}.arrow", [items]),
            sum(isinstance(state, StoredState) or not state.before for state in states),
            sum(state.items if isinstance(state, StoredState) else len(state.rows) for state in states),
        )


class BucketSubtask(NamedTuple):
    """The `source` of a subtask with its buckets, and the `replica` of a cut that they are read from, while it is well.

    `earlier_parts`: of the backup before, with these buckets. `stored`: cold files that this backup has already.
    `gone`: those that one from survivors does without. `earlier_files`: about the others. `writer`: that of the job,
    for a subtask in its process. `erased`: the timelines that may be left out.
    """

    source: GroupCut | LoneReplica
    replica: int
    earlier_parts: Sequence[BackupPart]
    stored: Mapping[str, ColdFile]
    gone: Mapping[str, str]
    earlier_files: Earlier
    writer: PartWriter
    survey: Survey
    erased: Erased


@dataclass(slots=True)
class BucketsRead:
    """The result of a subtask. The counts are as in `BackupReport`.

    `copies`: its `files` are those that links of the buckets have named. `damage`: of the backup before. Of a backup
    from survivors: `unreadable`, timelines of which damaged rows were left out; `with_links`, buckets whose system
    timeline was found; `incomplete`, buckets whose links name a file that is gone.
    """

    parts: list[BackupPart] = field(default_factory=list)
    copies: Copies = field(default_factory=Copies)
    storage_bytes: int = 0
    timelines_reused: int = 0
    most_items: int = 0
    damage: str = ""
    unreadable: set[bytes] = field(default_factory=set)
    with_links: set[int] = field(default_factory=set)
    incomplete: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _Bucket:
    """A bucket that is being read. `states`: not yet in a part. `is_large`: it has parts of its own."""

    number: int
    names: NameFilter
    states: list[_State] = field(default_factory=list)
    nbytes: int = 0
    is_large: bool = False
    files: dict[str, NamedFile] = field(default_factory=dict)
    rows_of: dict[bytes, int] = field(default_factory=dict)  # of the last timeline, in earlier installments


async def read_buckets(order: BackupOrder, subtask: BucketSubtask, context: TaskContext) -> BucketsRead:
    """A subtask. Its progress is buckets, timelines and items. Raises CutLost, Unavailable, Corrupt."""
    earlier = await asyncio.to_thread(EarlierBackup, order.target, subtask.earlier_parts)
    return await _BucketReader(order, subtask, context, earlier).run()


class _BucketReader:
    """Carries out one `read_buckets`."""

    def __init__(
        self, order: BackupOrder, subtask: BucketSubtask, context: TaskContext, earlier: EarlierBackup
    ) -> None:
        self.order = order
        self.subtask = subtask
        self.context = context
        self.settings = order.settings
        self.earlier = earlier
        self.limiter = order.limiter(context)
        self.copier = ColdCopier(order, context, self.limiter, subtask.earlier_files)
        self.copier.cold.absent = subtask.survey.absent_cold_nodes
        self.report = BucketsRead(copies=self.copier.copies)
        self.writer = PartWriter(order.target, order.name, unused_numbers()) if context.is_task else subtask.writer
        self.waiting: list[_State] = []  # of complete buckets, not yet in a part
        self.waiting_bytes = 0
        self.parts_for_groups = WaitingParts()

    async def run(self) -> BucketsRead:
        source, calls = self.subtask.source, self.settings.calls
        dump: LoneDump | CutDump
        if isinstance(source, LoneReplica):
            dump = LoneDump(self.context.view, source, calls)
        else:
            dump = CutDump(self.context.view, source, calls, self.subtask.replica, ids_since_us=self.order.ids_since_us)
        place: DumpPosition | None = dump.start
        bucket: _Bucket | None = None
        while place is not None:
            known = await asyncio.to_thread(self.earlier.offer, place.cursor, source.buckets.item)
            states, place = await drive(dump.page(place, known), self.context.transport)
            bucket = await self._take_page(states, bucket)
            if place is not None:
                self._report_progress(bucket_of(place.cursor))
        if bucket is not None:
            await self._finish(bucket)
        await self._flush()
        if isinstance(dump, LoneDump):
            self.report.unreadable = dump.unreadable
        self.report.damage = self.earlier.damage
        self._report_progress(len(source.buckets))
        return self.report

    def _report_progress(self, next_bucket: int) -> None:
        timelines = sum(part.timeline_count for part in self.report.parts) + len(self.waiting)
        items = sum(part.item_count for part in self.report.parts)
        self.context.progress((int(self.subtask.source.buckets[:next_bucket].sum()), timelines, items))

    # ------------------------------------------------------------ buckets

    async def _take_page(self, states: list[TimelineState], bucket: _Bucket | None) -> _Bucket | None:
        """Add the states of a page. Return the last bucket, which may continue after it."""
        size = 0
        for start, of_table in groupby(self.earlier.fill_in(states), _bucket_and_table):
            if bucket is None or bucket.number != bucket_of(start):
                if bucket is not None:
                    await self._finish(bucket)
                bucket = _Bucket(bucket_of(start), NameFilter(self.subtask.erased))
            if kept := self._kept(bucket, list(of_table)):
                size += self._add(bucket, kept)
        self.report.storage_bytes += size
        await self.limiter(size)
        if bucket is not None and bucket.nbytes >= self.settings.part_bytes:
            await self._flush()
            await self._write_part(bucket.states)
            bucket.states, bucket.nbytes, bucket.is_large = [], 0, True
        return bucket

    def _kept(self, bucket: _Bucket, states: list[_State]) -> list[_State]:
        """Return what the backup is to have of some states of one table."""
        table = table_in(states[0].timeline)
        if is_internal(table):
            states = [one for one in states if isinstance(one, StoredState) or is_backed_up(one.timeline)]
        if is_parts_table(table):
            states = [one if isinstance(one, StoredState) else self.parts_for_groups.left_out(one) for one in states]
        return [kept for one in states for kept in bucket.names.take(one)] if self.subtask.erased else states

    def _add(self, bucket: _Bucket, states: list[_State]) -> int:
        """Add some states of one table, and return their size."""
        size = rows = objects = 0
        for state in states:
            if isinstance(state, StoredState):
                size, rows = size + state.size, rows + state.items
                objects += state.items  # as it will be in a restore
                self.report.timelines_reused += 1
                continue
            if state.more or state.timeline in bucket.rows_of:
                state.before = bucket.rows_of.get(state.timeline, 0)
                bucket.rows_of = {state.timeline: state.after}
            size, rows = size + state.nbytes(), rows + len(state.rows)
            objects += len(state.request_ids)
        bucket.states += states
        bucket.nbytes += size + _OBJECT_BYTES * (len(states) + rows + objects)
        if is_system(states[0].timeline):
            installments = [state for state in states if isinstance(state, TimelineState)]  # links are never reused
            self._add_links(bucket, [link for installment in installments for link in links_of(installment)])
        elif not is_parts_table(table_in(states[0].timeline)):
            self.report.most_items += rows
        return size

    def _add_links(self, bucket: _Bucket, links: list[Link]) -> None:
        self.report.with_links.add(bucket.number)
        bucket.files |= files_named_by(links, self.context.view.routing)
        self.report.most_items += sum(
            block.rows for link in links if not is_parts_table(link.table) for block in link.blocks
        )

    async def _finish(self, bucket: _Bucket) -> None:
        """Complete a bucket: see to its cold files, and keep its states."""
        if bucket.files:
            await self._copy_files(bucket)
        self.waiting += bucket.states
        self.waiting_bytes += bucket.nbytes
        if self.waiting_bytes >= self.settings.part_bytes or bucket.is_large:
            await self._flush()

    async def _copy_files(self, bucket: _Bucket) -> None:
        """Those of a cut are stored already, unless another majority has an open link. Raises CutLost."""
        copies, subtask = self.copier.copies, self.subtask
        copies.files |= {file: subtask.stored[file] for file in bucket.files if file in subtask.stored}
        copies.gone |= {file: subtask.gone[file] for file in bucket.files if file in subtask.gone}
        await self.copier.copy(bucket.files)
        missing = bucket.files.keys() - copies.files.keys()
        if missing and isinstance(subtask.source, LoneReplica):
            self.report.incomplete.add(bucket.number)
        elif unforeseen := missing - subtask.gone.keys():
            raise CutLost(f"the links of bucket {bucket.number} refer to {min(unforeseen)}, which is gone")

    # ------------------------------------------------------------ parts

    async def _flush(self) -> None:
        """Write the waiting states as a part."""
        if self.waiting:
            await self._write_part(self.waiting)
            self.waiting, self.waiting_bytes = [], 0

    async def _write_part(self, states: Sequence[_State]) -> None:
        await asyncio.to_thread(self.order.check_lease, self.context)
        self.report.parts.append(await asyncio.to_thread(self.writer.store, states, self.writer.next_number()))


def _bucket_and_table(state: _State) -> bytes:
    """Return how the key of a timeline begins."""
    return state.timeline[: 5 + state.timeline[4]]
