"""The CPU of scans with a filter on times in all processes, relative to a scan of everything.

    python -m benchmarks.scans [--reader NAME]... [--rows N] [--turns N]

Starts a Ray and a cluster with three replicas. The table has 36 months of items, 25 for each owner, all in the storage
tier at first and then all in the cold tier. The filters: `written` from a time after the last write, and one month.
Only `dataset` is measured on both tiers, since the export and `ray_dataset` run the same scan. Ray datasets have two
tasks: by default there is one for each bucket, and these cost more than so small a table does.

A scan of an empty table shows what a reader costs whatever it reads, such as the start of the export's process or of
Ray's tasks. The figures in brackets are without that.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple, cast

import click
import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc
from timetier import Store, connect
from timetier.actors.runtime.local_ray import find_local_ray
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.router.sink_options import SinkOptions
from timetier.jobs.commands.common import table_of

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.processes import WorkerError, cpu_seconds
from .harness.sink_runs import until_evicted

NAMESPACE, TABLE, EMPTY = "timetier-scans", "ledger", "empty"
READERS = "dataset", "cold_dataset", "ray_dataset", "cold_ray_dataset", "export"
_MONTH_US, _MONTHS, _OWNER_ITEMS, _VALUE_BYTES = 30 * 86_400 * 10**6, 36, 25, 150
_TASKS = 2
_POLL_S = 0.1


class Scan(NamedTuple):
    """The `rows` of a table that were written from `written` on, or lie in the month from `month` on."""

    table: str
    rows: int
    written: int | None = None
    month: int | None = None

    def condition(self, column: Callable[[str], Any]) -> Any:
        """Return its filter, made of the columns of Arrow or of Ray Data."""
        if self.month is not None:
            return (column("timestamp") >= self.month) & (column("timestamp") < self.month + _MONTH_US)
        return None if self.written is None else column("written") >= self.written

    def options(self) -> list[str]:
        """Return its filter as options of `timetier export`."""
        if self.month is not None:
            return [f"--since={self.month}", f"--before={self.month + _MONTH_US}"]
        return [] if self.written is None else [f"--written-since={self.written}"]


@dataclass(frozen=True)
class _Cluster:
    store: Store
    folder: Path

    def fill(self, rows: int) -> dict[str, Scan]:
        """Write the table, and return the scans of it."""
        start = time.time_ns() // 1_000 - (_MONTHS + 2) * _MONTH_US
        times = start + np.random.default_rng(1).integers(_MONTHS * _MONTH_US, size=rows)
        owners = np.arange(rows) % (rows // _OWNER_ITEMS)
        self.store.table(TABLE).write(
            pa.table({"owner": owners, "timestamp": times, "value": [b"x" * _VALUE_BYTES] * rows})
        )
        month = _MONTHS // 2
        return {
            "all": Scan(TABLE, rows),
            "nothing new": Scan(TABLE, 0, written=time.time_ns() // 1_000),
            "one month": Scan(
                TABLE, int(((times - start) // _MONTH_US == month).sum()), month=start + month * _MONTH_US
            ),
            "empty table": Scan(EMPTY, 0),
        }

    def sink(self) -> None:
        from timetier.jobs.commands.sink import follow_sink

        options = SinkOptions(before=time.time_ns() // 1_000, by_event_time=True, table=TABLE)
        asyncio.run(follow_sink(NAMESPACE, options, lambda done, total: None))
        self.store.run(until_evicted(cast(AsyncStore, self.store.table(TABLE).asynchronous.store)))

    def reader(self, name: str, scan: Scan) -> Callable[[], int]:
        """Return a function that scans, and counts the rows. Cold datasets are planned here, once for many scans."""
        from ray.data.expressions import col

        if name == "export":
            return partial(self._export, scan)
        create = getattr(self.store.table(scan.table), name)
        if "ray" not in name:
            dataset = create()
            return lambda: int(dataset.to_table(filter=scan.condition(pc.field)).num_rows)
        logging.getLogger("ray.data").setLevel(logging.WARNING)
        dataset = create(parallelism=_TASKS)
        if (condition := scan.condition(col)) is not None:
            dataset = dataset.filter(expr=condition)
        return lambda: sum(map(len, dataset.iter_batches(batch_size=None, batch_format="pyarrow")))

    def _export(self, scan: Scan) -> int:
        command = [sys.executable, "-c", "from timetier.jobs.command_line import main; main()", "export", scan.table]
        command += [str(self.folder / "export.parquet"), "--overwrite", "--json", *scan.options()]
        command += ["--namespace", NAMESPACE, "--data-dir", str(self.folder)]
        return int(json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)["items"])

    def cpu_ms(self, read: Callable[[], int], rows: int) -> float:
        """Return the CPU of this process, the Ray, and all that they start. Raises WorkerError for other `rows`."""
        head = find_local_ray(self.folder)
        assert head is not None
        roots = psutil.Process(), psutil.Process(head.pid)

        def used() -> dict[int, float]:
            found = [*roots, *(child for root in roots for child in root.children(recursive=True))]
            return {process.pid: seconds for process in found if (seconds := cpu_seconds([process.pid]))}

        before, looking_s = used(), time.thread_time()
        last = dict(before)
        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(read)
            while not wait([reading], _POLL_S).done:
                last |= used()  # since some will have ended
        looking_s = time.thread_time() - looking_s
        last |= {pid: seconds for pid in last if (seconds := cpu_seconds([pid]))}
        if reading.result() != rows:
            raise WorkerError(f"a scan has {reading.result():,} rows instead of {rows:,}")
        return 1e3 * (sum(last.values()) - sum(before.values()) - looking_s)


def _measure(readers: tuple[str, ...], rows: int, turns: int) -> Report:
    config = Config.model_validate({"buckets": 64, "tables": {TABLE: {}, EMPTY: {}}})
    found: dict[str, dict[str, dict[str, float]]] = {}
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(temporary_folder("scans"))
        stack.enter_context(running_cluster(config, namespace=NAMESPACE, data_dir=folder))
        cluster = _Cluster(stack.enter_context(connect(namespace=NAMESPACE)), folder)
        scans = cluster.fill(rows)
        for tier in "hot", "cold":
            if tier == "cold":
                cluster.sink()
            for name in [name for name in readers if tier == "cold" or name == "dataset"]:
                reads = {title: cluster.reader(name, scan) for title, scan in scans.items()}
                reads["all"]()  # imports, Ray's workers, and what the nodes have left to do
                cpu_ms = [
                    {title: cluster.cpu_ms(reads[title], scans[title].rows) for title in scans} for _ in range(turns)
                ]
                medians = found.setdefault(tier, {})[name] = {
                    title: median(turn[title] for turn in cpu_ms) for title in scans
                }
                progress("  ".join(_row(tier, name, medians)))
    return {"cpu_ms": found}


def _row(tier: str, reader: str, cpu_ms: dict[str, float]) -> list[str]:
    whole, fixed = cpu_ms["all"], cpu_ms["empty table"]
    parts = cpu_ms["nothing new"], cpu_ms["one month"]
    shares = [f"{part / whole:.2f} ({max(0, part - fixed) / max(1, whole - fixed):.2f})" for part in parts]
    return [tier, reader, f"{whole:,.0f}", f"{fixed:,.0f}", *shares]


def text(report: Report) -> str:
    """Format the medians of the turns."""
    rows = [_row(tier, *reader) for tier, readers in report["cpu_ms"].items() for reader in readers.items()]
    return table_of(["tier", "reader", "ms for all", "ms for an empty table", "nothing new", "one month"], rows)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test with few rows and one turn; the figures mean nothing.")
@click.option("--reader", "readers", type=click.Choice(READERS), multiple=True, default=READERS, help="Repeat it.")
@click.option("--rows", type=click.IntRange(1_000), default=200_000, show_default=True)
@click.option("--turns", type=click.IntRange(1), default=3, show_default=True)
@output_options()
def main(output: Output, quick: bool, readers: tuple[str, ...], rows: int, turns: int) -> None:
    sizes = (1_000, 1) if quick else (rows, turns)
    output.run("scans", lambda: _measure(readers, *sizes), text)


if __name__ == "__main__":
    main()
