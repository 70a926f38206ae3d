"""Blocks that are read before it is proven that a read needs them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from fakes.memory_network import MemoryNetwork
from support import virtual_time
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.infra.scripting.effects import Call
from timetier.cluster.model.messages import BlockBytes, BlockRead, Failure, Message
from timetier.cluster.nodes.cache.shared_block_reads import SharedBlockReads

NODE = "cold-0-0"


class Node:
    """A cold node that answers when it is let."""

    def __init__(self, network: MemoryNetwork) -> None:
        self.seen: list[BlockRead] = []
        self.gate = asyncio.Event()
        self.answer: Callable[[BlockRead], Message] = lambda message: BlockBytes(b"%d" % message.offset)
        network.register(NODE, self.handle)

    async def handle(self, message: Message) -> Message:
        assert isinstance(message, BlockRead)
        self.seen.append(message)
        await self.gate.wait()
        return self.answer(message)


def question(offset: int = 0, *, owner: bytes = b"o") -> BlockRead:
    return BlockRead("file", offset, 10, 0, owner, 1, 5_000)


def early(offset: int = 0) -> Call:
    return Call(NODE, question(offset), 5.0)


async def settled() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.parametrize("arrived", [False, True])
def test_an_early_read_serves_the_first_who_asks_for_the_same_rows_and_nobody_else(arrived: bool) -> None:
    async def main() -> None:
        network = MemoryNetwork()
        node = Node(network)
        counters = Counters()
        reads = SharedBlockReads(network.transport("cache"), counters=counters)
        reads.prefetch([early(1), early(1)])
        if arrived:
            node.gate.set()
        await settled()
        others = [
            asyncio.create_task(reads.call(NODE, other, 5.0)) for other in (question(2), question(1, owner=b"other"))
        ]
        mine = asyncio.create_task(reads.call(NODE, question(1), 5.0))
        await settled()
        assert len(node.seen) == 3
        node.gate.set()
        assert await mine == BlockBytes(b"1")
        assert [await other for other in others] == [BlockBytes(b"2"), BlockBytes(b"1")]
        assert counters.totals["early_block_reads"] == 1
        assert await reads.call(NODE, question(1), 5.0) == BlockBytes(b"1")
        assert len(node.seen) == 4, "the early block was handed over once"

    virtual_time.run(main())


def test_early_reads_leave_half_of_the_calls_to_others_and_their_blocks_take_bounded_memory() -> None:
    async def main() -> None:
        network = MemoryNetwork()
        node = Node(network)
        reads = SharedBlockReads(network.transport("cache"), max_reads=8)
        reads.prefetch([early(at) for at in range(100)])
        await settled()
        assert len(node.seen) == 4
        node.gate.set()
        await settled()
        node.answer = lambda message: BlockBytes(bytes(1 << 20))
        for at in range(100, 120):
            reads.prefetch([early(at)])
            await settled()
        assert len(node.seen) == 24
        assert sum(len(block.data) for block in reads._kept.values()) == reads._kept_bytes <= 4 << 20
        node.answer = lambda message: BlockBytes(b"")
        for at in range(200, 300):
            reads.prefetch([early(at)])
            await settled()
        assert len(reads._kept) == 64

    virtual_time.run(main())


def test_a_prefetched_block_is_not_taken_for_another_one_of_the_same_owner() -> None:
    async def main() -> None:
        network = MemoryNetwork()
        Node(network).gate.set()
        reads = SharedBlockReads(network.transport("cache"))
        reads.prefetch([early(1)])
        await settled()
        assert await reads.call(NODE, question(2), 5.0) == BlockBytes(b"2")

    virtual_time.run(main())


def test_a_failed_prefetch_is_not_kept() -> None:
    async def main() -> None:
        network = MemoryNetwork()
        node = Node(network)
        node.gate.set()
        node.answer = lambda message: Failure("Unavailable", "busy")
        reads = SharedBlockReads(network.transport("cache"))
        reads.prefetch([early(1)])
        await settled()
        node.answer = lambda message: BlockBytes(b"1")
        assert await reads.call(NODE, question(1), 5.0) == BlockBytes(b"1")
        assert len(node.seen) == 2

    virtual_time.run(main())
