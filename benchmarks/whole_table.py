"""Rows a second and peak memory of `timetier export` and `ray_dataset()`, with half of the table in the cold tier.

    python -m benchmarks.whole_table [--json] [--times 10] [--rows N]

Starts a Ray and a cluster of its own in a temporary folder, loads the sample (264,513 events) `--times` times under
different owners, and sinks the older half. The export's time includes the start of its process. Memory is the peak
resident size of the export's process, and of the largest read task's. The exit status is 1 if rows are missing.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import click
import numpy as np
import pyarrow.compute as pc
import pyarrow.parquet as pq
from timetier import Table, connect
from timetier.actors.temporary import running_cluster
from timetier.jobs.loading.load import load_file
from timetier.jobs.sample import SAMPLE, SAMPLE_COLUMNS, SAMPLE_ROWS, SAMPLE_TABLE

from .harness.command import Output, Report, output_options, progress, temporary_folder

NAMESPACE = "timetier-whole"


def fill(table: Table, namespace: str, folder: Path, rows: int, times: int) -> int:
    """Load the first `rows` rows of the sample several times, sink the older half, and return how many have sunk."""
    from timetier.actors.router.sink_jobs import SinkOptions
    from timetier.jobs.commands.sink import follow_sink

    sample, path = pq.read_table(SAMPLE).slice(0, rows), folder / "copy.parquet"
    for copy in range(times):
        owners = pc.binary_join_element_wise(sample["author"].cast("string"), str(copy), "/")
        pq.write_table(sample.drop_columns("author").append_column("author", owners), path)
        load_file(table, path, SAMPLE_COLUMNS)
    middle = int(np.median(sample["timestamp_us"].to_numpy()))
    options = SinkOptions(before=middle, by_event_time=True, table=table.name)
    return int(asyncio.run(follow_sink(namespace, options, lambda done, total: None))["rows"])


def measured(read: Callable[[], int], processes: Callable[[], Iterable[Path]]) -> Report:
    """Return the figures of `read`, which returns its rows. `processes`: the folders in /proc of those that work."""
    began, peak_kb = time.perf_counter(), 0
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        while not wait([reading], 0.05).done:
            for process in processes():
                with contextlib.suppress(OSError, IndexError):  # it has ended
                    peak_kb = max(peak_kb, int((process / "status").read_text().split("VmHWM:")[1].split()[0]))
    rows, seconds = reading.result(), time.perf_counter() - began
    return {"rows": rows, "seconds": round(seconds, 2), "rows_per_s": round(rows / seconds), "peak_mb": peak_kb >> 10}


def by_export(table: Table, namespace: str, data_dir: Path, file: Path) -> Report:
    """Export a table to a Parquet file. `data_dir`: of the Ray that runs the cluster."""
    start = [sys.executable, "-c", "from timetier.jobs.command_line import main; main()"]
    arguments = ["export", table.name, str(file), "--namespace", namespace, "--data-dir", str(data_dir)]
    with subprocess.Popen([*start, *arguments], stdout=subprocess.DEVNULL) as process:
        return measured(
            lambda: 0 if process.wait() else pq.read_metadata(file).num_rows, lambda: [Path(f"/proc/{process.pid}")]
        )


def by_ray(table: Table, parallelism: int = -1) -> Report:
    """Read all batches of a Ray dataset into this process."""
    dataset = table.ray_dataset(parallelism=parallelism)

    def tasks() -> Iterable[Path]:
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "cmdline").read_bytes().startswith(b"ray::ReadTimeTier"):
                    yield process

    return measured(lambda: sum(map(len, dataset.iter_batches(batch_size=None, batch_format="pyarrow"))), tasks)


def text(report: Report) -> str:
    """Format the report."""
    lines = [f"{report['loaded']:,} rows loaded, {report['sunk']:,} sunk"]
    for name, one in report["readers"].items():
        lines.append(f"{name:12} {one['rows']:>10,} rows  {one['rows_per_s']:>8,} a second  {one['peak_mb']:>5,} MB")
    return "\n".join(lines)


@click.command()
@click.option("--times", type=click.IntRange(1), default=10, show_default=True, help="Copies of the sample.")
@click.option("--rows", type=click.IntRange(1, SAMPLE_ROWS), default=SAMPLE_ROWS, help="Events of each copy.")
@output_options()
def main(output: Output, times: int, rows: int) -> None:
    """Measure `timetier export` and `ray_dataset()` on a table of which half has sunk."""

    def run() -> Report:
        with (
            temporary_folder("whole") as folder,
            running_cluster(namespace=NAMESPACE, data_dir=folder),
            connect(namespace=NAMESPACE) as store,
        ):
            table = store.table(SAMPLE_TABLE)
            progress("loading and sinking")
            sunk = fill(table, NAMESPACE, folder, rows, times)
            progress("reading")
            export = by_export(table, NAMESPACE, folder, folder / "export.parquet")
            return {"loaded": rows * times, "sunk": sunk, "readers": {"export": export, "ray_dataset": by_ray(table)}}

    report = output.run("whole_table", run, text)
    sys.exit(0 if all(one["rows"] == report["loaded"] for one in report["readers"].values()) else 1)


if __name__ == "__main__":
    main()
