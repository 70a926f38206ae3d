"""A scale model of a million owners after years, and the folder that weekly turns of the sink leave of it.

The modules `years_*` also run on an earlier release (`years.py`). So they import even the harness through `timetier`,
and use only what release 0.6 has.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import shutil
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from timetier.benchmarks.harness.nodes import NodeProcesses, open_store
from timetier.benchmarks.harness.posts import post
from timetier.benchmarks.harness.sink_runs import until_evicted, until_it_answers
from timetier.cluster.access.requests.reads_and_writes import WriteRequest, write
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.blocks.block import FileBuilder, checksum
from timetier.cluster.model.blocks.link import Link, encode_link
from timetier.cluster.model.blocks.rows import Rows
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import bucket_of, item_key, priority, system_timeline, timeline_key
from timetier.cluster.model.messages import POINT, PUT, Check, Checked, pack_i64, unpack_i64
from timetier.cluster.nodes.replica.state import rows
from timetier.cluster.nodes.replica.state.trim_queue import SWEPT_KEY
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.operations.sink import plan
from timetier.cluster.operations.sink.cohorts import Cadence
from timetier.cluster.operations.sink.cold_calls import copy_to_node
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings, settings_of
from timetier.cluster.operations.sink.storage_calls import strong_links

TABLE = "posts"
DAY = 86_400 * 10**6
WEEK, WINDOW = 7 * DAY, 30 * DAY
START = 630 * WINDOW  # in 2021
ALL_BUCKETS, BUCKET_OWNERS = 1_024, 1_000  # of the cluster that is modelled
_LOG_ENTRIES = 256
_LINKS_S, _POLL_S = 120.0, 0.01
_MAX_WAIT_S = 600.0


def value(timestamp: int) -> bytes:
    return post(timestamp, 200)


@dataclass(frozen=True)
class Model:
    """The last `used` of `buckets`, all in one turn. `thin`: by which owners, blocks and files are divided.

    `windows`: those that have begun to sink. `monthly`: all owners write about three items in every month. Else a
    quarter is there from the start, three in five stop after half a year on average, and a few write most.
    """

    windows: int
    used: int
    buckets: int = 64
    thin: int = 1
    replicas: int = 1
    monthly: bool = False

    @property
    def last_turn(self) -> int:
        """The cut-off of the turn that the template still lacks: in the middle of the last window."""
        return START + ((self.windows - 1) * WINDOW + 20 * DAY) // WEEK * WEEK

    @property
    def now(self) -> int:
        return self.last_turn + WINDOW

    @property
    def own_buckets(self) -> range:
        return range(self.buckets - self.used, self.buckets)

    def key(self, owner: bytes) -> bytes:
        return timeline_key(TABLE.encode(), owner, self.buckets)

    def names(self, prefix: bytes) -> Iterator[bytes]:
        every = (b"%b-%08d" % (prefix, number) for number in itertools.count())
        return (name for name in every if bucket_of(self.key(name)) in self.own_buckets)

    @cached_property
    def times(self) -> dict[bytes, list[int]]:
        """The timestamps of each owner, oldest first."""
        choose, found, span = np.random.default_rng(1), {}, self.now - START
        for owner in itertools.islice(self.names(b"user"), self.used * BUCKET_OWNERS // self.thin):
            first, last, a_month = START, self.now, 3.0
            if not self.monthly:
                first += int(choose.integers(DAY if choose.random() < 0.25 else span))
                if choose.random() >= 0.4:
                    last = min(last, first + 1 + int(choose.exponential(6 * WINDOW)))
                a_month = min(300, choose.lognormal(np.log(1.5), 1.5))
            times = choose.integers(first, last, choose.poisson(a_month * (last - first) / WINDOW))
            found[owner] = sorted({first, *times.tolist()})
        return found

    def config(self, **sections: Mapping[str, Any]) -> Config:
        values = {name: dict(section) for name, section in sections.items()}
        values["storage"] = {"replicas": self.replicas, "log_keep_for": 1} | values.get("storage", {})
        values["cold"] = {"replicas": 1} | values.get("cold", {})
        return Config.model_validate({"buckets": self.buckets, "tables": {TABLE: {}}, **values})

    @property
    def settings(self) -> SinkSettings:
        usual = settings_of(Config().sink)
        sizes = ("block_rows", "block_bytes", "file_bytes", "min_block_bytes")
        return replace(usual, **{name: getattr(usual, name) // self.thin for name in sizes})


@contextlib.asynccontextmanager
async def running(
    folder: Path, config: Config, prefixes: Mapping[str, Sequence[str]] | None = None
) -> AsyncIterator[tuple[AsyncStore, NodeProcesses]]:
    """Run the nodes of a cluster, and provide a client."""
    with NodeProcesses(folder, config, prefixes=prefixes) as nodes:
        async with open_store(folder, config) as store:
            await until_it_answers(store, TABLE)
            yield store, nodes


async def daily_run(store: AsyncStore, settings: SinkSettings, now_us: int) -> SinkReport:
    """Do what the scheduled job does, and wait for the replicas. Raises RuntimeError for any error of it."""
    policy, usual = store.view.routing.policy(TABLE), Config()
    assert policy is not None
    waits = plan.wait_limit_of(policy, now_us, usual.sink.max_wait)
    task = TableSink(TABLE.encode(), policy, plan.standing_cut_offs(policy, now_us), waits)
    script = sink(
        store.view,
        [task],
        run=f"day-{now_us // DAY}",
        now_us=now_us,
        settings=settings,
        erase_within_s=usual.erase_within,
        cadence=Cadence(86_400, usual.sink.max_wait),
    )
    report = await drive(script, store.transport)
    if report.errors or report.erasure_overdue_s:
        raise RuntimeError(f"the sink failed, or erasure is late: {report.errors[:1]}")
    await until_evicted(store, _MAX_WAIT_S)
    return report


async def all_links(store: AsyncStore, model: Model) -> list[Link]:
    found = await drive(strong_links(store.view, model.own_buckets, model.settings), store.transport)
    return [link for links in found.values() for link in links]


async def write_links(store: AsyncStore, bucket: int, links: Sequence[Link]) -> None:
    """Write links of a bucket in one entry, and wait until each replica of the only storage group has applied it.

    A replica evicts rows only after it has their link. Prepared folders lack the rows from the start, so a replica
    that has missed a link would leave its items out of a page.
    """
    timeline = system_timeline(bucket)
    columns = bytes((PUT,)) * len(links), [link.key for link in links], list(map(encode_link, links))
    (outcome,) = await drive(write(store.view, [WriteRequest(timeline, *columns)], _LINKS_S), store.transport)
    if not isinstance(outcome, int):
        raise outcome
    question = Check([timeline], pack_i64([-1]), bytes((POINT,)), [item_key(0)], bytes(4))
    async with asyncio.timeout(_LINKS_S):
        for node in store.view.routing.storage_nodes(0):
            while True:
                answer = await store.transport.call(node, question, _LINKS_S)
                if isinstance(answer, Checked) and unpack_i64(answer.chosen)[0] >= outcome:
                    break
                await asyncio.sleep(_POLL_S)


async def put_links(store: AsyncStore, links: Sequence[Link]) -> None:
    """Write links, those of a bucket in one entry, and wait for the replicas."""
    by_bucket: dict[int, list[Link]] = {}
    for link in links:
        by_bucket.setdefault(link.bucket, []).append(link)
    for bucket, own in by_bucket.items():
        await write_links(store, bucket, own)
    await until_evicted(store, _MAX_WAIT_S)


async def write_template(folder: Path, model: Model) -> None:
    """Write the cluster as it is before its last turn, with no window merged."""
    cut = model.last_turn - WEEK
    fill_replicas(folder, model, model.times, cut)
    builders, links = _cold_tier(model, cut)
    async with running(folder, model.config()) as (store, _):
        for builder in builders:
            data = builder.finish()
            copy = copy_to_node("cold-0-0", builder.file, 0, data, checksum(data), 0, model.settings)
            await drive(copy, store.transport)
        await put_links(store, links)
    await asyncio.to_thread(compact, folder)


def fill_replicas(folder: Path, model: Model, times_of: Mapping[bytes, list[int]], cut: int) -> None:
    """Write the databases, without the rows and log records before `cut`."""
    engine, choose = RocksEngine(folder / "engine", create=True, cache_mb=8, write_buffer_mb=64), random.Random(2)
    engine.put(SWEPT_KEY, b"")
    for owner, times in times_of.items():
        key, sunk = model.key(owner), bisect_left(times, cut)
        boot_id, floor = (priority(key, model.replicas)[0], 1, 1), max(sunk, len(times) - _LOG_ENTRIES)
        for entry, at in enumerate(times[sunk:], sunk + 1):
            engine.put(rows.row_key(key, item_key(at), entry), rows.encode_row(at, PUT, value(at)))
            if entry > floor:
                request_ids = [bytes(8) + choose.randbytes(8)]
                record = rows.Record((0, boot_id), boot_id, at, request_ids, bytes((PUT,)), [item_key(at)])
                engine.put(rows.log_key(key, entry), rows.encode_record(record))
        meta = rows.TimelineMeta(len(times), floor, floor + 1, checked=len(times), origin=boot_id, ballot=(0, boot_id))
        meta.stamp, meta.written = 0, times[floor - 1] if floor else 0
        engine.put(rows.meta_key(key), meta.encode())
        engine.commit()
    engine.close()
    for name in (f"storage-0-{replica}" for replica in range(model.replicas)):
        open_identity(folder / name, "c", name, may_format=True).close()
        shutil.copytree(folder / "engine", folder / name / "engine")
    shutil.rmtree(folder / "engine")


def compact(folder: Path) -> None:
    """Bring the databases of a stopped cluster into the shape that they have after a while."""
    for path in folder.glob("storage-*/engine"):
        engine = RocksEngine(path, create=False, cache_mb=8, write_buffer_mb=64)
        engine._db.compact_range(None, None)
        engine.close()


def _cold_tier(model: Model, cut: int) -> tuple[list[FileBuilder], list[Link]]:
    """Return the files and links of all turns up to `cut`, made by the sink's own functions."""
    settings, by_bucket = model.settings, dict[int, list[bytes]]()
    for owner in sorted(model.times):
        by_bucket.setdefault(bucket_of(model.key(owner)), []).append(owner)
    builders: list[FileBuilder] = []
    links: list[Link] = []
    for start in range(START, cut, WINDOW):
        begun = len(builders)
        for bucket, owners in sorted(by_bucket.items()):
            items, turns = _window(model, owners, start, min(cut, start + WINDOW))
            if not items:
                continue
            if len(builders) == begun or builders[-1].size >= settings.file_bytes:
                name = f"old-00000000-{len(builders):05d}.arrow"
                builders.append(FileBuilder(name, table=TABLE.encode(), per_second=10**6, cold_group=0, run="old"))
            place = {"bucket": bucket, "window_start": start, "window_end": start + WINDOW, "generation": len(turns)}
            blocks = builders[-1].add(items, **place, block_rows=settings.block_rows, block_bytes=settings.block_bytes)
            facts: dict[str, Any] = {"bucket": bucket, "table": TABLE.encode(), "run": "old", "cold_group": 0}
            facts |= {"blocks": blocks, "owners": set(items.owners), "raw_bytes": items.raw_bytes()}
            link = None
            for turn, read in sorted(turns.items()):
                parts = [(plan.ScannedTimeline(b"", *one, 0, b"", [], [], [], []), 0, 0) for one in read.items()]
                window = plan.WindowPlan(start, start + WINDOW, link, parts)
                link = plan.make_link(window, cut_offs=plan.CutOffs(turn, turn), **facts)
            links += filter(None, [link])
    return builders, links


def _window(model: Model, owners: list[bytes], start: int, end: int) -> tuple[Rows, dict[int, dict[bytes, int]]]:
    """Return the rows of a window, and for each turn the versions at which it has read their owners."""
    items, turns = Rows(), dict[int, dict[bytes, int]]()
    for owner in owners:
        times = model.times[owner]
        for index in range(bisect_left(times, start), bisect_left(times, end)):
            at = times[index]
            items.append(owner, item_key(at), value(at), index + 1, at)
            turn = at - (at - START) % WEEK + WEEK
            turns.setdefault(turn, {})[owner] = bisect_left(times, turn + WINDOW)
    return items, turns
