"""No reader gets the chunks in which earlier releases stored a large value, and no writer stores any."""

from __future__ import annotations

import json
import random
from itertools import islice

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import timetier
from support.old_chunks import MARKER, OldUpload, announce, put_in_chunks, reserve, stored_items
from timetier import Batch, Corrupt, InvalidRequest
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.rows import Columns

pytestmark = pytest.mark.long

VALUE = json.dumps(list(range(10))).encode()  # in three chunks


def put_old_timeline(table, owner):
    """Write `VALUE` at the time 1, beside all that is no value."""
    put_in_chunks(table, owner, 1, b"replaced by the next one")
    put_in_chunks(table, owner, 1, VALUE)
    OldUpload(table, owner, 2, b"abandoned by its writer").send(stop=2)
    reserve(table, owner, 3)


def watched(table, owner):
    with table.watch(owner, after=0, timeout_s=10) as watch:
        return [next(change for change in watch if change.kind == "put")]


READS = {
    "get": lambda table, owner: [table.get(owner, 1)],
    "get_many": lambda table, owner: table.get_many([(owner, 1)]),
    "pop": lambda table, owner: [table.pop(owner, 1)],
    "pop with a key": lambda table, owner: [table.pop(owner, 1, idempotency_key="once")],
    "timeline": lambda table, owner: table.timeline(owner, limit=2).items,
    "timelines": lambda table, owner: table.timelines([owner], limit=1)[0].items,
    "timelines since": lambda table, owner: table.timelines([owner], limit=1, since=0)[0].items,
    "iterate": lambda table, owner: table.iterate(owner, oldest_first=True, limit_per_page=1),
    "feed": lambda table, owner: table.feed([owner]).items,
    "watch": watched,
}


@pytest.mark.parametrize("read", READS)
def test_a_read_converts_what_it_meets(gateway, store, owner, read):
    put_old_timeline(gateway.tiers.table(), owner)
    assert [item.value for item in READS[read](store.table("t"), owner)] == [VALUE]


def test_a_consumer_gets_the_whole_value(tmp_path):
    with timetier.local(tmp_path) as store:
        table = store.table("t")
        put_in_chunks(table, "a", 1, VALUE)
        with table.consume("group") as consumer:
            assert [[change.value for change in work.changes] for work in islice(consumer, 1)] == [[VALUE]]


def test_a_local_store_converts_when_it_opens(tmp_path):
    with timetier.local(tmp_path) as store:
        put_in_chunks(store.table("t"), "a", 1, VALUE)
        announce(store.table("t"), "a")
    with timetier.local(tmp_path) as store:
        assert [item.value for item in stored_items(store.table("t"), "a")] == [VALUE]


def test_a_value_that_lacks_chunks_is_named_and_kept_until_it_is_deleted(gateway, store, owner):
    OldUpload(gateway.tiers.table(), owner, 1, VALUE, b"i").send(stop=3).commit()
    table = store.table("t")
    for read in (lambda: table.timeline(owner, limit=1), lambda: table.get(owner, 1, id="i")):
        with pytest.raises(Corrupt, match="timestamp=1 and id=b'i' lacks chunks"):
            read()
    assert len(stored_items(gateway.tiers.table(), owner)) == 4
    table.delete(owner, 1, id="i")
    assert table.timeline(owner).items == []


def test_the_form_of_chunks_is_refused_and_what_only_resembles_it_is_not(gateway, store, owner):
    table, chunk_id = store.table("t"), OldUpload(gateway.tiers.table(), owner, 1, VALUE).chunks[1][0]
    for value, id in ((MARKER, b""), (MARKER + b"0" * 18, b""), (b"piece", chunk_id)):
        with pytest.raises(InvalidRequest, match="is reserved"):
            table.put(owner, 1, value, id=id)
        with pytest.raises(InvalidRequest, match="is reserved"):
            table.apply(owner, Batch().put(0, b"with it").put(1, value, id=id))
        with pytest.raises(timetier.TimeTierError, match="is reserved"):
            table.put_many([(owner, 1, value, id)])
    assert table.timeline(owner).version == 0
    values = [bytes(16), bytes(34), MARKER + b"z" * 18, MARKER + b"=" + MARKER]
    table.put_many([(owner, at, value, bytes(255)) for at, value in enumerate(values)])
    assert [item.value for item in table.iterate(owner, oldest_first=True)] == values


def old_export(gateway, owner):
    """Return the rows that an earlier release exported, in no order."""
    put_old_timeline(gateway.tiers.table(), f"old {owner}")
    items = stored_items(gateway.tiers.table(), f"old {owner}")
    random.Random(1).shuffle(items)
    return [{"owner": owner.encode(), "timestamp": one.timestamp, "id": one.id, "value": one.value} for one in items]


def test_write_joins_the_rows_of_an_old_export(gateway, store, owner):
    rows, table = old_export(gateway, owner), store.table("t", values="json")
    with pytest.raises(InvalidRequest, match="lacks some of its chunks"):
        table.write([row for row in rows if row["value"] != VALUE[:10]])
    assert table.write(pa.Table.from_pylist(rows)) == 1
    assert [item.value for item in stored_items(gateway.tiers.table(), owner)] == [VALUE]


def test_a_load_joins_the_rows_of_all_its_files(gateway, store, owner, tmp_path):
    rows, table = old_export(gateway, owner), store.table("t")
    for number, row in enumerate(rows):
        pq.write_table(pa.Table.from_pylist([row]), tmp_path / f"{number}.parquet")
    columns = Columns("owner", "timestamp", id=("id",), value="value")
    reference = next(number for number, row in enumerate(rows) if not row["id"])
    report = load_file(table, tmp_path / f"{reference}.parquet", columns)
    assert (report.loaded, list(report.reasons)) == (
        0,
        ["a large value of an earlier release lacks some of its chunks"],
    )
    reports = [load_file(table, tmp_path, columns) for _ in range(2)]
    assert [(report.loaded, report.unchanged, report.rejected) for report in reports] == [(1, 0, 0), (0, 1, 0)]
    assert [item.value for item in stored_items(gateway.tiers.table(), owner)] == [VALUE]
