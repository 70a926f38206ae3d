"""Files and links of a run: add blocks to the files of their cold group, and link them once that is safe. *Pure*.

When a batch of files is full (`file_batch.py`), or no more blocks will be added, it is copied to its cold nodes one
after the other. Its links are written only when all of these nodes have all its files on disk, verified. The links of a
bucket go in one conditional write to the bucket's system timeline, or in a chain of them. The condition is the version
at which the bucket was scanned, or the version left by the previous write.

Before each copy and each batch of links the run checks that no later run has begun. This only saves a stale run useless
work. What makes a stale run harmless, even if it is paused right after the check, is that cold nodes reject its epoch
and that its links are conditional.

A file for an object store is sent to one node. No later run can count on finding it in a listing, so it is noted in the
record of the runs while its links are being written: if this run ends there, the next one fences them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ...access.requests.reads_and_writes import WriteRequest, write
from ...errors import TimeTierError, TooLarge, Unavailable, VersionConflict
from ...infra.scripting.effects import Script, side_by_side
from ...model.blocks.block import FileBuilder, checksum, encode_blocks
from ...model.blocks.link import MAX_LINK_BYTES, Block, Link, encode_link
from ...model.blocks.rows import Rows
from ...model.blocks.striping import Striping
from ...model.keys import system_timeline, timeline_hash
from ...model.messages import DELETE, PUT
from .cold_calls import choose_disk, copy_to_node, copy_to_store
from .file_batch import FileBatch
from .garbage import GarbageCollector
from .merge import OldBlock, in_order
from .plan import CutOffs, WindowPlan, make_link
from .report import count_sizes
from .run import SinkRun, TableSink
from .run_record import Fenced

_WRITES_AT_ONCE = 256
_WRITE_BYTES = 4 << 20  # of one conditional write
_WRITE_ITEMS = 1_000
_PENDING_BATCHES = 4  # total size of blocks held in memory over all cold groups
_FILES_AT_ONCE = 8  # half of what a cold node accepts
_PLACE_BYTES = 80  # by which a block's entry in a link grows at most when it gets its file

Mutation = tuple[int, bytes, bytes]  # kind, item key, value


class LinkChange(NamedTuple):
    """Links to write, and links to delete. One entry does all of it, so that no reader sees a gap or an overlap."""

    links: Sequence[Link]
    deleted: Sequence[Link] = ()


class NewWindow(NamedTuple):
    """A window's next generation. `data`: the bytes of each block, None for one that stays in its file."""

    link: Link
    data: list[bytes | None]


@dataclass(slots=True)
class PendingLinks:
    """Changes of a bucket's system timeline that wait for their files.

    `expiry`: what needs no file, and comes first. `replaced`: files that lose blocks to all this, with their cold
    groups. `is_continuation`: other links of the bucket were written before. `rows`, `rewritten_bytes`: for the report.
    """

    bucket: int
    system_version: int
    expiry: list[Mutation] = field(default_factory=list)
    changes: list[LinkChange] = field(default_factory=list)
    rows: int = 0
    replaced: dict[str, int] = field(default_factory=dict)
    rewritten_bytes: int = 0
    is_continuation: bool = False

    def without_files(self) -> PendingLinks:
        """Return what can be written without the files: expiry does not wait for a disk."""
        return PendingLinks(
            self.bucket, self.system_version, self.expiry, replaced=self.replaced, is_continuation=self.is_continuation
        )


@dataclass(slots=True)
class _OpenBatch:
    """The files of one cold group that are being filled, and the links that wait for them."""

    batch: FileBatch
    pending: list[PendingLinks] = field(default_factory=list)


