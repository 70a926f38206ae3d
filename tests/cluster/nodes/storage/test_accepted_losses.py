"""What the replicas make of a timeline with too few good copies, once an operator accepts the loss."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from clusters.bad_blocks import alarm_of, key_of, lose, lose_rows, losses, rows_of
from clusters.clocked_cluster import ClockedCluster, play
from clusters.storage_cluster import DAY_US
from support.copies import apply_change
from support.verifying import verify_replicas
from timetier import Change, OutcomeUnknown, VersionConflict
from timetier.cluster.base.support.key_ranges import KeyRange
from timetier.cluster.model.keys import bucket_of, item_key, system_timeline
from timetier.cluster.model.messages import (
    PUT,
    AskRemains,
    ItemCounts,
    Remains,
    Value,
)
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.replica.state import accepted_losses
from timetier.cluster.nodes.replica.state import row_kinds as kinds
from timetier.cluster.nodes.replica.state.accepted_losses import LEAST_FENCE
from timetier.cluster.nodes.replica.state.rows import log_key, prefix_end, rows_prefix
from timetier.cluster.operations.admin.losses import find_losses, mark_repaired

pytestmark = pytest.mark.long

A, B, C = REPLICAS = [f"storage-0-{number}" for number in range(3)]
AT_REST_S = 10.0


def items(cluster: ClockedCluster, owner: str, first: int, end: int) -> KeyRange:
    """Return the rows of an owner's items with first <= timestamp < end."""
    prefix = rows_prefix(key_of(cluster, owner))
    return prefix + item_key(first), prefix + item_key(end)


def replica_of(cluster: ClockedCluster, node: str) -> Replica:
    replica = cluster.storage[node]._life_cycle.replica
    assert replica is not None
    return replica


def accept_item(cluster: ClockedCluster, node: str, number: int) -> None:
    """Have a replica vote for an item of the owner "o". `number`: its timestamp, its value, and the round."""
    boot_id = (1, 1, 1)
    value = Value(boot_id, cluster.now_us(), [bytes([number]) * 16], bytes([PUT]), [item_key(number)], [b"%d" % number])
    replica = replica_of(cluster, node)
    replica.acceptor.accept(replica.core.timelines.of(key_of(cluster, "o")), (number, boot_id), value)
    replica.core.engine.commit()


def set_aside(cluster: ClockedCluster, node: str) -> Path:
    """Leave a file as a cut does."""
    (folder,) = (cluster.folder / node).glob("engine*")
    (folder / "damaged").mkdir()
    file = folder / "damaged" / "000001.sst"
    file.write_bytes(b"rows")
    return file


async def begin(cluster: ClockedCluster, *owners: str) -> None:
    """Give each owner the item 1 on all replicas."""
    await cluster.table.put_many([(owner, 1, b"1") for owner in owners])
    await asyncio.sleep(2)


async def start_all(cluster: ClockedCluster) -> None:
    await cluster.start()
    await asyncio.sleep(AT_REST_S)


async def leave_a_lagging_copy(cluster: ClockedCluster, *gaps: KeyRange) -> None:
    """Have A lose rows and B its disk, while C is away. Then start all."""
    await asyncio.sleep(2)
    await cluster.stop_nodes(A, B)
    await lose_rows(cluster, A, *gaps)
    shutil.rmtree(cluster.folder / B)
    await start_all(cluster)


async def accept(cluster: ClockedCluster) -> None:
    """Accept all losses, and check that the replicas are equal then."""
    report = await losses(cluster, accepts=True)
    assert report.ok
    assert report.accepted
    await asyncio.sleep(AT_REST_S)
    assert len(cluster.names) == 1 or (await cluster.run(verify_replicas(cluster.store.view.routing))).ok
    assert not any(alarm_of(cluster, node) for node in cluster.storage)


async def changes_for_group(cluster: ClockedCluster) -> list[Change]:
    """Return the changes that a consumer group has yet to get."""
    found: list[Change] = []
    async with cluster.table.consume("group", drain=True, timeout_s=120) as consumer:
        async for work in consumer:
            found += work.changes
            await work.done()
    return found


async def consumed(cluster: ClockedCluster) -> list[bytes]:
    return [change.value for change in await changes_for_group(cluster)]


