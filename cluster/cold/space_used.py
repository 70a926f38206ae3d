"""Answers `AskSpace` on a cold node."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from ..errors import Unavailable
from ..folder_size import FolderSize, folder_size
from ..messages import Space
from .disk import Disk
from .disk_queue import DiskLanes

MAX_FILES = 2_000  # of a disk with more, the node's own list of files is used
_DATA = (".arrow", ".part")
_ROUNDING_BYTES = 2_048  # half a block of the file system
_FRAME_BYTES = 1_700  # of a file: its schema, twice


async def space_used(folder: Path, disks: Sequence[Disk], lanes: DiskLanes) -> Space:
    """Measure the node's folder and its disks, each in its lane. Raises Unavailable, also if a disk is out."""
    try:
        sizes = [await lanes.run(partial(folder_size, folder, (), [disk.folder for disk in disks]))]
        for disk in disks:
            if not disk.readable:
                raise disk.out()
            if disk.files > MAX_FILES:
                sizes.append(FolderSize(disk.nbytes + disk.files * _ROUNDING_BYTES, disk.nbytes, disk.files))
            else:
                sizes.append(await lanes.run(partial(folder_size, disk.folder, _DATA), disk=disk.ordinal))
    except OSError as error:
        raise Unavailable(f"can't measure {error.filename}: {error.strerror}") from error
    nbytes, data_bytes, files = map(sum, zip(*sizes, strict=True))
    return Space(nbytes, max(0, data_bytes - files * _FRAME_BYTES))
