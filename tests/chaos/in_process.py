"""A cluster in this process, on which the scenarios and jobs of chaos are tested without Ray."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from clusters.in_process import InProcessCluster
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from support.topologies import small_topology
from timetier import AsyncStore
from timetier.cluster.api.client.loop_thread import LoopThread
from timetier.cluster.infra.transports.base import CallError, Then, Transport, begin_task
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.config.tables import TableConfig
from timetier.cluster.model.messages import Message
from timetier.cluster.model.placement.address import Address
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.take import take_backup

from .settings import SECTIONS


class InProcessSystem:
    """The nodes run on the loop of `thread`, until `close`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.data_dir = folder / "data"
        self.data_folders = [self.data_dir]
        tables = {name: TableConfig(**keys).policy() for name, keys in SECTIONS["tables"].items()}
        default = TableConfig(**SECTIONS["default_table"]).policy()
        topology = small_topology(cache_nodes=1, tables=tables, default_table=default)
        self.cluster = InProcessCluster(self.data_dir, topology)
        self.thread = LoopThread()
        self._numbers = itertools.count()
        self.thread.run(self._start())

    async def _start(self) -> None:
        virtual_time.allow_real_time()
        cluster, self._loop = self.cluster, asyncio.get_running_loop()
        for replica in range(3):
            await cluster.start_storage_node(f"storage-0-{replica}", config=StorageConfig(**SECTIONS["storage"]))
        await cluster.start_cold_nodes()
        await cluster.start_cache_node("cache-0-0", budget_bytes=20_000, block_cache_bytes=5_000, page_items=4)
        await cluster.ready()

    def close(self) -> None:
        """Stop everything."""
        self.thread.run(self.cluster.__aexit__())
        self.thread.stop()

    async def connect(self, address: None = None, namespace: str = "") -> AsyncStore:
        """Return a store for the running loop, in place of one through Ray."""
        transport = _FromOtherLoop(self.cluster.network.transport(f"client-{next(self._numbers)}"), self._loop)
        return AsyncStore(transport, self.cluster.topology, FixedSource(), settings=PATIENT)

    def sink(self, purge: bool) -> dict[str, Any]:
        """Claim success, and do nothing."""
        return {"state": "succeeded"}

    def backup(self, folder: Path, name: str) -> None:
        async def take() -> None:
            async with await self.connect() as store:
                await take_backup(store.view, store.transport, Target.of(str(folder)), name)

        asyncio.run(take())


class _FromOtherLoop:
    """A `Transport` for any event loop, around one of the network in memory, which lives on the nodes' `loop`."""

    def __init__(self, transport: Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self._answers: set[asyncio.Future[Message]] = set()
        self._is_closed = False

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        if self._is_closed:
            raise CallError("the transport is closed", sent=False)
        call = self._transport.call(node, message, timeout_s)
        answer = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, self._loop))
        self._answers.add(answer)
        answer.add_done_callback(self._answers.discard)
        return await answer

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        begin_task(self.call(node, message, timeout_s), then)

    def send(self, node: str, message: Message) -> bool:
        self._loop.call_soon_threadsafe(self._transport.send, node, message)
        return True

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Do nothing: on this network a name is the address."""

    async def close(self) -> None:
        self._is_closed = True
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._transport.close(), self._loop))
        await asyncio.gather(*self._answers, return_exceptions=True)
