"""One flush at each replica serves all parts of a call, and nothing else waits for a part that is missing."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
from clusters.in_process import small_config
from clusters.storage_cluster import BUCKETS, StorageCluster
from support import virtual_time
from support.waiting import TIMEOUT_S, wait_for
from timetier.cluster.access.requests.reads_and_writes import SHARED_FLUSH_ITEMS, write
from timetier.cluster.access.requests.write_requests import PlainPuts
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import item_key, priority, timeline_key
from timetier.cluster.model.messages import (
    NO_BALLOT,
    OK,
    AcceptedAll,
    Check,
    PeerBatch,
    PeerMessage,
    Prepare,
    SplitCall,
    Write,
    Written,
    pack_i64,
    pack_u32,
)
from timetier.cluster.nodes.storage import shared_flush
from timetier.cluster.nodes.storage.shared_flush import LONGEST_WAIT_S, MAX_CALLS, SharedFlush

TIMELINES = [timeline_key(b"t", b"owner%d" % number, BUCKETS) for number in range(SHARED_FLUSH_ITEMS + 1)]
OF_REPLICA = [[key for key in TIMELINES if priority(key, 3)[0] == replica] for replica in range(3)]
SPREAD = [key for keys in OF_REPLICA for key in keys[:3]]
CALL, NEXT, THIRD = [(name, 0b111) for name in (b"call", b"next", b"third")]


def batch_of(peer: int, *calls: SplitCall, message: PeerMessage | None = None) -> PeerBatch:
    return PeerBatch((peer, 1, 1), 1, 1, [] if message is None else [message], calls=list(calls))


def waiting() -> SharedFlush:
    """Return the state of replica 0 after it got its part of `CALL` at time 0."""
    flush = SharedFlush(0, 3)
    flush.note_write(CALL, 0.0)
    assert flush.wait_until(0.0) == LONGEST_WAIT_S
    return flush


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 0, 2), (2, 1, 0)])
def test_the_flush_begins_with_the_last_piece(order: tuple[int, ...]) -> None:
    flush = SharedFlush(0, 3)
    for replica in order:
        if replica:
            flush.note_batch(batch_of(replica, CALL), 0.0)
        else:
            flush.note_write(CALL, 0.0)
        assert flush.wait_until(0.0) == (0.0 if replica == order[-1] else LONGEST_WAIT_S)


def test_votes_for_earlier_calls_do_not_end_the_wait_but_other_requests_do() -> None:
    flush = waiting()
    flush.note_batch(batch_of(1, message=AcceptedAll(1, (0, 1, 1), b"")), 0.0)
    assert flush.wait_until(0.0)
    flush.note_batch(batch_of(1, message=Prepare(TIMELINES[0], 1, (1, (1, 1, 1)))), 0.0)
    assert not flush.wait_until(0.0)


def test_a_single_write_in_the_same_step_as_a_part_waits_nowhere() -> None:
    flush, peer, batch = waiting(), SharedFlush(1, 3), batch_of(0)
    flush.note_write(None, 0.0)
    flush.announce(1, batch)
    peer.note_batch(batch, 0.0)
    assert not flush.wait_until(0.0)
    assert not peer.wait_until(0.0)


def test_a_silent_peer_costs_one_wait_until_it_is_in_time_again() -> None:
    flush = waiting()
    flush.note_batch(batch_of(1, CALL), 0.0)
    assert not flush.wait_until(LONGEST_WAIT_S)
    flush.note_batch(batch_of(2, CALL), 1.0)  # far too late
    flush.reset()

    flush.note_write(NEXT, 2.0)
    assert flush.wait_until(2.0)
    flush.note_batch(batch_of(1, NEXT), 2.0)
    assert not flush.wait_until(2.0)
    flush.note_batch(batch_of(2, NEXT), 2.0)
    assert not flush.wait_until(2.0)

    flush.note_write(THIRD, 3.0)
    flush.note_batch(batch_of(1, THIRD), 3.0)
    assert flush.wait_until(3.0)


def test_further_calls_neither_prolong_the_wait_nor_fill_the_memory() -> None:
    flush, batch = waiting(), batch_of(0)
    flush.note_write(NEXT, LONGEST_WAIT_S / 2)
    assert flush.wait_until(LONGEST_WAIT_S / 2) == LONGEST_WAIT_S
    for number in range(3 * MAX_CALLS):
        flush.note_write((b"%d" % number, -1), 0.0)
    flush.announce(1, batch)
    assert len(flush._calls) == len(batch.calls) == MAX_CALLS


class Caller:
    """Sends the parts of a client's calls one by one."""

    def __init__(self, cluster: StorageCluster, now: Callable[[], float]) -> None:
        self._cluster = cluster
        self._view = View(cluster.topology, now=now, random=Random(1))

    def parts(self, timelines: list[bytes]) -> dict[str, Write]:
        puts = PlainPuts(timelines, [item_key(1)] * len(timelines), [b"x"] * len(timelines))
        calls = next(write(self._view, puts, TIMEOUT_S))
        assert isinstance(calls, list)
        return {call.node: call.message for call in calls if isinstance(call.message, Write)}

    async def send(self, node: str, part: Write) -> None:
        part.timeout_ms = int(1000 * TIMEOUT_S)
        answer = await self._cluster.client.call(node, part, TIMEOUT_S)
        assert isinstance(answer, Written), answer
        assert set(answer.outcomes) == {OK}

    async def call(self, timelines: list[bytes]) -> None:
        await asyncio.gather(*[self.send(*part) for part in self.parts(timelines).items()])

    async def begin(self, node: str, part: Write) -> asyncio.Task[None]:
        """Send a part, and return when all replicas have accepted it."""
        cores = [replica.core for one in self._cluster.services.values() if (replica := one._life_cycle.replica)]
        key = part.timelines[0]
        entry = max(core.timelines.of(key).chosen for core in cores) + 1

        def is_accepted() -> bool:
            timelines = [core.timelines.of(key) for core in cores]
            return all(one.chosen + (one.accepted != NO_BALLOT) >= entry for one in timelines)

        sent = asyncio.create_task(self.send(node, part))
        await wait_for(is_accepted, "the accepts")
        return sent


