"""Checks a backup without restoring it: reads every byte, and verifies that everything it names exists."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field

from ..errors import Corrupt, TimeTierError
from ..keys import is_parts_table, main_table, split_timeline
from ..replica.state.rows import ROW_HEAD_BYTES
from ..timelines.heads import MARKER, head_of
from .cold_files import check_cold_file, spool_file
from .format import REFERENCED, Manifest
from .reader import ColdSource, links_of, read_group_rows, read_part
from .salvage import describe_losses
from .table_items import TableItems
from .target import Target

MAX_ERRORS = 100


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


def check_backup(
    target: Target,
    manifest: Manifest,
    *,
    elsewhere: Target | None = None,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> CheckReport:
    """Read all of a backup and return what was found.

    `elsewhere`: location of the cold files, for a backup that only names them. `progress`: called with (bytes done,
    total). Blocks. Memory: one part, one large value, and some 50 bytes for each cold block.
    """
    report = CheckReport(manifest.name, target.uri, warnings=describe_losses(manifest))
    total = sum(part.timelines.size + part.items.size for part in manifest.parts) + manifest.cold_bytes
    blocks: dict[str, set[tuple[int, int]]] = {}
    with_large_values: set[bytes] = set()  # tables
    for part in manifest.parts:
        try:
            for state in read_part(target, part, manifest.buckets):
                report.timelines += not state.before
                report.items += len(state.rows)
                table = split_timeline(state.timeline)[1]
                if is_parts_table(table) or any(row.startswith(MARKER, ROW_HEAD_BYTES) for row in state.rows):
                    with_large_values.add(main_table(table))
                for link in links_of(state):
                    report.links += 1
                    for block in link.blocks:
                        blocks.setdefault(block.file, set()).add((block.offset, block.crc))
            report.parts += 1
        except TimeTierError as error:
            report.add_error(error)
        report.bytes += part.timelines.size + part.items.size
        progress(report.bytes, total)
    if not report.errors and (report.timelines, report.items) != (manifest.timelines, manifest.items):
        report.add_error(
            Corrupt(f"the parts hold {report.timelines} timelines, but the manifest has {manifest.timelines}")
        )
    for file in manifest.saved_groups.files:
        try:
            read_group_rows(target, file)
        except TimeTierError as error:
            report.add_error(error)
    try:
        _check_cold(target, manifest, elsewhere, blocks, report, lambda: progress(report.bytes, total))
        if with_large_values and report.ok and not report.files_not_checked:
            _check_large_values(target, manifest, elsewhere, with_large_values, report)
    except TimeTierError as error:
        report.add_error(error)
    return report


def _check_cold(
    target: Target,
    manifest: Manifest,
    elsewhere: Target | None,
    blocks: dict[str, set[tuple[int, int]]],
    report: CheckReport,
    report_progress: Callable[[], None],
) -> None:
    source = ColdSource(target, manifest, elsewhere)
    for name in sorted(blocks.keys() - source.files.keys()):
        report.add_error(Corrupt(f"links name cold file {name}, which is not among the files of the backup"))
    if manifest.cold == REFERENCED and elsewhere is None:
        report.files_not_checked = len(source.files)
        return
    source.require_all()
    for file in source.files.values():
        try:
            with spool_file() as spool:
                with spool.open("wb") as opened:
                    for piece in source.pieces(file):
                        opened.write(piece)
                missing = blocks.get(file.name, set()) - check_cold_file(spool, file.name).blocks
            if missing:
                raise Corrupt(f"cold file {file.name} lacks the block at {min(missing)[0]} that a link names")
        except TimeTierError as error:
            report.add_error(error)
        report.files += 1
        report.bytes += file.size
        report_progress()


def _check_large_values(
    target: Target, manifest: Manifest, elsewhere: Target | None, tables: set[bytes], report: CheckReport
) -> None:
    """Join each visible large value of these tables, and compare it with the checksum in its head."""
    source = ColdSource(target, manifest, elsewhere)
    with closing(source), closing(TableItems(target, manifest, source, tables, None)) as items:
        while timelines := items.next_timelines():
            for timeline in timelines:
                for head in filter(None, (head_of(value) for _, value in items.items(timeline))):
                    report.large_values += 1
                    try:
                        items.large_value(timeline, head)
                    except Corrupt as error:
                        report.add_error(error)
