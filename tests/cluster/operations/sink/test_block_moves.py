"""Cold blocks move between cold groups, and stay readable throughout."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from fakes.cold_model import view_of
from fakes.sink_world import SETTINGS, Crashed, SinkWorld, UnsyncedFiles, crash_after
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script, Sleep
from timetier.cluster.infra.scripting.rate_limits import RECHECK_S
from timetier.cluster.model.keys import bucket_of, is_system
from timetier.cluster.model.messages import DISK_LEAVES, AskDisks, Disks, Failure, FileWrite, FileWritten
from timetier.cluster.model.placement.cold_rebalancing import ColdRebalancing
from timetier.cluster.operations.sink.block_moves import MoveReport, move_blocks


class GrowingWorld(SinkWorld):
    """Two cold groups, of which the first one has all blocks at first."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, groups=2, files=UnsyncedFiles())
        self.moves = 0
        self.change(ColdRebalancing(1, 1, 1, 1))

    def change(self, rebalancing: ColdRebalancing, **fields: Any) -> None:
        self.shape = msgspec.structs.replace(self.shape, cold_rebalancing=rebalancing, **fields)
        for node in self.cold.values():
            node.update(self.shape)

    def move_script(self, **options: Any) -> Any:
        self.moves += 1
        settled = {"run": f"move-{self.moves}", "now_us": 10_000_000_000, "settings": SETTINGS, **options}
        return move_blocks(view_of(self.shape, 100 + self.moves), **settled)

    async def move(self, **options: Any) -> MoveReport:
        report: MoveReport = await drive(self.move_script(**options), self.network.transport("sink"))
        return report

    def groups_of_links(self) -> set[int]:
        buckets = {bucket_of(key) for key in self.storage.timelines if is_system(key)}
        return {link.cold_group for bucket in buckets for link in self.storage.links(bucket)}

    def groups_with_files(self) -> set[int]:
        return {int(path.parts[-3].split("-")[1]) for path in self.files()}


async def grown(folder: Path) -> GrowingWorld:
    world = GrowingWorld(folder)
    await world.start()
    world.load(12, 30)
    report = await world.run()
    assert not report.errors
    assert report.rows
    assert world.groups_of_links() == world.groups_with_files() == {0}
    return world


@pytest.mark.long
def test_blocks_move_to_a_new_group_and_back(tmp_path: Path) -> None:
    async def run() -> None:
        world = await grown(tmp_path)
        world.change(ColdRebalancing(2, 1, 1, 2))
        told: list[int] = []
        first = await world.move(progress=lambda report: told.append(report.buckets_left))
        assert not first.errors
        assert first.moved_bytes
        assert not first.is_done, "only a run that finds nothing to move has seen that all is in place"
        assert told[0] > 0 == told[-1]
        world.check()
        assert world.groups_of_links() == {0, 1}
        second = await world.move()
        assert (second.is_done, second.moved_bytes, second.errors) == (True, 0, ())
        world.change(ColdRebalancing(3, 1, 2, 2))
        world.load(12, 30, start=210)
        assert not (await world.run()).errors
        world.check()

        world.change(ColdRebalancing(4, 1, 2, 1))
        reports = [await world.move() for _ in range(4)]
        assert not any(report.errors for report in reports)
        assert reports[-1].is_done
        assert world.groups_of_links() == world.groups_with_files() == {0}
        world.check()
        await world.stop()

    asyncio.run(run())


@pytest.mark.long
def test_the_files_that_a_move_has_emptied_leave_their_old_group(tmp_path: Path) -> None:
    """That group stays, so nothing else empties it."""

    async def run() -> None:
        world = await grown(tmp_path)
        world.change(ColdRebalancing(2, 1, 1, 2))
        for _ in range(2):
            assert not (await world.move()).errors
        world.change(ColdRebalancing(3, 1, 2, 2))
        for _ in range(2):
            assert not (await world.run()).errors
        buckets = {bucket_of(key) for key in world.storage.timelines if is_system(key)}
        linked = {block.file for bucket in buckets for link in world.storage.links(bucket) for block in link.blocks}
        await world.stop()
        assert {path.name for path in world.files()} == linked

    asyncio.run(run())


