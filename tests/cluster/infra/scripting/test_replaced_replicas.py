"""The old process of a replaced replica may still answer clients that have its address. It is in no majority."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest
from clusters.scripted_cluster import SINK, ScriptedCluster
from fakes.memory_network import MemoryNetwork
from support import virtual_time
from timetier.cluster.access.catalog.owner_tables import _tables_of_moving_buckets, tables_of_owner
from timetier.cluster.access.catalog.table_changes import read_changes
from timetier.cluster.access.catalog.timeline_listing import list_timelines
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import bucket_prefix, item_key
from timetier.cluster.operations.sink.storage_calls import current_versions, tables_in_use

A, B, C = (f"storage-0-{number}" for number in range(3))


@pytest.mark.medium
def test_no_listing_misses_a_write_by_the_word_of_a_replaced_replica(tmp_path: Path) -> None:
    """Only the new A and C have the write. The old A and B are asked first, and B knows of the new A."""

    async def body():
        async with ScriptedCluster(tmp_path / "first") as cluster:
            old = cluster.storage.pop(A)
            await old._node.transport.close()
            try:
                cluster.folder = tmp_path / "second"
                cluster.folder.mkdir()
                await cluster.start_storage(0, 0, lost=True)
                await cluster.ready(300)
                for other in (A, C, "client"):
                    cluster.network.cut(B, other)
                await cluster.put(ann := cluster.key("u", b"ann"), {item_key(2): b"acknowledged"})
                outdated = MemoryNetwork()
                for name, service in {A: old, B: cluster.storage[B], C: cluster.storage[C]}.items():
                    outdated.register(name, service.handle)

                async def run(script, *args, **options):
                    view = View(cluster.topology, now=asyncio.get_running_loop().time, random=Random(1))
                    view.suspect(C)
                    return await drive(script(view, *args, **options), outdated.transport("client"))

                assert old.status()["state"] == "voting"
                assert await run(tables_in_use, SINK) == [], "one replica alone may be behind"
                assert await run(tables_of_owner, b"ann") == {"u": 1}, "for `erase_owner`"
                assert await run(_tables_of_moving_buckets) == {"u"}, "the same while buckets move"
                assert await run(tables_in_use, SINK, of_majority=True) == [b"u"], "for a purge"
                assert await run(current_versions, [ann], SINK) == {ann: 1}
                assert (await run(read_changes, b"u", None)).versions == {b"ann": 1}
                listing = await run(list_timelines, b"u", b"", bucket_prefix(0), 10)
                assert [one.timeline for one in listing.found] == [ann]
            finally:
                await old.stop()

    virtual_time.run(body())
