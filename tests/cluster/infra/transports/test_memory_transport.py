"""The network in memory, and what its faults look like to callers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

import pytest
from fakes import direct_node as direct_model
from fakes.memory_network import MemoryNetwork, MemoryTransport
from support import virtual_time
from timetier.cluster.errors import VersionConflict
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.model.messages import BlockBytes, FileList, FileRemove, Files, Message, Ping, Pong, raise_failure


class Node(direct_model.Node):
    """Counts the calls that are cancelled while they wait at the gate, and then returns the names."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = self.gates["wait"] = asyncio.Event()
        self.cancelled = 0

    async def handle(self, message: Message) -> Message | None:
        try:
            answer = await super().handle(message)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return Files(self.names, b"", b"", False) if isinstance(answer, Files) else answer


def network() -> tuple[MemoryNetwork, Node, MemoryTransport]:
    """A network with the nodes `a` and `b`, and the transport of `a`."""
    net, node = MemoryNetwork(), Node()
    net.register("b", node.handle)
    return net, node, net.transport("a")


def run(body: Awaitable[None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(20):
            await body

    virtual_time.run(bounded())


async def waiting_call(node: Node, transport: MemoryTransport) -> asyncio.Task[Message]:
    """A call whose handler waits at the gate."""
    call = asyncio.create_task(transport.call("b", FileList("wait"), 10))
    async with asyncio.timeout(5):
        while not node.waiting:  # noqa: ASYNC110
            await asyncio.sleep(0)
    return call


def test_calls_sends_and_failures_arrive_as_copies_and_in_order() -> None:
    async def body() -> None:
        _, node, transport = network()
        for i in range(100):
            assert transport.send("b", FileRemove([str(i)]))
        assert await transport.call("b", Ping(), 5) == Pong()
        assert node.names == [str(i) for i in range(100)]
        assert await transport.call("b", FileRemove(["x"]), 5) == Pong()
        with pytest.raises(VersionConflict) as conflict:
            raise_failure(await transport.call("b", FileList("conflict"), 5))
        assert conflict.value.version == 7

        node.gate.set()
        found = await transport.call("b", FileList("wait"), 5)
        assert isinstance(found, Files)
        assert found.names == node.names
        assert found.names is not node.names  # it went through a frame

    run(body())


def test_a_frame_that_no_peer_could_decode_is_refused_as_on_a_socket() -> None:
    async def body() -> None:
        _, _, transport = network()
        with pytest.raises(CallError) as ended:
            await transport.call("b", BlockBytes("not bytes"), 5)  # type: ignore[arg-type]
        assert ended.value.sent

    run(body())


def test_a_cut_fails_calls_in_flight_and_refuses_others_until_it_heals() -> None:
    async def body() -> None:
        net, node, transport = network()
        call = await waiting_call(node, transport)
        net.cut("b", "a")
        with pytest.raises(CallError) as lost:
            await call
        assert lost.value.sent
        with pytest.raises(CallError) as refused:
            await transport.call("b", Ping(), 5)
        assert not refused.value.sent
        assert not transport.send("b", Ping())
        assert await net.transport("c").call("b", Ping(), 5) == Pong()
        net.heal()
        assert await transport.call("b", Ping(), 5) == Pong()

    run(body())


def test_held_messages_are_delivered_in_order_when_it_heals_and_callers_see_their_deadline() -> None:
    async def body() -> None:
        net, node, transport = network()
        call = await waiting_call(node, transport)
        net.hold("a", "b")
        for i in range(10):
            assert transport.send("b", FileRemove([str(i)]))
        with pytest.raises(CallError) as late:
            await transport.call("b", FileRemove(["late"]), 0.02)
        assert late.value.sent
        node.gate.set()  # the answer is held, too
        done, _ = await asyncio.wait({call}, timeout=0.02)
        assert not done
        assert node.names == []
        net.heal()
        assert isinstance(await call, Files)
        assert await transport.call("b", Ping(), 5) == Pong()
        assert node.names == [*map(str, range(10)), "late"]

    run(body())


def test_a_killed_node_stops_in_mid_air_and_is_back_when_registered() -> None:
    async def body() -> None:
        net, node, transport = network()
        call = await waiting_call(node, transport)
        net.kill("b")
        with pytest.raises(CallError) as lost:
            await call
        assert lost.value.sent
        with pytest.raises(CallError) as refused:
            await transport.call("b", Ping(), 5)
        assert not refused.value.sent
        await asyncio.sleep(0)
        assert node.cancelled == 1

        successor = Node()
        net.register("b", successor.handle)
        assert transport.send("b", FileRemove(["x"]))
        assert await transport.call("b", Ping(), 5) == Pong()
        assert (node.names, successor.names) == ([], ["x"])

    run(body())


def test_a_closed_transport_ends_its_calls_and_makes_no_more() -> None:
    async def body() -> None:
        net, node, transport = network()
        call = await waiting_call(node, transport)
        await transport.close()
        with pytest.raises(CallError) as closed:
            await call
        assert closed.value.sent
        with pytest.raises(CallError) as refused:
            await transport.call("b", Ping(), 5)
        assert not refused.value.sent
        assert not transport.send("b", Ping())
        assert await net.transport("c").call("b", Ping(), 5) == Pong()

    run(body())
