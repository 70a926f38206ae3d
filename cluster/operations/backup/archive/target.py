"""Where backups are stored: a folder on a disk, in an object store, or in a file system of pyarrow.

All methods block.

Files are written whole and read by name. A file whose size or checksum differs from the manifest does not count, so a
file half written before a crash does no harm.

A target that a URI has named can be pickled, for a task on another machine. There the same URI may mean another folder
or server, so a task first looks for a file that its job has seen (`Target.same_as_here`).

Backups contain everything that users have written: on a local disk only their owner may read them, regardless of the
umask. An existing folder keeps its mode. It may be the root of a disk, with entries of others.
"""

from __future__ import annotations

import math
import os
import posixpath
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import google_crc32c
import msgspec
import pyarrow as pa
import pyarrow.fs

from ....base.support import system_calls
from ....base.support.durable_file import make_folder_durably, sync_folder
from ....base.support.headway import note_headway
from ....errors import Corrupt, InvalidRequest, Unavailable
from ....infra.object_stores.access import UriAccess
from ....infra.object_stores.files import BucketFiles, is_archived, open_files
from ....model.placement.cold_placement import ObjectPrefix
from .listing import is_foreign, is_unreadable, list_folder, list_local_folder
from .redacted_uri import RedactedUri

PIECE_BYTES = 4 << 20
_REMOVALS_AT_ONCE = 32
_RECORDS = "_"  # how the paths begin of files that are no part of a backup, and that nothing stands in for
# They have no folders: creating one requires rights on the whole bucket, and leaves empty objects.
_OBJECT_STORES = frozenset({"gcs", "abfs"})


class BackupFile(msgspec.Struct, frozen=True):
    """A file of a backup. `name`: relative to the folder of all backups. `crc`: CRC32C of its bytes."""

    name: str
    size: int
    crc: int


class ListedFile(NamedTuple):
    """A file in a listing. `written_s`: seconds since 1970; infinite if the file system does not tell."""

    size: int
    written_s: float


