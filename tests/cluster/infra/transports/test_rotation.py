"""The secret of the direct transport is replaced while calls go on."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from fakes.direct_node import NODE, SECRET, Node, connect, figure, run, serve
from support.waiting import wait_for
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.model.messages import FileList, Files, Ping, Pong

NEW = b"fedcba9876543210fedcba9876543210"


def test_a_call_in_flight_ends_on_its_old_connection_which_is_then_closed(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server, connect(server.address) as transport:
            slow = asyncio.ensure_future(transport.call(NODE, FileList("gate"), 60))
            await wait_for(lambda: node.waiting == 1, "the call has arrived")
            server.accept(NEW, SECRET)
            transport.use_secret(NEW)
            assert await transport.call(NODE, Ping(), 60) == Pong()
            assert (figure(server, "open_connections"), server.former_connections()) == (2, 1)
            node.gates["gate"].set()
            assert isinstance(await slow, Files)
            await wait_for(lambda: server.former_connections() == 0, "the old connection is closed")
            server.accept(NEW)
            assert await transport.call(NODE, Ping(), 60) == Pong()
            assert figure(transport, "connections") == 2

    run(body())


def test_a_replaced_secret_opens_nothing_and_its_connections_end(listen: dict[str, Any]) -> None:
    async def body() -> None:
        async with serve(Node(), listen) as server, connect(server.address) as transport:
            server.accept(NEW, SECRET)
            assert await transport.call(NODE, Ping(), 60) == Pong()
            server.accept(NEW)
            await wait_for(lambda: figure(server, "open_connections") == 0, "the connection is closed")
            for _ in range(2):  # on the connection, if its end is not known yet, and then on a new one
                with pytest.raises(CallError):
                    await transport.call(NODE, Ping(), 60)

    run(body())
