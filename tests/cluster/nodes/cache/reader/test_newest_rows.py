"""The shortcut to cold rows gives a page with exactly the items that a merge of all blocks has in its range."""

from __future__ import annotations

import random
from collections import Counter

import msgspec
import pytest
from fakes.model_reader import ModelReader, assert_true
from fakes.storage_model import WINDOW, ColdNode, key_of
from support.read_answers import keys_of
from timetier.cluster.model.blocks.block import checksum, encode_blocks
from timetier.cluster.model.blocks.open_block import OpenBlock
from timetier.cluster.model.blocks.rows import Rows
from timetier.cluster.model.keys import MIN_TIMESTAMP, item_key
from timetier.cluster.model.messages import (
    DELETE,
    POINT,
    PUT,
    RANGE,
    AskNewestRows,
    BlockRead,
    Check,
    Failure,
    LinkRef,
    Message,
    NewestRows,
)
from timetier.cluster.nodes.cache.pages.page import TimelineRows
from timetier.cluster.nodes.cache.reader.newest_rows import blocks_to_join, joined
from timetier.cluster.nodes.cache.reader.requests import PageAnswer, Read, RowAnswer

VERSION = 9


def history(rng: random.Random) -> tuple[RowAnswer, list[bytes], dict[bytes, int]]:
    """Return a replica's response for the owner `m`, the blocks that it names, and the kind of each newest row."""
    refs, blocks, truth = [], [], dict[bytes, int]()
    for start in (200, 100, 0):
        rows = Rows()
        for owner in (b"a", b"m", b"z"):
            for at in sorted(rng.sample(range(start, start + 100), rng.choice([1, 2, 5, 40]))):
                rows.append(owner, item_key(at), b"%d" % at, 1, 0)
                truth |= {item_key(at): PUT} if owner == b"m" else {}
        encoded = encode_blocks(rows, 0, rng.choice([16, 200]), 1 << 20)
        for one, data in sorted(encoded, key=lambda one: one.block.high, reverse=True):
            if one.first_owner <= b"m" <= one.last_owner:
                refs.append(LinkRef(0, start, 1, "f", 0, 0, 0, one.low, one.high, rows=rng.choice([0, 1, 5, 40])))
                blocks.append(data)
    times = rng.sample(range(rng.choice([0, 290, 300, 300]), 400), rng.choice([0, 3, 30]))
    hot = {item_key(at): rng.choice([PUT, PUT, DELETE]) for at in sorted(times, reverse=True)}
    rows_of_hot = TimelineRows(list(hot), bytes(hot.values()), [b"hot"] * len(hot), [2] * len(hot), [0] * len(hot))
    return RowAnswer(RANGE, rows_of_hot, 0, MIN_TIMESTAMP, b"", refs), blocks, truth | hot


def test_joined_rows_are_complete_down_to_their_floor() -> None:
    rng, taken = random.Random(1), 0
    for _ in range(300):
        answer, blocks, truth = history(rng)
        need = rng.choice([0, 1, 20, 500])
        limit = max(need, rng.choice([1, 8, 128]))
        if (refs := blocks_to_join(answer, need, limit)) is None:
            continue
        parts = [OpenBlock(data).newest_rows(b"m", limit) for data in blocks[: len(refs)]]
        found = joined(answer, parts, limit, VERSION)
        assert found is not None and not found.refs
        expected = sorted(((key, kind) for key, kind in truth.items() if key >= found.floor), reverse=True)
        assert list(zip(found.rows.keys, found.rows.kinds, strict=True)) == expected
        assert not any(part[0] for part in parts) or joined(answer, parts, limit, 0) is None  # rows from the future
        taken += 1
    assert taken > 150


def sunk_timelines() -> tuple[ModelReader, list[bytes]]:
    """Return a reader, and timelines with four items in each of two windows that have sunk."""
    bench = ModelReader()
    timelines = [key_of(f"owner{number}") for number in range(12)]
    for timeline in timelines:
        for start in (0, WINDOW):
            for at in range(4):
                bench.world.put(timeline, start + at)
            bench.world.sink_on_all(timeline, start, block_rows=10)
    bench.world.sent.clear()
    return bench, timelines


def read_pages(bench: ModelReader, timelines: list[bytes]) -> Counter[tuple[str, type]]:
    """Read and check a page of each timeline in one batch. Return the messages to cold nodes."""
    reads = [bench.page_read(6, timeline=timeline) for timeline in timelines]
    bench.run(*reads)
    for read in reads:
        assert isinstance(read.answer, PageAnswer), read.answer
        assert keys_of(read.answer.items.unpacked()) == [
            item_key(at) for at in (*range(WINDOW + 3, WINDOW - 1, -1), 3, 2)
        ]
    sent = Counter((node, type(message)) for node, message in bench.world.sent if node.startswith("cold"))
    bench.world.sent.clear()
    return sent


