"""Removes the segments of the log archive (`state/log_archive.py`) after `log_keep_s`, in sweeps (*pure*).

The segments of a timeline lie in the order of their age, so a sweep reads one young segment of each. It needs no record
on disk: each boot begins with one.
"""

from __future__ import annotations

from collections.abc import Iterator

from ..state.core import Core
from ..state.engine import NAME, VALUE
from ..state.log_archive import Segment, decode_segment, encode_segment, is_old
from ..state.row_kinds import ARCHIVE, end_of
from ..state.rows import VERSION_BYTES, prefix_end

SWEEPS = 4  # within `log_keep_s`


class OldSegments:
    """The sweeps of one replica."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._running: Iterator[bool] | None = None
        self._began_us: int | None = None

    def run(self) -> bool:
        """Run one slice. True if there is more to do at once."""
        if self._running is None:
            now_us, every_us = self._core.wall_us(), self._core.settings.log_keep_s * 1e6 / SWEEPS
            if self._began_us is not None and abs(now_us - self._began_us) < every_us:
                return False
            self._running, self._began_us = self.sweep(is_purge=False), now_us
        if next(self._running, None) is None:
            self._running = None
        return self._running is not None

    def sweep(self, *, is_purge: bool) -> Iterator[bool]:
        """Delete the old segments. `is_purge`: also remove the item keys of deleted timelines from the others."""
        core, at = self._core, ARCHIVE
        timeline, wiped = b"", 0
        while (row := next(core.engine.scan_once(at, end_of(ARCHIVE)), None)) is not None:
            name, segment, at = row[NAME], decode_segment(row[VALUE]), row[NAME] + b"\x00"
            if name[1:-VERSION_BYTES] != timeline:  # only once, so that further deletions can't keep it from ending
                timeline = name[1:-VERSION_BYTES]
                wiped = core.timelines.last_wipe(timeline) if is_purge else 0
            if is_old(core, segment.records[-1].written):
                core.engine.delete(name)
            elif segment.first <= wiped:
                self._remove_keys(name, segment, wiped)
            else:
                at = prefix_end(ARCHIVE + timeline)
            yield True

    def _remove_keys(self, name: bytes, segment: Segment, wiped: int) -> None:
        if records := [record for record in segment.records[: wiped + 1 - segment.first] if record.keys]:
            for record in records:
                record.kinds, record.keys = b"", []
            self._core.replace_row(name, encode_segment(segment))
