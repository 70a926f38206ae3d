"""What frees space works on disks that are too full for writes, and then writes work again."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from clusters.clocked_cluster import ClockedCluster
from clusters.erasing_group import hurry
from clusters.marked_cluster import START_S, MarkedCluster
from fakes.small_disk import SmallDisk, engines_on, small_disk
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.access.catalog.table_drop import drop_table
from timetier.cluster.access.requests.reads_and_writes import WriteRequest, write
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import PUT, WIPE
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.nodes.cold.file_system import FilesBesideStorage
from timetier.cluster.nodes.storage.engine_backend import EngineBackend
from timetier.cluster.nodes.storage.rocksdb.engine_space import EngineSpace
from timetier.cluster.nodes.storage.rocksdb.garbage import SstFile, SstLayout
from timetier.cluster.nodes.storage.service import StorageService

pytestmark = pytest.mark.long

MIB = 1 << 20
RESERVE = 8 * MIB
OWNERS, ITEMS, VALUE_BYTES = 12, 10, 100_000  # more than the reserve, so they can't all be rewritten
CONFIG = StorageConfig(disk_reserve_mb=RESERVE // MIB, catch_up_interval_s=0.5)
NODES = [f"storage-0-{number}" for number in range(3)]


def is_at_rest(space: EngineSpace) -> bool:
    if space.old_files():
        space.remove_unused_files()
    return not (space._figure("compaction-pending") or space._figure("num-running-compactions") or space.old_files())


class FullCluster(MarkedCluster):
    """Each storage node has a small disk."""

    def __init__(self, folder: Path, disks: dict[str, SmallDisk]) -> None:
        super().__init__(folder, buckets=16)
        self.disks = disks
        self.timelines = [self.key("kept", b"owner-%d" % number) for number in range(OWNERS)]

    async def start_storage_node(self, name: str, **options: Any) -> StorageService:
        options |= {
            "backend": EngineBackend(engines_on(self.disks, 8, 2)),
            "free_bytes": lambda _: self.disks[name].free(),
        }
        return await super().start_storage_node(name, config=CONFIG, **options)

    async def load(self) -> None:
        for timeline in self.timelines:
            random = Random(timeline)
            await self.put(timeline, {item_key(at): random.randbytes(VALUE_BYTES) for at in range(ITEMS)})

    async def leave(self, share: float, names: list[str] = NODES) -> None:
        """Fill disks, except for a share of the reserve."""
        for name in names:
            engine: Any = self.storage[name]._life_cycle.engine
            engine.space._db.flush(wait=True)  # else a later flush would free the log's space
            await wait_for(partial(is_at_rest, engine.space), "RocksDB to rest")
            self.disks[name].fill(int(share * RESERVE))
            self.storage[name]._disk.measure()

    async def attempt(self, *requests: tuple[bytes, int], timeout_s: float) -> list[Any]:
        """Send a PUT or WIPE for each timeline, in one call."""
        sent = [WriteRequest(key, bytes((kind,)), [item_key(900) * (kind == PUT)], [b""]) for key, kind in requests]
        return list(await drive(write(self.view, sent, timeout_s), self.client))

    def compacts_by_itself(self) -> bool:
        newest = max((self.folder / NODES[0]).glob("*/OPTIONS-*[0-9]"))
        return "disable_auto_compactions=false" in newest.read_text()

    def reasons(self) -> list[str]:
        return [node.status()["reason"] for node in self.storage.values()]

    async def recovers(self) -> None:
        await wait_for(lambda: all(one.free() > 1.5 * RESERVE for one in self.disks.values()), "the space to be free")
        await wait_for(lambda: not any(self.reasons()), "all replicas to take writes")
        await self.put(self.key("t", b"new"), {item_key(1): b"fits"})
        assert all(node.status()["boot"] == 1 for node in self.storage.values()), "no engine has met a full disk"


Step = Callable[[FullCluster], Awaitable[None]]


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)


def with_cluster(folder: Path, test: Step) -> None:
    async def body() -> None:
        with contextlib.ExitStack() as stack:
            disks = {name: stack.enter_context(small_disk(folder / name, 48 * MIB)) for name in NODES}
            async with FullCluster(folder, disks) as cluster:
                await cluster.load()
                await test(cluster)

    virtual_time.run(body())


async def drop(cluster: FullCluster) -> None:
    await drive(drop_table(cluster.view, "kept", lambda *_: None), cluster.client)


async def delete_and_purge(cluster: FullCluster) -> None:
    for timeline in cluster.timelines:
        await cluster.erase(timeline, 1, 4)
        await cluster.put(timeline, {item_key(at): None for at in range(4, ITEMS)})
    assert (await cluster.run(purge=True)).purged
    assert [len(items) for _, items in (await cluster.pages(cluster.timelines)).values()] == [1] * OWNERS


async def sink(cluster: FullCluster) -> None:
    before = await cluster.pages(cluster.timelines)
    await cluster.sink_all(("kept",), OWNERS * ITEMS)
    assert await cluster.pages(cluster.timelines) == before


async def expire(cluster: FullCluster) -> None:
    await cluster.run(START_S + 50, ("kept",))


@pytest.mark.parametrize("free", [drop, delete_and_purge, sink, expire])
def test_each_way_out_frees_space(tmp_path: Path, free: Step) -> None:
    async def test(cluster: FullCluster) -> None:
        await cluster.leave(0.85)
        assert all("timetier tables drop" in reason for reason in cluster.reasons())
        with pytest.raises(Unavailable, match="timetier sink --purge"):
            cluster.storage[NODES[0]]._disk.require_for_write(3, 0.0)
        await free(cluster)
        await cluster.recovers()

    with_cluster(tmp_path, test)


def test_a_compaction_that_does_not_fit_waits_until_more_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(EngineSpace, "fit_steps_into", lambda *_: None)  # as if the disks had been filled at once

    async def test(cluster: FullCluster) -> None:
        await cluster.leave(0.85)
        # The deletion shares its message with writes, which wait for space.
        writes = [(cluster.key("t", b"owner-%d" % number), PUT) for number in range(OWNERS)]
        call = asyncio.create_task(cluster.attempt((cluster.timelines[0], WIPE), *writes, timeout_s=300.0))
        await wait_for(lambda: all("can only be freed with" in one for one in cluster.reasons()), "all to lack room")
        await wait_for(lambda: not cluster.compacts_by_itself(), "RocksDB's own compactions to pause")
        assert not call.done()
        await drop(cluster)
        await cluster.recovers()
        assert await call == [2] + [1] * OWNERS
        await wait_for(cluster.compacts_by_itself, "them to go on")

    with_cluster(tmp_path, test)


def test_a_purge_that_cannot_go_on_says_how_much_each_node_lacks(tmp_path: Path) -> None:
    async def test(cluster: FullCluster) -> None:
        await cluster.leave(0.52)
        for node in cluster.storage.values():
            engine: Any = node._life_cycle.engine
            engine.space.layout = lambda: SstLayout([SstFile(0, b"", b"\xff", 20 * MIB)])
        await cluster.wipe(cluster.timelines[0])
        report = await cluster.run(purge=True, may_fail=True)
        assert not report.purged
        assert [bool(re.search(r"storage-0-\d lacks \d+ MiB of disk space", e)) for e in report.errors] == [True] * 3

    with_cluster(tmp_path, test)


@pytest.mark.full
def test_a_quarter_of_a_replica_is_freed_in_steps_although_the_reserve_is_far_smaller(tmp_path: Path) -> None:
    """The data are eight times the reserve, and the dropped table has rows in every file."""
    reserve = 16 * MIB

    async def body() -> None:
        with small_disk(tmp_path / NODES[0], 9 * reserve) as disk:
            config = StorageConfig(disk_reserve_mb=reserve // MIB)
            options: dict[str, Any] = {"backend": EngineBackend(engines_on({NODES[0]: disk}, 8, 32))}
            options["free_bytes"] = lambda _: disk.free()
            async with ClockedCluster(tmp_path, 1, TablePolicy(1, 1 << 40, 1 << 40), buckets=64) as cluster:
                cluster.change_topology(tables=dict.fromkeys(("t", "logs"), cluster.policy))
                node: Any = await cluster.start_storage_node(NODES[0], config=config, **options)
                await cluster.ready()
                async with cluster.store as store:
                    random = Random(0)
                    for at in itertools.count():
                        if disk.free() < 1.5 * reserve:
                            break
                        items = [(f"owner-{random.randrange(300)}", at, random.randbytes(8_000)) for _ in range(60)]
                        await store.table("t" if at % 4 else "logs").put_many(items)
                    await wait_for(partial(is_at_rest, node._life_cycle.engine.space), "RocksDB to rest")
                    disk.fill(reserve - MIB)
                    await wait_for(lambda: not node.status()["takes_writes"], "the disk to be full")
                    await store.drop_table("logs")
                    await wait_for(lambda: node.status()["takes_writes"], "writes to resume", 120)
                    await store.table("t").put("owner", 1, b"fits")
                    assert node.status()["boot"] == 1, "its engine has never met a full disk"

    virtual_time.run(body())


def test_a_replica_that_was_full_first_and_has_missed_writes_is_freed_too(tmp_path: Path) -> None:
    async def test(cluster: FullCluster) -> None:
        await cluster.leave(0.7, NODES[:1])
        for timeline in cluster.timelines:
            await cluster.put(timeline, {item_key(ITEMS): b"missed"})
        await cluster.leave(0.85, NODES[1:])
        await drop(cluster)
        await cluster.recovers()

    with_cluster(tmp_path, test)


def test_deletions_leave_half_of_the_reserve(tmp_path: Path) -> None:
    async def test(cluster: FullCluster) -> None:
        await cluster.leave(0.4, NODES[1:])
        await wait_for(lambda: len(cluster.storage[NODES[0]]._disk._full_peers) == 2, "the third to be told")
        (refused,) = await cluster.attempt((cluster.timelines[0], WIPE), timeout_s=2.0)
        assert type(refused) is Unavailable and "lower storage.disk_reserve_mb" in str(refused)

    with_cluster(tmp_path, test)


def test_cold_files_leave_room_for_storage_nodes_on_the_same_disk(tmp_path: Path) -> None:
    with FilesBesideStorage(tmp_path, MIB).open(tmp_path / "file", create=True) as file:
        file.write(bytes(MIB), 0)
    with FilesBesideStorage(tmp_path, 2 * shutil.disk_usage(tmp_path).total).open(
        tmp_path / "file", write=True
    ) as file:
        file.write(b"a marker", 0)
        with pytest.raises(OSError, match="No space"):
            file.write(bytes(MIB), MIB)
    assert (tmp_path / "file").stat().st_size == MIB
