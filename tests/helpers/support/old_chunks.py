"""Writes large values in chunks, step by step, as `LargeValues` of earlier releases did.

It uses nothing of `cluster/timelines/chunks.py`, so that a change of the form there fails the tests.
"""

from __future__ import annotations

import secrets

from timetier import Batch, Table

MARKER = b"\x00timetier:large\x00"


class OldUpload:
    """One value on its way. Chunks were of 1 MiB, but readers take any `chunk_bytes`."""

    def __init__(
        self, table: Table, owner: str, timestamp: int, value: bytes, id: bytes = b"", chunk_bytes: int = 10
    ) -> None:
        self.table, self.owner, self.timestamp, self.id = table, owner, timestamp, id
        pieces = [value[start : start + chunk_bytes] for start in range(0, len(value), chunk_bytes)]
        self._name = b"%b%02x" % (secrets.token_hex(8).encode(), len(pieces))
        prefix = id.ljust(224, b"\x00") + b"timetier:%02x%b" % (len(id), self._name)
        self.chunks = [(prefix + b"%02x" % number, piece) for number, piece in enumerate([b"", *pieces])]

    def send(self, start: int = 0, stop: int | None = None) -> OldUpload:
        """Write these chunks, of which number 0 is empty."""
        batch = Batch()
        for chunk_id, piece in self.chunks[start:stop]:
            batch.put(self.timestamp, piece, id=chunk_id)
        self.table.apply(self.owner, batch)
        return self

    def commit(self) -> bool:
        """Make the value appear, unless chunk 0 is gone. Return whether it has."""
        version = self.table.timeline(self.owner, limit=1).version
        if self.table.get(self.owner, self.timestamp, id=self.chunks[0][0]) is None:
            return False
        self.table.put(self.owner, self.timestamp, MARKER + self._name, id=self.id, if_version=version)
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
    return table.append(owner, MARKER, timestamp=timestamp).id
