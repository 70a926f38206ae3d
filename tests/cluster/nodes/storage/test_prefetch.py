"""While a disk is slow, threads read it and the node goes on: real nodes, whose reads in threads a test can hold."""

from __future__ import annotations

import asyncio
import math
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import BUCKETS, StorageCluster
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.model.keys import MAX_TIMESTAMP, bucket_of, item_key, system_timeline, timeline_key
from timetier.cluster.model.messages import (
    DELTA,
    FORWARD,
    OK,
    POINT,
    RANGE,
    AskDigests,
    AskExcerpts,
    AskItems,
    AskSame,
    AskVersions,
    Check,
    Checked,
    Dump,
    Message,
    Same,
    Scan,
    Versions,
    encode,
    pack_i64,
    pack_u32,
    raise_failure,
    unpack_i64,
)
from timetier.cluster.nodes.replica.state.engine import EngineFailed
from timetier.cluster.nodes.replica.state.rows import meta_key
from timetier.cluster.nodes.storage.prefetch import prefetcher, slow_reads
from timetier.cluster.nodes.storage.prefetch.slow_reads import SlowReads
from timetier.cluster.nodes.storage.rocksdb import block_loader
from timetier.cluster.nodes.storage.rocksdb.block_loader import SECONDARY_FOLDER, BlockLoader
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.garbage import END, KeyRange

HOT, COLD, OTHER = (timeline_key(b"t", name, BUCKETS) for name in (b"hot", b"cold", b"other"))
HOLD_S = 60  # after which a test has failed anyway


class Disk:
    """Stands before a loader's database. A get in a thread waits while one of its keys names a timeline in `held`."""

    def __init__(self, database: Any) -> None:
        self.held: set[bytes] = set()
        self.waiting: list[list[bytes]] = []
        self.read: list[bytes] = []
        self.error: Exception | None = None
        self._database = database
        self._changed = threading.Condition()

    def get(self, keys: bytes | list[bytes]) -> Any:
        if isinstance(keys, list):
            assert threading.current_thread() is not threading.main_thread()
            with self._changed:
                self.waiting.append(keys)
                self._changed.wait_for(lambda: not any(one in key for one in self.held for key in keys), HOLD_S)
                self.waiting.remove(keys)
                self.read += keys
            if self.error is not None:
                raise self.error
        return self._database.get(keys)

    def release(self) -> None:
        with self._changed:
            self.held.clear()
            self._changed.notify_all()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)


class Node:
    """Replica `number` of a cluster, in its present boot."""

    def __init__(self, cluster: StorageCluster, number: int) -> None:
        self.cluster = cluster
        self.service = cluster.services[number]
        engine, replica = self.service._life_cycle.engine, self.service._life_cycle.replica
        assert isinstance(engine, RocksEngine)
        assert replica is not None
        self.engine, self.replica = engine, replica
        self.prefetcher = self.service._prefetcher
        self.prefetcher.reads.is_slow, self.prefetcher.reads.due = True, math.inf

    def ask(self, message: Message) -> asyncio.Task[Message]:
        return asyncio.create_task(self.cluster.client.call(self.service.name, message, HOLD_S))

    def count(self, name: str) -> int:
        return self.service.counters.totals.get(name, 0)

    def forget(self) -> list[bytes]:
        """Drop all idle timelines from memory, and return their keys."""
        idle = list(self.replica.core.timelines._evictable())
        for timeline in idle:
            self.replica.core.timelines.evict(timeline)
        return [timeline.key for timeline in idle]


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetcher, "MAX_WAIT_S", math.inf)


@asynccontextmanager
async def slow_node(folder: Path) -> AsyncIterator[tuple[Node, Disk]]:
    """Provide replica 0, with `HOT` and `OTHER` at version 1 in memory, and `COLD` at version 1 on its disk."""
    async with StorageCluster(folder) as cluster:
        for key in (COLD, HOT, OTHER):
            assert await cluster.put(0, key, rid(0), [(item_key(1), b"one")]) == (OK, 1)
        node = Node(cluster, 0)
        await wait_for(lambda: node.replica.core.versions.knows(COLD), "the entry is durable")
        await wait_for(lambda: COLD in node.forget(), "it has left memory")
        node.replica.core.timelines.load([HOT, OTHER])
        disk = node.engine.loader._db = Disk(node.engine.loader._db)  # type: ignore[assignment]
        try:
            yield node, disk
        finally:
            disk.release()


