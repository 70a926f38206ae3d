"""A notice that an entry is chosen waits only while nobody needs it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from clusters.storage_cluster import StorageCluster
from groups.replica_group import BUCKETS, ReplicaGroup, key_of
from support import virtual_time
from timetier.cluster.model.keys import item_key, priority, timeline_key
from timetier.cluster.model.messages import (
    NO_BALLOT,
    OK,
    AskSame,
    AskTableChanges,
    AwaitTableChanges,
    Message,
    PrepareCut,
    Same,
    WatchChanges,
    WatchedChanges,
    pack_i64,
)
from timetier.cluster.model.messages.peers import PATIENT_NOTICES
from timetier.cluster.model.timelines.partitions import ALL_PARTITIONS
from timetier.cluster.nodes.replica.paxos.notices import HURRY_S
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

ALICE = key_of("alice")
FIRST, SECOND, THIRD = priority(ALICE, 3)
PROMPT_S = 0.015  # a prompt notice and the slowest messages
PATIENT_S = ReplicaSettings().patient_delay_s


class Group(ReplicaGroup):
    """Each replica has heard that its peers are patient."""

    def __init__(self, cluster_version: int = PATIENT_NOTICES.since) -> None:
        super().__init__(1)
        self.writes = 0
        for number in range(3):
            self.replica(number).core.cluster_version = cluster_version
            self.replica(number).greet_at_once()
        self.run(0.1)

    def write(self, key: bytes = ALICE, *, at: int = FIRST, value: bytes = b"x") -> None:
        self.writes += 1
        assert self.put(at, key, self.writes.to_bytes(16), [(self.writes, b"", value)]) == (OK, self.writes)

    def is_told_within(self, seconds: float, key: bytes = ALICE) -> bool:
        self.run(seconds)
        return all(self.replica(number).core.timelines.of(key).chosen == self.writes for number in range(3))

    def watch(self, at: int, version: int) -> int:
        return self.send(at, WatchChanges(bytes(16), True, [ALICE], pack_i64([version]), 60_000))

    def versions_sent(self, token: int) -> list[int]:
        answer = self.answers.pop(token)
        assert isinstance(answer, WatchedChanges)
        return [entry.version for changes in answer.timelines for entry in changes.entries]


def test_writes_with_pauses_between_them_take_their_notices_along() -> None:
    group = Group()
    sent = group.replica(FIRST).core.counters.totals
    before = sent["peer_batches"]
    for _ in range(3):
        group.write()
        assert not group.is_told_within(0.01)
    assert sent["peer_batches"] - before == 3 * 2
    assert group.is_told_within(PATIENT_S)


def test_a_proof_accepts_an_entry_whose_notice_waits() -> None:
    group = Group()
    group.write()
    assert not group.is_told_within(PROMPT_S)
    question = AskSame(group.replica(SECOND).core.timelines.of(ALICE).digest, pack_i64([1]), True)
    answer = group.call(SECOND, question)
    assert isinstance(answer, Same)
    assert not answer.others


def test_no_notice_waits_until_the_upgrade_is_finished() -> None:
    group = Group(PATIENT_NOTICES.since - 1)
    group.write()
    assert group.is_told_within(PROMPT_S)


@pytest.mark.parametrize(
    ("key", "rank", "size"),
    [(ALICE, 0, 5_000), (ALICE, 1, 1), (timeline_key(b"_groups", b"alice", BUCKETS), 0, 1)],
    ids=["too large for a proof", "not by the first replica", "internal"],
)
def test_an_entry_that_would_hold_up_others_is_told_at_once(key: bytes, rank: int, size: int) -> None:
    group = Group()
    group.write(key, at=priority(key, 3)[rank], value=bytes(size))
    assert group.is_told_within(PROMPT_S, key)


@pytest.mark.parametrize("at", [FIRST, SECOND, THIRD])
def test_a_watch_gets_an_entry_at_once_however_long_it_has_waited(at: int) -> None:
    group = Group()
    token = group.watch(at, 0)
    group.run(2 * HURRY_S + 0.1)
    group.write()
    group.run(PROMPT_S)
    assert group.versions_sent(token) == [1]


@pytest.mark.parametrize("at", [FIRST, SECOND, THIRD])
@pytest.mark.parametrize("after_s", [0.0, 0.01])
def test_a_watch_that_begins_just_after_a_write_gets_it_at_once(at: int, after_s: float) -> None:
    group = Group()
    group.write()
    group.run(after_s)
    token = group.watch(at, 0)
    group.run(PROMPT_S)
    assert group.versions_sent(token) == [1]


def test_a_lost_request_for_notices_costs_no_more_than_their_delay() -> None:
    group = Group()
    group.write()
    group.run(0.01)
    group.loss = 1.0
    token = group.watch(SECOND, 0)
    group.loss = 0.0
    group.run(PATIENT_S)
    assert group.versions_sent(token) == [1]


def test_patience_returns_after_a_hurry() -> None:
    group = Group()
    group.replica(SECOND).hurry_notices(group.now)
    group.write()
    assert group.is_told_within(PROMPT_S)
    group.run(HURRY_S + 2.0)
    group.write()
    assert not group.is_told_within(PROMPT_S)


def is_open(cluster: StorageCluster, number: int) -> bool:
    replica = cluster.services[number]._life_cycle.replica
    assert replica is not None
    return replica.core.timelines.of(ALICE).accepted != NO_BALLOT


def on_nodes(folder: Path, scenario: Callable[[StorageCluster], Awaitable[None]]) -> None:
    async def run() -> None:
        async with StorageCluster(folder) as cluster:
            await asyncio.sleep(HURRY_S + 2.1)  # their start has hurried them
            await scenario(cluster)

    virtual_time.run(run())


async def write(cluster: StorageCluster) -> None:
    assert await cluster.put(FIRST, ALICE, bytes(16), [(item_key(1_700_000_000_000_000), b"x")]) == (OK, 1)
    await asyncio.sleep(0.005)


@pytest.mark.parametrize("at", [FIRST, THIRD])
@pytest.mark.parametrize(
    "message",
    [AwaitTableChanges(b"t", (0, 0, 0), ALL_PARTITIONS, 10), AskTableChanges(b"t", (0, 0, 0), b"", 10), PrepareCut()],
    ids=lambda message: type(message).__name__,
)
def test_consumers_listings_and_cuts_end_the_wait(tmp_path: Path, message: Message, at: int) -> None:
    async def scenario(cluster: StorageCluster) -> None:
        await write(cluster)
        assert is_open(cluster, THIRD)
        await cluster.client.call(f"storage-0-{at}", message, 1.0)
        await asyncio.sleep(0.002)
        assert not is_open(cluster, THIRD)

    on_nodes(tmp_path, scenario)


def test_no_notice_waits_while_a_consumer_does(tmp_path: Path) -> None:
    async def scenario(cluster: StorageCluster) -> None:
        replica = cluster.services[THIRD]._life_cycle.replica
        assert replica is not None
        message = AwaitTableChanges(b"t", replica.core.journal.end(), ALL_PARTITIONS, 10_000)
        waiting = asyncio.create_task(cluster.client.call(f"storage-0-{THIRD}", message, 20.0))
        await asyncio.sleep(HURRY_S + 2.1)
        assert not waiting.done()
        await write(cluster)
        assert waiting.done() and not is_open(cluster, THIRD)

    on_nodes(tmp_path, scenario)


def test_a_node_sends_its_notices_before_it_stops(tmp_path: Path) -> None:
    async def scenario(cluster: StorageCluster) -> None:
        await write(cluster)
        assert is_open(cluster, THIRD)
        await cluster.stop(FIRST)
        await asyncio.sleep(0.002)
        assert not is_open(cluster, THIRD)

    on_nodes(tmp_path, scenario)
