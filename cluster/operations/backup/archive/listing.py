"""Lists a folder in the same way on every file system of pyarrow, and a local one that others use too."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.fs

_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)  # as all names in a folder of backups are


def list_folder(filesystem: Any, folder: str, *, recursive: bool = False) -> list[Any]:
    """Return the `FileInfo` of what is in a folder; nothing if it is missing. Raises OSError, ArrowException.

    On Google Cloud Storage pyarrow leaves out folders that have no marker object, and hardly any has one. So there
    they are taken from the paths of all objects below.
    """
    hides_folders = filesystem.type_name == "gcs"
    selector = pa.fs.FileSelector(folder, recursive=recursive or hides_folders, allow_not_found=True)
    found: list[Any] = filesystem.get_file_info(selector)
    if recursive or not hides_folders:
        return found
    start = folder.rstrip("/") + "/"
    entries = {}
    for entry in found:
        name, is_below, _ = entry.path[len(start) :].partition("/")
        if is_below or entry.type == pa.fs.FileType.Directory:
            entries[name + "/"] = pa.fs.FileInfo(start + name, pa.fs.FileType.Directory)
        else:
            entries[name] = entry
    return [entry for name, entry in entries.items() if name != "/"]


def list_local_folder(folder: str) -> list[Any]:
    """Do `list_folder` without what pyarrow fails on: names that are not UTF-8, and links that can't be followed."""
    try:
        paths = list(Path(folder or "/").iterdir())
    except FileNotFoundError:
        return []
    found = []
    for path in paths:
        try:
            facts = path.stat()
            if stat.S_ISDIR(facts.st_mode):
                found.append(pa.fs.FileInfo(f"{folder}/{path.name}", pa.fs.FileType.Directory))
            elif stat.S_ISREG(facts.st_mode):
                kind = pa.fs.FileType.File
                found.append(
                    pa.fs.FileInfo(f"{folder}/{path.name}", kind, size=facts.st_size, mtime_ns=facts.st_mtime_ns)
                )
        except (FileNotFoundError, UnicodeEncodeError):
            continue
        except OSError:
            if not path.is_symlink():
                raise
    return found


def is_unreadable(folder: Path) -> bool:
    """Return whether this process lacks the right to look into a local folder."""
    try:
        os.scandir(f"{folder}/.").close()  # the dot takes the right to enter it too
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def is_foreign(folder: Path) -> bool:
    """Return whether a local folder can't be read, and can't be a backup either, such as `lost+found`.

    One that root has taken may be the latest, and needs the cold files beside it. So it is never passed over.
    """
    if not is_unreadable(folder):
        return False
    writers = 0, os.geteuid(), folder.parent.stat().st_uid
    return not _PLAIN_NAME.fullmatch(folder.name) or folder.stat().st_uid not in writers
