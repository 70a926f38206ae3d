"""Measures the scrubber: MB/s and CPU of a round without a limit, its effect on reads, MB/s of repairs.

Three cold nodes in one process, with real files and services; messages go over TCP on this machine. One node is
scrubbed. The page cache is dropped before, and the scrubber leaves nothing in it, so the bytes come from the disk.
`cpu_s_per_gb` is the CPU time of the process per GB. `reads`: latency of block reads of that node by two readers, with
no round in progress, with one at the configured default rate, and with one without a limit.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from pathlib import Path
from random import Random
from typing import Any

from timetier.cluster.base.support.counters import Counters
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from timetier.cluster.model.blocks.block import FileBuilder, IndexEntry, read_index
from timetier.cluster.model.blocks.rows import Rows
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import BlockBytes, BlockRead, ScrubNow
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.cold.scrubber import USUAL_MB_PER_S, ScrubSettings
from timetier.cluster.nodes.cold.service import ColdService

from ..harness.command import progress

FILE_MB = 32
NO_LIMIT_MB_PER_S = 100_000.0
_VALUE_BYTES = 4_096
_DEADLINE_S = 600.0
_READERS = 2


class _Group:
    """Three nodes with equal files. `entries`: (file, block) of all blocks."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._secret = os.urandom(32)
        self.client = DirectTransport(self._secret, host_id=host_id())  # of the nodes too
        self._servers: list[DirectServer] = []
        self.nodes: list[ColdService] = []
        self.entries: list[tuple[str, IndexEntry]] = []

    def fill(self, files: int, seed: int) -> None:
        random = Random(seed)
        for number in range(files):
            name = f"bench-{number:04d}.arrow"
            data = _file(name, random)
            self.entries += [(name, entry) for entry in read_index(data).blocks]
            for replica in range(3):
                path = self._path(replica, name)
                path.parent.mkdir(parents=True, exist_ok=True)
                with path.open("wb") as opened:
                    opened.write(data)
                    opened.flush()
                    os.fsync(opened.fileno())  # else the page cache could not be dropped

    async def start(self) -> None:
        for replica in range(3):
            name = f"cold-0-{replica}"
            node = ColdService(
                name,
                0,
                replica,
                self.folder / name,
                _topology(),
                self.client,
                disks=1,
                read_threads=4,
                block_cache_bytes=0,
                counters=Counters(),
                scrub=ScrubSettings(mb_per_s=0.0, grace_s=0.0),
            )
            await node.start()
            self.nodes.append(node)
            self._servers.append(DirectServer(node.handle, self._secret, name=name, tcp_host="127.0.0.1"))
        self.client.update({server.name: await server.start() for server in self._servers})

    async def stop(self) -> None:
        for node in self.nodes:
            await node.stop()
        await self.client.close()
        for server in self._servers:
            await server.stop()

    async def begin_round(self, mb_per_s: float) -> None:
        await self.client.call("cold-0-0", ScrubNow(mb_per_s), 10.0)

    async def wait_for(self, counter: str, count: float) -> None:
        """Wait until a counter of the first node has reached `count`."""
        deadline = time.monotonic() + _DEADLINE_S
        while self.nodes[0].counters.totals.get(counter, 0) < count:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{counter} did not reach {count} in {_DEADLINE_S:.0f} s")
            await asyncio.sleep(0.005)

    async def read_latencies_ms(self, seconds: float, seed: int) -> list[float]:
        """Return the latencies of block reads of the first node, one after another by each reader."""
        over = time.monotonic() + seconds
        found: list[float] = []

        async def reader(random: Random) -> None:
            while time.monotonic() < over:
                file, entry = random.choice(self.entries)
                began = time.perf_counter()
                question = BlockRead(file, entry.offset, entry.length, entry.crc)
                answer = await self.client.call("cold-0-0", question, 10.0)
                if not isinstance(answer, BlockBytes):
                    raise RuntimeError(f"a read failed: {answer}")
                found.append((time.perf_counter() - began) * 1e3)
                await asyncio.sleep(0.002)

        await asyncio.gather(*(reader(Random(seed + number)) for number in range(_READERS)))
        return found

    def lose(self, name: str) -> int:
        """Remove a file of the first node; return its size."""
        path = self._path(0, name)
        size = path.stat().st_size
        path.unlink()
        return size

    def _path(self, replica: int, name: str) -> Path:
        return self.folder / f"cold-0-{replica}" / "disk-0" / name