class Target:
    """Folder `path` of a file system. `uri`: the name shown to people; the attribute is without credentials."""

    def __init__(self, filesystem: Any, path: str, uri: str = "") -> None:
        self.filesystem = filesystem
        self.path = path.rstrip("/")
        self._name = RedactedUri(uri or path)
        self.uri = self._name.shown
        self.names_credentials = self._name.usable != (uri or path)
        self._origin: tuple[str, Sequence[ObjectPrefix]] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        if self._origin is None:
            raise TypeError(f"{self.uri} can't be opened in another process")
        return _reopen, (*self._origin, UriAccess.to(self._origin[0]))

    @classmethod
    def of(cls, uri: str, known: Sequence[ObjectPrefix] = ()) -> Target:
        """Return the folder that a URI (`s3://bucket/folder`, `file:///folder`) or a path names.

        `known`: stores whose server is meant if the URI names none. Raises InvalidRequest.
        """
        if not uri:
            raise InvalidRequest("the URI of the backups is empty: pass a folder, or something like s3://bucket/folder")
        try:
            place = uri if "://" in uri else str(Path(uri).expanduser().absolute())
            filesystem, path = open_files(place, known)
        except (pa.ArrowException, OSError, ValueError) as error:
            name = RedactedUri(uri)
            reason = name.clear(str(error))
            raise InvalidRequest(f"uri={name.shown!r} names no file system that can be used: {reason}") from None
        target = cls(filesystem, path, uri)
        target._origin = place, tuple(known)
        return target

    @property
    def place(self) -> str:
        """What is the same for all ways to write the folder's name, whatever their options and credentials."""
        return f"{self.filesystem.type_name}:{posixpath.normpath(self.path)}"

    def same_as_here(self, name: str) -> Callable[[], None]:
        """Return a function that raises Unavailable on a machine that lacks this file, or has only a copy of it."""
        return partial(self._require_marks, name, self._marks(name))

    def _marks(self, name: str) -> tuple[int | None, ...]:
        with self._errors(f"find {name}"):
            if self._is_local:  # only the user who has written the files may read them
                found = Path(self._path(name)).stat()
                return found.st_size, found.st_ctime_ns, os.geteuid()
            (info,) = self.filesystem.get_file_info([self._path(name)])
            return info.size, info.mtime_ns

    def _require_marks(self, name: str, marks: tuple[int | None, ...]) -> None:
        if self.size(name) is None or self._marks(name) != marks:
            raise Unavailable(f"{self.uri} is not the same folder there, or they run as another user")

    # ------------------------------------------------------------ listing

    def size(self, name: str) -> int | None:
        """Return the size of a file, None if there is none. Raises Unavailable."""
        with self._errors(f"find {name}"):
            (found,) = self.filesystem.get_file_info([self._path(name)])
        return int(found.size) if found.type == pa.fs.FileType.File else None

    def entries(self, folder: str = "") -> tuple[list[str], dict[str, int]]:
        """Return the sorted names of a folder's folders, and its files with their sizes. Raises Unavailable."""
        found = self._list(folder)
        folders = sorted(entry.base_name for entry in found if entry.type == pa.fs.FileType.Directory)
        files = {entry.base_name: int(entry.size) for entry in found if entry.type == pa.fs.FileType.File}
        return folders, files

    def folders(self) -> list[str]:
        """Return the sorted names of the folders, without unreadable ones of others. Raises Unavailable."""
        return [name for name in self.entries()[0] if not self._is_foreign(name)]

    def is_unreadable(self, folder: str) -> bool:
        """Return whether this user may not look into a folder of a local disk."""
        return self._is_local and is_unreadable(Path(self._path(folder)))

    def find(self) -> dict[str, tuple[str, int]]:
        """Return all files below the folder by their base name: path and size of each. Raises Unavailable."""
        return {entry.base_name: (name, int(entry.size)) for name, entry in self._files_below()}

    def tree(self) -> dict[str, dict[str, ListedFile]]:
        """Return the files that lie directly in each of the folder's folders. Raises Unavailable."""
        folders: dict[str, dict[str, ListedFile]] = {}
        for name, entry in self._files_below(depth=1):
            if name.count("/") == 1:
                written_s = math.inf if entry.mtime_ns is None else entry.mtime_ns / 1e9
                folders.setdefault(name.partition("/")[0], {})[entry.base_name] = ListedFile(entry.size, written_s)
        return folders

    def describe_kept_versions(self) -> str:
        """Return a sentence if what is removed from the folder remains in its bucket, else ""."""
        try:
            with self._errors("look for versions"):
                if not (isinstance(self.filesystem, BucketFiles) and self.filesystem.keeps_versions(self.path)):
                    return ""
        except Unavailable as error:
            return f"locked or old versions of removed files may remain: {error.message}"
        return (
            f"{self.uri} has versioning or Object Lock: locked and old versions of removed backups remain, with erased "
            "data, until their lock has ended and a lifecycle rule for noncurrent versions removes them"
        )

    def _files_below(self, folder: str = "", depth: float = math.inf) -> Iterator[tuple[str, Any]]:
        """Yield path and `FileInfo` of each file. On a local disk no more than `depth` folders are entered."""
        start = len(self.path) + 1
        for entry in self._list(folder, recursive=not self._is_local):
            name = entry.path[start:]
            if entry.type == pa.fs.FileType.File:
                yield name, entry
            elif self._is_local and depth and not self._is_foreign(name):
                yield from self._files_below(name, depth - 1)

    def _list(self, folder: str, *, recursive: bool = False) -> list[Any]:
        with self._errors(f"list {folder or 'the files'}"):
            if self._is_local:
                return list_local_folder(self._path(folder))
            return list_folder(self.filesystem, self._path(folder), recursive=recursive)

    def _is_foreign(self, folder: str) -> bool:
        with self._errors(f"find {folder}"):
            return self._is_local and is_foreign(Path(self._path(folder)))

    # ------------------------------------------------------------ writing

    def write(self, name: str, pieces: Iterable[bytes], *, is_shared: bool = False) -> BackupFile:
        """Write a file, replacing one of this name; on a local disk it is durable when this returns.

        Raises Unavailable; then there is no such file, unless the target rejects even its removal.
        `is_shared`: others may write the same bytes under this name at once. Then it appears whole or not at all, and
        a failure leaves theirs alone. What a killed writer leaves is hidden, and pruned like any unneeded cold file.
        """
        path = final = self._path(name)
        if is_shared and self._is_local:
            path = posixpath.join(posixpath.dirname(final), f".{secrets.token_hex(8)}-{posixpath.basename(final)}")
        size = crc = 0

        def counted() -> Iterator[bytes]:
            nonlocal size, crc
            for piece in pieces:
                note_headway()
                size += len(piece)
                crc = int(google_crc32c.extend(crc, piece))
                yield piece

        with self._errors(f"write {name}"):
            try:
                self._store(path, counted())
                if path != final:
                    Path(path).replace(final)
                if self._is_local:
                    sync_folder(Path(final).parent)
            except BaseException:
                with suppress(OSError, pa.ArrowException):
                    if not (is_shared and isinstance(self.filesystem, BucketFiles)):
                        self.filesystem.delete_file(path)  # a part of it may be there, or only the answer was lost
                raise
        return BackupFile(name, size, crc)

    def _store(self, path: str, pieces: Iterable[bytes]) -> None:
        if isinstance(self.filesystem, BucketFiles):
            self.filesystem.write(path, pieces)
            return
        with self._create(path) as stream:
            for piece in pieces:
                stream.write(piece)
            if self._is_local:
                stream.flush()
                system_calls.sync(stream.fileno())

    def _create(self, path: str) -> Any:
        """Create an empty file in place of any existing one, and the folders that it needs."""
        if self._is_local:
            return _create_private(Path(path))
        if self.filesystem.type_name not in _OBJECT_STORES:
            self.filesystem.create_dir(path.rpartition("/")[0], recursive=True)
        return self.filesystem.open_output_stream(path, compression=None)

    def remove(self, name: str) -> None:
        """Remove a file, if it exists; on a local disk durably. Raises Unavailable."""
        if self.size(name) is not None:
            with self._errors(f"remove {name}"), suppress(FileNotFoundError):
                self.filesystem.delete_file(self._path(name))
                if self._is_local:
                    sync_folder(Path(self._path(name)).parent)

    def remove_all(self, folder: str, files: Sequence[str], before_each: Callable[[], None] = lambda: None) -> None:
        """Remove files of one folder that a listing has shown, many at a time. Raises Unavailable."""

        def remove(file: str) -> None:
            before_each()
            with self._errors(f"remove {folder}/{file}"), suppress(FileNotFoundError):
                self.filesystem.delete_file(self._path(f"{folder}/{file}"))

        with ThreadPoolExecutor(_REMOVALS_AT_ONCE) as threads:
            each: Any = map if self._is_local else threads.map  # a folder takes one change at a time
            for start in range(0, len(files), 8 * _REMOVALS_AT_ONCE):  # an error or Ctrl-C waits for no more than these
                list(each(remove, files[start : start + 8 * _REMOVALS_AT_ONCE]))
        if files and self._is_local:
            with self._errors(f"remove files of {folder}"), suppress(FileNotFoundError):
                sync_folder(Path(self._path(folder)))

    def remove_if_empty(self, folder: str) -> None:
        """Remove a folder that holds nothing; in a bucket it has gone with its last file. Raises Unavailable."""
        with suppress(OSError, pa.ArrowException):
            if self._is_local:
                Path(self._path(folder)).rmdir()
            elif not isinstance(self.filesystem, BucketFiles) and self.entries(folder) == ([], {}):
                self.filesystem.delete_dir(self._path(folder))

    # ------------------------------------------------------------ reading

    def read(self, stored: BackupFile) -> bytes:
        """Return a whole file, checked. Raises Corrupt, naming it, if it is missing or damaged; Unavailable."""
        return b"".join(self.pieces(stored))

    def pieces(self, stored: BackupFile) -> Iterator[bytes]:
        """Yield a whole file in pieces. Damage raises Corrupt at the end, before the last piece is yielded."""
        crc = left = 0
        for piece in self.raw_pieces(stored.name):
            crc = int(google_crc32c.extend(crc, piece))
            left += len(piece)
            if left >= stored.size and (left, crc) != (stored.size, stored.crc):
                break
            yield piece
        if (left, crc) != (stored.size, stored.crc):
            raise Corrupt(
                f"{stored.name} of the backup is damaged: it should have {stored.size} bytes with checksum "
                f"{stored.crc:08x}, and has {left} or more with {crc:08x}"
            )

    def raw_pieces(self, name: str) -> Iterator[bytes]:
        """Yield a file's bytes, unchecked. Raises Corrupt if it is missing or archived, Unavailable."""
        with self._errors(f"read {name}"):
            try:
                if isinstance(self.filesystem, BucketFiles):
                    yield from self.filesystem.pieces(self._path(name), PIECE_BYTES)
                    return
                with self.filesystem.open_input_stream(self._path(name), compression=None) as stream:
                    while piece := stream.read(PIECE_BYTES):
                        note_headway()
                        yield piece
            except (OSError, pa.ArrowException) as error:
                if is_archived(error) and not name.startswith(_RECORDS):
                    raise Corrupt(
                        f"{name} of the backup is archived in {self.uri}: have the object store fetch it back"
                    ) from None
                self._require(name)  # only now, since it takes a request
                raise

    def open(self, name: str) -> Any:
        """Open a file for reads at any offset by `read_at`. Raises Corrupt if it is missing, Unavailable."""
        with self._errors(f"read {name}"):
            self._require(name)
            return self.filesystem.open_input_file(self._path(name))

    def read_at(self, opened: Any, name: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes of an opened file from `offset` on. Raises Unavailable."""
        with self._errors(f"read {name}"):
            found: bytes = opened.read_at(length, offset)
        return found

    def _require(self, name: str) -> None:
        if self.size(name) is None:
            raise Corrupt(f"{name} of the backup is missing in {self.uri}")

    @property
    def _is_local(self) -> bool:
        return isinstance(self.filesystem, pa.fs.LocalFileSystem)

    def _path(self, name: str) -> str:
        return f"{self.path}/{name}" if name else self.path

    @contextmanager
    def _errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except (OSError, pa.ArrowException) as error:
            # Without its cause, which may quote the URI: tracebacks end up in logs too.
            raise Unavailable(f"can't {what} in {self.uri}: {self._name.clear(str(error))}") from None
        note_headway()


def _reopen(uri: str, known: Sequence[ObjectPrefix], access: UriAccess) -> Target:
    """Open a target in another process, unless that would use another server, identity or encryption."""
    own, shown = UriAccess.to(uri, access.salt), RedactedUri(uri).shown
    if own.server != access.server:
        raise Unavailable(f"their environment names another server for {shown}")
    if names := ", ".join(own.differences(access)):
        raise Unavailable(f"their environment has other credentials or encryption for {shown}: {names}")
    return Target.of(uri, known)


def _create_private(path: Path) -> BinaryIO:
    """Create an empty local file that only its owner may read, in place of any existing one."""
    if not path.parent.is_dir():
        make_folder_durably(path.parent)
    path.unlink(missing_ok=True)  # it may have another mode
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb")
