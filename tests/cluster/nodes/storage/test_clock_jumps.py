"""A jump of all clocks stays unconfirmed, whatever starts without a memory of the expected time, or with an old one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest
from clusters.clocked_cluster import HEARD_S, YEAR_US, ClockedCluster, play
from clusters.three_tiers import NOW_US
from timetier.cluster.nodes.replica.state.rows import CLOCK_KEY
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:an item was appended")]

HOUR_US = 3_600_000_000
JUMP_US = 9 * HOUR_US  # it could pass for a stop
POLICY = {"retention": 6 * HOUR_US, "idle_after": 6 * HOUR_US, "cold_after": HOUR_US, "window": HOUR_US}
OWNERS = [f"owner-{number}" for number in range(8)]

Steps = Callable[[ClockedCluster], Awaitable[None]]


async def fill(cluster: ClockedCluster) -> None:
    for owner in OWNERS:
        await cluster.table.append(owner, b"fresh")


async def left_by_a_sink(cluster: ClockedCluster) -> int:
    await cluster.sink()
    return sum([await cluster.table.count(owner) for owner in OWNERS])


async def assert_unconfirmed(cluster: ClockedCluster) -> None:
    assert await left_by_a_sink(cluster) == len(OWNERS)
    assert {name for name, alarms in cluster.alarms().items() if "--confirm" in alarms[-1]} == set(cluster.storage)


async def assert_confirmed(cluster: ClockedCluster) -> None:
    assert (await left_by_a_sink(cluster), cluster.alarms()) == (0, {})


def through_a_jump(folder: Path, steps: Steps, **options: int) -> None:
    """Check that a jump in these steps deletes nothing, until an operator confirms it."""

    async def whole(cluster: ClockedCluster) -> None:
        await fill(cluster)
        await steps(cluster)
        await assert_unconfirmed(cluster)
        await cluster.confirm()
        await assert_confirmed(cluster)

    play(folder, whole, **POLICY | options)


# ---------------------------------------------------------------- restarts


@pytest.mark.parametrize(("restarted", "replicas"), [(1, 3), (2, 3), (3, 3), (1, 1)])
def test_restarts_confirm_no_jump(tmp_path: Path, restarted: int, replicas: int) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(JUMP_US)
        for turn in range(3):
            await cluster.restart(*(2 * cluster.names)[turn % replicas :][:restarted])

    through_a_jump(tmp_path, steps, replicas=replicas)


@pytest.mark.parametrize("stopped", [1, 2])
@pytest.mark.parametrize("witness_stops", [False, True])
def test_replicas_that_were_stopped_during_a_jump_confirm_none(
    tmp_path: Path, stopped: int, witness_stops: bool
) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.stop_nodes(*cluster.names[:stopped])
        await cluster.set_all_clocks(JUMP_US)
        await asyncio.sleep(HEARD_S)
        if witness_stops:
            await cluster.stop_nodes(*cluster.names[stopped:])
            await cluster.start(*cluster.names[:2])
            await assert_unconfirmed(cluster)
        await cluster.start()
        await asyncio.sleep(HEARD_S)

    through_a_jump(tmp_path, steps)


def test_a_stop_is_accepted_once_all_replicas_are_back(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster)
        await cluster.stop_nodes(*cluster.names)
        cluster.passed_us += JUMP_US
        await cluster.start(*cluster.names[:2])
        await assert_unconfirmed(cluster)
        await cluster.restart(*cluster.names[:2])
        await cluster.start()
        await assert_confirmed(cluster)

    play(tmp_path, steps, **POLICY)


def test_a_jump_while_replicas_wait_for_the_last_one_is_no_part_of_their_stop(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.stop_nodes(*cluster.names)
        cluster.passed_us += 2 * HOUR_US
        await cluster.start(*cluster.names[:2])
        await cluster.set_all_clocks(JUMP_US)
        await cluster.start()

    through_a_jump(tmp_path, steps)


def test_a_replica_that_was_away_for_weeks_makes_no_jump_of_a_short_stop(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.stop_nodes(cluster.names[0])
        cluster.passed_us += 1_000 * HOUR_US
        await asyncio.sleep(HEARD_S)
        await cluster.stop_nodes(*cluster.names[1:])
        cluster.passed_us += JUMP_US
        await cluster.start()
        assert not cluster.alarms()

    play(tmp_path, steps, **POLICY)


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_jump_that_has_ended_is_forgotten_also_by_a_replica_that_was_away(tmp_path: Path, is_confirmed: bool) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(JUMP_US)
        await cluster.stop_nodes(cluster.names[0])
        await (cluster.confirm() if is_confirmed else cluster.set_all_clocks(0))
        for stopped in ([], cluster.names):
            await cluster.stop_nodes(*stopped)
            cluster.passed_us += JUMP_US
            await cluster.start()
            assert not cluster.alarms()

    play(tmp_path, steps, **POLICY)


def test_a_jump_is_flushed_although_nothing_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        engine = cluster.storage["storage-0-0"]._life_cycle.engine
        assert engine is not None
        flushed: list[bytes | None] = []
        before, sync = engine.get(CLOCK_KEY), engine.sync

        def watched() -> None:
            flushed.append(engine.get(CLOCK_KEY))
            sync()

        monkeypatch.setattr(engine, "sync", watched)
        await cluster.set_all_clocks(JUMP_US)
        assert flushed == [engine.get(CLOCK_KEY)] != [before]
        # This is how earlier releases read the row, should the upgrade be taken back.
        assert abs(int.from_bytes(flushed[0] or b"", "little", signed=True) - cluster.now_us()) < 60_000_000

    play(tmp_path, steps, **POLICY)


# ---------------------------------------------------------------- replicas and groups without a time


def test_a_jump_outlasts_the_data_of_all_who_saw_it(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(JUMP_US)
        for name in cluster.names:
            await cluster.restart(name, wiped=True)
        await cluster.restart(*cluster.names)

    through_a_jump(tmp_path, steps)


@pytest.mark.full
@pytest.mark.parametrize("jump_us", [JUMP_US, 10 * YEAR_US])
def test_a_new_group_confirms_no_jump(tmp_path: Path, jump_us: int) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(jump_us)
        await cluster.add_group()
        await assert_unconfirmed(cluster)
        await cluster.restart(*cluster.storage)

    through_a_jump(tmp_path, steps, buckets=128)


def test_a_new_group_dates_no_write_back(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(-YEAR_US)
        await cluster.add_group()
        for owner in OWNERS:
            assert abs((await cluster.table.append(owner, b"")).timestamp - cluster.now_us()) < 5_000_000

    play(tmp_path, steps, buckets=128, **POLICY)


@pytest.mark.full
def test_a_group_that_was_stopped_during_a_jump_loses_nothing_by_it(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.add_group()
        await fill(cluster)
        assert not cluster.alarms()
        await cluster.stop_nodes(*cluster.names)
        await cluster.set_all_clocks(JUMP_US)
        await cluster.start()
        assert await left_by_a_sink(cluster) == len(OWNERS)
        await cluster.confirm()
        await assert_confirmed(cluster)

    play(tmp_path, steps, buckets=128, **POLICY)


@pytest.mark.parametrize("field", ["retention", "idle_after"])
def test_a_policy_that_is_set_after_a_jump_deletes_nothing_by_it(tmp_path: Path, field: str) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(JUMP_US)
        await cluster.restart(*cluster.names)
        assert not cluster.alarms()
        cluster.change_policy(**{field: 6 * HOUR_US})

    through_a_jump(tmp_path, steps, retention=0, idle_after=0)


def test_without_a_policy_writes_follow_the_clocks_both_ways(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        for owner, skew_us in zip(OWNERS, (YEAR_US, -YEAR_US), strict=False):
            await cluster.set_all_clocks(skew_us)
            assert abs((await cluster.table.append(owner, b"")).timestamp - skew_us - cluster.now_us()) < 5_000_000

    play(tmp_path, steps)


# ---------------------------------------------------------------- upgrades


@pytest.mark.parametrize(("stopped", "hours"), [(3, 25), (1, 1_000)])
def test_ordinary_stops_need_no_confirmation(tmp_path: Path, stopped: int, hours: int) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.stop_nodes(*cluster.names[:stopped])
        cluster.passed_us += hours * HOUR_US
        await cluster.start()
        assert not cluster.alarms()

    play(tmp_path, steps, **POLICY)


# ---------------------------------------------------------------- restores


@pytest.mark.parametrize(
    ("at_backup_us", "at_restore_us", "is_jump"),
    [(0, 10 * YEAR_US, True), (JUMP_US, JUMP_US, True), (0, JUMP_US, False)],
    ids=["jump after the backup", "jump before the backup", "as after a short stop"],
)
def test_a_restore_confirms_no_jump(tmp_path: Path, at_backup_us: int, at_restore_us: int, is_jump: bool) -> None:
    target = Target.of(str(tmp_path / "backups"))

    async def back_up(cluster: ClockedCluster) -> None:
        await fill(cluster)
        await cluster.set_all_clocks(at_backup_us)
        await take_backup(cluster.store.view, cluster.client, target, "one")

    async def restore(cluster: ClockedCluster) -> None:
        manifest = msgspec.structs.replace(find_backup(target, "one"), ended_us=NOW_US + at_backup_us)
        report = await restore_backup(cluster.store.view, cluster.client, cluster, target, manifest)
        if is_jump:
            await assert_unconfirmed(cluster)
            await cluster.restart(*cluster.names)
            await assert_unconfirmed(cluster)
            await cluster.confirm()
        await assert_confirmed(cluster)
        assert ["--confirm" in warning for warning in report.warnings] == [True] * is_jump

    play(tmp_path / "old", back_up, **POLICY)
    play(tmp_path / "new", restore, skew_us=at_restore_us, **POLICY)
