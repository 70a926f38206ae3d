"""The states between the boots of a replica, and what it keeps until it is whole."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from clusters.bad_blocks import alarm_of, damage_value, fill, losses, readable, tables_of
from clusters.clocked_cluster import ClockedCluster, play
from timetier.cluster.nodes.replica.state.engine import EngineFailed
from timetier.cluster.nodes.storage.life_states import LifeState

A, B, C = (f"storage-0-{number}" for number in range(3))


async def eventually(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(300):
        while not condition():  # noqa: ASYNC110  (no event)
            await asyncio.sleep(1)


def test_a_replica_that_has_given_up_its_data_can_only_learn_or_stop() -> None:
    followers = {state for state in LifeState if LifeState.AWAITING_PEERS.may_become(state)}
    assert followers == {LifeState.LEARNING, LifeState.STOPPED}


@pytest.mark.medium
def test_a_second_error_of_a_boot_that_has_ended_begins_no_further_one(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        node = cluster.storage[A]
        boot = node.status()["boot"]
        node._life_cycle.end_after_error(EngineFailed("the first"))
        node._life_cycle.end_after_error(EngineFailed("its consequence"))
        assert node.status()["reason"] == "the first"
        await eventually(lambda: node._life_cycle.state is LifeState.OPEN)
        assert node.status()["boot"] == boot + 1

    play(tmp_path, steps, replicas=1)


@pytest.mark.long
def test_a_rejoin_keeps_the_old_database_for_as_long_as_timelines_are_lost(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=5, items=20)
        old = cluster.folder / C / "engine"
        await cluster.stop_nodes(A, B, C)
        for node in (A, B):
            damage_value(cluster, node, truth["o002"][10])
        tables = tables_of(cluster, C)
        (old / "CURRENT").unlink()
        await cluster.start(A, B, C, wait=False)
        await eventually(lambda: "--accept-loss" in alarm_of(cluster, C))
        assert cluster.storage[C].status()["incarnation"] == 2
        assert all(table.exists() for table in tables), "they have the last good copy"
        await cluster.restart(C)
        assert all(table.exists() for table in tables)

        assert (await losses(cluster, accepts=True)).ok
        await eventually(lambda: not old.exists())
        del truth["o002"]
        assert await readable(cluster, truth) == set(truth)

    play(tmp_path, steps)
