"""A replaced disk of a cold node is filled from the peers, across restarts and changes."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from random import Random

import pytest
from clusters.cold_group import ColdGroup, run
from clusters.disk_replacement import fill, handle_with, lose_disk, replace_disk, whole
from timetier.cluster.model.blocks.block import checksum
from timetier.cluster.model.messages import (
    DISK_REPLACING,
    AskDisks,
    BlockBytes,
    DiskList,
    Disks,
    Failure,
    FileRead,
    FileRemove,
    FileWrite,
    Message,
    Pong,
)


def test_a_replaced_disk_holds_the_same_bytes_as_those_of_its_peers(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)
        await group.stop(0)
        lose_disk(group, 0)
        await group.start(0)
        assert group.disk(0, 1)["state"] == "absent"
        await replace_disk(group, 0)
        await whole(group, 0)
        for name in group.contents:
            assert isinstance(await group.call(0, group.block(name)), BlockBytes)
        assert group.nodes[0].status()["alarms"] == []
        told = group.nodes[0].counters.totals
        assert (told["disks_replaced"], told["disks_rebuilt"]) == (1, 1)
        ages = [group.place(replica, 1).joinpath("f0").stat().st_mtime for replica in range(2)]
        assert abs(ages[0] - ages[1]) < 3, "a copy is as old as what it was copied from"
        await group.stop(0)
        await group.start(0)
        await whole(group, 0)

    run(tmp_path, body)


def test_while_a_disk_is_filled_it_serves_what_it_has_and_says_away_for_the_rest(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)
        gate = asyncio.Event()
        held = asyncio.Event()

        async def hold(message: Message) -> None:
            if isinstance(message, FileRead) and message.file == "f3":
                held.set()
                await gate.wait()

        for replica in (1, 2):
            handle_with(group, replica, hold)
        await replace_disk(group, 0, erase=True)
        await asyncio.wait_for(held.wait(), 300)
        for name in ("f0", "f1", "f2", "other"):
            assert isinstance(await group.call(0, group.block(name)), BlockBytes)
        for name in ("f3", "f4", "f5"):
            answer = await group.call(0, group.block(name))
            assert isinstance(answer, Failure)
            assert (answer.kind, answer.fields["reason"]) == ("Unavailable", "disk"), "not missing: not yet there"
        refused = await group.call(0, FileWrite("x", 1, 0, b"x", True, checksum(b"x")))
        assert isinstance(refused, Failure)
        assert refused.kind == "Unavailable"
        assert isinstance(await group.call(0, DiskList(1, "")), Failure), "nobody takes its list for the whole"
        answer = await group.call(0, AskDisks())
        assert isinstance(answer, Disks)
        assert answer.states[1] == DISK_REPLACING
        told = group.disk(0, 1)["rebuild"]
        assert (told["phase"], told["files"], told["files_done"]) == ("copying", 6, 3)
        assert 0 < told["bytes_done"] < told["bytes"]
        assert told["peer"] in ("cold-0-1", "cold-0-2")
        assert len(group.nodes[0].repairs) == 0
        await replace_disk(group, 0)  # once more is no error, and nothing begins again
        gate.set()
        await whole(group, 0)

    run(tmp_path, body)


def test_a_disk_that_is_erased_again_while_it_is_filled_is_filled_by_one(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)
        read: list[str] = []
        held, gate = asyncio.Event(), asyncio.Event()

        async def hold(message: Message) -> None:
            if isinstance(message, FileRead):
                read.append(message.file)
                if message.file == "f1" and not held.is_set():
                    held.set()
                    await gate.wait()

        for replica in (1, 2):
            handle_with(group, replica, hold)
        await replace_disk(group, 0, erase=True)
        await asyncio.wait_for(held.wait(), 300)
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)
        read.clear()
        gate.set()
        await group.wait_for(lambda: not fillings(), "the end of what was begun first")
        assert set(read) <= {"f1"}
        await whole(group, 0)
        await group.stop(0)
        await group.start(0)
        await whole(group, 0)

    run(tmp_path, body)


def fillings() -> list[str]:
    """Tasks that fill a disk."""
    return [str(task) for task in asyncio.all_tasks() if "DiskManager._fill" in str(task.get_coro())]


@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.medium
def test_a_node_that_ends_in_the_middle_goes_on_by_itself_and_copies_nothing_twice(tmp_path: Path, how: str) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)
        read: list[str] = []
        held = asyncio.Event()
        gate = asyncio.Event()

        async def hold(message: Message) -> None:
            if isinstance(message, FileRead):
                read.append(message.file)
                if message.file == "f3" and message.length > 1 and not gate.is_set():
                    held.set()
                    await gate.wait()

        for replica in (1, 2):
            handle_with(group, replica, hold)
        await replace_disk(group, 0, erase=True)
        await asyncio.wait_for(held.wait(), 300)
        if how == "kill":
            (group.place(0, 1) / "f3.copy.part").write_bytes(b"half")
        await group.stop(0)
        gate.set()
        before = {path.name: path.stat().st_ino for path in group.default(0, 1).iterdir()}
        assert {"f0", "f1", "f2"} <= set(before)
        read.clear()
        await group.start(0)
        assert group.disk(0, 1)["state"] in ("replacing", "serving"), "its marker says so"
        await whole(group, 0)
        assert set(read) == {"f3", "f4", "f5"}
        after = {path.name: path.stat().st_ino for path in group.default(0, 1).iterdir()}
        assert all(after[name] == before[name] for name in ("f0", "f1", "f2"))

    run(tmp_path, body)


def test_files_that_come_or_go_meanwhile_are_there_or_not_in_the_end(tmp_path: Path) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)
        changed = False

        async def change(message: Message) -> None:
            nonlocal changed
            if isinstance(message, FileRead) and message.file == "f1" and not changed:
                changed = True
                await group.write("late", 1, to=(1, 2))
                for replica in range(3):
                    assert await group.call(replica, FileRemove(["f4"])) == Pong()
                del group.contents["f4"]

        for replica in (1, 2):
            handle_with(group, replica, change)
        await replace_disk(group, 0, erase=True)
        await whole(group, 0)
        assert changed

    run(tmp_path, body)


def test_a_file_that_is_removed_just_before_its_copy_gets_its_name_does_not_come_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 3)
        stores = [group.nodes[replica]._files for replica in range(3)]
        keep = stores[0].copies.keep

        def keep_late(file: str, disk: int, modified_s: float | None = None) -> None:
            if file == "f1":
                assert [store.remove(file) for store in stores] == [False, True, True]
            keep(file, disk, modified_s)

        monkeypatch.setattr(stores[0].copies, "keep", keep_late)
        await replace_disk(group, 0, erase=True)
        await group.wait_for(lambda: group.disk(0, 1)["state"] == "serving", "the disk to be filled")
        del group.contents["f1"]
        await whole(group, 0)

    run(tmp_path, body)


@pytest.mark.long
@pytest.mark.parametrize("repairs", [False, True])
def test_copying_keeps_to_its_rate(tmp_path: Path, repairs: bool) -> None:
    async def body(group: ColdGroup) -> None:
        random = Random(1)
        nbytes = 0
        for number in range(8):
            nbytes += len(await group.write(f"f{number}", 1, owners=60 + random.randrange(20)))
        await group.stop(0)
        if repairs:
            for number in range(8):
                (group.place(0, 1) / f"f{number}").unlink()
        await group.start(0, rebuild_mb_per_s=nbytes / (1 << 20) / 2)
        began = asyncio.get_running_loop().time()
        if repairs:
            for number in range(8):
                assert isinstance(await group.call(0, group.block(f"f{number}")), Failure)
            await group.wait_for(lambda: group.nodes[0].status()["repair_queue"] == 0, "the files to be restored")
        else:
            await replace_disk(group, 0, erase=True)
        await whole(group, 0)
        took = asyncio.get_running_loop().time() - began
        assert took > 0.9, f"{nbytes} bytes at half of that a second, with a second's burst, took {took:.2f} s"

    run(tmp_path, body)


@pytest.mark.parametrize("register", ["lost", "kept"])
@pytest.mark.medium
def test_a_node_that_lost_everything_fills_all_its_disks(tmp_path: Path, register: str) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group)
        await group.stop(0)
        shutil.rmtree(tmp_path / "cold-0-0")
        wholes: list[bool] = []
        await group.start(0, lost=True, on_whole=lambda: wholes.append(True))
        answer = await group.call(0, group.block("f5"))
        assert isinstance(answer, BlockBytes) or (isinstance(answer, Failure) and answer.kind == "Unavailable")
        if register == "kept":
            await group.stop(0)
            await group.start(0, lost=not wholes, on_whole=lambda: wholes.append(True))
        await whole(group, 0)
        await group.wait_for(lambda: bool(wholes), "the word that all is there")
        assert isinstance(await group.call(0, group.block("other")), BlockBytes)

    run(tmp_path, body)


def test_a_lost_node_that_ended_before_it_could_tell_that_all_is_there_tells_it_at_its_next_start(
    tmp_path: Path,
) -> None:
    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        await group.stop(0)
        shutil.rmtree(tmp_path / "cold-0-0")
        await group.start(0, lost=True)
        await whole(group, 0)
        await group.wait_for(lambda: group.disk(0, 0)["state"] == "serving", "the other disk")
        await group.stop(0)
        wholes: list[bool] = []
        await group.start(0, lost=True, on_whole=lambda: wholes.append(True))
        await group.wait_for(lambda: bool(wholes), "the word that all is there")

    run(tmp_path, body)


def test_a_lost_node_folder_takes_over_named_disks_that_are_its_own_and_whole(tmp_path: Path) -> None:
    places = [tmp_path / "a", tmp_path / "b"]
    for place in places:
        place.mkdir()

    async def body(group: ColdGroup) -> None:
        await fill(group, 2)
        await group.stop(0)
        shutil.rmtree(tmp_path / "cold-0-0")
        shutil.rmtree(places[1] / "cold-0-0")
        kept = (places[0] / "cold-0-0" / "other").stat().st_ino
        await group.start(0, lost=True)
        await whole(group, 0)
        assert (places[0] / "cold-0-0" / "other").stat().st_ino == kept, "what is there is not copied"

    run(tmp_path, body, disk_dirs=places)
