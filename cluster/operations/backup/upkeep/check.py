"""Checks a backup without restoring it: reads every byte, and verifies that everything it names exists.

The parts, the cold files and the large values are each read in as many subtasks as the backup has storage groups.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

from ....errors import Corrupt, TimeTierError
from ....infra.scripting.subtasks import ProgressSum, Runner, Subtask, TaskContext, divided
from ....model.keys import bucket_of, is_parts_table, main_table, split_timeline
from ....model.timelines.heads import MARKER, head_of
from ....nodes.replica.state.rows import ROW_HEAD_BYTES
from ..archive.cold_files import check_cold_file
from ..archive.format import MANIFEST, REFERENCED, BackupPart, ColdFile, Manifest, read_group_rows
from ..archive.reader import ColdSource, links_of, read_part
from ..archive.spool import spool_file
from ..archive.table_items import TableItems
from ..archive.target import Target
from ..salvage.salvage import describe_losses

T = TypeVar("T")

MAX_ERRORS = 100

_Blocks = dict[str, list[npt.NDArray[np.int64]]]
"""By cold file, arrays with the offset and the checksum of each block that a link names."""


@dataclass(slots=True)
class CheckReport:
    """Result of a check.

    `errors`: what is damaged or missing, each with its name. `files_not_checked`: cold files that the backup only
    names, if their location was not given. `large_values`: those that were joined, which takes the cold files.
    """

    name: str
    uri: str
    timelines: int = 0
    items: int = 0
    links: int = 0
    parts: int = 0
    files: int = 0
    files_not_checked: int = 0
    bytes: int = 0
    seconds: float = 0.0
    errors: list[str] = field(default_factory=list)
    large_values: int = 0
    warnings: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Whether the backup can be restored as it is."""
        return not self.errors

    def add_error(self, error: TimeTierError) -> None:
        """Record an error, up to MAX_ERRORS."""
        if len(self.errors) < MAX_ERRORS:
            self.errors.append(error.message)

    def add(self, subtask: CheckReport) -> None:
        """Add what a subtask has found."""
        for name in ("timelines", "items", "links", "parts", "files", "bytes", "large_values"):
            setattr(self, name, getattr(self, name) + getattr(subtask, name))
        self.errors = (self.errors + subtask.errors)[:MAX_ERRORS]


@dataclass(slots=True)
class _PartsRead:
    """What a subtask has found in some parts.

    `large_tables`: those with large values. `ends`: the first and the last bucket of each part, unless it is empty.
    """

    report: CheckReport
    blocks: _Blocks = field(default_factory=dict)
    large_tables: set[bytes] = field(default_factory=set)
    ends: list[tuple[int, int] | None] = field(default_factory=list)


