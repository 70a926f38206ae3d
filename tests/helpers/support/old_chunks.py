"""Writes large values in chunks, step by step, as releases up to 0.2 did. The table must be of a direct store.

It uses nothing of `cluster/access/chunks/layout.py`, so that a change of the form there fails the tests.
"""

from __future__ import annotations

from typing import Any

from timetier import Item, Table
from timetier.cluster.access.chunks.notes import ANNOUNCED, note_key, notes_timeline
from timetier.cluster.access.requests.single_calls import read_stored, write_one
from timetier.cluster.access.requests.spans import TimelineSpan, read_span
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import PUT

from support.seeds import seeded

MARKER = b"\x00timetier:large\x00"


class OldUpload:
    """One value on its way. Chunks were of 1 MiB, but readers take any `chunk_bytes`."""

    def __init__(
        self, table: Table, owner: str, timestamp: int, value: bytes, id: bytes = b"", chunk_bytes: int = 10
    ) -> None:
        self.table, self.owner, self.timestamp, self.id = table, owner, timestamp, id
        pieces = [value[start : start + chunk_bytes] for start in range(0, len(value), chunk_bytes)]
        self._name = b"%b%02x" % (seeded.randbytes(8).hex().encode(), len(pieces))
        prefix = id.ljust(224, b"\x00") + b"timetier:%02x%b" % (len(id), self._name)
        self.chunks = [(prefix + b"%02x" % number, piece) for number, piece in enumerate([b"", *pieces])]

    def send(self, start: int = 0, stop: int | None = None) -> OldUpload:
        """Write these chunks, of which number 0 is empty."""
        put_stored(self.table, self.owner, [(self.timestamp, piece, id) for id, piece in self.chunks[start:stop]])
        return self

    def commit(self) -> bool:
        """Make the value appear, unless chunk 0 is gone. Return whether it has."""
        key = item_key(self.timestamp, self.chunks[0][0])
        found = _run(self.table, read_stored, [_timeline(self.table, self.owner)], [key])
        if found.items[0] is None:
            return False
        put_stored(self.table, self.owner, [(self.timestamp, MARKER + self._name, self.id)], found.versions[0])
        return True


def put_in_chunks(
    table: Table, owner: str, timestamp: int, value: bytes, id: bytes = b"", chunk_bytes: int = 10
) -> OldUpload:
    """Write a whole value. The chunks of one that it replaces stay."""
    upload = OldUpload(table, owner, timestamp, value, id, chunk_bytes).send()
    assert upload.commit()
    return upload


def reserve(table: Table, owner: str, timestamp: int) -> bytes:
    """Take the first step of a large append, and return the item's id."""
    id = table.append(owner, b"", timestamp=timestamp).id
    put_stored(table, owner, [(timestamp, MARKER, id)])
    return id


def put_stored(table: Table, owner: str, rows: list[tuple[int, bytes, bytes]], if_version: int = -1) -> None:
    """Write rows of timestamp, value and id past the checks of a client."""
    keys, values = [item_key(at, id) for at, _, id in rows], [value for _, value, _ in rows]
    _run(table, write_one, WriteRequest(_timeline(table, owner), bytes([PUT] * len(rows)), keys, values, if_version))


def stored_items(table: Table, owner: str) -> list[Item]:
    """Return a timeline as it is stored, oldest first. That converts nothing."""
    span, items = TimelineSpan(_timeline(table, owner), b"", b"", oldest=True), list[Item]()
    while True:
        page = _run(table, read_span, span, 1_000)
        items += page.items
        if page.next is None:
            return items
        span = span.beyond(item_key(items[-1].timestamp, items[-1].id) + b"\x00")


def has_chunks(table: Table, owner: str) -> bool:
    return any(b"timetier:" in item.id or item.value.startswith(MARKER) for item in stored_items(table, owner))


def announce(table: Table, owner: str) -> None:
    """Write the note that release 0.8 wrote before it passed chunks on."""
    store: Any = table.asynchronous.store
    timeline, notes = _timeline(table, owner), notes_timeline(store.view)
    _run(table, write_one, WriteRequest(notes, bytes([PUT]), [note_key(ANNOUNCED, timeline)], [timeline]))


def _timeline(table: Table, owner: str) -> bytes:
    return timeline_key(table.name.encode(), owner.encode(), table.asynchronous.store.buckets)


def _run(table: Table, script: Any, *arguments: Any) -> Any:
    store: Any = table.asynchronous.store
    return table.store.run(drive(script(store.view, *arguments, 30.0), store.transport))
