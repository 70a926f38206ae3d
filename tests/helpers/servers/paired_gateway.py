"""A real gateway in virtual time, which its clients reach by pairs of sockets."""

from __future__ import annotations

import asyncio
import socket

from support import virtual_time
from timetier.cluster.api.http.gateway.connections import Connection
from timetier.cluster.api.http.gateway.server import Gateway


async def start_paired(gateway: Gateway) -> None:
    """Start a gateway. Clients on the running loop connect to its `url` as usual."""

    async def accept(sock: socket.socket) -> None:
        connection = Connection(gateway._listener, sock)
        gateway._listener.connections.add(connection)
        gateway._listener.evictable[connection] = True
        await gateway._listener._open(connection, sock)

    loop = asyncio.get_running_loop()
    assert isinstance(loop, virtual_time.Loop)
    loop.servers[await gateway.start()] = accept
