"""Searches all that lies below a folder of backups for an owner, and accounts for what it could not read. Blocks.

A backup lists every timeline of its cluster, even an empty one, whose cold files may have what was deleted. So that
list speaks for the whole backup. Cold files that no backup names are read themselves.
"""

from __future__ import annotations

import posixpath
import time
from collections.abc import Collection
from dataclasses import dataclass, field

import pyarrow as pa
from msgspec.structs import replace

from ....errors import TimeTierError
from ....model.keys import is_internal, main_table
from ..archive.erasure_files import ERASED_FOLDER
from ..archive.format import (
    COLD_FOLDER,
    MANIFEST,
    PART_NAME,
    WRITER_PREFIX,
    decode_manifest,
    read_cold_files,
    saved_timelines,
)
from ..archive.leases import BACKUP, is_lease, leases_in
from ..archive.target import BackupFile, Target

_DEEPEST = 8  # symbolic links may form a circle
_NOT_OF_USERS = ("lost+found", ".DS_Store", WRITER_PREFIX, ERASED_FOLDER)


@dataclass(slots=True)
class OwnerSearch:
    """`read`: how many backups were. `found`: the backups and stray cold files that may have data of the owner.

    `unchecked`: what could not be read, and why. `versions`: see `Target.describe_kept_versions`.
    """

    uri: str
    read: int = 0
    found: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)
    versions: str = ""


def search_owner(target: Target, owner: bytes, tables: Collection[str] | None = None) -> OwnerSearch:
    """Search a folder of backups, one above such folders, or the folder of a single backup.

    With `tables`, the owner's timelines in other tables don't count. In a stray cold file any table counts.
    """
    searcher = _Searcher(target, owner, tables)
    searcher.search_folder("")
    result = searcher.result
    result.versions = target.describe_kept_versions()
    if not (result.read or result.found or result.unchecked):
        result.unchecked.append("there is no backup: check the name, and that its disk is mounted on this machine")
    return result


class _Searcher:
    def __init__(self, target: Target, owner: bytes, tables: Collection[str] | None) -> None:
        self.result = OwnerSearch(target.uri)
        self._target = target
        self._owner = owner
        self._tables = tables
        self._covered: set[str] = set()  # files for which the result has an answer

    def search_folder(self, folder: str) -> None:
        try:
            folders, files = self._target.entries(folder)
        except TimeTierError as error:
            self.result.unchecked.append(error.message)
            return
        is_being_taken = any(one.kind == BACKUP and one.until_s > time.time() for one in leases_in(files))
        if MANIFEST in files or is_being_taken or any(map(PART_NAME.fullmatch, files)):
            self._search_backup(folder, files)
        for name, size in sorted(files.items()):
            path = posixpath.join(folder, name)
            if size and path not in self._covered and not is_lease(name) and not name.startswith(_NOT_OF_USERS):
                self._search_stray_file(path)
        for name in sorted(set(folders).difference(_NOT_OF_USERS), key=lambda name: (name == COLD_FOLDER, name)):
            if folder.count("/") < _DEEPEST:
                self.search_folder(posixpath.join(folder, name))
            else:
                self.result.unchecked.append(f"{folder}/{name} lies too deep: search it by itself")

    def _search_backup(self, folder: str, files: Collection[str]) -> None:
        name = folder or posixpath.basename(self._target.path)
        problem = "it has no manifest: it is being written, or has failed"
        if MANIFEST in files:
            try:
                self.result.found += [name] * self._has_owner(folder)
                self.result.read += 1
                return
            except TimeTierError as error:
                problem = error.message
        self._covered.update(posixpath.join(folder, file) for file in files)
        self.result.found.append(name)
        self.result.unchecked.append(f"backup {name}: {problem}")

    def _has_owner(self, folder: str) -> bool:
        def here(file: BackupFile) -> BackupFile:  # the manifest of a renamed backup names another folder
            return replace(file, name=posixpath.join(folder, posixpath.basename(file.name)))

        target, path = self._target, posixpath.join(folder, MANIFEST)
        manifest = decode_manifest(b"".join(target.raw_pieces(path)), path)
        parts = [replace(part, timelines=here(part.timelines), items=here(part.items)) for part in manifest.parts]
        has_owner = any(one.owner == self._owner and self._counts(one.table) for one in saved_timelines(target, parts))
        for file in read_cold_files(target, replace(manifest, cold_files=here(manifest.cold_files))):
            self._covered.add(posixpath.join(posixpath.dirname(folder), COLD_FOLDER, file.name))
        self._covered.update([path, here(manifest.cold_files).name])
        self._covered.update(file.name for part in parts for file in (part.timelines, part.items))
        self._covered.update(here(file).name for file in manifest.saved_groups.files)  # they have no names
        return has_owner

    def _counts(self, table: str) -> bool:
        return not is_internal(table) and (self._tables is None or main_table(table) in self._tables)

    def _search_stray_file(self, path: str) -> None:
        try:
            with self._target.open(path) as file, pa.ipc.open_file(file) as reader:
                batches = map(reader.get_batch, range(reader.num_record_batches))
                owners = (batch["owner"].cast(pa.binary()).unique().to_pylist() for batch in batches)
                self.result.found += [path] * any(self._owner in some for some in owners)
        except TimeTierError as error:
            self.result.unchecked.append(error.message)
        except (pa.ArrowException, OSError, KeyError):
            self.result.unchecked.append(f"{path} is no part of a backup, and can't be read as a cold file")
