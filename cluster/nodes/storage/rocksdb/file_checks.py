"""Checks the files of an open database as the disk has them, past all caches. All calls block, and may run in a thread.

The files that a start reads are its tables, its write-ahead log and its *records*: the MANIFEST with `CURRENT`,
`ENGINE`, and `FACTS` if it has to cut out a table. A start does without any other file that is damaged.
"""

from __future__ import annotations

import errno
import os
from collections import deque
from functools import partial
from pathlib import Path

from ....base.support.system_calls import read_from_disk, sync
from .checkpoint import FILE_NAME
from .engine import VERSION_FILE, version_record
from .spare_facts import SPARE_FILE, decode_spare
from .table_reader import BadBlock, Block, TableLayout
from .wal_reader import LogFile

MANIFEST = "MANIFEST"

# How a disk, or a file system with checksums, says that a file is damaged or gone. Other errors may be transient.
_OF_DAMAGE = frozenset({errno.EIO, errno.EBADMSG, errno.ENOENT})
_LARGEST_CORRECTED_BYTES = 128 << 10  # the search takes some seconds then, and grows with the square


class TableCheck:
    """The check of one table file, in steps. `size`: what the MANIFEST says. `offset`: how much of it is checked.

    `damage`: what the check has ended at; "" while all is well.
    """

    def __init__(self, name: str, size: int) -> None:
        self.name = name
        self.number = int(name.removesuffix(".sst"))
        self.size = size
        self.offset = 0
        self.damage = ""
        self._layout: TableLayout | None = None

    @property
    def is_done(self) -> bool:
        """Whether all of the file was found intact."""
        return self.offset >= self.size

    def advance(self, folder: Path, least_bytes: int) -> None:
        """Check the next blocks. Raises OSError for what may be transient."""
        read = partial(_read, folder / self.name)
        try:
            if self._layout is None:
                if read(self.size, self.size + 1):
                    self.damage = "it is longer than it was written"
                    return
                self._layout = TableLayout(read, self.size)
            self.offset = self._layout.check(read, self.offset, least_bytes)
        except BadBlock as error:
            self.damage = str(error)

    def correct_bits(self, folder: Path) -> bool:
        """Flip single bits back in the footer, the properties, the index and the filter, as their sums show them.

        RocksDB keeps only so many tables open, and with damage there it can't open this one to rewrite it. Rows are
        left alone: after wider damage, one block in some ten thousand has a bit that makes its sum fit by chance.
        Return whether it has changed the file. Raises OSError.
        """
        path = folder / self.name
        corrected: set[Block] = set()
        while (block := _bad_block_behind_rows(path, self.size)) and block not in corrected:
            if block.has_rows or block.end - block.start > _LARGEST_CORRECTED_BYTES:
                break
            if (content := _with_one_bit_flipped(block, _read(path, block.start, block.end))) is None:
                break
            with path.open("r+b", buffering=0) as file:
                os.pwrite(file.fileno(), content, block.start)
                sync(file.fileno())
            corrected.add(block)
        return bool(corrected)


def _bad_block_behind_rows(path: Path, size: int) -> Block | None:
    read = partial(_read, path)
    try:
        layout = TableLayout(read, size)
        layout.check(read, layout.rows_end, size)
    except BadBlock as error:
        return error.block
    return None


def _with_one_bit_flipped(block: Block, damaged: bytes) -> bytes | None:
    """Return the content of a block that is intact, and differs in one bit; None if there is none."""
    content = bytearray(damaged)
    for at, byte in enumerate(damaged):
        for bit in range(8):
            content[at] = byte ^ (1 << bit)
            if block.is_intact(content):
                return bytes(content)
        content[at] = byte
    return None


def damaged_records(folder: Path) -> set[str]:
    """Return those of `MANIFEST`, `VERSION_FILE` and `SPARE_FILE` that are damaged, or being written just now.

    Raises OSError for what may be transient.
    """
    damaged = set()
    if not _has_intact_manifest(folder):
        damaged.add(MANIFEST)
    if _read(folder / VERSION_FILE) != version_record():
        damaged.add(VERSION_FILE)
    if (folder / SPARE_FILE).exists() and decode_spare(_read(folder / SPARE_FILE)) is None:
        damaged.add(SPARE_FILE)
    return damaged


def _has_intact_manifest(folder: Path) -> bool:
    current = _read(folder / "CURRENT").decode(errors="replace")
    name = current.removesuffix("\n")
    if name == current or not (name.startswith(MANIFEST) and FILE_NAME.fullmatch(name)):
        return False
    try:
        size = (folder / name).stat().st_size
    except FileNotFoundError:
        return False
    manifest = LogFile(_read(folder / name, 0, size))
    deque(manifest.records(), maxlen=0)
    return 0 < manifest.end == size  # not just `broken`: a wrong length may look like the torn end of a crash


def _read(path: Path, start: int = 0, end: int | None = None) -> bytes:
    """Return a part of a file, or all; nothing if the disk says that it is damaged."""
    try:
        return read_from_disk(path, start, end)
    except OSError as error:
        if error.errno not in _OF_DAMAGE:
            raise
        return b""
