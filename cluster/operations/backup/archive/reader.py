"""Reads backups. All methods block; everything they return was checked by its checksum, and errors name the file."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from ....errors import Corrupt, InvalidRequest
from ....model.blocks.block import checksum
from ....model.blocks.link import RECORDS_AT, Block, Link, decode_link, horizon_key
from ....model.keys import MIN_TIMESTAMP, is_system, split_item_key
from ....model.messages import PUT, TimelineState
from ....model.placement.bucket_set import Mask
from ....nodes.replica.state.rows import VERSION_BYTES, decode_row
from .choice import plain_choice
from .format import (
    COLD_FOLDER,
    COPIED,
    MANIFEST,
    PART_NAME,
    BackupPart,
    ColdFile,
    Manifest,
    check_backup_name,
    decode_manifest,
    decode_part,
    read_cold_files,
)
from .leases import is_lease
from .target import Target

_OPEN_FILES = 16
_AHEAD_BYTES = 4 << 20
_GAP_BYTES = 64 << 10


def backup_folders(target: Target) -> list[str]:
    """Return the sorted names of the folders that have a backup or a part of one, or may. Raises Unavailable."""
    return [folder for folder in target.folders() if folder != COLD_FOLDER and _may_be_backup(target, folder)]


def has_backup_files(files: Iterable[str]) -> bool:
    """Return whether a backup has written to the folder of these files. Other programs have a `manifest.json` too."""
    return any(PART_NAME.fullmatch(file) or is_lease(file) for file in files)


def _may_be_backup(target: Target, folder: str) -> bool:
    return target.is_unreadable(folder) or has_backup_files(target.entries(folder)[1])


def _may_be_complete(target: Target, folder: str) -> bool:
    return target.is_unreadable(folder) or target.size(f"{folder}/{MANIFEST}") is not None


def complete_backups(target: Target, *, leave_out_damaged: bool = False) -> list[Manifest]:
    """Return the manifests of the complete backups in a folder, latest first.

    Raises Corrupt or InvalidRequest for a manifest that can't be read, which may be that of the latest backup;
    `leave_out_damaged` skips it instead.
    """
    found: list[Manifest] = []
    for folder in target.folders():
        if not _may_be_complete(target, folder):
            continue
        try:
            found.append(read_manifest(target, folder))
        except (Corrupt, InvalidRequest) as error:
            # Else it was just pruned, or is foreign.
            if not leave_out_damaged and _may_be_complete(target, folder) and _may_be_backup(target, folder):
                raise type(error)(f"{error.message}; to choose another backup, pass --name") from None
    return sorted(found, key=lambda manifest: (manifest.began_us, manifest.name), reverse=True)


def read_manifest(target: Target, name: str) -> Manifest:
    """Return the manifest of one backup. Raises InvalidRequest; Corrupt if it is missing or damaged."""
    file = f"{check_backup_name(name)}/{MANIFEST}"
    if target.is_unreadable(name):
        raise Corrupt(f"this user may not read {name} in {target.uri}, which may be a backup: check its owner")
    if target.size(file) is None:
        raise Corrupt(f"{file} is missing in {target.uri}: that backup is incomplete, and can't be restored")
    return decode_manifest(b"".join(target.raw_pieces(file)), file)


def find_backup(target: Target, name: str | None, cluster_id: str = "") -> Manifest:
    """Return the named backup, or the latest complete one if that is a plain choice (`choice.py`).

    Raises Corrupt, InvalidRequest.
    """
    if name is not None:
        return read_manifest(target, name)
    complete = complete_backups(target)
    if complete:
        return plain_choice(target, complete, cluster_id)
    if MANIFEST in target.entries()[1]:
        raise InvalidRequest(f"{target.uri} is the folder of one backup: pass the folder above it, and --name")
    if others := backup_folders(target):
        return read_manifest(target, others[-1])  # raises an error that says what is wrong with it
    raise InvalidRequest(f"there is no backup in {target.uri}")


def read_part(
    target: Target, part: BackupPart, buckets: int, ids_since_us: int | None = None, only: Mask | None = None
) -> Iterator[TimelineState]:
    """Yield the states of a part, after reading and checking both of its files; see `decode_part`. Raises Corrupt."""
    timelines, items = target.read(part.timelines), target.read(part.items)
    found = 0
    for state in decode_part(timelines, items, part.items.name, buckets, ids_since_us, only):
        found += not state.before
        yield state
    if only is None and found != part.timeline_count:
        raise Corrupt(f"{part.timelines.name} of the backup has {found} timelines, not {part.timeline_count}")


def require_all(target: Target, manifest: Manifest) -> None:
    """Check that all parts exist, by name and size only. Raises Corrupt, naming the first that does not."""
    sizes = {f"{manifest.name}/{file}": size for file, size in target.entries(manifest.name)[1].items()}
    of_parts = [file for part in manifest.parts for file in (part.timelines, part.items)]
    for stored in (manifest.cold_files, *of_parts, *manifest.saved_groups.files):
        if stored.name not in sizes:
            raise Corrupt(f"{stored.name} of the backup is missing in {target.uri}")
        if sizes[stored.name] != stored.size:
            raise Corrupt(f"{stored.name} of the backup has {sizes[stored.name]} bytes, not {stored.size}")


@dataclass(slots=True)
class _OpenFile:
    """A file that blocks are read from. `data`: what was read last, at `offset`."""

    file: Any
    offset: int = 0
    data: bytes = b""


class ColdSource:
    """Location of the cold files of a backup: in the backup, or anywhere below `elsewhere`, by their names."""

    def __init__(self, target: Target, manifest: Manifest, elsewhere: Target | None) -> None:
        self.files = {file.name: file for file in read_cold_files(target, manifest)}
        self._target = elsewhere or target
        self._opened: dict[str, _OpenFile] = {}
        has_location = elsewhere is not None or manifest.cold == COPIED
        self._remedy = "" if has_location else ": it only names its cold files, so pass their location by --cold-from"
        if elsewhere is not None:
            self._places = elsewhere.find()
        else:
            self._places = {name: (f"cold/{name}", size) for name, size in target.entries("cold")[1].items()}

    def narrowed(self, names: Iterable[str]) -> ColdSource:
        """Return a source of these files only, for a subtask. It has no open files, and can be pickled."""
        other = copy.copy(self)
        other.files = {name: self.files[name] for name in names}
        other._places = {name: self._places[name] for name in other.files if name in self._places}
        other._opened = {}
        return other

    def same_as_here(self) -> list[Callable[[], None]]:
        """Return what a task needs to read these files, after `require_all`; see `Target.same_as_here`."""
        return [self._target.same_as_here(self._places[name][0]) for name in list(self.files)[:1]]

    def require_all(self) -> None:
        """Raise Corrupt, naming the first file that is missing or has another size."""
        for file in self.files.values():
            if (size := self._place_of(file.name)[1]) != file.size:
                raise Corrupt(f"cold file {file.name} of the backup has {size} bytes, not {file.size}")

    def _place_of(self, name: str) -> tuple[str, int]:
        if name not in self._places:
            raise Corrupt(f"cold file {name} of the backup is missing in {self._target.uri}{self._remedy}")
        return self._places[name]

    def pieces(self, file: ColdFile) -> Iterator[bytes]:
        """Yield a file's bytes, checked. Raises Corrupt."""
        place, _ = self._places[file.name]
        return self._target.pieces(file.stored_at(place))

    def checked_block(self, block: Block) -> bytes:
        """Return the bytes of a block that a link names. Raises Corrupt."""
        data = self.block(block.file, block.offset, block.length)
        if len(data) != block.length or checksum(data) != block.crc:
            raise Corrupt(f"cold file {block.file} of the backup is damaged: its block at {block.offset}")
        return data

    def block(self, name: str, offset: int, length: int) -> bytes:
        """Return the bytes of a block, unchecked. Raises Corrupt if the file is missing.

        While a file is read in order, each read is larger than the last: in an object store it is a request.
        """
        place, _ = self._place_of(name)
        opened = self._opened.get(name)
        if opened is None:
            if len(self._opened) >= _OPEN_FILES:
                self._opened.pop(next(iter(self._opened))).file.close()
            opened = self._opened[name] = _OpenFile(self._target.open(place))
        start, held = offset - opened.offset, len(opened.data)
        if start < 0 or start + length > held:
            ahead = min(4 * held, _AHEAD_BYTES) if 0 <= start <= held + _GAP_BYTES else 0
            opened.data = self._target.read_at(opened.file, place, offset, max(length, ahead))
            opened.offset, start = offset, 0
        return opened.data[start : start + length]

    def close(self) -> None:
        """Close the files that blocks were read from."""
        while self._opened:
            self._opened.popitem()[1].file.close()


def links_of(state: TimelineState) -> Iterator[Link]:
    """Yield the cold links in a state; only a bucket's own timeline has any."""
    if is_system(state.timeline):
        yield from filter(None, map(link_in, state.row_keys, state.rows))


def link_in(name: bytes, row: bytes) -> Link | None:
    """Return the link in a row of a bucket's own timeline; None for its other records, and for deleted ones."""
    _, kind, value = decode_row(row)
    return decode_link(value) if kind == PUT and split_item_key(name[:-VERSION_BYTES])[0] != RECORDS_AT else None


def horizon_in(system: Iterable[TimelineState], table: bytes) -> int:
    """Return the timestamp below which a table's items have expired, from the pieces of a bucket's own timeline."""
    key = horizon_key(table)
    for state in system:
        for name, row in zip(state.row_keys, state.rows, strict=True):
            if name[:-VERSION_BYTES] == key and (found := decode_row(row))[1] == PUT:
                return int.from_bytes(found[2], "little", signed=True)
    return MIN_TIMESTAMP
