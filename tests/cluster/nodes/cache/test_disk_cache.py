"""A real cache node with little memory and a disk cache, beside real storage nodes."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import timetier
from clusters.three_tiers import NOW_US, SINK, ThreeTiers
from servers.paired_gateway import start_paired
from support import virtual_time
from support.waiting import wait_for
from timetier.actors.monitoring.machine_notes import notes_on_disk_caches
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.api.http.gateway.rights import Rights
from timetier.cluster.api.http.gateway.server import Gateway
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.blocks.link import horizon_key
from timetier.cluster.model.config.model import GatewayConfig
from timetier.cluster.model.keys import bucket_of, system_timeline, timeline_key
from timetier.cluster.model.messages import PUT, Check, Purge, pack_i64
from timetier.cluster.nodes.cache.disk import disk_cache, segment_files
from timetier.cluster.nodes.cache.disk.disk_cache import DiskSettings
from timetier.cluster.nodes.cache.disk.segment_files import SegmentFiles
from timetier.cluster.operations.sink.script import sink

pytestmark = pytest.mark.medium

OWNERS = [f"owner-{number:03d}" for number in range(60)]


@pytest.fixture(autouse=True)
def any_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment_files, "_FREE_SHARE", 0.0)
    monkeypatch.setattr(disk_cache, "MAX_WAIT_S", 60.0)


def value(owner: str, number: int) -> bytes:
    return f"secret {number} of {owner}".encode().ljust(300)


class World:
    def __init__(self, tiers: Any, files: Any, owners: list[str]) -> None:
        self.tiers, self.table, self.files, self.owners = tiers, tiers.table, files, owners
        self.disk: Any = tiers.cache._disk
        self.totals: dict[str, float] = tiers.cache.counters.totals

    async def read_all(self) -> float:
        """Check the page of each owner; return how many have needed the storage tier."""
        before = self.totals["batch_items"]
        for owner, page in zip(self.owners, await self.table.timelines(self.owners, limit=2), strict=True):
            assert [item.value for item in page.items] == [value(owner, 2), value(owner, 1)]
        return self.totals["batch_items"] - before

    async def warm(self) -> None:
        async with asyncio.timeout(120):
            while await self.read_all() or self.disk._unwritten or self.disk._round_began:  # noqa: ASYNC110
                await asyncio.sleep(0.03)

    def open_files(self) -> list[Path]:
        found = []
        for path in Path("/proc/self/fd").iterdir():
            with contextlib.suppress(OSError):
                found += [path] * path.readlink().is_relative_to(self.files.folder)
        return found

    def has(self, part: bytes) -> bool:
        assert not list(self.files.folder.iterdir()), "no file has a name"
        for path in self.open_files():
            with contextlib.suppress(OSError):
                if part in path.read_bytes():
                    return True
        return False

    def note(self) -> str:
        return "".join(note["text"] for note in notes_on_disk_caches([self.tiers.cache.status() | {"node": "it"}]))

    async def purge(self, call_timeout_s: float = 60.0) -> Any:
        settings = replace(SINK, has_disk_caches=True, call_timeout_s=call_timeout_s)
        view = self.tiers.store.view
        script = sink(view, [], run="purge", now_us=NOW_US, settings=settings, erase_within_s=600, purge=True)
        return await drive(script, self.tiers.store.transport)


def play(
    folder: Path,
    steps: Callable[[World], Awaitable[None]],
    memory: int = 10_000,
    *,
    real_threads: bool = False,
    **changed: Any,
) -> None:
    async def main() -> None:
        (folder / "ssd").mkdir()
        files = SegmentFiles(folder / "ssd", 0)
        settings = replace(DiskSettings(files, 8 << 20, 1e9, 3_600.0), **changed)
        async with ThreeTiers(folder) as tiers:
            await tiers.storage.stop_nodes("cache-0-0")
            tiers.cache = await tiers.storage.start_cache_node("cache-0-0", budget_bytes=memory, disk=settings)
            await tiers.table.put_many([(owner, NOW_US + at, value(owner, at)) for owner in OWNERS for at in range(3)])
            await tiers.agree()
            world = World(tiers, files, OWNERS)
            await steps(world)
        await wait_for(lambda: not world.open_files(), "the files to go with the node")

    virtual_time.run(main(), real_threads=real_threads)


@pytest.mark.parametrize("is_in_page_cache", [True, False])
def test_all_kinds_of_reads_do_without_the_storage_tier_and_see_each_write(
    tmp_path: Path, is_in_page_cache: bool
) -> None:
    async def steps(world: World) -> None:
        if not is_in_page_cache:
            world.files.read_if_cached = lambda *_: False
        await world.warm()
        before, table = dict(world.totals), world.table
        for owner in OWNERS:
            assert (await table.get(owner, NOW_US)).value == value(owner, 0)
        assert [await table.count(owner) for owner in OWNERS] == [3] * len(OWNERS)
        assert len((await table.feed(OWNERS, limit=100)).items) == 100
        assert world.totals["misses"] - before["misses"] <= 6, "only those that came while memory had room"
        assert world.totals["disk_hits"] - before["disk_hits"] >= 2.5 * len(OWNERS)
        await table.put(OWNERS[20], NOW_US + 3, b"new")
        await table.delete_timeline(OWNERS[21])
        assert [len(page.items) for page in await table.timelines(OWNERS[20:23])] == [4, 0, 3]

    play(tmp_path, steps)


def test_the_heads_of_a_feed_come_from_the_disk_and_see_each_write(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        async def newest() -> list[str]:
            return [item.owner for item in (await world.table.feed(OWNERS, limit=2)).items]

        await world.table.put_many([(OWNERS[0], NOW_US + 10, b""), (OWNERS[1], NOW_US + 11, b"")])
        await world.tiers.agree()
        assert await newest() == await newest() == [OWNERS[1], OWNERS[0]]
        before = dict(world.totals)
        assert await newest() == [OWNERS[1], OWNERS[0]]
        assert world.totals["piece_requests"] == before["piece_requests"] and not world.totals["batch_items"]
        assert world.totals["disk_hits"] - before["disk_hits"] > len(OWNERS) / 2
        await world.table.put(OWNERS[30], NOW_US + 12, b"")
        assert await newest() == [OWNERS[30], OWNERS[1]]

    play(tmp_path, steps)


def test_a_long_page_is_stored_as_it_was_read_and_a_short_one_is_filled_up(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        await world.table.put_many([(owner, NOW_US + at, b"v") for owner in ("long", "short") for at in range(40)])
        await world.tiers.agree()
        await world.warm()
        for owner, limit, stored in ("long", 20, 20), ("short", 15, 32):
            await world.read_all()  # fills the memory
            assert len((await world.table.timeline(owner, limit=limit)).items) == limit
            timeline = timeline_key(b"t", owner.encode(), world.tiers.store.view.routing.topology.buckets)
            await wait_for(lambda: not (world.disk._unwritten or world.disk._round_began), "the write")
            loaded = asyncio.get_running_loop().create_future()
            world.disk.load([timeline], loaded.set_result)
            assert len((await loaded)[timeline]) == stored

    play(tmp_path, steps, memory=40_000)


def test_a_gateway_reads_from_it_too(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        token = await create_token(world.tiers.store, Rights(name="reader", tables=("t",), verbs=("read",)))
        gateway = Gateway(world.tiers.store, GatewayConfig(port=0))
        await start_paired(gateway)
        await world.warm()
        before = world.totals["disk_hits"]
        async with await timetier.connect_async(gateway.url, token=token) as store:
            for owner in OWNERS:
                assert (await store.table("t").timeline(owner)).items[0].value == value(owner, 2)
        await gateway.drain()
        assert world.totals["disk_hits"] - before > len(OWNERS) / 2

    play(tmp_path, steps)


def test_a_hot_page_that_keeps_changing_does_not_push_the_others_from_the_disk(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        await world.warm()
        for owner in OWNERS[20:50]:
            await world.table.timeline(owner)
            await world.table.timeline("hot")
        stored = []
        world.disk.put = lambda timeline, *_: stored.append(timeline)
        for owner in ["hot"] * 5 + [OWNERS[15]]:
            version = await world.table.put(owner, NOW_US + 3, b"new")
            assert (await world.table.timeline(owner)).version == version
        assert set(stored) == {timeline_key(b"t", OWNERS[15].encode(), world.tiers.store.buckets)}

    play(tmp_path, steps, memory=20_000)


def test_a_store_that_fits_memory_writes_no_file_and_a_revalidation_brings_new_items(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        await world.warm()
        before = world.totals["batch_items"]
        await world.table.put(OWNERS[0], NOW_US + 3, b"new")
        await world.table.delete(OWNERS[0], NOW_US + 2, id=b"")  # without an id, the call would read first
        await world.tiers.agree()
        cores = [node._life_cycle.replica.core for node in world.tiers.storage.services.values()]
        key = timeline_key(b"t", OWNERS[0].encode(), world.tiers.store.buckets)
        await wait_for(
            lambda: all(core.timelines.peek(key).last_write_batch <= core.durable for core in cores), "the flushes"
        )
        page = await world.table.timeline(OWNERS[0])
        assert [item.timestamp - NOW_US for item in page.items] == [3, 1, 0] and page.version == 3
        assert world.totals["batch_items"] == before and not world.open_files()

    play(tmp_path, steps, memory=1 << 20)


def test_a_miss_holds_up_only_its_own_caller_and_counts_once(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        await world.warm()
        liveness, held, before = world.tiers.cache._liveness, [], world.totals["items"]
        begin = liveness.begin
        liveness.begin = lambda *call: held.append(call) if isinstance(call[1], Check) else begin(*call)
        *hits, miss = [asyncio.ensure_future(world.table.timeline(owner)) for owner in [*OWNERS[:8], "stranger"]]
        assert [len(page.items) for page in await asyncio.gather(*hits)] == [3] * 8 and not miss.done()
        liveness.begin = begin
        for call in held:
            begin(*call)
        assert (await miss).items == [] and world.totals["items"] - before == 9

    play(tmp_path, steps, memory=1 << 20)


@pytest.mark.parametrize("memory", [10_000, 1 << 20])
def test_a_horizon_that_moves_costs_one_strong_read_for_each_bucket(tmp_path: Path, memory: int) -> None:
    async def steps(world: World) -> None:
        store = world.tiers.store
        names = (f"n{number}" for number in range(2_000))
        world.owners = [name for name in names if not bucket_of(timeline_key(b"t", name.encode(), store.buckets))][:20]
        await world.table.timelines(OWNERS)  # which fills a small memory
        await world.table.put_many([(one, NOW_US + at, value(one, at)) for one in world.owners for at in range(3)])
        await world.tiers.agree()
        await world.warm()
        horizon = WriteRequest(system_timeline(0), bytes((PUT,)), [horizon_key(b"t")], [pack_i64([NOW_US + 1])])
        await store.write_one(horizon)
        await world.tiers.agree()
        summaries = [node._life_cycle.replica.core.summaries for node in world.tiers.storage.services.values()]
        await wait_for(lambda: all(one.known and not one.stale for one in summaries), "the horizon")
        before = world.totals["batch_items"]
        assert [len((await world.table.timeline(owner)).items) for owner in world.owners] == [2] * 20
        assert world.totals["batch_items"] - before == 1

    play(tmp_path, steps, memory=memory)


def test_a_purge_removes_the_bytes_and_fails_without_the_cache_node(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        await world.warm()
        began, (timeline, page) = world.disk._now(), next(iter(world.tiers.cache._cache.pages.items()))
        await world.table.delete_timeline(OWNERS[30])
        assert world.has(value(OWNERS[30], 0))
        with world.open_files()[0].open("rb") as still_open:
            assert (await world.purge()).purged
            assert not world.has(b"secret") and not still_open.read()
        world.disk.put(timeline, page, began)
        assert world.disk.is_empty, "the page of a slow read may be from before the deletion"
        world.owners = OWNERS[:30]
        await world.warm()
        assert world.has(b"secret") and not world.has(value(OWNERS[30], 0))
        world.tiers.storage.network.kill("cache-0-0")
        report = await world.purge(1.0)
        assert not report.purged and "cache-0-0 does not purge" in str(report.errors)

    play(tmp_path, steps)


def test_a_deleted_value_leaves_the_files_by_itself(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        await world.warm()
        await world.table.delete_timeline(OWNERS[30])
        assert world.has(value(OWNERS[30], 0))
        now = world.disk._now
        world.disk._now = lambda: now() + 3_600
        await wait_for(lambda: not world.has(b"secret"), "the segment to go")

    play(tmp_path, steps)


def test_damage_a_full_disk_and_a_missing_folder_make_misses_and_a_note(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_cache, "_RETRY_S", 0.1)

    async def steps(world: World) -> None:
        await world.warm()
        for path in world.open_files():
            path.write_bytes(path.read_bytes().replace(b"secret", b"SECRET"))
        assert await world.read_all()
        await wait_for(lambda: "damaged" in world.note(), "the note")
        await world.warm()
        world.files._keep_free_bytes = 1 << 60
        await wait_for(lambda: not world.open_files() and "nearly full" in world.note(), "its space to be given up")
        world.files.folder.rmdir()
        world.files._keep_free_bytes = 0
        while "No such file" not in world.note():
            await world.read_all()
            await asyncio.sleep(0.03)
        world.files.folder.mkdir()
        await world.warm()

    play(tmp_path, steps)


def test_a_disk_that_hangs_makes_misses_and_no_purge_succeeds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def steps(world: World) -> None:
        await world.warm()
        files, is_over, cache = world.files, threading.Event(), world.tiers.cache
        monkeypatch.setattr(disk_cache, "MAX_WAIT_S", 0.05)
        files.read_if_cached = lambda *_: False
        for name in ("write", "remove"):
            setattr(files, name, lambda *given, work=getattr(files, name): is_over.wait() and work(*given))  # noqa: B008
        read = world.disk._read  # a thread that starts late would leave its read out, and not hang
        world.disk._read = lambda *given: is_over.wait() and read(*given)
        try:
            assert await world.read_all() and world.note()
            reads = world.disk._reads
            await world.read_all()
            assert world.disk._reads == reads > 0, "no further read waits for it"
            assert not (await cache.handle(Purge(b"1"))).done
        finally:
            is_over.set()
        await wait_for(lambda: world.disk.purge(b"1"), "the purge")
        assert not world.has(b"secret")

    play(tmp_path, steps, real_threads=True)


def test_size_and_rate_of_writing_are_bounded(tmp_path: Path) -> None:
    async def steps(world: World) -> None:
        began = world.disk._now()
        while (written := world.totals["disk_cache_written_bytes"]) < 50_000:
            await world.read_all()
            assert world.disk.status()["bytes"] <= 20_000 and len(world.files._files) <= 2
            await asyncio.sleep(0.05)
        assert written <= 30_000 * (world.disk._now() - began + 2 * disk_cache.TICK_S) + 10_000

    play(tmp_path, steps, budget_bytes=20_000, bytes_per_s=30_000)
