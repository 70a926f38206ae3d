"""Parts of a backup come back as they were written, also those of the format before."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pytest
from msgspec import structs
from timetier.cluster.errors import Corrupt
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, timeline_key, timestamp_floor
from timetier.cluster.model.messages import DELETE, PUT, TimelineState
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan
from timetier.cluster.model.timelines.id_kinds import KEYED, LAST_STAMP, listed_aliases, stamp_at
from timetier.cluster.nodes.replica.state.rows import encode_row
from timetier.cluster.operations.backup.archive.format import decode_part, encode_part

STATE = TimelineState(
    timeline_key(b"t", b"alice", 64),
    7,
    2,
    [(7, [b"i" * 16])],
    0,
    False,
    [item_key(5) + (6).to_bytes(8, "big")],
    [encode_row(9, PUT, b"x")],
    (DeletedSpan(b"", timestamp_floor(3), 5), DeletedSpan(item_key(8), b"", 4)),
)


def test_a_part_has_the_deleted_spans_and_one_of_format_1_has_none() -> None:
    timelines, items = encode_part([STATE])
    assert list(decode_part(timelines, items, "part", 64)) == [STATE]
    table = pa.ipc.open_file(timelines).read_all().drop_columns(["deleted_spans", "receipts"])
    sink = pa.BufferOutputStream()
    with pa.ipc.new_file(sink, table.schema) as writer:
        writer.write_table(table)
    (found,) = decode_part(sink.getvalue().to_pybytes(), items, "part", 64)
    assert (found.version, found.rows, found.deleted_spans) == (7, STATE.rows, ())


def test_the_columns_keep_every_byte() -> None:
    ids = [b"", b"\0", b"\0\xff", b"\0\1", b"\xff\0\0", bytes(255)]
    times = MIN_TIMESTAMP, -1, 0, MAX_TIMESTAMP
    names = [item_key(at, item_id) + (7).to_bytes(8) for at in times for item_id in ids]
    rows = [encode_row(at - 1, (PUT, DELETE)[at % 2], bytes(at % 3)) for at in range(len(names))]
    full = TimelineState(STATE.timeline, 7, 0, [], 0, False, names, rows)
    empty = TimelineState(STATE.timeline, 7, 0, [], 0, False, [], [])
    for states in ([], [empty], [full], [empty, *[full] * 800]):  # the last has several record batches
        for ids_since_us in (None, 5):
            assert list(decode_part(*encode_part(states), "part", 64, ids_since_us)) == states
    items = pa.ipc.open_file(encode_part([full])[1]).read_all().to_pydict()
    assert list(zip(items["timestamp"], items["id"], strict=True)) == [(at, item_id) for at in times for item_id in ids]
    assert list(zip(items["written"], items["deleted"], items["value"], strict=True)) == [
        (at - 1, bool(at % 2), bytes(at % 3)) for at in range(len(names))
    ]


def test_files_of_different_parts_are_refused() -> None:
    bob = structs.replace(STATE, timeline=timeline_key(b"t", b"bob", 64))
    for of_timelines, of_items in (([STATE], [bob]), ([STATE], [STATE, bob]), ([STATE, bob], [STATE]), ([], [STATE])):
        with pytest.raises(Corrupt, match="part of the backup is damaged"):
            list(decode_part(encode_part(of_timelines)[0], encode_part(of_items)[1], "part", 64))
    with pytest.raises(Corrupt, match="don't match"):
        list(decode_part(*encode_part([STATE, bob]), "part", 1 << 16))


def test_only_old_ids_are_left_out_and_their_greatest_stamp_stays() -> None:
    def restored(ids: list[bytes], version: int = 1, written_s: int = 50, more: bool = False, **fields: Any) -> Any:
        rows = [item_key(1) + (1).to_bytes(8)], [encode_row(written_s * 10**6, PUT, b"")]
        state = TimelineState(STATE.timeline, version, 0, [(version, ids)], 0, more, *rows, **fields)
        _, found = decode_part(*encode_part([STATE, state]), "part", 64, 100 * 10**6)
        assert found.request_ids in ([], state.request_ids)
        return bool(found.request_ids), found.forgotten

    older, old, young = (stamp_at(second) + bytes(10) for second in (40, 50, 100))
    keyed = KEYED + bytes(14)
    assert restored([old, older, keyed]) == (False, 50)
    assert restored([old], version=2) == (False, LAST_STAMP), "the backup lacks the stamp of entry 1"
    kept = True, LAST_STAMP
    assert restored([young]) == restored([old], written_s=100) == restored([old], more=True) == kept
    assert restored([keyed, *listed_aliases([keyed])]) == kept
    assert restored([keyed, *listed_aliases([keyed])], receipts=b"") == (False, 0), "it has its receipts anyway"