def test_no_version_is_given_twice_although_the_only_good_copy_lags(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        table = cluster.table
        await begin(cluster, "o")
        await cluster.stop_nodes(C)
        await table.put("o", 2, b"lost")
        assert await consumed(cluster) == [b"1", b"lost"]
        before = (await table.timeline("o")).version
        await leave_a_lagging_copy(cluster, items(cluster, "o", 2, 3))
        await accept(cluster)

        versions = {replica_of(cluster, node).core.timelines.of(key_of(cluster, "o")).chosen for node in REPLICAS}
        assert len(versions) == 1
        assert min(versions) >= LEAST_FENCE
        await table.put("o", 3, b"new")
        assert await cluster.values("o") == [b"1", b"new"]
        with pytest.raises(VersionConflict):
            await table.put("o", 4, b"stale", if_version=table.mark(before))
        async with table.watch("o", after=table.mark(before)) as changes:
            assert (await anext(changes)).kind == "restart"
        later = await changes_for_group(cluster)
        assert [change.value for change in later if change.kind == "put"] == [b"new"]
        copy = {(1, b""): b"1", (2, b""): b"lost"}
        for change in later:
            apply_change(copy, change)
        assert list(copy.values()) == [b"1", b"new"]

    play(tmp_path, steps)


def test_a_lagging_copy_is_completed_by_what_is_left_of_later_writes(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o", "wiped")
        await cluster.table.put_many([("o", at, b"old") for at in (4, 5, 6)])
        await asyncio.sleep(2)
        await cluster.stop_nodes(C)
        await cluster.table.put_many([("o", 2, b"lost"), ("o", 3, b"later"), ("o", 4, b"replaced")])
        await cluster.table.delete("o", 5)
        await cluster.table.delete_range("o", after=5)
        await cluster.table.delete_timeline("wiped")
        await leave_a_lagging_copy(cluster, items(cluster, "o", 1, 3), items(cluster, "wiped", 0, 9))
        await accept(cluster)
        assert await cluster.values("o") == [b"1", b"later", b"replaced"]
        assert await cluster.values("wiped") == []
        assert (await cluster.table.timeline("wiped")).version >= LEAST_FENCE

    play(tmp_path, steps)


def test_an_item_stays_if_any_replica_has_it_and_the_dry_run_counts_them(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o", "emptied")
        count = 3 * replica_of(cluster, A).core.settings.slice_rows
        await cluster.table.put_many([("o", at, b"%d" % at) for at in range(count)])
        await asyncio.sleep(2)
        await cluster.stop_nodes(*REPLICAS)
        for number, node in enumerate(REPLICAS):
            own = items(cluster, "o", 10 + number * count // 4, 10 + (number + 1) * count // 4)
            await lose_rows(cluster, node, items(cluster, "o", 5, 7), own, items(cluster, "emptied", 0, 9))
        await start_all(cluster)
        before = [rows_of(cluster, node, kinds.ITEM, kinds.META, kinds.ACCEPTED_LOSS) for node in REPLICAS]
        assert (await losses(cluster)).items == ItemCounts(staying=count - 2, going=3, emptied=1)
        assert before == [rows_of(cluster, node, kinds.ITEM, kinds.META, kinds.ACCEPTED_LOSS) for node in REPLICAS]

        await accept(cluster)
        expected = [b"%d" % at for at in range(count) if at not in (5, 6)]
        assert [item.value async for item in cluster.table.iterate("o")] == expected[::-1]

    play(tmp_path, steps)


def test_old_rows_of_a_lagging_copy_hide_no_cold_item_and_later_writes_do(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        await cluster.table.put_many([("o", 2, b"deleted"), ("o", 3, b"cold")])
        await asyncio.sleep(2)
        key = key_of(cluster, "o")
        cluster.withhold(C, lambda timeline: timeline == key)
        await cluster.table.put("o", 1, b"sunk")
        await cluster.table.delete("o", 2)
        assert (await cluster.sink(before=10)).rows
        await cluster.table.put("o", 20, b"lost")
        await cluster.stop_nodes(C)
        cluster.intercept = lambda _node, _message: None
        await leave_a_lagging_copy(cluster, items(cluster, "o", 20, 21))
        assert any(name.startswith(rows_prefix(key)) for name in rows_of(cluster, C, kinds.ITEM))
        await accept(cluster)
        assert await cluster.values("o") == [b"sunk", b"cold"]

        await cluster.table.put("o", 3, b"new")
        assert not (await cluster.sink(before=10)).errors
        assert await cluster.values("o") == [b"sunk", b"new"]
        await cluster.table.delete_timeline("o")
        assert await cluster.values("o") == []

    play(tmp_path, steps)


def test_a_value_that_was_not_chosen_stays_out_although_its_replica_has_lost_its_log(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        key = key_of(cluster, "o")
        cluster.withhold(C, lambda timeline: timeline == key)
        await cluster.table.put("o", 2, b"chosen")
        await asyncio.sleep(2)
        accept_item(cluster, C, 3)
        await cluster.stop_nodes(*REPLICAS)
        cluster.intercept = lambda _node, _message: None
        await lose_rows(cluster, C, (log_key(key, 0), log_key(key, 9)))
        for node in (A, B):
            await lose_rows(cluster, node, items(cluster, "o", 30, 31))
        await start_all(cluster)
        await accept(cluster)
        assert await cluster.values("o") == [b"1", b"chosen"]

    play(tmp_path, steps)


def test_of_the_values_that_are_only_accepted_the_one_counts_that_may_be_chosen(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        for node, number in ((A, 2), (B, 3), (C, 3)):
            accept_item(cluster, node, number)
        await cluster.stop_nodes(*REPLICAS)
        await lose_rows(cluster, A, items(cluster, "o", 0, 2))
        await lose_rows(cluster, B, items(cluster, "o", 5, 6))
        await lose_rows(cluster, C, items(cluster, "o", 3, 4))
        await start_all(cluster)
        await accept(cluster)
        assert [item.timestamp for item in (await cluster.table.timeline("o")).items] == [3, 1]

    play(tmp_path, steps)


@pytest.mark.parametrize("chosen", [2, 3])
def test_an_entry_that_a_replica_has_only_accepted_counts_if_another_knows_it_as_chosen(
    tmp_path: Path, chosen: int
) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        accept_item(cluster, B, 2)
        accept_item(cluster, A, chosen)
        replica = replica_of(cluster, A)
        timeline = replica.core.timelines.of(key_of(cluster, "o"))
        replica.acceptor.choose(timeline, timeline.accepted)
        replica.core.meta_rows.save_all()
        await cluster.stop_nodes(*REPLICAS)
        await lose_rows(cluster, A, items(cluster, "o", 2, 4))
        for node in (B, C):
            await lose_rows(cluster, node, items(cluster, "o", 5, 6))
        await start_all(cluster)
        await accept(cluster)
        assert await cluster.values("o") == ([b"1", b"2"] if chosen == 2 else [b"1"])

    play(tmp_path, steps)


def test_a_key_is_remembered_if_any_replica_has_its_receipt(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        await cluster.table.append("o", b"paid", idempotency_key="once")
        await asyncio.sleep(2)
        await cluster.stop_nodes(*REPLICAS)
        await lose(cluster, A, kinds.RECEIPT_INDEX, kinds.RECEIPT)
        for node in (B, C):
            await lose_rows(cluster, node, items(cluster, "o", 0, 2))
        await start_all(cluster)
        await accept(cluster)
        await cluster.table.append("o", b"paid", idempotency_key="once")
        assert await cluster.values("o") == [b"1", b"paid"]

    play(tmp_path, steps)


def test_the_key_of_an_entry_that_was_only_accepted_is_remembered_with_its_item(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        proposer = REPLICAS[cluster.first_replica("o")]
        others = [node for node in REPLICAS if node != proposer]
        await cluster.stop_nodes(*others)
        with pytest.raises(OutcomeUnknown):
            await cluster.table.append("o", b"paid", idempotency_key="once")
        await cluster.stop_nodes(proposer)
        for node in others:
            await lose(cluster, node, kinds.LOG)
        await start_all(cluster)
        await accept(cluster)
        assert await cluster.values("o") == [b"1", b"paid"]
        for node in REPLICAS:
            for other in REPLICAS:
                cluster.store.view.rest(other, 0.0 if other == node else 1.0)
            await cluster.table.append("o", b"paid", idempotency_key="once")
            await asyncio.sleep(2)
        assert await cluster.values("o") == [b"1", b"paid"]

    play(tmp_path, steps)


def test_a_replica_with_a_fence_takes_no_copy_below_it(tmp_path: Path) -> None:
    """Else it would form a majority with the whole one, whose writes the rebuilt state then replaces."""

    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        await cluster.stop_nodes(*REPLICAS)
        for node in (A, B):
            await lose_rows(cluster, node, items(cluster, "o", 0, 2))
        await cluster.start(A, B)
        await asyncio.sleep(AT_REST_S)
        for node in (A, B):
            message = AskRemains(replica_of(cluster, node).core.boot_id, key_of(cluster, "o"), LEAST_FENCE)
            assert isinstance(await cluster.client.call(node, message, 5.0), Remains)
        await cluster.restart(A, B)
        await start_all(cluster)
        assert list((await losses(cluster)).lost) == [A, B]
        await accept(cluster)
        assert await cluster.values("o") == [b"1"]

    play(tmp_path, steps)


def test_old_links_are_refused_before_anything_is_changed_and_no_live_file_goes(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        owners = {bucket_of(key_of(cluster, owner)): owner for owner in "abcdefgh"}
        await begin(cluster, *owners.values())
        await cluster.sink(before=10)
        await cluster.stop_nodes(C)
        await cluster.table.put_many([(owners[0], 20, b"lost"), (owners[1], 2, b"sunk")])
        await cluster.sink(before=10)
        links = rows_prefix(system_timeline(1))
        await leave_a_lagging_copy(cluster, items(cluster, owners[0], 20, 21), (links, prefix_end(links)))
        files = set(cluster.folder.glob("cold-*/**/*.arrow"))
        before = [rows_of(cluster, node, kinds.ITEM, kinds.ACCEPTED_LOSS) for node in REPLICAS]
        reports = [await losses(cluster, accepts=accepts) for accepts in (False, True)]
        after = [rows_of(cluster, node, kinds.ITEM, kinds.ACCEPTED_LOSS) for node in REPLICAS]
        for _ in range(2):
            cluster.passed_us += DAY_US // 48
            await cluster.sink(before=10, erase_within_s=60.0)
        assert files <= set(cluster.folder.glob("cold-*/**/*.arrow")), "the sink has removed a live file"
        assert before == after
        for report in reports:
            assert "links to the cold blocks of bucket 1" in report.refusal
            assert "--from-survivors" in report.refusal
            assert not (report.ok or report.unrepaired)

    play(tmp_path, steps)


def test_a_single_replica_that_has_lost_meta_rows_is_refused(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        name = kinds.META + key_of(cluster, "o")
        await lose_rows(cluster, A, (name, name + b"\0"))
        await start_all(cluster)
        assert "meta rows" in (await losses(cluster, accepts=True)).refusal

    play(tmp_path, steps, replicas=1)


def test_accepted_timelines_are_listed_until_they_are_marked_as_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accepted_losses, "TIMELINES_PER_LIST", 2)

    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, *"abcde", "spared")
        keys = sorted(key_of(cluster, owner) for owner in "abcde")
        await cluster.stop_nodes(*REPLICAS)
        for node in (A, B):
            await lose_rows(cluster, node, *((kinds.LOG + key, kinds.LOG + key + b"\xff") for key in keys))
        files = [set_aside(cluster, node) for node in (A, B)]
        await start_all(cluster)
        assert (await cluster.run(find_losses(cluster.topology, accepts=True))).accepted == keys
        await cluster.restart(*REPLICAS)
        assert all(file.exists() for file in files), "also on the replica that has only copied the new states"
        for node in (A, B):
            await lose(cluster, node, kinds.ACCEPTED_LOSS)
        await start_all(cluster)

        report = await cluster.run(find_losses(cluster.topology, accepts=True))
        assert (report.accepted, report.unrepaired) == ([], keys)
        assert not await cluster.run(mark_repaired(cluster.topology, keys[:3]))
        assert (await losses(cluster)).unrepaired == keys[3:]
        assert all("--accept-loss` again" in alarm_of(cluster, node) for node in (A, B))
        assert not await cluster.run(mark_repaired(cluster.topology, keys[3:]))
        await cluster.restart(*REPLICAS)
        assert not any(alarm_of(cluster, node) for node in REPLICAS)

    play(tmp_path, steps)


def test_a_loss_that_is_healed_from_peers_leaves_no_unsaved_rows(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await begin(cluster, "o")
        await lose(cluster, A, kinds.ITEM)
        file = set_aside(cluster, A)
        await start_all(cluster)
        assert not alarm_of(cluster, A)
        assert not file.exists()

    play(tmp_path, steps)
