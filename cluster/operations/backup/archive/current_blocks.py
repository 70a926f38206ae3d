"""Tells from cold files alone which of their rows later generations have replaced. All of it blocks.

The rules are those of "Which rows count" in `docs/internals/cold-format.md`, with one addition. Generations begin anew
when a table is dropped and written again, while its dead blocks may stay in shared files. So rows that were all written
after those of a higher generation are not replaced by it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass
from functools import cached_property

from ....model.blocks.block import IndexEntry, PartialWindow, decode_block, read_index, read_partial_windows
from ....model.blocks.rows import Rows
from .spool import Spool

Window = tuple[int, int]
"""Timestamps from the first to before the second."""


@dataclass
class FileWindow:
    """The blocks of one window in the local copy of a cold file. `about`: their generation, and what they replace.

    The copy begins at `offset` in the `spool`.
    """

    file: str
    spool: Spool
    offset: int
    table: bytes
    about: PartialWindow
    entries: list[IndexEntry]

    @property
    def window(self) -> Window:
        return self.about.window_start, self.about.window_end

    def blocks(self) -> Iterator[Rows]:
        """Yield the rows of each block. Raises Corrupt, OSError."""
        for entry in self.entries:
            yield decode_block(self.spool.read(self.offset + entry.offset, entry.length)).all_rows()

    @cached_property
    def written_us(self) -> tuple[int, int]:
        """When the first and the last of its rows were written."""
        ranges = [(min(rows.written), max(rows.written)) for rows in self.blocks()]
        return min(first for first, _ in ranges), max(last for _, last in ranges)


def windows_in(spool: Spool, file: str) -> list[FileWindow]:
    """Return the windows of a cold file. Raises Corrupt, OSError."""
    index = read_index(spool.reader())
    partial = {(one.bucket, one.window_start, one.window_end): one for one in read_partial_windows(spool.reader())}
    found: dict[PartialWindow, list[IndexEntry]] = {}
    for entry in index.blocks:
        place = entry.bucket, entry.window_start, entry.window_end
        earlier = entry.window_start, entry.window_end, entry.generation - 1
        whole = PartialWindow(*place, entry.generation, files=(file,), replaces=(earlier,))
        found.setdefault(partial.get(place, whole), []).append(entry)
    return [FileWindow(file, spool, 0, index.table, about, entries) for about, entries in found.items()]


def replaced_parts(old: FileWindow, others: Sequence[FileWindow], intact: Set[str]) -> list[Window]:
    """Return where the rows of a window are replaced.

    `others`: of the same bucket. `intact`: the files that can be read; a generation that lacks one replaces nothing.
    """
    found: list[Window] = []
    for new in others:
        if new.table != old.table or old.file in new.about.files or not intact >= set(new.about.files):
            continue
        parts = [
            (start, end)
            for start, end, last in new.about.replaces
            if old.about.generation <= last and overlap((start, end), old.window)
        ]
        if parts and old.written_us[0] <= _last_written_us(new, others):
            found += parts
    return found


def overlap(one: Window, other: Window) -> bool:
    return one[0] < other[1] and other[0] < one[1]


def _last_written_us(new: FileWindow, others: Sequence[FileWindow]) -> int:
    """Return when the last row of a generation was written, in any of its files."""
    of_files = (one for one in others if one.file in new.about.files and overlap(one.window, new.window))
    return max(one.written_us[1] for one in of_files)
