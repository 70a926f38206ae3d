"""One replica drops a tombstone before it hears of the block with its item, and the others keep theirs."""

from __future__ import annotations

import asyncio

import pytest
from clusters import in_process
from clusters.clocked_cluster import play
from support.verifying import verify_replicas
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import FileWrite
from timetier.cluster.nodes.replica.state.rows import row_key

A, B, C = (f"storage-0-{number}" for number in range(3))


@pytest.mark.medium
def test_that_is_no_difference_but_a_lost_tombstone_is(tmp_path, monkeypatch):
    config = in_process.small_config().model_copy(update={"rejoin_files_from_mb": 0})
    monkeypatch.setattr(in_process, "small_config", lambda: config)

    async def steps(cluster):
        def engine(name):
            return cluster.storage[name]._life_cycle.replica.core.engine

        def tombstone(owner):
            return row_key(timeline_key(b"t", owner, cluster.topology.buckets), item_key(1), 2)

        async def delete_during_the_sink(message):
            if isinstance(message, FileWrite) and A in cluster.storage:
                await cluster.table.delete("queue", 1)
                await asyncio.sleep(0.5)
                await cluster.stop_nodes(A)
            return await cluster.cold["cold-0-0"].handle(message)

        await cluster.table.put_many([("queue", 1, b"job"), ("other", 1, b"x")])
        await asyncio.sleep(3)
        cluster.network.register("cold-0-0", delete_during_the_sink)
        assert (await cluster.sink(before=100)).rows == 2
        cluster.passed_us += 900_000_000
        await asyncio.sleep(10)
        await cluster.start()
        await asyncio.sleep(30)
        assert [engine(name).get(tombstone(b"queue")) is None for name in (A, B)] == [True, False]
        assert (await cluster.run(verify_replicas(cluster.store.view.routing))).ok

        await cluster.restart(C, wiped=True)
        await asyncio.sleep(20)
        assert cluster.storage[C].counters.totals["copy_checks"] == 1 and not cluster.alarms()

        await cluster.table.delete("other", 1)
        await asyncio.sleep(3)
        engine(B).delete(tombstone(b"other"))
        (found,) = (await cluster.run(verify_replicas(cluster.store.view.routing))).differences
        assert (found.owner, found.outliers) == (b"other", (1,))

    play(tmp_path, steps)
