"""A cluster with a gateway in this process, on which the clients and jobs of chaos are tested without Ray."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from clusters.in_process import InProcessCluster
from fakes.client_model import PATIENT, FixedSource
from support.topologies import small_topology
from timetier import AsyncStore
from timetier.actors.client.sink_run import tables_to_sink
from timetier.cluster.backup.take import take_backup
from timetier.cluster.backup.target import Target
from timetier.cluster.carriers.base import CallError, Carrier, Then, begin_task
from timetier.cluster.client.loop_thread import LoopThread
from timetier.cluster.config.defaults import ERASE_WITHIN_S
from timetier.cluster.config.model import GatewayConfig, StorageConfig
from timetier.cluster.config.tables import TableConfig
from timetier.cluster.http.gateway.rights import VERBS, Rights
from timetier.cluster.http.gateway.server import Gateway
from timetier.cluster.http.gateway.tokens import create_token
from timetier.cluster.keys import main_table
from timetier.cluster.messages import Message
from timetier.cluster.placement.address import Address
from timetier.cluster.scripting.drive import drive
from timetier.cluster.sink.script import sink
from timetier.cluster.sink.settings import SinkSettings
from timetier.cluster.sink.storage_calls import tables_in_use

from .settings import SECTIONS, SINK_BEFORE

_SINK = SinkSettings(block_rows=SECTIONS["sink"]["block_rows"], orphan_grace_s=SECTIONS["sink"]["orphan_grace"])


async def sink_all_tables(store: AsyncStore, purge: bool) -> dict[str, Any]:
    """Do what `System.sink` does, in this process."""
    view, carrier, now_us = store.view, store.carrier, time.time_ns() // 1_000
    names = tuple(sorted({main_table(name).decode() for name in await drive(tables_in_use(view, _SINK), carrier)}))
    tasks = tables_to_sink(view.routing.topology, names, SINK_BEFORE, True, now_us)
    run = f"run-{now_us}"
    script = sink(view, tasks, run=run, now_us=now_us, settings=_SINK, erase_within_s=ERASE_WITHIN_S, purge=purge)
    report = await drive(script, carrier)
    return {**report.to_dict(), "state": "failed" if report.errors else "succeeded"}


class InProcessSystem:
    """The nodes run on the loop of `thread`, until `close`. `url` and `token`: of the gateway."""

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
        cluster, self._loop = self.cluster, asyncio.get_running_loop()
        for replica in range(3):
            await cluster.start_storage_node(f"storage-0-{replica}", config=StorageConfig(**SECTIONS["storage"]))
        await cluster.start_cold_nodes()
        await cluster.start_cache_node("cache-0-0", budget_bytes=20_000, block_cache_bytes=5_000, page_items=4)
        await cluster.ready()
        self._store = AsyncStore(cluster.client, cluster.topology, FixedSource(), settings=PATIENT)
        self._gateway = Gateway(self._store, GatewayConfig(port=0))
        await self._gateway.start()
        self.url = self._gateway.url
        self.token = await create_token(
            self._store, Rights(name="chaos", tables=("*",), verbs=(*VERBS, "consume", "issue"))
        )

    def close(self) -> None:
        """Stop everything."""
        self.thread.run(self._gateway.drain(0))
        self.thread.run(self._store.close())
        self.thread.run(self.cluster.__aexit__())
        self.thread.stop()

    async def connect(self, address: None = None, namespace: str = "") -> AsyncStore:
        """Return a store for the running loop, in place of one through Ray."""
        carrier = _FromOtherLoop(self.cluster.network.carrier(f"client-{next(self._numbers)}"), self._loop)
        return AsyncStore(carrier, self.cluster.topology, FixedSource(), settings=PATIENT)

    def sink(self, purge: bool) -> dict[str, Any]:
        """See `System.sink`."""
        return self.thread.run(sink_all_tables(self._store, purge))

    def backup(self, folder: Path, name: str) -> None:
        """See `System.backup`."""
        self.thread.run(take_backup(self._store.view, self.cluster.client, Target.of(str(folder)), name))


class _FromOtherLoop:
    """A `Carrier` for any event loop, around one of the network in memory, which lives on the nodes' `loop`."""

    def __init__(self, carrier: Carrier, loop: asyncio.AbstractEventLoop) -> None:
        self._carrier = carrier
        self._loop = loop
        self._answers: set[asyncio.Future[Message]] = set()
        self._is_closed = False

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        if self._is_closed:
            raise CallError("the carrier is closed", sent=False)
        call = self._carrier.call(node, message, timeout_s)
        answer = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, self._loop))
        self._answers.add(answer)
        answer.add_done_callback(self._answers.discard)
        return await answer

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        begin_task(self.call(node, message, timeout_s), then)

    def send(self, node: str, message: Message) -> bool:
        self._loop.call_soon_threadsafe(self._carrier.send, node, message)
        return True

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Do nothing: on this network a name is the address."""

    async def close(self) -> None:
        self._is_closed = True
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._carrier.close(), self._loop))
        await asyncio.gather(*self._answers, return_exceptions=True)
