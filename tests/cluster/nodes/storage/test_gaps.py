"""What a replica makes good after a bad block has taken some kinds of rows. `test_excision.py` has the cut itself."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from clusters.bad_blocks import alarm_of, key_of, lose, losses, owners_in, rows_of
from clusters.clocked_cluster import ClockedCluster, play
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import PUT, Value
from timetier.cluster.nodes.replica.state import row_kinds as kinds
from timetier.cluster.nodes.replica.state.accepted_losses import UNREPAIRED_KEY
from timetier.cluster.nodes.replica.state.lost_timelines import read_lost
from timetier.cluster.nodes.replica.state.receipts import KEYED_KEY
from timetier.cluster.nodes.replica.state.row_kinds import end_of
from timetier.cluster.nodes.replica.upkeep.gaps import GAPS_KEY, note_gaps
from timetier.cluster.nodes.storage.damage import relearner
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

pytestmark = pytest.mark.medium

A, B, C = (f"storage-0-{number}" for number in range(3))
HEALED_S = 5.0


async def heal(cluster: ClockedCluster, node: str) -> None:
    await cluster.start(node)
    await asyncio.sleep(HEALED_S)
    assert not alarm_of(cluster, node)


def test_summaries_and_marks_of_wipes_are_derived_again(tmp_path: Path) -> None:
    derived = kinds.SUMMARY, kinds.WIPED, kinds.HELD

    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([(owner, at, b"x") for owner in "abc" for at in range(3)])
        await cluster.sink(before=10)
        await cluster.table.delete_timeline("a")
        await asyncio.sleep(2)
        before = rows_of(cluster, A, *derived)
        assert {name[:1] for name in before} == set(derived)
        await lose(cluster, A, *derived, kinds.TASK, kinds.EXPIRY, kinds.SINK_BOUNDS)
        await heal(cluster, A)
        assert rows_of(cluster, A, *derived) == before
        assert "timelines_relearned" not in cluster.storage[A].counters.totals

    play(tmp_path, steps)


@pytest.mark.parametrize("kind", [kinds.JOURNAL, kinds.FACT])
def test_a_peer_that_is_behind_catches_up_without_the_journal(tmp_path: Path, kind: bytes) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("early", 1, b"x")
        await asyncio.sleep(10)
        await cluster.stop_nodes(C)
        await cluster.table.put("missed", 1, b"x")
        await lose(cluster, A, kind)
        await heal(cluster, A)
        await cluster.stop_nodes(B)
        await cluster.start(C)
        await asyncio.sleep(10)
        assert rows_of(cluster, C, kinds.ITEM) == rows_of(cluster, A, kinds.ITEM)
        assert len(rows_of(cluster, C, kinds.ITEM)) == 2

    play(tmp_path, steps)


def test_receipts_come_back_so_that_no_retry_is_applied_twice(tmp_path: Path) -> None:
    receipts = kinds.RECEIPT, kinds.RECEIPT_INDEX, kinds.POPPED

    async def steps(cluster: ClockedCluster) -> None:
        await lose(cluster, A, *receipts)
        await heal(cluster, A)
        assert cluster.storage[A].status()["boot"] == 2, "it has never had receipts, and so has lost no timeline"
        await cluster.table.append("ledger", b"paid", idempotency_key="once")
        await asyncio.sleep(2)
        await lose(cluster, A, *receipts)
        await heal(cluster, A)
        assert rows_of(cluster, A, *receipts).keys() == rows_of(cluster, B, *receipts).keys() != set()

    play(tmp_path, steps)


def test_a_value_that_a_forgotten_vote_may_have_chosen_is_relearned(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("o", 1, b"first")
        await asyncio.sleep(2)
        boot_id, key = (1, 1, 1), key_of(cluster, "o")
        value = Value(boot_id, cluster.now_us(), [bytes(16)], bytes([PUT]), [item_key(2)], [b"chosen"])
        for node in (A, B):
            cluster.storage[node]._steps.take(
                lambda r: r.acceptor.accept(r.core.timelines.of(key), (5, boot_id), value)
            )
        await lose(cluster, A, kinds.LOG, kinds.META, kinds.ITEM)
        await heal(cluster, A)
        await cluster.stop_nodes(B)
        await cluster.table.put("o", 3, b"last")
        assert await cluster.values("o") == [b"first", b"chosen", b"last"]

    play(tmp_path, steps)


def test_only_what_peers_send_of_lost_timelines_counts_as_relearned(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        for _ in range(20):
            await cluster.table.put("o", 1, b"x")
        await asyncio.sleep(2)
        await lose(cluster, A, kinds.META)
        await heal(cluster, A)
        sent = sum(len(name) + len(row) for name, row in rows_of(cluster, B, kinds.ITEM).items())
        assert 0 < cluster.storage[A].counters.totals["catch_up_bytes"] < sent, "the deleted log is no part of it"

        await cluster.stop_nodes(A)
        await cluster.table.put("other", 1, b"x")
        await heal(cluster, A)
        assert cluster.storage[A].counters.totals["catch_up_bytes"]
        replica = cluster.storage[A]._life_cycle.replica
        assert replica is not None
        assert not replica.core.timelines.relearned_bytes, "it would hide a peer that sends nothing"

    play(tmp_path, steps)


@pytest.mark.parametrize("kind", kinds.TRAITS)
def test_damage_to_each_kind_of_row_is_recorded_unless_nothing_depends_on_it(tmp_path: Path, kind: bytes) -> None:
    with closing(RocksEngine(tmp_path / "engine", create=True, cache_mb=8, write_buffer_mb=4)) as engine:
        note_gaps(engine, [(kind, end_of(kind))], {KEYED_KEY: b"", UNREPAIRED_KEY: b""})
        is_recorded = bool(read_lost(engine) or msgspec.msgpack.decode(engine.get(GAPS_KEY) or b""))
    assert is_recorded == (kind not in (kinds.ARCHIVE, kinds.KEPT))


def test_a_learner_has_lost_what_its_peer_has_lost(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("o", 1, b"x")
        await asyncio.sleep(2)
        await cluster.stop_nodes(C)
        shutil.rmtree(cluster.folder / C)
        await lose(cluster, A, kinds.LOG)
        await cluster.start(A, C)
        await asyncio.sleep(30)
        lost = {node: owners_in(left.timelines) for node, left in (await losses(cluster)).lost.items()}
        assert lost == {A: {"o"}, C: {"o"}}

    play(tmp_path, steps)


def test_there_is_no_all_clear_while_lost_timelines_wait_for_a_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relearner, "_moving", lambda replica: replica.relearning.lost.items)

    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("o", 1, b"x")
        await lose(cluster, A, kinds.ITEM)
        await cluster.start(A)
        await asyncio.sleep(HEALED_S)
        assert list((await losses(cluster)).unknown) == [A]

    play(tmp_path, steps)
