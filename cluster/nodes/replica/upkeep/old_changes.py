"""Removes kept entries (`state/kept_changes.py`), in sweeps (*pure*).

An entry goes when it is older than `changes_for_s`, when its owner was erased, when its table has no group left, when
the disk is nearly full, and in a purge that asks for it. No position of a group is consulted, so an abandoned group
holds nothing for longer.

The rows of a timeline lie in the order of their age, so a sweep reads one of each that stays. It needs no record on
disk: each boot begins with one.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator

from ....model.messages import CLOCK_TOLERANCE_US
from ..state.core import Core
from ..state.engine import NAME, VALUE
from ..state.kept_changes import SWEEPS, decode_entries, encode_entries
from ..state.row_kinds import KEPT, end_of
from ..state.rows import VERSION_BYTES, prefix_end, version_of


class OldChanges:
    """The sweeps of one replica."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._running: Iterator[bool] | None = None
        self._began_us = 0
        self._reasons: object = None  # for which the last sweep has removed rows; others begin one at once

    def run(self) -> bool:
        """Run one slice. True if there is more to do at once."""
        core, kept = self._core, self._core.kept
        if self._running is None:
            if not kept.has_rows:
                return False
            now_us, reasons = core.wall_us(), (kept.consumed, kept.lacks_room, len(kept.former_clocks()))
            if reasons == self._reasons and abs(now_us - self._began_us) < core.settings.changes_for_s * 1e6 / SWEEPS:
                return False
            self._running, self._began_us, self._reasons = self.sweep(), now_us, reasons
        if next(self._running, None) is None:
            self._running = None
        return self._running is not None

    def sweep(self, purged_us: int = 0) -> Generator[bool, None, int | None]:
        """Remove what is due, and what was written before `purged_us`. Return the oldest time that stays, if any."""
        core, kept, at, oldest_us = self._core, self._core.kept, KEPT, None
        timeline, erased = b"", 0
        while kept.has_rows and (row := next(core.engine.scan_once(at, end_of(KEPT)), None)) is not None:
            name, entries, at = row[NAME], decode_entries(row[VALUE]), row[NAME] + b"\x00"
            if name[1:-VERSION_BYTES] != timeline:
                timeline = name[1:-VERSION_BYTES]
                erased = self._erased_at(timeline)
            young = kept.young_times() if self._is_wanted(timeline) else range(0)
            others = kept.times_before_jumps() if young and purged_us <= young.start else []
            # A purge can't tell how old an entry is that a wrong clock has dated ahead.
            end_us = min(young.stop, core.wall_us() + CLOCK_TOLERANCE_US) if purged_us > young.start else young.stop
            times = range(max(young.start, purged_us), end_us)
            waits = [one.version >= erased and any(one.written in its for its in (times, *others)) for one in entries]
            # A gap would make the entries before it useless.
            first = max((n + 1 for n, does in enumerate(waits) if not does), default=0)
            if first == len(entries):
                core.engine.delete(name)
            elif first:
                core.replace_row(name, encode_entries(entries[first:]))
            if first < len(entries) and version_of(name):
                written_us = min([entry.written for entry in entries[first:]])
                oldest_us = min(written_us, oldest_us or written_us)
                # Else later ones may have earlier times, or be dated ahead.
                is_in_order = end_us == young.stop and not kept.former_clocks()
                if is_in_order and written_us > times.start + 2 * CLOCK_TOLERANCE_US:
                    at = prefix_end(KEPT + timeline)
            yield True
        if kept.has_rows and oldest_us is None:
            kept.has_rows = next(core.engine.scan_once(KEPT, end_of(KEPT)), None) is not None
        return oldest_us

    def _is_wanted(self, timeline: bytes) -> bool:
        kept = self._core.kept
        is_unknown = kept.consumed is None or not kept.consumed.version
        return not kept.lacks_room and (is_unknown or kept.covers(timeline))

    def _erased_at(self, timeline: bytes) -> int:
        """Return the version of a timeline's last erasure. After a restore, a record may name that of another write."""
        wiped = self._core.timelines.last_wipe(timeline)
        erased = self._core.kept.erased_at(timeline) if wiped else 0
        return erased if erased <= wiped + 1 else 0
