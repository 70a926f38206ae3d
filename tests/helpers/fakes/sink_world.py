"""A cluster for tests of the sink: storage as a model (`cold_model.py`), and real cold nodes.

It also records the expected contents. Runs are scripts, so a test can end or hold one at any step, or deliver its
messages later.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from support import virtual_time
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Call, CallFailed, Script, Sleep
from timetier.cluster.infra.transports.base import CallError, Transport
from timetier.cluster.model.blocks.block import DecodedBlock, decode_block, verify
from timetier.cluster.model.blocks.link import Block
from timetier.cluster.model.keys import MAX_TIMESTAMP, bucket_of, is_system
from timetier.cluster.model.messages import Message, Write
from timetier.cluster.nodes.cold.file_system import SystemFiles
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

from fakes.cold_model import POLICY, TABLE, StorageModel, is_data, topology, view_of, visible
from fakes.memory_network import MemoryNetwork

SETTINGS = SinkSettings(
    block_rows=8,
    file_bytes=4_000,
    owner_bytes=0,
    orphan_grace_s=0,
    scan_bytes=300,
    piece_bytes=1_000,
    attempts=2,
    back_off_s=0.001,
)
CUT = CutOffs(1_000, MAX_TIMESTAMP)


class Crashed(Exception):
    """The process of the sink ended."""


class SinkWorld:
    """A cluster: storage as a model, real cold nodes, and their expected contents."""

    def __init__(self, folder: Path, *, groups: int = 1, files: SystemFiles | None = None) -> None:
        """`files`: of the cold nodes."""
        self.folder = folder
        self.file_access = files
        self.shape = topology(groups=groups)
        self.storage = StorageModel(self.shape)
        self.network = MemoryNetwork()
        self.cold: dict[str, ColdService] = {}
        self.expected: dict[bytes, dict[bytes, tuple[int, bytes]]] = {}
        self.runs = itertools.count(1)
        self.merges = True  # False for a test that counts files or blocks, to which merges of old windows would add

    def copy(self, folder: Path) -> SinkWorld:
        """Return another cluster, not started, with the contents of this one, which must be stopped."""
        assert not self.cold, "files of a running node may change"
        shutil.copytree(self.folder, folder)
        other = SinkWorld(folder, groups=self.shape.storage_groups, files=self.file_access)
        other.storage = copy.copy(self.storage)
        other.storage.timelines = copy.deepcopy(self.storage.timelines)
        other.expected, other.runs = copy.deepcopy((self.expected, self.runs))
        return other

    async def start(self) -> None:
        for group in range(self.shape.storage_groups):
            for node in (self.shape.storage_node(group, replica) for replica in range(3)):
                self.network.register(node, partial(self.storage.handle, group))
            for replica in range(3):
                name = self.shape.cold_node(group, replica)
                transport = self.network.transport(name)
                node_folder = self.folder / name
                self.cold[name] = ColdService(
                    name,
                    group,
                    replica,
                    node_folder,
                    self.shape,
                    transport,
                    disks=2,
                    read_threads=1,
                    counters=Counters(),
                    files=self.file_access,
                )
                await self.cold[name].start()
                self.network.register(name, self.cold[name].handle)

    async def stop(self) -> None:
        while self.cold:
            _, node = self.cold.popitem()
            await node.stop()

    def load(self, owners: int, each: int, *, start: int = 0, step: int = 7) -> None:
        for owner in range(owners):
            for at in range(each):
                self.storage.put(b"owner-%d" % owner, start + at * step, b"value %d" % at, 1, b"%d" % (at % 3))
        self.remember()

    def remember(self) -> None:
        """Record what is visible as the expected contents."""
        self.expected = self.visible()

    def visible(self) -> dict[bytes, dict[bytes, tuple[int, bytes]]]:
        return {
            key: visible(
                stored,
                key,
                self.storage.links(bucket_of(key)),
                self.read,
                self.storage.horizon(bucket_of(key), TABLE),
            )
            for key, stored in sorted(self.storage.timelines.items())
            if is_data(key)
        }

    def read(self, block: Block) -> DecodedBlock:
        copies = [path.read_bytes() for path in self.files(block.file)]
        assert len(copies) == 3, f"{len(copies)} copies of {block.file}"
        assert len(set(copies)) == 1, "the copies differ"
        data = copies[0][block.offset : block.offset + block.length]
        verify(data, block.crc)
        return decode_block(data)

    def files(self, pattern: str = "*.arrow") -> list[Path]:
        return sorted(self.folder.glob(f"cold-*/disk-*/{pattern}"))

    def file_names(self) -> set[str]:
        return {path.name for path in self.files()}

    def hot_rows(self) -> int:
        return sum(len(s.rows) for key, s in self.storage.timelines.items() if is_data(key))

    def script(self, **options: Any) -> Script[SinkReport]:
        number = next(self.runs)
        policy = options.pop("policy", POLICY)
        task = TableSink(TABLE, policy, options.pop("cut_offs", CUT), options.pop("wait_limit", None))
        settled = {"run": f"run-{number}", "now_us": 10_000_000_000, "settings": SETTINGS, **options}
        if not self.merges:
            settled["settings"] = replace(settled["settings"], merge_windows=())
        return sink(view_of(self.shape, number), [task], **settled)

    async def run(self, **options: Any) -> SinkReport:
        return await drive(self.script(**options), self.network.transport("sink"))

    def check(self) -> None:
        assert self.visible() == self.expected


class UnsyncedFiles(SystemFiles):
    """Files for tests in which processes end and machines do not: nothing is fsync'd."""

    def sync_folder(self, folder: Path) -> None:
        """Do nothing: a file name persists as long as the machine runs."""


