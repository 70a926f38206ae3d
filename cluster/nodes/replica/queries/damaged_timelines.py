"""What is left of the timelines that a replica has lost, for a backup from survivors (*pure*)."""

from __future__ import annotations

import heapq
from itertools import groupby, islice

import msgspec

from ....base.support.key_ranges import covers, within
from ....model.keys import system_timeline
from ....model.messages import ABOVE_ALL
from ..state.core import Core
from ..state.lost_timelines import buckets_in, timelines_with_rows
from ..state.row_kinds import ITEM, META
from ..state.rows import TimelineMeta, meta_key, prefix_end, rows_prefix, version_of
from ..state.timeline import Timeline


class DamagedTimelines:
    """The reads of one answer. `unreadable`: the timelines that may lack rows; a set in order."""

    def __init__(self, core: Core) -> None:
        self.unreadable: dict[bytes, None] = {}
        self._core = core
        self._lost = core.quarantine.lost
        self._rebuilt: dict[bytes, Timeline] = {}

    def names(self, cursor: bytes, most: int) -> list[bytes]:
        """Return the first timelines from `cursor` on. Where meta rows are lost, the items tell their names."""
        engine, unnamed = self._core.engine, within(self._lost.names, cursor, ABOVE_ALL)
        with_items = (key for keys in unnamed for key in timelines_with_rows(engine, ITEM, *keys))
        merged = heapq.merge(timelines_with_rows(engine, META, cursor, ABOVE_ALL), with_items)
        names = [key for key, _ in islice(groupby(merged), most)]
        # Timelines without items have left no name there. The first bucket of such a range stands for them.
        for keys in within(unnamed, cursor, names[-1] + b"\0" if len(names) == most else ABOVE_ALL):
            self.unreadable.update(
                (system_timeline(bucket), None) for bucket in buckets_in(keys, self._core.buckets)[:1]
            )
        return names

    def timeline(self, key: bytes) -> Timeline:
        """Return a timeline, also a lost one. If its log or meta row is lost, its newest row tells its version."""
        if covers(self._lost.votes, key) and key not in self._rebuilt:
            row = self._core.engine.get(meta_key(key))
            meta = TimelineMeta() if row is None else TimelineMeta.decode(row)
            rows = self._core.engine.scan_once(rows_prefix(key), prefix_end(rows_prefix(key)))
            version = max([meta.chosen, *(version_of(name) for name, _ in rows)])
            self._rebuilt[key] = Timeline(key, msgspec.structs.replace(meta, chosen=version, log_low=version + 1))
        timeline = self._rebuilt.get(key) or self._core.timelines.even_in_quarantine(key)
        if covers(self._lost.items, key) and (timeline.chosen or timeline.record is not None):
            self.unreadable[key] = None
        return timeline
