"""Long scans of one timeline from its newest row down, read as slices upwards.

A memtable has no links backwards, so each step down is a search, and costs four times as much as a step up.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from ....model.keys import TIMESTAMP_BYTES
from ..state.engine import Engine, Row
from ..state.settings import ReplicaSettings

LONG_SCAN_ROWS = 2_000  # a shorter scan would waste too much of its last slice

_SAMPLE_ROWS = 64
_WANTED_ROWS = 1_024  # of a slice
_SLICES = ReplicaSettings(slice_rows=2 * _WANTED_ROWS)


def long_scan_down(engine: Engine, prefix: bytes, low: bytes, high: bytes) -> Iterator[Row]:
    """Return the rows of `engine.scan(low, high, reverse=True)`, whose names are `prefix` and then an item key."""
    return chain.from_iterable(_slices(engine, prefix, low, high))


def _slices(engine: Engine, prefix: bytes, low: bytes, high: bytes) -> Iterator[Iterable[Row]]:
    """The times of each slice tell where the next one may begin. Where that fails, the rest is scanned downwards."""
    rows: list[Row] = []
    for row in islice(engine.scan(low, high, reverse=True), _SAMPLE_ROWS):  # one by one, since they may be large
        rows.append(row)
        yield (row,)
    if len(rows) < _SAMPLE_ROWS:
        return
    while rows:
        high = rows[-1][0]
        newest, oldest = (int.from_bytes(name[len(prefix) :][:TIMESTAMP_BYTES]) for name in (rows[0][0], high))
        first = max(oldest - (newest - oldest + 1) * _WANTED_ROWS // len(rows), 0)
        start = max(low, prefix + first.to_bytes(TIMESTAMP_BYTES))
        rows = engine.slice_once(start, high, _SLICES)[::-1] if start < high else []
        if rows and next(engine.scan(rows[0][0] + b"\x00", high), None) is not None:
            break
        yield rows
        if start == low:
            return
    yield engine.scan(low, high, reverse=True)
