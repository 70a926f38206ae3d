"""The Router calls storage nodes itself, and finishes the step of a mover that has died. Without Ray."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from support.waiting import wait_for
from timetier.actors.monitoring.task_alarms import task_alarms
from timetier.actors.router import service as router_service
from timetier.actors.router import startup
from timetier.actors.router.actor import Router
from timetier.actors.router.storage_access import StorageAccess
from timetier.cluster.base.support import task_runner
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.infra.transports.base import Transport
from timetier.cluster.infra.transports.direct import DirectServer
from timetier.cluster.model.config.model import load_config
from timetier.cluster.model.messages import Message, Ping, Pong


def test_the_router_reaches_a_node_that_registers_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def handle(message: Message) -> Message:
        return Pong()

    async def body() -> None:
        monkeypatch.setattr(startup, "ray_session", lambda: "session")
        router = Router("ns", str(tmp_path), None, (), StorageAccess)
        service = await router._startup.opened()
        assert service.storage is not None
        secret = bytes.fromhex(service.state.topology().secret)
        server = DirectServer(handle, secret, name="storage-0-0", tcp_host="127.0.0.1", tcp_port=0)
        async with service.storage.connect() as (view, transport):
            epoch = await router.register(msgspec.msgpack.encode(await server.start()))
            await wait_for(lambda: view.routing.topology.epoch == epoch, "the view to follow the Router", 30)
            assert await transport.call("storage-0-0", Ping(), 30.0) == Pong()
        assert service.polls.waiting == 0
        await server.stop()
        await router.stop()

    asyncio.run(body())


@pytest.mark.medium
def test_the_router_finishes_the_step_of_a_dead_mover(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At first it can't connect to the cluster. Then it meets a bug, which is an alarm while it lasts."""

    async def body() -> None:
        async with RebalancingCluster(tmp_path / "nodes") as cluster:
            connects = closed = 0
            has_bug = True

            @contextlib.asynccontextmanager
            async def connect(_: StorageAccess) -> AsyncIterator[tuple[View, Transport]]:
                nonlocal connects, closed
                connects += 1
                if connects == 1:
                    raise Unavailable("not yet")
                if has_bug:
                    raise KeyError("a bug")
                yield cluster.fresh_view(), cluster.client
                closed += 1

            monkeypatch.setattr(StorageAccess, "connect", connect)
            monkeypatch.setattr(router_service, "_RETRY_S", 0.01)
            monkeypatch.setattr(task_runner, "FAILING_S", 0.0)
            monkeypatch.setattr(startup, "ray_session", lambda: "session")
            config = load_config(None, data_dir=tmp_path).model_copy(update={"buckets": cluster.topology.buckets})
            router = Router("ns", str(tmp_path / "router"), config.to_json(), (), StorageAccess)
            service = await router._startup.opened()

            rebalancing = await cluster.move(2, batches=0, stop_sealed=True)
            assert rebalancing.sealed
            await router.publish_growth(msgspec.msgpack.encode(cluster.topology.rebalancing))

            async def has_alarm() -> bool:
                return "task router/move-watch" in dict(task_alarms([await router.status()], are_waits_explained=True))

            async def has_no_alarm() -> bool:
                return not await has_alarm()

            await wait_for(has_alarm, "an alarm", 30)
            has_bug = False

            def has_arrived() -> bool:
                known = service.state.topology().rebalancing
                return known is not None and known.moved == cluster.batch

            await wait_for(has_arrived, "the batch to arrive", 30)

            await cluster.move(2)
            await wait_for(lambda: closed == 1, "the Router to see that nothing moves", 30)
            await wait_for(has_no_alarm, "the end of the alarm", 30)
            await router.stop()

    virtual_time.run(body())
