"""The sink with an object store that is late, stale or away, and with nodes that forget everything."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from crash_matrix.steps import describe
from fakes.cold_model import view_of
from fakes.object_world import PREFIX, ObjectWorld
from fakes.sink_world import SETTINGS, Stepper
from timetier.cluster.infra.object_stores.store import ObjectInfo, Trouble, store_error
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.model.placement.cold_rebalancing import finished
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.operations.sink import run_record
from timetier.cluster.operations.sink.block_moves import MoveReport, move_blocks
from timetier.cluster.operations.sink.plan import CutOffs

GRACE_S = 600.0
GRACE = replace(SETTINGS, orphan_grace_s=GRACE_S)
ONE_FILE = replace(SETTINGS, file_bytes=1 << 20, piece_bytes=1 << 14, scan_bytes=1 << 16)
WEEK_S = 7 * 86_400

pytestmark = pytest.mark.long


def with_store(folder: Path, test: Callable[[ObjectWorld], Awaitable[None]]) -> None:
    """Run a test after a first run. The items must be as expected at its end."""

    async def body() -> None:
        world = ObjectWorld(folder)
        await world.start()
        try:
            world.load(3, 12)
            assert (await world.run(settings=ONE_FILE)).errors == []
            await asyncio.wait_for(test(world), 600)
            world.check()
        finally:
            await world.stop()

    asyncio.run(body())


def named(world: ObjectWorld) -> set[str]:
    return {block.file for link in world.storage.all_links() for block in link.blocks}


def list_as_now(world: ObjectWorld) -> None:
    """Have all listings show what exists now."""
    then = {key: len(data) for key, data in world.objects.objects.items()}

    async def stale(folder: str, after: str = "", limit: int = 1_000) -> list[ObjectInfo]:
        keys = sorted(key for key in then if key.startswith(f"{folder}/") and key > f"{folder}/{after}")
        return [ObjectInfo(key.partition("/")[2], then[key], 0.0) for key in keys[:limit]]

    vars(world.objects)["list"] = stale


def list_truly(world: ObjectWorld) -> None:
    del vars(world.objects)["list"]


def lose_next_put(world: ObjectWorld) -> Callable[[], None]:
    """Let the next PUT of a file fail after it took effect. Return a function by which it takes effect once more."""
    late: dict[str, bytes] = {}

    async def after(kind: str, key: str) -> None:
        if kind == "put" and "/" in key and not late:
            late[key] = world.objects.objects.pop(key)
            raise store_error("slow", "no answer")

    world.objects.after = after
    return lambda: world.objects.objects.update(late)


async def held_before_links(world: ObjectWorld) -> Stepper:
    """Return a run that has written a file, and whose links are on their way."""
    world.load(3, 2, start=500)
    run = Stepper(world.script(settings=ONE_FILE), world.network.transport("held"))
    while describe(run.effect) != "write links":
        await run.step()
    return run


async def order_move(world: ObjectWorld, prefix: ObjectPrefix | None) -> None:
    await world.change(world.shape.admitting_cold(1, prefix))
    await world.change(world.shape.with_cold_rebalancing(world.shape.moving_cold(1, prefix)))


async def move(world: ObjectWorld, runs: int = 1, **options: Any) -> MoveReport:
    """Return the report of the first run that is done, or of the last one."""
    for _ in range(runs):
        world.now_s += 1
        settled = {"run": "move", "now_us": int(world.now_s * 1e6), "settings": ONE_FILE, **options}
        script = move_blocks(view_of(world.shape, int(world.now_s)), **settled)
        report = await drive(script, world.network.transport("mover"))
        if report.is_done:
            break
    return report


# ---------------------------------------------------------------- writing and reading


@pytest.mark.parametrize("down", [(), ("cold-0-0",), ("cold-0-0", "cold-0-1")])
def test_one_node_is_enough_to_write_rewrite_remove_and_check(tmp_path: Path, down: tuple[str, ...]) -> None:
    async def test(world: ObjectWorld) -> None:
        world.merges = False
        for node in down:
            await world.stop(node)
        world.load(3, 12, start=1)
        world.objects.asked.clear()
        report = await world.run(settings=ONE_FILE, check_files=True)
        assert (report.errors, report.rows, report.removed_files, report.missing_copies) == ([], 36, 1, 0)
        assert report.files == world.objects.count("put", "group-") == 1
        assert world.file_names() == named(world)

    with_store(tmp_path, test)


def test_a_node_that_dies_within_a_file_is_followed_by_the_next(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        world.load(3, 12, start=500)
        run = Stepper(world.script(settings=replace(ONE_FILE, piece_bytes=1_000)), world.network.transport("sink"))
        while describe(run.effect) != "copy to cold-0-0, last piece":
            await run.step()
        await world.stop("cold-0-0")
        report = await run.finish()
        assert (report.errors, report.rows, world.hot_rows()) == ([], 36, 0)

    with_store(tmp_path, test)


def test_the_blocks_of_a_bucket_are_read_together(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        links = world.storage.all_links()
        buckets = len({link.bucket for link in links})
        assert len(links) > buckets
        await order_move(world, None)
        world.objects.asked.clear()
        assert (await move(world, settings=replace(ONE_FILE, orphan_grace_s=GRACE_S))).moved_bytes
        assert world.objects.count("get", "group-") <= buckets + 2, "and the file's footer"

    with_store(tmp_path, test)


@pytest.mark.parametrize(("trouble", "kind"), [("away", ""), ("throttled", "get"), ("denied", "put")])
def test_with_the_store_in_trouble_the_sink_waits_and_items_expire(tmp_path: Path, trouble: Trouble, kind: str) -> None:
    policy = TablePolicy(per_second=1, cold_after=100, window=50, retention=1_000)

    async def test(world: ObjectWorld) -> None:
        async def before(asked: str, key: str) -> None:
            if not kind or (asked == kind and "/" in key):
                raise store_error(trouble, "the true reason")

        world.load(12, 12, start=1, step=20)
        await world.run()
        world.load(12, 12, start=2, step=20)
        world.objects.before = before
        for at in range(3):
            world.objects.asked.clear()
            report = await world.run(policy=policy, now_us=1_120_000_000 + at)
            (error,) = report.errors
            assert error.startswith(f"the sink waits for {PREFIX.url}: ") and error.count("the true reason") == 1
            assert len(world.objects.asked) < 200
            assert all(min(items) >= item_key(120) for items in world.visible().values())
            record, _ = await drive(
                run_record.read_record(view_of(world.shape, 0), SETTINGS), world.network.transport("x")
            )
            assert (record.state, record.unclean) == (run_record.CLEAN, [])
        world.remember()
        world.objects.before = None
        world.skipped_s += 10  # the longest pause of a node's circuit breaker
        assert [(await world.run(policy=policy, now_us=1_121_000_000 + at)).errors for at in range(2)] == [[], []]
        assert world.file_names() == named(world)

    with_store(tmp_path, test)


def test_a_file_is_missing_if_it_can_not_be_read_whatever_the_listing_says(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        world.merges = False
        (old,) = named(world)
        list_as_now(world)
        world.load(3, 2, start=500)
        await world.run(settings=ONE_FILE)
        report = await world.run(check_files=True)
        assert (report.errors, report.missing_copies) == ([], 0)
        list_truly(world)
        data = world.objects.objects.pop(f"group-0/{old}")
        report = await world.run(check_files=True)
        assert report.missing_copies == 1
        assert f"lacks 1 file that links name, such as {old}" in report.errors[0]
        world.objects.objects[f"group-0/{old}"] = data

    with_store(tmp_path, test)


# ---------------------------------------------------------------- garbage


def test_links_in_flight_are_fenced_although_no_listing_shows_their_file(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        list_as_now(world)
        held = await held_before_links(world)
        links = named(world)
        report = await world.run(cut_offs=CutOffs(0, 0))
        assert (report.errors, report.removed_files) == ([], 1)
        await held.finish()
        assert named(world) == links == world.file_names()

    with_store(tmp_path, test)


def test_links_in_flight_are_fenced_if_the_record_had_no_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: ObjectWorld) -> None:
        monkeypatch.setattr(run_record, "MAX_LOST", 0)
        list_as_now(world)
        held = await held_before_links(world)
        links = named(world)
        assert (await world.run(cut_offs=CutOffs(0, 0))).errors == []
        await held.finish()
        assert named(world) == links

    with_store(tmp_path, test)


def test_a_put_in_doubt_is_looked_for_once_and_any_other_leak_weekly(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        world.merges = False

        async def lists(after_s: float) -> int:
            world.now_s += after_s
            run, count = Stepper(world.script(settings=GRACE), world.network.transport("sink")), 0
            while run.report is None:
                count += describe(run.effect) == "FileList"
                await run.step()
            assert run.report.errors == []
            return count

        arrive = lose_next_put(world)
        world.load(3, 2, start=500)
        assert (await world.run(settings=ONE_FILE)).rows == 6
        world.load(3, 2, start=501)
        world.objects.objects["group-0/notes.txt"] = b"somebody else's"
        assert (await world.run(settings=replace(ONE_FILE, orphan_grace_s=GRACE_S))).waiting_files == 1
        assert [await lists(after_s) for after_s in (10, GRACE_S + 10, 10)] == [0, 1, 0]
        assert world.file_names() == named(world) | {"notes.txt"}
        arrive()
        assert [await lists(after_s) for after_s in (WEEK_S / 2, WEEK_S / 2, GRACE_S + 10)] == [0, 1, 0]
        assert world.file_names() == named(world) | {"notes.txt"}

    with_store(tmp_path, test)


def test_a_stale_run_at_nodes_that_forgot_its_successor_changes_nothing(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        world.load(3, 12, start=1)
        stale = Stepper(world.script(settings=ONE_FILE), world.network.transport("stale"))
        while describe(stale.effect) != "copy to cold-0-0, last piece":
            await stale.step()
        await world.run(settings=ONE_FILE)
        await world.stop()
        await world.start()
        assert (await stale.finish()).fenced
        assert world.file_names() == named(world)

    with_store(tmp_path, test)


# ---------------------------------------------------------------- moves


def test_blocks_move_to_disks_and_back(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        for prefix, old in ((None, 0), (PREFIX, 1)):
            await order_move(world, prefix)
            assert (await move(world, 4)).is_done
            assert (bool(world.file_names()), bool(world.files())) == (prefix is not None, prefix is None)
            assert world.shape.cold_rebalancing is not None
            await world.stop(*world.shape.cold_nodes(old))
            await world.change(world.shape.with_cold_rebalancing(finished(world.shape.cold_rebalancing)))
            world.load(3, 2, start=1 + old)
            assert (await world.run(check_files=True)).errors == []
            world.check()

    with_store(tmp_path, test)


def test_a_group_leaves_only_after_what_no_listing_shows(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        objects, world.objects.objects = world.objects.objects, {}
        list_as_now(world)
        world.objects.objects = objects
        grace = replace(ONE_FILE, orphan_grace_s=GRACE_S)
        held = await held_before_links(world)
        await order_move(world, None)
        report = await move(world, 3, settings=grace)
        assert (report.is_done, report.old_files, report.errors) == (False, 2, ())
        assert "may still take effect" in report.waits_for
        await held.finish()
        world.now_s += GRACE_S + 10
        await world.stop("cold-0-2")
        assert not (await move(world, 2, settings=grace)).is_done, "that node may still accept a file"
        await world.start()
        assert (await move(world, settings=grace)).is_done
        assert world.file_names() == set()

    with_store(tmp_path, test)


def test_a_copy_changes_nothing_under_the_prefix_and_can_move_away(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        world.stamp, objects = "copy", dict(world.objects.objects)
        world.load(3, 2, start=1)
        (error,) = (await world.run(check_files=True)).errors
        assert "does not own" in error
        await order_move(world, None)
        assert (await move(world, 4)).is_done
        assert (await world.run()).errors == []
        assert (world.objects.objects, world.hot_rows()) == (objects, 0)
        world.objects.objects.clear()

    with_store(tmp_path, test)


def test_a_move_to_a_store_that_is_away_reads_nothing(tmp_path: Path) -> None:
    async def test(world: ObjectWorld) -> None:
        await order_move(world, None)
        assert (await move(world, 4)).is_done
        await order_move(world, PREFIX)
        world.objects.trouble = "away"
        report = await move(world)
        assert (report.is_done, report.moved_bytes, len(report.errors)) == (False, 0, 1)
        world.objects.trouble = None
        assert (await move(world, 4)).is_done

    with_store(tmp_path, test)
