"""Datasets have large values whole, read them only if asked, and hold a few at a time."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import duckdb
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from clusters.large_values import MIB, TIMEOUT_S, large
from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from timetier.cluster.access.datasets import large_values
from timetier.cluster.access.datasets.dataset import DatasetColumns
from timetier.cluster.access.datasets.whole_table import Selection, TableScan
from timetier.cluster.access.large import upload
from timetier.cluster.access.large.collector import Collector
from timetier.cluster.access.requests.single_calls import write_one
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.api.client.table import access_to
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import DELETE
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER, head_of

pytestmark = pytest.mark.long

POLICY = TablePolicy(per_second=1, cold_after=1_000, window=100)
COLD = {1: large(1, 3 * MIB), 2: b"small", 3: large(3), 4: MARKER.ljust(HEAD_BYTES), 5: large(5, 5 * MIB + 1)}
ALL = COLD | {50_000: large(50_000)}

each_kind = pytest.mark.parametrize(("kind", "expected"), [("dataset", ALL), ("cold_dataset", COLD)])


@pytest.fixture(scope="module")
def tiers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BlockingTiers]:
    with tiers_in_thread(tmp_path_factory.mktemp("tiers"), tables={}, default_table=POLICY) as found:
        for timestamp, value in ALL.items():
            found.table().put("a", timestamp, value)
        sink(found, "t", len(COLD))
        yield found


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The reads of parts so far."""
    found: list[object] = []
    read_parts = TableScan.read_parts

    def noting(*arguments: Any) -> Iterator[pa.RecordBatch]:
        found.append(arguments)
        return read_parts(*arguments)

    monkeypatch.setattr(TableScan, "read_parts", noting)
    return found


def sink(tiers: BlockingTiers, table: str, items: int) -> None:
    while tiers.table(table).cold_dataset().count_rows() < items:
        tiers.sink(table, before=100)


def run(tiers: BlockingTiers, script: Script[Any]) -> None:
    tiers.store.run(drive(script, tiers.tiers.storage.client))


def scan_of(tiers: BlockingTiers, table: str) -> TableScan:
    shape = DatasetColumns(POLICY, text=True, times=True)
    return TableScan(access_to(tiers.table(table).asynchronous), tiers.store.run, shape)


def values_of(rows: pa.Table) -> dict[int, bytes]:
    found = dict(zip(rows["timestamp"].cast(pa.int64()).to_pylist(), rows["value"].to_pylist(), strict=True))
    assert len(found) == rows.num_rows
    return found


@each_kind
def test_every_reader_sees_whole_values(tiers: BlockingTiers, kind: str, expected: dict[int, bytes]) -> None:
    items = getattr(tiers.table(), kind)(text=True, times=True)
    assert values_of(items.to_table()) == values_of(items.sort_by("timestamp").to_table()) == expected
    total = sum(map(len, expected.values()))
    assert duckdb.from_arrow(items).aggregate("sum(octet_length(value))").fetchall() == [(total,)]
    assert pl.scan_pyarrow_dataset(items).select(pl.col("value").bin.size().sum()).collect().item() == total
    for value in pc.field("value"), pc.field(3):
        assert items.count_rows(filter=pc.binary_length(value) > 2 * MIB) == 2
        assert set(items.to_table(columns={"renamed": value})["renamed"].to_pylist()) == set(expected.values())
    for batch in items.to_batches(columns=["value"]):
        assert batch.num_rows == 1 or batch.nbytes <= large_values.BATCH_BYTES


@each_kind
def test_only_values_that_are_asked_for_are_read(
    tiers: BlockingTiers, reads: list[object], kind: str, expected: dict[int, bytes]
) -> None:
    items = getattr(tiers.table(), kind)()
    assert items.count_rows() == items.to_table(columns=["owner"]).num_rows == len(expected)
    assert duckdb.from_arrow(items).aggregate("max(timestamp)").fetchall() == [(max(expected),)]
    assert duckdb.from_arrow(items).count("*").fetchall() == [(len(expected),)]
    assert pl.scan_pyarrow_dataset(items).select("timestamp").collect().height == len(expected)
    assert reads == []
    assert values_of(items.to_table(filter=pc.field("version") == 3)) == {3: expected[3]}
    assert len(reads) == 1


def test_a_frame_with_large_values_is_written(tiers: BlockingTiers) -> None:
    assert tiers.table("copy").write(tiers.table().dataset().to_table().to_pandas()) == len(ALL)
    assert {item.timestamp: item.value for item in tiers.table("copy").iterate("a")} == ALL


def test_the_small_values_of_one_upload_take_one_read(
    tiers: BlockingTiers, reads: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {at: large(at, 1_000) for at in range(50)}
    monkeypatch.setattr(upload, "MAX_BATCH_BYTES", 10_000)
    tiers.table("batch").put_many([*(("a", at, value) for at, value in values.items()), ("a", 50, large(50))])
    assert values_of(tiers.table("batch").dataset().to_table()) == values | {50: large(50)}
    assert len(reads) == 1


def test_an_item_whose_parts_go_during_a_scan_comes_as_it_is_then(tiers: BlockingTiers) -> None:
    table, scan = tiers.table("changing"), scan_of(tiers, "changing")
    table.put_many([("a", at, large(at)) for at in range(4)])
    sink(tiers, "changing", 4)
    cold, (heads,) = table.cold_dataset(), scan.stored(Selection())
    version = table.put_many([("a", 0, large("new")), ("a", 1, b"small")])[0]
    table.delete("a", 2)
    assert values_of(cold.to_table()) == {at: large(at) for at in range(4)}
    run(tiers, Collector(tiers.tiers.view, TIMEOUT_S).collect(b"changing"))
    rows = pa.Table.from_batches(scan.joined(heads)).sort_by("timestamp")
    assert values_of(rows) == {0: large("new"), 1: b"small", 3: large(3)}
    assert rows["version"].to_pylist() == [version, version, 1]
    with pytest.raises(Unavailable, match="create it again"):
        cold.to_table()


def test_a_missing_part_is_an_error(tiers: BlockingTiers) -> None:
    table, view = tiers.table("damaged"), tiers.tiers.view
    table.put("a", 1, large(1))
    sink(tiers, "damaged", 1)
    head = head_of(next(scan_of(tiers, "damaged").stored(Selection()))["value"][0].as_py())
    assert head is not None
    parts = timeline_key(b"damaged+", b"a", view.routing.topology.buckets)
    run(tiers, write_one(view, WriteRequest(parts, bytes([DELETE]), head.part_keys()[1:], [b""]), TIMEOUT_S))
    for items in table.dataset(), table.cold_dataset():
        with pytest.raises(Corrupt, match="missing or damaged parts"):
            items.to_table()