class FileWriter:
    """Writes the cold files of one run, and their links."""

    def __init__(self, run: SinkRun, garbage: GarbageCollector) -> None:
        self.refused: set[int] = set()  # cold groups that did not take a file
        self._run = run
        self._garbage = garbage
        self._open: dict[int, _OpenBatch] = {}
        self._files = 0
        self._stripings: dict[bytes, Striping] = {}  # by table

    def skip_unclaimed(self) -> None:
        """Fill no file for a prefix that the run could not claim."""
        run = self._run
        goal = run.view.routing.topology.goal_cold_groups
        self.refused.update(group for group in goal if run.stores.tokens.get(run.url_of(group)) == [])

    # ------------------------------------------------------------ filling

    def encode(
        self,
        task: TableSink,
        cold_group: int,
        bucket: int,
        window: WindowPlan,
        rows: Rows,
        read: Sequence[OldBlock] | None = None,
        kept: Sequence[OldBlock] = (),
    ) -> NewWindow:
        """Return a window's next generation. Raises TooLarge, InvalidRequest.

        `read`: the blocks of the old link that `rows` and `kept` replace, None for all; its others stay in their files.
        `kept`: those that are copied as they are.
        """
        settings, old = self._run.settings, window.old
        copied = {one.block: one.data for one in kept}
        gone = {one.block for one in read or ()}
        unread = [] if old is None or read is None else [block for block in old.blocks if block not in gone]
        blocks: list[tuple[Block, bytes | None]] = []
        striping = self._stripings.setdefault(task.table, Striping(settings.stripes))
        sizes = settings.block_rows, settings.block_bytes
        for part in in_order(rows, sorted([*unread, *copied], key=attrgetter("first_owner", "last_owner", "low"))):
            if isinstance(part, Rows):
                blocks += encode_blocks(part, bucket, *sizes, striping)
            else:
                blocks.append((part, copied.get(part)))
        counts = Counter(rows.owners)
        for one in kept:
            counts.update(one.owners)
        raw_bytes, others = rows.raw_bytes() + sum(one.decoded.raw_bytes() for one in kept), {}
        if old is not None and read is not None and unread:
            raw_bytes += old.raw_bytes - sum(one.decoded.raw_bytes() for one in read)
            others = _other_owners(old, read)
        cut_offs = task.cut_offs
        if old is not None and not window.parts:  # nothing was read for it
            cut_offs = CutOffs(old.event_before, old.written_before)
        link = make_link(
            window,
            bucket=bucket,
            table=task.table,
            cut_offs=cut_offs,
            run=self._run.run,
            owners=counts,
            raw_bytes=raw_bytes,
            blocks=[block for block, _ in blocks],
            cold_group=cold_group,
            counts=counts,
            unread=others,
        )
        size = len(encode_link(link)) + _PLACE_BYTES * len(blocks)
        if size > MAX_LINK_BYTES:
            raise TooLarge(
                f"its link has {size} bytes, the limit is {MAX_LINK_BYTES}: make the table's window shorter",
                limit=MAX_LINK_BYTES,
            )
        return NewWindow(link, [data for _, data in blocks])

    def replace(self, task: TableSink, pending: PendingLinks, old: Sequence[Link], new: Sequence[NewWindow]) -> None:
        """Add windows that take the place of some links, or of none."""
        run = self._run
        merged = old if len(old) > 1 else ()
        links = [self._batch_of(task, one.link.cold_group).batch.place(*one, merged) for one in new]
        keys, files = {link.key for link in links}, {block.file for link in links for block in link.blocks}
        pending.changes.append(LinkChange(links, [link for link in old if link.key not in keys]))
        for link in old:
            pending.replaced.update({file: group for file, group in run.files_of(link).items() if file not in files})

    def add_copy(
        self, task: TableSink, cold_group: int, pending: PendingLinks, link: Link, data: Mapping[Block, bytes]
    ) -> None:
        """Add some blocks of a link, unchanged, to a cold group. Its other blocks must be there already."""
        moved = msgspec.structs.replace(link, generation=link.generation + 1, cold_group=cold_group)
        self.replace(task, pending, [link], [NewWindow(moved, [data.get(block) for block in link.blocks])])

    def add(self, task: TableSink, cold_group: int, pending: PendingLinks) -> Script[None]:
        """Add a bucket whose windows are complete. Writes a batch that is full. Raises Fenced."""
        if pending.expiry or pending.changes:
            self._batch_of(task, cold_group).pending.append(pending)
        opened = self._open.get(cold_group)
        if opened is None:
            return
        file_bytes = self._run.settings.file_bytes
        if opened.batch.size >= file_bytes:
            yield from self._flush(task, cold_group)
        elif sum(one.batch.size for one in self._open.values()) >= _PENDING_BATCHES * file_bytes:
            yield from self._flush(task, max(self._open, key=lambda group: self._open[group].batch.size))

    def flush_if_full(self, task: TableSink, cold_group: int, pending: PendingLinks) -> Script[PendingLinks | None]:
        """Write the batch if it is full, with the links so far, in the middle of a bucket. Raises Fenced.

        Returns the object that collects the bucket's next links; None if these links were not written.
        """
        opened = self._batch_of(task, cold_group)
        if opened.batch.size < self._run.settings.file_bytes:
            return pending
        opened.pending.append(pending)
        version = pending.system_version
        yield from self._flush(task, cold_group)
        written = pending.system_version
        return PendingLinks(pending.bucket, written, is_continuation=True) if written != version else None

    def flush_all(self, task: TableSink) -> Script[None]:
        """Write all pending files and links. Raises Fenced."""
        for cold_group in sorted(self._open):
            yield from self._flush(task, cold_group)

    def flush(self, task: TableSink, cold_group: int) -> Script[None]:
        """Write the pending files and links of one cold group, if any. Raises Fenced."""
        if cold_group in self._open:
            yield from self._flush(task, cold_group)

    def _batch_of(self, task: TableSink, cold_group: int) -> _OpenBatch:
        if cold_group not in self._open:
            self._run.require_own([cold_group])
            batch = FileBatch(self._run.settings, partial(self._new_builder, task, cold_group))
            self._open[cold_group] = _OpenBatch(batch)
        return self._open[cold_group]

    def _new_builder(self, task: TableSink, cold_group: int) -> FileBuilder:
        self._files += 1
        run = self._run
        name = f"{run.epoch.prefix}-{self._files:05d}.arrow"
        return FileBuilder(
            name, table=task.table, per_second=task.policy.per_second, cold_group=cold_group, run=run.run
        )

    # ------------------------------------------------------------ copying and linking

    def _flush(self, task: TableSink, cold_group: int) -> Script[None]:
        """Copy the files to their cold nodes, then write the links that wait for them."""
        run, opened = self._run, self._open.pop(cold_group)
        batch = opened.batch
        sizes: dict[str, int] = {}
        if batch.files:
            try:
                sizes = yield from run.timed("copy", self._copy(batch, cold_group))
            except TimeTierError as error:
                self.refused.add(cold_group)
                run.unlinked.update(pending.bucket for pending in opened.pending)
                run.add_error(f"cold group {cold_group} did not accept {min(batch.files)}", error)
                opened.pending = [pending.without_files() for pending in opened.pending if pending.expiry]
        files = dict.fromkeys(sizes, cold_group)
        links = [link for pending in opened.pending for change in pending.changes for link in change.links]
        all_written = files.keys() <= {block.file for link in links for block in link.blocks}  # unless a bucket failed
        for start in range(0, len(opened.pending), _WRITES_AT_ONCE):
            part, in_store = opened.pending[start : start + _WRITES_AT_ONCE], files if run.url_of(cold_group) else {}
            all_written &= yield from run.timed("link", self._link_safely(part, in_store, batch.block_bytes()))
        if all_written:
            for name, size in sizes.items():
                self._garbage.note_linked(name, task.table, cold_group, size, batch.fullness(batch.files[name]))
        elif files:
            try:
                yield from self._garbage.note(files)
            except TimeTierError as error:
                run.unclean = True
                run.report.add_error(f"{min(files)} may be unrecorded garbage: {error.message}")

    def _copy(self, batch: FileBatch, cold_group: int) -> Script[dict[str, int]]:
        """Copy files to their group and return their sizes. Raises TimeTierError, Fenced."""
        run, names, sizes = self._run, list(batch.files), dict[str, int]()
        for start in range(0, len(names), _FILES_AT_ONCE):
            files = {name: batch.files[name].builder.finish() for name in names[start : start + _FILES_AT_ONCE]}
            try:
                if run.url_of(cold_group):
                    yield from copy_to_store(run, cold_group, files)
                else:
                    yield from self._copy_to_disks(files, cold_group)
            except TimeTierError:
                run.unclean |= len(names) > 1  # others have arrived, and no link will name them
                raise
            sizes |= {name: len(data) for name, data in files.items()}
        run.report.files += len(sizes)
        count_sizes(run.report.file_sizes, sizes.values())
        return sizes

    def _copy_to_disks(self, files: Mapping[str, bytes], cold_group: int) -> Script[None]:
        run = self._run
        nodes, epoch = run.cold_nodes(cold_group), run.epoch.number
        disk = yield from choose_disk(nodes, min(files), sum(map(len, files.values())), run.settings)
        checked = [(name, data, checksum(data)) for name, data in files.items()]
        for node in nodes:
            try:
                yield from run.epoch.check()
                copies = [copy_to_node(node, name, disk, data, crc, epoch, run.settings) for name, data, crc in checked]
                yield from side_by_side(copies)
            except VersionConflict as conflict:
                raise Fenced(f"fenced: {conflict.message}") from None
            except TimeTierError:
                run.unclean = True  # some of the nodes may have them
                raise

    def _link_safely(
        self, waiting: list[PendingLinks], in_store: dict[str, int], new_files: Mapping[str, int]
    ) -> Script[bool]:
        """Record what the links replace, then write them. Return whether all were written. Raises Fenced.

        `in_store`: their files with their group, if that is in an object store. `new_files`: with their blocks' bytes.
        """
        replaced = {file: group for pending in waiting for file, group in sorted(pending.replaced.items())}
        try:
            yield from self._garbage.note(replaced | in_store)
        except TimeTierError as error:
            self._run.unlinked.update(pending.bucket for pending in waiting)
            self._run.report.add_error(f"links of {len(waiting)} buckets were not written: {error.message}")
            return False
        return (yield from self._link(waiting, new_files))

    def _link(self, waiting: list[PendingLinks], new_files: Mapping[str, int]) -> Script[bool]:
        """Write the links of some buckets: one write per bucket, or a chain of writes if a bucket has many."""
        run = self._run
        chains = [(pending, list(_writes(pending, new_files))) for pending in waiting]
        all_written = True
        while chains:
            requests = [
                WriteRequest(
                    system_timeline(pending.bucket),
                    bytes(kind for kind, _, _ in parts[0]),
                    [key for _, key, _ in parts[0]],
                    [value for _, _, value in parts[0]],
                    if_version=pending.system_version,
                )
                for pending, parts in chains
            ]
            outcomes = yield from write(run.view, requests, run.settings.write_timeout_s)
            rest = []
            for (pending, parts), outcome in zip(chains, outcomes, strict=True):
                if isinstance(outcome, TimeTierError):
                    run.unlinked.add(pending.bucket)
                if isinstance(outcome, VersionConflict):
                    run.report.fenced_buckets += 1
                elif isinstance(outcome, TimeTierError):
                    run.unclean |= not isinstance(outcome, Unavailable)
                    run.report.add_error(
                        f"bucket {pending.bucket}: its links may not have been written: {outcome.message}"
                    )
                else:
                    pending.system_version = outcome
                    if len(parts) > 1:
                        rest.append((pending, parts[1:]))
                    else:
                        self._count(pending, new_files)
                all_written &= isinstance(outcome, int)
            chains = rest
        return all_written

    def _count(self, pending: PendingLinks, new_files: Mapping[str, int]) -> None:
        report = self._run.report
        has_written = False
        for change in pending.changes:
            for link in change.links:
                blocks = [block for block in link.blocks if block.file in new_files]
                has_written |= bool(blocks) or not link.blocks
                report.raw_bytes += link.raw_bytes * sum(block.rows for block in blocks) // max(1, link.rows)
                report.blocks += len(blocks)
                report.cold_bytes += sum(block.length for block in blocks)
                count_sizes(report.block_sizes, [block.length for block in blocks])
            if change.deleted:
                report.merged_windows += len(change.links) + len(change.deleted)
                report.merged_bytes += sum(block.length for link in change.links for block in link.blocks)
        report.buckets += has_written and not pending.is_continuation
        report.rows += pending.rows
        report.rewritten_bytes += pending.rewritten_bytes


