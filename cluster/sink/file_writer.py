"""Files and links of a run: add blocks to the file of their cold group, and link them once that is safe. *Pure*.

When a file is full, or no more blocks will be added, it is copied to its cold nodes one after the other. Its links are
written only when all of these nodes have it on disk, verified. All links of a bucket that a file holds go in one
conditional write to the bucket's system timeline. The condition is the version at which the bucket was scanned, or the
version left by the write for the previous file.

Before each copy and each batch of links the run checks that no later run has begun. This only saves a stale run useless
work. What makes a stale run harmless, even if it is paused right after the check, is that cold nodes reject its epoch
and that its links are conditional.

A file for an object store is sent to one node. No later run can count on finding it in a listing, so it is noted in the
record of the runs while its links are being written: if this run ends there, the next one fences them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from ..blocks.block import FileBuilder, checksum
from ..blocks.link import MAX_LINK_BYTES, Block, Link, encode_link
from ..blocks.rows import Rows
from ..client.transport.reads_and_writes import WriteRequest, write
from ..errors import TimeTierError, TooLarge, Unavailable, VersionConflict
from ..keys import system_timeline
from ..messages import PUT
from ..scripting.effects import Script
from .cold_calls import choose_disk, copy_to_node, copy_to_store
from .garbage import GarbageCollector
from .merge import OldBlock, in_order
from .plan import CutOffs, WindowPlan, make_link
from .report import count_sizes
from .run import SinkRun, TableSink
from .run_record import Fenced

_WRITES_AT_ONCE = 256
_WRITE_BYTES = 4 << 20  # of one conditional write
_WRITE_ITEMS = 1_000
_PENDING_FILES = 4  # total size of blocks held in memory over all cold groups, in files

Mutation = tuple[int, bytes, bytes]  # kind, item key, value


@dataclass(slots=True)
class PendingLinks:
    """Links of a bucket whose file is not yet written.

    `replaced`: files that lose blocks to these links, with their cold groups. `is_continuation`: other links of the
    bucket were written before.
    """

    bucket: int
    system_version: int
    links: list[Link]
    mutations: list[Mutation]
    rows: int = 0
    replaced: dict[str, int] = field(default_factory=dict)
    rewritten_bytes: int = 0
    is_continuation: bool = False

    def without_file(self) -> PendingLinks:
        """Return what can be written without the file: expiry does not wait for a disk."""
        linked = {link.key for link in self.links}
        mutations = [mutation for mutation in self.mutations if mutation[1] not in linked]
        return PendingLinks(
            self.bucket,
            self.system_version,
            [],
            mutations,
            replaced=self.replaced,
            is_continuation=self.is_continuation,
        )


@dataclass(slots=True)
class _OpenFile:
    """The file of one cold group that is being filled, and the links that wait for it."""

    builder: FileBuilder
    pending: list[PendingLinks] = field(default_factory=list)


class FileWriter:
    """Writes the cold files of one run, and their links."""

    def __init__(self, run: SinkRun, garbage: GarbageCollector) -> None:
        self.refused: set[int] = set()  # cold groups that did not take a file
        self._run = run
        self._garbage = garbage
        self._open: dict[int, _OpenFile] = {}
        self._files = 0

    def skip_unclaimed(self) -> None:
        """Fill no file for a prefix that the run could not claim."""
        run = self._run
        goal = run.view.routing.topology.goal_cold_groups
        self.refused.update(group for group in goal if run.stores.tokens.get(run.url_of(group)) == [])

    # ------------------------------------------------------------ filling

    def add_window(
        self,
        task: TableSink,
        cold_group: int,
        pending: PendingLinks,
        window: WindowPlan,
        rows: Rows,
        kept: Sequence[OldBlock] = (),
    ) -> None:
        """Add a window's next generation: rows, and blocks that stay as they are. Raises TooLarge, InvalidRequest."""
        settings = self._run.settings
        builder = self._file_of(task, cold_group).builder
        place = {"bucket": pending.bucket, "window_start": window.start, "window_end": window.end}
        place["generation"] = window.generation
        blocks: list[Block] = []
        for part in in_order(rows, kept):
            if isinstance(part, Rows):
                blocks += builder.add(part, **place, block_rows=settings.block_rows, block_bytes=settings.block_bytes)
            else:
                blocks.append(builder.add_encoded(part.data, part.block, **place))
        cut_offs = task.cut_offs
        if window.old is not None and not window.parts:  # nothing was read for it
            cut_offs = CutOffs(window.old.event_before, window.old.written_before)
        link = make_link(
            window,
            bucket=pending.bucket,
            table=task.table,
            cut_offs=cut_offs,
            run=self._run.run,
            owners=set(rows.owners).union(*[old.owners for old in kept]),
            raw_bytes=rows.raw_bytes() + sum(old.decoded.raw_bytes() for old in kept),
            blocks=blocks,
            cold_group=cold_group,
        )
        value = encode_link(link)
        if len(value) > MAX_LINK_BYTES:
            builder.take_back(blocks)
            raise TooLarge(
                f"its link has {len(value)} bytes, the limit is {MAX_LINK_BYTES}: make the table's window shorter",
                limit=MAX_LINK_BYTES,
            )
        pending.links.append(link)
        pending.mutations.append((PUT, link.key, value))
        pending.rows += sum(high - low for _, low, high in window.parts)
        if window.old is not None:
            pending.replaced.update(self._run.files_of(window.old))
            if any(block.file in self._garbage.rewrite for block in window.old.blocks):
                pending.rewritten_bytes += sum(block.length for block in window.old.blocks)

    def add_copy(
        self, task: TableSink, cold_group: int, pending: PendingLinks, link: Link, data: Sequence[bytes]
    ) -> None:
        """Add the encoded blocks of a link, unchanged, and a link that names them in this cold group."""
        builder = self._file_of(task, cold_group).builder
        window = {"bucket": link.bucket, "window_start": link.window_start, "window_end": link.window_end}
        generation = link.generation + 1
        blocks = [
            builder.add_encoded(encoded, block, **window, generation=generation)
            for encoded, block in zip(data, link.blocks, strict=True)
        ]
        moved = msgspec.structs.replace(link, generation=generation, blocks=blocks, cold_group=cold_group)
        pending.links.append(moved)
        pending.mutations.append((PUT, moved.key, encode_link(moved)))
        pending.replaced.update(self._run.files_of(link))

    def add(self, task: TableSink, cold_group: int, pending: PendingLinks) -> Script[None]:
        """Add a bucket whose windows are complete. Writes files that are full. Raises Fenced."""
        if pending.mutations:
            self._file_of(task, cold_group).pending.append(pending)
        opened = self._open.get(cold_group)
        if opened is None:
            return
        file_bytes = self._run.settings.file_bytes
        if opened.builder.size >= file_bytes:
            yield from self._flush(task, cold_group)
        elif sum(file.builder.size for file in self._open.values()) >= _PENDING_FILES * file_bytes:
            yield from self._flush(task, max(self._open, key=lambda group: self._open[group].builder.size))

    def flush_if_full(self, task: TableSink, cold_group: int, pending: PendingLinks) -> Script[PendingLinks | None]:
        """Write the file if it is full, with the links so far, in the middle of a bucket. Raises Fenced.

        Returns the object that collects the bucket's next links; None if these links were not written.
        """
        opened = self._file_of(task, cold_group)
        if opened.builder.size < self._run.settings.file_bytes:
            return pending
        opened.pending.append(pending)
        version = pending.system_version
        yield from self._flush(task, cold_group)
        written = pending.system_version
        return PendingLinks(pending.bucket, written, [], [], is_continuation=True) if written != version else None

    def flush_all(self, task: TableSink) -> Script[None]:
        """Write all pending files and links. Raises Fenced."""
        for cold_group in sorted(self._open):
            yield from self._flush(task, cold_group)

    def flush(self, task: TableSink, cold_group: int) -> Script[None]:
        """Write the pending file and links of one cold group, if any. Raises Fenced."""
        if cold_group in self._open:
            yield from self._flush(task, cold_group)

    def _file_of(self, task: TableSink, cold_group: int) -> _OpenFile:
        opened = self._open.get(cold_group)
        if opened is None:
            self._files += 1
            run = self._run
            name = f"{run.epoch.prefix}-{self._files:05d}.arrow"
            builder = FileBuilder(
                name, table=task.table, per_second=task.policy.per_second, cold_group=cold_group, run=run.run
            )
            opened = self._open[cold_group] = _OpenFile(builder)
        return opened

    # ------------------------------------------------------------ copying and linking

    def _flush(self, task: TableSink, cold_group: int) -> Script[None]:
        """Copy the file to its cold nodes, then write the links that wait for it."""
        run, opened = self._run, self._open.pop(cold_group)
        builder = opened.builder
        in_store: dict[str, int] = {}
        if builder.entries:
            try:
                size = yield from run.timed("copy", self._copy(builder, cold_group))
                in_store = {builder.file: cold_group} if run.url_of(cold_group) else {}
            except TimeTierError as error:
                self.refused.add(cold_group)
                run.unlinked.update(pending.bucket for pending in opened.pending)
                run.add_error(f"cold group {cold_group} did not accept {builder.file}", error)
                opened.pending = [rest for pending in opened.pending if (rest := pending.without_file()).mutations]
        all_written = True
        for start in range(0, len(opened.pending), _WRITES_AT_ONCE):
            part = opened.pending[start : start + _WRITES_AT_ONCE]
            all_written &= yield from run.timed("link", self._link_safely(part, in_store))
        if not builder.entries or cold_group in self.refused:
            return
        if all_written:
            self._garbage.note_linked(builder.file, task.table, cold_group, size)
        else:
            try:
                yield from self._garbage.note({builder.file: cold_group})
            except TimeTierError as error:
                run.unclean = True
                run.report.add_error(f"{builder.file} may be unrecorded garbage: {error.message}")

    def _copy(self, builder: FileBuilder, cold_group: int) -> Script[int]:
        """Copy a file to its group and return its size. Raises TimeTierError, Fenced."""
        run = self._run
        data = builder.finish()
        if run.url_of(cold_group):
            yield from copy_to_store(run, cold_group, builder.file, data)
        else:
            nodes = run.cold_nodes(cold_group)
            disk = yield from choose_disk(nodes, builder.file, len(data), run.settings)
            crc = checksum(data)
            for node in nodes:
                try:
                    yield from run.epoch.check()
                    yield from copy_to_node(node, builder.file, disk, data, crc, run.epoch.number, run.settings)
                except VersionConflict as conflict:
                    raise Fenced(f"fenced: {conflict.message}") from None
                except TimeTierError:
                    run.unclean = True  # some of the nodes may have it
                    raise
        run.report.files += 1
        count_sizes(run.report.file_sizes, [len(data)])
        return len(data)

    def _link_safely(self, waiting: list[PendingLinks], in_store: dict[str, int]) -> Script[bool]:
        """Record what the links replace, then write them. Return whether all were written. Raises Fenced.

        `in_store`: their file with its group, if that is in an object store.
        """
        replaced = {file: group for pending in waiting for file, group in sorted(pending.replaced.items())}
        try:
            yield from self._garbage.note(replaced | in_store)
        except TimeTierError as error:
            self._run.unlinked.update(pending.bucket for pending in waiting)
            self._run.report.add_error(f"links of {len(waiting)} buckets were not written: {error.message}")
            return False
        return (yield from self._link(waiting))

    def _link(self, waiting: list[PendingLinks]) -> Script[bool]:
        """Write the links of some buckets: one write per bucket, or a chain of writes if a bucket has many."""
        run = self._run
        chains = [(pending, list(_parts(pending.mutations))) for pending in waiting]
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
                        self._count(pending)
                all_written &= isinstance(outcome, int)
            chains = rest
        return all_written

    def _count(self, pending: PendingLinks) -> None:
        report = self._run.report
        report.buckets += bool(pending.links) and not pending.is_continuation
        report.rows += pending.rows
        report.rewritten_bytes += pending.rewritten_bytes
        for link in pending.links:
            report.raw_bytes += link.raw_bytes
            report.blocks += len(link.blocks)
            report.cold_bytes += sum(block.length for block in link.blocks)
            count_sizes(report.block_sizes, [block.length for block in link.blocks])


def _parts(mutations: list[Mutation]) -> Iterator[list[Mutation]]:
    """Split mutations into parts that fit into one write."""
    part: list[Mutation] = []
    size = 0
    for mutation in mutations:
        more = len(mutation[1]) + len(mutation[2])
        if part and (size + more > _WRITE_BYTES or len(part) == _WRITE_ITEMS):
            yield part
            part, size = [], 0
        part.append(mutation)
        size += more
    if part:
        yield part