def flushes(cluster: StorageCluster) -> int:
    return sum(service.counters.totals["fsyncs"] for service in cluster.services.values())


def test_only_small_calls_for_several_replicas_are_named(tmp_path: Path) -> None:
    caller = Caller(StorageCluster(tmp_path), lambda: 0.0)
    (call,) = {part.call for part in caller.parts(OF_REPLICA[0][:2] + OF_REPLICA[2][:1]).values()}
    assert call is not None
    assert call[1] == 0b101
    for timelines in (OF_REPLICA[1][:5], TIMELINES):
        assert {part.call for part in caller.parts(timelines).values()} == {None}


@pytest.mark.long
def test_parts_that_arrive_one_after_the_other_share_a_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_flush, "LONGEST_WAIT_S", 2 * TIMEOUT_S)

    async def run() -> None:
        never_resend = small_config().model_copy(update={"accept_timeout_ms": 60_000})
        async with StorageCluster(tmp_path, never_resend) as cluster:
            caller, counts = Caller(cluster, virtual_time.clock()), []
            await caller.call(SPREAD)  # first entries are flushed before they are sent, so they must not wait
            for _ in range(10):
                before = flushes(cluster)
                await asyncio.gather(*[await caller.begin(*part) for part in caller.parts(SPREAD).items()])
                counts.append(flushes(cluster) - before)
            assert sorted(counts)[len(counts) // 2] <= 3, counts  # background work flushes now and then

    virtual_time.run(run())


@pytest.mark.long
def test_the_engine_batch_waits_with_the_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_flush, "LONGEST_WAIT_S", 2 * TIMEOUT_S)

    async def run() -> None:
        never_resend = small_config().model_copy(update={"accept_timeout_ms": 60_000})
        async with StorageCluster(tmp_path, never_resend) as cluster:
            caller, service, commits = Caller(cluster, virtual_time.clock()), cluster.services[0], []
            await caller.call(SPREAD)
            engine = service._life_cycle.engine
            assert engine is not None
            for _ in range(10):
                parts = caller.parts(SPREAD)
                service.begin(parts["storage-0-0"], lambda _: None)
                before = engine.sequence
                service._steps._end()
                commits.append(engine.sequence - before)
                await asyncio.gather(*[caller.send(*part) for part in parts.items()])
            assert min(commits) == 0, commits  # background work commits now and then

    virtual_time.run(run())


@pytest.mark.long
@pytest.mark.parametrize("other", ["write", "read"])
def test_others_do_not_wait_for_a_missing_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other: str) -> None:
    monkeypatch.setattr(shared_flush, "LONGEST_WAIT_S", 2 * TIMEOUT_S)

    async def run() -> None:
        async with StorageCluster(tmp_path) as cluster:
            caller, single = Caller(cluster, virtual_time.clock()), OF_REPLICA[0][-1:]
            await caller.call(SPREAD + single)
            service, part = cluster.services[0], caller.parts(SPREAD)["storage-0-0"]
            sent = await caller.begin("storage-0-0", part)
            check = Check(part.timelines[:1], pack_i64([-1]), b"\x01", [b""], pack_u32([1]))
            service.begin(check if other == "read" else caller.parts(single)["storage-0-0"], lambda _: None)
            await asyncio.sleep(0)  # the step ends
            assert service._steps._flush_due == math.inf
            await sent

    virtual_time.run(run())


@pytest.mark.long
def test_parts_are_answered_although_the_replica_of_another_is_dead(tmp_path: Path) -> None:
    async def run() -> None:
        async with StorageCluster(tmp_path) as cluster:
            caller = Caller(cluster, virtual_time.clock())
            await caller.call(SPREAD)
            await cluster.stop(2)
            for _ in range(3):
                parts = caller.parts(SPREAD)
                await asyncio.gather(*[caller.send(name, parts[name]) for name in cluster.storage])

    virtual_time.run(run())
