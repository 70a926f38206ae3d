"""The log records that a busy timeline has trimmed while they were young (*pure*).

A log is bounded by number and by bytes, so it may span less than a second, while a call is retried for up to a minute.
So trimmed records stay for `log_keep_s`, without their values: those of one trim form a *segment*, the row
`A timeline last-entry`. Only retries read them (`writes/late_retries.py`).

A segment states facts about chosen entries, and nothing depends on its presence. So it is not copied to other replicas,
and may be deleted at any time (`upkeep/old_segments.py`).
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from ....model.timelines.id_kinds import last_stamp
from .replica_state import ReplicaState
from .row_kinds import ARCHIVE
from .rows import VERSION_BYTES, Record, prefix_end
from .timeline import Timeline


class Segment(msgspec.Struct, array_like=True, gc=False):
    """The `records` of the entries from `first` on. `forgotten`: no request id before them has a greater stamp."""

    first: int
    forgotten: int
    records: list[Record]

    @property
    def last(self) -> int:
        return self.first + len(self.records) - 1

    def after(self, version: int) -> list[Record]:
        """Return the records that follow a version; none if the next entry is not among them."""
        return self.records[version + 1 - self.first :] if version + 1 >= self.first else []


encode_segment = msgspec.msgpack.Encoder().encode
decode_segment = msgspec.msgpack.Decoder(Segment).decode


def is_old(core: ReplicaState, written_us: int) -> bool:
    """Return whether a time is long ago, or far ahead: a wrong clock must not keep anything for good."""
    return abs(core.wall_us() - written_us) >= core.settings.log_keep_s * 1e6


class LogArchive:
    """The segments of one replica."""

    def __init__(self, core: ReplicaState) -> None:
        self._core = core

    def add(self, timeline: Timeline, records: list[Record], last: int) -> None:
        """Keep the first records of a log, up to entry `last`, which are about to be emptied or deleted."""
        if not (records and records[-1].keys) or is_old(self._core, records[-1].written):
            return
        emptied = next(at for at, record in enumerate(records) if record.keys)  # an earlier segment has those
        stamps = [last_stamp(record.request_ids) for record in records[:emptied]]
        segment = Segment(last - len(records) + emptied + 1, max([timeline.forgotten, *stamps]), records[emptied:])
        self._core.engine.put(_name(timeline.key, last), encode_segment(segment))

    def after(self, timeline: bytes, version: int) -> Iterator[Segment]:
        """Yield the segments with entries after a version, in order. There may be gaps between them."""
        for _, row in self._core.engine.scan(_name(timeline, version + 1), prefix_end(ARCHIVE + timeline)):
            yield decode_segment(row)

    def record(self, timeline: bytes, entry: int) -> Record | None:
        """Return the record of an entry, if a segment has it."""
        segment = next(self.after(timeline, entry - 1), None)
        return None if segment is None else next(iter(segment.after(entry - 1)), None)


def _name(timeline: bytes, last: int) -> bytes:
    return ARCHIVE + timeline + last.to_bytes(VERSION_BYTES)
