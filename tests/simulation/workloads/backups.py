"""Backups beside the sink and the collectors of large values: the product's `take_backup`, into memory."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass
from random import Random
from typing import Any

import msgspec
import pyarrow.fs
from timetier.cluster.backup.format import Manifest
from timetier.cluster.backup.held_up import unless_held_up
from timetier.cluster.backup.order import BackupSettings
from timetier.cluster.backup.reader import ColdSource, find_backup
from timetier.cluster.backup.table_items import TableItems
from timetier.cluster.backup.take import take_backup
from timetier.cluster.backup.target import Target
from timetier.cluster.carriers.base import Then
from timetier.cluster.errors import Unavailable
from timetier.cluster.keys import timeline_key, timestamp_floor
from timetier.cluster.messages import Dump, Message
from timetier.cluster.sink.settings import SinkSettings

from ...helpers.fakes.memory_files import MemoryFiles
from ..checks.large_values import PARTS, check_backed_up_values
from ..plan import BUCKETS, TABLE
from ..world import World


@dataclass(frozen=True)
class TakenBackup:
    """A backup that has succeeded. `least_versions`: of the table's timelines, when it began."""

    target: Target
    manifest: Manifest
    least_versions: dict[bytes, int]
    ended_s: float


class Backups:
    """The backups of one run. Later ones use the cold files of earlier ones."""

    def __init__(self, world: World) -> None:
        self.taken: list[TakenBackup] = []
        self._world = world
        self._target = Target(pyarrow.fs.PyFileSystem(MemoryFiles()), "backups")
        self._begun = 0

    async def take(self, store: Any, random: Random) -> None:
        """Take a backup, and check it if it reports success."""
        world = self._world
        self._begun += 1
        name = f"backup-{self._begun}"
        calls = SinkSettings(scan_bytes=random.choice([1, 1, 1_000, 1 << 20]), call_timeout_s=0.3, back_off_s=0.05)
        carrier: Any = _SlowBeforeParts(store.carrier, random)
        before = {key: history.version for key, history in world.checks.truth.timelines.items()}
        taking = take_backup(store.view, carrier, self._target, name, settings=BackupSettings(calls=calls))
        if world.plan.shape.spares_links:  # losses last until an operator accepts them, and the command does not wait
            taking = unless_held_up(taking, store.view, store.carrier)
        try:
            report = await taking
        except Unavailable as error:
            world.trace.note(name, f"gives up: {error}")
            return
        values = check_backed_up_values(self._target, find_backup(self._target, name), world.report)
        if world.plan.shape.merges:
            self._check_items(name, before)
            self._keep(name, before)
        world.trace.note(name, f"has {values} large values")
        world.counters["backups"] += 1
        world.counters["large values in backups"] += values
        world.counters["buckets that a backup read again"] += report.buckets_again

    def _keep(self, name: str, before: dict[bytes, int]) -> None:
        """Keep a backup for a restore. Its manifest has times of the real clock, which must not reach the run."""
        world, now_us = self._world, self._world.wall_us(name)
        manifest = msgspec.structs.replace(find_backup(self._target, name), began_us=now_us, ended_us=now_us)
        keys = [timeline_key(TABLE.encode(), owner.encode(), BUCKETS) for owner in world.plan.shape.owners]
        self.taken.append(
            TakenBackup(self._target, manifest, {key: before.get(key, 0) for key in keys}, world.loop.now)
        )

    def _check_items(self, name: str, before: dict[bytes, int]) -> None:
        """Check that a restore of the table would give each timeline as it was at some time during the backup."""
        world, manifest = self._world, find_backup(self._target, name)
        source, found = ColdSource(self._target, manifest, None), dict[bytes, dict[bytes, bytes]]()
        with closing(source), closing(TableItems(self._target, manifest, source, [TABLE.encode()], None)) as items:
            while timelines := items.next_timelines():
                found |= {timeline: dict(items.items(timeline)) for timeline in timelines}
        for owner in world.plan.shape.owners:
            key = timeline_key(TABLE.encode(), owner.encode(), BUCKETS)
            history, floor = world.checks.truth.of(key), timestamp_floor(world.checks.expiry.horizon_of(key))
            restored = {item: value for item, value in found.get(key, {}).items() if item >= floor}
            states = [history.items(version) for version in range(before.get(key, 0), history.version + 1)]
            if restored not in [{item: row.value for item, row in one.items() if item >= floor} for one in states]:
                world.report("a backup has each timeline as it was", f"{name} has {restored} of {owner}")


class _SlowBeforeParts:
    """A carrier that pauses between the heads and their parts, long enough for a collector to come between."""

    def __init__(self, carrier: Any, random: Random) -> None:
        self._carrier = carrier
        self._random = random

    def __getattr__(self, name: str) -> Any:
        return getattr(self._carrier, name)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        if isinstance(message, Dump) and message.cursor == PARTS and message.at < 0:
            pause_s = self._random.uniform(0.0, 0.6)
            asyncio.get_running_loop().call_later(pause_s, self._carrier.begin, node, message, timeout_s, then)
        else:
            self._carrier.begin(node, message, timeout_s, then)
