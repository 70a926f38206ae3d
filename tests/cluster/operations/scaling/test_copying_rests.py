"""The new group compares a batch with the old one while it copies, and again when somebody is about to seal it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.nodes.replica.upkeep.handover import FRESH_S
from timetier.cluster.operations.scaling.mover import Mover


@pytest.mark.long
def test_a_batch_that_is_copied_costs_nothing_until_it_is_sealed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            replica = cluster.storage["storage-1-0"]._life_cycle.replica
            assert replica is not None
            handover, now = replica.handover, asyncio.get_running_loop().time
            compared = Mock(wraps=handover.record_comparison)
            monkeypatch.setattr(handover, "record_comparison", compared)
            mover = Mover(cluster.fresh_view())
            await cluster.move(2, batches=0)
            rebalancing = await drive(mover.read(), cluster.client)
            assert rebalancing is not None
            copying = await drive(mover.advance(rebalancing), cluster.client)
            assert copying is not None
            assert copying.batch
            await drive(mover.announce(copying), cluster.client)
            await wait_for(lambda: compared.called, "the batch to be copied", 30)
            await asyncio.sleep(FRESH_S + 0.2)
            assert compared.call_count == 1
            await wait_for(lambda: handover.timelines_behind(now()) == 0, "another comparison", 30)
            assert compared.call_count >= 2

    virtual_time.run(body())
