"""Rows of a window's next generation: those of its blocks merged with newer ones of the storage tier. *Pure*.

Of two rows of one item the greater version wins. Tombstones, rows that their timeline has wiped and rows older than the
horizon are left out. Most owners are only in the blocks, or only in the storage tier, or have only younger items there:
their rows are taken as whole columns. Rows are compared one by one only where an owner's old and new rows interleave.

A window of a large bucket has hundreds of blocks, and a deletion or a late item changes only one of them. Those in
other files stay there, unread (`to_rewrite`). Those in the same file are copied as they are (`split_blocks`), which
costs a fraction of merging and encoding them again.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import compress, pairwise
from types import MappingProxyType
from typing import NamedTuple

import msgspec

from ...model.blocks.block import DecodedBlock, decode_block
from ...model.blocks.link import Block, Link
from ...model.blocks.rows import Rows
from ...model.keys import timeline_hash, timestamp_floor
from ...model.messages import PUT
from ...model.timelines.deleted_spans import DeletedSpans, erases_any, is_erased
from .plan import WindowPlan


class _OwnerRows(NamedTuple):
    """Rows of one owner, oldest first: parallel columns, at least one row."""

    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    versions: list[int]
    written: list[int]

    def since(self, low: int) -> _OwnerRows:
        """Return the rows from `low` on."""
        return _OwnerRows(self.kinds[low:], self.keys[low:], self.values[low:], self.versions[low:], self.written[low:])

    def only(self, keep: list[bool]) -> _OwnerRows:
        """Return the rows whose flag in `keep` is set."""
        return _OwnerRows(
            bytes(compress(self.kinds, keep)),
            list(compress(self.keys, keep)),
            list(compress(self.values, keep)),
            list(compress(self.versions, keep)),
            list(compress(self.written, keep)),
        )


def merge_window(
    window: WindowPlan,
    old_rows: Iterable[Rows],
    wiped: Mapping[bytes, int],
    horizon: int,
    deleted_spans: Mapping[bytes, DeletedSpans] = MappingProxyType({}),
) -> Rows:
    """Return the rows of the window's next generation, by (owner, key).

    `old_rows`: rows of the blocks that the old link names, by (owner, key). `wiped`: by owner, for all timelines that
    were scanned: rows up to that version are deleted; so are those of `deleted_spans`, by owner, too.
    """
    floor = timestamp_floor(horizon)
    spans: dict[bytes, list[_OwnerRows]] = {}
    for rows in old_rows if window.old is not None else ():
        for owner, span in _by_owner(rows):
            spans.setdefault(owner, []).append(span)
    for timeline, low, high in window.parts:
        if low < high:
            cut = slice(low, high)
            columns = timeline.keys[cut], timeline.values[cut], timeline.versions[cut], timeline.written[cut]
            spans.setdefault(timeline.owner, []).append(_OwnerRows(timeline.kinds[cut], *columns))
    merged = Rows()
    for owner in sorted(spans):
        found = spans[owner]
        follow = all(before.keys[-1] < after.keys[0] for before, after in pairwise(found))
        for span in found if follow else [_newest(found)]:
            _add(merged, owner, _without_erased(span, deleted_spans.get(owner, ())), wiped.get(owner, 0), floor)
    return merged


def _by_owner(rows: Rows) -> Iterator[tuple[bytes, _OwnerRows]]:
    low = 0
    while low < len(rows):
        owner = rows.owners[low]
        high = bisect_right(rows.owners, owner, lo=low)
        cut, kinds = slice(low, high), bytes((PUT,)) * (high - low)
        yield owner, _OwnerRows(kinds, rows.keys[cut], rows.values[cut], rows.versions[cut], rows.written[cut])
        low = high


def _newest(spans: Sequence[_OwnerRows]) -> _OwnerRows:
    """Return for each item the row with the greatest version; of two with the same version the later one."""
    found: dict[bytes, tuple[int, bytes, bytes, int, int]] = {}
    for span in spans:
        for row in zip(*span, strict=True):
            held = found.get(row[1])
            if held is None or row[3] >= held[3]:
                found[row[1]] = row
    kinds, keys, values, versions, written = zip(*[found[key] for key in sorted(found)], strict=True)
    return _OwnerRows(bytes(kinds), list(keys), list(values), list(versions), list(written))


def _without_erased(span: _OwnerRows, deleted_spans: DeletedSpans) -> _OwnerRows:
    if not erases_any(deleted_spans, span.keys):
        return span
    return span.only(
        [not is_erased(deleted_spans, key, version) for key, version in zip(span.keys, span.versions, strict=True)]
    )


def _add(merged: Rows, owner: bytes, span: _OwnerRows, wiped: int, floor: bytes) -> None:
    """Add those of the rows that are neither deleted, wiped nor expired."""
    if span.keys and span.keys[0] < floor:
        span = span.since(bisect_left(span.keys, floor))
    if span.kinds.count(PUT) < len(span.kinds) or (span.versions and min(span.versions) <= wiped):
        span = span.only([kind == PUT and at > wiped for kind, at in zip(span.kinds, span.versions, strict=True)])
    merged.extend(Rows([owner] * len(span.keys), span.keys, span.values, span.versions, span.written))


# ---------------------------------------------------------------- blocks that stay as they are


class OldBlock(NamedTuple):
    """A block of the previous generation. `data`: encoded. `owners`: those with rows in it, and the number of these."""

    block: Block
    data: bytes
    decoded: DecodedBlock
    owners: Mapping[bytes, int]


def old_blocks(link: Link, encoded: Sequence[bytes]) -> list[OldBlock]:
    """Decode the blocks of a link. Raises Corrupt."""
    decoded = [decode_block(data, link.format) for data in encoded]
    return [OldBlock(*parts, parts[-1].owners()) for parts in zip(link.blocks, encoded, decoded, strict=True)]


def to_rewrite(link: Link, owners: Iterable[bytes], files: Collection[str], horizon: int, cold_group: int) -> Link:
    """Return the link with only the blocks that its next generation has to write again, in the given cold group.

    These are all blocks in `files`, and in any file with expired rows or the place of one of `owners`, whose rows
    change. Erasure would copy the rest of such a file anyway.
    """
    if not link.blocks or link.cold_group != cold_group or link.emptied is None:
        return link
    ends, floor = [block.last_owner for block in link.blocks[:-1]], timestamp_floor(horizon)
    touched = {link.blocks[bisect_left(ends, owner)].file for owner in owners}
    touched.update(block.file for block in link.blocks if block.file in files or block.low < floor)
    return msgspec.structs.replace(link, blocks=[block for block in link.blocks if block.file in touched])


def split_blocks(
    window: WindowPlan,
    blocks: Sequence[OldBlock],
    wiped: Mapping[bytes, int],
    horizon: int,
    deleted_spans: Mapping[bytes, DeletedSpans],
) -> tuple[list[OldBlock], list[Rows]]:
    """Return the blocks that `merge_window` would not change, and the rows of the others."""
    link = window.old
    if link is None or not blocks:
        return [], []
    deleted = {owner for owner, up_to in wiped.items() if up_to} | deleted_spans.keys()
    changed = {timeline.owner for timeline, _, _ in window.parts}
    for owner in (owner for old in blocks for owner in old.owners.keys() & deleted):
        if link.holds_deleted(timeline_hash(link.table, owner), wiped.get(owner, 0), deleted_spans.get(owner, ())):
            changed.add(owner)
    groups = [blocks[span] for span in owner_groups([old.block for old in blocks])]
    ends = [group[-1].block.last_owner for group in groups[:-1]]
    touched = {bisect_left(ends, owner) for owner in changed}  # a new owner between two groups joins the second
    floor, most_rows = timestamp_floor(horizon), max(old.block.rows for old in blocks)
    kept: list[OldBlock] = []
    rows: list[Rows] = []
    for at, group in enumerate(groups):
        # When a full block grows, it leaves a small remainder, which must not stay a separate block forever.
        is_small = 2 * sum(old.block.rows for old in group) < most_rows
        if at in touched or is_small or any(old.block.low < floor for old in group):
            rows += [old.decoded.all_rows() for old in group]
        else:
            kept += group
    return kept, rows


def owner_groups(blocks: Sequence[Block]) -> list[slice]:
    """Split blocks wherever two neighbours have no owner in common."""
    cuts = [at for at, (one, other) in enumerate(pairwise(blocks), 1) if one.last_owner != other.first_owner]
    return [slice(low, high) for low, high in pairwise([0, *cuts, len(blocks)]) if low < high]


def in_order(rows: Rows, kept: Iterable[Block]) -> Iterator[Rows | Block]:
    """Yield the blocks that are kept, given in order, and the merged rows between them, by owner."""
    low = 0
    for block in kept:
        high = bisect_right(rows.owners, block.first_owner, lo=low)
        yield rows.part(low, high)
        yield block
        low = high
    yield rows.part(low, len(rows)) if low else rows
