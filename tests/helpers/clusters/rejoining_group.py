"""A group whose replica `C` loses its data and rejoins by files. It asks `A` for them first."""

from __future__ import annotations

import asyncio
import inspect
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from support import virtual_time
from support.markers import files_with, marker
from support.seeds import seeded
from support.waiting import wait_for
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import AskCheckpointPiece, Purge
from timetier.cluster.nodes.storage.service import StorageService

from clusters.in_process import small_config
from clusters.scripted_cluster import ScriptedCluster

A, B, C = NODES = [f"storage-0-{number}" for number in range(3)]
MARKER = marker(1)


class RejoiningGroup(ScriptedCluster):
    """`hook(node, message, response)`: may wait, or return another response. `free`: bytes on the disks, by node."""

    def __init__(self, folder: Path, **options: Any) -> None:
        super().__init__(folder, **options)
        self.hook: Callable[[str, Any, Any], Any] = lambda *_: None
        self.free: dict[str, int] = {}
        self.config = small_config().model_copy(update={"rejoin_files_from_mb": 0})
        self.donors: list[str] = []  # those that have given pieces, in order

    async def start_storage_node(self, name: str, **options: Any) -> StorageService:
        options |= {"config": self.config, "free_bytes": lambda _: self.free.get(name, 1 << 40)}
        return await super().start_storage_node(name, **options)

    def handler_of(self, name: str, node: Any) -> Any:
        async def handle(message: Any) -> Any:
            answer = await node.handle(message)
            if isinstance(message, AskCheckpointPiece) and self.donors[-1:] != [name]:
                self.donors.append(name)
            other = self.hook(name, message, answer)
            return (await other if inspect.isawaitable(other) else other) or answer

        return handle

    def replica(self, name: str) -> Any:
        return self.storage[name]._life_cycle.replica

    def count(self, counter: str, name: str = C) -> int:
        return int(self.storage[name].counters.totals.get(counter, 0))

    async def fill(self, times: range) -> list[bytes]:
        """Write items of some timelines, which `A` then has in a table of their own. Return the timelines."""
        keys = [self.key("t", b"owner-%d" % number) for number in range(10)]
        await asyncio.gather(*(self.put(key, {item_key(at): seeded.randbytes(500) for at in times}) for key in keys))
        assert (await self.verify()).ok
        self.replica(A).core.engine.space.flush()
        return keys

    async def wipe_replica(self, name: str = C) -> None:
        await self.stop_nodes(name)
        shutil.rmtree(self.folder / name)
        self.donors.clear()
        await self.start_storage_node(name, may_format=False, may_learn=True)

    async def rejoin(self, name: str = C) -> bool:
        """Wipe a replica, and wait until it votes. Return whether it has used files."""
        await self.wipe_replica(name)
        await self.ready(300)
        return bool(self.count("rejoins_by_files", name))

    async def wipe_until(self, is_there: Callable[[Any], bool]) -> asyncio.Event:
        """Wipe `C`, and wait for a certain message. Its response is held until the returned event is set."""
        reached, goes_on = asyncio.Event(), asyncio.Event()

        async def hold(_: str, message: Any, __: Any) -> None:
            if is_there(message):
                reached.set()
                await goes_on.wait()

        self.hook = hold
        await self.wipe_replica()
        await wait_for(reached.is_set, "the message is sent")
        return goes_on

    async def restart(self, name: str) -> None:
        await self.stop_nodes(name)
        await self.start_storage_node(name)

    async def purge(self, name: str) -> None:
        request = Purge(seeded.randbytes(8))

        async def is_done() -> Any:
            answer: Any = await self.client.call(name, request, 30)
            await asyncio.sleep(0.1)
            return answer.done

        await wait_for(is_done, "the purge ends")

    def has_marker(self, name: str) -> bool:
        return bool(files_with(self.folder / name, MARKER))

    async def finish(self) -> None:
        """Wait until the copy is compared and nothing is left of it, and check that all replicas are equal."""
        await self.ready(300)
        await wait_for(lambda: not any(self.replica(name).learning.copy for name in self.storage), "all is compared")
        await wait_for(lambda: not any(self.folder.glob("*/checkpoint")), "no checkpoint is left")
        assert not any(self.folder.glob("*/incoming"))
        assert (await self.verify()).ok


def play(group: RejoiningGroup, scenario: Callable[[Any], Awaitable[None]]) -> None:
    async def main() -> None:
        async with group:
            await scenario(group)

    virtual_time.run(main())
