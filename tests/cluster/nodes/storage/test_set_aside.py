"""A damaged file with rows that were given up stays until the operator removes it, and is named until then."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from clusters.bad_blocks import Truth, alarm_of, cuts_of, damage_value, fill, losses
from clusters.clocked_cluster import ClockedCluster, play
from support.waiting import wait_for
from timetier.cluster.infra.scripting.effects import Call, Script
from timetier.cluster.model.keys import bucket_prefix
from timetier.cluster.model.messages import Dump
from timetier.cluster.nodes.storage.set_aside import keep_waiting_files, kept_files, remove_waiting_files
from timetier.cluster.operations.sink.script import SinkReport

A, B, C = REPLICAS = [f"storage-0-{number}" for number in range(3)]


def set_aside(cluster: ClockedCluster, node: str) -> list[Path]:
    return sorted((cluster.folder / node).glob("**/damaged*/*.sst"))


def in_status(cluster: ClockedCluster) -> dict[str, list[str]]:
    spaces = {name: node.status()["space"] for name, node in cluster.storage.items()}
    return {name: space["kept_files"] for name, space in spaces.items() if "kept_files" in space}


async def purge(cluster: ClockedCluster) -> SinkReport:
    return await cluster.sink(purge=True, erase_within_s=86_400.0)


def dump_of(node: str) -> Script[None]:
    """Have a replica read all its rows."""
    yield [Call(node, Dump(bucket_prefix(0), 1 << 20), 5.0)]


async def cut(cluster: ClockedCluster, truth: Truth, owner: str, *nodes: str) -> None:
    """Damage a value on some replicas, and have them cut it out."""
    await cluster.stop_nodes(*nodes)
    for node in nodes:
        damage_value(cluster, node, truth[owner][2])
    await cluster.start(*nodes)
    for _ in range(30):
        await asyncio.gather(*(cluster.run(dump_of(node)) for node in nodes))
        await asyncio.sleep(6.0)
        if all(cuts_of(cluster, node) for node in nodes):
            return
    raise AssertionError("nothing was cut out")


async def lose_and_accept(cluster: ClockedCluster) -> Truth:
    truth = await fill(cluster, owners=8)
    await cut(cluster, truth, "o002", *cluster.names)
    await wait_for(lambda: all("--accept-loss" in alarm_of(cluster, node) for node in cluster.names), "the alarms")
    assert in_status(cluster) == {}
    assert (await losses(cluster, accepts=True)).ok
    return truth


@pytest.mark.long
def test_a_file_outlasts_the_acceptance_restarts_and_purges_until_it_is_removed(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await lose_and_accept(cluster)
        await cluster.restart(A)
        (file,) = set_aside(cluster, A)
        report = await purge(cluster)
        assert (report.purged, report.errors, report.kept_files) == (True, [], {A: [str(file)]})
        assert in_status(cluster) == report.kept_files
        assert truth["o002"][2][200:] in file.read_bytes()

        file.unlink()
        assert in_status(cluster) == {}
        assert (await purge(cluster)).kept_files == {}
        assert not file.parent.exists()

    play(tmp_path, steps, replicas=1)


@pytest.mark.long
def test_it_outlasts_a_later_cut_and_a_rejoin_while_the_healed_file_goes(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await lose_and_accept(cluster)
        (file,) = set_aside(cluster, A)
        content = file.read_bytes()
        whole = [owner for owner in truth if await cluster.values(owner) == truth[owner]]
        owner = next(one for one in whole if cluster.first_replica(one) == 0)
        await cluster.restart(A)  # which writes the saved rows to a table file
        await cut(cluster, truth, owner, A)
        await wait_for(lambda: not alarm_of(cluster, A), "the second cut to heal")
        assert set_aside(cluster, A) == [file]

        await cluster.stop_nodes(A)
        (cluster.folder / A / "engine" / "CURRENT").unlink()
        await cluster.start(A, wait=False)
        await wait_for(lambda: not (cluster.folder / A / "engine").exists(), "the removal of the old database", 120)
        (moved,) = set_aside(cluster, A)
        assert (await purge(cluster)).kept_files[A] == [str(moved)]
        assert moved.read_bytes() == content

    play(tmp_path, steps)


def test_an_old_database_is_kept_with_an_accepted_loss_and_no_other_folder_is_touched(tmp_path: Path) -> None:
    names = ["engine/000007.sst", "engine-2/000009.sst", "damaged-copies/000001.sst", "engine.old/damaged/000002.sst"]
    for path in (tmp_path / name for name in names):
        path.parent.mkdir(parents=True)
        path.write_bytes(b"rows")
    keep_waiting_files(tmp_path, "engine-2")
    remove_waiting_files(tmp_path)
    (old,) = kept_files(tmp_path)
    assert (old / "000007.sst").exists()

    shutil.rmtree(old)
    assert kept_files(tmp_path) == []
    remove_waiting_files(tmp_path)
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()) == sorted(
        names[1:]
    )
