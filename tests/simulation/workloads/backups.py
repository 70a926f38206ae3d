"""Backups beside everything else: the product's `take_backup`, into memory."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from random import Random
from typing import Any

import msgspec
import pyarrow.fs
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.transports.base import Then
from timetier.cluster.model.messages import BeginCut, DumpCut, Message
from timetier.cluster.operations.backup.archive.format import Manifest
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.held_up import unless_held_up
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink.settings import SinkSettings

from ...helpers.fakes.memory_files import MemoryFiles
from ..checks.large_values import check_backed_up_values
from ..checks.truth import History
from ..world import World


@dataclass(frozen=True)
class TakenBackup:
    """A backup that has succeeded. `histories`: of its timelines, each up to its version in the backup."""

    target: Target
    manifest: Manifest
    histories: dict[bytes, History]
    ended_s: float


class Backups:
    """The backups of one run. Later ones use the cold files and the unchanged timelines of earlier ones."""

    def __init__(self, world: World) -> None:
        self.taken: list[TakenBackup] = []
        self._world = world
        self._target = Target(pyarrow.fs.PyFileSystem(MemoryFiles()), "backups")
        self._begun = 0

    async def take(self, store: Any, random: Random) -> None:
        """Take a backup, and check it if it reports success."""
        world = self._world
        self._begun += 1
        name, began_s = f"backup-{self._begun}", world.loop.now
        calls = SinkSettings(scan_bytes=random.choice([1, 1, 1_000, 1 << 20]), call_timeout_s=0.3, back_off_s=0.05)
        transport: Any = _Hesitant(store.transport, random)
        taking = take_backup(store.view, transport, self._target, name, settings=BackupSettings(calls=calls))
        if world.plan.shape.spares_links:  # losses last until an operator accepts them, and the command does not wait
            taking = unless_held_up(taking, store.view, store.transport)
        try:
            await taking
        except Unavailable as error:
            world.trace.note(name, f"gives up: {error}")
            world.counters["backups given up"] += 1
            return
        manifest = find_backup(self._target, name)
        histories = world.checks.cuts.check(self._target, manifest, began_s)
        values = check_backed_up_values(self._target, manifest, world.report)
        now_us = world.wall_us(name)  # the manifest has times of the real clock, which must not reach the run
        manifest = msgspec.structs.replace(manifest, began_us=now_us, ended_us=now_us)
        self.taken.append(TakenBackup(self._target, manifest, histories, world.loop.now))
        world.trace.note(name, f"has {values} large values")
        world.counters["backups"] += 1
        world.counters["large values in backups"] += values


class _Hesitant:
    """A transport that lets writers come between the replicas of a cut, and sinks and collectors between its pages."""

    def __init__(self, transport: Any, random: Random) -> None:
        self._transport = transport
        self._random = random

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        pause_s = 0.0
        if isinstance(message, BeginCut):
            pause_s = self._random.uniform(0.0, 0.3 if self._random.random() < 0.05 else 0.05)  # or outlasts a hold
        elif isinstance(message, DumpCut) and self._random.random() < 0.05:
            pause_s = self._random.uniform(0.0, 0.6)
        asyncio.get_running_loop().call_later(pause_s, self._transport.begin, node, message, timeout_s, then)
