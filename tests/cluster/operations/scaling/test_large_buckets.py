"""Moves of buckets with many owners or many rows."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from itertools import count, islice
from pathlib import Path

import pytest
from clusters.erasing_group import hurry
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from support.markers import files_with, marker
from support.waiting import wait_for
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_of, bucket_prefix, item_key
from timetier.cluster.model.messages import AskMoving, MovingList, unpack_u32
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.nodes.replica.state.rows import prefix_end, rows_prefix
from timetier.cluster.nodes.replica.upkeep.handover import Handover
from timetier.cluster.nodes.storage.bucket_placement import LEAST_LATE_BUCKETS
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.garbage import END, KeyRange
from timetier.cluster.operations.scaling.mover import Mover, MoveSettings, move_buckets
from timetier.cluster.operations.scaling.placement_log import change, to_groups

ROWS = 300


def timelines_in(cluster: RebalancingCluster, bucket: int, number: int) -> list[bytes]:
    keys = (cluster.key("t", b"owner-%d" % at) for at in count())
    return list(islice((key for key in keys if bucket_of(key) == bucket), number))


@pytest.mark.medium
def test_a_large_bucket_leaves_the_files_as_a_range_and_can_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hurry(monkeypatch)

    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=128) as cluster:
            moving = cluster.moving()
            bucket = min(one for one in moving if one + 1 not in moving)
            (leaves,), (stays,) = timelines_in(cluster, bucket, 1), timelines_in(cluster, bucket + 1, 1)
            node = cluster.storage["storage-0-0"]
            engine = node._life_cycle.engine
            assert isinstance(engine, RocksEngine)

            def rows() -> list[int]:
                return [len(list(engine.scan(low, prefix_end(low)))) for low in map(rows_prefix, (leaves, stays))]

            for first, timeline in ((0, leaves), (ROWS, stays)):
                await cluster.put(timeline, {item_key(at): marker(first + at) for at in range(ROWS)})
            await wait_for(lambda: rows() == [ROWS, ROWS], "the writes")
            engine.space.compact(KeyRange(b"", END))
            assert files_with(engine.folder, marker(ROWS - 1))
            await cluster.move(2)
            await wait_for(lambda: not files_with(engine.folder, marker(ROWS - 1)), "the compaction")
            assert rows() == [0, ROWS]
            assert node.counters.totals["remains_deleted"] < ROWS / 2
            await cluster.move(1)
            assert rows() == [ROWS, ROWS]

    virtual_time.run(body())


@pytest.mark.medium
@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_a_sweep_erases_a_deleted_range_of_many_files_after_a_restart(tmp_path: Path, end: str) -> None:
    def opened(name: str) -> closing[RocksEngine]:
        return closing(RocksEngine(tmp_path / name, create=True, cache_mb=8, write_buffer_mb=64))

    names = [b"R" + bucket_prefix(at // ROWS) + at.to_bytes(2) for at in range(3 * ROWS)]
    with opened("stopped") as engine:
        engine._db.set_options({"target_file_size_base": "50000"})
        engine.put_all(names, [marker(at, 1_000) for at in range(3 * ROWS)])
        engine.commit()
        engine.space.compact(KeyRange(b"", END))
        engine.space.save()
        engine.space.fit_steps_into(1 << 20)
        assert not engine.try_delete_prefix(names[0][:5]), "its compaction might not fit"
        engine.space.fit_steps_into(None)
        assert engine.try_delete_prefix(names[ROWS][:5])
        assert engine.space.ledger.pending()[0] == pytest.approx(1_000 * ROWS, rel=0.25)
        engine.sync()
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed")
    with opened(end) as engine:
        kept, space = names[:ROWS] + names[2 * ROWS :], engine.space
        assert [name for name, _ in engine.scan(b"R", b"S", reverse=True)] == kept[::-1]
        space.ledger.begin_sweep(1, 1)
        while space.ledger.job:
            piece = next(space.layout().pieces(space.ledger.job, 1))
            if not space.layout().is_clean(piece):
                space.compact(piece)
            space.ledger.compacted(piece)
        assert [name for name, _ in engine.scan(b"R", b"S")] == kept
    assert not any(files_with(tmp_path / end, marker(at, 1_000)) for at in range(ROWS, 2 * ROWS, 23))


@pytest.mark.medium
def test_not_even_the_first_batch_has_more_timelines_than_a_short_seal_can_list(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            await asyncio.gather(*(cluster.put(key, {item_key(1): b"x"}) for key in timelines_in(cluster, 0, 300)))
            view, batches = cluster.fresh_view(), []

            async def publish(rebalancing: Rebalancing) -> None:
                batches.append(rebalancing.batch)
                await cluster.publish(rebalancing)
                view.update(cluster.topology)

            def has_all() -> bool:
                return cluster.storage["storage-0-0"].counters.totals.get("entries_chosen", 0) >= 300

            await wait_for(has_all, "the writes")
            await drive(change(view, to_groups(view.routing, 2)), cluster.client)
            settings = MoveSettings(first_batch=64, sealed_s=60.0, most_timelines=5_000)
            last = await move_buckets(Mover(view, settings), cluster.client, publish)
            assert last is not None and last.done
            assert max(batches) == 16

    virtual_time.run(body())


@pytest.mark.medium
def test_a_replica_that_has_missed_a_move_lists_its_timelines_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed, moving_list = [], Handover.moving_list

    def watched(handover: Handover, message: AskMoving) -> tuple[MovingList, int]:
        listed.append(len(unpack_u32(message.buckets)))
        return moving_list(handover, message)

    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=64) as cluster:
            keys = [timelines_in(cluster, bucket, 1)[0] for bucket in cluster.moving()[::5]]
            await asyncio.gather(*(cluster.put(key, {item_key(1): b"x"}) for key in keys))
            await cluster.stop_nodes("storage-1-2")
            await cluster.move(2, batches=1)
            monkeypatch.setattr(Handover, "moving_list", watched)
            await cluster.start_storage(1, 2)
            await cluster.move(2)
            replica = cluster.storage["storage-1-2"]._life_cycle.replica
            assert replica is not None
            assert replica.core.timelines.chosen_of(keys) == [1] * len(keys)
            assert max(listed) == LEAST_LATE_BUCKETS

    virtual_time.run(body())
