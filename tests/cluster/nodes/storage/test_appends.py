"""Several clients append to one timeline of real storage nodes, one of which restarts meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest
from clusters.storage_cluster import StorageCluster, topology
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.api.client.types import Appended
from timetier.cluster.errors import VersionConflict

CLIENTS, EACH = 4, 60


async def chat(table: AsyncTable, name: int) -> list[tuple[Appended, bytes]]:
    """Append one message after another."""
    values = [b"%d.%d" % (name, number) for number in range(EACH)]
    return [(await table.append("room", value), value) for value in values]


async def pay_in(table: AsyncTable, amount: int) -> int:
    """Add to the balance in a ledger's last entry. Return how often another client was faster."""
    for conflicts in range(10_000):
        page = await table.timeline("account", limit=1)
        balance = int(page.items[0].value) if page.items else 0
        with contextlib.suppress(VersionConflict):
            await table.append("account", b"%d" % (balance + amount), if_version=page.version)
            return conflicts
    raise AssertionError("it never came to an end")


@pytest.mark.long
def test_concurrent_appends_all_succeed_once_and_in_one_order(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with StorageCluster(tmp_path) as cluster, contextlib.AsyncExitStack() as stack:
            tables = []
            for number in range(CLIENTS):
                transport = cluster.network.transport(f"client {number}")
                store = AsyncStore(transport, topology(cache_nodes=0), FixedSource(), settings=PATIENT)
                tables.append((await stack.enter_async_context(store)).table("t"))

            async def restart() -> None:
                await asyncio.sleep(0.1)
                for number in range(3):
                    await cluster.stop(number)
                    await cluster.start(number)
                    await cluster.ready()

            restarting = asyncio.create_task(restart())
            told = await asyncio.gather(*[chat(table, name) for name, table in enumerate(tables)])
            await restarting
            page = await tables[0].timeline("room", limit=1_000)
            found = [((item.timestamp, item.id, item.version), item.value) for item in reversed(page.items)]
            assert found == sorted((tuple(place), value) for client in told for place, value in client)
            assert [item.version for item in page.items] == sorted((i.version for i in page.items), reverse=True)
            for client in told:
                assert client == sorted(client), "a client's own messages are in its order"

            await asyncio.gather(*[pay_in(table, 1) for table in tables for _ in range(10)])
            (last,) = (await tables[0].timeline("account", limit=1)).items
            assert (int(last.value), last.version) == (CLIENTS * 10, CLIENTS * 10)

    virtual_time.run(scenario())
