"""What a read of sunk items costs: disk reads, messages, and on which cold node."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from random import Random

import pytest
from clusters.storage_cluster import POLICY, StorageCluster, topology
from support import virtual_time
from support.client_settings import client_settings
from support.read_answers import keys_of, travelled
from support.waiting import wait_for
from timetier.cluster.access.requests.reads_and_writes import WriteRequest, write
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.health.suspicion import Suspicion
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.infra.transports.base import Then, Transport
from timetier.cluster.infra.transports.layer import TransportLayer
from timetier.cluster.model.keys import bucket_of, item_key, timeline_key
from timetier.cluster.model.messages import (
    DELETE,
    PUT,
    WIPE,
    AskVersions,
    Check,
    FoundItems,
    Message,
    Pages,
    ReadItems,
    ReadPages,
    Versions,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.model.placement.cold_rebalancing import BY_THE_MAP
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.nodes.cache.reader import strong_reader
from timetier.cluster.nodes.cache.service import CacheService
from timetier.cluster.nodes.cold.disk_markers import MARKER_FILE
from timetier.cluster.nodes.cold.file_system import SystemFiles, _SystemFile
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

OWNERS = [b"owner-%d" % number for number in range(150)]
PER_WINDOW = 20
WINDOWS = 2
STEP = POLICY.window // PER_WINDOW
COLD = [f"cold-0-{replica}" for replica in range(3)]


def item(at: int) -> bytes:
    return item_key(at * STEP + 1)


class CountingFiles(SystemFiles):
    """The files of one cold node; `reads` counts what is read of them, but for the disk's marker. While `turning` is
    not set, the disk takes its time."""

    def __init__(self, reads: Counter[str], node: str, turning: threading.Event) -> None:
        self._turning = turning
        self._reads = reads
        self._node = node

    @contextmanager
    def open(
        self, path: Path, *, write: bool = False, create: bool = False, empty: bool = False
    ) -> Iterator[_SystemFile]:
        with super().open(path, write=write, create=create, empty=empty) as opened:
            original = opened.read

            def read(length: int, offset: int) -> bytes:
                if path.name != MARKER_FILE:
                    self._reads[self._node] += 1
                    assert self._turning.wait(30)
                return original(length, offset)

            opened.read = read  # type: ignore[method-assign]
            yield opened


class HeldQuestions(TransportLayer):
    """The transport of a cache node. Between `hold` and `release`, only its first query to storage is sent."""

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        self._held: list[Callable[[], None]] | None = None
        self._is_first = False

    def hold(self) -> None:
        self._held, self._is_first = [], True

    def release(self) -> None:
        held, self._held = self._held or [], None
        for begin in held:
            begin()

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        return await self._transport.call(node, message, timeout_s)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        begin = partial(self._transport.begin, node, message, timeout_s, then)
        if self._is_first and isinstance(message, Check):
            self._is_first = False
            begin()
        elif self._held is not None and isinstance(message, Check | AskVersions):
            self._held.append(begin)
        else:
            begin()

    async def close(self) -> None:
        await self._transport.close()


class Tiers:
    """All three tiers in one process; `reads`: of the disks by cold node; `messages`: by kind, to any node."""

    def __init__(self, storage: StorageCluster) -> None:
        self.storage = storage
        self.network = storage.network
        self.view = View(
            storage.topology, now=asyncio.get_running_loop().time, random=Random(1), settings=client_settings()
        )
        self.reads: Counter[str] = Counter()
        self.messages: Counter[str] = Counter()
        self.turning = threading.Event()
        self.turning.set()
        self.questions: HeldQuestions
        self.cold: list[ColdService] = []
        self.cache: CacheService

    def key(self, owner: bytes) -> bytes:
        return timeline_key(b"t", owner, self.storage.topology.buckets)

    def counted(self, handle: Callable[[Message], Awaitable[Message | None]]) -> Callable[[Message], Awaitable[object]]:
        async def counting(message: Message) -> Message | None:
            self.messages[type(message).__name__] += 1
            return await handle(message)

        return counting

    async def start(self, folder: Path, cold_cache_bytes: int) -> None:
        for replica, name in enumerate(COLD):
            node = ColdService(
                name,
                0,
                replica,
                folder / name,
                self.storage.topology,
                self.network.transport(name),
                disks=1,
                read_threads=2,
                block_cache_bytes=cold_cache_bytes,
                counters=Counters(),
                files=CountingFiles(self.reads, name, self.turning),
                clock=virtual_time.clock(),
            )
            await node.start()
            self.network.register(name, self.counted(node.handle))  # type: ignore[arg-type]
            self.cold.append(node)
        for service in self.storage.services.values():
            self.network.register(service.name, self.counted(service.handle))  # type: ignore[arg-type]

    async def fill(self) -> None:
        """Write all items, sink them, and wait until the storage tier holds none."""
        requests = [
            WriteRequest(
                self.key(owner),
                bytes((PUT,)) * PER_WINDOW * WINDOWS,
                [item(at) for at in range(PER_WINDOW * WINDOWS)],
                [b"%d of " % at + owner for at in range(PER_WINDOW * WINDOWS)],
            )
            for owner in OWNERS
        ]
        versions = await drive(write(self.view, requests, 20), self.storage.client)
        assert all(isinstance(version, int) for version in versions), versions
        rows = len(OWNERS) * PER_WINDOW * WINDOWS
        sunk = runs = 0
        while sunk < rows:  # a replica that has not heard yet that an entry was chosen leaves it for the next run
            sunk += await self.sink(f"run-{runs}")
            runs += 1
            assert runs < 50, f"{sunk} of {rows} rows sank"
            await asyncio.sleep(0.01)
        evicted = [service.counters for service in self.storage.services.values()]
        await self.storage.quiesce()
        assert all(c.totals.get("rows_evicted") == rows for c in evicted)

    async def sink(self, run: str) -> int:
        cut_offs = chosen_cut_offs(POLICY, 0, before=WINDOWS * POLICY.window, by_event_time=True)
        task = TableSink(b"t", POLICY, cut_offs)
        script = sink(self.view, [task], run=run, now_us=0, settings=SinkSettings(orphan_grace_s=0))
        report = await drive(script, self.storage.client)
        assert report.errors == []
        return report.rows

    def open_cache(self, *, block_cache_bytes: int = 0) -> None:
        """A cache node that knows nothing yet."""
        self.questions = HeldQuestions(self.network.transport("cache-0-0"))
        self.cache = CacheService(
            "cache-0-0",
            0,
            self.storage.topology,
            self.questions,
            budget_bytes=1 << 20,
            page_items=64,
            block_cache_bytes=block_cache_bytes,
            clock=virtual_time.clock(),
        )
        self.reads.clear()
        self.messages.clear()

    async def get(self, owner: bytes, at: int) -> bytes:
        found = await self.look(owner, at)
        assert found is not None, (owner, at)
        return found

    async def look(self, owner: bytes, at: int) -> bytes | None:
        answer = await self.cache.handle(ReadItems(1, [self.key(owner)], [item(at)], 10_000))
        assert isinstance(answer, FoundItems), answer
        (found,) = travelled(answer).items
        return None if found is None else found.value

    async def write(self, owner: bytes, kind: int, key: bytes, value: bytes = b"") -> None:
        (version,) = await drive(
            write(self.view, [WriteRequest(self.key(owner), bytes((kind,)), [key], [value])], 20), self.storage.client
        )
        assert isinstance(version, int), version
        for service in self.storage.services.values():  # so that a concurrent read sees it, whichever replica it asks
            while True:
                known = await service.handle(AskVersions([self.key(owner)]))
                if isinstance(known, Versions) and unpack_i64(known.chosen) == [version]:
                    break
                await asyncio.sleep(0.005)

    async def page(self, owner: bytes, before: bytes, limit: int) -> list[bytes]:
        answer = await self.cache.handle(ReadPages(1, [self.key(owner)], [before], pack_u32([limit]), 10_000))
        assert isinstance(answer, Pages) and answer.outcomes == b"\x00"
        (items,) = travelled(answer).items
        return keys_of(reversed(items))


@asynccontextmanager
async def tiers_in(folder: Path, cold_cache_bytes: int) -> AsyncIterator[Tiers]:
    async with StorageCluster(folder) as storage:
        tiers = Tiers(storage)
        await tiers.start(folder, cold_cache_bytes)
        await tiers.fill()
        try:
            yield tiers
        finally:
            for node in tiers.cold:
                await node.stop()


def run(
    folder: Path, body: Callable[[Tiers], Awaitable[None]], *, cold_cache_bytes: int = 0, real_threads: bool = False
) -> None:
    async def scenario() -> None:
        async with tiers_in(folder, cold_cache_bytes) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(scenario(), 600), real_threads=real_threads)


@pytest.mark.long
def test_a_cold_read_costs_one_disk_read_and_one_message_to_a_cold_node(tmp_path: Path) -> None:
    async def body(tiers: Tiers) -> None:
        tiers.open_cache()
        for number, owner in enumerate(OWNERS[:30]):
            at = number % (PER_WINDOW * WINDOWS)
            tiers.reads.clear()
            tiers.messages.clear()
            assert await tiers.get(owner, at) == b"%d of " % at + owner
            assert tiers.reads.total() == 1, "one positioned read"
            assert tiers.messages["BlockRead"] == 1
            asked = sum(tiers.messages[kind] for kind in ("Check", "AskVersions", "AskSame", "BlockRead"))
            assert asked == 3, f"two replicas are asked beside: {tiers.messages}"

    run(tmp_path, body)


@pytest.mark.long
def test_a_page_of_cold_items_costs_one_disk_read_for_each_window_that_it_reaches_into(tmp_path: Path) -> None:
    async def body(tiers: Tiers) -> None:
        tiers.open_cache()
        end = PER_WINDOW * WINDOWS
        for owner, before, limit, windows in [
            (OWNERS[0], item(end), PER_WINDOW, 1),
            (OWNERS[1], item(end - 5), PER_WINDOW, 2),
            (OWNERS[2], item(PER_WINDOW), 7, 1),
            (OWNERS[3], item(end), 2 * PER_WINDOW, 2),
        ]:
            tiers.reads.clear()
            keys = await tiers.page(owner, before, limit)
            assert len(keys) == limit and keys[0] < before
            assert tiers.reads.total() == windows

    run(tmp_path, body)


@pytest.mark.long
def test_a_block_that_was_read_serves_all_its_owners_without_another_disk_read(tmp_path: Path) -> None:
    async def body(tiers: Tiers) -> None:
        tiers.open_cache(block_cache_bytes=64 << 20)
        for owner in OWNERS:
            for at in (3, 7):
                assert await tiers.get(owner, at) == b"%d of " % at + owner
        buckets = {bucket_of(tiers.key(owner)) for owner in OWNERS}
        assert tiers.reads.total() <= WINDOWS * len(buckets), "each block once"
        assert len(OWNERS) > 2 * len(buckets) - 64, "buckets hold several owners"

    run(tmp_path, body, cold_cache_bytes=16 << 20)


@pytest.mark.medium
def test_pages_of_one_owner_come_from_one_message_to_a_cold_node(tmp_path: Path) -> None:
    async def body(tiers: Tiers) -> None:
        tiers.open_cache(block_cache_bytes=64 << 20)
        end = PER_WINDOW
        for owner in OWNERS[:5]:
            tiers.messages.clear()
            for first in range(0, end, 4):
                keys = await tiers.page(owner, item(end - first), 4)
                assert keys == [item(at) for at in range(end - first - 1, end - first - 5, -1)]
            assert tiers.messages["BlockRead"] == 1

    run(tmp_path, body)


def neighbours(tiers: Tiers) -> list[bytes]:
    """The owners of the fullest bucket: their rows share a block in each window."""
    shared: dict[int, list[bytes]] = {}
    for owner in OWNERS:
        shared.setdefault(bucket_of(tiers.key(owner)), []).append(owner)
    return max(shared.values(), key=len)


@pytest.mark.medium
def test_a_block_is_read_while_the_version_is_still_being_confirmed(tmp_path: Path) -> None:
    async def body(tiers: Tiers) -> None:
        first, second, *_ = neighbours(tiers)
        tiers.open_cache()
        for owner, at in ((second, 5), (first, 7)):
            tiers.messages.clear()
            tiers.questions.hold()
            found = asyncio.create_task(tiers.get(owner, at))
            await wait_for(lambda: tiers.messages["BlockRead"] == 1, "the block to be asked for")
            tiers.questions.release()
            assert await found == b"%d of " % at + owner
            assert tiers.messages["BlockRead"] == 1

    run(tmp_path, body)


@pytest.mark.long
def test_a_prefetched_block_never_hides_what_happened_before_the_version_was_confirmed(tmp_path: Path) -> None:
    """The first replica links to the block, and it has arrived by the time that the second replica is asked."""

    async def body(tiers: Tiers) -> None:
        owners = neighbours(tiers)

        async def read_across(owner: bytes, change: Awaitable[object]) -> bytes | None:
            tiers.open_cache()
            tiers.questions.hold()
            found = asyncio.create_task(tiers.look(owner, 3))
            await wait_for(lambda: len(tiers.cache._transport._kept) == 1, "the early block")
            await change
            tiers.questions.release()
            return await found

        async def sink_again(owner: bytes) -> None:
            """Replace the block, and remove its file."""
            await tiers.write(owner, PUT, item(4), b"late")
            rows = 0
            while not rows:
                rows = await tiers.sink("again")
            await tiers.sink("garbage")

        assert await read_across(owners[0], sink_again(owners[0])) == b"3 of " + owners[0]
        assert await tiers.get(owners[0], 4) == b"late"
        assert await read_across(owners[1], tiers.write(owners[1], PUT, item(3), b"new")) == b"new"
        assert await read_across(owners[2], tiers.write(owners[2], DELETE, item(3))) is None
        assert await read_across(owners[3], tiers.write(owners[3], WIPE, b"")) is None

    run(tmp_path, body)


@pytest.mark.long
def test_equal_blocks_that_are_asked_for_at_once_are_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strong_reader, "MIN_LOOK_UPS", 1_000)  # block by block, as on a disk that is known to be slow

    async def body(tiers: Tiers) -> None:
        owners = neighbours(tiers)
        assert len(owners) >= 4
        tiers.open_cache(block_cache_bytes=64 << 20)
        tiers.turning.clear()
        asked = asyncio.gather(*[tiers.get(owner, 3) for owner in owners])
        await wait_for(lambda: tiers.messages["BlockRead"] == len(owners), "all of them to be asked for")
        tiers.turning.set()
        found = await asked
        assert found == [b"3 of " + owner for owner in owners]
        assert tiers.reads.total() == 1

    run(tmp_path, body, real_threads=True)


@pytest.mark.full
def test_cold_reads_are_spread_evenly_and_a_dead_nodes_share_falls_evenly_on_the_others(tmp_path: Path) -> None:
    async def body(tiers: Tiers) -> None:
        tiers.open_cache()
        for owner in OWNERS:
            for window in range(WINDOWS):
                await tiers.get(owner, window * PER_WINDOW)
        alive = {node: tiers.reads[node] for node in COLD}
        total = sum(alive.values())
        assert total >= len(OWNERS) * WINDOWS
        assert all(0.23 * total < count < 0.44 * total for count in alive.values()), alive

        tiers.network.kill(COLD[0])
        tiers.open_cache()
        for owner in OWNERS:
            for window in range(WINDOWS):
                await tiers.get(owner, window * PER_WINDOW)
        rest = {node: tiers.reads[node] for node in COLD[1:]}
        assert tiers.reads[COLD[0]] == 0
        assert all(0.38 * sum(rest.values()) < count < 0.62 * sum(rest.values()) for count in rest.values()), rest

    run(tmp_path, body)


def test_each_cold_node_is_first_for_a_third_of_the_blocks_and_two_share_what_a_suspected_one_leaves() -> None:
    routing = Routing(topology(buckets=1_024))
    blocks = [(bucket, window * POLICY.window) for bucket in range(1_024) for window in range(-3, 9)]
    first = Counter(routing.cold_order(*block, BY_THE_MAP)[0] for block in blocks)
    assert all(abs(first[node] / len(blocks) - 1 / 3) < 0.02 for node in COLD), first

    suspicion = Suspicion(lambda: 0.0, first_s=1.0, longest_s=8.0)
    suspicion.suspect(COLD[1])
    then = Counter(suspicion.last(routing.cold_order(*block, BY_THE_MAP))[0] for block in blocks)
    assert then[COLD[1]] == 0
    assert all(abs(then[node] / len(blocks) - 1 / 2) < 0.02 for node in (COLD[0], COLD[2])), then
