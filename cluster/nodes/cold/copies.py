"""Whole copies of files on their way to a cold node's disk: written to a temporary file, checked, then renamed.

A copy of a file that is missing, truncated or replaced by another one is gathered from the peers (`repair.py`) in
`NAME.copy.part`, apart from what the sink may be writing. It counts only once it has been read back from the disk and
found correct. All methods block and raise Unavailable when the disk is out; there is one copy of a file at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import google_crc32c

from .disk import Disk
from .disk_lanes import report_progress
from .file_layout import Piece, read_layout
from .file_system import FileSystem

SUFFIX = ".copy.part"


@dataclass(frozen=True, slots=True)
class CopyCheck:
    """Result of checking a copy: its size, the CRC32C of the whole, and pieces that don't match their own checksums."""

    size: int
    crc: int
    damaged: list[Piece]


class DiskCopies:
    """Copies on the disks of one store.

    `disk`: returns the disk for a copy of a file; for a file that is on no disk, the one with the given ordinal.
    `name(disk, source, file, size)`: gives a complete file its name, durably.
    """

    def __init__(
        self, files: FileSystem, disk: Callable[[str, int], Disk], name: Callable[[Disk, Path, str, int], None]
    ) -> None:
        self.disk = disk
        self._files = files
        self._name = name

    def add(self, file: str, disk: int, offset: int, data: bytes) -> None:
        """Write a piece of a copy; offset 0 starts it."""
        target = self.disk(file, disk)
        begins = offset == 0  # else it must exist: no file may be created where a disk was mounted
        with target.work(f"restore {file}"):
            if begins:
                target.check_mounted()
            with self._files.open(_path(target, file), write=True, create=begins, empty=begins) as opened:
                opened.write(data, offset)

    def check(self, file: str, disk: int) -> CopyCheck:
        """Make the copy durable, and read it back from the disk.

        Raises Corrupt if its tail is damaged or names another file.
        """
        target = self.disk(file, disk)
        with target.work(f"restore {file}"), self._files.open(_path(target, file), write=True) as opened:
            opened.sync()
            opened.forget()
            size = opened.facts().size

            def read(offset: int, length: int) -> bytes:
                report_progress()
                return opened.read(length, offset)

            layout = read_layout(read, size)
            layout.check_name(file)
            crc, damaged = 0, []
            for piece in (layout.head, *layout.blocks):
                data = read(piece.offset, piece.length)
                crc = int(google_crc32c.extend(crc, data))
                if not piece.fits(data):
                    damaged.append(piece)
            crc = int(google_crc32c.extend(crc, layout.tail))
        return CopyCheck(size, crc, damaged)

    def keep(self, file: str, disk: int, modified_s: float | None = None) -> None:
        """Replace the file by a copy that was checked. `modified_s`: its modification time, seconds since 1970."""
        target = self.disk(file, disk)
        copy = _path(target, file)
        with target.writing, target.work(f"restore {file}"):
            with self._files.open(copy, write=True) as opened:
                if modified_s is not None:
                    opened.set_modified(int(modified_s * 1e9))
                size = opened.facts().size
            self._name(target, copy, file, size)

    def drop(self, file: str, disk: int) -> None:
        """Remove a copy that will not be kept; no error if there is none."""
        target = self.disk(file, disk)
        with target.work(f"remove a copy of {file}"):
            self._files.remove(_path(target, file))


def _path(disk: Disk, file: str) -> Path:
    return disk.folder / (file + SUFFIX)