@pytest.mark.long
def test_a_group_is_kept_until_readers_no_longer_need_its_files(tmp_path: Path) -> None:
    async def run() -> None:
        world = await grown(tmp_path)
        world.change(ColdRebalancing(5, 1, 1, 2))
        await world.move()
        world.change(ColdRebalancing(6, 1, 2, 1))
        patient = replace(SETTINGS, orphan_grace_s=60.0)
        reports = [await world.move(settings=patient) for _ in range(3)]
        assert reports[-1].old_files > 0
        assert not reports[-1].is_done
        assert world.groups_with_files() == {0, 1}
        later = 10_000_000_000 + 61_000_000
        reports = [await world.move(settings=patient, now_us=later) for _ in range(2)]
        assert reports[-1].is_done
        assert world.groups_with_files() == {0}
        world.check()
        await world.stop()

    asyncio.run(run())


@pytest.mark.long
@pytest.mark.parametrize("steps", range(2, 90, 8))
def test_a_move_can_end_at_any_step(tmp_path: Path, steps: int) -> None:
    async def run() -> None:
        world = await grown(tmp_path)
        world.change(ColdRebalancing(7, 1, 1, 2))
        with contextlib.suppress(Crashed):
            await drive(crash_after(world.move_script(), steps), world.network.transport("sink"))
        world.check()
        if steps % 16 == 2:
            assert not (await world.run()).errors
            world.check()
        reports = [await world.move() for _ in range(2)]
        assert reports[-1].is_done
        assert not any(report.errors for report in reports)
        assert world.groups_of_links() == {0, 1}
        world.check()
        await world.stop()

    asyncio.run(run())


def test_a_group_that_is_to_be_removed_takes_no_new_file(tmp_path: Path) -> None:
    async def run() -> None:
        world = await grown(tmp_path)
        world.change(ColdRebalancing(9, 1, 2, 1))
        transport = world.network.transport("sink")
        answer = await transport.call("cold-1-0", AskDisks(), 5.0)
        assert isinstance(answer, Disks)
        assert set(answer.states) == {DISK_LEAVES}
        part = FileWrite("a-1.arrow", 0, 0, b"part", False, 0, 99)
        assert isinstance(await transport.call("cold-0-0", part, 5.0), FileWritten)
        refusal = await transport.call("cold-1-0", part, 5.0)
        assert isinstance(refusal, Failure)
        assert "is to be removed" in refusal.message
        await world.stop()

    asyncio.run(run())


@pytest.mark.medium
def test_a_group_that_is_removed_keeps_no_partial_file(tmp_path: Path) -> None:
    async def run() -> None:
        world = await grown(tmp_path)
        world.change(ColdRebalancing(8, 1, 2, 2))
        part = FileWrite("a-1.arrow", 0, 0, b"part", False, 0)
        assert isinstance(await world.network.transport("sink").call("cold-1-0", part, 5.0), FileWritten)
        world.change(ColdRebalancing(9, 1, 2, 1))
        assert (await world.move()).is_done
        assert not world.files("*.part")
        await world.stop()

    asyncio.run(run())


@pytest.mark.long
def test_a_move_follows_a_rate_that_changes_while_it_waits(tmp_path: Path) -> None:
    async def run() -> None:
        world = await grown(tmp_path)
        world.change(ColdRebalancing(2, 1, 1, 2, mb_per_s=1e-9))  # a block takes days
        view, pauses_s = view_of(world.shape, 200), []

        def impatient(script: Script[MoveReport]) -> Script[MoveReport]:
            answer = None
            while True:
                try:
                    effect = script.send(answer)
                except StopIteration as stop:
                    report: MoveReport = stop.value
                    return report
                if not isinstance(effect, Sleep):
                    answer = yield effect
                    continue
                pauses_s.append(effect.seconds)
                if len(pauses_s) == 5:
                    world.change(ColdRebalancing(3, 1, 1, 2), epoch=world.shape.epoch + 1)
                    view.update(world.shape)

        script = move_blocks(view, run="move", now_us=10_000_000_000, settings=SETTINGS)
        report = await drive(impatient(script), world.network.transport("sink"))
        assert (report.errors, report.buckets_left, pauses_s) == ((), 0, [RECHECK_S] * 5)
        assert world.groups_of_links() == {0, 1}
        await world.stop()

    asyncio.run(run())
