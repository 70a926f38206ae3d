"""The rejoin of a wiped replica, and the repair of a bad block, on nodes without Ray with the default settings.

The data are those of `benchmarks.disk`, written directly. Their logs are cut, as after a sink.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Collection
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.model.config.model import load_config
from timetier.cluster.model.messages import ScrubNow

from ..disk.shape import TABLE, History
from ..harness.nodes import NodeProcesses, open_store, topology_in
from ..harness.prefill import fill
from ..harness.processes import cpu_seconds, peak_memory_bytes
from ..harness.rejoins import node_statuses, until
from ..harness.sink_runs import until_it_answers

_WIPED = "storage-0-2"
_OWNERS_A_GB = 40_000
_LOG_ENTRIES = 48
_USUAL_ROUNDS, _PAUSE_S = 1_000, 0.01
_POLL_S = 0.05


class _Group:
    """A running storage group with its cache node. `gb`: of a replica."""

    def __init__(self, nodes: NodeProcesses, store: AsyncStore, data: History) -> None:
        self.nodes, self._store, self._data = nodes, store, data
        self.files = list(nodes.folder.glob("storage-0-0/engine/*.sst"))
        self.gb = sum(path.stat().st_size for path in self.files) / 1e9
        self._random = random.Random(0)

    def wipe(self) -> None:
        """Replace a replica by a process with an empty folder."""
        nodes = self.nodes
        with nodes._processes[_WIPED] as process:
            process.kill()
        shutil.rmtree(nodes.folder / _WIPED)
        open_identity(nodes.folder / _WIPED, "c", _WIPED, may_format=False, may_learn=True).close()
        nodes._start(_WIPED)
        output = nodes._processes[_WIPED].stdout
        if output is None or not output.readline():
            raise RuntimeError(f"{_WIPED} does not start")

    async def rejoin(self) -> tuple[float, float]:
        """Return the seconds from the start of a wiped replica until it votes, and those of all nodes' CPU."""

        async def votes() -> bool:
            return (await node_statuses(self._store)).get(_WIPED, {}).get("state") == "voting"

        await asyncio.to_thread(self.wipe)
        began, cpu = time.monotonic(), cpu_seconds(self.nodes.pids.values())
        await until(votes, 0.25)
        return time.monotonic() - began, cpu_seconds(self.nodes.pids.values()) - cpu

    def damage(self) -> int:
        """Flip a bit in the middle of a replica's largest table, and restart the replica. Return the table's size."""
        table = max(self.nodes.folder.glob(f"{_WIPED}/engine/*.sst"), key=lambda path: path.stat().st_size)
        content = bytearray(table.read_bytes())
        content[len(content) // 2] ^= 1
        table.with_suffix(".new").write_bytes(content)  # its peers have hard links to the same file
        table.with_suffix(".new").replace(table)
        self.nodes.restart(_WIPED)
        return len(content)

    async def repair(self) -> dict[str, float]:
        """Let scrubbing find the damage. Return the seconds until the replica votes again, and until it is whole."""
        status: dict[str, Any] = {}

        async def has(state: str, counter: str = "") -> bool:
            status.update((await node_statuses(self._store)).get(_WIPED, {}))
            return status.get("state") == state and (not counter or counter in status["counters"])

        async def is_whole() -> bool:
            return await has("voting", "timelines_relearned") and not status["quarantine"]

        await until(partial(has, "voting"), _POLL_S)
        await self._store.transport.call(_WIPED, ScrubNow(1_000), 30.0)
        await until(partial(has, "failed"), _POLL_S)
        began = time.monotonic()
        await until(partial(has, "voting", "tables_cut_out"), _POLL_S)
        away_s = time.monotonic() - began
        await until(is_whole, _POLL_S)
        return {
            "bad_block_away_s": away_s,
            "bad_block_whole_s": time.monotonic() - began,
            "bad_block_timelines": status["counters"]["timelines_relearned"],
        }

    async def call(self) -> tuple[float, float]:
        """Read a page of any owner, which is seldom cached, and write an item. Return the milliseconds of both."""
        data, table, number = self._data, self._store.table(TABLE), self._random.randrange(self._data.owners)
        owner, times = data.names[number], data.times(number)
        await asyncio.sleep(_PAUSE_S)
        began = time.monotonic()
        page = await table.timeline(owner, limit=20)
        read = time.monotonic()
        await table.put(owner, times[0] - 1, data.value(owner, 0))
        written = time.monotonic()
        if [item.value for item in page.items] != [data.value(owner, at) for at in times[:-21:-1]]:
            raise RuntimeError(f"the timeline of {owner} is not what was written")
        return 1e3 * (read - began), 1e3 * (written - read)

    async def check(self) -> None:
        """Make calls that need the vote of the replica that has rejoined."""
        self.nodes._processes["storage-0-0"].kill()
        for _ in range(30):
            await self.call()


@contextlib.asynccontextmanager
async def _group(folder: Path, owners: int) -> AsyncIterator[_Group]:
    data, config = History.of(owners), load_config(None)
    cut = config.model_copy(update={"storage": config.storage.model_copy(update={"log_keep_entries": _LOG_ENTRIES})})
    fill(folder, topology_in(folder, config), cut, TABLE, data, replicas=config.storage.replicas)
    with NodeProcesses(folder, config, tiers=("storage", "cache")) as nodes:
        async with open_store(folder, config) as store:
            await until_it_answers(store, TABLE)
            await until_idle(nodes.pids.values())
            group = _Group(nodes, store, data)
            yield group
            await group.check()


async def until_idle(pids: Collection[int]) -> None:
    """Wait for the end of background work, such as the comparison that replicas make when they first meet."""

    async def is_idle() -> bool:
        before = cpu_seconds(pids)
        await asyncio.sleep(2)
        return cpu_seconds(pids) - before < 0.3

    await until(is_idle)


def _seconds_of_cp(files: list[Path], target: Path) -> float:
    target.mkdir()
    began = time.monotonic()
    subprocess.run(["cp", *files, target], check=True)
    os.sync()
    took_s = time.monotonic() - began
    shutil.rmtree(target)
    return took_s


def measure(folder: Path, owners: int) -> dict[str, float]:
    """Return what it costs on an idle cluster."""

    async def run() -> dict[str, float]:
        async with _group(folder, owners) as group:
            seconds, cpu = await group.rejoin()
            return {"rejoin_s_a_gb": cpu / group.gb, "rejoin_wall_s_a_gb": seconds / group.gb}

    return asyncio.run(run())


def measure_bad_block(folder: Path, owners: int) -> dict[str, float]:
    """Return what one flipped bit costs a replica of an idle cluster."""

    async def run() -> dict[str, float]:
        async with _group(folder, owners) as group:
            size = await asyncio.to_thread(group.damage)
            return {"bad_block_table_mb": size / 1e6} | await group.repair()

    return asyncio.run(run())


def measure_beside_clients(folder: Path, gb: float) -> dict[str, float]:
    """Return its time beside that of `cp`, the peak memory, and a client's latencies before and meanwhile."""

    async def run() -> dict[str, float]:
        async with _group(folder, round(gb * _OWNERS_A_GB)) as group:
            usual = [await group.call() for _ in range(_USUAL_ROUNDS)]
            figures = {"gb": group.gb, "cp_s": await asyncio.to_thread(_seconds_of_cp, group.files, folder / "cp")}
            rejoining, meanwhile = asyncio.create_task(group.rejoin()), []
            while not rejoining.done():
                meanwhile.append(await group.call())
            figures["rejoin_s"], figures["rejoin_cpu_s"] = rejoining.result()
            for when, calls in (("usual", usual), ("meanwhile", meanwhile)):
                for rank in (50, 99):
                    read, write = np.percentile(calls, rank, axis=0).tolist()
                    figures |= {f"uncached_read_p{rank}_ms_{when}": read, f"write_p{rank}_ms_{when}": write}
            storage = [pid for name, pid in group.nodes.pids.items() if name.startswith("storage")]
            return figures | {"peak_memory_mb": max(map(peak_memory_bytes, storage)) / 1e6}

    return asyncio.run(run())
