"""A replica whose disk can't read one sector. Run it with `bad_sector.c` preloaded, and a folder as its argument."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from clusters.bad_blocks import alarm_of, cuts_of, fill, readable, tables_of
from clusters.clocked_cluster import ClockedCluster, play

NODE = "storage-0-0"


async def steps(cluster: ClockedCluster) -> None:
    truth = await fill(cluster)
    table = max(tables_of(cluster, NODE), key=lambda one: one.stat().st_size)
    with table.open("rb"):  # so that no other file gets its inode
        os.environ["BAD_SECTOR"] = f"{table.stat().st_ino} {table.stat().st_size // 2}"
        await cluster.stop_nodes("storage-0-1")
        await readable(cluster, truth)
        await asyncio.sleep(20)
        assert (cuts_of(cluster, NODE), alarm_of(cluster, NODE)) == (1, "")
        assert 0 < cluster.storage[NODE].counters.totals["timelines_relearned"] <= 4
        assert await readable(cluster, truth) == set(truth)


if __name__ == "__main__":
    play(Path(sys.argv[1]), steps)
