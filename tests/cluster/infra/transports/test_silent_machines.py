"""TCP connections to peers that don't read for a while, and to machines that are gone without a word."""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct
from typing import Any

import pytest
from fakes.direct_node import NODE, Node, connect, figure, greeted, run, serve
from support.waiting import wait_for
from timetier.cluster.infra.transports import direct_server
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.infra.transports.framing import HEADER, REQUEST
from timetier.cluster.model.messages import BlockBytes, FileList, Ping, Pong, encode

pytestmark = pytest.mark.long

TCP = {"tcp_host": "127.0.0.1"}
BUSY_S = 5.0  # longer than a machine may be silent
NOTICED_S = 50.0  # three seconds, and as much more as a slow machine takes for them; TCP itself may take minutes
_SO_ATTACH_FILTER = 26
_DROP_ALL = struct.pack("HBBI", 6, 0, 0, 0)  # the classic BPF program "return 0"


def cut_off(sock: Any) -> None:
    """Have the kernel drop whatever arrives for a socket, unanswered, as if the link were dead."""
    program = ctypes.create_string_buffer(_DROP_ALL)
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


@pytest.mark.long
def test_a_peer_that_reads_nothing_for_a_while_gets_its_replies_then(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_server, "UNREAD_TIMEOUT_S", 60.0)

    async def body() -> None:
        async with serve(Node(), TCP) as server:
            reader, writer = await greeted(server.address)
            request = encode(FileList("large"))
            for number in range(1, 41):
                writer.write(HEADER.pack(len(request), number, REQUEST) + request)
            await wait_for(lambda: any(not member._peer_reads for member in server.members))
            await asyncio.sleep(BUSY_S)
            for _ in range(40):
                length, _, _ = HEADER.unpack(await reader.readexactly(HEADER.size))
                assert length > 500_000
                await reader.readexactly(length)
            assert figure(server, "silent_peers") == 0
            writer.close()

    run(body())


@pytest.mark.long
def test_calls_to_a_server_that_reads_nothing_for_a_while_are_answered_then() -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, TCP, max_in_flight=1) as server, connect(server.address) as transport:
            stuck = asyncio.create_task(transport.call(NODE, FileList("a"), 60))
            await wait_for(lambda: node.waiting == 1)
            data = bytes(1_000_000)
            calls = [asyncio.create_task(transport.call(NODE, BlockBytes(data), 60)) for _ in range(20)]
            await asyncio.sleep(BUSY_S)
            node.gates["a"].set()
            await stuck
            assert await asyncio.gather(*calls) == [BlockBytes(data)] * 20
            assert figure(server, "connections") == 1

    run(body())


@pytest.mark.long
@pytest.mark.parametrize("window", ["open", "closed"])
def test_a_machine_that_is_gone_without_a_word_is_noticed_by_its_silence(window: str) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, TCP, max_in_flight=1) as server, connect(server.address) as transport:
            assert await transport.call(NODE, Ping(), 60) == Pong()
            call = asyncio.create_task(transport.call(NODE, FileList("a"), 60))
            await wait_for(lambda: node.waiting == 1)
            if window == "closed":
                calls = [asyncio.create_task(transport.call(NODE, BlockBytes(bytes(1_000_000)), 60)) for _ in range(20)]
                await asyncio.sleep(BUSY_S)
            (member,) = server.members
            cut_off(member.transport.get_extra_info("socket"))
            if window == "open":
                calls = [asyncio.create_task(transport.call(NODE, Ping(), 60))]
            async with asyncio.timeout(NOTICED_S):
                errors = await asyncio.gather(call, *calls, return_exceptions=True)
            assert all(isinstance(error, CallError) and "its machine for 3 s" in str(error) for error in errors)
            assert figure(transport, "silent_peers") == 1
            node.gates["a"].set()
            assert await transport.call(NODE, Ping(), 60) == Pong(), "by a new connection"

    run(body())