def test_a_batch_of_first_reads_takes_one_message_to_each_cold_node() -> None:
    bench, timelines = sunk_timelines()
    assert read_pages(bench, timelines) == {(node.name, AskNewestRows): 1 for node in bench.world.cold}
    assert not read_pages(bench, timelines), "the pages are cached"


def test_each_cold_node_has_a_job_of_its_own() -> None:
    bench, timelines = sunk_timelines()
    reads = [bench.page_read(2, timeline=timeline) for timeline in timelines]
    first, *others = [job for job in bench.start(*reads) if job.reads]
    assert len(others) == 2 and bench.world.drive(first.script).done == first.reads


@pytest.mark.parametrize("fault", ["slow disk", "bad checksum", "short columns", "too few blocks", "failure"])
def test_a_node_that_can_not_answer_a_batch_is_asked_block_by_block_for_a_while(fault: str) -> None:
    bench, timelines = sunk_timelines()
    world, usual = bench.world, bench.world.cold_answer

    def answer(node: ColdNode, message: Message) -> Message:
        if not isinstance(message, AskNewestRows):
            return usual(node, message)
        rows = ([item_key(1)], [b"v", b"v"], [1], [1]) if fault == "short columns" else None
        data = msgspec.msgpack.encode([rows] * (len(message.blocks) - (fault == "too few blocks")))
        crc = checksum(data) ^ (fault == "bad checksum")
        return Failure("Unavailable", "no") if fault == "failure" else NewestRows(data, crc, fault == "slow disk")

    world.cold_answer = answer  # type: ignore[method-assign]
    assert {kind for _, kind in read_pages(bench, timelines[:8])} == {AskNewestRows, BlockRead}
    assert {kind for _, kind in read_pages(bench, timelines[8:10])} == {BlockRead}
    world.cold_answer, world.now = usual, world.now + 60  # type: ignore[method-assign]
    assert {kind for _, kind in read_pages(bench, timelines[10:])} == {AskNewestRows}


def run_checked(bench: ModelReader, reads: list[Read]) -> set[type]:
    """Run a batch, and compare its answers with the model. Return the kinds of messages to cold nodes."""
    bench.world.sent.clear()
    bench.run(*reads)
    for read in reads:
        assert_true(bench.world, read, len(bench.world.log(read.timeline)))
    return {type(message) for node, message in bench.world.sent if node.startswith("cold")}


def look_ups(bench: ModelReader, timelines: list[bytes]) -> list[Read]:
    """Return reads of items that exist or don't, and of pages whose bound is in a block or above it."""
    items = [bench.item_read(at, timeline) for timeline in timelines[:4] for at in (0, 3, 4, WINDOW + 1)]
    bounds = item_key(2), item_key(WINDOW), item_key(WINDOW + 1)
    return items + [bench.page_read(2, bound, timeline) for timeline in timelines[2:] for bound in bounds]


def test_look_ups_in_many_timelines_take_the_shortcut() -> None:
    bench, timelines = sunk_timelines()
    for _ in range(2):
        assert run_checked(bench, look_ups(bench, timelines)) == {AskNewestRows}
    assert not len(bench.reader.cache), "a page would not have these items"


def test_a_lone_look_up_keeps_its_block() -> None:
    bench, (timeline, *_) = sunk_timelines()
    assert run_checked(bench, [bench.item_read(1, timeline)]) == {BlockRead}
    assert not run_checked(bench, [bench.item_read(2, timeline)])


def test_an_item_below_the_page_takes_one_request_and_no_other_row() -> None:
    bench, (timeline, *_) = sunk_timelines()
    for _ in range(4):  # the second fetches a page, which is empty
        run_checked(bench, [bench.item_read(1, timeline)])
    assert [message.wants for _, message in bench.world.sent if isinstance(message, Check)] == [bytes([POINT])]


@pytest.mark.parametrize("seed", range(20))
def test_look_ups_equal_the_model_whatever_was_written_after_the_sink(seed: int) -> None:
    rng, bench = random.Random(seed), ModelReader(seed)
    world, timelines = bench.world, [key_of(f"owner{number}") for number in range(6)]
    times = [start + at for start in range(0, 4 * WINDOW, WINDOW) for at in range(6)]
    for timeline in timelines:
        for at in rng.sample(times, 14):
            world.put(timeline, at)
        for start in range(0, 3 * WINDOW, WINDOW):
            world.sink_on_all(timeline, start, block_rows=rng.choice([2, 10]))
    for _ in range(6):
        wanted = [(timeline, rng.choice(times)) for timeline in rng.choices(timelines, k=12)]
        items = [bench.item_read(at, timeline) for timeline, at in wanted[:6]]
        pages = [bench.page_read(rng.choice([1, 3, 9]), item_key(at), timeline) for timeline, at in wanted[6:]]
        run_checked(bench, items + pages)
        world.write(rng.choice(timelines), [(rng.choice([PUT, DELETE]), item_key(rng.choice(times)), b"")])
