"""Background jobs of the simulated cluster: the sink, drops, moves between groups, and readers of cold datasets."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec
from timetier.cluster.access.datasets.block_source import MAX_PARALLEL_READS, BlockSource
from timetier.cluster.access.datasets.live_blocks import LiveBlock, live_blocks, visible_rows
from timetier.cluster.access.datasets.overlays import OverlaySettings
from timetier.cluster.errors import (
    InvalidRequest,
    OutcomeUnknown,
    ProtocolError,
    TimeTierError,
    Unavailable,
)
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script, Sleep
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.blocks.block import decode_block
from timetier.cluster.model.blocks.striping import STRIPE_LIMITS, StripeLimits
from timetier.cluster.model.keys import (
    item_key,
    timeline_hash,
    timeline_key,
    timestamp_floor,
)
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.operations.scaling.mover import Mover, MoveSettings, finish_steps, move_buckets
from timetier.cluster.operations.scaling.placement_log import change, read_rebalancing
from timetier.cluster.operations.sink import script as sink_script
from timetier.cluster.operations.sink.block_moves import move_blocks
from timetier.cluster.operations.sink.cohorts import Cadence
from timetier.cluster.operations.sink.in_subtasks import SinkWork, find_absent, sink_in_subtasks
from timetier.cluster.operations.sink.ownership import check_prefix, claim_prefix, follow_folders
from timetier.cluster.operations.sink.plan import CutOffs, chosen_cut_offs
from timetier.cluster.operations.sink.settings import SinkSettings

from ..checks.consumer_copies import PURGES
from ..checks.datasets import Shown
from ..checks.large_values import OWNER
from ..plan import BASE_US, BUCKETS, TABLE, stream
from ..world import World
from .stalls import with_stalls
from .tasks import SimulatedTasks

Change = Callable[[Rebalancing | None], Rebalancing]
Work = Callable[[Any, Any, Callable[[], None]], Coroutine[Any, Any, None]]
"""What a process does, given its store, its random numbers and a function that ends it."""

SINK_TIMEOUT_S = 1.0
ERASE_WITHIN_S = 60.0  # shortens no grace; later runs continue the round of a purge that they have fenced
SCHEDULED_SHARE = 0.25  # of the seeds: their runs take the buckets in turns
CADENCE = Cadence(next_in_s=0.1, max_wait_s=7.0)
POLL_S = 0.02
MOVER_RUNS = 5  # after an order to change the store


class Jobs:
    """Runs the jobs, each as a process of its own. `sink_reports`: of the runs of the sink that have ended."""

    def __init__(self, world: World) -> None:
        self.running = 0
        self.sink_reports: list[sink_script.SinkReport] = []
        self._world = world

    def start(self, name: str, work: Work, killed_after_s: float = 0.0, *, counts: bool = True) -> None:
        """Start a process, and kill it after some time, unless that is 0. `counts`: it is expected to end by itself."""
        random = stream(self._world.plan.seed, name)
        boot = self._world.new_boot(name, random)
        self.running += counts

        def end() -> None:
            if not boot.dead:
                self._world.trace.note(name, "ends")
                self._world.end_boot(boot)
                self.running -= counts

        async def run() -> None:
            try:
                await work(self._world.connect(boot, random), random, end)
            except Exception as error:
                self._world.report("no unforeseen errors", f"{name}: {type(error).__name__}: {error}")
            finally:
                end()

        self._world.loop.spawn(boot, run())
        if killed_after_s:
            self._world.later(killed_after_s, end)

    # ------------------------------------------------------------ the sink

    def run_sink(
        self, name: str, killed_after_s: float = 0.0, *, purge: bool = False, days_on: int = 0, stall_s: float = 0.0
    ) -> None:
        """Run the sink once; kill it after some time, unless that is 0. Its report is added to `sink_reports`.

        `days_on`: as if it were that much later, but without erasure, which would find leaked files by itself.
        `stall_s`: how long it pauses before each write of links.
        """
        self.start(
            name, lambda store, random, _: self._sink(store, name, random, purge, days_on, stall_s), killed_after_s
        )

    async def _sink(self, store: Any, name: str, random: Any, purge: bool, days_on: int, stall_s: float) -> None:
        world = self._world
        now_us = world.wall_us(name) + days_on * 86_400_000_000
        world.counters[PURGES] += purge
        within_s = 0.0 if days_on else ERASE_WITHIN_S
        policy = world.topology.tables[TABLE]
        if days_on:  # retention rightly objects to such a clock
            policy = msgspec.structs.replace(policy, retention=0)
        cut_offs = chosen_cut_offs(policy, now_us, before=None, by_event_time=False)
        settings = self._sink_settings(random)
        longest_wait = CutOffs(cut_offs.event_before - 1_000_000, cut_offs.written_before - 1_000_000)
        cadence = None
        takes_all = purge or days_on or world.plan.shape.has_consumers  # whose backlogs shall reach the cold tier
        if not takes_all and stream(world.plan.seed, "scheduled").random() < SCHEDULED_SHARE:
            # The cut-offs stay, but so short a `cold_after` would leave no time for turns.
            cadence = CADENCE
            policy = msgspec.structs.replace(policy, cold_after=int(CADENCE.max_wait_s * policy.per_second))
        task = sink_script.TableSink(TABLE.encode(), policy, cut_offs, longest_wait)
        work, common = (
            SinkWork(False, within_s, purge, cadence),
            dict[str, Any]({"run": name, "now_us": now_us, "settings": settings}),
        )
        if world.plan.shape.in_subtasks:
            has_faults = name.removeprefix("sink-").isdigit() and not world.plan.shape.stays_down  # else it is at rest
            tasks = SimulatedTasks(self, store, name, random, has_faults=has_faults, stall_s=stall_s)
            absent = await drive(find_absent(store.view, settings), store.transport)
            report = await sink_in_subtasks(tasks, [task], work=work, absent=absent, **common)
        else:
            script = sink_script.sink(store.view, [task], **work._asdict(), **common)
            report = await drive(with_stalls(script, stall_s) if stall_s else script, store.transport)
        world.trace.note(name, f"ends: {report.to_json()}")
        self.sink_reports.append(report)
        world.counters["merged windows"] += report.merged_windows
        world.checks.all_links()

    def _sink_settings(self, random: Any) -> SinkSettings:
        shape = self._world.plan.shape
        owners = [*shape.owners, OWNER] if shape.has_large_values else shape.owners
        return SinkSettings(
            block_rows=shape.block_rows,
            stripes=StripeLimits(shape.stripe_bytes, 0, math.inf) if shape.stripe_bytes else STRIPE_LIMITS,
            file_bytes=1_000 if shape.merges else 2_000,
            merge_windows=(2, 4, 12) if shape.merges else (),
            merge_every_s=0.0,
            orphan_grace_s=self._world.checks.sinks.grace_s,
            scan_bytes=shape.scan_bytes,
            piece_bytes=700,
            call_timeout_s=SINK_TIMEOUT_S,
            write_timeout_s=2.0,
            back_off_s=0.05,
            min_live_share=random.choice([0.0, 0.5, 0.9]),
            merge_files=random.choice([2, 5]),
            min_block_bytes=random.choice([0, 0, 60, 300]),
            # A step of the horizon in all buckets would take most of a run's time.
            used_buckets=frozenset(timeline_hash(TABLE.encode(), owner.encode()) % BUCKETS for owner in owners),
        )

    # ------------------------------------------------------------ drops

    def drop_table(self, name: str, killed_after_s: float = 0.0) -> None:
        """Drop the table, and check that no item from before is left; kill that after some time, unless that is 0."""
        world = self._world

        async def work(store: Any, _random: Any, _end: Callable[[], None]) -> None:
            keys = [timeline_key(TABLE.encode(), owner.encode(), BUCKETS) for owner in world.plan.shape.owners]
            before = {key: world.checks.truth.of(key).version for key in keys}
            try:
                await store.drop_table(TABLE)
            except (Unavailable, OutcomeUnknown) as error:
                world.trace.note(name, f"gives up: {error}")
                return
            world.counters["drops"] += 1
            self.check_dropped(name, before)

        self.start(name, work, killed_after_s)

    def check_dropped(self, name: str, before: dict[bytes, int]) -> None:
        """Check that no item is left from these versions of timelines."""
        world = self._world
        for key, version in before.items():
            history, floor = world.checks.truth.of(key), timestamp_floor(world.checks.expiry.horizon_of(key))
            items = history.items(history.version)
            if left := [row for item, row in items.items() if row.version <= version and item >= floor]:
                world.report("a drop leaves no item", f"{name} has left {left}")

    # ------------------------------------------------------------ moves between groups

    def move_buckets(self, name: str, to: Change | None, killed_after_s: float = 0.0, killed_at: int = 0) -> None:
        """Change the placement log, unless `to` is None, and move buckets accordingly; kill that after some time.

        `killed_at`: or when it is about to publish this state, counted from its start; 0: not.
        """

        async def work(store: Any, random: Any, end: Callable[[], None]) -> None:
            async def publish(rebalancing: Rebalancing) -> None:
                await asyncio.sleep(random.uniform(0.0, 0.01))
                self._world.publish(rebalancing)

            settings = MoveSettings(first_batch=random.choice([8, 64, 64]), few=random.choice([0, 2]))
            if (shape := self._world.plan.shape).down_at_seal and name != "last mover":
                settings = MoveSettings(first_batch=shape.sealed_together, most_buckets=shape.sealed_together)
            try:
                mover = _DyingMover(store.view, settings, killed_at, end)
                if to is not None:
                    last, _ = await drive(read_rebalancing(store.view), store.transport)
                    before = [] if last is None or not last.sealed else [move_buckets(mover, store.transport, publish)]
                    # Like the actor that moves buckets: whoever has sealed this batch may be dead.
                    rebalancing, *_ = await asyncio.gather(drive(change(store.view, to), store.transport), *before)
                    self._world.trace.note(name, f"begins {rebalancing}")
                last = await move_buckets(mover, store.transport, publish)
                self._world.trace.note(name, f"has moved {last}")
            except (Unavailable, InvalidRequest) as error:
                self._world.trace.note(name, f"gives up: {error}")

        self.start(name, work, killed_after_s)

    def stand_in(self, name: str, killed_after_s: float = 0.0) -> None:
        """Finish the steps that dead movers leave unfinished, like the Router; die after some time."""

        async def publish(rebalancing: Rebalancing) -> None:
            self._world.publish(rebalancing)

        async def work(store: Any, random: Any, _: Callable[[], None]) -> None:
            while True:
                rebalancing = self._world.topology.rebalancing
                if rebalancing is not None and rebalancing.is_under_way and not rebalancing.paused:
                    try:
                        await finish_steps(Mover(store.view), store.transport, publish)
                    except (Unavailable, ProtocolError) as error:
                        self._world.trace.note(name, f"gives up: {error}")
                await asyncio.sleep(random.uniform(0.0, 0.2))

        self.start(name, work, killed_after_s, counts=False)

    def move_blocks(self, name: str, killed_after_s: float = 0.0) -> None:
        """Move blocks between cold groups once; kill that after some time, unless that is 0."""

        self.start(name, lambda store, random, _: self._move_blocks(store, name, random), killed_after_s)

    async def _move_blocks(self, store: Any, name: str, random: Any) -> None:
        rebalancing = store.view.routing.topology.cold_rebalancing
        now_us, settings = self._world.wall_us(name), self._sink_settings(random)
        report = await drive(move_blocks(store.view, run=name, now_us=now_us, settings=settings), store.transport)
        self._world.trace.note(name, f"ends: {report}")
        if report.is_done and rebalancing is not None:
            self._world.finish_cold(rebalancing.version)
        self._world.checks.all_links()

    # ------------------------------------------------------------ object stores

    def change_store(self, name: str, url: str, groups: int, killed_after_s: float = 0.0) -> None:
        """Move the cold tier to a prefix, or to disks if `url` is "", as `timetier scale` and the block mover do."""
        world, prefix = self._world, ObjectPrefix(url) if url else None
        try:
            world.admit_cold(groups, prefix)
        except InvalidRequest as error:
            world.trace.note(name, f"gives up: {error}")
            return
        start = next(one.start for one in world.topology.placements if one.prefix == prefix)

        async def work(store: Any, random: Any, _: Callable[[], None]) -> None:
            await until(lambda: all(node.service is not None for node in world.nodes.values() if node.tier == "cold"))
            try:
                if url:
                    await drive(check_prefix(store.view, self._sink_settings(random), start), store.transport)
            except Unavailable as error:
                world.trace.note(name, f"gives up: {error}")
                return
            world.change_cold(lambda _: world.topology.moving_cold(groups, prefix))
            ordered = world.topology.cold_rebalancing
            await until(lambda: store.view.routing.topology.epoch == world.topology.epoch)
            for number in range(MOVER_RUNS):
                if ordered is None or not ordered.is_under_way or world.topology.cold_rebalancing != ordered:
                    return
                await self._move_blocks(store, f"{name}-{number}", random)
                await asyncio.sleep(world.checks.sinks.grace_s / 2)

        self.start(name, work, killed_after_s)

    def claim(self, name: str, *, adopt: bool = False, then: Callable[[], None] = lambda: None) -> None:
        """Claim the cluster's prefix as `timetier up` does, or as `timetier adopt`. `then`: called on success."""

        async def work(store: Any, random: Any, _: Callable[[], None]) -> None:
            view, settings = store.view, self._sink_settings(random)
            try:
                if adopt:
                    await drive(claim_prefix(view, settings, 0, adopt=True), store.transport)
                else:
                    await drive(check_prefix(view, settings, 0), store.transport)
                then()
            except TimeTierError as error:
                self._world.trace.note(name, f"gives up: {error}")

        self.start(name, work)

    def follow_folders(self, name: str) -> None:
        """Record the stamp of a new folder, like the Router."""

        async def work(store: Any, random: Any, _: Callable[[], None]) -> None:
            while self._world.has_new_folder:
                await asyncio.sleep(10 * POLL_S)
                with contextlib.suppress(Unavailable):
                    if await drive(follow_folders(store.view, self._sink_settings(random)), store.transport):
                        self._world.has_new_folder = False

        self._world.has_new_folder = True
        self.start(name, work, counts=False)

    def write_old_items(self, name: str) -> None:
        """Write items that no history has, enough for some files."""

        async def work(store: Any, random: Any, _: Callable[[], None]) -> None:
            shape = self._world.plan.shape
            items = [(shape.owners[0], BASE_US + n * shape.window_us, random.randbytes(900)) for n in range(5)]
            with contextlib.suppress(TimeTierError):
                await store.table(TABLE).put_many(items)

        self.start(name, work)

    def supervise(self, name: str, steps: Coroutine[Any, Any, None]) -> None:
        """Run a process that starts others and waits for them."""
        self.start(name, lambda *_: steps)

    async def idle(self) -> None:
        """Wait until all jobs have ended."""
        await until(lambda: not self.running)

    # ------------------------------------------------------------ cold datasets

    def take_dataset(self, name: str, attempts: int = 1) -> None:
        """Open a cold dataset and read all of it, in at most this number of attempts."""

        async def work(store: Any, _: Any, __: Callable[[], None]) -> None:
            for _attempt in range(attempts):
                if await self._read_dataset(name, store):
                    break

        self.start(name, work)

    async def _read_dataset(self, name: str, store: Any) -> bool:
        """Open, read and check a cold dataset. Return whether it could be read."""
        checks, table = self._world.checks.datasets, TABLE.encode()
        settings = OverlaySettings(answer_bytes=300, call_timeout_s=0.3, settle_timeout_s=0.2)
        source = BlockSource(store.view, store.transport, _no_thread, table, host="no node's")
        began = checks.now()
        try:
            fragments = await drive(live_blocks(store.view, table, settings), store.transport)
            taken = checks.now()
            blocks = [block for fragment in fragments for block in fragment.blocks()]
            found: list[bytes] = []
            for start in range(0, len(blocks), MAX_PARALLEL_READS):
                part = blocks[start : start + MAX_PARALLEL_READS]
                found += await drive(source._fetch(part, [""] * len(part)), store.transport)
        except Unavailable as error:
            self._world.trace.note(name, f"has no dataset: {error}")
            return False
        except Exception as error:
            told = f"{name}: a cold dataset raised {type(error).__name__}: {error}"
            self._world.report("errors say what happened", told)
            return False
        rows = [row for block, data in zip(blocks, found, strict=True) for row in _rows_shown(block, data)]
        self._world.trace.note(name, f"has a dataset of {len(rows)} rows in {len(blocks)} blocks")
        checks.check(name, began, taken, rows)
        return True


async def until(holds: Callable[[], bool]) -> None:
    """Wait until a condition holds."""
    while not holds():  # noqa: ASYNC110  (time is virtual, and nothing announces the change)
        await asyncio.sleep(POLL_S)


def _no_thread(_: Any) -> Any:
    raise AssertionError("nobody reads from another thread here")


def _rows_shown(block: LiveBlock, data: bytes) -> list[Shown]:
    rows = visible_rows(decode_block(data, block.format).batch, block).to_pylist()
    return [Shown(r["owner"], item_key(r["timestamp"], r["id"]), r["version"], r["value"]) for r in rows]


class _DyingMover(Mover):
    """A mover whose process ends when it is about to publish its n-th state."""

    def __init__(self, view: View, settings: MoveSettings, number: int, end: Callable[[], None]) -> None:
        super().__init__(view, settings)
        self._left = number
        self._end = end

    def announce(self, rebalancing: Rebalancing) -> Script[None]:
        self._left -= 1
        if not self._left:
            self._end()
            yield Sleep(0.0)  # does not return
        yield from super().announce(rebalancing)
