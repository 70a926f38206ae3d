"""Reads a table's cold files by pyarrow, DuckDB, Polars and Ray Data, to compare them with the sample."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from timetier.cluster.api.client.sync_store import Table
from timetier.jobs.loading.rejects import Rejects
from timetier.jobs.loading.rows import read_rows
from timetier.jobs.loading.sources import open_source
from timetier.jobs.sample import SAMPLE, SAMPLE_COLUMNS, SAMPLE_ROWS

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
