"""A cluster of one release, of which this process takes the backups.

    python -m benchmarks.backups.side FOLDER OWNERS ITEMS_PER_OWNER

Each line of standard input is a JSON list: the name of a method of `Side`, and its argument. It is answered by a line
with the result.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import shutil
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.infra.transports.base import Then
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.take import take_backup

from ..harness.nodes import NodeProcesses, open_store, topology_in
from ..harness.prefill import fill
from ..harness.processes import cpu_seconds
from ..size.phases import TABLE, Posts

_CONFIG = Config.model_validate({"buckets": 256, "storage": {"groups": 2}, "default_table": {}})
_BASE_US = 1_700_000_000_000_000
_WRITERS = 4
_SETTLE_S = 0.3

Span = tuple[float, float]


class _TimingTransport:
    """Notes the `holds` of cuts. It knows their messages by name, since an earlier release lacks them."""

    def __init__(self, transport: Any) -> None:
        self.holds: dict[str, Span] = {}
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def begin(self, node: str, message: Any, timeout_s: float, then: Then) -> None:
        def resumed(*result: Any) -> None:
            self.holds[message.cut] = self.holds[message.cut][0], time.monotonic()
            then(*result)

        kind = type(message).__name__
        if kind == "BeginCut":
            self.holds.setdefault(message.cut, (time.monotonic(), time.monotonic()))
        self._transport.begin(node, message, timeout_s, resumed if kind == "ResumeFlushes" else then)


async def _write_until_told(folder: Path, pipe: Connection) -> None:
    """Say when the writers work, and at the end when each write began and ended."""
    spans: list[Span] = []

    async def write(store: AsyncStore, writer: int) -> None:
        while not pipe.poll():
            began = time.monotonic()
            await store.table(TABLE).put(f"writer-{writer}-{len(spans) % 50}", _BASE_US, b"new")
            spans.append((began, time.monotonic()))

    async with open_store(folder, _CONFIG) as store:
        await store.table(TABLE).put_many([(f"writer-{number}", _BASE_US, b"") for number in range(50)])
        collect_rarely()
        pipe.send(None)
        await asyncio.gather(*(write(store, writer) for writer in range(_WRITERS)))
    pipe.send(spans)


def _writers(folder: Path, pipe: Connection) -> None:
    asyncio.run(_write_until_told(folder, pipe))


class Side:
    """The measurements."""

    def __init__(self, nodes: NodeProcesses, store: AsyncStore, data: Posts) -> None:
        self._nodes, self._store, self._data = nodes, store, data
        self._folder = nodes.folder / "backups"

    async def cpu_s(self, number: int) -> dict[str, float]:
        """Return the CPU of a first and a second backup: of all processes, and of the command alone."""
        shutil.rmtree(self._folder, ignore_errors=True)
        figures = await self._cpu_s("first")
        changed = self._data.names[number % 100 :: 100]
        await self._store.table(TABLE).put_many([(owner, _BASE_US, b"new") for owner in changed])
        return figures | await self._cpu_s("second")

    async def _cpu_s(self, name: str) -> dict[str, float]:
        await asyncio.sleep(_SETTLE_S)
        pids, store = [os.getpid(), *self._nodes.pids.values()], self._store
        all_s, own_s = cpu_seconds(pids), time.process_time()
        report = await take_backup(store.view, store.transport, Target.of(str(self._folder)), name)
        figures = {name: cpu_seconds(pids) - all_s, f"{name}, the command": time.process_time() - own_s}
        if report.items < len(self._data):
            raise RuntimeError(f"the {name} backup has only {report.items} items")
        return figures

    async def pauses_s(self, count: int) -> dict[str, list[float]]:
        """Take backups beside writers, which have a process of their own. Return the figures of each cut."""
        ours, theirs = multiprocessing.Pipe()
        writers = multiprocessing.get_context("spawn").Process(
            target=_writers, args=(self._nodes.folder, theirs), daemon=True
        )
        writers.start()
        theirs.close()
        ours.recv()
        transport: Any = _TimingTransport(self._store.transport)
        quiet_at = []
        for number in range(count):
            await asyncio.sleep(_SETTLE_S)
            quiet_at.append(time.monotonic())
            await take_backup(self._store.view, transport, Target.of(str(self._folder)), f"beside-{number}")
        ours.send(None)
        writes: list[Span] = ours.recv()
        writers.join()

        def slowest_s(low: float, high: float) -> float:
            return max((ended - began for began, ended in writes if began <= high and ended >= low), default=0.0)

        holds = list(transport.holds.values())
        lengths = [ended - began for began, ended in holds]
        return {
            "hold": lengths,
            "at a cut": [slowest_s(*hold) for hold in holds],
            "without": [slowest_s(at - length, at) for at, length in zip(quiet_at, lengths, strict=False)],
        }


async def _follow_orders(nodes: NodeProcesses, data: Posts) -> None:
    async with open_store(nodes.folder, _CONFIG) as store:
        side = Side(nodes, store, data)
        collect_rarely()
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, argument = json.loads(line)
            print(json.dumps(await getattr(side, method)(argument)), flush=True)


def main(folder: Path, owners: int, per_owner: int) -> None:
    data = Posts("owner-", owners, _BASE_US, 1_000_000, per_owner, 100)
    fill(folder, topology_in(folder, _CONFIG), _CONFIG, TABLE, data, replicas=_CONFIG.storage.replicas)
    with NodeProcesses(folder, _CONFIG, tiers=["storage"]) as nodes:
        asyncio.run(_follow_orders(nodes, data))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
