"""The move of half the buckets to a second storage group, and the cleanup after it. All nodes are in this process."""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Any

from msgspec import structs
from timetier.cluster.base.support.process_usage import LoopLoad
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import Message, Ping
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.service import answer_ping
from timetier.cluster.operations.scaling.mover import Mover
from timetier.cluster.operations.scaling.placement_log import change, to_groups

from ..disk.shape import TABLE, History
from ..harness.nodes import SECRET, make_service, open_store, topology_in
from ..harness.prefill import fill
from ..harness.rejoins import until


async def start_service(
    name: str, folder: Path, config: Config, topology: Topology, stack: contextlib.AsyncExitStack
) -> Any:
    secret, load = bytes.fromhex(SECRET), LoopLoad()
    transport = DirectTransport(secret, host_id=host_id())
    transport.update(topology.addresses)
    service = make_service(name, folder, config, topology, transport)

    async def handle(message: Message) -> Any:
        return await (answer_ping(service, load) if isinstance(message, Ping) else service.handle(message))

    server = DirectServer(handle, secret, begin=service.begin, name=name, unix_path=topology.addresses[name].unix_path)
    await service.start()
    service._node.identity.mark_formatted()
    service.allow_votes()
    await server.start()
    for stop in (transport.close, service.stop, server.stop):
        stack.push_async_callback(stop)
    return service


async def _measure(folder: Path, data: History, stack: contextlib.AsyncExitStack) -> dict[str, float]:
    one, config = (
        Config.model_validate({"buckets": 128, "default_table": {}, "storage": {"groups": groups}}) for groups in (1, 2)
    )
    fill(folder, topology_in(folder, one), one, TABLE, data, replicas=one.storage.replicas)
    topology = structs.replace(topology_in(folder, config), rebalancing=Rebalancing(0, 1, 2))
    names = [name for name in topology.node_names() if name.startswith("storage")]
    services = [await start_service(name, folder, config, topology, stack) for name in names]
    store = await stack.enter_async_context(open_store(folder, config))
    view, mover = store.view, Mover(store.view)

    def publish(rebalancing: Rebalancing | None) -> None:
        later = structs.replace(topology, epoch=view.routing.topology.epoch + 1, rebalancing=rebalancing)
        for receiver in (view, *services):
            receiver.update(later)

    async def is_tidy() -> bool:
        replicas = [service._life_cycle.replica for service in services]
        return all(
            replica.core.trim_queue.is_empty and not (replica.maintenance.pending or replica.handover.has_moved_rows)
            for replica in replicas
        )

    publish(topology.rebalancing)
    await drive(change(view, to_groups(view.routing, 2)), store.transport)
    began, rebalancing = time.process_time(), await drive(mover.read(), store.transport)
    while rebalancing is not None and not rebalancing.done:
        await drive(mover.announce(rebalancing), store.transport)
        if not rebalancing.sealed:
            publish(rebalancing)
        rebalancing = await drive(mover.advance(rebalancing), store.transport)
    assert rebalancing is not None, "nobody pauses the move"
    moved = time.process_time()
    await drive(mover.announce(rebalancing), store.transport)
    publish(rebalancing)
    for service in services:  # else the visits of log entries would come in ten minutes
        object.__setattr__(service._settings, "log_keep_s", 0.5)
    await until(is_tidy)
    cleaned = time.process_time()

    keys = [timeline_key(TABLE.encode(), name.encode(), config.buckets) for name in data.names]
    numbers = [number for number, group in enumerate(view.routing.storage_groups(keys)) if group]
    for number in numbers[::20]:
        if await store.table(TABLE).count(data.names[number]) != data.items_of(number):
            raise RuntimeError(f"{data.names[number]} has lost items")
    millions = sum(map(data.items_of, numbers)) / 1e6
    return {"move_us_an_item": (moved - began) / millions, "cleanup_us_an_item": (cleaned - moved) / millions}


def measure(folder: Path, owners: int) -> dict[str, float]:
    """Return the CPU for an item that moves. Compactions that come later are not counted."""

    async def run() -> dict[str, float]:
        async with contextlib.AsyncExitStack() as stack:
            return await _measure(folder, History.of(owners), stack)

    return asyncio.run(run())
