"""Flipped bits in real files: a replica finds the damage, loses only what it has hit, and gets that back.

Set TESTS_BAD_BLOCK_SEEDS for more random cases.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from clusters import in_process
from clusters.bad_blocks import (
    Truth,
    alarm_of,
    cuts_of,
    damage_value,
    damage_votes,
    fill,
    flip,
    key_of,
    losses,
    owners_in,
    readable,
    tables_of,
)
from clusters.clocked_cluster import ClockedCluster, play
from support.verifying import verify_replicas
from support.waiting import until, wait_for
from timetier import OutcomeUnknown, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_of, is_system
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.nodes.storage.damage import scrubber
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.engine_space import EngineSpace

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
    is_due = space._figure("compaction-pending") and not space._figure("background-errors")
    return not (is_due or space._figure("num-running-compactions"))


def all_vote(cluster: ClockedCluster) -> bool:
    return all(node.status()["state"] == "voting" for node in cluster.storage.values())


def is_whole(cluster: ClockedCluster) -> bool:
    return all_vote(cluster) and not any(alarm_of(cluster, node) for node in cluster.storage)


async def each_is_whole(cluster: ClockedCluster, truth: Truth, *, is_accepted: bool = False) -> None:
    """Check that the replicas are equal and right. Unless a loss `is_accepted`, nothing is left of the damage."""
    assert await readable(cluster, truth) == set(truth)
    assert (await drive(verify_replicas(Routing(cluster.topology)), cluster.client)).ok
    assert not cluster.alarms()
    assert is_accepted or not list(cluster.folder.glob("*/engine*/damaged")), "erasure would not reach them"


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
        await eventually(lambda: cuts_of(cluster, A) and is_whole(cluster), "the block to come from the only peer")
        await cluster.table.put("o000", 9, b"written meanwhile")
        truth["o000"].append(b"written meanwhile")
        assert await readable(cluster, truth) == set(truth)
        await cluster.start(C, wait=False)
        await eventually(lambda: incarnations(cluster) == [1, 1, 2] and is_whole(cluster), "the rejoin")
        await each_is_whole(cluster, truth)

    play(tmp_path, steps)


def test_scrubbing_finds_damage_on_all_replicas_and_each_repairs_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(monkeypatch, scrub_every=60.0)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        for node, owner in zip(REPLICAS, HIT, strict=True):
            damage_value(cluster, node, truth[owner][2])
        await eventually(lambda: all(cuts_of(cluster, node) for node in REPLICAS), "a read that no client makes")
        await eventually(lambda: is_whole(cluster), "all to heal")
        assert incarnations(cluster) == [1, 1, 1]
        assert all(0 < node.counters.totals["timelines_relearned"] <= 4 for node in cluster.storage.values())
        await each_is_whole(cluster, truth)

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


@pytest.mark.full
def test_votes_that_two_replicas_have_lost_in_different_blocks_come_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(monkeypatch, scrub_every=60.0)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=600, items=1)
        in_order = sorted(truth, key=partial(key_of, cluster))
        await damage_votes(cluster, A, in_order[150])
        await damage_votes(cluster, B, in_order[450])
        await eventually(lambda: cuts_of(cluster, A) and cuts_of(cluster, B) and is_whole(cluster), "both to heal")
        assert incarnations(cluster) == [1, 1, 1]
        await each_is_whole(cluster, truth)

    play(tmp_path, steps)


@pytest.mark.full
@pytest.mark.parametrize("second", ["bad block", "lost disk"])
def test_timelines_whose_meta_rows_two_replicas_lack_are_named_and_hold_up_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, second: str
) -> None:
    configure(monkeypatch, scrub_every=60.0)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=400, items=1)
        await cluster.stop_nodes(C)  # or the first would heal before the second is hit
        await damage_votes(cluster, A, "o100")
        if second == "bad block":
            await damage_votes(cluster, B, "o100")
        await eventually(lambda: f"waits for {C}" in alarm_of(cluster, A), "the reason to wait")
        assert not (await losses(cluster, accepts=True)).accepted, "a replica that is away may be whole"
        if second == "lost disk":
            shutil.rmtree(cluster.folder / C)
        await cluster.start(C, wait=False)
        other = B if second == "bad block" else C
        await eventually(lambda: all("--accept-loss" in alarm_of(cluster, node) for node in (A, other)), "the alarms")
        named = owners_in((await losses(cluster)).lost[A].timelines)
        assert "o100" in named
        assert len(named) < len(truth) / 2
        assert await readable(cluster, truth) == set(truth) - named
        await cluster.restart(A, other)
        with pytest.raises((Unavailable, OutcomeUnknown), match="damaged"):
            await cluster.table.put("o100", 7, b"no replica may vote where it has forgotten")

        report = await losses(cluster, accepts=True)
        assert "--from-survivors" in report.refusal, "the third may never have heard of some timelines"
        assert owners_in(report.lost[A].timelines) == named
        assert not report.unrepaired

    play(tmp_path, steps)


def test_what_is_left_of_a_timeline_without_a_good_copy_can_be_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(monkeypatch, scrub_every=60.0)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=5, items=40)
        for node in REPLICAS:
            damage_value(cluster, node, truth["o002"][20])
        await eventually(lambda: all("'o002'" in alarm_of(cluster, node) for node in REPLICAS), "the alarms")
        assert set(truth) - await readable(cluster, truth) == {"o002"}
        assert owners_in((await losses(cluster, accepts=True)).accepted) == {"o002"}
        left = await cluster.values("o002")
        assert 30 <= len(left) < 40, "only the block is lost"
        assert set(left) < set(truth["o002"])
        await cluster.table.put("o002", 99, b"next")
        await each_is_whole(cluster, truth | {"o002": [*left, b"next"]}, is_accepted=True)

    play(tmp_path, steps)


def test_a_single_replica_serves_and_takes_writes_around_a_bad_block(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        damage_value(cluster, A, truth[HIT[1]][2])
        for number in range(25):  # RocksDB merges files long before there are so many, and meets the block
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await cluster.table.put("new", number, b"x")
            if isinstance(engine := cluster.storage[A]._life_cycle.engine, RocksEngine):
                engine.space.flush()
                until(partial(is_at_rest, engine.space), "RocksDB to rest")
        await eventually(lambda: "--accept-loss" in alarm_of(cluster, A), "the alarm")
        await cluster.restart(A)
        named = owners_in((await losses(cluster)).lost[A].timelines)
        assert HIT[1] in named
        assert len(named) <= 3
        assert cluster.storage[A].status()["in_quarantine"], "else the headline says that all can be read"
        assert await readable(cluster, truth) == set(truth) - named
        await cluster.table.put("newer", 1, b"y")
        assert await cluster.values("newer") == [b"y"]
        with pytest.raises(Unavailable, match="damaged block"):
            await cluster.table.owners()
        assert (await cluster.sink(before=10)).rows > 5 * (len(truth) - len(named)), "the other timelines sink"
        assert await readable(cluster, truth) == set(truth) - named
        assert len(list((cluster.folder / A).glob("engine/damaged/*.sst"))) == 1

        assert (await losses(cluster, accepts=True)).ok
        assert not alarm_of(cluster, A)
        await asyncio.sleep(2)  # for the evictions that had to skip these timelines
        assert set(await cluster.values(HIT[1])) < set(truth[HIT[1]])

    play(tmp_path, steps, replicas=1)


@pytest.mark.full
def test_a_sector_that_the_disk_cannot_read_is_a_bad_block(tmp_path: Path) -> None:
    helpers, library = Path(__file__).parents[3] / "helpers", tmp_path / "bad_sector.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, helpers / "programs/bad_sector.c"], check=True)
    variables = {**os.environ, "LD_PRELOAD": str(library)}
    program = [sys.executable, "-m", "programs.bad_sector", str(tmp_path / "cluster")]
    subprocess.run(program, cwd=helpers, env=variables, check=True, timeout=600)


@pytest.mark.full
@pytest.mark.parametrize("seed", SEEDS)
def test_no_answer_is_wrong_wherever_bits_flip(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, record_property: Callable[[str, str], None], seed: int
) -> None:
    """The end of a file has its filter, index and footer. What is not named as lost is served, and healed."""
    random = Random(seed)
    configure(monkeypatch, scrub_every=60.0, rejoin_files_from_mb=random.choice([0, None]))
    nodes = random.sample(REPLICAS, 1 + seed % 3)

    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        for owner in random.sample(sorted(truth), random.choice([0, 20])):  # a second file, which hides older rows
            await cluster.table.delete(owner, 4)
            await cluster.table.put(owner, 1, value := random.randbytes(1_000))
            truth[owner] = [truth[owner][0], value, *truth[owner][2:4]]
        await cluster.stop_nodes(*nodes)
        for node in nodes:
            tables = tables_of(cluster, node)
            (table,) = random.choices(tables, [one.stat().st_size for one in tables])
            size = table.stat().st_size
            flip(table, random.randrange(size - random.choice([size, size, min(size, 3_000)]), size))
        await cluster.start(*nodes, wait=False)
        for owner in random.sample(sorted(truth), 3):
            await readable(cluster, truth)
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await cluster.table.put(owner, 0, truth[owner][0])  # the same item, whatever the outcome
            await asyncio.sleep(40)
        report = await losses(cluster)
        assert not report.unknown
        assert incarnations(cluster) == [1, 1, 1]
        lost = [key for left in report.lost.values() for key in left.timelines]
        unnamed = {bucket for left in report.lost.values() for bucket in left.buckets}
        spared = {one for one in set(truth) - owners_in(lost) if bucket_of(key_of(cluster, one)) not in unnamed}
        assert await readable(cluster, truth) >= spared
        if len(nodes) < 3:  # the third replica has all
            assert report.ok or len(nodes) == 2
            if report.refusal:
                assert unnamed or any(map(is_system, lost))
            else:
                assert (await losses(cluster, accepts=True)).ok
                await each_is_whole(cluster, truth, is_accepted=not report.ok)
        record_property("outcome", f"{len(nodes)} damaged, {len(set(lost))} timelines named")

    play(tmp_path, steps)
