"""A disk with files is erased only on demand, and only if other replicas can give its files back."""

from __future__ import annotations

import asyncio
import errno
import threading
from pathlib import Path

import pytest
from clusters.cold_group import ColdGroup, run
from clusters.disk_replacement import fill, handle_with, replace_disk, whole
from timetier.cluster.model.messages import BlockBytes, DiskList, DiskReplace, Failure, Message, Pong
from timetier.cluster.nodes.cold import disk_manager
from timetier.cluster.nodes.cold.disk_markers import MARKER_FILE


def test_a_disk_that_holds_files_or_serves_is_emptied_only_on_demand(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        answer = await group.call(0, DiskReplace(1, False))
        assert isinstance(answer, Failure)
        assert "is in service" in answer.message and "--erase" in answer.message
        group.files[0].fault[group.place(0, 1)] = errno.EIO
        await group.call(0, group.block("f0"))
        group.files[0].fault.clear()
        answer = await group.call(0, DiskReplace(1, False))
        assert isinstance(answer, Failure)
        assert "holds 3 files" in answer.message
        assert isinstance(await group.call(1, group.block("f0")), BlockBytes)
        (group.place(0, 1) / "stray").write_bytes(b"x")
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)

    run(tmp_path, body)


def test_a_disk_is_not_erased_when_no_other_replica_could_give_its_files_back(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        for replica in (1, 2):
            group.files[replica].fault[group.place(replica, 1)] = errno.EIO
            await group.call(replica, group.block("f0"))
        answer = await group.call(0, DiskReplace(1, True))
        assert isinstance(answer, Failure)
        assert (answer.kind, "no other replica" in answer.message) == ("InvalidRequest", True)
        assert isinstance(await group.call(0, group.block("f0")), BlockBytes)
        group.network.cut("cold-0-0", "cold-0-1")
        await group.stop(2)
        assert isinstance(await group.call(0, DiskReplace(1, True)), Failure)
        assert isinstance(await group.call(0, group.block("f0")), BlockBytes)

    run(tmp_path, body)


def test_two_replicas_that_are_erased_at_once_do_not_count_on_each_other(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        await group.stop(2)
        answers = await asyncio.gather(*(group.call(replica, DiskReplace(1, True)) for replica in (0, 1)))
        assert answers.count(Pong()) < 2
        kept = [replica for replica, answer in enumerate(answers) if answer != Pong()]
        assert isinstance(await group.call(kept[0], group.block("f0")), BlockBytes)
        await replace_disk(group, kept[0] ^ 1, erase=True)  # one after the other is well

    run(tmp_path, body)


@pytest.mark.parametrize("erase", [True, False])
def test_an_order_that_is_repeated_while_the_first_waits_does_not_empty_the_disk_again(
    tmp_path: Path, erase: bool
) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        asked, answers = asyncio.Event(), asyncio.Event()

        async def hold(message: Message) -> None:
            if isinstance(message, DiskList):
                asked.set()
                await answers.wait()

        handle_with(group, 1, hold)
        disk_manager = group.nodes[0].disk_manager
        orders = [asyncio.create_task(disk_manager.replace(DiskReplace(1, True)))]
        await asked.wait()
        orders += [asyncio.create_task(disk_manager.replace(DiskReplace(1, erase))) for _ in range(3)]
        await asyncio.sleep(0)
        answers.set()
        await orders[0]
        replaced = disk_manager.disk(1)
        assert await asyncio.gather(*orders) == [Pong()] * 4
        await whole(group, 0)
        assert disk_manager.disk(1) is replaced
        await replace_disk(group, 0, erase=True)  # a later order is a new one
        assert disk_manager.disk(1) is not replaced

    run(tmp_path, body)


def test_the_last_copy_of_a_file_is_not_erased(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        for replica in (1, 2):
            await group.stop(replica)
            (group.place(replica, 1) / "f1").unlink()
            await group.start(replica)
        answer = await group.call(0, DiskReplace(1, True))
        assert isinstance(answer, Failure) and "1 of its files, such as f1, are on no other replica" in answer.message
        assert isinstance(await group.call(0, group.block("f1")), BlockBytes)

    run(tmp_path, body)


@pytest.mark.long
def test_a_disk_that_hangs_while_it_is_replaced_is_taken_out_and_may_be_replaced_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_manager, "TICK_S", 0.05)

    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        mark = group.place(0, 1) / MARKER_FILE
        group.files[0].hanging[mark] = threading.Event()
        answer = await asyncio.wait_for(group.call(0, DiskReplace(1, True)), 9.0)
        assert isinstance(answer, Failure) and "hangs" in answer.message
        group.files[0].hanging.pop(mark).set()
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)

    run(tmp_path, body, disk_timeout_s=0.2, real_threads=True)
