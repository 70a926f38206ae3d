"""Keeps a timeline's `DeletionSummary`, and completes it from the log (*pure*).

The summary is part of the meta row. Records are added when they lose their keys, so no write pays for it. A
timeline without rows keeps a single span, so that its size stays within the bound of "Flat storage".
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from ....model.keys import is_system
from ....model.messages.deletion_summary import SUMMARY_BATCHES, DeletionSummary, Entry
from ....model.timelines.deleted_spans import encode_spans
from ....model.timelines.fences import is_expiry
from .core import Core
from .rows import VERSION_BYTES, Record, decode_record, log_entry, log_key
from .timeline import Timeline

_Entry = tuple[int, Record]  # a chosen record with its version
_BYTES_WITHOUT_SPANS = 12  # a summary of up to this size is not worth condensing
_NAME_BYTES = 55  # of a row's name, if table and owner have 45
_FLAT_BYTES = 200 - 65  # less the other fields of a meta row


def has_summary(timeline: Timeline) -> bool:
    """Return whether a timeline's summary is stored and sent. Nobody consumes the links of a bucket."""
    return not is_system(timeline.key)


def with_records(core: Core, timeline: Timeline, records: Iterable[_Entry], earlier: bytes = b"") -> bytes:
    """Return a timeline's summary with some records, which are about to go. `earlier`: the last result, if any."""
    if not has_summary(timeline):
        return timeline.deletions
    summary = DeletionSummary.decode(earlier or timeline.deletions)
    summary.add(_entries(records))
    return _encoded(core, summary)


def summary_to(core: Core, timeline: Timeline, version: int, *, after: int = 0, last: Sequence[_Entry] = ()) -> bytes:
    """Return the summary up to a version from the floor on. It may lack the entries up to `after`.

    `last`: the records up to that version that the caller has read already.
    """
    summary = _summary_of(timeline)
    summary.through = max(summary.through, after)
    first, end = max(summary.through + 1, timeline.log_low), last[0][0] if last else version + 1
    if first < end:
        rows = core.engine.scan(log_key(timeline.key, first), log_key(timeline.key, end))
        summary.add(_entries((log_entry(name), decode_record(row)) for name, row in rows))
    summary.add(_entries(last))
    summary.skip_to(version)
    return _encoded(core, summary)


def condensed(timeline: Timeline) -> bytes:
    """Return the summary that a timeline may keep if it has no rows."""
    if len(timeline.deletions) <= _BYTES_WITHOUT_SPANS:
        return timeline.deletions
    summary = _summary_of(timeline)
    summary.condense(timeline.deleted_spans)
    summary.fit(_room_for_summary(timeline))
    return summary.encode()


def _room_for_summary(timeline: Timeline) -> int:
    """Return the bytes that a timeline has left. Its name and deleted spans may be in a second row (`wipes.py`)."""
    size = min(len(timeline.key) + 1, _NAME_BYTES) + len(encode_spans(timeline.deleted_spans))
    return _FLAT_BYTES - (2 * size + VERSION_BYTES if timeline.wiped or timeline.deleted_spans else size)


def _encoded(core: Core, summary: DeletionSummary) -> bytes:
    if not SUMMARY_BATCHES.is_open(core.cluster_version):
        summary.batches, summary.empty = None, ()
    return summary.encode()


def _summary_of(timeline: Timeline) -> DeletionSummary:
    summary = DeletionSummary.decode(timeline.deletions)
    if summary.ranges:
        summary.expand(timeline.wiped, timeline.deleted_spans)
    return summary


def _entries(records: Iterable[_Entry]) -> Iterator[Entry]:
    for version, record in records:
        only_expires = record.request_ids and is_expiry(record.request_ids[0])
        yield (version, None, record.keys or [b""]) if only_expires else (version, record.kinds, record.keys)
