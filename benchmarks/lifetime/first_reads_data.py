"""The data of `first_reads.py`: the demo's events as the demo loads them, several times, before and after the sink.

Each copy has pseudonyms of its own that hash to one bucket, so a bucket has 3,196 owners and no block has an event
twice. A commit is one write, made at its time. The real sink runs with the default policy on the day after the last
event, until old windows are merged. Like the modules `years_*`, this also runs on an earlier release.
"""

from __future__ import annotations

import itertools
import os
import pickle
import random
import shutil
import zlib
from pathlib import Path
from typing import NamedTuple

from timetier.benchmarks.harness.processes import cpu_seconds
from timetier.benchmarks.harness.sink_runs import until_evicted
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import bucket_of, item_key, priority, timeline_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.nodes.replica.state import rows
from timetier.cluster.nodes.replica.state.trim_queue import SWEPT_KEY
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.operations.sink.plan import standing_cut_offs
from timetier.cluster.operations.sink.script import TableSink, sink
from timetier.cluster.operations.sink.settings import settings_of
from timetier.cluster.operations.sink.storage_calls import strong_links
from timetier.jobs.loading.rejects import Rejects
from timetier.jobs.loading.rows import read_rows
from timetier.jobs.loading.sources import open_source
from timetier.jobs.sample import SAMPLE, SAMPLE_COLUMNS

from .years_model import DAY, TABLE, compact, running

SOURCE = "source.pickle"
_BUCKETS = 64
_COPY_SHIFT_US = 3_601 * 10**6
_EVICTED_S = 200.0


class Event(NamedTuple):
    timestamp: int
    id: bytes
    value: bytes


Source = dict[bytes, list[Event]]
"""The events of each owner, oldest first."""


def config() -> Config:
    """The defaults, but for the caches of blocks: among a million owners they would hardly ever hit."""
    sections = {"cache": {"block_cache_mb": 1}, "cold": {"block_cache_mb": 0}, "client": {"timeout_s": 60}}
    return Config.model_validate({"buckets": _BUCKETS, "tables": {TABLE: {}}, **sections})


def read_source(folder: Path) -> Source:
    source: Source = pickle.loads((folder / SOURCE).read_bytes())
    return source


def _copies(copies: int, thin: int) -> Source:
    sample: Source = {}
    with Rejects(None) as rejects:
        for batch in read_rows(open_source(SAMPLE, rejects, None), SAMPLE_COLUMNS, 10**6, rejects):
            for owner, *event in zip(batch.owners, batch.timestamps, batch.ids, batch.values, strict=True):
                sample.setdefault(owner, []).append(Event._make(event))
    for events in sample.values():  # PostgreSQL's table has no ids, so no two events of an owner may be at one time
        events.sort()
        for at in range(1, len(events)):
            events[at] = events[at]._replace(timestamp=max(events[at].timestamp, events[at - 1].timestamp + 1))
    found, choose = {}, random.Random(1)
    for copy in range(copies):
        names = (b"%012x" % choose.getrandbits(48) for _ in itertools.count())
        own = (name for name in names if bucket_of(_key(name)) == copy)
        for (_, events), name in zip(sorted(sample.items())[::thin], own, strict=False):
            found[name] = [one._replace(timestamp=one.timestamp - copy * _COPY_SHIFT_US) for one in events]
    return found


def _key(owner: bytes) -> bytes:
    return timeline_key(TABLE.encode(), owner, _BUCKETS)


async def load(folder: Path, copies: int, thin: int) -> None:
    """Write the replicas' databases with nothing sunk, and the source beside them. `thin`: divides the owners."""
    source = _copies(copies, thin)
    engine = RocksEngine(folder / "engine", create=True, cache_mb=8, write_buffer_mb=64)
    engine.put(SWEPT_KEY, b"")
    for owner, events in source.items():
        key, version, written = _key(owner), 0, 0
        for version, (_, group) in enumerate(itertools.groupby(events, lambda one: one.timestamp // 10**6), 1):
            commit = list(group)
            written = commit[-1].timestamp + zlib.crc32(commit[0].id or commit[0].value) % 256 * 997
            for at, item_id, value in commit:
                engine.put(rows.row_key(key, item_key(at, item_id), version), rows.encode_row(written, PUT, value))
        boot_id = priority(key, 3)[0], 1, 1
        meta = rows.TimelineMeta(version, version, version + 1, checked=version, origin=boot_id, written=written)
        engine.put(rows.meta_key(key), meta.encode())
        engine.commit()
    engine.close()
    for name in (f"storage-0-{replica}" for replica in range(3)):
        open_identity(folder / name, "c", name, may_format=True).close()
        shutil.copytree(folder / "engine", folder / name / "engine")
    shutil.rmtree(folder / "engine")
    compact(folder)
    (folder / SOURCE).write_bytes(pickle.dumps(source))


async def sink_all(folder: Path) -> dict[str, float]:
    """Run the sink on loaded folders. Return its CPU, without that of the nodes, and the size of its blocks."""
    now_us = max(events[-1].timestamp for events in read_source(folder).values()) + DAY
    settings, cpu_s = settings_of(config().sink), 0.0
    async with running(folder, config()) as (store, _):
        policy = store.view.routing.policy(TABLE)
        task = TableSink(TABLE.encode(), policy, standing_cut_offs(policy, now_us))
        for run in range(2):  # the second merges
            script = sink(store.view, [task], run=f"r{run}", now_us=now_us + run, settings=settings)
            began_s = cpu_seconds([os.getpid()])
            report = await drive(script, store.transport)
            cpu_s += cpu_seconds([os.getpid()]) - began_s
            if report.errors:
                raise RuntimeError(f"the sink has failed: {report.errors[0]}")
            await until_evicted(store, _EVICTED_S)
        links = await drive(strong_links(store.view, range(_BUCKETS), settings), store.transport)
    compact(folder)
    blocks = [block for own in links.values() for link in own for block in link.blocks]
    return {"sink_cpu_s": cpu_s, "bytes_a_row": sum(one.length for one in blocks) / sum(one.rows for one in blocks)}
