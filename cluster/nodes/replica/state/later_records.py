"""The entries since a version, by which a fact that held then is brought up to date (*pure*)."""

from __future__ import annotations

from .engine import Engine
from .rows import Record, decode_record, log_key
from .timeline import Timeline


def records_after(engine: Engine, timeline: Timeline, version: int) -> list[Record] | None:
    """Return the chosen entries after a version; None if the log no longer has the keys of all of them."""
    if version + 1 < timeline.log_low:
        return None
    rows = engine.get_many([log_key(timeline.key, entry) for entry in range(version + 1, timeline.chosen + 1)])
    records = [decode_record(row) for row in rows if row is not None]
    return records if len(records) == len(rows) and all(record.keys for record in records) else None
