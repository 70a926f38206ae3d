"""A run with a subtask for each cold group: a group that is down holds up only its own work; old tasks are fenced."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
from clusters.many_groups import SUNK_BEFORE, ManyGroups, play
from clusters.storage_cluster import DAY_US, POLICY
from clusters.three_tiers import SINK
from fakes.pickled_tasks import PickledTasks
from support.markers import files_with, marker
from timetier.cluster.access.chunks.notes import notes_timeline, write_notes
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.rate_limits import RateLimits
from timetier.cluster.model.blocks.erasure_rounds import run_timeline
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import FileRemove, FileWrite, Message, Write
from timetier.cluster.model.placement.cold_rebalancing import ColdRebalancing
from timetier.cluster.operations.sink import in_subtasks
from timetier.cluster.operations.sink.in_subtasks import SinkWork, find_absent, sink_in_subtasks
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.report import SinkReport
from timetier.cluster.operations.sink.run import TableSink
from timetier.cluster.operations.sink.run_record import read_record
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.cluster.operations.sink.storage_calls import strong_links

OWNERS = [f"u{number}" for number in range(32)]
WITHIN_S = 600.0
SECOND_SHARE = "sink of cold group 1"
RECORD = run_timeline(256)
FIVE_GROUPS = {"storage_groups": 5, "cold_groups": 5}  # then the notes of chunks are not beside the record

pytestmark = pytest.mark.long


class Runs:
    """Runs of the sink on a cluster. `skipped_s`: by how much their clock is ahead. Unless `sinks`, they only erase."""

    def __init__(self, cluster: ManyGroups) -> None:
        self.cluster = cluster
        self.skipped_s = 0.0
        self.sinks = True
        self._numbers = itertools.count()
        self._began_us = time.time_ns() // 1_000 - int(cluster.now() * 1e6)

    async def run(
        self, tasks: PickledTasks | None = None, *, settings: SinkSettings = SINK, policy: Any = POLICY, **work: Any
    ) -> SinkReport:
        cluster = self.cluster
        now_us = self._began_us + int((cluster.now() + self.skipped_s) * 1e6)
        table = TableSink(b"t", policy, chosen_cut_offs(policy, now_us, before=SUNK_BEFORE, by_event_time=True))
        absent = await cluster.run(find_absent(cluster.store.view, settings))
        report = await sink_in_subtasks(
            tasks or PickledTasks(cluster),
            [table] if self.sinks else [],
            run=f"run{next(self._numbers)}",
            now_us=now_us,
            settings=settings,
            work=SinkWork(erase_within_s=WITHIN_S, **work),
            absent=absent,
        )
        await asyncio.sleep(0.5)
        return report

    async def fill(self) -> SinkReport:
        """Sink a marker and another item of each owner."""
        await self.cluster.table.put_many([(one, at, secret(one, at)) for one in OWNERS for at in (1, 2)])
        await self.cluster.agree()
        report = await self.run()
        assert (report.errors, report.rows) == ([], 2 * len(OWNERS))
        return report

    def kept(self, owners: list[str]) -> list[str]:
        """Return the owners whose first item is in some cold file."""
        return list(filter(self.files_of, owners))

    def files_of(self, owner: str) -> list[Path]:
        return [path for folder in self.cluster.folder.glob("cold-*") for path in files_with(folder, secret(owner, 1))]

    async def garbage(self) -> set[str]:
        links = await self.cluster.run(strong_links(self.cluster.store.view, range(256), SINK))
        named = {block.file for its in links.values() for link in its for block in link.blocks}
        return {path.name for path in self.cluster.folder.glob("cold-*/disk-*/*.arrow")} ^ named

    def other_storage_group(self) -> str:
        """Return a storage group without the sink's record."""
        groups = (f"storage group {group}" for group in range(self.cluster.topology.storage_groups))
        return next(group for group in groups if group not in self.cluster.groups_of(RECORD))


def secret(owner: str, timestamp: int) -> bytes:
    return marker(int(owner[1:]) * 1_000 + timestamp)


def after(count: int, kind: type[Message] = Message) -> Callable[[Message], bool]:
    """Return a function that is true for a message of a kind once so many have passed."""
    numbers = itertools.count()
    return lambda message: isinstance(message, kind) and next(numbers) == count


@pytest.mark.parametrize(("storage", "cold"), [(1, 3), (4, 2), (2, 4)])
def test_each_item_sinks_to_its_cold_group_whatever_the_numbers_of_groups(
    tmp_path: Path, storage: int, cold: int
) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs = Runs(cluster)
        report = await runs.fill()
        assert list(report.erased_by_cold_group) == [str(group) for group in range(cold)]
        for owner in OWNERS:
            (path,) = runs.files_of(owner)
            assert f"cold group {path.parts[-3].split('-')[1]}" in cluster.groups_of(
                timeline_key(b"t", owner.encode(), 256)
            )
        pages = await cluster.table.timelines(OWNERS)
        assert [[item.value for item in page.items] for page in pages] == [[secret(o, 2), secret(o, 1)] for o in OWNERS]
        assert (await runs.run()).rows == 0 and not await runs.garbage()

    play(tmp_path, steps, storage_groups=storage, cold_groups=cold)


