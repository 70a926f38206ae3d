"""What a folder takes on its disk, as `du` counts it. Blocks for one system call per file."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

_UNIT = 512  # of `st_blocks`


class FolderSize(NamedTuple):
    """`nbytes`: allocated to everything in the folder. `data_bytes`, `data_files`: of the files with data."""

    nbytes: int
    data_bytes: int
    data_files: int


def folder_size(folder: Path, data_suffixes: tuple[str, ...], without: Collection[Path] = ()) -> FolderSize:
    """Measure a folder, and those in it except `without`. What is removed meanwhile is left out. Raises OSError."""
    nbytes, data_bytes, data_files = folder.stat().st_blocks * _UNIT, 0, 0
    with os.scandir(folder) as entries:
        for entry in entries:
            try:
                if not entry.is_dir(follow_symlinks=False):
                    found = entry.stat(follow_symlinks=False)
                    is_data = entry.name.endswith(data_suffixes)
                    part = FolderSize(found.st_blocks * _UNIT, found.st_size if is_data else 0, is_data)
                elif Path(entry.path) in without:
                    continue
                else:
                    part = folder_size(Path(entry.path), data_suffixes, without)
            except FileNotFoundError:
                continue
            nbytes += part.nbytes
            data_bytes += part.data_bytes
            data_files += part.data_files
    return FolderSize(nbytes, data_bytes, data_files)
