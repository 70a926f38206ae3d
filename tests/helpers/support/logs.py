"""The log of a data folder, as a test reads it."""

from __future__ import annotations

from pathlib import Path

from timetier.cluster.operations.logs.lines import Event
from timetier.cluster.operations.logs.reader import Merger, Query, read_folder


def last_events_in(data_dir: Path, count: int, nodes: tuple[str, ...] = ()) -> list[Event]:
    """Return the last events in the data folder of this machine, oldest first. Raises OSError."""
    query = Query(nodes, count)
    return Merger(query).merge([read_folder(data_dir, query, {})])
