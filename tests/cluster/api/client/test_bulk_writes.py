"""`table.write` on real nodes, directly and through a gateway."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any
from unittest import mock

import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
import timetier
from clusters.storage_cluster import POLICY
from servers.gateway import ServedGateway, serve_gateway
from support.seeds import new_uuid
from support.waiting import TIMEOUT_S
from timetier import InvalidRequest, OutcomeUnknown, Put, Table, TooLarge, Unavailable, WriteManyError
from timetier.cluster.api.client import bulk_writes, frames, owner_sort

pytestmark = pytest.mark.long

AT = 1_700_000_000_000_000
ROWS = pa.table({"owner": ["a"] * 7, "timestamp": [AT + at for at in range(7)], "id": ["i"] * 7, "value": [*"äbcdefg"]})
ITEMS = [(AT + at, value.encode(), b"i") for at, value in enumerate("äbcdefg")]
NANOSECONDS = pa.array([(AT + at) * 1_000 + 999 for at in range(7)], pa.timestamp("ns", "Asia/Tokyo"))


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    tables = {"t": POLICY, "copy": POLICY}
    with serve_gateway(tmp_path_factory.mktemp("write"), tables=tables) as served:
        yield served


@pytest.fixture
def table(gateway: ServedGateway, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Table]:
    monkeypatch.setattr(bulk_writes, "BATCH_ROWS", 3)
    monkeypatch.setattr(frames, "_SLICE_ROWS", 4)
    for owner in "ab":
        gateway.tiers.table().delete_timeline(owner)
    if getattr(request, "param", "") == "http":
        with timetier.connect(gateway.url, token=gateway.token) as store:
            yield store.table("t")
    else:
        yield gateway.tiers.table()


def stored(table: Table, owner: str = "a") -> list[tuple[Any, ...]]:
    return [item[:3] for item in table.iterate(owner, oldest_first=True)]


def replaced(name: str, column: Any) -> pa.Table:
    return ROWS.drop_columns(name).append_column(name, pa.array(column))


@pytest.mark.parametrize("table", ["direct", "http"], indirect=True)
def test_every_kind_of_data_gives_the_same_items(table: Table) -> None:
    zoned = replaced("timestamp", NANOSECONDS)
    coded = pa.table({name: zoned[name].dictionary_encode() for name in zoned.column_names})
    tables = [ROWS, zoned, coded]
    kinds = [
        *tables,
        *[one.to_pandas().set_axis([*"gfedcba"]) for one in (ROWS, zoned)],
        zoned.to_pandas().astype("category"),
        ROWS.to_pandas().astype(object),
        zoned.to_pandas(types_mapper=pd.ArrowDtype),
        pl.DataFrame(zoned).with_columns(pl.col("owner").cast(pl.Categorical)),
        pl.DataFrame(ROWS).lazy(),
        ROWS.to_reader(2),
        ROWS.to_batches()[0],
        [ROWS[:5], pa.table({}), ROWS[5:].to_pandas()],
        ROWS.to_pylist(),
        ROWS.to_pandas().itertuples(index=False),
        (Put("a", *item) for item in ITEMS),
    ]
    for data in kinds:
        table.delete_timeline("a")
        assert (table.write(data), stored(table)) == (7, ITEMS), data
    assert table.write([]) == 0
    table.write(pa.table({"owner": ["b"], "timestamp": pa.array([-2], pa.timestamp("s", "UTC")), "value": [b"\xff"]}))
    assert stored(table, "b") == [(-2_000_000, b"\xff", b"")]


def test_the_rows_of_a_dataset_go_back_in(table: Table) -> None:
    table.write(ROWS)
    copy = table.store.table("copy")
    for data in (table.dataset(), table.dataset(text=True, times=True).to_table().to_pandas()):
        copy.delete_timeline("a")
        assert (copy.write(data), stored(copy)) == (7, ITEMS)


def test_tuples_of_a_dataset_keep_id_and_value_or_are_refused(table: Table, gateway: ServedGateway) -> None:
    table.write(ROWS)
    copy, rows = table.store.table("copy"), pl.DataFrame(table.dataset().to_table())
    named = rows.drop("version", "written").rename({"owner": "user"}).to_pandas()
    calls: list[tuple[Any, Any]] = [
        (copy.write, rows.iter_rows()),
        (copy.write, named.itertuples(index=False)),
        (copy.put_many, named.itertuples(index=False)),
        (gateway.tiers.store.table("copy", values="text").put_many, ROWS.to_pandas().itertuples(index=False)),
    ]
    for call, data in calls:
        copy.delete_timeline("a")
        call(data)
        assert stored(copy) == ITEMS
    with pytest.raises(InvalidRequest, match=r"^row 0: a tuple of four .* pass Put"):
        copy.write(named.itertuples(index=False, name=None))
    assert stored(copy) == ITEMS


def test_the_later_of_two_rows_wins(table: Table) -> None:
    assert table.write((("a", AT, b"%d" % number) for number in range(8)), repeats="last") == 8
    assert stored(table) == [(AT, b"7", b"")]


@pytest.mark.parametrize("name", ROWS.column_names)
def test_a_null_is_named_and_the_rows_before_it_are_written(table: Table, name: str) -> None:
    cells = (NANOSECONDS if name == "timestamp" else ROWS[name].chunk(0)).take([0, 1, 2, 3, 4, None, 6])
    for data in (bad := replaced(name, cells), bad.to_pandas(), pl.DataFrame(bad)):
        table.delete_timeline("a")
        with pytest.raises(InvalidRequest, match=rf"^row 5: {name} is null.*first 5 rows were written") as caught:
            table.write(data)
        assert (vars(caught.value)["written"], stored(table)) == (5, ITEMS[:5])


def test_bad_data_gets_one_clear_error(table: Table) -> None:
    for data, told in [
        (ROWS.drop_columns("value"), "the columns are"),
        (ROWS.rename_columns({"id": "ID"}).to_pandas(), "the columns are .*'ID'"),
        (ROWS.append_column("id", ROWS["id"]), "the columns are"),
        (replaced("owner", [0.5] * 7), "owner=0.5 is a float"),
        (replaced("timestamp", [0.5] * 7), "is a float"),
        (replaced("timestamp", pa.array([1 << 62] * 7, pa.timestamp("s", "UTC"))), "does not fit in 64 bits"),
        (replaced("value", [{"a": 1}] * 7), "value is a dict"),
        (ROWS["owner"], "has no columns"),
        (ROWS.to_pandas()["owner"], "has no columns"),
        ("rows.parquet", "data is a str"),
        (None, "data is a NoneType"),
        ([("a", AT)], "pass .owner, timestamp, value"),
    ]:
        with pytest.raises(InvalidRequest, match=f"^row 0: .*{told}.*first 0 rows"):
            table.write(data)
    assert stored(table) == []
    with pytest.raises(InvalidRequest, match=r"^row 1: column 'value' of type string can't be read"):
        table.write(replaced("value", pa.array([b"a", *[b"\xff"] * 6]).view(pa.string())))
    with pytest.raises(TooLarge, match=r"^row 1: value has"):
        table.write([("a", AT, b""), ("a", AT, bytes(65 << 20))])


def test_data_is_read_in_the_callers_thread_and_no_further_than_a_batch_ahead(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_writes, "BATCH_BYTES", 2)

    def rows() -> Iterator[Any]:
        for at in range(7):
            assert table.count("a") == at - at % 2
            yield database.execute("select 'a', ?, x'00'", [AT + at]).fetchone()
        raise OSError("the source broke")

    with closing(sqlite3.connect(":memory:")) as database, pytest.raises(OSError, match="first 7 rows were written"):
        table.write(rows())
    assert table.count("a") == 7


def test_under_asyncio_the_loop_runs_while_data_is_read(table: Table, gateway: ServedGateway) -> None:
    def rows(loop: asyncio.AbstractEventLoop) -> Iterator[Put]:
        for item in ITEMS:
            loop.call_soon_threadsafe((turned := threading.Event()).set)
            assert turned.wait(TIMEOUT_S)
            yield Put("b", *item)

    async def parts() -> AsyncIterator[Any]:
        for item in ITEMS[:4]:
            yield Put("a", *item)
        yield ROWS[4:]
        yield None

    async def write() -> None:
        async with await timetier.connect_async(gateway.url, token=gateway.token) as store:
            assert await store.table("t").write(rows(asyncio.get_running_loop())) == 7
            with pytest.raises(InvalidRequest, match=r"^row 7: None"):
                await store.table("t").write(parts())

    asyncio.run(write())
    assert stored(table) == stored(table, "b") == ITEMS


def test_only_what_was_surely_not_applied_is_sent_again(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    put_many = table.asynchronous.put_many
    faults: list[Any] = [Unavailable("busy"), None, OutcomeUnknown("no answer")]

    async def faulty(items: list[Put], unit: object, key: None) -> list[int]:
        if (fault := faults.pop(0)) is None:
            return await put_many(items)
        await put_many([item for item in items if item.owner == b"a"])
        raise WriteManyError.of([1 if item.owner == b"a" else fault for item in items])

    monkeypatch.setattr(table.asynchronous, "_put_converted", faulty)
    rows = [("ab"[at % 2], AT + at, b"") for at in range(9)]
    with pytest.raises(OutcomeUnknown, match=r"^rows 3 to 5, .*no answer. The first 3 rows were written"):
        table.write(rows)
    assert (table.count("a"), table.count("b")) == (3, 1)
    monkeypatch.setattr(bulk_writes, "RETRY_S", 0.0)
    faults.append(Unavailable("busy"))
    with pytest.raises(Unavailable, match=r"^rows 0 to 2"):
        table.write(rows)


def test_a_typed_table_encodes_the_values_of_tuples_only(table: Table) -> None:
    store: Any = table.store
    typed = store.table("t", values="json")
    typed.write([("a", AT, "text"), {"owner": "a", "timestamp": AT + 1, "value": '{"a": 1}'}])
    assert [item.value for item in typed.iterate("a")] == [{"a": 1}, "text"]


def test_a_typed_table_refuses_what_no_read_could_decode(table: Table, gateway: ServedGateway) -> None:
    for values, good, bad in (("json", b"1", b"hello"), ("text", b"a", b"\xff"), (list[int], b"[1]", b"{}")):
        typed, frame = gateway.tiers.store.table("t", values=values), replaced("value", [good, *[bad] * 6])
        for data in (frame, frame.to_pylist(), frame.to_pandas().itertuples(index=False)):
            with pytest.raises(InvalidRequest, match=r"^row 1: value is not (JSON|text)"):
                typed.write(data)
        assert len(list(typed.iterate("a"))) == 1


def test_rows_need_no_heavy_import_and_a_sink_says_what_it_needs(gateway: ServedGateway) -> None:
    code = """if True:
        import sys
        from timetier import *
        table = connect(sys.argv[1], token=input()).table("t")
        assert table.write([("light", 1, b""), {"owner": "light", "timestamp": 2, "value": ""}]) == 2
        assert not {"ray", "pyarrow", "numpy"} & set(sys.modules)
        sys.modules["ray"] = None
        TableSink(table)
    """
    command = [sys.executable, "-c", code, gateway.url]
    done = subprocess.run(command, input=gateway.token, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert "ConfigError: TableSink needs Ray Data" in done.stderr


@pytest.mark.parametrize("table", ["http"], indirect=True)
def test_a_sink_refuses_a_table_of_a_gateway(table: Table) -> None:
    for face in (table, table.asynchronous):
        with pytest.raises(InvalidRequest, match="can't be pickled"):
            timetier.TableSink(face)


# ---------------------------------------------------------------- the sort by owner


def interleaved(prefix: str) -> list[Put]:
    """Return six rows for each of four owners in time order. The last has the key of the first."""
    return [Put(f"{prefix}{owner}", AT + turn % 5, b"%d" % turn, "i") for turn in range(6) for owner in range(4)]


@pytest.fixture
def sorting(table: Table, monkeypatch: pytest.MonkeyPatch) -> Table:
    """A table whose writes of 24 rows go through files."""
    monkeypatch.setattr(owner_sort, "SAMPLE_ROWS", 4)
    monkeypatch.setattr(owner_sort, "_WELL_FILLED_ROWS", 2)
    monkeypatch.setattr(owner_sort, "MEMORY_BYTES", 4_000)
    return table


@pytest.mark.parametrize("table", ["direct", "http"], indirect=True)
def test_data_with_a_known_end_is_sorted_and_the_later_row_still_wins(
    sorting: Table, request: pytest.FixtureRequest
) -> None:
    def frame(rows: list[Put]) -> pa.Table:
        return pa.Table.from_pylist([row._asdict() for row in rows])

    ways: list[tuple[Any, dict[str, Any], bool]] = [
        (list, {}, True),
        (frame, {}, True),
        (lambda rows: pl.DataFrame(frame(rows)).lazy(), {}, True),
        (iter, {"sort": True}, True),
        (iter, {}, False),
        (lambda rows: frame(rows).to_reader(), {}, False),
        (list, {"sort": False}, False),
        (list, {"idempotency_key": new_uuid()}, False),
    ]
    for number, (make, options, is_sorted) in enumerate(ways):
        prefix = f"{request.node.callspec.id}-{number}-"  # not drawn: three owners in one file are not told apart
        assert sorting.write(make(interleaved(prefix)), **options) == 24
        for page in sorting.timelines([f"{prefix}{owner}" for owner in range(4)]):
            assert [item.value for item in page.items] == [b"4", b"3", b"2", b"1", b"5"]
            assert page.version == (2 if is_sorted else 6)


def test_errors_of_a_sorted_write_name_rows_of_the_source(sorting: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [*[Put("a", AT + at, b"") for at in range(4)], *interleaved("bad")]
    with pytest.raises(InvalidRequest, match=r"^row 28: .*first 28 rows were written"):
        sorting.write([*rows, None, Put("b", AT, b"")])
    assert [sorting.count(owner) for owner in ("a", "b", "bad0", "bad3")] == [4, 0, 5, 5]
    for calls, span, written in ((1, "3 to 27", 3), (5, "4 to 27", 4)):
        answers = [*[[1]] * calls, OutcomeUnknown("no answer")]
        monkeypatch.setattr(sorting.asynchronous, "_put_converted", mock.AsyncMock(side_effect=answers))
        with pytest.raises(OutcomeUnknown, match=f"^rows {span}, of which some") as caught:
            sorting.write(rows)
        assert vars(caught.value)["written"] == written


def test_under_asyncio_rows_are_sorted_too(sorting: Table) -> None:
    async def parts() -> AsyncIterator[Any]:
        yield ROWS

    assert sorting.store.run(sorting.asynchronous.write(interleaved("async"))) == 24
    assert sorting.timeline("async0").version == 2
    with pytest.raises(InvalidRequest, match="asynchronous iterable can't be sorted"):
        sorting.store.run(sorting.asynchronous.write(parts(), sort=True))
    with pytest.raises(InvalidRequest, match="leave out either"):
        sorting.write(ROWS, sort=True, idempotency_key="key")


def test_a_cancelled_sort_stops_reading_and_closes_its_files(sorting: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    began, cancelled, ended = threading.Event(), threading.Event(), threading.Event()
    read: list[Put] = []
    close = owner_sort._SpillFile.close

    def noting(file: Any) -> None:
        close(file)
        ended.set()

    monkeypatch.setattr(owner_sort._SpillFile, "close", noting)

    def rows() -> Iterator[Put]:
        yield from interleaved("cancelled")
        began.set()
        assert cancelled.wait(TIMEOUT_S)
        for row in interleaved("cancelled"):
            read.append(row)
            yield row

    async def cancel() -> None:
        task = asyncio.create_task(sorting.asynchronous.write(rows(), sort=True))
        await asyncio.to_thread(began.wait, TIMEOUT_S)
        task.cancel()
        await asyncio.wait([task])
        cancelled.set()

    sorting.store.run(cancel())
    assert ended.wait(TIMEOUT_S)
    assert (len(read), sorting.count("cancelled0")) == (1, 0)
