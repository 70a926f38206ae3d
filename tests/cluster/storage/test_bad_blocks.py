"""Flipped bits in real files: a replica serves what it can read, finds damage by itself, and is replaced in turn.

Set TESTS_BAD_BLOCK_SEEDS for more random cases.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from clusters import in_process
from clusters.bad_blocks import damage_value, damage_votes, fill, flip, is_damaged, readable, tables_of
from clusters.clocked_cluster import ClockedCluster, play
from support.waiting import until, wait_for
from timetier import OutcomeUnknown, Unavailable
from timetier.cluster.storage import scrubber
from timetier.cluster.storage.rocksdb.engine import RocksEngine
from timetier.cluster.storage.rocksdb.engine_space import EngineSpace

pytestmark = pytest.mark.long

A, B, C = REPLICAS = [f"storage-0-{number}" for number in range(3)]
HIT = ["o005", "o018", "o031"]  # in blocks far apart
SEEDS = range(int(os.environ.get("TESTS_BAD_BLOCK_SEEDS", "3")))


def configure(monkeypatch: pytest.MonkeyPatch, **changes: object) -> None:
    config = in_process.small_config().model_copy(update=changes)
    monkeypatch.setattr(in_process, "small_config", lambda: config)


async def eventually(condition: Callable[[], object], what: str) -> None:
    """Like `wait_for`, with few looks: each asks all nodes for their status."""
    for _ in range(600):
        if condition():
            return
        await asyncio.sleep(0.5)
    await wait_for(condition, what, 1)


def incarnations(cluster: ClockedCluster) -> list[int]:
    return [cluster.storage[name].status()["incarnation"] for name in cluster.names]


def is_at_rest(space: EngineSpace) -> bool:
    is_due = space._figure("compaction-pending") and not (space.is_damaged or space._figure("background-errors"))
    return not (is_due or space._figure("num-running-compactions"))


def all_vote(cluster: ClockedCluster) -> bool:
    return all(node.status()["state"] == "voting" for node in cluster.storage.values())


@pytest.mark.parametrize("files_from_mb", [0, None])
def test_a_bad_bit_beside_a_lost_disk_stops_neither_the_group_nor_the_rejoin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files_from_mb: int | None
) -> None:
    configure(monkeypatch, rejoin_files_from_mb=files_from_mb)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        owner = next(one for one in list(truth)[10:] if cluster.first_replica(one) == 0)
        damage_value(cluster, A, truth[owner][2])
        await cluster.stop_nodes(C)
        shutil.rmtree(cluster.folder / C)
        await readable(cluster, {owner: truth[owner]})
        await eventually(lambda: is_damaged(cluster, A), "the alarm")
        assert len(await readable(cluster, truth)) >= len(truth) - 3
        await cluster.table.put("o000", 9, b"written meanwhile")
        truth["o000"].append(b"written meanwhile")
        await eventually(lambda: C in cluster.alarms()[A][0], "the reason to wait")
        await cluster.start(C, wait=False)
        await eventually(lambda: incarnations(cluster) == [2, 1, 2] and all_vote(cluster), "both to rejoin")
        assert not cluster.alarms()
        await cluster.stop_nodes(B)
        assert await readable(cluster, truth) == set(truth)

    play(tmp_path, steps)


def test_scrubbing_finds_damage_on_all_replicas_and_they_heal_in_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(monkeypatch, scrub_every=60.0)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        for node, owner in zip(REPLICAS, HIT, strict=True):
            damage_value(cluster, node, truth[owner][2])

        def have_healed() -> bool:
            assert sum(node.status()["state"] == "learning" for node in cluster.storage.values()) <= 1
            return incarnations(cluster) == [2, 2, 2] and all_vote(cluster)

        await eventually(have_healed, "all to be replaced, without a read by a client")
        assert await readable(cluster, truth) == set(truth)
        assert not cluster.alarms()

    play(tmp_path, steps)


def test_a_round_is_paced_and_goes_on_after_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(monkeypatch, scrub_every=60.0)
    for name, value in {"SLICE_BYTES": 10_000, "LEAST_BYTES_PER_S": 1, "SAVED_EVERY_S": 1.0}.items():
        monkeypatch.setattr(scrubber, name, value)

    async def steps(cluster: ClockedCluster) -> None:
        def scrub() -> Any:
            return cluster.storage[A].status()["storage_scrub"]

        await fill(cluster)
        assert scrub() == {"state": "waiting", "percent": None, "last_ended_at": None}
        await eventually(lambda: scrub()["state"] == "running", "the first round")
        began_us = cluster.now_us()
        await eventually(lambda: scrub()["last_ended_at"], "its end")
        first_end = scrub()["last_ended_at"]
        assert 20 < first_end - began_us / 1e6 < 45
        whole = cluster.storage[A].counters.totals["storage_scrub_bytes"]
        assert whole > 200_000
        await eventually(lambda: (scrub()["percent"] or 0) >= 75, "most of the second round")
        await cluster.restart(A)
        assert (scrub()["state"], scrub()["last_ended_at"]) == ("running", first_end)
        await eventually(lambda: scrub()["last_ended_at"] > first_end, "its end")
        assert 0 < cluster.storage[A].counters.totals["storage_scrub_bytes"] < 0.75 * whole

    play(tmp_path, steps, replicas=1)


def test_no_replica_gives_up_votes_that_a_peer_could_not_tell_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(monkeypatch, scrub_every=60.0)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=400, items=1)
        await damage_votes(cluster, A, "o100")
        await damage_votes(cluster, B, "o100")
        await eventually(lambda: str(cluster.alarms()).count("can tell its votes") == 2, "both to wait")
        await asyncio.sleep(20)
        assert incarnations(cluster) == [1, 1, 1]
        found = await readable(cluster, truth)
        assert "o100" not in found
        assert len(found) > len(truth) / 2

    play(tmp_path, steps)


def test_a_single_replica_serves_and_takes_writes_around_a_bad_block(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        damage_value(cluster, A, truth[HIT[1]][2])
        for number in range(25):  # RocksDB merges files long before there are so many, and meets the block
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await cluster.table.put("new", number, b"x")
            if isinstance(engine := cluster.storage[A]._life.engine, RocksEngine):
                engine.space.flush()
                until(partial(is_at_rest, engine.space), "RocksDB to rest")
        await eventually(lambda: is_damaged(cluster, A), "the alarm")
        await cluster.restart(A)
        assert "backup --from-survivors" in cluster.alarms()[A][0]
        assert cluster.storage[A].status()["storage_scrub"]["state"] == "damaged"
        assert cluster.storage[A].status()["in_quarantine"], "else the headline says that all can be read"
        boot = cluster.storage[A].status()["boot"]
        missing = set(truth) - await readable(cluster, truth)
        assert HIT[1] in missing
        assert len(missing) <= 3
        await cluster.table.put("newer", 1, b"y")
        assert await cluster.values("newer") == [b"y"]
        assert cluster.storage[A].status()["boot"] == boot

        damage_value(cluster, A, truth[HIT[1]][2])  # the disk reads rightly again
        await cluster.restart(A)
        assert not cluster.alarms()
        assert await readable(cluster, truth) == set(truth)

    play(tmp_path, steps, replicas=1)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_answer_is_wrong_wherever_bits_flip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """The end of a file has its filter, index and footer. Damage on one replica always heals."""
    random = Random(seed)
    configure(monkeypatch, scrub_every=60.0, rejoin_files_from_mb=random.choice([0, None]))
    nodes = random.sample(REPLICAS, 1 + seed % 3)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        await cluster.stop_nodes(*nodes)
        for node in nodes:
            table = max(tables_of(cluster, node), key=lambda one: one.stat().st_size)
            size = table.stat().st_size
            flip(table, random.randrange(size - random.choice([size, size, 3_000]), size))
        await cluster.start(*nodes, wait=False)
        for owner in random.sample(sorted(truth), 3):
            await readable(cluster, truth)
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await cluster.table.put(owner, 0, truth[owner][0])  # the same item, whatever the outcome
            await asyncio.sleep(30)
        found = await readable(cluster, truth)
        if len(nodes) == 1:
            assert found == set(truth)
            assert all_vote(cluster)
            assert not cluster.alarms()

    play(tmp_path, steps)
