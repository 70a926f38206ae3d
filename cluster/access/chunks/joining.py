"""Migration: joins the values in chunks (`chunks/layout.py`) of an old export or backup, before they are written."""

from __future__ import annotations

import os
import tempfile
from typing import IO, Generic, TypeVar

from ...errors import Unavailable
from .layout import Chunks, chunks_at, chunks_of

T = TypeVar("T")

LACKS_CHUNKS = "a large value of an earlier release lacks some of its chunks"


class ChunkJoiner(Generic[T]):
    """Takes rows in any order. `T`: what the caller needs to know of an item's row. Close it afterwards.

    Chunks wait in a temporary file, since those of replaced values wait until the end. They are then dropped.
    """

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._extents: dict[tuple[bytes, Chunks], dict[bytes, tuple[int, int]]] = {}  # by id: offset and length
        self._references: dict[tuple[bytes, Chunks], T] = {}

    @property
    def incomplete(self) -> list[T]:
        """The rows that still wait for chunks."""
        return list(self._references.values())

    def add(self, owner: bytes, timestamp: int, id: bytes, value: bytes, row: T) -> tuple[T, bytes] | None:
        """Take a row that `is_in_chunks`. Return an item's row and value once it is whole. Raises Unavailable."""
        try:
            if chunks := chunks_at(timestamp, id):
                self._extents.setdefault((owner, chunks), {})[id] = self._keep(value)
            elif chunks := chunks_of(timestamp, id, value):
                self._references[owner, chunks] = row
            else:
                return None  # the placeholder of an append
            return self._whole(owner, chunks)
        except OSError as error:
            raise Unavailable(f"no temporary file for large values ({error.strerror}): set TMPDIR") from None

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _keep(self, value: bytes) -> tuple[int, int]:
        self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115  (see `close`)
        return self._file.seek(0, os.SEEK_END), self._file.write(value)

    def _whole(self, owner: bytes, chunks: Chunks) -> tuple[T, bytes] | None:
        extents, ids = self._extents.get((owner, chunks), {}), [id for _, id in chunks.places[1:]]
        if (owner, chunks) not in self._references or not all(id in extents for id in ids):
            return None
        return self._references.pop((owner, chunks)), b"".join([self._read(*extents[id]) for id in ids])

    def _read(self, offset: int, length: int) -> bytes:
        assert self._file is not None
        self._file.seek(offset)
        return self._file.read(length)