async def measure(folder: Path, mb: int, seconds: float, seed: int) -> dict[str, Any]:
    """Return all figures, ready for JSON. `mb`: of files on each node; `seconds`: of each measurement of reads."""
    group = _Group(folder)
    files = max(1, mb // FILE_MB)
    progress(f"writing {files} files of {FILE_MB} MB")
    group.fill(files, seed)
    await group.start()
    node = group.nodes[0]
    try:
        progress("scrubbing without a limit")
        cpu, began = time.process_time(), time.perf_counter()
        await group.begin_round(NO_LIMIT_MB_PER_S)
        await group.wait_for("scrub_rounds", 1)
        took_s, cpu_s = time.perf_counter() - began, time.process_time() - cpu
        last = node.status()["scrub"]["last"]
        assert last is not None, "a round has ended"
        nbytes = last["bytes"]
        reads: dict[str, Any] = {}
        progress("reading")
        reads["quiet"] = _percentiles(await group.read_latencies_ms(seconds, seed))
        for what, rate in (("usual_rate", USUAL_MB_PER_S), ("no_limit", NO_LIMIT_MB_PER_S)):
            progress(f"reading during a round: {what}")
            await group.begin_round(rate)
            done = node.counters.totals.get("scrub_bytes", 0)
            reads[what] = _percentiles(await group.read_latencies_ms(seconds, seed))
            scrubbed = node.counters.totals.get("scrub_bytes", 0) - done
            reads[what]["scrub_mb_per_s"] = round(scrubbed / 1e6 / seconds, 2)
        rounds = node.counters.totals.get("scrub_rounds", 0)
        if node.status()["scrub"].get("round"):
            await group.wait_for("scrub_rounds", rounds + 1)
        progress("repairing a lost file")
        size = group.lose("bench-0000.arrow")
        began = time.perf_counter()
        file, entry = group.entries[0]
        await group.client.call("cold-0-0", BlockRead(file, entry.offset, entry.length, entry.crc), 10.0)
        await group.wait_for("files_repaired", 1)
        repair_s = time.perf_counter() - began
    finally:
        await group.stop()
    return {
        "bytes": nbytes,
        "files": files,
        "scrub_mb_per_s": round(nbytes / 1e6 / took_s, 1),
        "cpu_s_per_gb": round(cpu_s / (nbytes / 1e9), 3),
        "usual_mb_per_s": USUAL_MB_PER_S,
        "reads": reads,
        "repair_mb_per_s": round(size / 1e6 / repair_s, 1),
    }


def _percentiles(values: list[float]) -> dict[str, Any]:
    cuts = statistics.quantiles(values, n=100)
    return {"reads": len(values), "p50_ms": round(cuts[49], 3), "p99_ms": round(cuts[98], 3)}


def _file(name: str, random: Random) -> bytes:
    """Return a file of about FILE_MB that can't be compressed."""
    rows = Rows()
    for number in range(FILE_MB * 1_000_000 // _VALUE_BYTES):
        rows.append(b"owner-%06d" % (number // 16), item_key(number), random.randbytes(_VALUE_BYTES), 1, number)
    builder = FileBuilder(name, table=b"bench", per_second=1, cold_group=0, run="bench")
    builder.add(rows, bucket=0, window_start=0, window_end=1 << 40, generation=1, block_rows=4_096)
    return builder.finish()


def _topology() -> Topology:
    return Config(buckets=64).topology(cluster_id="bench", namespace="bench", epoch=1, addresses={}, secret="00")


def text(found: dict[str, Any]) -> str:
    """Format the figures for people."""
    lines = [
        f"scrub without a limit: {found['scrub_mb_per_s']:,.1f} MB/s, {found['cpu_s_per_gb']:.2f} s of CPU a GB "
        f"({found['bytes'] / 1e6:,.0f} MB)",
        f"repair of a lost file: {found['repair_mb_per_s']:,.1f} MB/s",
    ]
    for what, one in found["reads"].items():
        rate = f", scrubbing {one['scrub_mb_per_s']:.1f} MB/s" if "scrub_mb_per_s" in one else ""
        lines.append(
            f"block reads, {what.replace('_', ' ')}: p50 {one['p50_ms']:.2f} ms, p99 {one['p99_ms']:.2f} ms{rate}"
        )
    return "\n".join(lines)
