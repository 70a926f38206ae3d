"""Kills the sink's process (SIGKILL) at named steps, over real node processes.

A run kills itself right before the messages of a step are sent (`before`), or while they are in flight (`sent`): the
nodes then process what has arrived. After each kill everything must be readable, and the next run must sink the rest,
and remove and count the garbage.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from servers.minio_server import Minio
from support.seeds import seeded
from timetier.benchmarks.harness.nodes import NodeProcesses, open_store
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings, settings_of
from timetier.cluster.operations.sink.storage_calls import strong_links

from crash_matrix.steps import describe

BEFORE, SENT = "before", "sent"
KILLS = [
    ("write the record", SENT),
    ("check the epoch", BEFORE),
    ("copy to cold-0-0", SENT),
    ("copy to cold-0-1", BEFORE),
    ("copy to cold-0-2, last piece", SENT),
    ("write links", BEFORE),
    ("write links", SENT),
    ("fence buckets", SENT),
    ("remove files", SENT),
]
STORE_KILLS = [("copy to cold-0-0, last piece", SENT), ("write links", SENT), ("remove files", SENT)]
TABLE = "t"
OWNERS = 24
_MINUTE_US = 60_000_000
_LAST_SIGHT_S = 0.001
_TIMEOUT_S = 60.0
_FORKS = multiprocessing.get_context("forkserver")  # a new interpreter for each run would take longer than the run
_FORKS.set_forkserver_preload(["timetier.benchmarks.harness.nodes"])


@dataclass(frozen=True, slots=True)
class KillRow:
    """One line of the matrix: see `steps.StepRow`. `wrong`: the first problem found, "" if there is none."""

    what: str
    when: str
    killed: bool
    orphans: int
    removed: int
    rows: int
    wrong: str

    def to_dict(self) -> dict[str, object]:
        """Return the fields, ready for JSON."""
        return asdict(self)


def small_config(minio: Minio | None = None) -> Config:
    """Return a configuration with three storage nodes, three cold nodes and few buckets."""
    store = {} if minio is None else {"url": minio.new_url(), "endpoint": minio.endpoint, "region": minio.region}
    return Config.model_validate(
        {
            "buckets": 64,
            "storage": {"engine_cache_mb": 8, "engine_write_buffer_mb": 4},
            "cold": {"disks": 2, **store},
            "tables": {},
            "default_table": {"timestamp_unit": "us", "cold_after": "1d", "window": "1d", "retention": None},
        }
    )


def settings() -> SinkSettings:
    """Return sink settings with small files in many pieces, and no grace period for orphans."""
    return replace(settings_of(small_config().sink), piece_bytes=2_000, file_bytes=1 << 20, orphan_grace_s=0.0)


def script_of(store: AsyncStore, run: str, before: int) -> Script[SinkReport]:
    """Return a sink run for items older than `before`."""
    policy = store.view.routing.policy(TABLE)
    cut_offs = chosen_cut_offs(policy, 0, before=before, by_event_time=True)
    task = TableSink(TABLE.encode(), policy, cut_offs)
    return sink(store.view, [task], run=run, now_us=0, settings=settings())


# ---------------------------------------------------------------- the process that is killed


def killed_at(script: Script[SinkReport], what: str, when: str) -> Script[SinkReport]:
    """Run the script, and kill the process at the first step with this description."""
    effect = next(script)
    while True:
        if describe(effect, small_config().buckets) == what:
            _end(when)
        result = yield effect
        try:
            effect = script.send(result)
        except StopIteration as stop:
            report: SinkReport = stop.value
            return report


def _end(when: str) -> None:
    def kill() -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    if when == BEFORE:
        kill()
    asyncio.get_running_loop().call_later(_LAST_SIGHT_S, kill)


def _run_and_die(folder: Path, config: Config, run: str, what: str, when: str) -> None:
    async def work() -> None:
        store = open_store(folder, config)
        await drive(killed_at(script_of(store, run, 10**15), what, when), store.transport)

    with (folder / f"{run}.log").open("w") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
    asyncio.run(work())


# ---------------------------------------------------------------- the matrix


def kill_matrix(kills: list[tuple[str, str]] = KILLS, minio: Minio | None = None) -> Iterator[KillRow]:
    """Yield all lines. They share one cluster; each run has rows to sink, and blocks of earlier runs to replace."""
    with tempfile.TemporaryDirectory(prefix="tt-kill-") as name:
        folder, config = Path(name), small_config(minio)
        with NodeProcesses(folder, config, tiers=("storage", "cold")):
            yield from asyncio.run(_kill_all(folder, config, kills, minio))


async def _kill_all(folder: Path, config: Config, kills: list[tuple[str, str]], minio: Minio | None) -> list[KillRow]:
    store = open_store(folder, config)
    expected: dict[tuple[str, int], bytes] = {}
    rows = []
    try:
        await _fill(store, expected, 0)
        await drive(script_of(store, "first", 10**15), store.transport)
        for number, (what, when) in enumerate(kills, start=1):
            await _fill(store, expected, number)
            if what in ("fence buckets", "remove files"):  # an interrupted run has left a file
                await _start(folder, config, f"before-{number}", "write links", BEFORE)
            status, said = await _start(folder, config, f"killed-{number}", what, when)
            wrong = await _differs(store, expected)
            report = await drive(script_of(store, f"next-{number}", 10**15), store.transport)
            last = await drive(script_of(store, f"last-{number}", 10**15), store.transport)
            wrong = wrong or "; ".join(report.errors + last.errors) or await _differs(store, expected)
            named = await _named(store)
            wrong = wrong or await asyncio.to_thread(_garbage, folder, config, named, minio) or said[-300:]
            killed = status == -signal.SIGKILL
            rows.append(KillRow(what, when, killed, report.orphans_removed, report.removed_files, report.rows, wrong))
    finally:
        await store.close()
    return rows


async def _start(folder: Path, config: Config, run: str, what: str, when: str) -> tuple[int | None, str]:
    """Start a run that kills itself. Return its exit status and its error output."""
    process = _FORKS.Process(target=_run_and_die, args=(folder, config, run, what, when))
    process.start()
    await asyncio.to_thread(process.join, _TIMEOUT_S)
    assert process.exitcode is not None, f"{run} does not end"
    return process.exitcode, (folder / f"{run}.log").read_text()


async def _fill(store: AsyncStore, expected: dict[tuple[str, int], bytes], number: int) -> None:
    """Write late items into windows that have sunk, and items of one more window."""
    items = [
        (f"owner-{owner}", day * 1_440 * _MINUTE_US + number * _MINUTE_US + owner, seeded.randbytes(200))
        for owner in range(OWNERS)
        for day in (0, number)
    ]
    await store.table(TABLE).put_many([(owner, (timestamp, b""), value) for owner, timestamp, value in items])
    expected.update({(owner, timestamp): value for owner, timestamp, value in items})


async def _differs(store: AsyncStore, expected: dict[tuple[str, int], bytes]) -> str:
    """Return a description of the items that differ from what was written, "" if none does."""
    keys = list(expected)
    found = await store.table(TABLE).get_many(keys)
    values = [None if item is None else item.value for item in found]
    wrong = [key for key, value in zip(keys, values, strict=True) if value != expected[key]]
    return f"{len(wrong)} items are wrong, such as {wrong[0]}" if wrong else ""


async def _named(store: AsyncStore) -> set[str]:
    """Return the files that links refer to."""
    found = await drive(strong_links(store.view, range(small_config().buckets), settings()), store.transport)
    return {block.file for links in found.values() for link in links for block in link.blocks}


def _garbage(folder: Path, config: Config, named: set[str], minio: Minio | None) -> str:
    """Return how the cold files differ from those that links refer to, "" if they are the same."""
    if minio is not None:
        files = set(minio.objects(f"{config.cold.url}/group-0"))
        return f"the store and the links differ in {sorted(files ^ named)}" if files != named else ""
    for replica in range(3):
        files = {path.name for path in folder.glob(f"cold-0-{replica}/disk-*/*.arrow")}
        if files != named:
            return f"cold-0-{replica} has {sorted(files - named)} too much, and lacks {sorted(named - files)}"
    return ""
