"""A first backup, a second one after a hundredth of the timelines has changed, and its restore.

A restore counts with what it leaves for later: the visits that trim logs, comparisons with peers, flushes and
compactions.

All nodes are in this process. They start anew for each step: of a large group, few timelines are in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
from msgspec import structs
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.placement.topology import Restoring
from timetier.cluster.operations.backup.archive.format import Manifest
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.restore_calls import RestoreSettings
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink.settings import SinkSettings

from ..harness.nodes import open_store, topology_in
from ..harness.prefill import fill
from ..harness.rejoins import until
from .deferred_work import finish_deferred_work
from .move import start_service
from .phases import TABLE, Posts

_CONFIG = Config.model_validate({"buckets": 64, "default_table": {}})
_PATIENT = RestoreSettings(max_wait_s=600, calls=SinkSettings(call_timeout_s=600))  # a busy machine adds no retries
_BASE_US = 1_700_000_000_000_000


class _Group(NamedTuple):
    """A storage group and its client. It stands in for the Router during a restore."""

    store: AsyncStore
    services: list[Any]

    async def set_restoring(self, restore: str, phase: str) -> None:
        self._tell(restoring=Restoring(restore, phase) if phase else None)

    async def raise_version_base(self, table: str, base: int) -> None:
        self._tell(version_bases={table: base})

    def _tell(self, **changes: Any) -> None:
        topology = self.store.view.routing.topology
        for receiver in (self.store.view, *self.services):
            receiver.update(structs.replace(topology, epoch=topology.epoch + 1, **changes))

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


async def _restore(group: _Group, target: Target, manifest: Manifest) -> None:
    """Restore a backup, and do at once what the replicas would put off."""
    await restore_backup(group.store.view, group.store.transport, group, target, manifest, settings=_PATIENT)
    await finish_deferred_work(group.services)


async def _measure(folder: Path, data: Posts) -> dict[str, float]:
    target, changed = Target.of(str(folder / "backups")), data.names[::100]
    async with _running(folder) as (store, _):
        first = await _cpu_s(take_backup(store.view, store.transport, target, "first"))
        await store.table(TABLE).put_many([(owner, data.base + 1, b"new") for owner in changed])
    async with _running(folder) as (store, _):
        second = await _cpu_s(take_backup(store.view, store.transport, target, "second"))
    manifest = find_backup(target, "second")
    if manifest.items != len(data) + len(changed):
        raise RuntimeError(f"the second backup has {manifest.items} items")
    async with _running(folder / "new") as group:
        restore = await _cpu_s(_restore(group, target, manifest))
    return {"backup_s_a_gb": first, "second_backup_s_a_gb": second, "restore_s_a_gb": restore}


def measure(folder: Path, owners: int) -> dict[str, float]:
    """Return the CPU of the job and all nodes for a GB of one replica. An owner has 30 items of 100 bytes of text."""
    data = Posts("owner-", owners, _BASE_US, 1_000_000, 30, 100)
    fill(folder, topology_in(folder, _CONFIG), _CONFIG, TABLE, data, replicas=_CONFIG.storage.replicas)
    gb = sum(path.stat().st_size for path in (folder / "storage-0-0").rglob("*.sst")) / 1e9
    (folder / "new").mkdir()
    pa.array([0])  # Arrow's late imports don't grow with the data
    return {name: cpu_s / gb for name, cpu_s in asyncio.run(_measure(folder, data)).items()}


async def _back_up_and_restore(folder: Path, data: Posts) -> dict[str, float]:
    target = Target.of(str(folder / "backups"))
    async with _running(folder) as (store, _):
        backup = await _cpu_s(take_backup(store.view, store.transport, target, "first"))
    async with _running(folder / "new") as group:
        restore = await _cpu_s(_restore(group, target, find_backup(target, "first")))
        for owner in data.names[:: max(1, data.owners // 20)]:
            version = await group.store.table(TABLE).put(owner, _BASE_US - 1, b"new", if_version=data.per_owner)
            if version <= data.per_owner:
                raise RuntimeError(f"{owner} was restored with another version")
    return {"backup": backup, "restore": restore}


def measure_by_item(folder: Path, items: int, shapes: Sequence[int] = (100, 3)) -> dict[str, float]:
    """Return microseconds of CPU of the job and all nodes for an item of 100 bytes, at 100 and at 3 items an owner."""
    pa.array([0])
    figures = {}
    for per_owner in shapes:
        data = Posts("owner-", -(-items // per_owner), _BASE_US, 1_000_000, per_owner, 100)
        own = folder / str(per_owner)
        (own / "new").mkdir(parents=True)
        fill(own, topology_in(own, _CONFIG), _CONFIG, TABLE, data, replicas=_CONFIG.storage.replicas)
        for name, cpu_s in asyncio.run(_back_up_and_restore(own, data)).items():
            figures[f"{name}_us_an_item_of_{per_owner}"] = cpu_s * 1e6 / len(data)
    return figures
