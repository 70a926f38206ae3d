"""A drop gets through beside writers, and yet none of its wipes is unconditional."""

from __future__ import annotations

from pathlib import Path

from clusters.clocked_cluster import ClockedCluster, play
from timetier.cluster.access.catalog.table_drop import drop_table
from timetier.cluster.infra.scripting.effects import Call, Script
from timetier.cluster.model.messages import WIPE, Write, unpack_i64


def test_the_late_wipe_of_a_busy_timeline_deletes_nothing_after_the_next_drop(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        drop = drop_table(cluster.store.view, "t", lambda *_: None)

        def until_wipe(last: Call | None) -> Script[tuple[Call, Write]]:
            effect = next(drop) if last is None else [last]
            while True:
                effect = drop.send((yield effect))
                for call in effect if isinstance(effect, list) else ():
                    if isinstance(call.message, Write) and WIPE in call.message.kinds:
                        return call, call.message

        await cluster.table.append("alice", b"old")
        call, wipe = await cluster.run(until_wipe(None))
        while unpack_i64(wipe.if_version) != [-1]:
            await cluster.table.append("alice", b"meanwhile")
            call, wipe = await cluster.run(until_wipe(call))
        await cluster.store.drop_table("t")
        await cluster.table.append("alice", b"new")
        await cluster.client.call(call.node, wipe, 10.0)
        assert await cluster.values("alice") == [b"new"]

    play(tmp_path, steps)
