"""When two replicas are lost, a backup of the third restores to a cluster that works, and says what it lacks."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from clusters.bad_blocks import Truth, damage_value, damage_votes, fill
from clusters.clocked_cluster import YEAR_US, ClockedCluster, play
from clusters.large_values import collect, timeline_of
from clusters.lost_links import owners_of_bucket
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.scripted_cluster import QUICK
from support import virtual_time
from support.backup_checks import check_backup
from support.page_samples import assert_sample
from support.waiting import wait_for
from timetier.cluster.access.consumers.group_erasure import recall_work
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.blocks.block import read_index
from timetier.cluster.model.keys import is_system, item_key, parts_timeline, system_timeline
from timetier.cluster.model.messages import Accept, Accepts, AskSurvivor, Message, PeerBatch, Survivor
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER
from timetier.cluster.operations.backup.archive.reader import find_backup, read_part
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.salvage import unlinked_files
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.backup.upkeep.contents import list_backups
from timetier.cluster.operations.backup.upkeep.prune import prune_backups
from timetier.cluster.operations.sink.settings import SinkSettings

pytestmark = pytest.mark.long

SURVIVOR, LOST = "storage-0-2", ("storage-0-0", "storage-0-1")
WHOLE = BackupSettings(from_survivors=True)
ROW_BY_ROW = replace(WHOLE, part_bytes=1, calls=SinkSettings(scan_bytes=1))
IN_PARTS = MARKER.ljust(HEAD_BYTES)  # small, but stored like a large value

Steps = Callable[[ClockedCluster], Awaitable[None]]


def target_of(cluster: ClockedCluster) -> Target:
    return Target.of(str(cluster.folder.parent / "backups"))


async def back_up(cluster: ClockedCluster, name: str, settings: BackupSettings | None = None) -> BackupReport:
    return await take_backup(cluster.store.view, cluster.client, target_of(cluster), name, settings=settings)


def owners_of_the_lost(cluster: ClockedCluster, count: int) -> list[str]:
    """Return owners whose writes the survivor does not propose."""
    return [owner for owner in map(str, range(50)) if cluster.first_replica(owner) != 2][:count]


def disaster(folder: Path, before: Steps, after: Steps, settings: BackupSettings = WHOLE) -> dict[str, Any]:
    """Wipe two replicas, lose two cold nodes, restart, back up and restore. Return the losses."""
    reports = []

    async def old(cluster: ClockedCluster) -> None:
        await before(cluster)
        await cluster.stop_nodes(*cluster.storage, "cold-0-0", "cold-0-1")
        for name in LOST:
            shutil.rmtree(cluster.folder / name)
        await cluster.start(wait=False)
        reports.append(await back_up(cluster, "rest", settings))
        assert cluster.storage[SURVIVOR].status()["state"] == "joining", "it still takes part in nothing"

    async def new(cluster: ClockedCluster) -> None:
        target = target_of(cluster)
        manifest = find_backup(target, None)
        checked = check_backup(target, manifest)
        assert (checked.errors, checked.warnings) == ([], reports[0].warnings)
        restored = await restore_backup(cluster.store.view, cluster.client, cluster, target, manifest, settings=QUICK)
        assert "storage group 0 was read from storage-0-2 alone" in restored.warnings[0]
        assert_sample("alone, and may lack", f"timetier: {reports[0].warnings[0]}")
        await asyncio.sleep(1.0)
        await after(cluster)

    play(folder / "old", old)
    play(folder / "new", new)
    losses = reports[0].losses
    assert losses is not None and losses["survivors"] == {0: SURVIVOR}
    return losses


@pytest.mark.parametrize("settings", [WHOLE, ROW_BY_ROW])
def test_acknowledged_writes_that_the_survivor_has_only_accepted_are_kept(
    tmp_path: Path, settings: BackupSettings
) -> None:
    def only_accepts(node: str, message: Message) -> None:
        if node == SURVIVOR and isinstance(message, PeerBatch):
            message.messages = [one for one in message.messages if isinstance(one, Accept | Accepts)]

    async def before(cluster: ClockedCluster) -> None:
        owners = first, longer, wiped, cut = owners_of_the_lost(cluster, 4)
        await cluster.table.put_many([(owner, at, b"%d" % at) for owner in owners[1:] for at in (1, 2, 3)])
        await cluster.table.put("large", 1, IN_PARTS)
        await cluster.sink(before=2)
        await back_up(cluster, "night")
        cluster.intercept = only_accepts
        await cluster.table.put(first, 1, b"first")
        await cluster.table.put(longer, 4, b"4")
        await cluster.table.delete_timeline(wiped)
        await cluster.table.delete_range(cut, before=3)
        await asyncio.sleep(0.01)
        replica = cluster.storage[SURVIVOR]._life_cycle.replica
        assert replica and all(replica.core.timelines.of(timeline_of(cluster, owner)).record for owner in owners)

    async def after(cluster: ClockedCluster) -> None:
        found = [await cluster.values(owner) for owner in [*owners_of_the_lost(cluster, 4), "large"]]
        assert found == [[b"first"], [b"1", b"2", b"3", b"4"], [], [b"3"], [IN_PARTS]]

    losses = disaster(tmp_path, before, after, settings)
    assert (losses["cold_files"], losses["large_values"], losses["behind"]) == ([], [], "")


@pytest.mark.parametrize("settings", [WHOLE, ROW_BY_ROW])
def test_timelines_that_lag_behind_their_links_can_be_read_and_written(
    tmp_path: Path, settings: BackupSettings
) -> None:
    async def before(cluster: ClockedCluster) -> None:
        behind, unknown, emptied = owners_of_the_lost(cluster, 3)
        await cluster.table.put_many([(behind, 1, b"replaced"), (behind, 500, b"hot")])
        await asyncio.sleep(1.0)
        cluster.withhold(SURVIVOR, lambda timeline: not is_system(timeline))
        await cluster.table.put_many([(owner, 1, b"sunk") for owner in (behind, unknown, emptied)])
        await cluster.sink(before=100)
        await cluster.table.delete(emptied, 1)
        await cluster.sink(before=100)
        await asyncio.sleep(15.0)  # it fetches the links
        await back_up(cluster, "night")

    async def after(cluster: ClockedCluster) -> None:
        owners = owners_of_the_lost(cluster, 3)
        assert [await cluster.values(owner) for owner in owners] == [[b"sunk", b"hot"], [b"sunk"], []]
        await cluster.table.put_many([(owner, 1, b"new") for owner in owners])
        assert (await cluster.sink(before=100)).errors == []
        assert [await cluster.values(owner) for owner in owners] == [[b"new", b"hot"], [b"new"], [b"new"]]

    assert disaster(tmp_path, before, after, settings)["behind"] == "night"


def test_no_position_of_a_consumer_group_lies_beyond_what_has_survived(tmp_path: Path) -> None:
    async def handed_out(cluster: ClockedCluster) -> list[bytes]:
        async with cluster.table.consume("g", timeout_s=60) as consumer:
            work = await anext(consumer)
            await work.done()
        return [change.value for change in work.changes]

    async def before(cluster: ClockedCluster) -> None:
        (owner,) = owners_of_the_lost(cluster, 1)
        await cluster.table.put(owner, 1, b"done")
        await asyncio.sleep(1.0)
        await handed_out(cluster)
        cluster.withhold(SURVIVOR, lambda timeline: timeline == timeline_of(cluster, owner))
        await cluster.table.put(owner, 2, b"done, and lost")
        await handed_out(cluster)

    async def after(cluster: ClockedCluster) -> None:
        (owner,) = owners_of_the_lost(cluster, 1)
        assert await cluster.table.put(owner, 3, b"new") > 2
        assert await handed_out(cluster) == [b"new"]

    disaster(tmp_path, before, after, ROW_BY_ROW)


@pytest.mark.parametrize("way", ["removed", "damaged", "no node"])
def test_lost_cold_files_come_from_earlier_backups_or_are_named(tmp_path: Path, way: str) -> None:
    lost: set[str] = set()

    async def before(cluster: ClockedCluster) -> None:
        await cluster.table.put("a", 1, b"backed up")
        await cluster.sink(before=100)
        await back_up(cluster, "night")
        await cluster.table.put_many([("a", YEAR_US, b"lost"), ("a", 3 * YEAR_US, b"hot")])
        await cluster.sink(before=2 * YEAR_US)
        await cluster.quiesce()  # else the survivor may still have the row
        files = list((cluster.folder / "cold-0-2").rglob("*.arrow"))
        lost.update(path.name for path in files if not (tmp_path / "backups" / "cold" / path.name).exists())
        await cluster.stop_nodes("cold-0-2")
        for path in files:
            path.write_bytes(bytes(path.stat().st_size)) if way == "damaged" else path.unlink()
        for peer in ("cold-0-0", "cold-0-1"):
            cluster.network.cut("cold-0-2", peer)
        if way != "no node":
            await cluster.start_cold_node("cold-0-2", clock=asyncio.get_running_loop().time)

    async def after(cluster: ClockedCluster) -> None:
        assert await cluster.values("a") == [b"backed up", b"hot"]
        await cluster.table.put("a", YEAR_US, b"again")
        assert (await cluster.sink(before=2 * YEAR_US)).errors == []
        assert await cluster.values("a") == [b"backed up", b"again", b"hot"]

    (missing,) = disaster(tmp_path, before, after)["cold_files"]
    assert ({missing["file"]}, missing["table"], missing["rows"]) == (lost, "t", 1)


@pytest.mark.parametrize("settings", [WHOLE, ROW_BY_ROW])
def test_a_large_value_without_its_parts_is_named_and_left_out(tmp_path: Path, settings: BackupSettings) -> None:
    def owner_of(cluster: ClockedCluster) -> str:
        order = cluster.store.view.routing.storage_order
        owners = owners_of_the_lost(cluster, 20)
        return next(one for one in owners if order(parts_timeline(timeline_of(cluster, one)))[0] != SURVIVOR)

    async def before(cluster: ClockedCluster) -> None:
        owner = owner_of(cluster)
        await cluster.table.put(owner, 2, IN_PARTS)
        await cluster.sink(before=3)
        for path in cluster.folder.glob("cold-*/**/*.arrow"):
            if read_index(str(path)).table == b"t+":
                path.unlink()
        for number in range(3):  # their receipts fill pieces without rows
            await cluster.table.put(owner, 3, IN_PARTS, idempotency_key=f"k{number}")
        await asyncio.sleep(1.0)
        cluster.withhold(SURVIVOR, parts_timeline(timeline_of(cluster, owner)).__eq__)
        await cluster.table.put_many([(owner, 4, IN_PARTS), (owner, 5, b"small")])
        await asyncio.sleep(15.0)  # it fetches the heads

    async def after(cluster: ClockedCluster) -> None:
        await collect(cluster, impatient=True)
        assert await cluster.values(owner_of(cluster)) == [IN_PARTS, b"small"]

    assert [one["timestamp"] for one in disaster(tmp_path, before, after, settings)["large_values"]] == [4, 2]


def test_it_is_taken_only_on_request_and_displaces_no_other_backup(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        target, cluster_id = target_of(cluster), cluster.topology.cluster_id
        await cluster.table.put("a", 1, b"x")
        assert (await back_up(cluster, "1", WHOLE)).losses is None, "a majority is read where there is one"
        await cluster.stop_nodes(*LOST)
        with pytest.raises(Unavailable, match="--from-survivors"):
            await back_up(cluster, "2")
        await back_up(cluster, "2", WHOLE)
        assert [one.state for one in list_backups(target)] == ["whole", "salvaged"]
        assert prune_backups(target, cluster_id, 1).removed == []
        await cluster.stop_nodes(SURVIVOR)
        with pytest.raises(Unavailable, match="no replica of storage group 0 can be read"):
            await back_up(cluster, "3", WHOLE)
        await cluster.start()
        await back_up(cluster, "3")
        assert prune_backups(target, cluster_id, 2).removed == []
        assert prune_backups(target, cluster_id, 1).removed == ["1", "2"]

    play(tmp_path / "old", steps)


@pytest.mark.parametrize("group", [0, 1])
def test_buckets_that_were_moving_are_read_where_their_rows_are(tmp_path: Path, group: int) -> None:
    """A batch is sealed, and the last replica of the new group has copied nothing."""

    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with RebalancingCluster(tmp_path / "old") as cluster:
            timelines = sorted(cluster.key("t", b"%d" % number) for number in range(60))
            await asyncio.gather(*(cluster.put(timeline, {item_key(1): b"x"}) for timeline in timelines))
            for replica in range(3):
                cluster.network.cut("storage-1-2", f"storage-0-{replica}")
            assert (await cluster.move(2, batches=1, stop_sealed=True)).sealed
            await cluster.stop_nodes(f"storage-{group}-0", f"storage-{group}-1")

            async def lacks_buckets() -> bool:
                answer = await cluster.client.call("storage-1-2", AskSurvivor(), 10.0)
                return isinstance(answer, Survivor) and bool(answer.missing)

            await wait_for(lacks_buckets, "the replica knows of the move")
            await take_backup(cluster.view, cluster.client, target, "rest", settings=WHOLE)
        manifest = find_backup(target, "rest")
        states = [state for part in manifest.parts for state in read_part(target, part, manifest.buckets)]
        assert sorted(state.timeline for state in states if state.rows) == timelines

    virtual_time.run(body())


@pytest.mark.parametrize(
    ("where", "settings"),
    [("items", WHOLE), ("items", replace(WHOLE, calls=SinkSettings(scan_bytes=3_000))), ("votes", WHOLE)],
)
def test_a_damaged_survivor_gives_all_that_it_can_read_and_names_the_rest(
    tmp_path: Path, where: str, settings: BackupSettings
) -> None:
    truth: Truth = {}
    restored: Truth = {}

    async def before(cluster: ClockedCluster) -> None:
        if where == "items":
            truth.update(await fill(cluster, owners=5, items=40))
            damage_value(cluster, SURVIVOR, truth["o002"][20])
        else:
            truth.update(await fill(cluster, owners=400, items=1))
            await damage_votes(cluster, SURVIVOR, "o100")

    async def after(cluster: ClockedCluster) -> None:
        restored.update(zip(truth, await asyncio.gather(*map(cluster.values, truth)), strict=True))

    named = {one["owner"].strip("'") for one in disaster(tmp_path, before, after, settings)["unreadable"]}
    if where == "items":
        assert named == {"o002"}
        assert 30 <= len(restored["o002"]) < 40, "only the block is lost"
        assert set(restored.pop("o002")) < set(truth.pop("o002"))
    else:
        assert "o100" in named
        assert len(named) < len(truth) / 2
    assert restored == truth


def test_the_only_replica_is_a_survivor_once_the_backup_has_met_its_damage(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=5, items=40)
        damage_value(cluster, "storage-0-0", truth["o002"][20])
        report = await back_up(cluster, "rest", WHOLE)
        assert 190 <= report.items < 200
        assert "can't read all of 'o002' in table 't'" in report.warnings[1]

    play(tmp_path / "old", steps, replicas=1)


@pytest.mark.parametrize("settings", [WHOLE, ROW_BY_ROW])
def test_items_come_from_the_files_that_the_sink_wrote_while_the_survivor_was_away(
    tmp_path: Path, settings: BackupSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unlinked_files, "_PIECE_BYTES", settings.part_bytes)
    owners, unknown, away_us = ["a", "b", "wiped", "cut"], ["0", "c", "zzzzzzz"], []

    async def before(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([(owner, at, b"%d" % at) for owner in owners for at in range(1, 5)])
        await cluster.table.put("b", 2, b"2", idempotency_key="k")
        await cluster.sink(before=4)
        await cluster.table.delete_timeline("wiped")
        await cluster.table.delete_range("cut", before=3)
        await cluster.table.put("a", YEAR_US, b"hot")
        away_us.append(cluster.now_us())
        await asyncio.sleep(3.0)
        await cluster.stop_nodes(SURVIVOR)
        await asyncio.sleep(60.0)
        await cluster.table.put_many([(owner, 2, b"missed") for owner in ["b", *unknown]])
        assert (await cluster.sink(before=100)).errors == []

    async def after(cluster: ClockedCluster) -> None:
        expected = [[b"1", b"2", b"3", b"4", b"hot"], [b"1", b"missed", b"3", b"4"], [], [b"3", b"4"]]
        expected += [[b"missed"]] * len(unknown)
        assert await cluster.table.put("b", 2, b"2", idempotency_key="k") == 2
        for _ in range(2):
            assert [await cluster.values(owner) for owner in owners + unknown] == expected
            assert (await cluster.sink(before=100)).errors == []
        assert await cluster.table.put("c", 3, b"new") > 2

    losses = disaster(tmp_path, before, after, settings)
    assert sum(file["rows"] for file in losses["unlinked_files"]) == 10
    assert abs(losses["last_writes_us"][0] - away_us[0]) < 3_000_000


def test_a_merged_window_is_found_in_a_file_that_the_survivor_links_for_another_bucket(tmp_path: Path) -> None:
    async def before(cluster: ClockedCluster) -> None:
        owners = [*owners_of_bucket(cluster, 0, 1), *owners_of_bucket(cluster, 1, 1)]
        window = cluster.policy.window
        times = [(600 + number) * window for number in range(3)]
        await cluster.table.put_many([(owner, at, b"old") for owner in owners for at in times])
        await cluster.sink(before=604 * window)
        await asyncio.sleep(3.0)
        cluster.withhold(SURVIVOR, lambda timeline: timeline == system_timeline(1))
        assert (await cluster.sink(before=604 * window)).merged_windows

    async def after(cluster: ClockedCluster) -> None:
        for bucket in (0, 1):
            assert await cluster.values(*owners_of_bucket(cluster, bucket, 1)) == [b"old"] * 3

    assert [file["rows"] for file in disaster(tmp_path, before, after)["unlinked_files"]] == [3]


def test_a_replaced_file_that_is_still_there_brings_no_deleted_item_back(tmp_path: Path) -> None:
    async def before(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("a", 1, b"deleted"), ("a", 2, b"stays"), ("b", YEAR_US, b"deleted")])
        await cluster.sink(before=2 * YEAR_US)
        replaced = {path: path.read_bytes() for path in (cluster.folder / "cold-0-2").rglob("*.arrow")}
        await cluster.table.delete_many([("a", 1), ("b", YEAR_US)])
        await cluster.sink(before=2 * YEAR_US)
        await asyncio.sleep(3.0)
        await cluster.stop_nodes("cold-0-2")
        for path, data in replaced.items():
            path.write_bytes(data)
        await cluster.start_cold_node("cold-0-2", clock=asyncio.get_running_loop().time)

    async def after(cluster: ClockedCluster) -> None:
        assert [await cluster.values(owner) for owner in "ab"] == [[b"stays"], []]

    assert "unlinked_files" not in disaster(tmp_path, before, after)


def test_an_erasure_that_the_survivor_has_missed_is_repeated_from_its_record(tmp_path: Path) -> None:
    async def before(cluster: ClockedCluster) -> None:
        missed, known = owners_of_the_lost(cluster, 2)
        await cluster.table.put_many([(missed, 1, b"secret"), (known, 1, b"secret")])
        await asyncio.sleep(1.0)
        cluster.withhold(SURVIVOR, lambda timeline: timeline == timeline_of(cluster, missed))
        for owner in (missed, known):
            version = await cluster.table.delete_timeline(owner)
            await cluster.run(recall_work(cluster.store.view, owner.encode(), {"t": version}))
        await cluster.table.put(known, 2, b"new account")
        await asyncio.sleep(1.0)

    async def after(cluster: ClockedCluster) -> None:
        assert [await cluster.values(owner) for owner in owners_of_the_lost(cluster, 2)] == [[], [b"new account"]]

    disaster(tmp_path, before, after)
