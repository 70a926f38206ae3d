"""A program that has stopped reading a dataset early exits normally, although Arrow was still reading ahead."""

from __future__ import annotations

import os
import subprocess
import sys

import numpy as np
import pyarrow as pa
import pytest
import timetier
from support.waiting import TIMEOUT_S

pytestmark = pytest.mark.long

ROWS = 200_000
BLOCKING = """
import timetier
store = timetier.connect()
items = store.table("hot").dataset() if {is_whole} else store.table("cold").cold_dataset()
{read}
"""
STOPPED_LOOP = """
import asyncio, timetier
async def main():
    global store, reader
    store = await timetier.connect_async()
    items = await store.table("cold").cold_dataset()
    reader = await asyncio.to_thread(items.scanner().to_reader)
    await asyncio.to_thread(reader.read_next_batch)
loop = asyncio.new_event_loop()
loop.run_until_complete(main())
"""
EXIT_HANDLER = """
import atexit
atexit.register(lambda: print(items.count_rows()))
"""
READS = {
    "duckdb": "import duckdb; assert len(duckdb.sql('select owner from items limit 5').fetchall()) == 5",
    "polars": "import polars; assert len(polars.scan_pyarrow_dataset(items).head(5).collect()) == 5",
    "head": "assert len(items.head(5)) == 5",
    "scanner": "batches = items.scanner().to_batches(); next(batches)",
    "unread": "reader = items.scanner().to_reader()",
}


@pytest.fixture(scope="module")
def output_of():
    numbers, noise = np.arange(ROWS), np.random.default_rng(1)
    values = [noise.bytes(150) for _ in numbers]
    rows = pa.table({"owner": numbers // 100, "timestamp": numbers + 17 * 10**14, "value": values})
    with timetier.local(config={"buckets": 64}) as store:
        store.table("cold").write(rows)
        store.sink(before="2200-01-01")
        store.table("hot").write(rows)
        variables = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}

        def run(program):
            command, environment = [sys.executable, "-c", program], variables | {"TIMETIER_DATA": str(store.folder)}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
            assert (done.returncode, done.stderr) == (0, "")
            return done.stdout

        yield run


@pytest.mark.full
def test_after_a_limit_in_duckdb(output_of):
    output_of(BLOCKING.format(is_whole=True, read=READS["duckdb"]) + "store.close()")


@pytest.mark.full
@pytest.mark.parametrize("is_whole", [True, False], ids=["dataset", "cold_dataset"])
@pytest.mark.parametrize("reader", READS)
def test_after_any_reader_that_stops_early(output_of, reader, is_whole):
    output_of(BLOCKING.format(is_whole=is_whole, read=READS[reader]))


@pytest.mark.full
def test_when_the_event_loop_of_the_store_has_stopped(output_of):
    output_of(STOPPED_LOOP)


@pytest.mark.full
def test_an_exit_handler_can_still_read(output_of):
    assert output_of(BLOCKING.format(is_whole=True, read=READS["head"]) + EXIT_HANDLER) == f"{ROWS}\n"
