"""Identity of disks: a marker on each disk of a cold node, and the node's own register of them.

A disk that is not mounted looks like an empty folder. What is written there fills another disk, and is hidden as soon
as the right one is mounted. So each disk has a *marker* (`_disk.json`: cluster, node, ordinal and a random id of the
disk), and the *register* beside the node's identity (`disks.json`) maps each ordinal to an id. A folder without the
marker that the register names is not touched.

Formatting a disk takes three durable steps: write the disk's id and what is *pending* to the register, write the
marker, clear what is pending. So the next start completes what a crash has interrupted, and no other folder is ever
mistaken for a new disk. Both files are JSON with a checksum and are replaced as a whole.
"""

from __future__ import annotations

import errno
import json
import secrets
import zlib
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

from ...errors import Unavailable
from .file_system import PART, FileSystem, replace_file

MARKER_FILE = "_disk.json"  # the underscore hides it from readers of Arrow folders
REGISTER_FILE = "disks.json"
FORMAT = 1

# Pending work on a disk that the register names and whose marker is not written yet.
NOTHING = ""
TAKE = "take"  # write the marker; files that are there are the node's own
FILL = "fill"  # the disk must be empty: write the marker and copy all files from the peers
ERASE = "erase"  # the same, but remove first what is there

_ID_BYTES = 8
_MOST_BYTES = 64 << 10
PARTIAL_MARKER = MARKER_FILE + PART
T = TypeVar("T")


class Damaged(Exception):
    """A marker or register exists but can't be read; the message names the file."""


class DiskOwner(NamedTuple):
    """Cluster and node that a disk belongs to."""

    cluster_id: str
    node: str


class DiskMarker(msgspec.Struct, frozen=True):
    """Content of a disk's marker. `rebuilding`: files of the node are still missing on it."""

    cluster_id: str
    node: str
    ordinal: int
    disk_id: str
    rebuilding: bool

    def is_of(self, owner: DiskOwner, ordinal: int) -> bool:
        """Return whether this is the marker of disk `ordinal` of `owner`, whatever the disk's id."""
        return (self.cluster_id, self.node, self.ordinal) == (*owner, ordinal)


class DiskSlot(msgspec.Struct, frozen=True):
    """The register's entry for an ordinal. `disk_id`: "" if unknown."""

    disk_id: str
    pending: str = NOTHING


class _Register(msgspec.Struct):
    slots: list[DiskSlot]


def new_disk_id() -> str:
    """Return a random id, unique to a disk."""
    return secrets.token_hex(_ID_BYTES)


def read_marker(files: FileSystem, folder: Path) -> DiskMarker | None:
    """Return the marker of a disk, None if there is none. Raises Damaged, OSError."""
    return _read(files, folder / MARKER_FILE, DiskMarker)


def require_marker(files: FileSystem, folder: Path, disk_id: str) -> None:
    """Raise OSError (ENODEV) unless the folder has the marker of this disk; "" for any."""
    try:
        found = read_marker(files, folder)
    except (Damaged, Unavailable):
        return  # whatever its content, it is there: the next start reports what is wrong with it
    if found is None:
        raise OSError(errno.ENODEV, "its marker is gone: it is not mounted any more")
    if disk_id not in ("", found.disk_id):
        raise OSError(errno.ENODEV, "another disk is mounted in its place")


def write_marker(files: FileSystem, folder: Path, marker: DiskMarker) -> None:
    """Write the marker of a disk, durably. Raises OSError."""
    _write(files, folder / MARKER_FILE, marker)


def read_register(files: FileSystem, folder: Path) -> list[DiskSlot] | None:
    """Return the register of a node, None if there is none. Raises Damaged, OSError."""
    found = _read(files, folder / REGISTER_FILE, _Register)
    return None if found is None else found.slots


def write_register(files: FileSystem, folder: Path, slots: list[DiskSlot]) -> None:
    """Replace the register of a node, durably. Raises OSError."""
    _write(files, folder / REGISTER_FILE, _Register(slots))


def first_register(files: FileSystem, owner: DiskOwner, folders: list[Path], *, lost: bool) -> list[DiskSlot]:
    """Return the register of a node that has none yet. `lost`: the node's folder was lost, its peers have its files.

    Disks with the node's markers are its own. If there are any, all disks were marked before, so one without a marker
    is not mounted. The exception is a node whose folder was lost: there such a disk is to be filled.
    """
    slots: list[DiskSlot | None] = []
    for ordinal, folder in enumerate(folders):
        try:
            marker = read_marker(files, folder)
        except (Damaged, OSError):
            marker = None  # opening the disk reports what is wrong with it
        own = marker is not None and marker.is_of(owner, ordinal)
        slots.append(DiskSlot(marker.disk_id) if marker is not None and own else None)
    marked = any(slot is not None for slot in slots)
    blank = DiskSlot("") if marked and not lost else None
    return [slot or blank or DiskSlot(new_disk_id(), FILL if lost else TAKE) for slot in slots]


def _write(files: FileSystem, path: Path, content: DiskMarker | _Register) -> None:
    body = {"format": FORMAT, **msgspec.to_builtins(content)}
    text = json.dumps({**body, "crc": _checksum(body)}, indent=1) + "\n"
    replace_file(files, path, text.encode())


def _read(files: FileSystem, path: Path, kind: type[T]) -> T | None:
    try:
        with files.open(path) as opened:
            data = opened.read(_MOST_BYTES, 0)
    except FileNotFoundError:
        return None
    try:
        body = json.loads(data)
        if not isinstance(body, dict) or body.pop("crc", None) != _checksum(body):
            raise Damaged(f"{path} is damaged: its checksum does not match")
        version = body.pop("format", None)
        if version != FORMAT:
            raise Unavailable(f"{path} has format {version}, this program reads {FORMAT}: use a newer TimeTier")
        return msgspec.convert(body, kind)
    except (ValueError, msgspec.ValidationError) as error:
        raise Damaged(f"{path} is damaged: {error}") from None


def _checksum(body: dict[str, Any]) -> int:
    return zlib.crc32(json.dumps(body, sort_keys=True).encode())
