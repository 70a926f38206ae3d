"""Puts large values in the place of their heads (`heads.py`) in record batches, a few at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import pyarrow as pa
import pyarrow.compute as pc

from ...errors import Corrupt, Unavailable
from ...model.keys import MAX_ID_BYTES, item_key, owner_text
from ...model.timelines.heads import (
    HEAD_BYTES,
    MARKER,
    REFERENCE,
    REFERENCE_BYTES,
    REFERENCE_FIELDS,
    Head,
    checksum_of,
    head_of,
    is_in_chunks,
    length_of,
    part_key,
)

BATCH_BYTES = 4 << 20  # of the values in a batch, unless it has only one
_SIZES = pa.array([HEAD_BYTES, REFERENCE_BYTES, len(REFERENCE)], pa.int32())

ReadParts = Callable[[bytes, bytes, bytes], Iterable[pa.RecordBatch]]
"""Reads an owner's items in the parts table, from one item key up to another, which is not included."""

ReadItem = Callable[[bytes, bytes], pa.RecordBatch | None]
"""Reads the row that an owner's item has now, by its key."""


def has_heads(batch: pa.RecordBatch) -> bool:
    """Return whether any stored value is a head, or any row may be of a value in chunks (`chunks/layout.py`)."""
    values = batch.column("value")
    fitting = values.filter(pc.is_in(pc.binary_length(values), _SIZES))
    if pc.starts_with(fitting, MARKER).true_count or pc.starts_with(fitting, REFERENCE).true_count:
        return True
    return bool(pc.max(pc.binary_length(batch.column("id"))).as_py() == MAX_ID_BYTES)


def with_large_values(batch: pa.RecordBatch, read_parts: ReadParts, read_item: ReadItem) -> Iterator[pa.RecordBatch]:
    """Yield the rows with whole values. An item whose parts were collected meanwhile comes as it is now, if at all.

    Raises Unavailable, Corrupt.
    """
    if not has_heads(batch):
        yield batch
        return
    for piece in _pieces(_without_chunks(batch)):
        left = [piece]
        while left:
            whole, lost = _join(left.pop(), read_parts)
            for row in lost:
                owner, timestamp = _owners(row)[0], row.column("timestamp").cast(pa.int64())[0].as_py()
                now = read_item(owner, item_key(timestamp, row.column("id")[0].as_py()))
                if now is not None and now.column("value") == row.column("value"):
                    raise Corrupt(f"the large value of {owner_text(owner)} at {timestamp} has missing or damaged parts")
                left += [] if now is None else [now]
            if whole.num_rows:
                yield whole


def still_in_chunks(owner: bytes) -> Unavailable:
    """Return the error of a dataset that meets a value which has not been converted."""
    return Unavailable(
        f"a large value of {owner_text(owner)} is still in the chunks of an earlier release: run `timetier sink`, and "
        "try again. If that does not help, a read of this timeline names the item that lacks chunks"
    )


def _without_chunks(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Leave out chunks and placeholders, which are no items. Raises Unavailable for a value that is still in chunks."""
    rows = list(zip(_owners(batch), batch.column("id").to_pylist(), batch.column("value").to_pylist(), strict=True))
    for owner, _, value in rows:
        if REFERENCE_FIELDS.fullmatch(value):
            raise still_in_chunks(owner)
    kept = [not is_in_chunks(item_id, value) for _, item_id, value in rows]
    return batch if all(kept) else batch.filter(pa.array(kept))


def _pieces(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Split a batch by the lengths that its values will have."""
    start = size = 0
    for at, length in enumerate(map(length_of, batch.column("value").to_pylist())):
        if size and size + length > BATCH_BYTES:
            yield batch[start:at]
            start, size = at, 0
        size += length
    yield batch[start:]


def _join(batch: pa.RecordBatch, read_parts: ReadParts) -> tuple[pa.RecordBatch, list[pa.RecordBatch]]:
    """Return the rows that are whole, and each of the others."""
    owners, values = _owners(batch), batch.column("value").to_pylist()
    heads = {at: head for at, head in enumerate(map(head_of, values)) if head is not None}
    parts = {
        (owner, item_key(part["timestamp"], part["id"])): part["value"]
        for owner, low, high in _spans((owners[at], head) for at, head in heads.items())
        for rows in read_parts(owner, low, high)
        for part in rows.to_pylist()
    }
    for at, head in heads.items():
        value = b"".join([parts.get((owners[at], key), b"") for key in head.part_keys()])
        values[at] = value if checksum_of(value) == head.checksum else None
    del parts  # before Arrow makes a third copy
    whole = batch.set_column(batch.schema.get_field_index("value"), "value", pa.array(values, pa.binary()))
    lost = [batch[at : at + 1] for at in heads if values[at] is None]
    return whole.drop_null() if lost else whole, lost


def _spans(heads: Iterable[tuple[bytes, Head]]) -> list[tuple[bytes, bytes, bytes]]:
    """Return owner and bounds of the parts. Values that follow each other in one upload take one read."""
    spans: list[tuple[bytes, bytes, bytes]] = []
    for owner, head in sorted(heads):
        low, high = (part_key(head.upload, head.timestamp, head.first + number) for number in (0, head.parts))
        if spans and (spans[-1][0], spans[-1][2]) == (owner, low):
            low = spans.pop()[1]
        spans.append((owner, low, high))
    return spans


def _owners(batch: pa.RecordBatch) -> list[bytes]:
    return list(batch.column("owner").cast(pa.binary()).to_pylist())
