"""A small node behind the direct transport, and helpers to communicate with it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from support.waiting import TIMEOUT_S
from timetier.cluster.errors import VersionConflict
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from timetier.cluster.infra.transports.handshake import ClientHandshake
from timetier.cluster.model.messages import (
    BlockBytes,
    FileList,
    FileRemove,
    Files,
    Message,
    Ping,
    Pong,
    encode,
)
from timetier.cluster.model.placement.address import Address

SECRET = b"0123456789abcdef0123456789abcdef"
NODE = "storage-0-0"
PING = encode(Ping())


class Node:
    """Records the names in FileRemove messages in order of arrival; the cursor of FileList is a command."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self.gates: dict[str, asyncio.Event] = {}
        self.waiting = 0

    async def handle(self, message: Message) -> Message | None:
        match message:
            case FileRemove(names):
                self.names += names
                return None
            case FileList("conflict"):
                raise VersionConflict("another version", version=7)
            case FileList("large"):
                return BlockBytes(bytes(500_000))
            case FileList(gate) if gate:
                self.waiting += 1
                await self.gates.setdefault(gate, asyncio.Event()).wait()
                self.waiting -= 1
                return Files([gate], b"", b"", False)
            case BlockBytes(data):
                return BlockBytes(data[::-1])
        return Pong()


@asynccontextmanager
async def serve(node: Node, listen: dict[str, Any], **settings: Any) -> AsyncIterator[DirectServer]:
    server = DirectServer(node.handle, SECRET, name=NODE, **{**listen, **settings})
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


@asynccontextmanager
async def connect(address: Address, secret: bytes = SECRET, **settings: Any) -> AsyncIterator[DirectTransport]:
    # These tests make one attempt, where clients retry. A busy machine may stall it for longer than the default.
    transport = DirectTransport(secret, host_id=host_id(), **{"connect_timeout_s": TIMEOUT_S, **settings})
    transport.update({NODE: address})
    try:
        yield transport
    finally:
        await transport.close()


new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop  # see the fixture `each_loop`


def run(body: Awaitable[None], timeout_s: float = 300.0) -> None:
    """Run a test and check that it leaves no task behind."""

    async def bounded() -> None:
        async with asyncio.timeout(timeout_s):
            await body
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(bounded())


async def raw(address: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    if address.unix_path:
        return await asyncio.open_unix_connection(address.unix_path)
    return await asyncio.open_connection(address.tcp_host, address.tcp_port)


async def greeted(address: Address, name: str = NODE) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a raw connection after a successful handshake."""
    reader, writer = await raw(address)
    handshake = ClientHandshake(SECRET, name, bytes(32))
    writer.write(handshake.receive(await reader.readexactly(37)))
    handshake.receive(await reader.readexactly(32))
    assert handshake.done
    return reader, writer


async def is_closed(reader: asyncio.StreamReader) -> bool:
    """Read until the end of the connection; return whether it was closed."""
    try:
        await reader.read()
    except ConnectionError:
        return True
    return reader.at_eof()


def figure(server: DirectServer | DirectTransport, name: str) -> float:
    return server.counters.read().get(name, 0)
