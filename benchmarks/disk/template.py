"""Writes the data through each system, and keeps its files for later runs.

A folder gets its name only when it is complete. TimeTier's takes longest, so an interrupted one is continued.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from rocksdict import AccessType, Options, Rdict
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config
from timetier.cluster.nodes.storage.data_folder import ENGINE_FOLDER
from timetier.cluster.operations.sink.settings import settings_of
from timetier.jobs.bench.run import TimeTierSubject

from ..harness.command import progress, temporary_folder
from ..harness.nodes import NodeProcesses, open_store, topology_in
from ..harness.prefill import fill
from ..harness.processes import StartError
from ..harness.retries import RetryingStore
from ..harness.sink_runs import run_sink, until_evicted, until_it_answers
from ..systems.servers import MONGO_DATA, POSTGRES_DATA, REDIS_DUMP, Mongo, Postgres, writing_redis_dump
from .shape import SUNK_DAYS, TABLE, History, config_for

# Without replicas, a table that is filled by the transaction that creates it needs no log.
POSTGRES_ALONE = {"wal_level": "minimal", "max_wal_senders": "0"}

_ITEMS_A_CALL, _CALLS_AT_ONCE = 2_000, 3
_OWNERS_A_CALL = 200
_SINK_DAY = 2 * SUNK_DAYS
_STEPS_FILE, _TREE_FILE = "steps", "tree.json"
_TRIM_QUEUE = b"T"  # prefix of the rows that list timelines whose log entries are still to be visited
_UPKEEP_S = 4 * 3_600.0
_POLL_S = 1.0


def cluster(folder: Path, data: History) -> Path:
    """Return a folder with the folders of all nodes. Raises StartError, and the errors of the store."""
    return _kept(folder, "timetier", data, _write_cluster)


def prefilled_cluster(folder: Path, data: History) -> Path:
    """The same with rows that are written directly, in a fiftieth of the time: compacted, and none of them sunk."""
    return _kept(folder, "prefilled", data, _prefill)


def postgres(folder: Path, data: History, scratch: Path | None) -> Path:
    """Return the data folder of a server. `scratch`: where its user may write, or None. Raises StartError."""
    return _kept(folder, "postgres", data, lambda path, _: _write_postgres(path, data, scratch)) / POSTGRES_DATA


def mongo(folder: Path, data: History) -> Path:
    """Return the data folder of a member. Raises StartError."""
    return _kept(folder, "mongodb", data, _write_mongo) / MONGO_DATA


def redis_dump(folder: Path, data: History) -> Path:
    """Return a dump with a sorted set for each owner. Raises StartError."""
    return _kept(folder, "redis", data, _write_dump) / REDIS_DUMP


def files_by_level(kept: Path) -> dict[str, int]:
    """Return how many files each level of RocksDB has in the first storage node of a prepared cluster."""
    found: dict[str, int] = json.loads((kept / _TREE_FILE).read_text())
    return found


def copy_cluster(kept: Path, target: Path) -> None:
    """Copy the folders of all nodes. Sorted files never change, so they are hard links where that is possible."""

    def copy(source: str, to: str) -> None:
        if source.endswith(".sst"):
            with contextlib.suppress(OSError):
                os.link(source, to)
                return
        shutil.copy2(source, to)

    for node in filter(Path.is_dir, kept.iterdir()):
        shutil.copytree(node, target / node.name, copy_function=copy)


def _kept(folder: Path, system: str, data: History, write: Callable[[Path, History], None]) -> Path:
    kept = folder / f"{system}-{data.owners}"
    if not kept.exists():
        progress(f"writing {kept}")
        unfinished = kept.with_suffix(".part")
        unfinished.mkdir(parents=True, exist_ok=True)
        write(unfinished, data)
        unfinished.rename(kept)
    return kept


# ---------------------------------------------------------------- TimeTier


def _write_cluster(folder: Path, data: History) -> None:
    """Write day after day, with a sink on the way. Then let the nodes do the work that they have put off."""
    steps = folder / _STEPS_FILE
    done = len(steps.read_text().splitlines()) if steps.exists() else 0
    days: list[int | None] = [*range(_SINK_DAY), None, *range(_SINK_DAY, data.per_owner)]  # None: the sink

    async def write(home: Path, config: Config) -> None:
        async with open_store(home, config) as store:
            await until_it_answers(store, TABLE)
            for day in days[done:]:
                await (_sink(store, config, data) if day is None else _write_day(store, data, day))
                with steps.open("a") as file:
                    print("sink" if day is None else f"day {day}", file=file)
                if day is not None and day % 10 == 9:
                    progress(f"day {day + 1} of {data.per_owner}")

    if done < len(days):
        with _running(folder, config_for(data)) as nodes:
            asyncio.run(write(nodes.folder, nodes.config))
    # Else each run would begin with the visits that are due ten minutes after a write.
    progress("waiting for the visits of old log entries")
    with _running(folder, config_for(data, log_keep_s=1)):
        deadline = time.monotonic() + _UPKEEP_S
        for engine in folder.glob(f"storage-*/{ENGINE_FOLDER}"):
            _until_visited(engine, deadline)
    _note_levels(folder)


def _prefill(folder: Path, data: History) -> None:
    shutil.rmtree(folder)
    folder.mkdir()
    config = config_for(data)
    fill(folder, topology_in(folder, config), config, TABLE, data, replicas=config.storage.replicas)
    _note_levels(folder)


def _note_levels(folder: Path) -> None:
    with _opened(folder / "storage-0-0" / ENGINE_FOLDER) as database:
        levels = collections.Counter(file["level"] for file in database.live_files())
    (folder / _TREE_FILE).write_text(json.dumps(dict(sorted(levels.items()))))


@contextlib.contextmanager
def _running(folder: Path, config: Config) -> Iterator[NodeProcesses]:
    """Run the nodes on `folder`, by way of a link: its own path may be too long for their sockets."""
    with temporary_folder("disk") as short:
        (short / "c").symlink_to(folder)
        with NodeProcesses(short / "c", config) as nodes:
            yield nodes


async def _write_day(store: AsyncStore, data: History, day: int) -> None:
    """No call has an owner twice, so each item is a log entry, as it is when users write them."""
    batches, subject = data.day(day, _ITEMS_A_CALL), RetryingStore(TimeTierSubject(store.table(TABLE)))

    async def caller() -> None:
        for batch in batches:
            await subject.put_many(batch)

    await asyncio.gather(*(caller() for _ in range(_CALLS_AT_ONCE)))


async def _sink(store: AsyncStore, config: Config, data: History) -> None:
    settings = settings_of(config.sink.model_copy(update={"min_block_kb": 0}))
    await run_sink(store, TABLE, before=data.time_of(SUNK_DAYS), settings=settings, run=f"run-{time.time_ns()}")
    await until_evicted(store, _UPKEEP_S)


def _until_visited(engine: Path, deadline: float) -> None:
    """Wait until the trim queue of a running node is empty; its status does not tell. Raises StartError."""
    while True:
        began, reason = time.process_time(), "old log entries are still being visited"
        try:
            with _opened(engine) as database:
                first = next(database.keys(from_key=_TRIM_QUEUE), b"")
            if not (isinstance(first, bytes) and first.startswith(_TRIM_QUEUE)):
                return
        except Exception as error:  # RocksDB has no class for its errors; a compaction may just have removed a file
            reason = str(error)
        if time.monotonic() > deadline:
            raise StartError(f"{engine}: {reason}")
        time.sleep(_POLL_S + 20 * (time.process_time() - began))  # each look replays the node's log


@contextlib.contextmanager
def _opened(engine: Path) -> Iterator[Rdict]:
    database = Rdict(str(engine), Options(raw_mode=True), access_type=AccessType.read_only())
    try:
        yield database
    finally:
        database.close()


# ---------------------------------------------------------------- the others


def _write_postgres(folder: Path, data: History, scratch: Path | None) -> None:
    from ..systems.postgres_client import load_timelines

    server = Postgres(settings={**POSTGRES_ALONE, "maintenance_work_mem": "1GB"}, unix=True)
    items = (item for day in range(data.per_owner) for batch in data.day(day, _ITEMS_A_CALL) for item in batch)
    with temporary_folder("disk", scratch) as parent:
        home = parent / server.name
        home.mkdir()
        try:
            server.start(home)
            asyncio.run(load_timelines(server.client, items))
        finally:
            server.stop()
        shutil.rmtree(folder / POSTGRES_DATA, ignore_errors=True)
        shutil.move(home / POSTGRES_DATA, folder)


def _write_mongo(folder: Path, data: History) -> None:
    """Write timeline after timeline in the order of the keys, which leaves the trees as dense as they can be."""
    from ..systems.mongo_client import load_timelines

    server, numbers = Mongo(members=1), sorted(range(data.owners), key=data.names.__getitem__)
    items = (data.write(data.names[number], at) for number in numbers for at in data.times(number)[::-1])
    with temporary_folder("disk") as home:
        try:
            server.start(home)
            load_timelines(server.client["socket"], items)
        finally:
            server.stop()
        shutil.rmtree(folder / MONGO_DATA, ignore_errors=True)
        shutil.move(home / MONGO_DATA, folder)


def _write_dump(folder: Path, data: History) -> None:
    (folder / REDIS_DUMP).unlink(missing_ok=True)
    with writing_redis_dump(folder) as client:
        for first in range(0, data.owners, _OWNERS_A_CALL):
            pipeline = client.pipeline(transaction=False)
            for number, owner in enumerate(data.names[first : first + _OWNERS_A_CALL], first):
                pipeline.zadd(owner, {data.value(owner, at): at for at in data.times(number)})
            pipeline.execute()
