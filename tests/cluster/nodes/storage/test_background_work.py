"""Which messages a node takes for clients' requests, and which for background work that has to wait for them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.scripted_cluster import ScriptedCluster
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.base.support.throttle import Throttle
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import AskAccepted, AskMoving, AskRows, CopyEntries, Failure, Scan, pack_u32
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.operations.scaling.placement_log import change, to_groups, with_rate


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[Throttle]:
    """The throttle of each request that a node has taken for a client's."""
    found: list[Throttle] = []
    monkeypatch.setattr(Throttle, "note_request", lambda throttle, now: found.append(throttle))
    return found


async def fill(cluster: ScriptedCluster, at: int = 1) -> list[bytes]:
    keys = [cluster.key("t", b"owner-%d" % number) for number in range(8)]
    await asyncio.gather(*(cluster.put(key, {item_key(at): bytes(1_000)}) for key in keys))
    return keys


@pytest.mark.long
def test_the_sink_and_the_mover_do_not_yield_to_their_own_requests(tmp_path: Path, asked: list[Throttle]) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=64) as cluster:
            keys = await fill(cluster)
            assert asked, "writes count"
            asked.clear()
            await cluster.sink("t", 10, "first")
            assert not asked
            await cluster.quiesce()
            assert cluster.storage["storage-0-0"].counters.totals["rows_evicted"] == 8
            await cluster.put(keys[0], {item_key(2): b"later"})
            asked.clear()
            await cluster.sink("t", 10, "second")  # it reads links, blocks and deletions
            assert (await cluster.move(2)).done
            assert not asked
            await cluster.pages(keys)
            assert {node._background.throttle for node in cluster.cold.values()} & set(asked), "cold reads count"
            assert {node._node.background.throttle for node in cluster.storage.values()} & set(asked), "reads count"

    virtual_time.run(body())


def test_sink_moves_and_rejoins_wait_for_their_turn_and_clients_do_not(tmp_path: Path) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path) as cluster:
            boot_id = cluster.storage["storage-0-1"]._life_cycle.require_replica().core.boot_id
            await fill(cluster)
            questions = [
                Scan(0, b"t", 10, 1 << 62, b"", 1_000),
                AskRows(pack_u32([0])),
                AskMoving(0, False, pack_u32([0])),
                CopyEntries([]),
                AskAccepted(boot_id, 0, b""),
            ]
            async with cluster.storage["storage-0-0"]._node.background._turns:
                calls = [asyncio.create_task(cluster.client.call("storage-0-0", one, 300)) for one in questions]
                await cluster.pages(await fill(cluster, 2))
                assert not any(call.done() for call in calls)
            answers = await asyncio.gather(*calls)
            assert not any(isinstance(answer, Failure) for answer in answers[:-1])

    virtual_time.run(body())


@pytest.mark.long
def test_a_new_rate_applies_at_once_even_to_a_batch_that_waits_for_the_old_one(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=64) as cluster:
            keys = await fill(cluster)
            expected = await cluster.pages(keys)
            view, crawl = cluster.view, 1e-9  # MiB a second: an item takes days
            await drive(change(view, to_groups(Routing(cluster.topology), 2, crawl)), cluster.client)
            assert (await cluster.move(2, batches=0)).mb_per_s == crawl, "a new mover finds it in the log"
            moving = asyncio.create_task(cluster.move(2))
            takers = [cluster.storage[f"storage-1-{replica}"] for replica in range(3)]
            await wait_for(lambda: all(node.counters.totals["moved_bytes"] for node in takers), "the first rows")
            assert all(node._placement._tokens.wait_s(node._node.now()) > 86_400 for node in takers)
            assert not moving.done()
            await cluster.publish(await drive(change(view, lambda last: with_rate(last, 0.0)), cluster.client))
            await wait_for(moving.done, "the end of the move")
            assert (moving.result().done, moving.result().mb_per_s) == (True, 0.0)
            assert await cluster.pages(keys) == expected

    virtual_time.run(body())
