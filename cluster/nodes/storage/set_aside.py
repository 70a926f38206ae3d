"""The table files that cuts have set aside in a node's data folder (`rocksdb/excision.py`). All of it blocks.

Such a file may have intact rows in the gaps that were recorded for it.

| state | on disk | ends |
|---|---|---|
| *waiting*: timelines are lost | `N.sst` | removed when all are whole again; kept if an operator accepts a loss |
| *kept* | `N.sst`, and an empty `N.kept` | only when the operator removes the file |

They are in the folder `damaged` of their engine. When that engine is removed, the folder moves up as `damaged-*`
(`data_folder.py`). If a rejoin ends with a loss that is accepted, the whole old engine is kept in such a folder.
The files are the only record, so a node notices a removal without being told.
"""

from __future__ import annotations

import re
import secrets
import shutil
from pathlib import Path

from ...base.support.durable_file import entries_of, make_folder_durably, sync_folder, write_durably
from .data_folder import ENGINE_FOLDER
from .rocksdb.engine import DAMAGED_FOLDER

_KEPT = ".kept"
_ENGINE = re.compile(rf"{ENGINE_FOLDER}(-\d+)?")
_MOVED_UP = re.compile(rf"{DAMAGED_FOLDER}-[0-9a-f]{{8}}")


def kept_files(data_folder: Path) -> list[Path]:
    """Return the files and engines that are kept. Raises OSError."""
    return [path for folder in _folders(data_folder) for path in _set_aside(folder) if _is_kept(path)]


def keep_waiting_files(data_folder: Path, current_engine: str) -> None:
    """Durably keep all that waits: it is unknown which file has the rows that are given up. Raises OSError."""
    for entry in entries_of(data_folder):
        if _ENGINE.fullmatch(entry.name) and entry.name != current_engine:
            folder = data_folder / f"{DAMAGED_FOLDER}-{secrets.token_hex(4)}"
            make_folder_durably(folder)
            entry.rename(folder / entry.name)
            sync_folder(data_folder)
    for folder in _folders(data_folder):
        for path in _set_aside(folder):
            if not _is_kept(path):
                write_durably(path.with_suffix(_KEPT), b"")


def remove_waiting_files(data_folder: Path) -> None:
    """Remove the files that wait, and the folders in which nothing is kept. Raises OSError."""
    for folder in _folders(data_folder):
        found = _set_aside(folder)
        waiting = [path for path in found if not _is_kept(path)]
        if waiting == found:
            shutil.rmtree(folder)
        else:
            for path in waiting:
                path.unlink()


def _folders(data_folder: Path) -> list[Path]:
    found = []
    for entry in entries_of(data_folder):
        if _MOVED_UP.fullmatch(entry.name):
            found.append(entry)
        elif _ENGINE.fullmatch(entry.name):
            found.append(entry / DAMAGED_FOLDER)
    return [folder for folder in found if folder.is_dir()]


def _set_aside(folder: Path) -> list[Path]:
    return [entry for entry in entries_of(folder) if entry.suffix == ".sst" or _ENGINE.fullmatch(entry.name)]


def _is_kept(path: Path) -> bool:
    return path.with_suffix(_KEPT).exists()
