"""While the unit of a table changes, no replica takes a write in the former one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from msgspec.structs import replace
from timetier import InvalidRequest, OutcomeUnknown, Unavailable
from timetier.cluster.access.catalog.unit_change import PAUSE_S, change_units
from timetier.cluster.access.requests.reads_and_writes import WriteBatch, WriteRequest
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import OK, PUT, Written


async def takes_write(cluster: ClockedCluster, node: str, table: str = "t") -> bool:
    """Send a write in microseconds to one replica."""
    request = WriteRequest(timeline_key(table.encode(), b"a", 2), bytes((PUT,)), [item_key(1)], [b""])
    message = WriteBatch(cluster.store.view, [request], 1.0).message([0], 900)
    answer = await cluster.client.call(node, replace(message, units=[("t", 1_000_000)] * (table == "t")), 1.0)
    return isinstance(answer, Written) and answer.outcomes[0] == OK


def test_a_replica_that_learns_late_takes_no_write_and_is_waited_for(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        async def commit(written: set[str]) -> int:
            assert not written
            for name in prompt:
                cluster.storage[name].update(changed)
            return changed.epoch

        late, *prompt = cluster.names
        policy = replace(cluster.policy, per_second=1_000)
        changed = replace(cluster.topology, epoch=cluster.topology.epoch + 1, tables={"t": policy})
        change = asyncio.create_task(change_units(cluster.store.view, cluster.client, ["t"], commit))
        await asyncio.sleep(3)
        assert not change.done() and not await takes_write(cluster, late)
        assert await takes_write(cluster, late, "other")
        cluster.storage[late].update(changed)
        await change
        assert not await takes_write(cluster, late)
        cluster.topology = changed
        cluster.change_topology(tables={"t": cluster.policy})
        assert await takes_write(cluster, late)

    play(tmp_path, steps)


@pytest.mark.parametrize("tables", [["t"], [""]], ids=str)
def test_a_write_that_only_one_replica_knows_counts(tmp_path: Path, tables: list[str]) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        async def commit(written: set[str]) -> int:
            raise InvalidRequest(", ".join(written))

        table = tables[0] or "other"
        first, *peers = cluster.store.view.routing.storage_order(timeline_key(table.encode(), b"a", 2))
        for peer in peers:
            cluster.network.cut(first, peer)
        assert not await takes_write(cluster, first, table)
        with pytest.raises(InvalidRequest, match=f"^{table}$"):
            await change_units(cluster.store.view, cluster.client, tables, commit)

    play(tmp_path, steps)


def test_it_needs_all_replicas_and_a_refusal_ends_the_pause(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        async def commit(_: set[str]) -> int:
            commits.append(cluster.topology.epoch)
            return cluster.topology.epoch

        commits: list[int] = []
        await cluster.stop_nodes(cluster.names[2])
        with pytest.raises(Unavailable, match="not changed, since storage-0-2"):
            await change_units(cluster.store.view, cluster.client, ["t"], commit)
        assert not commits and await takes_write(cluster, cluster.names[0])
        await change_units(cluster.store.view, cluster.client, ["t"], commit, needs_all=False)
        assert commits

    play(tmp_path, steps)


@pytest.mark.medium
def test_a_pause_that_nobody_ends_ends_by_itself(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        async def commit(_: set[str]) -> int:
            raise OutcomeUnknown("the Router has died")

        with pytest.raises(OutcomeUnknown):
            await change_units(cluster.store.view, cluster.client, ["t"], commit)
        assert not await takes_write(cluster, cluster.names[0])
        await asyncio.sleep(PAUSE_S)
        assert await takes_write(cluster, cluster.names[0])

    play(tmp_path, steps)
