"""Reads from a running cluster, while a test changes the number of its cache nodes."""

from __future__ import annotations

import asyncio

from timetier.actors.client.connection import connect_async
from timetier.cluster.api.connection.cluster_store import ClusterStore

from .background_load import BackgroundLoad

OWNERS = [f"owner-{number}" for number in range(200)]


class ReadLoad(BackgroundLoad):
    """Reads without a pause until the end of the block. `failed`: their errors."""

    def __init__(self, namespace: str) -> None:
        super().__init__()
        self.reads = 0
        self._namespace = namespace

    async def work(self) -> None:
        async with await connect_async(namespace=self._namespace) as store:
            table = store.table("moments")
            await table.put_many([(owner, 1, b"v") for owner in OWNERS])
            self.began.set()
            await asyncio.gather(*(self._read(store, number) for number in range(8)))

    async def _read(self, store: ClusterStore, number: int) -> None:
        table = store.table("moments")
        at = number
        while not self.ended.is_set():
            try:
                item = await table.get(OWNERS[at % len(OWNERS)], 1)
                assert item is not None
                assert item.value == b"v"
                self.reads += 1
            except Exception as error:
                self.failed.append(error)
            at += 7
