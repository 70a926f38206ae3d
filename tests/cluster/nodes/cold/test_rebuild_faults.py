"""A replaced disk is filled although peers are damaged, absent or late, and disks fail or are full."""

from __future__ import annotations

import errno
import threading
from pathlib import Path

import pytest
from clusters.cold_group import LISTING, ColdGroup, run
from clusters.disk_replacement import fill, handle_with, lose_disk, replace_disk, whole
from timetier.cluster.model.blocks.block import read_index
from timetier.cluster.model.messages import BlockBytes, Failure, FileRead, Message
from timetier.cluster.nodes.cold import disk_manager
from timetier.cluster.nodes.cold import rebuild as rebuild_module


def test_blocks_that_are_damaged_at_one_peer_come_from_the_other(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        blocks = read_index(group.contents["f1"]).blocks
        for replica, entry in ((1, blocks[0]), (2, blocks[-1])):
            path = group.place(replica, 1) / "f1"
            data = bytearray(path.read_bytes())
            data[entry.offset + entry.length // 2] ^= 1
            path.write_bytes(data)
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)

    run(tmp_path, body)


def test_a_block_that_is_damaged_everywhere_keeps_no_disk_from_serving_nor_the_rest_of_its_file_from_coming_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild_module, "FIRST_PAUSE_S", 0.01)

    async def body(group: ColdGroup) -> None:
        await fill(group, 3)
        entry = read_index(group.contents["f1"]).blocks[0]
        for replica in (1, 2):
            path = group.place(replica, 1) / "f1"
            data = bytearray(path.read_bytes())
            data[entry.offset + entry.length // 2] ^= 1
            path.write_bytes(data)
        await replace_disk(group, 0, erase=True)
        await group.wait_for(lambda: group.disk(0, 1)["state"] == "serving", "the disk to be filled")
        assert isinstance(await group.call(0, group.block("f2")), BlockBytes)
        assert isinstance(await group.call(0, group.block("f1", 1)), BlockBytes)
        answer = await group.call(0, group.block("f1"))
        assert isinstance(answer, Failure) and answer.kind == "Corrupt", "and it is not taken for good"

    run(tmp_path, body)


def test_a_file_without_a_footer_anywhere_keeps_no_disk_from_serving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild_module, "FIRST_PAUSE_S", 0.01)

    async def body(group: ColdGroup) -> None:
        await fill(group, 3)
        for replica in (1, 2):
            path = group.place(replica, 1) / "f1"
            path.write_bytes(path.read_bytes()[:-9])
        await replace_disk(group, 0, erase=True)
        await group.wait_for(lambda: group.disk(0, 1)["state"] == "serving", "the disk to be filled")
        assert not (group.place(0, 1) / "f1").exists()

    run(tmp_path, body)


def test_when_one_peer_ends_the_other_gives_the_rest(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)
        seen: list[str] = []

        async def watch(message: Message) -> None:
            if isinstance(message, FileRead) and message.file == "f2":
                seen.append(message.file)
                group.network.kill("cold-0-1")

        handle_with(group, 1, watch)
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)
        assert seen, "it was asked before it ended"

    run(tmp_path, body)


def test_without_a_peer_that_serves_the_disk_it_waits_and_goes_on_when_one_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild_module, "FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(rebuild_module, "LONGEST_PAUSE_S", 0.05)

    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        await group.stop(0, 1, 2)
        lose_disk(group, 0)
        await group.start(0)
        await replace_disk(group, 0)
        await group.wait_for(lambda: "no other replica" in group.disk(0, 1)["rebuild"].get("reason", ""), "the reason")
        await group.wait_for(lambda: "waits to be filled" in str(group.nodes[0].status()["alarms"]), "an alarm")
        answer = await group.call(0, group.block("f0"))
        assert isinstance(answer, Failure)
        assert answer.kind == "Unavailable"
        await group.start(2)
        await whole(group, 0)

    run(tmp_path, body)


