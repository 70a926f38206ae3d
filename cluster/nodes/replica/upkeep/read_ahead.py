"""The states and short logs of the next few timelines that are to be visited, read together (*pure*).

Most visits read only a meta row and a few records, and write a meta row. One by one, each read would make the engine
commit what the visit before has written, which costs more than the visit itself.

What was read ahead is right only while nothing but a timeline's own visit changes it. So it is forgotten at the end of
each slice, and before an entry is settled.
"""

from __future__ import annotations

from ....model.keys import is_system
from ..state.core import Core
from ..state.request_ids import FEW_ENTRIES
from ..state.rows import log_key
from ..state.timeline import Timeline


class ReadAhead:
    """Reads of timelines and log records, from what was read ahead or else from the replica."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._timelines: dict[bytes, Timeline] = {}  # that are not in memory
        self._records: dict[bytes, bytes | None] = {}  # by name

    def read(self, keys: list[bytes]) -> None:
        """Read ahead for some timelines, each of which is then visited at most once."""
        core = self._core
        keys = [key for key in keys if not is_system(key)]  # visits of other timelines load those into memory
        self._timelines = {timeline.key: timeline for timeline in core.timelines.read_absent(keys)}
        most_bytes = core.settings.slice_bytes // max(1, len(keys))
        found = filter(None, [core.timelines.peek(key) or self._timelines.get(key) for key in keys])
        names = [log_key(timeline.key, entry) for timeline in found for entry in _entries_to_read(timeline, most_bytes)]
        self._records = dict(zip(names, core.engine.get_many(names), strict=True)) if names else {}

    def forget(self) -> None:
        self._timelines, self._records = {}, {}

    def timeline(self, key: bytes) -> Timeline:
        """Return a timeline as `read_only` does."""
        return self._core.timelines.peek(key) or self._timelines.get(key) or self._core.timelines.read_only(key)

    def records(self, names: list[bytes]) -> list[bytes | None]:
        """Return the log records with these names."""
        if all(map(self._records.__contains__, names)):
            return list(map(self._records.__getitem__, names))
        return self._core.engine.get_many(names)


def _entries_to_read(timeline: Timeline, most_bytes: int) -> range:
    """Return the entries whose records a visit is likely to read by key; none if they may be large."""
    has_work = timeline.checked < timeline.chosen or timeline.log_low <= timeline.floor
    if not has_work or timeline.log_split > timeline.log_low or timeline.log_bytes > most_bytes:
        return range(0)
    for first in (timeline.log_low, timeline.checked + 1):
        if timeline.chosen - first < FEW_ENTRIES:
            return range(first, timeline.chosen + 1)
    return range(0)
