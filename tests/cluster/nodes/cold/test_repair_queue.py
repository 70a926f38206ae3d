"""What a cold node has to repair: it tries again, rests in between, and remembers it across restarts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import cast

import pytest
from clusters.cold_node import flip
from clusters.healing_group import BLOCKS, DATA, FILES, HealingGroup, block_read, run
from support import virtual_time
from timetier.cluster.errors import Corrupt
from timetier.cluster.model.messages import Failure, FileRemove, Pong
from timetier.cluster.nodes.cold import repair_queue as repairs_module
from timetier.cluster.nodes.cold.disk_lanes import DiskLanes
from timetier.cluster.nodes.cold.file_store import FileStore
from timetier.cluster.nodes.cold.file_system import SystemFiles
from timetier.cluster.nodes.cold.repair import DiskWork, Repair
from timetier.cluster.nodes.cold.repair_log import LOG_NAME, OpenRepair, RepairLog, added, done, failed


def test_a_repair_that_fails_stays_with_its_reason_until_it_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repairs_module, "_BACK_OFF_S", 0.002)

    async def body(group: HealingGroup) -> None:
        entry = BLOCKS[1]
        for replica in range(3):
            flip(group.path(replica), entry.offset + 9)
        assert isinstance(await group.call(0, block_read(1)), Failure)
        await group.wait_for(lambda: group.total(0, "repairs_failed") == 1)
        told = group.nodes[0].status()["repairs"]
        assert (told["queued"], told["failing"]) == (1, 1)
        reason = told["last_reasons"][0]
        assert (reason["file"], reason["offset"]) == ("a.arrow", entry.offset)
        assert "damaged on every replica" in reason["reason"] and reason["attempts"] >= 5
        group.path(2).write_bytes(DATA)
        await group.wait_for(lambda: group.at_rest(0))
        assert group.path(0).read_bytes() == DATA

    run(tmp_path, body)


def test_the_pauses_of_a_failing_repair_grow_and_a_read_shortens_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repairs_module, "_BACK_OFF_S", 0.01)
    monkeypatch.setattr(repairs_module, "_LONGEST_BACK_OFF_S", 1_000.0)
    monkeypatch.setattr(repairs_module, "_WANTED_AGAIN_S", 0.0)
    pauses, postpone = [], repairs_module.RepairQueue._postpone

    def postpone_and_note(queue, one, reason):
        now_s = queue._node.clock()
        postpone(queue, one, reason)
        pauses.append(one.due_s - now_s)

    monkeypatch.setattr(repairs_module.RepairQueue, "_postpone", postpone_and_note)

    async def body(group: HealingGroup) -> None:
        for replica in (1, 2):
            group.network.cut("cold-0-0", f"cold-0-{replica}")
        flip(group.path(0), BLOCKS[0].offset + 3)
        await group.call(0, block_read())
        (one,) = group.nodes[0].repairs._open.values()
        await group.wait_for(lambda: len(pauses) >= 5)
        assert pauses[:5] == sorted(set(pauses[:5]))
        one.due_s += 1_000
        group.network.heal()
        await group.call(0, block_read())
        await group.wait_for(lambda: group.at_rest(0))
        assert group.path(0).read_bytes() == DATA

    run(tmp_path, body)


def test_a_repair_that_takes_long_and_fails_has_its_rest_however_often_the_bytes_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repairs_module, "_WANTED_AGAIN_S", 0.0)

    async def body(group: HealingGroup) -> None:
        repairs = group.nodes[0].repairs

        async def copy_in_vain(*_: object) -> str:
            await asyncio.sleep(0.2)
            raise Corrupt("the last block is damaged on every replica")

        monkeypatch.setattr(repairs.repairer, "restore", copy_in_vain)
        repairs.add(Repair.of_file("a.arrow"))
        (one,) = repairs._open.values()
        await group.wait_for(lambda: one.attempts == 1)
        one.due_s += 1_000
        repairs.add(Repair.of_file("a.arrow"))
        assert 1.0 < one.due_s - asyncio.get_running_loop().time() < 100.0

    run(tmp_path, body)


@pytest.mark.parametrize("how", ["stopped", "killed"])
def test_what_is_queued_survives_a_restart_and_a_kill(tmp_path: Path, how: str) -> None:
    async def body(group: HealingGroup) -> None:
        for replica in (1, 2):
            group.network.cut("cold-0-0", f"cold-0-{replica}")
        flip(group.path(0), BLOCKS[0].offset + 3)
        group.path(0, "b.arrow").unlink()
        await group.call(0, block_read())
        await group.call(0, block_read(0, "b.arrow"))
        await group.wait_for(
            lambda: group.log(0).exists() and group.log(0).read_bytes().count(b'"add"') == 2, "the log"
        )
        if how == "stopped":
            await group.nodes.pop(0).stop()
        else:
            await group.kill(0)
        group.network.heal()
        await group.start(0)
        await group.wait_for(lambda: group.total(0, "blocks_repaired") + group.total(0, "files_repaired") == 2)
        assert group.path(0).read_bytes() == DATA
        assert group.path(0, "b.arrow").read_bytes() == FILES["b.arrow"]
        await group.wait_for(lambda: not RepairLog(SystemFiles(), group.log(0).parent).read(), "the log")
        await group.kill(0)
        await group.start(0)
        assert group.at_rest(0), "what is done is not done again"

    run(tmp_path, body)


def test_upkeep_that_is_ended_at_the_very_moment_at_which_its_disk_answers_does_end(tmp_path: Path) -> None:
    """Else a node that is stopped just then would never end."""

    class Lanes:
        def __init__(self) -> None:
            self.answered = asyncio.Event()

        async def run(self, work: Callable[[], int], *, disk: int) -> int:
            await self.answered.wait()
            return work()

    async def body() -> None:
        for turns in range(8):
            lanes = Lanes()
            work = DiskWork(FileStore(tmp_path, 1), cast(DiskLanes, lanes))
            task = asyncio.create_task(work.on(0, lambda store: 1))
            for _ in range(5):
                await asyncio.sleep(0)
            lanes.answered.set()
            for _ in range(turns):
                await asyncio.sleep(0)
            ended = task.done()
            task.cancel()
            await asyncio.wait([task])
            assert ended or task.cancelled()

    virtual_time.run(body())


def test_a_queue_that_can_t_be_written_delays_no_read_and_no_repair(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        group.log(0).unlink(missing_ok=True)
        group.log(0).mkdir()
        flip(group.path(0), BLOCKS[0].offset + 3)
        assert isinstance(await group.call(0, block_read()), Failure)
        await group.wait_for(lambda: group.at_rest(0))
        assert group.path(0).read_bytes() == DATA
        await group.wait_for(lambda: group.total(0, "repair_log_errors") >= 1)

    run(tmp_path, body)


def test_a_file_that_is_removed_is_not_repaired_nor_brought_back(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        for replica in (1, 2):
            group.network.cut("cold-0-0", f"cold-0-{replica}")
        group.path(0).unlink()
        await group.call(0, block_read())
        assert not group.at_rest(0)
        assert await group.call(0, FileRemove(["a.arrow"])) == Pong()
        assert group.at_rest(0)
        group.network.heal()
        await group.scrub_now(1)
        assert not group.path(0).exists()
        assert group.total(0, "repairs_removed") == 1

    run(tmp_path, body)


# ------------------------------------------------------------ its log


def test_the_log_gives_back_what_is_open_whatever_its_end_looks_like(tmp_path: Path) -> None:
    files = SystemFiles()
    log = RepairLog(files, tmp_path)
    one = OpenRepair(Repair("a", 8, 10, 77, False), 5.0)
    two = OpenRepair(Repair.of_file("b", sure=False), 6.0, 9, "no replica")
    log.append([added(one), added(two)])
    log.append([failed(two), added(OpenRepair(Repair("c", 0, 1, 2, True), 7.0)), done(("c", -1))])
    whole = (tmp_path / LOG_NAME).read_bytes()
    assert RepairLog(files, tmp_path).read() == [one, two]
    for cut in range(len(whole)):
        (tmp_path / LOG_NAME).write_bytes(whole[:cut])
        found = {open_.repair for open_ in RepairLog(files, tmp_path).read()}
        assert found <= {one.repair, two.repair, Repair("c", 0, 1, 2, True)}
    for at in range(len(whole)):
        damaged = bytearray(whole)
        damaged[at] ^= 4
        (tmp_path / LOG_NAME).write_bytes(damaged)
        found = {open_.repair for open_ in RepairLog(files, tmp_path).read()}
        assert len(found & {one.repair, two.repair}) >= 1, f"bit 2 of byte {at} takes one line at most"
    log.rewrite([two])
    assert RepairLog(files, tmp_path).read() == [two]
    assert not log.is_long()
