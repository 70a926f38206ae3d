"""The model of a store behind real sockets, for blocking callers."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from servers.tls_files import TLS_PEM
from support.client_settings import client_settings
from support.waiting import until
from timetier.cluster.api.client.loop_thread import LoopThread
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.infra.transports.blocking import BlockingConnections
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, NodeTls, host_id
from timetier.cluster.model.messages import Message

from fakes.client_model import FixedSource, ModelStore, make_topology

SECRET = bytes(range(32))


class Client(AsyncStore):
    """A store that can connect again in a forked child."""

    nodes: SocketModel

    async def _connect_in_child(self) -> Client:
        return await self.nodes.connect()


class SocketModel:
    """The nodes of a `model`, in a `thread`. `way`: "unix", "tls", or "compressed" for TCP between machines."""

    def __init__(self, folder: Path, way: str, groups: int, **options: Any) -> None:
        self.thread = LoopThread()
        self.topology = make_topology(groups=groups)
        self.model = ModelStore(self.topology)
        self.servers: dict[str, DirectServer] = {}
        self.stores: list[Store] = []
        self.way = way
        self._pem = folder / "tls.pem"
        self._pem.write_text(TLS_PEM)
        self.thread.run(self._start(folder, options))

    async def _start(self, folder: Path, options: dict[str, Any]) -> None:
        if self.way == "tls":
            options["tls"] = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            options["tls"].load_cert_chain(self._pem)
        addresses = {}
        for node in self.topology.node_names():
            place: Any = {"unix_path": str(folder / node)} if self.way == "unix" else {"tcp_host": "127.0.0.1"}
            server = DirectServer(self.model._door(node), SECRET, name=node, compress=True, **place, **options)
            self.servers[node], addresses[node] = server, await server.start()
        self.topology = replace(self.topology, addresses=addresses, secret=SECRET.hex())

    async def connect(self, **settings: Any) -> Client:
        tls = NodeTls(ssl.create_default_context(cafile=self._pem)) if self.way == "tls" else None
        host = host_id() if self.way == "unix" else "another machine"
        transport = DirectTransport(SECRET, host_id=host, tls=tls, compress=self.way == "compressed")
        client = Client(transport, self.topology, FixedSource(), settings=client_settings(**settings))
        client.nodes = self
        return client

    def open(self, **settings: Any) -> Store:
        """Return a blocking store, which is closed with the nodes."""
        self.stores.append(Store.open(lambda: self.connect(**settings)))
        return self.stores[-1]

    @contextlib.contextmanager
    def holding(self, is_held: Callable[[str, Message], bool]) -> Iterator[list[Message]]:
        """Answer some messages only after the block. Yield those that have come."""
        held: list[Message] = []
        ended = threading.Event()

        async def hold(node: str, message: Message) -> None:
            if is_held(node, message):
                held.append(message)
                while not ended.is_set():  # noqa: ASYNC110 (another thread sets it)
                    await asyncio.sleep(0.001)

        self.model.fault = hold
        try:
            yield held
        finally:
            self.model.fault = None
            ended.set()

    def spares(self) -> int:
        """Return the number of blocking connections, as the nodes see them."""
        return sum(len(server.spares) for server in self.servers.values())

    def close(self) -> None:
        for store in self.stores:
            store.close()
        for server in self.servers.values():
            self.thread.run(server.stop())
        self.thread.stop()


def connections_of(store: Store) -> BlockingConnections:
    client: Any = store._store
    found: BlockingConnections = client._lone.connections
    return found


def is_lone(store: Store, call: Callable[[], object]) -> bool:
    """Make a call, and return whether it has stayed in this thread."""
    thread: Any = getattr(store._thread, "_owner", store)._thread
    finish, has_stayed = thread._finish, True

    def note_and_finish(coroutine: Any) -> Any:
        nonlocal has_stayed
        has_stayed = False
        return finish(coroutine)

    thread._finish = note_and_finish
    try:
        call()
    finally:
        del thread._finish
    return has_stayed


def until_lone(store: Store, call: Callable[[], object]) -> None:
    """Repeat a call until it stays in this thread."""
    until(lambda: any(is_lone(store, call) for _ in range(20)), "a call in its caller's thread", 60)