def test_each_group_but_that_of_the_record_holds_up_only_its_own_work(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs = Runs(cluster)
        await runs.fill()
        groups = [f"{tier} group {number}" for tier in ("storage", "cold") for number in range(5)]
        groups.remove(max(cluster.groups_of(RECORD)))
        for at, down in enumerate(groups, 3):
            others, _ = cluster.split(OWNERS, down)
            await cluster.table.put_many([(one, 1, secret(one, 1)) for one in OWNERS])
            assert not (await runs.run()).errors
            await cluster.table.delete_many([(one, 1) for one in OWNERS])
            await cluster.table.put_many([(one, at, b"new") for one in OWNERS])
            runs.skipped_s += WITHIN_S
            with cluster.down(down, "gone" if at % 2 else "answers pings"):
                report = await runs.run()
            assert down in report.errors[0], report.errors
            assert report.rows == 2 * len(others) and not runs.kept(others)
            behind = [group for group, time_s in report.erased_by_cold_group.items() if time_s == report.erased_before]
            assert behind == [down[-1]] and report.erasure_waits_for[0].startswith(f"cold group {down[-1]}")
            cluster.store = cluster.connect()
            caught_up = await runs.run()
            assert not caught_up.errors and not runs.kept(OWNERS) and caught_up.erased_before > report.erased_before

    play(tmp_path, steps, **FIVE_GROUPS)


def test_policies_hold_in_the_other_groups(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs, now_us = Runs(cluster), time.time_ns() // 1_000
        await runs.fill()
        await cluster.table.put_many([(one, now_us + at, b"new") for one in OWNERS for at in range(3)])
        others, own = cluster.split(OWNERS, down := runs.other_storage_group())
        with cluster.down(down):
            report = await runs.run(policy=msgspec.structs.replace(POLICY, retention=90 * DAY_US))
            assert len(report.errors) == 1 and down in report.errors[0]
            assert {len(page.items) for page in await cluster.table.timelines(others)} == {3}
            await runs.run(policy=msgspec.structs.replace(POLICY, keep_last=1))
            assert {len(page.items) for page in await cluster.table.timelines(others)} == {1}
        assert {len(page.items) for page in await cluster.connect().table("t").timelines(own)} == {5}

    play(tmp_path, steps)


def test_a_round_that_has_left_out_a_group_does_not_count(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs = Runs(cluster)
        others, own = cluster.split(OWNERS, down := runs.other_storage_group())
        for owners in (others, own):  # so that they share no file
            await cluster.table.put_many([(one, at, secret(one, at)) for one in owners for at in (1, 2)])
            before = await runs.run()
        await cluster.table.delete_many([(one, 1) for one in OWNERS])
        runs.skipped_s, runs.sinks = WITHIN_S, False
        with cluster.down(down, "gone"):
            report = await runs.run()
        assert not runs.kept(others) and report.erased_before == before.erased_before
        assert any(down in reason for reason in report.erasure_waits_for)
        cluster.store = cluster.connect()
        report = await runs.run()
        assert not runs.kept(OWNERS) and report.erased_before > before.erased_before, "at once, not half a period later"

    play(tmp_path, steps, cold_groups=1)


def test_a_round_counts_without_the_notes_of_chunks_only_if_there_never_was_one(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs = Runs(cluster)
        before, down = await runs.fill(), max(cluster.groups_of(notes_timeline(cluster.store.view)))
        assert down not in cluster.groups_of(RECORD)
        await cluster.run(write_notes(cluster.store.view, [timeline_key(b"t", b"u1", 256)], 5.0))
        runs.skipped_s += WITHIN_S
        with cluster.down(down, "gone"):
            assert (await runs.run()).erased_by_cold_group == before.erased_by_cold_group
        cluster.store = cluster.connect()
        assert (await runs.run()).erased_before > max(before.erased_by_cold_group.values())

    play(tmp_path, steps, **FIVE_GROUPS)


def test_a_run_that_is_not_divided_erases_the_other_cold_groups(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs = Runs(cluster)
        before = await runs.fill()
        cluster.change_topology(cold_rebalancing=ColdRebalancing(1, 3, 3, 2, paused=True))
        others = cluster.split(OWNERS, "cold group 1")[0]
        # nor those whose blocks are still there, or are to leave their group
        routing = cluster.store.view.routing
        buckets = {one: int.from_bytes(timeline_key(b"t", one.encode(), 256)[:4], "big") for one in others}
        others = [one for one in others if routing.cold_group_with(buckets[one], -1) == 0]
        await cluster.table.delete_many([(one, 1) for one in others])
        runs.skipped_s, runs.sinks = WITHIN_S, False
        with cluster.down("cold group 1", "gone"):
            report = await runs.run(check_files=True)
        assert others and not runs.kept(others) and report.erased_before == before.erased_before
        assert not (await cluster.run(read_record(cluster.store.view, SINK)))[0].sections

    play(tmp_path, steps, storage_groups=1, cold_groups=3)


def test_the_record_is_joined_and_split_again_with_all_that_it_knows(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs, patient = Runs(cluster), replace(SINK, orphan_grace_s=30.0)
        await runs.fill()
        for first, then in ((runs.run, cluster.sink), (None, runs.run)):
            await cluster.table.put_many([(one, 3, b"replaces the blocks") for one in OWNERS])
            with nullcontext() if first else mock.patch.object(in_subtasks, "_groups_with_subtasks", return_value=[]):
                report = await runs.run(settings=patient)
            assert report.waiting_files and await runs.garbage()
            assert bool(report.erased_by_cold_group) == bool(first)
            await then()
            assert not await runs.garbage()

    play(tmp_path, steps, storage_groups=2)


def test_a_task_that_outlives_its_run_is_fenced(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs, changes = Runs(cluster), list[Message]()
        await runs.fill()
        for has_ended in (False, True):
            await cluster.table.put_many([(one, 3, b"late") for one in OWNERS])
            await cluster.agree()
            tasks = PickledTasks(cluster, SECOND_SHARE, after(0))
            if has_ended:  # the task counts as failed
                tasks._task = _failing_again(tasks._task)  # type: ignore[method-assign]
                assert "cold group 1 has not ended" in (await runs.run(tasks)).errors[0]
            else:  # the run is killed, and the next one has yet to start its tasks
                tasks.repeats = False
                first = asyncio.create_task(runs.run(tasks))
                await tasks.paused.has_paused.wait()
                await asyncio.sleep(5)
                first.cancel()
                later = PickledTasks(cluster, SECOND_SHARE, after(0))
                later.repeats = False
                second = asyncio.create_task(runs.run(later))
                await later.paused.has_paused.wait()
                await asyncio.sleep(5)
            cluster.seen = lambda _, one: (
                changes.append(one) if isinstance(one, Write | FileWrite | FileRemove) else None
            )
            assert (await tasks.wake()).fenced and not changes
            cluster.seen = lambda _node, _message: None
            if not has_ended:
                assert (await later.wake()).rows
                second.cancel()

    play(tmp_path, steps, storage_groups=2)


def _failing_again(task: Callable[..., Any]) -> Callable[..., Any]:
    async def fail_later(subtask: Any, attempt: int, *more: Any) -> Any:
        if attempt:
            raise Unavailable("it was lost")
        return await task(subtask, attempt, *more)

    return fail_later


@pytest.mark.parametrize("every", [25, pytest.param(1, marks=pytest.mark.full)])
def test_a_task_may_die_or_pause_at_any_step_beside_the_others(tmp_path: Path, every: int) -> None:
    """The crash matrix of subtasks. The task goes on after its subtask was repeated, after the next run, or never."""

    async def steps(cluster: ManyGroups) -> None:
        runs = Runs(cluster)
        await runs.fill()
        for number, step in enumerate(itertools.count(0, every)):
            value = b"value %d" % step
            await cluster.table.put_many([(one, 3, value) for one in OWNERS[:8]])
            await cluster.agree()
            tasks = PickledTasks(cluster, SECOND_SHARE, after(step))
            assert not (await runs.run(tasks)).errors
            if tasks.zombie is None:
                assert step > 40, "the share has that many steps"
                return
            if number % 3 == 1:
                assert not (await runs.run()).errors
            if number % 3 == 2:
                tasks.zombie.cancel()
            else:
                await tasks.wake()
            assert not (await runs.run()).errors and not await runs.garbage(), step
            for owner, page in zip(OWNERS, await cluster.table.timelines(OWNERS), strict=True):
                assert [item.value for item in page.items] == [value] * (owner in OWNERS[:8]) + [
                    secret(owner, 2),
                    secret(owner, 1),
                ]

    play(tmp_path, steps, storage_groups=3)


def test_a_rate_limit_is_for_all_subtasks_together(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        runs, calls = Runs(cluster), list[Message]()
        await cluster.table.put_many([(one, 1, b"x") for one in OWNERS])
        cluster.seen = lambda node, message: calls.append(message) if node.startswith("storage") else None
        seconds, report = await cluster.timed(
            runs.run(settings=replace(SINK, limits=RateLimits(storage_reads_per_s=10)))
        )
        assert report.rows == len(OWNERS) and 0.7 * len(calls) / 10 < seconds

    play(tmp_path, steps, cold_groups=4)