def run(folder: Path, test: Callable[[Node, Disk], Awaitable[None]]) -> None:
    async def main() -> None:
        async with slow_node(folder) as (node, disk):
            await test(node, disk)

    virtual_time.run(main(), real_threads=True)


def rid(number: int) -> bytes:
    return number.to_bytes(16, "big")


def check(*keys: bytes, want: int = RANGE, bound: bytes = b"", have: int = -1, limit: int = 20) -> Check:
    count = len(keys)
    return Check(
        list(keys), pack_i64([have] * count), bytes([want] * count), [bound] * count, pack_u32([limit] * count)
    )


async def values_of(answer: Awaitable[Message]) -> list[bytes]:
    raise_failure(found := await answer)
    assert isinstance(found, Checked)
    return found.values


async def held_read(node: Node, disk: Disk) -> asyncio.Task[Message]:
    disk.held.add(COLD)
    miss = node.ask(check(COLD))
    await wait_for(lambda: disk.waiting, "a thread reads")
    return miss


# ------------------------------------------------------------ what goes on meanwhile


def test_version_checks_writes_and_other_misses_pass_a_read_that_waits_for_the_disk(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        miss = await held_read(node, disk)
        same = await node.ask(AskSame(node.replica.core.versions.digest(HOT), pack_i64([1])))
        assert isinstance(same, Same)
        assert not same.others
        versions = await node.ask(AskVersions([HOT, COLD]))
        assert isinstance(versions, Versions)
        assert unpack_i64(versions.chosen) == [1, 1]
        assert await node.cluster.put(0, HOT, rid(1), [(item_key(2), b"two")]) == (OK, 2)
        assert await values_of(node.ask(check(HOT))) == [b"two", b"one"]
        assert not miss.done()
        assert not node.replica.core.timelines.holds(COLD)
        disk.release()
        assert await values_of(miss) == [b"one"]
        assert not node.count("prefetch_errors")

    run(tmp_path, test)


def test_the_reads_of_one_message_are_in_flight_together_and_threads_are_bounded(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        keys = [timeline_key(b"t", b"many-%d" % number, BUCKETS) for number in range(100)]
        disk.held.update(keys)
        misses = [node.ask(check(*keys))]
        await wait_for(lambda: len(disk.waiting) == prefetcher.THREADS_OF_A_MESSAGE, "its threads read")
        misses += [node.ask(check(*keys)) for _ in range(5)]
        await wait_for(lambda: len(node.prefetcher._waiting) == 6, "all wait")
        await wait_for(lambda: len(disk.waiting) == prefetcher.THREADS, "all threads read")
        assert node.prefetcher._threads.started == prefetcher.THREADS
        disk.release()
        assert [await values_of(miss) for miss in misses] == [[]] * 6
        await wait_for(lambda: not node.prefetcher._needs, "nothing is counted as unfinished")

    run(tmp_path, test)


def test_a_first_write_waits_off_the_loop_and_later_writes_stay_behind_it(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        disk.held.add(COLD)
        taken = node.count("write_batches")
        writes = []
        for number, key in enumerate((COLD, HOT, COLD), 1):
            writes.append(asyncio.create_task(node.cluster.put(0, key, rid(number), [(item_key(1), b"%d" % number)])))
            await wait_for(lambda: len(node.prefetcher._waiting) == len(writes), "the write waits")
        assert await values_of(node.ask(check(HOT))) == [b"one"]
        assert node.count("write_batches") == taken
        node.prefetcher.reads.is_slow = False  # even so, nothing may overtake them
        writes.append(asyncio.create_task(node.cluster.put(0, COLD, rid(4), [(item_key(1), b"4")])))
        await wait_for(lambda: len(node.prefetcher._waiting) == 4, "the write waits")
        disk.release()
        assert [outcome for outcome, _ in await asyncio.gather(*writes)] == [OK] * 4
        assert await values_of(node.ask(check(COLD, HOT))) == [b"4", b"2"]

    run(tmp_path, test)


def test_the_batches_of_a_peer_keep_their_order_and_hold_up_no_other_peer(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        arrived: dict[int, list[Any]] = {1: [], 2: []}
        taken: dict[int, list[Any]] = {1: [], 2: []}
        delays, note_batch = node.prefetcher.delays, node.service._steps.shared_flush.note_batch

        def arrives(message: Any, reply: Any) -> bool:
            if hasattr(message, "boot_id"):
                arrived[message.boot_id[0]].append(message)
            return delays(message, reply)

        def takes(batch: Any, now: float) -> None:
            taken[batch.boot_id[0]].append(batch)
            note_batch(batch, now)

        node.prefetcher.delays, node.service._steps.shared_flush.note_batch = arrives, takes  # type: ignore[method-assign]
        disk.held.add(COLD)
        for number, key in enumerate((COLD, HOT), 1):
            assert await node.cluster.put(1, key, rid(number), [(item_key(2), b"two")]) == (OK, 2)
        assert await node.cluster.put(2, OTHER, rid(3), [(item_key(2), b"two")]) == (OK, 2)
        await wait_for(lambda: node.replica.core.timelines.of(OTHER).chosen == 2, "it learns from the other peer")
        assert len(taken[1]) + 2 <= len(arrived[1])
        disk.release()
        await wait_for(lambda: not node.prefetcher._waiting, "all are taken")
        assert taken == arrived

    run(tmp_path, test)


def test_visits_of_old_entries_wait_for_the_disk_off_the_loop(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        disk.held.add(COLD)
        ticket = node.replica.begin_purge()
        await wait_for(lambda: disk.waiting, "a thread reads")
        assert await values_of(node.ask(check(timeline_key(b"t", b"none", BUCKETS)))) == []
        assert not node.replica.has_purged(ticket)
        disk.release()
        await wait_for(lambda: node.replica.has_purged(ticket), "the visits end")
        assert meta_key(COLD) in disk.read

    run(tmp_path, test)


@pytest.mark.parametrize(
    "scan",
    [
        Scan(0, b"t", MAX_TIMESTAMP, MAX_TIMESTAMP, b"", 1 << 20),
        Dump(bytes(4), 1 << 20),
        AskDigests(0, b""),
        AskExcerpts([COLD], [b""], b"", 20, [OTHER]),
        AskItems([COLD], {COLD: 0, system_timeline(bucket_of(COLD)): 0}, b"", b"\xff" * 9, 1 << 20),
    ],
    ids=lambda scan: type(scan).__name__,
)
@pytest.mark.medium
def test_a_long_answer_waits_for_the_disk_off_the_loop(tmp_path: Path, scan: Message) -> None:
    async def test(node: Node, disk: Disk) -> None:
        disk.held.update((COLD, HOT, OTHER))
        answer = node.ask(scan)
        await wait_for(lambda: disk.waiting, "a thread reads")
        assert isinstance(await node.ask(AskVersions([HOT])), Versions)
        assert not answer.done()
        disk.release()
        raise_failure(await answer)
        assert b"one" in encode(answer.result()) or isinstance(scan, AskDigests)
        assert not node.count("prefetch_errors")

    run(tmp_path, test)


# ------------------------------------------------------------ limits and errors


@pytest.mark.parametrize(("limit", "value"), [("MAX_WAIT_S", 0), ("MAX_MESSAGES", 1), ("MAX_BYTES", 1)])
@pytest.mark.medium
def test_beyond_a_limit_the_oldest_message_is_handled_without_its_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    async def test(node: Node, disk: Disk) -> None:
        first = await held_read(node, disk)
        monkeypatch.setattr(prefetcher, limit, value)
        disk.held.add(new := timeline_key(b"t", b"new", BUCKETS))
        second = node.ask(check(new))
        assert await values_of(first) == [b"one"]
        assert node.count("prefetches_given_up")
        disk.release()
        assert await values_of(second) == []
        await wait_for(lambda: not (node.prefetcher._needs or node.prefetcher._bytes), "nothing is left")

    run(tmp_path, test)


def test_no_more_needs_are_queued_than_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(node: Node, disk: Disk) -> None:
        monkeypatch.setattr(prefetcher, "MAX_NEEDS", 1)
        first = await held_read(node, disk)
        assert await values_of(node.ask(check(COLD))) == [b"one"]
        assert not first.done()
        disk.release()
        await first

    run(tmp_path, test)


def test_an_error_in_a_thread_fails_no_request_and_a_malformed_one_gets_its_usual_error(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        disk.error = Exception("IO error")
        assert await values_of(node.ask(check(COLD))) == [b"one"]
        assert node.count("prefetch_errors") == 1
        disk.error = None
        for have, wants in ((b"", b""), (pack_i64([-1]), bytes([RANGE]))):
            with pytest.raises(InvalidRequest, match="malformed Check"):
                await values_of(node.ask(Check([HOT, OTHER], have, wants, [b"", b""], pack_u32([1, 1]))))
        assert not node.count("lives_ended_by_errors")

    run(tmp_path, test)


def test_a_boot_that_ends_during_a_read_closes_its_engine_after_it_and_the_next_one_begins(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        miss = await held_read(node, disk)
        node.service._life_cycle.end_after_error(EngineFailed("the disk fails"))
        await wait_for(lambda: node.engine.loader._is_stopped, "the engine is to be closed")
        assert hasattr(node.engine, "_db")
        disk.release()
        with pytest.raises(Unavailable):
            await values_of(miss)
        del disk._database  # or it would keep the lock of a database that fails to close
        await wait_for(lambda: node.service.status()["state"] == "voting", "the next life")
        assert await values_of(node.ask(check(COLD))) == [b"one"]

    run(tmp_path, test)


def test_a_node_that_stops_fails_the_messages_that_wait(tmp_path: Path) -> None:
    async def test(node: Node, disk: Disk) -> None:
        miss = await held_read(node, disk)
        node.prefetcher.stop()
        with pytest.raises(Unavailable, match="is stopping"):
            await values_of(miss)

    run(tmp_path, test)


# ------------------------------------------------------------ when it prefetches


def test_reads_count_as_slow_while_their_mean_sleep_costs_more_than_a_thread() -> None:
    reads = SlowReads()
    rare_misses, hiccup = [0.0003, *[0.0] * 7] * 8, [*[0.0] * slow_reads.WINDOW, 10.0, 0.0]
    for slept_s in rare_misses + hiccup:
        reads.note(0.0, 0.0, slept_s)
        assert not reads.is_slow
        assert reads.due == slow_reads.PAUSE_S
    reads.note(0.0, 0.0, 0.01)
    assert reads.due == pytest.approx(0.01 / slow_reads.MOST_SHARE)
    for _ in range(slow_reads.WINDOW):
        assert reads.is_slow
        reads.note(0.0, 0.0, None)
        reads.note(0.0, 0.0, 0.0)
    assert not reads.is_slow


def test_a_node_prefetches_only_while_its_samples_sleep(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(node: Node, disk: Disk) -> None:
        async def prefetches(slept_s: float, reads: int) -> int:
            monkeypatch.setattr(BlockLoader, "sample", lambda *_, **__: slept_s)
            before = node.count("prefetches")
            for _ in range(reads):
                node.prefetcher.reads.due = -math.inf
                assert await values_of(node.ask(check(COLD))) == [b"one"]
            return node.count("prefetches") - before

        node.prefetcher.reads = SlowReads()
        assert not await prefetches(0.0, 5)
        assert not node.prefetcher._threads.started
        assert not (node.engine.folder / SECONDARY_FOLDER).exists()
        assert await prefetches(0.001, 5)
        await prefetches(0.0, slow_reads.WINDOW)
        assert not await prefetches(0.0, 5)

    run(tmp_path, test)


# ------------------------------------------------------------ what it prefetches

OWNERS = [timeline_key(b"t", b"owner-%d" % number, BUCKETS) for number in range(12)]
ENTRIES, FILES = 96, 4
READS: dict[str, Callable[[bytes], Message]] = {
    "page": check,
    "long page": lambda key: check(key, limit=80),
    "older page": lambda key: check(key, bound=item_key(50)),
    "head": lambda key: AskExcerpts([key], [b""], b"", 1, []),
    "older piece": lambda key: AskExcerpts([key], [item_key(50)], b"", 1, []),
    "forward": lambda key: check(key, want=FORWARD, bound=item_key(30), limit=40),
    "item": lambda key: check(key, want=POINT, bound=item_key(40)),
    "few changes": lambda key: check(key, want=DELTA, have=ENTRIES - 3),
    "many changes": lambda key: check(key, want=DELTA, have=ENTRIES - 40),
}


def cached_bytes(engine: RocksEngine) -> int:
    return engine._db.property_int_value("rocksdb.block-cache-usage") or 0


@pytest.mark.long
def test_a_replica_finds_nearly_all_blocks_cached_in_a_tree_that_is_being_written(tmp_path: Path) -> None:
    async def loaded_in_place(cluster: StorageCluster, read: Callable[[bytes], Message], *, is_slow: bool) -> int:
        """Return the bytes that enter an empty block cache on the event loop."""
        await cluster.stop(0)
        await cluster.start(0)
        await cluster.ready()
        node, loaded = Node(cluster, 0), 0
        # Each restart adds a file, and their compaction would replace the blocks that were just prefetched.
        await cluster.quiesce()
        node.prefetcher.reads.is_slow = is_slow
        node.forget()

        def take(*arguments: Any, take: Any = node.service._steps.take, is_query: bool = False) -> None:
            nonlocal loaded
            before = cached_bytes(node.engine)
            take(*arguments, is_query=is_query)
            loaded += (cached_bytes(node.engine) - before) * (arguments[-1] in messages)

        messages = list(map(read, OWNERS[::3]))
        node.service._steps.take = take  # type: ignore[method-assign, assignment]
        for message in messages:
            await node.ask(message)
        assert not node.count("prefetch_errors")
        return loaded

    async def main() -> None:
        found = {}
        async with StorageCluster(tmp_path) as cluster:
            for entry in range(1, ENTRIES + 1):
                items = [(item_key(entry), bytes(220))]
                await asyncio.gather(*[cluster.put(0, key, rid(entry), items, seen=entry - 1) for key in OWNERS])
                if entry % (ENTRIES // FILES) == 0:
                    engine = cluster.services[0]._life_cycle.engine
                    assert isinstance(engine, RocksEngine)
                    engine._db.flush()
            for name, read in READS.items():
                without = await loaded_in_place(cluster, read, is_slow=False)
                left = await loaded_in_place(cluster, read, is_slow=True)
                found[name] = left, without
        print(found)
        assert all(left < without / 8 for left, without in found.values()), found

    virtual_time.run(main(), real_threads=True)


# ------------------------------------------------------------ the secondary instance


def engine_with_files(folder: Path) -> RocksEngine:
    """Return an engine with overlapping files, each of which has one in `FILES` of its rows."""
    engine = RocksEngine(folder, create=True, cache_mb=8, write_buffer_mb=4)
    for first in range(FILES):
        add_file(engine, first)
    return engine


def add_file(engine: RocksEngine, first: int) -> None:
    for number in range(first, 2_000, FILES):
        engine.put(b"%05d" % number, bytes(100))
    engine.commit()
    engine._db.flush()


def test_a_loaded_seek_reads_no_block_also_from_a_file_that_was_written_later(tmp_path: Path) -> None:
    engine = engine_with_files(tmp_path)
    for key in (b"00500x", b"01500x"):
        before = cached_bytes(engine)
        engine.loader.seek_many([key])
        loaded = cached_bytes(engine)
        assert loaded >= before + FILES * 8_000
        assert next(engine.scan(key, b"1"))[0] > key
        assert next(engine.scan(b"0", key, reverse=True))[0] < key
        assert cached_bytes(engine) == loaded
        add_file(engine, 0)
    engine.close()


def test_loaded_scans_read_no_block_and_no_more_is_loaded_than_is_asked_for(tmp_path: Path) -> None:
    engine = engine_with_files(tmp_path)
    ranges = [(b"00100", b"00900"), (b"01700", b"01702"), (b"01800", b"1")]
    engine.loader.seek_many([b"00500x"])  # which loads the indexes
    before = cached_bytes(engine)
    engine.loader.scan_many([(b"0", b"1")], 1)
    assert before < cached_bytes(engine) <= before + FILES * 9_000
    engine.loader.scan_many(ranges, 1 << 20)
    loaded = cached_bytes(engine)
    assert [len(list(engine.scan(*one))) for one in ranges] == [800, 2, 200]
    assert cached_bytes(engine) == loaded
    assert len(list(engine.scan(b"0", b"1"))) == 2_000
    assert cached_bytes(engine) > loaded
    engine.close()


needs_open_files = pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs the list of open files")


def removed_but_open(folder: Path) -> list[str]:
    targets = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    return [target for target in targets if target.startswith(str(folder)) and ".sst (deleted)" in target]


@needs_open_files
def test_a_node_lets_go_of_the_files_that_its_engine_has_removed(tmp_path: Path) -> None:
    async def test(node: Node, _: Disk) -> None:
        for first in range(2):
            add_file(node.engine, first)
        await node.ask(check(COLD))
        node.engine._db.compact_range(None, None)
        assert removed_but_open(tmp_path)
        await wait_for(lambda: not removed_but_open(tmp_path), "the files are closed")

    run(tmp_path, test)


@needs_open_files
def test_a_secondary_instance_that_has_lost_track_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = RocksEngine(tmp_path, create=True, cache_mb=8, write_buffer_mb=4)

    def file_with(key: bytes) -> Path:
        engine.put(key, b"")
        engine.commit()
        engine.space.flush()
        return max(tmp_path.glob("*.sst"))

    file_with(b"R0")
    engine.loader.seek_many([b"R0"])
    # It misses one file, and so does not open the next until both have been replaced.
    missed, _ = file_with(b"Ra"), file_with(b"Rb")
    aside = missed.rename(tmp_path / "aside")
    engine.loader.refresh()
    aside.rename(missed)
    monkeypatch.setattr(block_loader, "ASTRAY_FOR_S", math.inf)
    for span in (KeyRange(b"Ra", b"Raz"), KeyRange(b"Rb", b"Rbz")):
        engine.space.compact(span)
    engine.loader.refresh()
    file_with(b"Rc")
    engine.space.compact(KeyRange(b"", END))
    engine.loader.refresh()
    assert removed_but_open(tmp_path)
    assert engine.loader.is_outdated
    monkeypatch.setattr(block_loader, "ASTRAY_FOR_S", 0.0)
    engine.loader.refresh()
    assert not removed_but_open(tmp_path)
    before = cached_bytes(engine)
    engine.loader.seek_many([b"Rax"])
    assert cached_bytes(engine) > before
    assert not engine.loader.is_outdated
    engine.close()


def test_closing_leaves_the_files_of_the_engine_and_nothing_of_the_secondary_instance(tmp_path: Path) -> None:
    engine = engine_with_files(tmp_path)
    engine.loader.seek_many([b"00500x"])
    add_file(engine, 0)  # of which the secondary instance does not know
    tables = set(tmp_path.glob("*.sst"))
    engine.close()
    assert tables <= set(tmp_path.glob("*.sst"))
    assert not (tmp_path / SECONDARY_FOLDER).exists()
    for read in (engine.loader.get_many, engine.loader.seek_many):
        with pytest.raises(EngineFailed, match="closed"):
            read([b"00500"])
    engine = RocksEngine(tmp_path, create=False, cache_mb=8, write_buffer_mb=4)
    assert sum(1 for _ in engine.scan(b"0", b"1")) == 2_000
    engine.close()


def test_a_secondary_instance_that_cannot_be_opened_is_not_tried_for_each_seek(tmp_path: Path) -> None:
    engine = engine_with_files(tmp_path)
    (tmp_path / SECONDARY_FOLDER).touch()
    with pytest.raises(EngineFailed):
        engine.loader.seek_many([b"00500x"])
    engine.loader._retry_at = math.inf
    engine.loader.seek_many([b"00500x"])
    assert engine.loader.get_many([b"00500"]) == [bytes(100)]
    (tmp_path / SECONDARY_FOLDER).unlink()
    engine.loader._retry_at, before = 0.0, cached_bytes(engine)
    engine.loader.seek_many([b"01500x"])
    assert cached_bytes(engine) > before
    engine.close()
