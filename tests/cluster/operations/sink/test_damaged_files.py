"""Files whose footer no node can read are judged by the links alone."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fakes.sink_world import SETTINGS, SinkWorld, Stepper, is_link_write, with_world
from timetier.cluster.operations.sink.plan import CutOffs

ONE_FILE = replace(SETTINGS, file_bytes=1 << 20)
NOTHING = CutOffs(-1_000, 0)


def damage(world: SinkWorld, name: str, copies: int = 3) -> None:
    """Destroy the end of a file on some nodes, and remove it from the others."""
    for number, path in enumerate(world.files(name)):
        if number < copies:
            path.write_bytes(path.read_bytes()[:-40] + bytes(40))
        else:
            path.unlink()


async def paused_before_links(world: SinkWorld) -> tuple[Stepper, str]:
    """Return a run that has written its only file, and the file's name."""
    world.load(4, 10)
    run = Stepper(world.script(settings=ONE_FILE), world.network.transport("sink"))
    while not (isinstance(run.effect, list) and is_link_write(run.effect[0].message)):
        await run.step()
    return run, world.files()[0].name


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.medium
def test_damaged_garbage_goes_and_can_get_no_link_afterwards(tmp_path: Path, copies: int) -> None:
    async def body(world: SinkWorld) -> None:
        stale, name = await paused_before_links(world)
        damage(world, name, copies)
        report = await world.run(cut_offs=NOTHING, settings=ONE_FILE)
        assert (report.errors, report.orphans_removed, world.files()) == ([], 1, [])
        await stale.perform()
        assert world.storage.all_links() == []
        world.check()

    with_world(tmp_path, body)


def test_a_damaged_file_stays_while_a_node_that_may_have_it_whole_does_not_answer(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(4, 10)
        await world.run(settings=ONE_FILE)
        name = world.files()[0].name
        damage(world, name)
        world.network.cut("sink", "cold-0-2")
        report = await world.run(settings=replace(ONE_FILE, min_live_share=1.0), check_files=True)
        assert any(f"{name} is kept" in error for error in report.errors)
        assert len(world.files(name)) == 3

    with_world(tmp_path, body)


def test_the_blocks_of_a_damaged_file_that_links_name_move_to_a_sound_one(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        stale, name = await paused_before_links(world)
        await stale.perform()
        stale.crash()
        damage(world, name)
        report = await world.run(cut_offs=NOTHING, settings=ONE_FILE)
        assert (report.errors, report.orphans_removed, report.rewritten_files) == ([], 0, 1)
        assert world.storage.all_links()
        assert world.files(name) == []
        world.check()

    with_world(tmp_path, body)


def test_a_file_that_the_store_has_not_written_is_reported_and_stays(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(4, 10)
        await world.run(settings=ONE_FILE)
        await world.stop()
        foreign = world.files()[0].with_name("notes-00001.arrow")
        foreign.write_bytes(b"somebody's own" * 10)
        await world.start()
        report = await world.run(settings=ONE_FILE, check_files=True)
        assert any(f"{foreign.name} is kept" in error for error in report.errors)
        assert foreign.exists()

    with_world(tmp_path, body)