async def check_in_subtasks(
    runner: Runner,
    target: Target,
    manifest: Manifest,
    *,
    elsewhere: Target | None = None,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> CheckReport:
    """Read all of a backup and return what was found.

    `elsewhere`: location of the cold files, for a backup that only names them. `progress`: called with (bytes done,
    total). Memory: 16 bytes for each cold block; in a subtask one part, or one large value.
    """
    return await _Check(runner, target, manifest, progress).run(elsewhere)


class _Check:
    """Carries out one `check_in_subtasks`."""

    def __init__(
        self, runner: Runner, target: Target, manifest: Manifest, progress: Callable[[int, int], None]
    ) -> None:
        self.runner = runner
        self.target = target
        self.manifest = manifest
        self.report = CheckReport(manifest.name, target.uri, warnings=describe_losses(manifest))
        total = sum(part.timelines.size + part.items.size for part in manifest.parts) + manifest.cold_bytes
        self.progress = ProgressSum(lambda done: progress(done, total))
        self.needs: list[Callable[[], None]] = []

    async def run(self, elsewhere: Target | None) -> CheckReport:
        report, manifest = self.report, self.manifest
        if manifest.storage_groups > 1:
            self.needs.append(await asyncio.to_thread(self.target.same_as_here, f"{manifest.name}/{MANIFEST}"))
        read = await self._check_parts()
        if not report.errors and (report.timelines, report.items) != (manifest.timelines, manifest.items):
            report.add_error(
                Corrupt(f"the parts hold {report.timelines} timelines, but the manifest has {manifest.timelines}")
            )
        for file in manifest.saved_groups.files:
            try:
                await asyncio.to_thread(read_group_rows, self.target, file)
            except TimeTierError as error:
                report.add_error(error)
        try:
            source = await asyncio.to_thread(ColdSource, self.target, manifest, elsewhere)
            for name in sorted(read.blocks.keys() - source.files.keys()):
                report.add_error(Corrupt(f"links name cold file {name}, which is not among the files of the backup"))
            if manifest.cold == REFERENCED and elsewhere is None and source.files:
                report.files_not_checked = len(source.files)
                return report
            await asyncio.to_thread(source.require_all)
            self.needs += await asyncio.to_thread(source.same_as_here)
        except TimeTierError as error:
            report.add_error(error)
            return report
        await self._check_cold(source, read.blocks)
        if read.large_tables and report.ok:
            await self._check_large_values(source, read)
        return report

    async def _check_parts(self) -> _PartsRead:
        manifest, read = self.manifest, _PartsRead(self.report)
        subtasks = divided(manifest.parts, manifest.storage_groups)
        works = [partial(_read_parts, self.target, its, manifest.buckets) for its in subtasks]
        for one in await self._results("parts", works):
            self.report.add(one.report)
            read.large_tables |= one.large_tables
            read.ends += one.ends
            for name, arrays in one.blocks.items():
                read.blocks.setdefault(name, []).extend(arrays)
        return read

    async def _check_cold(self, source: ColdSource, blocks: _Blocks) -> None:
        names, count = list(source.files), self.manifest.storage_groups
        subtasks = [names[number::count] for number in range(min(count, len(names)))]
        works = [
            partial(_read_files, source.narrowed(its), {name: blocks.get(name, []) for name in its}) for its in subtasks
        ]
        for one in await self._results("cold files", works):
            self.report.add(one)

    async def _check_large_values(self, source: ColdSource, read: _PartsRead) -> None:
        """A subtask gets whole buckets: the head of a value and its parts may be in different parts of the backup."""
        parts = [part for part, ends in zip(self.manifest.parts, read.ends, strict=True) if ends]
        ends = [one for one in read.ends if one]
        starts = [at for at in range(len(parts)) if not at or ends[at - 1][1] != ends[at][0]]
        firsts = [its[0] for its in divided(starts, self.manifest.storage_groups)]
        works = [
            partial(
                _join_large_values,
                self.target,
                msgspec.structs.replace(self.manifest, parts=parts[first:end]),
                source.narrowed(source.files),
                read.large_tables,
            )
            for first, end in zip(firsts, [*firsts[1:], len(parts)], strict=True)
        ]
        for one in await self._results("large values", works):
            self.report.add(one)

    async def _results(self, what: str, works: Sequence[Callable[[TaskContext], Awaitable[T]]]) -> list[T]:
        subtasks = [
            Subtask(f"check of a backup's {what} {number}", work, (), self.needs, self.progress.of_subtask())
            for number, work in enumerate(works, 1)
        ]
        return await self.runner.results(subtasks)


async def _read_parts(target: Target, parts: Sequence[BackupPart], buckets: int, context: TaskContext) -> _PartsRead:
    read = _PartsRead(CheckReport("", ""))
    for part in parts:
        try:
            await asyncio.to_thread(_read_part, target, part, buckets, read)
        except TimeTierError as error:
            read.report.add_error(error)
        read.report.bytes += part.timelines.size + part.items.size
        context.progress((read.report.bytes,))
    return read


def _read_part(target: Target, part: BackupPart, buckets: int, read: _PartsRead) -> None:
    report, blocks = read.report, dict[str, list[tuple[int, int]]]()
    first = last = b""
    for state in read_part(target, part, buckets):
        first, last = first or state.timeline, state.timeline
        report.timelines += not state.before
        report.items += len(state.rows)
        table = split_timeline(state.timeline)[1]
        if is_parts_table(table) or any(row.startswith(MARKER, ROW_HEAD_BYTES) for row in state.rows):
            read.large_tables.add(main_table(table))
        for link in links_of(state):
            report.links += 1
            for block in link.blocks:
                blocks.setdefault(block.file, []).append((block.offset, block.crc))
    for name, named in blocks.items():
        read.blocks.setdefault(name, []).append(np.array(named, np.int64))
    read.ends.append((bucket_of(first), bucket_of(last)) if first else None)
    report.parts += 1


async def _read_files(source: ColdSource, blocks: _Blocks, context: TaskContext) -> CheckReport:
    report = CheckReport("", "")
    for file in source.files.values():
        try:
            await asyncio.to_thread(_read_file, source, file, blocks[file.name])
        except TimeTierError as error:
            report.add_error(error)
        report.files += 1
        report.bytes += file.size
        context.progress((report.bytes,))
    return report


def _read_file(source: ColdSource, file: ColdFile, blocks: Sequence[npt.NDArray[np.int64]]) -> None:
    named = {(offset, crc) for array in blocks for offset, crc in array.tolist()}
    with spool_file() as spool:
        spool.append(source.pieces(file))
        missing = named - check_cold_file(spool, file.name).blocks
    if missing:
        raise Corrupt(f"cold file {file.name} lacks the block at {min(missing)[0]} that a link names")


async def _join_large_values(
    target: Target, manifest: Manifest, source: ColdSource, tables: set[bytes], _: TaskContext
) -> CheckReport:
    """Join each visible large value of these tables, and compare it with the checksum in its head."""
    report = CheckReport("", "")

    def join_all() -> None:
        with closing(source), closing(TableItems(target, manifest, source, tables, None)) as items:
            while not is_over.is_set() and (timelines := items.next_timelines()):
                for timeline in timelines:
                    for head in filter(None, (head_of(value) for _, value in items.items(timeline))):
                        report.large_values += 1
                        try:
                            items.large_value(timeline, head)
                        except Corrupt as error:
                            report.add_error(error)

    is_over = threading.Event()
    try:
        await asyncio.to_thread(join_all)
    except TimeTierError as error:
        report.add_error(error)
    finally:
        is_over.set()
    return report
