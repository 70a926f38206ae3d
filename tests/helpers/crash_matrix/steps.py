"""Ends a run of the sink between any two of its steps, and checks the data afterwards.

A run is a script that yields its effects one by one. So it can be ended, or held, after each of them, and its messages
can be delivered later. The run does everything that a run can do: sink rows, merge late writes, deletes and a wipe,
merge old windows, remove and rewrite files. After each accident the next run must restore a correct state: every item
is found, its blocks verified; only files that links refer to are left; no error occurred.
"""

from __future__ import annotations

import asyncio
import itertools
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from fakes.cold_model import BUCKETS, TABLE
from fakes.object_world import MinioWorld
from fakes.sink_world import SETTINGS, SinkWorld, Stepper, UnsyncedFiles
from servers.minio_server import S3Server
from timetier.cluster.infra.scripting.effects import Call, Sleep
from timetier.cluster.model.blocks.erasure_rounds import run_timeline
from timetier.cluster.model.keys import bucket_of, is_system, timeline_key
from timetier.cluster.model.messages import DELETE, AskVersions, FileRemove, FileWrite, Write
from timetier.cluster.operations.sink.report import SinkReport

ENDED = "ended"  # its last effect was executed, but the result was never processed
LATE = "late"  # its last messages arrive after the next run
MIDST = "midst"  # its last messages arrive during the next run
PAUSED = "paused"  # it resumes after the next run
BESIDE = "beside"  # it continues immediately, concurrently with another run
ACCIDENTS = (ENDED, LATE, MIDST, PAUSED, BESIDE)

_BEFORE = replace(SETTINGS, min_live_share=0.7, merge_files=3, scan_bytes=3_000, piece_bytes=8_000, merge_windows=())
_SETTINGS = replace(_BEFORE, merge_windows=(3,), merge_every_s=0)


@dataclass(frozen=True, slots=True)
class StepRow:
    """One line of the matrix.

    `left`: files without a link right after the accident; `removed`: files removed by the next run, of which `orphans`
    were never linked; `rows`: rows that the next run sank; `fenced`: how the run with the accident ended, if it
    continued.
    """

    step: int
    what: str
    accident: str
    left: int
    removed: int
    orphans: int
    rows: int
    fenced: str
    wrong: str

    def to_dict(self) -> dict[str, object]:
        """Return the fields, ready for JSON."""
        return asdict(self)


def crash_matrix(
    accidents: tuple[str, ...] = ACCIDENTS, every: int = 1, minio: S3Server | None = None, only: Collection[str] = ()
) -> Iterator[StepRow]:
    """Yield all lines, step by step.

    `ENDED` happens at every step, each other accident only at one in `every` steps, in turns. `minio`: has the cold
    files in place of disks. `only`: just the first step with each of these descriptions.
    """
    with tempfile.TemporaryDirectory(prefix="tt-crash-") as name:
        first = Path(name) / "prepared"
        world = SinkWorld(first, files=UnsyncedFiles()) if minio is None else MinioWorld(first, minio)
        prepared = asyncio.run(_prepared(world))
        described = asyncio.run(_described(prepared.copy(Path(name) / "whole"))) if only else []
        for turn, step in enumerate(sorted(described.index(what) + 1 for what in only) or itertools.count(1), 1):
            for number, accident in enumerate(accidents):
                if accident != ENDED and (turn + number) % every:
                    continue
                folder = Path(name) / f"{step}-{accident}"
                row = asyncio.run(asyncio.wait_for(_one(prepared, folder, step, accident), 600))
                shutil.rmtree(folder)
                if row is None:
                    return
                yield row


async def _prepared(world: SinkWorld) -> SinkWorld:
    """Return a stopped cluster with work of every kind, to be copied for each accident."""
    await world.start()
    try:
        await _prepare(world)
    finally:
        await world.stop()
    return world


async def _described(world: SinkWorld) -> list[str]:
    """Return the steps of a run without an accident."""
    await world.start()
    try:
        run, steps = Stepper(world.script(settings=_SETTINGS), world.network.transport("sink")), []
        while run.report is None:
            steps.append(describe(run.effect))
            await run.step()
        return steps
    finally:
        await world.stop()


async def _one(prepared: SinkWorld, folder: Path, step: int, accident: str) -> StepRow | None:
    """Run one accident; None if the run has fewer steps."""
    world = prepared.copy(folder)
    await world.start()
    try:
        run = Stepper(world.script(settings=_SETTINGS), world.network.transport("sink"))
        for _ in range(step - 1):
            await run.step()
            if run.report is not None:
                return None
        what = describe(run.effect)
        if accident == ENDED:
            await run.perform()
        left = len(world.file_names() - _named(world))
        following = await _go_on(world, run, accident)
        return StepRow(
            step,
            what,
            accident,
            left,
            following.removed_files,
            following.orphans_removed,
            following.rows,
            run.report.fenced if run.report is not None else "",
            await _wrong(world, run, following, beside=accident == BESIDE),
        )
    finally:
        await world.stop()


