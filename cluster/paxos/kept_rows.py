"""Rows of an incoming state that the receiver has already (*pure*).

A state is held in memory until it is complete. Of a large timeline that would be too much, although a replica that was
away mostly lacks little. So rows that are equal on disk stay there, and only the bounds of each run of them are held.

The receiver may delete such a row before the state is installed: once it has sunk, expired, or is hidden. All that
holds for the state, too. It does not for a tombstone, whose place the receiver's `wiped` takes, so none is kept.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import NamedTuple

from ..messages import DELETE
from .engine import Engine
from .rows import row_head_of, version_of

_first_of = attrgetter("first")


class Run(NamedTuple):
    """The rows with names from `first` to `last`, and versions up to `chosen`. Later ones were not compared."""

    first: bytes
    last: bytes
    chosen: int


def split_piece(
    engine: Engine, prefix: bytes, chosen: int, rows: list[tuple[bytes, bytes]]
) -> tuple[list[tuple[bytes, bytes]], list[Run]]:
    """Return the rows of a piece (ascending, named without `prefix`) that the engine lacks, and runs of the others."""
    lacking = dict(rows)
    runs: list[Run] = []
    first = last = b""
    for name, row in engine.scan(prefix + rows[0][0], prefix + rows[-1][0] + b"\x00"):
        short = name[len(prefix) :]
        if version_of(name) <= chosen and lacking.get(short) == row and row_head_of(row)[1] != DELETE:
            del lacking[short]
            first, last = first or name, name
        elif first:
            runs.append(Run(first, last, chosen))
            first = b""
    if first:
        runs.append(Run(first, last, chosen))
    return list(lacking.items()), runs


def is_kept(runs: list[Run], name: bytes) -> bool:
    """Return whether a row is in one of some runs (ascending)."""
    at = bisect_right(runs, name, key=_first_of) - 1
    return at >= 0 and name <= runs[at].last and version_of(name) <= runs[at].chosen
