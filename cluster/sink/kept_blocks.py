"""Which blocks of a window go into its next generation as they are. *Pure*.

A window of a large bucket has hundreds of blocks, and a deletion or a late item changes one of them. Copying the others
costs a small part of merging and encoding them again.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ..blocks.block import DecodedBlock
from ..blocks.link import Block
from ..blocks.rows import Rows
from ..erasures import Erasures
from ..keys import timeline_hash, timestamp_floor
from .plan import WindowPlan


class OldBlock(NamedTuple):
    """A block of the generation before. `data`: encoded. `owners`: those with rows in it."""

    block: Block
    data: bytes
    decoded: DecodedBlock
    owners: set[bytes]


def split_blocks(
    window: WindowPlan,
    blocks: Sequence[OldBlock],
    wiped: Mapping[bytes, int],
    horizon: int,
    erasures: Mapping[bytes, Erasures],
) -> tuple[list[OldBlock], list[Rows]]:
    """Return the blocks that `merge_window` would not change, and the rows of the others."""
    link = window.old
    if link is None or not blocks:
        return [], []
    deleted = {owner for owner, up_to in wiped.items() if up_to} | erasures.keys()
    changed = {timeline.owner for timeline, _, _ in window.parts}
    for owner in (owner for old in blocks for owner in old.owners & deleted):
        if link.holds_deleted(timeline_hash(link.table, owner), wiped.get(owner, 0), erasures.get(owner, ())):
            changed.add(owner)
    groups = _groups(blocks)
    ends = [group[-1].block.last_owner for group in groups[:-1]]
    touched = {bisect_left(ends, owner) for owner in changed}  # a new owner between two groups joins the second
    floor, most_rows = timestamp_floor(horizon), max(old.block.rows for old in blocks)
    kept: list[OldBlock] = []
    rows: list[Rows] = []
    for at, group in enumerate(groups):
        # What is left over when a full block grows must not stay a block of its own for good.
        is_small = 2 * sum(old.block.rows for old in group) < most_rows
        if at in touched or is_small or any(old.block.low < floor for old in group):
            rows += [old.decoded.all_rows() for old in group]
        else:
            kept += group
    return kept, rows


def _groups(blocks: Sequence[OldBlock]) -> list[list[OldBlock]]:
    """Split blocks wherever two neighbours have no owner in common."""
    groups: list[list[OldBlock]] = []
    for old in blocks:
        if not groups or groups[-1][-1].block.last_owner != old.block.first_owner:
            groups.append([])
        groups[-1].append(old)
    return groups


def in_order(rows: Rows, kept: Sequence[OldBlock]) -> Iterator[Rows | OldBlock]:
    """Yield kept blocks, and the merged rows between them, by owner."""
    low = 0
    for old in kept:
        high = bisect_right(rows.owners, old.block.first_owner, lo=low)
        yield rows.part(low, high)
        yield old
        low = high
    yield rows.part(low, len(rows)) if low else rows
