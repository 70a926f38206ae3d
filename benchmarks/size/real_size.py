"""The jobs that read or write a whole replica, by their commands, on Ray, on files outside the page cache.

The cluster has the default configuration. Each owner has written an item a day for 33 days, and the file that is loaded
has them in time order. Replicas check each log entry when it is ten minutes old: `later` is what that leaves for after
the load, and the other jobs wait for its end. The sink takes the oldest day. The restore goes to a single replica: in
production each has a machine of its own, and all work at once, while three would share this one's cores.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import timetier
from timetier.actors.client.connection import connect_async
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import load_config
from timetier.cluster.operations.sink.settings import settings_of

from ..harness.command import progress
from ..harness.nodes import with_one_replica
from ..harness.posts import disk_bytes, drop_from_page_cache
from ..harness.processes import peak_memory_bytes, reset_peak_memory, start_family_clock
from ..harness.rejoins import WAIT_S, rejoin
from ..harness.sink_runs import run_sink, until_evicted
from .phases import TABLE, Posts
from .rejoin import until_idle

_OLD, _NEW = "timetier-old", "timetier-new"
_DAYS, _DAY_US, _BASE_US = 33, 86_400_000_000, 1_700_000_000_000_000
_STORED_SHARE, _STORED_EXTRA_BYTES = 0.7, 70  # of a value, and for each item: about what a replica needs
_ROWS_AT_ONCE = 20_000
_SAMPLE = 200
_CHECKED_WITHIN = 1.2  # times `log_keep_for`
_POLL_S = 0.2


def write_file(path: Path, data: Posts) -> None:
    """Write the rows of all owners, who come in another order each day."""
    schema = pa.schema([("owner", pa.string()), ("timestamp", pa.int64()), ("value", pa.binary())])
    with pq.ParquetWriter(path, schema, use_dictionary=False) as file:
        for day in range(data.per_owner):
            at, order = data.base + day * data.step, np.random.default_rng(day).permutation(data.owners)
            for first in range(0, data.owners, _ROWS_AT_ONCE):
                owners = [data.names[number] for number in order[first : first + _ROWS_AT_ONCE]]
                file.write(pa.table([owners, [at] * len(owners), [data.value(one, at) for one in owners]], schema))


class Jobs:
    """The jobs on the data in one folder. `figures`: of those that have ended."""

    def __init__(self, folder: Path, data: Posts) -> None:
        self._folder, self._data = folder, data
        self.figures: dict[str, float] = {}

    def load(self) -> None:
        path = self._folder / "posts.parquet"
        write_file(path, self._data)
        self._sink()  # the very first run reads all rows; on a schedule it comes while there are few
        columns = "--owner", "owner", "--time", "timestamp", "--value", "value", "--time-unit", "us"
        self._command("load", _OLD, str(path), "--table", TABLE, *columns)
        path.unlink()
        self.figures |= {"gb": disk_bytes(self._folder / _OLD / "storage-0-0") / 1e9, "items": len(self._data)}

    def later(self, after_s: float) -> None:
        with self._measured("later", _OLD):
            time.sleep(after_s)
            asyncio.run(until_idle(_replica_pids(_OLD)))

    def export(self) -> None:
        path = self._folder / "export.parquet"
        self._command("export", _OLD, TABLE, str(path))
        _expect(pq.read_metadata(path).num_rows, len(self._data), "exported")
        path.unlink()

    def backup(self) -> None:
        self._command("backup", _OLD, str(self._folder / "backups"))

    def sink(self) -> None:
        with self._measured("sink", _OLD):
            _expect(self._sink(), self._data.owners, "sunk")

    def rejoin(self) -> None:
        with self._measured("rejoin", _OLD):
            _with_store(partial(rejoin, data_dir=self._folder / _OLD))

    def restore(self) -> None:
        report, data = self._command("restore", _NEW, str(self._folder / "backups"), "--drill"), self._data
        _expect(report["items"], len(data), "restored")
        times = range(data.base, data.base + data.per_owner * data.step, data.step)
        with timetier.connect(namespace=_NEW) as store:
            for owner in data.names[:: max(1, data.owners // _SAMPLE)]:
                found = [item.value for item in store.table(TABLE).iterate(owner, oldest_first=True)]
                if found != [data.value(owner, at) for at in times]:
                    raise RuntimeError(f"the timeline of {owner} is not what was loaded")

    def _sink(self) -> int:
        """Sink the oldest day, until the replicas have deleted its rows. Return their number."""

        async def run(store: AsyncStore) -> int:
            settings, name = settings_of(load_config(None).sink), f"after-{len(self.figures)}"
            report = await run_sink(store, TABLE, before=self._data.base + 1, settings=settings, run=name)
            await until_evicted(store, WAIT_S)
            return report.rows

        rows: int = _with_store(run)
        return rows

    def _command(self, job: str, namespace: str, *words: str) -> Any:
        """Measure a command, and return its report. Raises RuntimeError."""
        program, memory = Path(sys.executable).with_name("timetier"), 0
        place = "--data-dir", str(self._folder / _OLD), "--namespace", namespace, "--json"
        with (
            self._measured(job, namespace),
            subprocess.Popen([program, job, *words, *place], stdout=subprocess.PIPE) as command,
        ):
            while command.poll() is None:
                with contextlib.suppress(OSError, StopIteration):  # it has just ended
                    memory = peak_memory_bytes(command.pid)
                time.sleep(_POLL_S)
            printed, _ = command.communicate()
            if command.returncode:
                raise RuntimeError(f"timetier {job} has ended with status {command.returncode}")
            self.figures[f"{job}_command_mb"] = memory / 1e6
        return json.loads(printed)

    @contextlib.contextmanager
    def _measured(self, job: str, namespace: str) -> Iterator[None]:
        for pid in _replica_pids(namespace):
            reset_peak_memory(pid)
        drop_from_page_cache(self._folder)
        began_s, cpu_s = time.monotonic(), start_family_clock()
        yield
        self.figures |= {f"{job}_seconds": time.monotonic() - began_s, f"{job}_cpu_s": cpu_s()}
        self.figures[f"{job}_replica_mb"] = max(map(peak_memory_bytes, _replica_pids(namespace))) / 1e6
        progress(json.dumps({name: round(value, 1) for name, value in self.figures.items() if name.startswith(job)}))


def _expect(found: int, wanted: int, done: str) -> None:
    if found != wanted:
        raise RuntimeError(f"{found} of {wanted} items were {done}")


def _with_store(work: Callable[[AsyncStore], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        async with await connect_async(namespace=_OLD) as store:
            return await work(store)

    return asyncio.run(run())


def _replica_pids(namespace: str) -> list[int]:
    with timetier.connect(namespace=namespace) as store:
        nodes = store.status(timeout_s=60)["nodes"]
    return [node["pid"] for name, node in nodes.items() if name.startswith("storage")]


def posts_of(gb: float, value_bytes: int) -> Posts:
    """Return items that take about so much of a replica's disk."""
    items = gb * 1e9 / (_STORED_SHARE * value_bytes + _STORED_EXTRA_BYTES)
    return Posts("owner-", round(items / _DAYS), _BASE_US, _DAY_US, _DAYS, value_bytes)


def measure(folder: Path, size: dict[str, Any]) -> dict[str, float]:
    """Return time, CPU of all processes and peak memory of each job. `size`: `gb`, `value_bytes`, `waits`."""
    jobs, config = Jobs(folder, posts_of(size["gb"], size["value_bytes"])), load_config(None)
    later = partial(jobs.later, _CHECKED_WITHIN * config.storage.log_keep_for if size["waits"] else 0)
    with running_cluster(config, namespace=_OLD, data_dir=folder / _OLD, num_cpus=2, timeout_s=WAIT_S):
        from timetier.actors.control.launch import stop_cluster  # only after Ray's settings are applied

        for job in (jobs.load, later, jobs.export, jobs.backup, jobs.sink, jobs.rejoin):
            job()
        stop_cluster(_OLD)
        for replica in (folder / _OLD).glob("storage-*"):
            shutil.rmtree(replica)
        with running_cluster(with_one_replica(config), namespace=_NEW, data_dir=folder / _NEW, timeout_s=WAIT_S):
            jobs.restore()
    return jobs.figures
