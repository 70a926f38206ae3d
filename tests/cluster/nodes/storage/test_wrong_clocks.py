"""A wrong clock on one machine loses no item and hides none, also if that machine has all replicas."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from clusters.clocked_cluster import HEARD_S, YEAR_US, ClockedCluster, play
from clusters.storage_cluster import DAY_US
from timetier.cluster.access.catalog.timeline_listing import find_idle
from timetier.cluster.infra.scripting.clocks import read_clocks
from timetier.cluster.model.keys import bucket_prefix
from timetier.cluster.nodes.storage.group_clock import GroupClock
from timetier.cluster.operations.sink_job.sink_run import time_of_run

SECOND_US = 1_000_000


@pytest.mark.parametrize("skew_us", [-26 * YEAR_US, -60 * SECOND_US, 60 * SECOND_US, 10 * YEAR_US])
@pytest.mark.medium
def test_one_wrong_clock_is_outvoted_and_named(tmp_path: Path, skew_us: int) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        owner = next(name for name in map(str, range(100)) if cluster.first_replica(name) == 0)
        cluster.skew_us[0] = skew_us
        appended = await cluster.table.append(owner, b"today")
        assert abs(appended.timestamp - cluster.now_us()) < SECOND_US
        assert abs(await time_of_run(cluster.store) - cluster.now_us()) < SECOND_US
        await asyncio.sleep(HEARD_S)
        ((node, (alarm,)),) = cluster.alarms().items()
        assert node == "storage-0-0" and ("ahead of" if skew_us > 0 else "behind") in alarm
        await cluster.sink()
        await cluster.set_all_clocks(0)
        await cluster.sink()
        assert (await cluster.values(owner), cluster.alarms()) == ([b"today"], {})
        cluster.passed_us += 2 * DAY_US  # nor does the wrong clock put off a deletion
        assert (await cluster.sink()).idle_timelines == 1

    play(tmp_path, steps, retention=YEAR_US, idle_after=DAY_US)


def test_of_two_clocks_writes_go_by_the_later_and_deletions_by_the_earlier() -> None:
    for own_us, other_us in [(YEAR_US, 9 * YEAR_US), (9 * YEAR_US, YEAR_US)]:
        clock = GroupClock(3, own_us.__int__, lambda: 0.0)
        clock.hear(1, other_us, 0)
        assert (clock.now_us(), clock.deletion_time_us(), clock.expected_us()) == (9 * YEAR_US, YEAR_US, 0)


def test_messages_that_have_waited_do_not_put_the_time_back() -> None:
    uptime_s = 0
    clock = GroupClock(3, lambda: YEAR_US + uptime_s * SECOND_US, lambda: uptime_s)
    for sent_s in range(0, 600, 2):
        for peer in (1, 2):
            clock.hear(peer, YEAR_US + sent_s * SECOND_US, YEAR_US + sent_s * SECOND_US)
        uptime_s = 600  # the process was paused after the first ones
        assert (clock.now_us(), clock.error_us()) == (clock.own_us(), 0)


async def write_on_a_thawed_machine(cluster: ClockedCluster) -> None:
    """Write through a replica that was frozen for two days, before it hears of that."""
    cluster.passed_us += 2 * DAY_US
    cluster.frozen_us[cluster.first_replica("alice")] = 2 * DAY_US
    assert (await cluster.table.append("alice", b"last")).timestamp < cluster.now_us() - DAY_US // 2
    await asyncio.sleep(HEARD_S)


@pytest.mark.medium
def test_a_write_with_a_stale_time_keeps_its_timeline(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.append("alice", b"first")
        await write_on_a_thawed_machine(cluster)
        for _ in range(4):  # each run asks two replicas by chance
            await cluster.sink()
        assert await cluster.values("alice") == [b"first", b"last"]

    play(tmp_path, steps, idle_after=DAY_US)


def test_one_replica_cannot_say_that_a_timeline_is_idle(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        first = cluster.first_replica("alice")
        lagging, other = cluster.names[first - 1], cluster.names[first - 2]
        await cluster.table.append("alice", b"first")
        await asyncio.sleep(0.1)
        cluster.withhold(lagging, lambda timeline: timeline.endswith(b"alice"))
        await write_on_a_thawed_machine(cluster)
        await cluster.stop_nodes(other)
        view = cluster.store.view
        assert (await cluster.run(find_idle(view, b"t", bucket_prefix(0), DAY_US, cluster.now_us()))).idle == []

    play(tmp_path, steps, idle_after=DAY_US)


def test_an_append_is_never_given_an_expired_time(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.append("somebody", b"")
        await cluster.sink()
        cluster.frozen_us[cluster.first_replica("alice")] = 26 * YEAR_US
        await cluster.table.append("alice", b"hello")
        assert await cluster.values("alice") == [b"hello"]

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.filterwarnings("ignore:an item was appended")
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("skew_us", [-26 * YEAR_US, 10 * YEAR_US])
@pytest.mark.medium
def test_a_jump_of_all_clocks_deletes_nothing(tmp_path: Path, replicas: int, skew_us: int) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.append("alice", b"before")
        await cluster.set_all_clocks(skew_us)
        await cluster.table.append("bob", b"meanwhile")
        await cluster.sink()
        assert ["clocks --confirm" in alarm for (alarm,) in cluster.alarms().values()] == [True] * replicas
        await cluster.set_all_clocks(0)
        await cluster.sink()
        assert (await cluster.values("alice"), await cluster.values("bob")) == ([b"before"], [b"meanwhile"])
        assert not cluster.alarms()

    play(tmp_path, steps, replicas=replicas, retention=YEAR_US, idle_after=DAY_US)


@pytest.mark.medium
def test_only_an_operator_confirms_a_jump(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.append("alice", b"")
        await cluster.stop_nodes(*cluster.names)
        cluster.passed_us += 2 * YEAR_US
        shutil.rmtree(tmp_path / "storage-0-0")
        await cluster.start()
        await asyncio.sleep(HEARD_S)
        assert any("timetier clocks" in error for error in (await cluster.sink()).errors)
        assert await cluster.table.count("alice") == 1 and len(cluster.alarms()) == 3
        await cluster.run(read_clocks(cluster.store.view, ["storage-0-2"], confirm=True))
        await asyncio.sleep(HEARD_S)
        await cluster.stop_nodes(*cluster.names)
        await cluster.start()
        assert ((await cluster.sink()).errors, await cluster.table.count("alice"), cluster.alarms()) == ([], 0, {})

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.parametrize(
    ("stopped", "hours", "retention"),
    [(3, 25, YEAR_US), (1, 1_000, YEAR_US), (3, 1_000, 0)],
    ids=["all for a day", "one replica for weeks", "no table deletes by time"],
)
@pytest.mark.medium
def test_ordinary_stops_need_no_confirmation(tmp_path: Path, stopped: int, hours: int, retention: int) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.stop_nodes(*cluster.names[:stopped])
        cluster.passed_us += hours * 3_600 * SECOND_US
        await cluster.start()
        assert not cluster.alarms()

    play(tmp_path, steps, retention=retention)


@pytest.mark.medium
def test_a_restart_while_all_clocks_are_behind_dates_no_write_back(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(-26 * YEAR_US)
        await cluster.stop_nodes(cluster.names[cluster.first_replica("alice")])
        cluster.passed_us += 2 * DAY_US
        await cluster.start()
        assert abs((await cluster.table.append("alice", b"")).timestamp - cluster.now_us()) < SECOND_US

    play(tmp_path, steps, idle_after=DAY_US)