@pytest.mark.long
def test_a_peer_that_is_still_opening_its_disk_is_not_taken_for_one_without_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild_module, "FIRST_PAUSE_S", 0.01)

    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        await group.stop(0, 1, 2)
        lose_disk(group, 0)
        opening = group.files[1].hanging[group.default(1, 1) / LISTING] = threading.Event()
        await group.start(0)
        await group.start(1, disk_timeout_s=1.0)
        await replace_disk(group, 0)
        await group.wait_for(
            lambda: "no other replica" in group.disk(0, 1).get("rebuild", {}).get("reason", ""), "a wait"
        )
        opening.set()
        await whole(group, 0)

    run(tmp_path, body, real_threads=True)


def test_a_disk_without_room_waits_for_it_and_asks_the_peers_for_no_file_in_vain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild_module, "FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(rebuild_module, "LONGEST_PAUSE_S", 0.05)
    monkeypatch.setattr(disk_manager, "TICK_S", 0.05)
    monkeypatch.setattr(disk_manager, "MEASURE_TICKS", 1)

    async def body(group: ColdGroup) -> None:
        await fill(group, 3)
        read: list[str] = []

        async def note(message: Message) -> None:
            if isinstance(message, FileRead):
                read.append(message.file)

        for replica in (1, 2):
            handle_with(group, replica, note)
        with monkeypatch.context() as full:
            full.setattr(group.files[0], "free_bytes", lambda folder: 100)
            await replace_disk(group, 0, erase=True)
            await group.wait_for(lambda: "100 are free" in str(group.nodes[0].status()["alarms"]), "the alarm")
            assert not read
        await whole(group, 0)

    run(tmp_path, body)


def test_a_file_that_is_gone_from_all_peers_which_still_list_it_does_not_keep_the_disk_from_serving(
    tmp_path: Path,
) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 3)
        for replica in (1, 2):
            (group.place(replica, 1) / "f1").unlink()
        del group.contents["f1"]
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)

    run(tmp_path, body)


def test_a_disk_that_fails_while_it_is_filled_is_taken_out_and_may_be_replaced_again(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)

        async def fail(message: Message) -> None:
            if isinstance(message, FileRead) and message.file == "f2":
                group.files[0].fault[group.place(0, 1)] = errno.EROFS

        for replica in (1, 2):
            handle_with(group, replica, fail)
        await replace_disk(group, 0, erase=True)
        await group.wait_for(lambda: group.disk(0, 1)["state"] == "failed", "the failure")
        for replica in (1, 2):
            group.network.register(f"cold-0-{replica}", group.nodes[replica].handle)
        group.files[0].fault.clear()
        assert isinstance(await group.call(0, group.block("other")), BlockBytes)
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)

    run(tmp_path, body)


@pytest.mark.parametrize("damage", ["block", "footer", "gone"])
@pytest.mark.medium
def test_two_disks_that_are_filled_at_once_do_not_wait_for_each_other_s_copy_of_a_damaged_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    monkeypatch.setattr(rebuild_module, "FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(rebuild_module, "LONGEST_PAUSE_S", 0.05)

    async def body(group: ColdGroup) -> None:
        await fill(group, 3)
        await group.stop(0, 1)
        path, data = group.place(2, 1) / "f1", bytearray(group.contents["f1"])
        data[read_index(group.contents["f1"]).blocks[1].offset + 9 if damage == "block" else -5] ^= 1
        path.unlink() if damage == "gone" else path.write_bytes(data)
        for replica in (0, 1):
            lose_disk(group, replica)
            await group.start(replica)
        for replica in (0, 1):
            await replace_disk(group, replica)
        for replica in (0, 1):
            await group.wait_for(lambda r=replica: group.disk(r, 1)["state"] == "serving", "the disk to be filled")  # type: ignore[misc]
            assert isinstance(await group.call(replica, group.block("f2")), BlockBytes)
            assert isinstance(
                await group.call(replica, group.block("f1")), BlockBytes if damage == "block" else Failure
            )

    run(tmp_path, body)
