"""The watch and the `write` of an unpickled asyncio table, whose steps run on the event loop of another thread."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from fakes.client_model import POLICY, FixedSource, make_topology, open_store
from fakes.watch_model import WatchModel
from support.client_settings import client_settings
from timetier.actors.client.pickled_tables import unpickled_async_table
from timetier.cluster.api.client.bulk_writes import BulkWrite
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store


def test_its_marks_count_only_what_was_returned_whether_a_step_times_out_or_is_cancelled() -> None:
    async def connect() -> AsyncStore:
        return AsyncStore(
            WatchModel(make_topology()).network.transport("client"),
            make_topology(),
            FixedSource(),
            settings=client_settings(),
        )

    async def main(store: Store) -> None:
        table = unpickled_async_table(lambda: store, "moments", POLICY, "c1")
        assert table.mark(3) == store.table("moments").mark(3), "before it has connected"
        async with table.watch("alice", timeout_s=0) as polled, table.watch("alice") as changes:
            with pytest.raises(TimeoutError, match="no change"):
                await anext(polled)
            with suppress(TimeoutError):
                async with asyncio.timeout(0.01):
                    await anext(changes)
            await table.put("alice", 1, b"x")
            assert await changes.wait()
            assert changes.marks == {"alice": table.mark(0)}
            assert (await anext(changes)).version == 1
            assert changes.marks == {"alice": table.mark(1)}
        assert await anext(changes, None) is None

    with Store.open(connect) as store:
        asyncio.run(main(store))


def test_write_reads_its_data_on_the_loop_of_its_caller_and_a_task_of_ray_data_needs_none() -> None:
    loops = []

    async def rows():
        loops.append(asyncio.get_running_loop())
        yield "alice", 1, "a"

    with open_store()[0] as store, asyncio.Runner() as runner:
        table = unpickled_async_table(lambda: store, "moments", POLICY).store.table("moments", values="text")
        assert BulkWrite(table, ordered=False).blocking([("alice", 2, "b")], asyncio.run) == 1
        assert runner.run(table.write(rows())) == 1 and loops == [runner.get_loop()]
        assert [item.value for item in store.table("moments").iterate("alice")] == [b"b", b"a"]
