"""Real nodes, one of which has a disk that hangs or a folder that is gone."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters.three_tiers import NOW_US, SINK, ThreeTiers
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.support.background_work import BackgroundWork
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import DISK_SERVES, Disks, Settle, pack_i64
from timetier.cluster.nodes.storage import disk_monitor, stall_detector
from timetier.cluster.operations.sink.cold_calls import choose_disk

OWNERS = [f"owner-{number}" for number in range(30)]


def play(folder: Path, steps: Callable[[ThreeTiers], Awaitable[None]], *, real_threads: bool = False) -> None:
    async def main() -> None:
        async with ThreeTiers(folder) as tiers:
            await steps(tiers)

    virtual_time.run(main(), real_threads=real_threads)


@contextlib.contextmanager
def hanging(owner: Any, method: str) -> Iterator[None]:
    """Calls of a method wait until the block ends."""
    is_over, work = threading.Event(), getattr(owner, method)
    setattr(owner, method, lambda *arguments: is_over.wait() and work(*arguments))
    try:
        yield
    finally:
        is_over.set()
        setattr(owner, method, work)


@pytest.mark.long
def test_a_replica_whose_flush_hangs_says_so_takes_nothing_more_and_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (disk_monitor, stall_detector):
        monkeypatch.setattr(module, "LONGEST_WAIT_S", 2.0)

    async def steps(tiers: ThreeTiers) -> None:
        node: Any = tiers.storage.services[1]
        node._node.flusher._limit_s = 0.0  # all nodes share this loop
        with hanging(node._life_cycle.engine, "sync"):
            await tiers.table.put_many([(owner, 1, b"first") for owner in OWNERS])
            await wait_for(lambda: node.status()["state"] == "stalled", "the replica to report its disk")
            assert f"the disk of {tmp_path / node.name} hangs" in node.status()["reason"]
            with pytest.raises(Unavailable, match="hangs"):
                await node.handle(Settle([], b"", 1_000))
            waiting = len(node._life_cycle.replica.core.outbox.messages)
            for timestamp in range(2, 12):
                await tiers.table.put_many([(owner, timestamp, b"later") for owner in OWNERS])
                for owner in OWNERS[:6]:
                    assert (await tiers.table.timeline(owner)).items[0].timestamp == timestamp
            assert len(node._life_cycle.replica.core.outbox.messages) <= waiting + 20, "its responses pile up"
        await tiers.agree()
        assert node.status()["state"] == "voting"

    play(tmp_path, steps, real_threads=True)


@pytest.mark.long
def test_the_first_write_of_a_new_client_to_a_long_timeline_outlasts_a_replica_that_hangs(tmp_path: Path) -> None:
    async def steps(tiers: ThreeTiers) -> None:
        network, topology = tiers.storage.network, tiers.storage.topology
        entries = StorageConfig().request_id_entries + 2
        for timestamp in range(entries):
            await tiers.table.put("alice", timestamp, b"earlier")
        store = AsyncStore(network.transport("newcomer"), topology, FixedSource(), settings=PATIENT)
        first, *_ = store.view.routing.storage_order(timeline_key(b"t", b"alice", topology.buckets))
        network.hold("newcomer", first)
        assert await store.table("t").put("alice", entries, b"later") == entries + 1
        await store.close()

    play(tmp_path, steps)


@pytest.mark.long
def test_a_write_outlasts_a_replica_that_hangs_while_the_whole_log_passes(tmp_path: Path) -> None:
    async def steps(tiers: ThreeTiers) -> None:
        network, topology = tiers.storage.network, tiers.storage.topology
        for node in tiers.storage.services.values():
            assert node._life_cycle.replica is not None
            core = node._life_cycle.replica.core
            core.settings = dataclasses.replace(core.settings, log_keep_entries=4, request_id_entries=4)
        store = AsyncStore(network.transport("newcomer"), topology, FixedSource(), settings=PATIENT)
        first, *_ = store.view.routing.storage_order(timeline_key(b"t", b"alice", topology.buckets))
        network.hold("newcomer", first)
        late = asyncio.create_task(store.table("t").append("alice", b"late"))
        for _ in range(30):
            await tiers.table.append("alice", b"meanwhile")
        await late
        assert await tiers.table.count("alice") == 31
        await store.close()

    play(tmp_path, steps)


@pytest.mark.long
def test_reads_go_round_a_cold_disk_that_hangs_and_its_node_names_it(tmp_path: Path) -> None:
    async def steps(tiers: ThreeTiers) -> None:
        old_us = NOW_US - 400 * 86_400_000_000
        await tiers.table.put_many([(owner, old_us, owner.encode()) for owner in OWNERS])
        await tiers.sink_and_evict(old_us + 1)
        node: Any = tiers.cold[1]
        node._files.cached_block = lambda *_: None
        with hanging(node._files, "read_block"):
            for owner in OWNERS:
                assert [item.value for item in (await tiers.table.timeline(owner)).items] == [owner.encode()]
            await wait_for(lambda: any(one["slow_for_s"] for one in node.status()["disk_delays"]), "its report")
            await wait_for(lambda: node.name in tiers.cache._reader.suspicion, "the cache node to avoid it")
            (slow,) = [one for one in node.status()["disk_delays"] if one["access"] == "reads" and one["slow_for_s"]]
            assert Path(slow["folder"]).is_relative_to(tmp_path / node.name)

    play(tmp_path, steps, real_threads=True)


@pytest.mark.parametrize(("free", "chosen"), [(1 << 30, {1}), (10, {0})])
def test_the_sink_writes_to_a_slow_disk_only_if_no_other_has_room(free: int, chosen: set[int]) -> None:
    def choose(file: str) -> int:
        script = choose_disk("abc", file, 1_000, SINK)
        next(script)
        states, room = bytes([DISK_SERVES] * 2), pack_i64([1 << 30, free])
        with pytest.raises(StopIteration) as stop:
            script.send([Disks(states, room, ["", ""], pack_i64([us, 900])) for us in (800, 300_000, 700)])
        return int(stop.value.value)

    assert {choose(f"file-{number}") for number in range(20)} == chosen


@pytest.mark.long
def test_a_replica_whose_folder_is_gone_says_what_to_do_and_goes_on_when_it_is_back(tmp_path: Path) -> None:
    async def steps(tiers: ThreeTiers) -> None:
        node, folder = tiers.storage.services[2], tmp_path / "storage-0-2"
        folder.rename(tmp_path / "elsewhere")
        await wait_for(lambda: node.status()["state"] == "failed", "the replica to notice")
        await tiers.table.put_many([(owner, 1, b"meanwhile") for owner in OWNERS])
        await asyncio.sleep(1.5)  # it tries to open its data again
        reason = node.status()["reason"]
        assert f"{folder} was removed" in reason and "timetier restart storage-0-2" in reason and "Errno" not in reason
        (tmp_path / "elsewhere").rename(folder)
        await wait_for(lambda: node.status()["state"] == "voting", "the replica to go on")
        await tiers.agree()

    play(tmp_path, steps)


def test_an_overdue_slice_does_not_wait_for_the_pauses_of_other_work() -> None:
    async def main() -> None:
        work = BackgroundWork(asyncio.get_running_loop().time, Counters())
        async with work._turns, asyncio.timeout(30), work.slice(by=0.0):  # the turn of a slice that pauses
            assert work._turns.locked()

    virtual_time.run(main())
