"""Many clients of one node: all get in, and an idle one takes little memory."""

from __future__ import annotations

import asyncio.sslproto
import ssl
import tracemalloc
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from fakes.direct_node import NODE, Node, connect, figure, run, serve
from servers.tls_files import TLS_PEM
from support.waiting import TIMEOUT_S
from timetier.cluster.base.support.open_files import allowed_connections
from timetier.cluster.infra.transports.direct import NodeTls
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.messages import BlockBytes, Ping, Pong

pytestmark = pytest.mark.medium

TCP = {"tcp_host": "127.0.0.1"}


def test_thousands_of_clients_that_come_at_once_are_served() -> None:
    """`benchmarks.connections` has all 10,000, whose two ends take more files than one process may have."""
    allowed_connections(2 * 2_000)

    async def body() -> None:
        async with serve(Node(), TCP, handshake_timeout_s=TIMEOUT_S) as server, AsyncExitStack() as stack:
            enter, address = stack.enter_async_context, server.address
            clients = [await enter(connect(address)) for _ in range(2_000)]
            assert await asyncio.gather(*[one.call(NODE, Ping(), TIMEOUT_S) for one in clients]) == [Pong()] * 2_000
            assert figure(server, "open_connections") == 2_000
            assert server.max_connections == Config().network.max_connections == 10_000

    run(body())


@pytest.mark.parametrize("has_tls", [False, True])
def test_an_idle_client_keeps_no_buffer(tmp_path: Path, has_tls: bool) -> None:
    (pem := tmp_path / "node.pem").write_text(TLS_PEM)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    tls = NodeTls(ssl.create_default_context(cafile=pem)) if has_tls else None

    async def body() -> None:
        async with serve(Node(), TCP, tls=context if has_tls else None) as server, AsyncExitStack() as stack:
            enter, address = stack.enter_async_context, server.address
            clients = [await enter(connect(address, tls=tls)) for _ in range(40)]
            tracemalloc.start()
            stack.callback(tracemalloc.stop)

            async def call(number: int) -> None:
                data = bytes([number]) * 300_000
                assert await clients[number].call(NODE, BlockBytes(data), TIMEOUT_S) == BlockBytes(data)

            await asyncio.gather(*map(call, range(40)))
            of_client = asyncio.sslproto.SSLProtocol.max_size * has_tls  # this process has both ends
            assert tracemalloc.get_traced_memory()[0] / 40 < of_client + 64_000

    run(body())
