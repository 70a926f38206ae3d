"""One paused node fails no call, whatever earlier stalls have made of the time-outs. In virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from fakes.client_model import FixedSource, ModelStore, make_topology
from support import virtual_time
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.infra.scripting.view import ClientSettings
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import Message, Ping

ALICE = timeline_key(b"moments", b"alice", 1024)
SETTINGS = ClientSettings(timeout_s=5.0, attempt_timeout_s=0.5)

CALLS: dict[str, Callable[[AsyncTable], Awaitable[Any]]] = {
    "put": lambda table: table.put("alice", 2, b"v"),
    "put_many": lambda table: table.put_many([(f"owner {number}", 2, b"v") for number in range(20)]),
    "get": lambda table: table.get("alice", 1),
    "timeline": lambda table: table.timeline("alice"),
    "count": lambda table: table.count("alice"),
    "feed": lambda table: table.feed(["alice", "bob"]),
}


def first_choice(store: AsyncStore, call: str) -> str:
    routing = store.view.routing
    return (routing.storage_order if call.startswith("put") else routing.cache_order)(ALICE)[0]


async def stall(model: ModelStore, table: AsyncTable, seconds: float) -> None:
    """Let all nodes stand still during a write, as on a machine that is overloaded for a moment."""
    ends = asyncio.get_running_loop().time() + seconds

    async def fault(node: str, message: Message) -> None:
        await asyncio.sleep(ends - asyncio.get_running_loop().time())

    model.fault = fault
    await table.put("alice", 1, b"v")
    await asyncio.sleep(0.1)
    model.fault = None


@pytest.mark.parametrize("stall_s", [0.7, 1.5, 3.0])
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.medium
def test_a_paused_node_leaves_time_for_the_next_one_after_a_stall(call: str, stall_s: float) -> None:
    async def scenario() -> float:
        model = ModelStore(make_topology())
        transport = model.network.transport("client")
        async with AsyncStore(transport, make_topology(), FixedSource(), settings=SETTINGS) as store:
            table, loop = store.table("moments"), asyncio.get_running_loop()
            await stall(model, table, stall_s)
            assert store.view.adaptive_timeout.slowest_s(loop.time()) > stall_s / 2
            for node in store.view.suspicion.names():
                store.view.suspicion.trust(node, at_once=True)
            model.network.hold("client", first_choice(store, call))
            began = loop.time()
            await CALLS[call](table)
            return loop.time() - began

    assert virtual_time.run(scenario()) < SETTINGS.timeout_s / 2 + 2 * SETTINGS.quiet_s


@pytest.mark.parametrize("stall_s", [0.0, 1.5, 3.0])
def test_a_read_passes_a_paused_cache_node_and_a_paused_replica(stall_s: float) -> None:
    async def scenario() -> None:
        model = ModelStore(make_topology())
        transport = model.network.transport("client")
        async with AsyncStore(transport, make_topology(), FixedSource(), settings=SETTINGS) as store:
            table = store.table("moments")
            await stall(model, table, stall_s)
            for node in store.view.suspicion.names():
                store.view.suspicion.trust(node, at_once=True)
            for call in ("get", "put"):
                model.network.hold("client", first_choice(store, call))
            assert await table.get("alice", 1) is not None

    virtual_time.run(scenario())


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.medium
def test_a_node_that_is_paused_after_it_has_worked_for_long_leaves_time_for_the_next_one(call: str) -> None:
    async def scenario() -> None:
        model = ModelStore(make_topology())
        settings = ClientSettings(timeout_s=5.0, attempt_timeout_s=2.0)
        async with AsyncStore(
            model.network.transport("client"), make_topology(), FixedSource(), settings=settings
        ) as store:
            first = first_choice(store, call)

            async def fault(node: str, message: Message) -> None:
                if not isinstance(message, Ping):
                    await asyncio.sleep(60.0 if node == first else 0.5)

            model.fault = fault
            asyncio.get_running_loop().call_later(5.5, model.network.hold, "client", first)
            await CALLS[call](store.table("moments"))
            assert store.view.is_suspect(first)

    virtual_time.run(scenario())


@pytest.mark.parametrize("timeout_s", [0.5, 1.0])
def test_a_short_time_out_leaves_time_for_the_next_replica(timeout_s: float) -> None:
    async def scenario() -> None:
        model = ModelStore(make_topology())
        settings = ClientSettings(timeout_s=timeout_s, attempt_timeout_s=1.0)
        async with AsyncStore(
            model.network.transport("client"), make_topology(), FixedSource(), settings=settings
        ) as store:
            model.network.hold("client", first_choice(store, "put"))
            assert await store.table("moments").put("alice", 1, b"v") == 1

    virtual_time.run(scenario())
