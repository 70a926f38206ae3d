"""Open compressed files, members of ZIP archives, and copies of streams that can be read only once."""

from __future__ import annotations

import bz2
import copy
import gzip
import lzma
import os
import re
import shutil
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from io import BufferedReader, RawIOBase
from typing import IO, Any

import pyarrow as pa

COMPRESSED_SUFFIXES = frozenset({".gz", ".gzip", ".zst", ".zstd", ".bz2", ".lz4", ".xz"})

_BUFFER_BYTES = 256 << 10
_MAX_LAYERS = 3  # Firehose compresses what CloudWatch has compressed
# What compressed files begin with. Frames of Zstandard may be preceded by one to skip, as `pzstd` writes it.
_BEGINNINGS = {
    "gzip": re.compile(rb"\x1f\x8b\x08"),
    "zstd": re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18"),
    "bz2": re.compile(rb"BZh[1-9](?:\x31\x41\x59\x26\x53\x59|\x17\x72\x45\x38\x50\x90)"),  # a block, or the end
    "lz4": re.compile(rb"\x04\x22\x4d\x18"),
    "xz": re.compile(rb"\xfd7zXZ\x00"),
}


def unpacked(file: Any) -> tuple[Any, bool]:
    """Return a file's content as a binary file, and whether it was compressed. The suffix plays no part in this."""
    beginning = file.read(16)
    file.seek(0)
    content = file
    for _ in range(_MAX_LAYERS):
        kind = next((kind for kind, pattern in _BEGINNINGS.items() if pattern.match(beginning)), None)
        if kind is None:
            break
        content = _decompressed(content, kind)
        try:
            beginning = content.peek()
        except BaseException:
            content.close()
            raise
    return content, content is not file


def _decompressed(file: Any, kind: str) -> BufferedReader:
    if kind == "gzip":  # unlike Arrow's reader, it skips the zero bytes with which tapes and `dd` fill a block
        return _Unpacked(gzip.GzipFile(fileobj=file, mode="rb"), file)
    if kind in ("xz", "bz2"):
        streams = _streams(file, lzma.LZMADecompressor if kind == "xz" else bz2.BZ2Decompressor)
        return BufferedReader(Blocks(file, streams), _BUFFER_BYTES)
    return _Unpacked(pa.CompressedInputStream(file, kind), file)


def _streams(file: Any, new_decompressor: Callable[[], Any]) -> Iterator[bytes]:
    """Yield the content of compressed streams that follow each other, with or without zero bytes after each."""
    data = b""
    while data or (data := file.read(_BUFFER_BYTES)):
        if not (data := data.lstrip(b"\0")):
            continue
        stream = new_decompressor()
        while not stream.eof:
            if stream.needs_input and not data and not (data := file.read(_BUFFER_BYTES)):
                raise EOFError("the compressed data is cut off")
            yield stream.decompress(data, _BUFFER_BYTES)
            data = b""
        data = stream.unused_data


class Blocks(RawIOBase):
    """A file of the blocks that an iterator gives."""

    def __init__(self, file: Any, blocks: Iterator[bytes]) -> None:
        self._file = file
        self._blocks = blocks
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._rest:
            block = next(self._blocks, None)
            if block is None:
                return 0
            self._rest = memoryview(block)
        count = min(len(buffer), len(self._rest))
        buffer[:count] = self._rest[:count]
        self._rest = self._rest[count:]
        return count

    def close(self) -> None:
        super().close()
        self._file.close()


class _Unpacked(BufferedReader):
    """A decompressed stream that closes the compressed file with itself."""

    def __init__(self, stream: Any, file: Any) -> None:
        super().__init__(stream, _BUFFER_BYTES)
        self._file = file

    def close(self) -> None:
        super().close()
        self._file.close()


def open_member(open_archive: Callable[[], Any], directory: zipfile.ZipFile, member: zipfile.ZipInfo) -> Any:
    """Open a file of a ZIP archive, whose `directory` was read earlier. Raises OSError."""
    # A new ZipFile would read the whole directory again, and one kept open for each archive could use up descriptors.
    archive = copy.copy(directory)
    archive.fp = file = open_archive()
    try:
        return _Unpacked(archive.open(member), file)
    except (zipfile.BadZipFile, NotImplementedError, RuntimeError) as error:  # the last: it needs a password
        file.close()
        raise OSError(str(error)) from None


class _FileCursor(RawIOBase):
    """Reads an open file at a position of its own, so that several readers can share it."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = os.preadv(self._file.fileno(), [buffer], self._at)
        self._at += count
        return count

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        start = {os.SEEK_SET: 0, os.SEEK_CUR: self._at}.get(whence)
        self._at = offset + (os.fstat(self._file.fileno()).st_size if start is None else start)
        return self._at


def keep_copy(stream: Any) -> Callable[[], BufferedReader]:
    """Copy a stream to a temporary file, and return how to open it.

    The file has no name, so only this process can read it, and it disappears with the process.
    """
    kept = tempfile.TemporaryFile()  # noqa: SIM115 - it lives as long as the returned function
    shutil.copyfileobj(stream, kept, _BUFFER_BYTES)
    kept.flush()
    return lambda: BufferedReader(_FileCursor(kept), _BUFFER_BYTES)