async def _go_on(world: SinkWorld, run: Stepper, accident: str) -> SinkReport:
    """Continue after the accident, and return the report of the next run."""
    following = Stepper(world.script(settings=_SETTINGS), world.network.transport("next"))
    if accident == ENDED:
        run.crash()
        return await following.finish()
    if accident == BESIDE:
        while following.report is None or run.report is None:
            for one in (following, run):
                if one.report is None:
                    await one.step()
        return following.report
    if accident == PAUSED:
        report = await following.finish()
        await run.finish()
        return report
    run.crash()
    steps = 8 if accident == MIDST else sys.maxsize
    while following.report is None and steps:
        await following.step()
        steps -= 1
    await run.perform()
    return await following.finish()


async def _wrong(world: SinkWorld, run: Stepper, following: SinkReport, *, beside: bool) -> str:
    """Return the first problem found, after one more run; "" if there is none."""
    if world.visible() != world.expected:
        return "items are not what they were"
    first = run.report  # a concurrent run may end before the other begins
    if first is not None and not (first.fenced or first.epoch > following.epoch or (beside and not first.errors)):
        return f"the run that was overtaken was not fenced: {first.errors}"
    if following.errors and not following.fenced:
        return f"the next run: {following.errors[0]}"
    reports = [await world.run(settings=_SETTINGS) for _ in range(2)]
    errors = [error for report in reports for error in report.errors]
    if errors:
        return f"a later run: {errors[0]}"
    if world.visible() != world.expected:
        return "items are not what they were, after a later run"
    if world.hot_rows():
        return f"{world.hot_rows()} rows have not sunk"
    if not wiped_owner_is_gone(world):
        return "rows that were wiped are still in a block"
    if len({(link.bucket, link.window_start // 150) for link in world.storage.all_links()}) < len(
        world.storage.all_links()
    ):
        return "old windows are not merged"
    if world.file_names() != _named(world):
        return f"garbage is left: {sorted(world.file_names() - _named(world))}"
    return ""


async def _prepare(world: SinkWorld) -> None:
    """Prepare a cluster with work of every kind, after a run that has crashed."""
    storage = world.storage
    world.load(4, 12)
    await world.run(settings=_BEFORE)
    for at in range(6):
        storage.put(b"owner-2", 3 + 9 * at, b"between", 2)
    await world.run(settings=_BEFORE)  # it replaces blocks
    crashed = Stepper(world.script(settings=_BEFORE), world.network.transport("crashed"))
    storage.put(b"owner-0", 2, b"late", 3)
    while describe(crashed.effect) != "write links":
        await crashed.step()
    crashed.crash()
    storage.delete(b"owner-1", 70, 3)
    storage.wipe(b"owner-3")
    for at in range(12):
        storage.put(b"other", at * 9, b"x", 3)
    world.remember()


def wiped_owner_is_gone(world: SinkWorld) -> bool:
    """Return whether no block holds a row of the owner that `_prepare` has wiped."""
    bucket = bucket_of(timeline_key(TABLE, b"owner-3", world.shape.buckets))
    blocks = [block for link in world.storage.links(bucket) for block in link.blocks]
    return not any(world.read(block).rows_of(b"owner-3")[0] for block in blocks)


def _named(world: SinkWorld) -> set[str]:
    return {block.file for link in world.storage.all_links() for block in link.blocks}


def describe(effect: list[Call] | Sleep, buckets: int = BUCKETS) -> str:
    """Return a short description of an effect. `buckets`: number of buckets of the cluster."""
    if isinstance(effect, Sleep):
        return "rest"
    message, node = effect[0].message, effect[0].node
    if isinstance(message, Write):
        if not is_system(message.timelines[0]):
            return "write the record"
        if DELETE in message.kinds:
            return "write merged links"
        return "fence buckets" if message.if_version == b"\xff" * len(message.if_version) else "write links"
    if isinstance(message, FileWrite):
        return f"copy to {node}" + (", last piece" if message.last else "")
    if isinstance(message, FileRemove):
        return "remove files" if message.files else "announce the epoch"
    if isinstance(message, AskVersions):
        return "check the epoch" if message.timelines == [run_timeline(buckets)] else "ask for versions"
    return type(message).__name__
