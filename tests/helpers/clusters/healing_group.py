"""Three cold nodes that repair and scrub their files, for tests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from fakes.cold_model import cold_file, topology
from fakes.memory_network import MemoryNetwork
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.model.blocks.block import checksum, read_index
from timetier.cluster.model.messages import BlockRead, FileWrite, Message, Pong, ScrubNow
from timetier.cluster.nodes.cold.repair_log import LOG_NAME
from timetier.cluster.nodes.cold.scrubber import ScrubSettings
from timetier.cluster.nodes.cold.service import ColdService

from clusters.cold_node import start_cold_node

FILES = {name: cold_file(name, owners=12, each=60) for name in ("a.arrow", "b.arrow", "c.arrow")}
DATA = FILES["a.arrow"]
BLOCKS = read_index(DATA).blocks
FAST = ScrubSettings(mb_per_s=0.0, every_s=3_600.0, grace_s=0.0)


class HealingGroup:
    """Three cold nodes of two disks, and a client."""

    def __init__(self, folder: Path, scrub: ScrubSettings = FAST) -> None:
        self.folder = folder
        self.scrub = scrub
        self.network = MemoryNetwork()
        self.client = self.network.transport("client")
        self.nodes: dict[int, ColdService] = {}

    async def start(self, replica: int) -> None:
        self.nodes[replica] = await start_cold_node(self.network, self.folder, replica, topology(), scrub=self.scrub)

    async def kill(self, replica: int) -> None:
        """End a node as a kill does: nothing is written any more."""
        node = self.nodes.pop(replica)
        node.repairs._is_started = node.scrubber._is_started = False
        await node.stop()

    async def call(self, replica: int, message: Message) -> Message:
        return await self.client.call(f"cold-0-{replica}", message, 10.0)

    async def write(self, file: str, data: bytes) -> None:
        for replica in range(3):
            await self.call(replica, FileWrite(file, 1, 0, data, True, checksum(data)))

    def path(self, replica: int, file: str = "a.arrow") -> Path:
        return self.folder / f"cold-0-{replica}" / "disk-1" / file

    def log(self, replica: int) -> Path:
        return self.folder / f"cold-0-{replica}" / LOG_NAME

    def total(self, replica: int, name: str) -> int:
        return int(self.nodes[replica].counters.totals.get(name, 0))

    def at_rest(self, replica: int) -> bool:
        return bool(self.nodes[replica].status()["repair_queue"] == 0)

    async def wait_for(self, condition: Callable[[], bool], what: str = "the condition") -> None:
        """Wait for a condition, twenty seconds at most."""
        await wait_for(condition, what, 20)

    async def scrub_now(self, replica: int) -> dict[str, object]:
        """Run a scrub round at full speed, and return its figures."""
        rounds = self.total(replica, "scrub_rounds")
        assert await self.call(replica, ScrubNow(100_000.0)) == Pong()
        await self.wait_for(lambda: self.total(replica, "scrub_rounds") == rounds + 1)
        await self.wait_for(lambda: self.at_rest(replica))
        last = self.nodes[replica].status()["scrub"]["last"]
        assert isinstance(last, dict)
        return dict(last)


def run(folder: Path, test: Callable[[HealingGroup], Awaitable[None]], scrub: ScrubSettings = FAST) -> None:
    async def body() -> None:
        group = HealingGroup(folder, scrub)
        for replica in range(3):
            await group.start(replica)
        for file, data in FILES.items():
            await group.write(file, data)
        try:
            await asyncio.wait_for(test(group), 600)
        finally:
            for node in list(group.nodes.values()):
                await node.stop()

    virtual_time.run(body())


def block_read(at: int = 0, file: str = "a.arrow") -> BlockRead:
    entry = read_index(FILES[file]).blocks[at]
    return BlockRead(file, entry.offset, entry.length, entry.crc)
