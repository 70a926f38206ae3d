"""Reads around the damaged blocks of an engine (*pure*).

A seek fails if it has to read a damaged block, so the seeks that fail are those to one range of keys. The engine does
not say where that ends, but a search by further seeks finds it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from .engine import NAME, Engine, RowsUnreadable

_LEAST_KEY_BYTES = 128  # of the keys that are tried: rows that differ only behind these go with the damage


def readable_rows(
    engine: Engine, low: bytes, high: bytes, on_gap: Callable[[bytes, bytes], None]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows with low <= key < high that can be read. `on_gap(low, high)` is told of each range that can't."""
    while low < high:
        try:
            for row in engine.scan_once(low, high):
                low = row[NAME] + b"\0"
                yield row
        except RowsUnreadable:
            following = end_of_damage(engine, low, high)
        else:
            return
        on_gap(low, following)
        low = following


def end_of_damage(engine: Engine, low: bytes, high: bytes) -> bytes:
    """Return the least key from `low` on at which a scan can begin, or `high`."""
    if _can_begin(engine, low, high):
        return low
    width = max(len(low), len(high), _LEAST_KEY_BYTES)

    def key_of(number: int) -> bytes:
        return number.to_bytes(width, "big").rstrip(b"\0")

    bad, end = (int.from_bytes(key.ljust(width, b"\0"), "big") for key in (low, high))
    step = 1  # it grows slowly, so as not to leap over the good rows before the next damaged block
    while (good := min(bad + step, end)) < end and not _can_begin(engine, key_of(good), high):
        bad, step = good, 2 * step
    while good - bad > 1:
        middle = (bad + good) // 2
        bad, good = (bad, middle) if _can_begin(engine, key_of(middle), high) else (middle, good)
    return high if good == end else key_of(good)


def _can_begin(engine: Engine, low: bytes, high: bytes) -> bool:
    try:
        next(engine.scan_once(low, high), None)
    except RowsUnreadable:
        return False
    return True
