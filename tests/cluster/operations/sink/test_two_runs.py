"""Runs of the sink at the same time or after a crash: one is fenced, and only unused files are removed."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from fakes.sink_world import SETTINGS, Crashed, SinkWorld, Stepper, answers, crash_after, is_link_write, with_world
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.messages import FileWrite
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.settings import SinkSettings

BY_A_COLD_NODE = "fenced: cold-0-0: epoch 1 of the sink is outdated: a run with epoch 2 has begun"


def test_of_two_runs_at_once_one_is_fenced_and_nothing_is_lost(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(8, 10)
        first, second = await asyncio.gather(world.run(), world.run())
        world.check()
        stopped, other = sorted((first, second), key=lambda report: not report.fenced)
        assert stopped.fenced in (f"fenced by run {other.run}, epoch 2", BY_A_COLD_NODE)  # whichever it meets first
        assert stopped.errors == [f"this run has stopped: {stopped.fenced}"]
        assert (other.fenced, other.errors) == ("", [])
        assert {stopped.epoch, other.epoch} == {1, 2}
        await world.run()
        await world.run()
        world.check()
        assert world.hot_rows() == 0
        named = {block.file for link in world.storage.all_links() for block in link.blocks}
        assert {path.name for path in world.files()} == named

    with_world(tmp_path, body)


def test_a_run_that_is_overtaken_after_its_own_check_is_fenced_by_the_cold_node(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(8, 10)
        stale = Stepper(world.script(), world.network.transport("sink"))
        while not (isinstance(stale.effect, list) and isinstance(stale.effect[0].message, FileWrite)):
            await stale.step()
        assert (await world.run()).errors == []
        files, stopped = world.files(), await stale.finish()
        assert stopped.fenced == BY_A_COLD_NODE
        assert stopped.errors == [f"this run has stopped: {stopped.fenced}"]
        assert world.files() == files
        world.check()

    with_world(tmp_path, body)


def test_a_stale_run_cannot_link_a_file_that_was_removed_as_an_orphan(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(3, 10)
        transport = world.network.transport("sink")
        stale = world.script(settings=replace(SETTINGS, file_bytes=1 << 20))  # one file for all
        effect = next(stale)
        while True:  # up to its first write of links: all its blocks are on disk
            if isinstance(effect, list) and is_link_write(effect[0].message):
                break
            effect = stale.send(await answers(transport, effect))
        garbage = {path.name for path in world.files()}
        assert garbage
        nothing_old = CutOffs(-1_000, 0)
        report = await world.run(cut_offs=nothing_old)  # links nothing, only cleans up
        assert (report.errors, report.rows, report.orphans_removed) == ([], 0, len(garbage))
        assert world.files() == []
        # The paused run goes on: its conditional writes meet the fence.
        while True:
            try:
                effect = stale.send(await answers(transport, effect))
            except StopIteration as stop:
                assert stop.value.fenced_buckets > 0
                assert stop.value.rows == 0
                assert stop.value.fenced == f"fenced by run {report.run}, epoch 2"
                break
        assert world.storage.all_links() == []
        world.check()

    with_world(tmp_path, body)


def test_a_named_file_is_never_removed_however_old(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(5, 10)
        await world.run()
        names = {path.name for path in world.files()}
        for _ in range(2):
            report = await world.run(cut_offs=CutOffs(-1_000, 0))
            assert report.orphans_removed == 0
        assert {path.name for path in world.files()} == names
        world.check()

    with_world(tmp_path, body)


def test_young_orphans_are_left_to_the_run_that_may_still_want_them(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(3, 10)
        with pytest.raises(Crashed):
            await drive(crash_after(world.script(), 14), world.network.transport("sink"))
        patient = SinkSettings(block_rows=8, orphan_grace_s=3_600)
        report = await world.run(settings=patient)
        assert report.orphans_removed == 0
        world.check()

    with_world(tmp_path, body)
