"""Sinks real events in full and reads them in place by pyarrow, DuckDB, Polars and Ray Data, compared with the file.

    python -m benchmarks.open_formats [--json] [--rows N]

Starts a Ray and a cluster of its own in a temporary folder, loads the sample (264,513 events), sinks all of it, and
reads the cold dataset with each of the four: rows, whether they equal those of the file, and seconds. The exit status
is 1 if any differs. Progress goes to stderr.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import pyarrow as pa
import pyarrow.parquet as pq
from timetier import connect
from timetier.actors.temporary import running_cluster
from timetier.cluster.client.sync_store import Table
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.rejects import Rejects
from timetier.jobs.loading.rows import read_rows
from timetier.jobs.loading.sources import open_source
from timetier.jobs.sample import SAMPLE, SAMPLE_COLUMNS, SAMPLE_ROWS, SAMPLE_TABLE

from .harness.command import Output, Report, output_options, progress, temporary_folder

NAMESPACE = "timetier-open"
COLUMNS = ["owner", "timestamp", "id", "value"]
_PER_SECOND = 1_000_000

Read = Callable[[], pa.Table]


def sample_of(folder: Path, rows: int) -> Path:
    """Return the sample, or a file with its first `rows` rows."""
    if rows >= SAMPLE_ROWS:
        return SAMPLE
    path = folder / "sample.parquet"
    pq.write_table(pq.read_table(SAMPLE).slice(0, rows), path)
    return path


def rows_of_file(path: Path) -> pa.Table:
    """Return the expected content of a dataset: COLUMNS, sorted."""
    batches = []
    with Rejects(None) as rejects:
        for batch in read_rows(open_source(path, rejects, None), SAMPLE_COLUMNS, _PER_SECOND, rejects):
            columns = [pa.array(c, pa.binary()) for c in (batch.owners, batch.ids, batch.values)]
            owners, ids, values = columns
            batches.append(pa.table([owners, pa.array(batch.timestamps, pa.int64()), ids, values], names=COLUMNS))
    return in_order(pa.concat_tables(batches))


def in_order(table: pa.Table) -> pa.Table:
    """Return COLUMNS of a table with their own types, sorted, so that equal content compares equal."""
    types = [pa.binary(), pa.int64(), pa.binary(), pa.binary()]
    plain = pa.table([table[name].cast(kind) for name, kind in zip(COLUMNS, types, strict=True)], names=COLUMNS)
    return plain.sort_by([(name, "ascending") for name in COLUMNS[:3]]).combine_chunks()


def readers(table: Table) -> dict[str, Read]:
    """Return the four ways to read all cold data of a table. Each takes a dataset of its own."""

    def by_duckdb() -> pa.Table:
        import duckdb

        cold = table.cold_dataset()
        found = duckdb.connect().from_arrow(cold).to_arrow_table()
        return found if isinstance(found, pa.Table) else found.read_all()

    def by_polars() -> pa.Table:
        import polars

        return polars.scan_pyarrow_dataset(table.cold_dataset()).collect().to_arrow()

    def by_ray() -> pa.Table:
        import ray

        blocks = table.cold_ray_dataset().to_arrow_refs()
        return pa.concat_tables(ray.get(blocks))

    return {
        "pyarrow": lambda: table.cold_dataset().to_table(),
        "duckdb": by_duckdb,
        "polars": by_polars,
        "ray": by_ray,
    }


def compare(reads: dict[str, Read], expected: pa.Table) -> dict[str, dict[str, Any]]:
    """Return for each reader: rows, seconds, and whether it found exactly what was expected."""
    found: dict[str, dict[str, Any]] = {}
    for name, read in reads.items():
        began = time.perf_counter()
        table = read()
        seconds = time.perf_counter() - began
        found[name] = {
            "rows": table.num_rows,
            "equal": in_order(table).equals(expected),
            "seconds": round(seconds, 2),
            "rows_per_s": round(table.num_rows / seconds),
        }
    return found


def sink_all(rows: int) -> dict[str, Any]:
    """Sink until `rows` rows have sunk; return the reports of the runs, added up."""
    from timetier.actors.router.sink_jobs import SinkOptions
    from timetier.cluster.status.job_states import SUCCEEDED
    from timetier.jobs.commands.sink import follow_sink

    total: dict[str, Any] = {"rows": 0, "blocks": 0, "files": 0, "cold_bytes": 0, "raw_bytes": 0, "runs": 0}
    while total["rows"] < rows and total["runs"] < 5:  # very recent writes may be left for the next run
        options = SinkOptions(before=1 << 62, by_event_time=True, table=SAMPLE_TABLE)
        report = asyncio.run(follow_sink(NAMESPACE, options, lambda done, total: None))
        if report["state"] != SUCCEEDED:
            raise SystemExit(f"the sink failed: {report['reason']}")
        for name in ("rows", "blocks", "files", "cold_bytes", "raw_bytes"):
            total[name] += report[name]
        total["runs"] += 1
    return total


def measure(folder: Path, rows: int) -> Report:
    """Run the whole benchmark."""
    path = sample_of(folder, rows)
    expected = rows_of_file(path)
    with running_cluster(namespace=NAMESPACE, data_dir=folder), connect(namespace=NAMESPACE) as store:
        table = store.table(SAMPLE_TABLE)
        progress("loading")
        loaded = load_file(table, path, SAMPLE_COLUMNS)
        progress("sinking")
        sunk = sink_all(loaded.loaded)
        progress("reading")
        return {"loaded": loaded.loaded, "sunk": sunk, "readers": compare(readers(table), expected)}


def text(report: Report) -> str:
    """Format the report."""
    sunk = report["sunk"]
    lines = [f"{report['loaded']:,} rows loaded, {sunk['rows']:,} sunk in {sunk['blocks']:,} blocks"]
    for name, figures in report["readers"].items():
        word = "equal" if figures["equal"] else "DIFFERENT"
        lines.append(f"{name:8} {figures['rows']:>9,} rows  {word}  {figures['seconds']} s")
    return "\n".join(lines)


@click.command()
@click.option("--rows", type=click.IntRange(1, SAMPLE_ROWS), default=SAMPLE_ROWS, show_default=True, help="Events.")
@output_options()
def main(output: Output, rows: int) -> None:
    """Load real events, sink all of them, and read them with pyarrow, DuckDB, Polars and Ray Data."""

    def run() -> Report:
        with temporary_folder("open") as folder:
            return measure(folder, rows)

    report = output.run("open_formats", run, text)
    sys.exit(0 if all(figures["equal"] for figures in report["readers"].values()) else 1)


if __name__ == "__main__":
    main()
