"""A first backup, a second one after a hundredth of the timelines has changed, and its restore.

All nodes are in this process. They start anew for each step: of a large group, few timelines are in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
from msgspec import structs
from timetier.cluster.backup.reader import find_backup
from timetier.cluster.backup.restore import restore_backup
from timetier.cluster.backup.take import take_backup
from timetier.cluster.backup.target import Target
from timetier.cluster.client.store import AsyncStore
from timetier.cluster.config.model import Config
from timetier.cluster.placement.topology import Restoring
from timetier.cluster.support.garbage_collector import collect_rarely

from ..harness.nodes import open_store, topology_in
from ..harness.prefill import fill
from ..harness.rejoins import until
from .move import start_service
from .phases import TABLE, Posts

_CONFIG = Config.model_validate({"buckets": 64, "default_table": {}})


class _Group(NamedTuple):
    """A storage group and its client. It stands in for the Router during a restore."""

    store: AsyncStore
    services: list[Any]

    async def set_restoring(self, restore: str, phase: str) -> None:
        topology = self.store.view.routing.topology
        restoring = Restoring(restore, phase) if phase else None
        for receiver in (self.store.view, *self.services):
            receiver.update(structs.replace(topology, epoch=topology.epoch + 1, restoring=restoring))

    async def has_caught_up(self) -> bool:
        return all(service.status()["catch_up"]["rounds"] for service in self.services)


@contextlib.asynccontextmanager
async def _running(folder: Path) -> AsyncIterator[_Group]:
    topology = topology_in(folder, _CONFIG)
    async with contextlib.AsyncExitStack() as stack:
        names = [name for name in topology.node_names() if name.startswith("storage")]
        services = [await start_service(name, folder, _CONFIG, topology, stack) for name in names]
        group = _Group(await stack.enter_async_context(open_store(folder, _CONFIG)), services)
        await until(group.has_caught_up)
        yield group
    for service in services:
        service._node.identity.close()


async def _cpu_s(work: Awaitable[object]) -> float:
    collect_rarely()  # as nodes do
    began = time.process_time()
    await work
    return time.process_time() - began


async def _measure(folder: Path, data: Posts) -> dict[str, float]:
    target, changed = Target.of(str(folder / "backups")), data.names[::100]
    async with _running(folder) as (store, _):
        first = await _cpu_s(take_backup(store.view, store.carrier, target, "first"))
        await store.table(TABLE).put_many([(owner, data.base + 1, b"new") for owner in changed])
    async with _running(folder) as (store, _):
        second = await _cpu_s(take_backup(store.view, store.carrier, target, "second"))
    manifest = find_backup(target, "second")
    if manifest.items != len(data) + len(changed):
        raise RuntimeError(f"the second backup has {manifest.items} items")
    async with _running(folder / "new") as group:
        restore = await _cpu_s(restore_backup(group.store.view, group.store.carrier, group, target, manifest))
    return {"backup_s_a_gb": first, "second_backup_s_a_gb": second, "restore_s_a_gb": restore}


def measure(folder: Path, owners: int) -> dict[str, float]:
    """Return the CPU of the job and all nodes for a GB of one replica. An owner has 30 items of 100 bytes of text."""
    data = Posts("owner-", owners, 1_700_000_000_000_000, 1_000_000, 30, 100)
    fill(folder, topology_in(folder, _CONFIG), _CONFIG, TABLE, data, replicas=_CONFIG.storage.replicas)
    gb = sum(path.stat().st_size for path in (folder / "storage-0-0").rglob("*.sst")) / 1e9
    (folder / "new").mkdir()
    pa.array([0])  # Arrow's late imports don't grow with the data
    return {name: cpu_s / gb for name, cpu_s in asyncio.run(_measure(folder, data)).items()}
