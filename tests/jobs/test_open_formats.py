"""Real events, sunk in full and read in place by pyarrow, DuckDB and Polars: the same rows as in the file."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.storage_cluster import POLICY
from clusters.sync_tiers import tiers_in_thread
from support.open_formats import COLUMNS, in_order, readers, rows_of_file, sample_of
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.loading.load import load_file
from timetier.jobs.sample import SAMPLE_COLUMNS, SAMPLE_TABLE

ROWS = 30_000


@pytest.mark.full
def test_real_events_that_have_sunk_are_read_in_place_as_they_were_loaded(tmp_path: Path) -> None:
    path = sample_of(tmp_path, ROWS)
    with tiers_in_thread(tmp_path, tables={SAMPLE_TABLE: POLICY}) as tiers:
        table = tiers.table(SAMPLE_TABLE)
        loaded = load_file(table, path, SAMPLE_COLUMNS).loaded
        assert loaded == ROWS
        tiers.sink_all(loaded, SAMPLE_TABLE, settings=SinkSettings())
        reads = readers(table)
        del reads["ray"]  # this cluster has no Ray; see tests/actors/client/test_ray_dataset.py
        expected = rows_of_file(path)
        assert expected.num_rows == ROWS
        assert [in_order(read()).equals(expected) for read in reads.values()] == [True] * 3
        assert in_order(table.cold_dataset(text=True).to_table(columns=COLUMNS)).equals(expected)
