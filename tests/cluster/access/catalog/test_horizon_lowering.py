"""A horizon ends with its cause: old items can be written again, and expired ones stay gone, unnoticed."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.clocked_cluster import YEAR_US, ClockedCluster, play
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US
from support.verifying import verify_replicas
from timetier import Expired, TooLarge, Unavailable
from timetier.cluster.access.catalog.horizon_lowering import lower_horizon
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.blocks.link import hold_key, horizon_key
from timetier.cluster.model.keys import MIN_TIMESTAMP, is_system
from timetier.cluster.model.messages import DELETE, ERASE, Write
from timetier.cluster.nodes.replica.paxos import entry_values
from timetier.cluster.nodes.replica.upkeep.maintenance import Maintenance
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, TableRestoreReport, restore_table
from timetier.cluster.operations.backup.take.take import take_backup

FAR_US = NOW_US + 20 * YEAR_US


async def expire_by_a_wrong_time(cluster: ClockedCluster) -> None:
    """Leave a table with a horizon nine years ahead, and expired items in blocks, rows and a cached page."""
    await cluster.table.put_many([("a", NOW_US, b"expired"), ("a", FAR_US, b"far")])
    await cluster.sink(FAR_US + 1)
    await cluster.set_all_clocks(10 * YEAR_US)
    await cluster.confirm()
    await cluster.sink()
    await cluster.set_all_clocks(0)
    await cluster.confirm()
    with pytest.raises(Expired):
        await cluster.table.put("a", NOW_US + 1, b"refused")
    for _ in range(3):
        assert await cluster.values("a") == [b"far"]


async def check_recovery(cluster: ClockedCluster, *others: bytes) -> None:
    await cluster.table.put("a", cluster.now_us(), b"new")
    assert await cluster.values("a") == [*others, b"new", b"far"]
    assert (await cluster.sink(FAR_US + 1)).errors == []
    assert await cluster.values("a") == [*others, b"new", b"far"]
    assert (await cluster.run(verify_replicas(cluster.store.view.routing))).ok
    assert not cluster.alarms()


def test_a_head_of_a_feed_hides_no_item_after_its_horizon_is_lowered(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        async def feed() -> list[bytes]:
            return [item.value for item in (await cluster.table.feed(["a", "b"])).items]

        await cluster.table.put("b", NOW_US, b"expired")
        await expire_by_a_wrong_time(cluster)
        assert await feed() == [b"far"]
        await cluster.run(lower_horizon(cluster.store.view, "t"))
        assert await feed() == [b"far"]
        await cluster.table.put("b", NOW_US + 1, b"new")
        assert await feed() == [b"far", b"new"]

    play(tmp_path, steps, retention=YEAR_US)


def test_lowering_does_not_bring_the_name_of_an_erased_owner_back(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        await cluster.table.put_many([(f"erased{number}", FAR_US, b"x") for number in range(20)])
        for number in range(20):
            await cluster.store.erase_owner(f"erased{number}")
        await asyncio.sleep(5)
        await cluster.run(lower_horizon(cluster.store.view, "t"))
        page = await cluster.table.changes()
        assert ([one.owner for one in page.changed], page.more) == (["a"], False)
        await check_recovery(cluster)

    play(tmp_path, steps, retention=YEAR_US)


class PausedReset:
    """A reset that is run up to one of its writes, and perhaps to its end later."""

    def __init__(self, cluster: ClockedCluster) -> None:
        self._script = lower_horizon(cluster.store.view, "t")
        self._effect: Any = next(self._script)

    def until(self, is_it: Callable[[Write], bool]) -> Script[bool]:
        """Return whether it has stopped ahead of such a write."""
        while True:
            messages = [call.message for call in self._effect] if isinstance(self._effect, list) else []
            if any(isinstance(one, Write) and is_it(one) for one in messages):
                return True
            try:
                self._effect = self._script.send((yield self._effect))
            except StopIteration:
                return False


STEPS: dict[str, Callable[[Write], bool]] = {
    "deletion": lambda write: ERASE in write.kinds,
    "lowering": lambda write: horizon_key(b"t") in write.keys,
    "release": lambda write: DELETE in write.kinds,
}


@pytest.mark.medium
def test_after_a_reset_readers_and_watchers_see_new_items(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        assert all("--reset-horizon t" in cluster.alarms()[name][0] for name in cluster.names)
        async with cluster.table.watch("a") as changes:
            assert (await cluster.run(lower_horizon(cluster.store.view, "t"))).buckets == 2
            await check_recovery(cluster)
            async with asyncio.timeout(10):
                assert await anext(one.value async for one in changes if one.kind == "put") == b"new"
        assert (await cluster.run(lower_horizon(cluster.store.view, "t"))).buckets == 0
        cluster.passed_us += YEAR_US + 10 * DAY_US
        await cluster.sink()
        assert await cluster.values("a") == [b"far"]

    play(tmp_path, steps, retention=YEAR_US, window=100 * YEAR_US)


@pytest.mark.medium
def test_a_dropped_table_has_no_horizon_in_the_future(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        assert (await cluster.store.drop_table("t")).expired_before is None
        assert (await cluster.table.explain("a")).horizon is None
        await cluster.table.put("a", FAR_US, b"far")
        await check_recovery(cluster)

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_the_deletion_of_an_overtaken_reset_hits_nothing_new(tmp_path: Path) -> None:
    overtake_a_reset(tmp_path, "deletion")


@pytest.mark.parametrize("step", ["lowering", "release"])
@pytest.mark.medium
def test_the_later_steps_of_an_overtaken_reset_do_no_harm(tmp_path: Path, step: str) -> None:
    overtake_a_reset(tmp_path, step)


def overtake_a_reset(tmp_path: Path, step: str) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        slow = PausedReset(cluster)
        assert await cluster.run(slow.until(STEPS[step]))
        await cluster.stop_nodes(*cluster.names)
        shutil.rmtree(tmp_path / "storage-0-1")
        await cluster.start()
        await cluster.run(lower_horizon(cluster.store.view, "t"))
        await cluster.table.put("a", cluster.now_us(), b"between")
        await cluster.run(slow.until(lambda _: False))
        await check_recovery(cluster, b"between")

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_old_items_are_refused_until_every_replica_has_the_lower_horizon(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        reset, lagging = PausedReset(cluster), cluster.names[cluster.first_replica("a") - 1]
        assert await cluster.run(reset.until(STEPS["lowering"]))
        await cluster.stop_nodes(lagging)
        with pytest.raises(Unavailable, match=f"all storage replicas serve .{lagging}"):
            await cluster.run(reset.until(lambda _: False))
        await cluster.restart(*cluster.storage)  # they must find the hold on their disks
        cluster.withhold(lagging, is_system)
        await cluster.start()
        with pytest.raises(Expired):
            await cluster.table.put("a", cluster.now_us(), b"a reader who asks the third would not find it")
        cluster.intercept = lambda _node, _message: None
        assert (await cluster.sink()).errors == []
        await check_recovery(cluster)

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_a_held_horizon_removes_no_rows(tmp_path: Path) -> None:
    """An append is dated at the horizon of its proposer, which has the lower one already."""

    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        await cluster.table.delete("a", FAR_US)
        reset, lagging = PausedReset(cluster), cluster.names[cluster.first_replica("a") - 1]
        assert await cluster.run(reset.until(STEPS["lowering"]))
        await cluster.stop_nodes(lagging)
        with pytest.raises(Unavailable):
            await cluster.run(reset.until(lambda _: False))
        cluster.withhold(lagging, is_system)
        await cluster.start()
        await cluster.table.append("a", b"between")
        await asyncio.sleep(1.0)
        await cluster.stop_nodes(lagging)
        await cluster.start()  # a new life removes rows below its horizon at once, not a minute later
        cluster.intercept = lambda _node, _message: None
        await cluster.run(lower_horizon(cluster.store.view, "t"))
        assert (await cluster.run(verify_replicas(cluster.store.view.routing))).ok
        assert await cluster.values("a") == [b"between"]

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_a_horizon_is_not_lowered_while_a_replica_lacks_the_hold(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        reset = PausedReset(cluster)
        assert await cluster.run(reset.until(lambda write: hold_key(b"t") in write.keys))
        await cluster.stop_nodes("storage-0-2")
        with pytest.raises(Unavailable, match="storage-0-2"):
            await cluster.run(reset.until(lambda _: False))
        assert ((await cluster.table.explain("a")).horizon or 0) > cluster.now_us()

    play(tmp_path, steps, retention=YEAR_US)


# ---------------------------------------------------------------- a retention that was raised or removed

OLD_US = NOW_US - 20 * DAY_US


async def expire_by_a_mistake(cluster: ClockedCluster) -> None:
    """Let items expire that a block, rows, the log and a cached page still have; then take the retention back."""
    await cluster.table.put_many([("a", OLD_US, b"sunk"), ("a", NOW_US, b"kept")])
    await cluster.sink(NOW_US + 1)
    await cluster.table.put_many([(owner, OLD_US + 1, b"hot") for owner in "ab"])
    assert await cluster.values("b") == [b"hot"]
    cluster.change_policy(retention=10 * DAY_US)
    await cluster.sink()


@pytest.mark.parametrize("retention", [0, 30 * DAY_US])
@pytest.mark.medium
def test_the_sink_lowers_a_horizon_and_nothing_returns(tmp_path: Path, retention: int) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_mistake(cluster)
        cluster.change_policy(retention=retention)
        cluster.store.view.wall_s = lambda: cluster.now_us() / 1e6
        with pytest.raises(Expired, match="again after the next run of the sink"):
            await cluster.table.put("a", OLD_US + 2, b"old")
        assert (await cluster.sink()).errors == []
        await cluster.table.put("a", OLD_US + 2, b"old")
        if not retention:
            await cluster.table.put("c", MIN_TIMESTAMP, b"before 1970")
        for _ in range(2):
            assert [await cluster.values(owner) for owner in "abc"] == [
                [b"old", b"kept"],
                [],
                [b"before 1970"] * (not retention),
            ]
            await asyncio.sleep(70)  # rows below a horizon would be removed by now
            await cluster.restart(*cluster.names)
        version = (await cluster.table.timeline("a")).version
        assert (await cluster.sink(NOW_US + 1)).errors == []
        assert (await cluster.values("a"), (await cluster.table.timeline("a")).version) == ([b"old", b"kept"], version)
        assert (await cluster.run(verify_replicas(cluster.store.view.routing))).ok

    play(tmp_path, steps, window=100 * YEAR_US)


@pytest.mark.parametrize("is_away", [False, True])
@pytest.mark.medium
def test_an_archive_survives_expiry_and_the_lowering(tmp_path: Path, is_away: bool) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        async def consumed() -> list[tuple[str, bytes]]:
            found: list[tuple[str, bytes]] = []
            async for work in cluster.table.consume("archive", drain=True):
                async with work:
                    assert not work.missed_deletions
                    found += [(change.kind, change.value) for change in work.changes]
            return found

        await cluster.table.put("a", OLD_US, b"archived")
        assert await consumed() == [("put", b"archived")]
        async with cluster.table.watch("a") as changes:
            for retention in (10 * DAY_US, 0):
                cluster.change_policy(retention=retention)
                assert (await cluster.sink()).errors == []
            await cluster.table.put("a", OLD_US + 1, b"new")
            change = await anext(changes)
            assert (change.kind, change.value) == ("put", b"new")
        if is_away:  # for longer than the log lasts
            cluster.passed_us += DAY_US // 24
            await asyncio.sleep(700)
        assert await consumed() == [("put", b"new")]

    play(tmp_path, steps)


@pytest.mark.medium
def test_the_log_gives_no_expired_item_after_the_lowering(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Maintenance, "_delete", lambda *_: None)  # the rows have yet to be removed

    async def steps(cluster: ClockedCluster) -> None:
        for timestamp, value in ((OLD_US, b"expired"), (NOW_US, b"kept")):
            await cluster.table.put("a", timestamp, value)
        for retention in (10 * DAY_US, 0):
            cluster.change_policy(retention=retention)
            await cluster.sink()
        async with cluster.table.watch("a", after=0) as changes:
            assert (await anext(changes)).value == b"kept"
        async with cluster.table.consume("late") as consumer:
            assert [change.value for change in (await anext(consumer)).changes] == [b"kept"]

    play(tmp_path, steps)


@pytest.mark.medium
def test_neither_busy_nor_full_timelines_hold_up_a_lowering(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_values, "MAX_DELETED_SPANS", 0)

    async def steps(cluster: ClockedCluster) -> None:
        async def append() -> None:
            while True:
                appended.append(await cluster.table.append("a", b"new"))
                await asyncio.sleep(0.02)

        await expire_by_a_mistake(cluster)
        cluster.change_policy(retention=0)
        appended, writer = list[Any](), asyncio.ensure_future(append())
        assert (await cluster.run(lower_horizon(cluster.store.view, "t"))).buckets == 2
        writer.cancel()
        values = await cluster.values("a")
        assert values[0] == b"kept" and values.count(b"new") >= len(appended) > 0

    play(tmp_path, steps)


@pytest.mark.medium
def test_what_a_drop_leaves_while_a_replica_is_down_the_sink_finishes(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_mistake(cluster)
        await cluster.stop_nodes("storage-0-2")
        dropped = await cluster.store.drop_table("t")
        assert dropped.expired_before == pytest.approx(NOW_US - 10 * DAY_US, abs=DAY_US)
        cluster.change_policy(retention=0)
        assert any("may still refuse old items" in error for error in (await cluster.sink()).errors)
        replicas = [node._life_cycle.replica for node in cluster.storage.values()]
        assert all(replica and not replica.core.summaries.held_tables() for replica in replicas)
        await cluster.start()
        assert (await cluster.sink()).errors == []
        await cluster.table.put("a", OLD_US, b"again")
        assert await cluster.values("a") == [b"again"]

    play(tmp_path, steps)


@pytest.mark.medium
def test_a_restore_counts_what_has_expired_and_fails_until_an_outdated_horizon_is_lowered(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        async def restore() -> TableRestoreReport:
            choice = TableChoice("t", undelete=True, overwrite=True)
            return await restore_table(cluster.store.view, cluster.client, target, find_backup(target, None), choice)

        target = Target.of(str(tmp_path / "backups"))
        await cluster.table.put_many([("a", OLD_US, b"old"), ("a", NOW_US, b"new"), ("b", OLD_US, b"old")])
        await take_backup(cluster.store.view, cluster.client, target, "one")
        cluster.change_policy(retention=10 * DAY_US)
        await cluster.table.delete_timeline("a")
        assert ((report := await restore()).items, report.items_expired, report.ok) == (1, 2, True)
        await cluster.sink()
        assert ((report := await restore()).items_expired, report.ok) == (2, True)  # the horizon is due
        cluster.change_policy(retention=0)
        assert ((report := await restore()).items_expired, report.ok, sorted(report.left_out)) == (0, False, ["a", "b"])
        assert "refuses 2 items" in report.errors[0] and "run `timetier sink`" in report.errors[0]
        await cluster.table.delete_timeline("a")
        reset = PausedReset(cluster)
        assert await cluster.run(
            reset.until(lambda write: write.kinds[:1] == bytes((DELETE,)) and hold_key(b"t") in write.keys)
        )
        assert ((report := await restore()).items, report.items_expired) == (0, 0)  # refused by the replicas
        assert "refuses 2 items" in report.errors[0]
        await cluster.sink()
        assert ((report := await restore()).items_expired, report.ok) == (0, True)
        assert [await cluster.values(owner) for owner in "ab"] == [[b"old", b"new"], [b"old"]]

    play(tmp_path / "cluster", steps)


@pytest.mark.medium
@pytest.mark.parametrize("start", [OLD_US - 100, NOW_US + 100], ids=["among the expired", "above them"])
def test_a_lowering_uses_up_no_deleted_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: int) -> None:
    monkeypatch.setattr(entry_values, "MAX_DELETED_SPANS", 3)

    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_mistake(cluster)
        cluster.change_policy(retention=0)
        await cluster.sink()
        await cluster.table.put_many([("a", start + at, b"") for at in range(8)])
        for since in range(start, start + 6, 2):
            await cluster.table.delete_range("a", since=since, before=since + 1)
        with pytest.raises(TooLarge):
            await cluster.table.delete_range("a", since=start + 6, before=start + 7)

    play(tmp_path, steps, replicas=1)