class Stepper:
    """A run that advances effect by effect. `report`: set once it has ended."""

    def __init__(self, script: Script[SinkReport], transport: Transport) -> None:
        self.report: SinkReport | None = None
        self.effect: list[Call] | Sleep = next(script)
        self._script = script
        self._transport = transport

    async def perform(self) -> list[Message | CallFailed] | float:
        """Execute the current effect; the run need not receive the results."""
        if isinstance(self.effect, Sleep):
            return 0.0
        results: list[Message | CallFailed] = []
        for call in self.effect:
            try:
                results.append(await self._transport.call(call.node, call.message, call.timeout_s))
            except CallError as error:
                results.append(CallFailed(call.node, error.message, error.sent))
        return results

    async def step(self) -> None:
        """Execute the current effect and advance to the next."""
        results = await self.perform()
        try:
            self.effect = self._script.send(results)
        except StopIteration as stop:
            self.report = stop.value

    async def finish(self) -> SinkReport:
        """Run to the end."""
        while self.report is None:
            await self.step()
        return self.report

    def crash(self) -> None:
        """End the run at the current effect."""
        self._script.close()


def with_world(folder: Path, test: Callable[[SinkWorld], Awaitable[None]], groups: int = 1) -> None:
    async def body() -> None:
        world = SinkWorld(folder, groups=groups)
        await world.start()
        try:
            await asyncio.wait_for(test(world), 600)
        finally:
            await world.stop()

    virtual_time.run(body())


def crash_after(script: Script[SinkReport], steps: int) -> Script[SinkReport]:
    """Run the script and end it after `steps` effects: the last was executed, but its results were never received."""
    effect = next(script)
    for _ in range(steps):
        result = yield effect
        steps -= 1
        if not steps:
            break
        try:
            effect = script.send(result)
        except StopIteration as stop:
            report: SinkReport = stop.value
            return report
    script.close()
    raise Crashed


def is_link_write(message: Message) -> bool:
    """Return whether a message is a write of links."""
    return isinstance(message, Write) and is_system(message.timelines[0])


async def answers(transport: Transport, effect: list[Call] | Sleep) -> list[Message] | float:
    """Return the results of a script's calls, or the time after its pause."""
    if isinstance(effect, Sleep):
        await asyncio.sleep(effect.seconds)
        return asyncio.get_running_loop().time()
    return [await transport.call(call.node, call.message, call.timeout_s) for call in effect]
