"""Collects the pieces of new files, each of which then goes to the object store in one PUT.

Small files are kept in memory. Others go to a temporary file without a name, which ends with the process however that
ends, and is mapped for the PUT. A file whose writer has gone is dropped after a minute.
"""

from __future__ import annotations

import asyncio
import io
import mmap
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import IO

import google_crc32c

from ...base.support.admission import overloaded
from ...errors import InvalidRequest, TooLarge, Unavailable
from ...model.messages import FileWrite
from .file_store import check_name, check_piece

MAX_UPLOADS = 16
MEMORY_BYTES = 128 << 20  # of all files
MAX_OBJECT_BYTES = 5_000 << 20  # of one PUT: Azure's limit, the lowest of the clouds
ABANDONED_S = 60.0


class _Upload:
    """The pieces of one file. `crc`: of all so far. `lock`: held while one is added. `stored`: the PUT."""

    def __init__(self, now: float) -> None:
        self.content: IO[bytes] = io.BytesIO()
        self.size = self.crc = 0
        self.touched = now
        self.lock = asyncio.Lock()
        self.stored: asyncio.Task[None] | None = None

    def append_on_disk(self, data: bytes, folder: Path | None) -> None:
        """Blocks. Raises OSError."""
        if isinstance(memory := self.content, io.BytesIO):
            self.content = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
            self.content.write(memory.getbuffer())
        self.content.write(data)
        self.content.flush()

    def view(self) -> memoryview:
        """Return the content without copying it. It stays valid when the file is closed."""
        if isinstance(self.content, io.BytesIO):
            return memoryview(self.content.getvalue())
        return memoryview(mmap.mmap(self.content.fileno(), 0, access=mmap.ACCESS_READ))


class Uploads:
    """The files that one node is receiving. `spool`: folder for temporary files, None for the system's.

    `store`: stores a complete file; gets its last piece and its content. `clock`: monotonic seconds.
    """

    def __init__(
        self, spool: Path | None, store: Callable[[FileWrite, memoryview], Awaitable[None]], clock: Callable[[], float]
    ) -> None:
        self._spool = spool
        self._store = store
        self._clock = clock
        self._open: dict[str, _Upload] = {}

    def __len__(self) -> int:
        return len(self._open)

    async def add(self, piece: FileWrite) -> int:
        """Add a piece, and after the last one store the file; return its size so far. As `FileStore.write_piece`."""
        file, end = piece.file, piece.offset + len(piece.data)
        check_piece(check_name(file), piece.offset, piece.data)
        if end > MAX_OBJECT_BYTES:
            raise TooLarge(f"{file}: an object has at most {MAX_OBJECT_BYTES} bytes", limit=MAX_OBJECT_BYTES)
        upload = self._upload_for(piece)
        async with upload.lock:
            if upload.stored is None:
                await self._append(upload, piece)
        if not piece.last:
            return max(end, upload.size)
        # A writer that has timed out and sends the file again waits for the PUT that is under way.
        if (upload.size, upload.crc) != (end, piece.crc):
            self._drop(file, upload)
            raise InvalidRequest(
                f"{file}: got {upload.size} bytes with checksum {upload.crc:08x}, not {end} with {piece.crc:08x}"
            )
        if upload.stored is None:
            upload.stored = asyncio.create_task(self._store_and_forget(piece, upload))
            upload.stored.add_done_callback(lambda task: task.cancelled() or task.exception())  # its writer may be gone
        await asyncio.shield(upload.stored)
        return end

    def drop(self, idle_s: float = 0.0) -> None:
        """Drop the files that have had no piece for this long, except those that are being worked on."""
        for file, upload in list(self._open.items()):
            if self._clock() - upload.touched >= idle_s:
                self._drop(file, upload)

    async def stop(self) -> None:
        """Drop all files."""
        tasks = [upload.stored for upload in self._open.values() if upload.stored is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.drop()

    def _upload_for(self, piece: FileWrite) -> _Upload:
        if not piece.offset and piece.file in self._open:
            self._drop(piece.file, self._open[piece.file])
        if piece.file not in self._open:
            if piece.offset:
                raise _start_again(piece)
            if len(self._open) >= MAX_UPLOADS:
                raise overloaded(f"{MAX_UPLOADS} files are being written through this node, which is the limit")
            self._open[piece.file] = _Upload(self._clock())
        self._open[piece.file].touched = self._clock()
        return self._open[piece.file]

    async def _append(self, upload: _Upload, piece: FileWrite) -> None:
        if self._open.get(piece.file) is not upload or piece.offset > upload.size:
            raise _start_again(piece)
        data = piece.data[upload.size - piece.offset :]  # a piece may come twice; the checksum covers that
        if not data:
            return
        in_memory = sum(one.size for one in self._open.values() if isinstance(one.content, io.BytesIO))
        if isinstance(upload.content, io.BytesIO) and in_memory + len(data) <= MEMORY_BYTES:
            upload.content.write(data)
        else:
            try:
                await asyncio.to_thread(upload.append_on_disk, data, self._spool)
            except BaseException as error:  # also if cancelled: what the file now has is unknown
                del self._open[piece.file]
                if not isinstance(error, OSError):
                    raise
                place = self._spool or tempfile.gettempdir()
                raise Unavailable(f"{piece.file} can't be collected in {place}: {error.strerror}") from None
        upload.size, upload.crc = upload.size + len(data), int(google_crc32c.extend(upload.crc, data))

    async def _store_and_forget(self, last: FileWrite, upload: _Upload) -> None:
        try:
            await self._store(last, upload.view())
        finally:
            del self._open[last.file]
            upload.content.close()

    def _drop(self, file: str, upload: _Upload) -> None:
        if upload.stored is None and not upload.lock.locked():
            del self._open[file]
            upload.content.close()


def _start_again(piece: FileWrite) -> InvalidRequest:
    return InvalidRequest(f"{piece.file}: the pieces before offset {piece.offset} are not here: start at offset 0")
