"""Lists a folder in the same way on every file system of pyarrow."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pyarrow.fs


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
