"""Measures cold reads: single items that have sunk, beside a raw read and decode of the very same block.

Each block is read once for the figures "from disk" or "page cache", so it is in no cache of the cluster, and then once
more for "decoded", for another owner, which finds it decoded in the cold node. Before a read from disk the block is
dropped from the page cache. `benchmarks.compare` does this in its own cluster. `benchmarks.cold` starts a cluster of
plain processes and also reports the CPU of each tier, how many reads from a file the cold nodes do per read (by
the kernel's count of their system calls), and the latency for an item whose page is in memory.
"""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.model.blocks.block import decode_block, read_index
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import bucket_of, item_keys_timestamps, timeline_key
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.bench.data import Dataset
from timetier.jobs.bench.report import spread
from timetier.jobs.bench.run import TimeTierSubject

from ..harness.nodes import NodeProcesses, open_store, with_one_replica
from ..harness.processes import cpu_by_part
from ..harness.retries import RetryingStore
from ..harness.sink_runs import run_sink, until_evicted, until_it_answers

TABLE = "bench-cold"
_PER_OWNER = 128
_STEP_US = 60_000_000
_WINDOWS_AGO = 24
_OWNERS_PER_CALL = 64
_AROUND_BYTES = 1 << 20
_DONTNEED = os.POSIX_FADV_DONTNEED
TIERS = ("client", "cache", "storage", "cold")

Sink = Callable[[str, int], Awaitable[None]]
"""Moves a table's items older than an instant (in the table's unit) to the cold tier. Raises RuntimeError."""
Cpu = Callable[[], dict[str, float]]


@dataclass(frozen=True)
class ColdBlock:
    """Place of a block in each copy of its file, and two items (owner and timestamp) in it."""

    files: list[Path]
    offset: int
    length: int
    rows: int
    items: list[tuple[str, int]]


