"""A rejoin on a disk that has no room for two databases."""

from __future__ import annotations

import asyncio

import pytest
from clusters.rejoining_group import B, C, RejoiningGroup, play
from support.waiting import wait_for
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.messages import AskChanged, AskLosses, LossList, failure

pytestmark = pytest.mark.medium


class Crowded(dict[str, int]):
    """`C` has `free` bytes while its first database is there."""

    def __init__(self, folder, free):
        self.old, self.free = folder / C / "engine", free

    def get(self, name, plenty=0):
        return self.free if name == C and self.old.exists() else plenty


def reason(group):
    return group.storage[C].status()["reason"]


@pytest.mark.parametrize("by_files", [True, False])
def test_the_old_database_goes_only_when_each_peer_has_what_the_other_has(tmp_path, by_files):
    async def scenario(group):
        def keep_b_behind(_, message, __):
            return failure(Unavailable("cut")) if isinstance(message, AskChanged) and message.replica == 1 else None

        group.hook = keep_b_behind
        await group.fill(range(20))
        await group.stop_nodes(C)
        next((tmp_path / C / "engine").glob("*.sst")).unlink()
        least = (group.config.disk_reserve_mb << 20) * 5 // 4
        disk = group.free = Crowded(tmp_path, least + 1_000)
        if not by_files:  # the disk fills up once it has a new database
            group.hook = lambda *call: (fill_up(), keep_b_behind(*call))[1]

        def fill_up():
            disk.free = least - 1 if (tmp_path / C / "engine-2").exists() else disk.free
            if C in group.storage:
                group.storage[C].disk_monitor.measure()

        await group.start_storage_node(C, may_format=False, may_learn=True)
        await wait_for(lambda: "needs the room of its old database" in reason(group), state=lambda: reason(group))
        await asyncio.sleep(15)
        assert disk.old.exists() and group.storage[B].status()["state"] == "voting"
        group.hook = lambda *_: None
        await group.finish()
        assert not disk.old.exists() and group.count("rejoins_by_files") == by_files

    group = RejoiningGroup(tmp_path)
    group.config = group.config.model_copy(update={"rejoin_files_from_mb": 0 if by_files else None})
    play(group, scenario)


def test_the_old_database_stays_while_a_peer_has_lost_timelines_and_room_from_elsewhere_ends_the_wait(tmp_path):
    async def scenario(group):
        await group.fill(range(20))
        await group.stop_nodes(C)
        next((tmp_path / C / "engine").glob("*.sst")).unlink()
        disk = group.free = Crowded(tmp_path, (group.config.disk_reserve_mb << 20) * 5 // 4 + 1_000)
        group.hook = lambda _, message, __: LossList(is_busy=True) if isinstance(message, AskLosses) else None
        await group.start_storage_node(C, may_format=False, may_learn=True)
        await asyncio.sleep(60)
        assert disk.old.exists() and "have no lost timelines" in reason(group)
        disk.free = 1 << 40
        await group.finish()
        assert group.count("rejoins_by_files") == 1

    group = RejoiningGroup(tmp_path)
    group.config = group.config.model_copy(update={"rejoin_files_from_mb": 0})
    play(group, scenario)


def test_a_copy_stops_above_the_reserve_says_what_it_lacks_and_goes_on_with_room(tmp_path):
    async def scenario(group):
        await group.fill(range(20))
        group.free[C] = (group.config.disk_reserve_mb << 20) * 5 // 4 - 1
        await group.wipe_replica()
        await asyncio.sleep(15)
        assert "free 1 MiB" in reason(group) and group.count("catch_up_bytes") + group.count("rejoin_file_bytes") == 0
        group.free.clear()
        await group.finish()

    play(RejoiningGroup(tmp_path), scenario)
