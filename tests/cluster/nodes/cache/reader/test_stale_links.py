"""Reads through a replica whose links name a file that a later sink has removed."""

from __future__ import annotations

import asyncio
from pathlib import Path

from clusters.clocked_cluster import ClockedCluster, play
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import is_system
from timetier.cluster.model.messages import Check, Message

LAGGING = "storage-0-2"


def test_the_old_links_of_one_replica_do_not_make_an_item_corrupt(tmp_path: Path) -> None:
    def cold_files() -> set[Path]:
        return set(tmp_path.rglob("*.arrow"))

    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("o", 1, b"cold")
        await cluster.sink(before=10)
        await asyncio.sleep(2)
        cluster.withhold(LAGGING, is_system)
        withhold = cluster.intercept
        await cluster.table.put_many([("p", number, bytes(100)) for number in range(10)])
        first_files = cold_files()
        for _ in range(2):
            await cluster.sink(before=10)
        assert first_files and not first_files & cold_files()

        def only_one_has_rows(node: str, message: Message) -> None:
            withhold(node, message)
            if isinstance(message, Check) and node != LAGGING:
                raise Unavailable("not now")

        cluster.intercept = only_one_has_rows
        read = asyncio.create_task(cluster.values("o"))
        await asyncio.sleep(1)
        cluster.intercept = withhold
        assert await read == [b"cold"]

    play(tmp_path, steps, buckets=1)
