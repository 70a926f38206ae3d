"""The file system of a running cold node, which changes nothing but the node's own folder and disks.

The node's folder is open all the time (`support/own_folder.py`). A disk must not be, or it could not be unmounted. So
each change opens the disk's folder, checks that it is the claimed one, and works through its anchor. Reads go by path:
all that they return has a checksum.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple

from ...base.support.own_folder import FolderLost, anchored, open_folder
from ...infra.folders.folder_identity import Identity
from ...infra.folders.folder_stamp import birth_ns
from .disk_markers import require_marker
from .file_system import FileStat, FileSystem, OpenFile


class _DiskClaim(NamedTuple):
    """`birth_ns`: of its folder, which tells it from a copy. Either is empty if it is not known."""

    disk_id: str = ""
    birth_ns: int = 0


class OwnFiles:
    """Implements `FileSystem` on top of `files`, for the node with this `identity`."""

    def __init__(self, files: FileSystem, identity: Identity) -> None:
        self._files = files
        self._identity = identity
        self._claims: dict[Path, _DiskClaim] = {}

    def claim_disk(self, folder: Path, disk_id: str) -> None:
        with self._way_to(folder) as way:
            self._claims[folder] = _DiskClaim(disk_id, birth_ns(way, to_write=True))

    def make_folder(self, folder: Path) -> None:
        with self._way_to(folder) as way:
            self._files.make_folder(way)

    @contextmanager
    def open(self, path: Path, *, write: bool = False, create: bool = False, empty: bool = False) -> Iterator[OpenFile]:
        with (
            self._entered(path.parent) if write or create or empty else nullcontext(path.parent) as folder,
            self._files.open(folder / path.name, write=write, create=create, empty=empty) as opened,
        ):
            yield opened

    def link(self, source: Path, target: Path) -> None:
        with self._entered(target.parent) as folder:
            self._files.link(folder / source.relative_to(target.parent), folder / target.name)

    def rename(self, source: Path, target: Path) -> None:
        with self._entered(target.parent) as folder:
            self._files.rename(folder / source.relative_to(target.parent), folder / target.name)

    def remove(self, path: Path) -> None:
        with self._entered(path.parent) as folder:
            self._files.remove(folder / path.name)

    def sync_folder(self, folder: Path) -> None:
        with self._entered(folder) as anchor:
            self._files.sync_folder(anchor)

    def free_bytes(self, folder: Path) -> int:
        with self._entered(folder) as anchor:  # so that an idle node notices a loss, too
            return self._files.free_bytes(anchor)

    def disk_bytes(self, folder: Path) -> int:
        return self._files.disk_bytes(folder)

    def list_files(self, folder: Path) -> list[str]:
        return self._files.list_files(folder)

    def facts(self, path: Path) -> FileStat:
        return self._files.facts(path)

    def exists(self, path: Path) -> bool:
        return self._files.exists(path)

    @contextmanager
    def _way_to(self, folder: Path) -> Iterator[Path]:
        """Yield a path to a folder, through the node's own if it lies there. Raises FolderLost if that is gone."""
        home = self._identity.folder
        try:
            if folder.is_relative_to(home):
                with self._identity.entered() as anchor:
                    yield anchor / folder.relative_to(home)
            elif self._identity.is_in_place():
                yield folder
            else:
                raise FolderLost.at(home)
        except FolderLost as error:
            raise FolderLost(error.errno, f"{error}: put it back, or restart {self._identity.node}") from None

    @contextmanager
    def _entered(self, folder: Path) -> Iterator[Path]:
        claim = self._claims.get(folder, _DiskClaim())
        with self._way_to(folder) as way, anchored(open_folder(way), folder) as anchor:
            if claim.disk_id:
                require_marker(self._files, anchor, claim.disk_id)
            if claim.birth_ns and birth_ns(anchor) != claim.birth_ns:
                raise OSError(errno.ENODEV, "another folder has taken its place")
            yield anchor
