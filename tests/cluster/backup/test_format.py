"""Parts of a backup come back as they were written, also those of the format before."""

from __future__ import annotations

import pyarrow as pa
from timetier.cluster.backup.format import decode_part, encode_part
from timetier.cluster.keys import item_key, timeline_key, timestamp_floor
from timetier.cluster.messages import PUT, TimelineState
from timetier.cluster.replica.state.rows import encode_row
from timetier.cluster.timelines.erasures import Erasure

STATE = TimelineState(
    timeline_key(b"t", b"alice", 64),
    7,
    2,
    [(7, [b"i" * 16])],
    0,
    False,
    [item_key(5) + (6).to_bytes(8, "big")],
    [encode_row(9, PUT, b"x")],
    (Erasure(b"", timestamp_floor(3), 5), Erasure(item_key(8), b"", 4)),
)


def test_a_part_has_the_deleted_spans_and_one_of_format_1_has_none() -> None:
    timelines, items = encode_part([STATE])
    assert list(decode_part(timelines, items, "part", 64)) == [STATE]
    table = pa.ipc.open_file(timelines).read_all().drop_columns(["deleted_spans"])
    sink = pa.BufferOutputStream()
    with pa.ipc.new_file(sink, table.schema) as writer:
        writer.write_table(table)
    (found,) = decode_part(sink.getvalue().to_pybytes(), items, "part", 64)
    assert (found.version, found.rows, found.erasures) == (7, STATE.rows, ())
