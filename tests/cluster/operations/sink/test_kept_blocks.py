"""Blocks that are copied instead of merged: the next generation has the same rows, and few are merged."""

from __future__ import annotations

import random

import pytest
from timetier.cluster.model.blocks.block import FileBuilder, decode_block
from timetier.cluster.model.blocks.rows import Rows
from timetier.cluster.model.keys import MIN_TIMESTAMP, item_key, timeline_key
from timetier.cluster.model.messages import DELETE, PUT
from timetier.cluster.operations.sink.merge import OldBlock, in_order, merge_window, split_blocks
from timetier.cluster.operations.sink.plan import CutOffs, ScannedTimeline, WindowPlan, make_link


def name(number: int) -> bytes:
    return b"owner-%03d" % number


def scanned(owner: bytes, version: int, keys: list[bytes], kind: int = PUT) -> tuple[ScannedTimeline, int, int]:
    count = len(keys)
    columns = bytes((kind,)) * count, keys, [b"v%d" % version] * count, [version] * count, [0] * count
    return ScannedTimeline(timeline_key(b"t", owner, 1), owner, version, 0, *columns), 0, count


def sunk(counts: dict[bytes, int]) -> tuple[WindowPlan, list[OldBlock]]:
    """Return the next generation of a window with so many items of each owner, in blocks of 8 rows, and these."""
    parts = [scanned(owner, 1, [item_key(at, b"\0a") for at in range(count)]) for owner, count in counts.items()]
    first = WindowPlan(0, 100, None, parts)
    rows = merge_window(first, [], {}, MIN_TIMESTAMP)
    builder = FileBuilder("f", table=b"t", per_second=1, cold_group=0, run="r")
    blocks = builder.add(rows, bucket=0, window_start=0, window_end=100, generation=1, block_rows=8)
    link = make_link(
        first, bucket=0, table=b"t", cut_offs=CutOffs(100, 1), run="r", owners=counts, raw_bytes=0, blocks=blocks,
        cold_group=0,
    )  # fmt: skip
    file = builder.finish()
    encoded = [(block, file[block.offset : block.offset + block.length]) for block in blocks]
    old = [OldBlock(block, data, decode_block(data), decode_block(data).owners()) for block, data in encoded]
    return WindowPlan(0, 100, link), old


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.medium
def test_kept_blocks_and_merged_rows_are_what_merging_all_gives(seed: int) -> None:
    choose = random.Random(seed)
    window, blocks = sunk({name(number): choose.choice([1, 1, 2, 3, 20]) for number in range(2, 60, 2)})
    for number in sorted(choose.sample(range(62), choose.randrange(4))):
        key = item_key(choose.randrange(4), b"\0a")
        window.parts.append(scanned(name(number), 2, [key], choose.choice([PUT, DELETE])))
    wiped = {name(number): choose.choice([0, 1]) for number in choose.sample(range(62), 4)}
    horizon = 1 if seed % 10 == 0 else MIN_TIMESTAMP
    kept, others = split_blocks(window, blocks, wiped, horizon, {})
    found = Rows()
    rows_of = {old.block: old.decoded.all_rows() for old in kept}
    for part in in_order(merge_window(window, others, wiped, horizon), rows_of):
        found.extend(part if isinstance(part, Rows) else rows_of[part])
    assert found == merge_window(window, [old.decoded.all_rows() for old in blocks], wiped, horizon)
    assert all(old.decoded.raw_bytes() == old.decoded.all_rows().raw_bytes() for old in blocks)


def test_a_deletion_has_one_block_merged() -> None:
    window, blocks = sunk({name(number): 1 for number in range(800)})
    kept, others = split_blocks(window, blocks, {name(400): 1, name(7): 0}, MIN_TIMESTAMP, {})
    assert (len(kept), [rows.owners[0] for rows in others]) == (99, [name(400)])


def test_a_small_block_is_merged_with_a_neighbour_that_grows() -> None:
    window, blocks = sunk({name(number): 1 for number in range(17)})
    window.parts.append(scanned(name(9), 2, [item_key(50)]))
    kept, others = split_blocks(window, blocks, {}, MIN_TIMESTAMP, {})
    assert (kept, list(map(len, others))) == (blocks[:1], [8, 1])