class ColdReads:
    """Loads old items into some buckets only, so that their blocks are of full size, and sinks them."""

    def __init__(
        self,
        store: AsyncStore,
        folder: Path,
        sink_table: Sink,
        seed: int,
        *,
        cpu: Cpu | None = None,
        file_reads: Callable[[], int] | None = None,
    ) -> None:
        """Prepare to measure. `folder`: where the cold nodes' folders are.

        Called before and after each read: `cpu`, seconds by part, and `file_reads`, how often cold nodes have read from
        a file.
        """
        self.cpu_us: dict[str, list[dict[str, float]]] = {}  # for each read, by kind of read and part
        self.file_reads: dict[str, list[int]] = {}  # the same
        self._store, self._folder, self._sink = store, folder, sink_table
        self._table: AsyncTable = store.table(TABLE)
        self._random = random.Random(seed)
        self._cpu = cpu
        self._file_reads = file_reads
        self._blocks: list[ColdBlock] = []
        self._data: Dataset

    async def prepare(self, blocks: int, rows: int) -> dict[str, Any]:
        """Load and sink about `rows` rows in each of `blocks` buckets; return figures of the result."""
        window = self._table.policy.window
        start = (int(time.time() * 1e6) // window - _WINDOWS_AGO) * window
        owners = self._owners(blocks, max(2, rows // _PER_OWNER))
        names = [name for bucket in owners.values() for name in bucket]
        numbers = max(int(name[-8:]) for name in names) + 1
        self._data = Dataset("cold-", numbers, start, _STEP_US, per_owner=_PER_OWNER)
        times = [start + at * _STEP_US for at in range(_PER_OWNER)]
        retrying = RetryingStore(TimeTierSubject(self._table))
        for first in range(0, len(names), _OWNERS_PER_CALL):
            chunk = names[first : first + _OWNERS_PER_CALL]
            await retrying.put_many([self._data.write(name, at) for name in chunk for at in times])
        await self._sink(TABLE, start + window)
        await until_evicted(self._store)
        self._blocks = self._find()
        return {
            "blocks": len(self._blocks),
            "rows": len(names) * _PER_OWNER,
            "rows_a_block": round(float(np.mean([block.rows for block in self._blocks]))),
            "bytes_a_block": round(float(np.mean([block.length for block in self._blocks]))),
        }

    async def measure(self, part: int, parts: int) -> dict[str, list[float]]:
        """Read the blocks of part number `part` of `parts`: half of them from disk, half from the page cache.

        Returns the microseconds of each read, by kind of read. Raises RuntimeError for a wrong value.
        """
        found: dict[str, list[float]] = {}
        mine = self._blocks[part::parts]
        for at, block in enumerate(mine):
            from_disk = at % 2 == 0
            how = "disk" if from_disk else "page_cache"
            first, second = block.items
            raw = self._raw(block, from_disk)
            (_drop if from_disk else _read)(block)
            read = await self.get(*first, how)
            decoded = await self.get(*second, "decoded")
            for name, took in ((f"raw_{how}", raw), (how, read), ("decoded", decoded)):
                found.setdefault(name, []).append(round(took * 1e6, 1))
        return found

    async def get(self, owner: str, timestamp: int, how: str) -> float:
        """Read one item; return the seconds that it took. CPU is recorded under `how`.

        Raises RuntimeError for a wrong value.
        """
        before = self._cpu() if self._cpu is not None else {}
        reads = self._file_reads() if self._file_reads is not None else 0
        began = time.perf_counter()
        item = await self._table.get(owner, timestamp)
        took = time.perf_counter() - began
        if self._cpu is not None:
            self.cpu_us.setdefault(how, []).append(
                {name: 1e6 * (spent - before[name]) for name, spent in self._cpu().items()}
            )
        if self._file_reads is not None:
            self.file_reads.setdefault(how, []).append(self._file_reads() - reads)
        if item is None or item.value != self._data.value(owner, timestamp):
            raise RuntimeError(f"the item of {owner} at {timestamp} was not read as written")
        return took

    async def in_memory(self, reads: int) -> list[float]:
        """Return the microseconds of reads of an item whose page the cache node has."""
        owner, timestamp = f"{self._data.prefix}{self._data.owners:08d}", self._data.base
        await self._table.put(owner, timestamp, self._data.value(owner, timestamp))
        await self._table.timeline(owner)
        return [round(1e6 * await self.get(owner, timestamp, "memory"), 1) for _ in range(reads)]

    def _owners(self, blocks: int, owners_a_block: int) -> dict[int, list[str]]:
        """Return owners by bucket, for `blocks` buckets."""
        buckets = self._store.view.routing.topology.buckets
        if blocks > buckets:
            raise ValueError(f"{blocks} blocks of {buckets} buckets: there is one per bucket")
        wanted = set(self._random.sample(range(buckets), blocks))
        found: dict[int, list[str]] = {bucket: [] for bucket in wanted}
        number, left = 0, blocks * owners_a_block
        while left:
            name = f"cold-{number:08d}"
            mine = found.get(bucket_of(timeline_key(TABLE.encode(), name.encode(), buckets)))
            if mine is not None and len(mine) < owners_a_block:
                mine.append(name)
                left -= 1
            number += 1
        return found

    def _find(self) -> list[ColdBlock]:
        """Return the largest block of each bucket, according to the files."""
        copies: dict[str, list[Path]] = {}
        for path in self._folder.glob("cold-*/disk-*/*.arrow"):
            copies.setdefault(path.name, []).append(path)
        found: dict[int, ColdBlock] = {}
        for paths in copies.values():
            index = read_index(str(paths[0]))
            if index.table != TABLE.encode():
                continue
            for entry in index.blocks:
                known = found.get(entry.bucket)
                if known is None or known.rows < entry.rows:
                    items = self._items_of(paths[0], entry.offset, entry.length)
                    found[entry.bucket] = ColdBlock(paths, entry.offset, entry.length, entry.rows, items)
        blocks = list(found.values())
        self._random.shuffle(blocks)
        return blocks

    def _items_of(self, path: Path, offset: int, length: int) -> list[tuple[str, int]]:
        """Return two items of a block, of two owners if it has them."""
        rows = decode_block(_pread(path, offset, length)).all_rows()
        timestamps = item_keys_timestamps(rows.keys)
        by_owner: dict[str, list[int]] = {}
        for owner, timestamp in zip(rows.owners, timestamps.tolist(), strict=True):
            by_owner.setdefault(owner.decode(), []).append(timestamp)
        names = self._random.sample(sorted(by_owner), min(2, len(by_owner)))
        return [(name, self._random.choice(by_owner[name])) for name in (names[0], names[-1])]

    @staticmethod
    def _raw(block: ColdBlock, from_disk: bool) -> float:
        """Return the seconds of a `pread` of the block and its decoding, in this process."""
        (_drop if from_disk else _read)(block)
        began = time.perf_counter()
        decode_block(_pread(block.files[0], block.offset, block.length))
        return time.perf_counter() - began


def _pread(path: Path, offset: int, length: int) -> bytes:
    file = os.open(path, os.O_RDONLY)
    try:
        return os.pread(file, length, offset)
    finally:
        os.close(file)


def _drop(block: ColdBlock) -> None:
    """Drop a block from the page cache, and its neighbours, which the kernel may have read ahead."""
    for path in block.files:
        file = os.open(path, os.O_RDONLY)
        os.posix_fadvise(file, max(0, block.offset - _AROUND_BYTES), block.length + 2 * _AROUND_BYTES, _DONTNEED)
        os.close(file)


def _read(block: ColdBlock) -> None:
    for path in block.files:
        _pread(path, block.offset, block.length)


# ---------------------------------------------------------------- in a cluster of its own


async def measure(
    folder: Path, blocks: int, rows: int, settings: SinkSettings, seed: int, *, quick: bool = False
) -> dict[str, Any]:
    """Return all figures of a cluster in `folder`, ready for JSON. `quick`: the data has one copy only."""
    config = Config.from_json(json.dumps({"data_dir": str(folder), "default_table": {"timestamp_unit": "us"}}))
    if quick:
        config = with_one_replica(config)
    with NodeProcesses(folder, config) as nodes:
        store = open_store(folder, config)
        tiers = {tier: [pid for name, pid in nodes.pids.items() if name.startswith(tier)] for tier in TIERS}
        tiers["client"] = [os.getpid()]

        async def sink_table(table: str, before: int) -> None:
            report = await run_sink(store, table, before=before, settings=settings, run="cold")
            if report.rows != blocks * max(2, rows // _PER_OWNER) * _PER_OWNER:
                raise RuntimeError(f"the sink moved {report.rows} rows")

        await until_it_answers(store, TABLE)
        reads = ColdReads(
            store,
            folder,
            sink_table,
            seed,
            cpu=lambda: cpu_by_part(tiers),
            file_reads=FileReads(tiers["cold"]).count,
        )
        about = await reads.prepare(blocks, rows)
        memory = await reads.in_memory(200)
        times = {**await reads.measure(0, 1), "memory": memory[20:]}
        await store.close()
    cpu = {
        how: {tier: round(float(np.median([one[tier] for one in found])), 1) for tier in TIERS}
        for how, found in reads.cpu_us.items()
    }
    return {
        **about,
        "us": {name: _spread(found) for name, found in times.items()},
        "cpu_us": cpu,
        "file_reads": {how: spread(found, 0) for how, found in reads.file_reads.items()},
        "samples": times,
    }


class FileReads:
    """Counts the system calls by which cold nodes read from their files, as the kernel does; sockets do not count."""

    def __init__(self, pids: list[int]) -> None:
        self._pids = pids
        self._by_thread: dict[Path, int] = {}
        self._total = 0

    def count(self) -> int:
        """Return the number so far. Call it between any two requests."""
        for pid in self._pids:
            for thread in Path(f"/proc/{pid}/task").iterdir():
                calls = int((thread / "io").read_text().partition("syscr:")[2].split()[0])
                # A disk's thread reads its own statistics in /proc before and after its task: see `WaitTimes`.
                of_statistics = 0 if thread.name == str(pid) else 2
                self._total += max(0, calls - self._by_thread.get(thread, 0) - of_statistics)
                self._by_thread[thread] = calls
        return self._total


def _spread(times: list[float]) -> dict[str, float]:
    at = {f"p{share}": round(float(np.percentile(times, share)), 1) for share in (90, 99)}
    return {**spread(times), **at}


def text(report: dict[str, Any]) -> str:
    """Format the figures of `measure`."""
    lines = []
    lines.append(
        f"{report['blocks']} blocks of {report['rows_a_block']:,} rows, {report['bytes_a_block']:,} bytes on disk"
    )
    lines.append(
        f"{'us':32} {'p50':>8} {'p99':>8} {'min':>8} {'file reads':>10}   CPU us: {' '.join(f'{t:>8}' for t in TIERS)}"
    )
    for name, title in (
        ("raw_disk", "pread and decode, from disk"),
        ("disk", "cold read, from disk"),
        ("raw_page_cache", "pread and decode, page cache"),
        ("page_cache", "cold read, page cache"),
        ("decoded", "cold read, block decoded already"),
        ("memory", "read of a page in memory"),
    ):
        found = report["us"][name]
        cpu = report["cpu_us"].get(name, {})
        by_tier = " ".join(f"{cpu[tier]:8,.0f}" for tier in TIERS) if cpu else ""
        counted = f"{report['file_reads'][name]['median']:.0f}" if name in report["file_reads"] else ""
        times = " ".join(f"{found[name]:8,.0f}" for name in ("median", "p99", "min"))
        lines.append(f"{title:32} {times} {counted:>10}           {by_tier}")
    for how in ("disk", "page_cache"):
        ratio = report["us"][how]["median"] / report["us"][f"raw_{how}"]["median"]
        lines.append(f"cold read to pread and decode, {how.replace('_', ' ')}: {ratio:.1f}x")
    return "\n".join(lines)
