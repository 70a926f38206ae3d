"""What rounds of erasure cost among 100,000 cold files, on a disk and in MinIO, with the requests counted.

That many files hold about five million owners of the model in `years.py`. Here each has one owner, and only those with
a deletion have a size that matters: the cost of their bytes is in the other part. One replica, one cold node.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.blocks.block import PARTIAL, FileBuilder
from timetier.cluster.model.blocks.link import Link
from timetier.cluster.model.blocks.rows import Rows
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.operations.sink import plan
from timetier.cluster.operations.sink.ownership import claim_prefix
from timetier.cluster.operations.sink.settings import SinkSettings

from ..harness.command import Report, progress
from ..harness.processes import cpu_seconds, peak_memory_bytes
from .years_calls import cold_files, counted_minio
from .years_model import DAY, START, TABLE, WINDOW, Model, daily_run, fill_replicas, put_links, running

if TYPE_CHECKING:
    from servers.faulty_proxy import Proxy

WINDOWS = 7  # of a bucket
DELETED_SHARES = (0.0, 0.006, 0.06)  # of the files in a round: none, as for one owner in 1,000 a month, ten times that
_LENGTH = 48 * WINDOW  # of a window, so that none is merged
_STARTS = range(START - WINDOWS * _LENGTH, START, _LENGTH)
_KEPT_BYTES = 20_000  # beside a deleted item: with these settings, enough for a file of its own
_SETTINGS = SinkSettings(file_bytes=4 << 20, owner_bytes=4 << 20, orphan_grace_s=1.0, min_live_share=0.0)

Place = tuple[bytes, int]  # owner, start of the window


def _owners(model: Model, each: int) -> dict[int, list[bytes]]:
    found: dict[int, list[bytes]] = {bucket: [] for bucket in model.own_buckets}
    names, left = model.names(b"user"), each * model.used
    while left:
        if len(own := found[bucket_of(model.key(name := next(names)))]) < each:
            own.append(name)
            left -= 1
    return found


def _write_files(disk: Path, owners: dict[int, list[bytes]], large: set[Place]) -> Iterator[Link]:
    """Write a file for each owner and window, and yield the links."""
    numbers = itertools.count()
    for (bucket, own), start in itertools.product(owners.items(), _STARTS):
        blocks, sizes, raw_bytes = [], {}, 0
        place = {"bucket": bucket, "window_start": start, "window_end": start + _LENGTH, "generation": PARTIAL}
        for owner in own:
            name = f"old-00000000-{next(numbers):06d}.arrow"
            builder = FileBuilder(name, table=TABLE.encode(), per_second=10**6, cold_group=0, run="old")
            values = [b"deleted", os.urandom(_KEPT_BYTES if (owner, start) in large else 8)]
            rows = Rows([owner] * 2, [item_key(start), item_key(start + 1)], values, [1, 1], [start] * 2)
            blocks += builder.add(rows, **place, block_rows=2)
            (disk / name).write_bytes(builder.finish())
            sizes[name], raw_bytes = builder.block_bytes, raw_bytes + rows.raw_bytes()
        parts = [(plan.ScannedTimeline(b"", owner, 1, 0, b"", [], [], [], []), 0, 0) for owner in own]
        facts: dict[str, Any] = {"bucket": bucket, "table": TABLE.encode(), "run": "old", "cold_group": 0}
        window, cut_offs = plan.WindowPlan(start, start + _LENGTH, None, parts), plan.CutOffs(START, START)
        link = plan.make_link(window, cut_offs=cut_offs, owners=own, raw_bytes=raw_bytes, blocks=blocks, **facts)
        yield link.with_file_sizes(sizes)


async def _rounds(folder: Path, config: Config, rounds: list[list[Place]], proxy: Proxy | None) -> list[Report]:
    """Measure the first run, which compares all files with all links, and then two runs for each round."""
    found = []
    async with running(folder, config) as (store, nodes):
        table, pids = store.table(TABLE), [os.getpid(), *nodes.pids.values()]
        for number, deleted in enumerate([[], *rounds]):
            for first in range(0, len(deleted), 64):
                await asyncio.gather(*[table.delete(*place) for place in deleted[first : first + 64]])
            if proxy is not None:
                proxy.reset_counts()
            began, cpu_s, now_us = time.monotonic(), cpu_seconds(pids), START + 4 * number * DAY
            reports = [await daily_run(store, _SETTINGS, now_us)]
            if reports[0].erasure_waits_for:  # for the next run, which removes the files
                reports.append(await daily_run(store, _SETTINGS, now_us + DAY))
            if reports[-1].erased_before * 1e6 < now_us or sum(one.removed_files for one in reports) != len(deleted):
                raise RuntimeError(f"the round has not ended as it should: {reports[-1].to_json()}")
            figures: Report = {"name": f"{len(deleted):,} deletions" if number else "first run"}
            figures |= {"seconds": time.monotonic() - began, "cpu_s": cpu_seconds(pids) - cpu_s}
            figures |= {"written": sum(one.files for one in reports), "requests": proxy and dict(proxy.requests)}
            figures |= {"cold_node_mb": peak_memory_bytes(nodes.pids["cold-0-0"]) >> 20}
            found.append(figures)
            progress(_line(figures))
    return found


async def measure(folder: Path, files: int) -> Report:
    """Return the figures of each round, on a disk and in an object store."""
    buckets = 1_024 if files >= 1_024 * WINDOWS else 64
    model = Model(1, used=buckets, buckets=buckets)
    owners = _owners(model, -(-files // (buckets * WINDOWS)))
    places = [(owner, start) for own in owners.values() for owner in own for start in _STARTS]
    chosen = iter(random.Random(1).sample(places, len(places)))
    rounds = [list(itertools.islice(chosen, round(share * len(places)))) for share in DELETED_SHARES]
    on_disk, in_store = folder / "d", folder / "s"
    on_disk.mkdir()
    progress(f"writing {len(places):,} files")
    fill_replicas(on_disk, model, {owner: [_STARTS[0]] for own in owners.values() for owner in own}, START)
    async with running(on_disk, model.config()) as (store, _):
        disk = on_disk / "cold-0-0/disk-0"  # the node finds the files at its next start
        await put_links(store, list(_write_files(disk, owners, set(itertools.chain(*rounds)))))
    shutil.copytree(on_disk / "storage-0-0", in_store / "storage-0-0")
    with counted_minio(folder) as (server, proxy, cold), ThreadPoolExecutor(8) as pool:
        async with running(in_store, model.config(cold=cold)) as (store, _):
            await drive(claim_prefix(store.view, _SETTINGS, 0), store.transport)  # while it is empty
        progress("copying them to MinIO")
        list(pool.map(lambda x: server.put(f"{cold['url']}/group-0/{x.name}", x.read_bytes()), cold_files(on_disk)))
        disks = await _rounds(on_disk, model.config(), rounds, None)
        return {
            "files": len(places),
            "disk": disks,
            "MinIO": await _rounds(in_store, model.config(cold=cold), rounds, proxy),
        }


def _line(figures: Report) -> str:
    requests = ", ".join(f"{number:,} {kind}" for kind, number in sorted((figures["requests"] or {}).items()))
    return (
        f"  {figures['name']:16}{figures['seconds']:7.1f} s{figures['cpu_s']:7.1f} s of CPU"
        f"{figures['written']:7,} files written; cold node {figures['cold_node_mb']} MiB; {requests}"
    ).removesuffix("; ")


def text(report: Report) -> str:
    """Format the figures of `measure`."""
    parts = [[f"{report['files']:,} files, {place}:", *map(_line, report[place])] for place in ("disk", "MinIO")]
    return "\n".join(itertools.chain(*parts))
