"""A disk that is put back to a snapshot of its running replica."""

from __future__ import annotations

import asyncio
import shutil

import pytest
from clusters.clocked_cluster import play
from timetier.cluster.model.messages import PeerBatch
from timetier.cluster.nodes.storage.flush_marks import FlushMarks

A, B, C = (f"storage-0-{number}" for number in range(3))
OWNERS = [f"o{number}" for number in range(12)]


@pytest.mark.medium
def test_it_does_not_vote_with_a_replica_that_has_missed_the_same_writes(tmp_path):
    async def steps(cluster):
        await cluster.table.put_many([(owner, 1, b"old") for owner in OWNERS])
        await asyncio.sleep(8)
        shutil.copytree(tmp_path / A, tmp_path / "snapshot")
        await cluster.stop_nodes(B)
        await cluster.table.put_many([(owner, 2, b"acknowledged") for owner in OWNERS])
        await cluster.stop_nodes(A)
        shutil.rmtree(tmp_path / A)
        (tmp_path / "snapshot").rename(tmp_path / A)
        await cluster.start(wait=False)
        await cluster.ready()
        assert await asyncio.gather(*map(cluster.values, OWNERS)) == [[b"old", b"acknowledged"]] * len(OWNERS)
        assert [cluster.storage[name].status()["incarnation"] for name in (A, B, C)] == [2, 1, 1]

    play(tmp_path, steps)


def exchange(sender, boot_id, flushed, receiver, own, opened_at=0, own_flushed=0):
    sender.stamp(own[0], batch := PeerBatch(boot_id, 0, 0, []), flushed)
    return receiver.check(batch, own, opened_at, own_flushed)


@pytest.mark.parametrize(
    ("boot_id", "opened_at", "flushed", "is_outdated"),
    [
        ((0, 1, 6), 99, 500, True),  # later writes of its own hide nothing
        ((0, 1, 6), 100, 101, False),
        ((0, 1, 5), 0, 99, True),  # a snapshot with the memory
        ((0, 1, 5), 0, 100, False),
        ((0, 2, 6), 0, 1, False),
    ],
)
def test_the_echo_of_write_100_outlasts_the_greeting_of_the_next_boot(boot_id, opened_at, flushed, is_outdated):
    before, peer, of_peer = FlushMarks(), FlushMarks(), (1, 1, 1)
    assert not exchange(peer, of_peer, 0, before, (0, 1, 5))
    assert not exchange(before, (0, 1, 5), 100, peer, of_peer)
    assert not exchange(after := FlushMarks(), boot_id, flushed, peer, of_peer)
    assert ("snapshot" in exchange(peer, of_peer, 0, after, boot_id, opened_at, flushed)) == is_outdated