def _other_owners(link: Link, read: Sequence[OldBlock]) -> dict[int, int]:
    """Return by hash the `Link.counts` of the owners that have rows, but not in these blocks."""
    hashes, counts = link.owner_hashes().tolist(), link.counts or bytes(len(link.owners) // 8)
    gone = {timeline_hash(link.table, owner) for old in read for owner in old.owners}
    owners = zip(hashes, counts, link.estimated_counts().tolist(), strict=True)
    return {owner: count for owner, count, has_rows in owners if has_rows and owner not in gone}


def _writes(pending: PendingLinks, new_files: Mapping[str, int]) -> Iterator[list[Mutation]]:
    """Split the changes of a bucket into parts that fit into one write."""
    steps = [[mutation] for mutation in pending.expiry]
    for change in pending.changes:
        puts = [(PUT, link.key, encode_link(link.with_file_sizes(new_files))) for link in change.links]
        steps.append([*puts, *[(DELETE, link.key, b"") for link in change.deleted]])
    part: list[Mutation] = []
    size = 0
    for step in steps:
        more = sum(len(key) + len(value) for _, key, value in step)
        if part and (size + more > _WRITE_BYTES or len(part) + len(step) > _WRITE_ITEMS):
            yield part
            part, size = [], 0
        part += step
        size += more
    if part:
        yield part
