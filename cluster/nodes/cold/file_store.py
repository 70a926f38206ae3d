"""Files of one cold node on its disks, without a network.

A file lies in the folder of one disk and never changes under its name, except when damaged bytes are restored. It is
written in pieces to `NAME.part`. The last piece makes it durable: fsync, read back from the disk (not from the page
cache) and compare with the checksum that the writer computed, rename, fsync of the folder. So every file with a final
name was once verified on this very disk. All methods block and may be called from several threads.

A disk that fails is taken out (`disk.py`); the others continue. Files on a disk that is out are distinguished from
files that do not exist: the former raise Unavailable, with `reason` "disk", the latter Corrupt, with `reason`
"missing".
"""

from __future__ import annotations

import contextlib
import re
import threading
import time
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import google_crc32c

from ...base.support.cached_reads import CachedReads
from ...base.support.durable_file import rename_durably
from ...errors import Corrupt, InvalidRequest, TooLarge, Unavailable
from ...model.blocks.block import FileIndex, checksum
from ...model.messages.cold import DISK_FAILED, DISK_REPLACING, DISK_SERVES
from .copies import DiskCopies
from .disk import RETRY_AFTER_S, Disk, PartialFile, StoredFile
from .disk_lanes import report_progress
from .disk_markers import DiskOwner
from .disk_set import FILLING, DiskSet
from .file_layout import read_layout
from .file_system import FileSystem, OpenFile, SystemFiles

MAX_PIECE_BYTES = 32 << 20
MAX_CACHED_BYTES = 256 << 10  # an encoded block of this size is decoded in about a millisecond
MAX_FILE_BYTES = 64 << 30
LIST_PAGE = 1_000
_OPEN_PARTS = 16  # of one disk
_STALE_PART_S = 60.0
_CHUNK_BYTES = 1 << 20
_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,127}")
_PART = ".part"
_NOBODY = DiskOwner("", "")


class FileEntry(NamedTuple):
    """An entry of a listing."""

    name: str
    size: int
    age_s: int


def is_name(file: str) -> bool:
    """Return whether `file` is a valid file name."""
    return _NAME.fullmatch(file) is not None and not file.endswith(_PART)


def check_name(file: str) -> str:
    """Return `file` if it is a valid file name. Raises InvalidRequest."""
    if not is_name(file):
        raise InvalidRequest(f"file={file!r}: pass 1 to 128 of a-z 0-9 . _ -, beginning with a letter or digit")
    return file


class FileStore:
    """Cold files of one node, spread over its disks (whose folders are those of `disk_set.disk_folders`)."""

    def __init__(
        self,
        folder: Path | str,
        disks: int,
        *,
        disk_dirs: Sequence[Path] | None = None,
        owner: DiskOwner = _NOBODY,
        files: FileSystem | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        """Create the store; call `open` next. Raises InvalidRequest.

        `owner`: cluster and node, which the disks' markers name. `files`: None for those of the operating system.
        `clock`: monotonic seconds. `wall_s`: seconds since 1970.
        """
        self.folder = Path(folder)
        self._system = files or SystemFiles()
        self._cached = CachedReads(MAX_CACHED_BYTES if files is None else 0)
        self._clock = clock
        self._wall_s = wall_s
        self._lock = threading.Lock()  # guards the index of files, and the disks' file counts and `away`
        self._files: dict[str, StoredFile] = {}  # those that can be read
        self._names: list[str] = []  # their names, sorted
        self._bytes = 0
        self._naming: set[str] = set()  # files that are being renamed to their final name
        self.on_failure: Callable[[], None] = lambda: None  # called when a disk is taken out
        self.copies = DiskCopies(self._system, self._copy_disk, self._name)
        self._set = DiskSet(self.folder, disks, disk_dirs, owner, self._system, self._disk_failed)

    # ------------------------------------------------------------ disks

    @property
    def disks(self) -> list[Disk]:
        """The disks, by ordinal."""
        return self._set.disks

    def disk(self, ordinal: int) -> Disk:
        """Return the disk of an ordinal. Raises InvalidRequest."""
        return self._set[ordinal]

    def open(self, *, lost: bool = False) -> FileStore:
        """Begin, and open each disk. Returns itself. Raises Unavailable, InvalidRequest."""
        self.begin(lost=lost)
        for disk in self.disks:
            self.open_disk(disk)
        return self

    def begin(self, *, lost: bool = False) -> None:
        """Determine which disks there should be. `lost`: the node's folder was lost, its disks are to be filled again.

        Raises Unavailable, InvalidRequest.
        """
        self._set.begin(lost=lost)

    def open_disk(self, disk: Disk) -> None:
        """Find the files on a disk and drop half-written ones. The disk's state shows the outcome."""
        with disk.writing:
            state = self._set.admit(disk)
            if state is None:
                return
            try:
                found = self._scan(disk)
            except OSError as error:
                disk.fail(f"I/O error: {error.strerror or error} (when its files were listed)")
                return
            with self._lock:
                if disk.state == DISK_FAILED:  # in the meantime it hung, or was replaced
                    return
                for name, stored in found:
                    if name not in self._files:
                        self._add_to_index(name, stored)
                disk.away = None if state == DISK_REPLACING else set()
                # Not before: a peer would mistake a partial list of files for the complete one.
                disk.set_state(state, FILLING if state == DISK_REPLACING else "")

    def _scan(self, disk: Disk) -> list[tuple[str, StoredFile]]:
        found = []
        for name in self._system.list_files(disk.folder):
            report_progress()
            path = disk.folder / name
            if name.endswith(_PART):
                self._system.remove(path)
            elif _NAME.fullmatch(name):
                facts = self._system.facts(path)
                found.append((name, StoredFile(disk.ordinal, facts.size, facts.modified_ns / 1e9)))
        disk.measure()
        return found

    def reopen_disk(self, ordinal: int) -> Disk:
        """Reopen a disk that is out: it may work again, or be mounted. Raises InvalidRequest."""
        if self._set[ordinal].readable:
            return self._set[ordinal]
        disk = self._set.renew(ordinal)
        self.open_disk(disk)
        return disk

    def replace_disk(self, ordinal: int, *, erase: bool) -> Disk:
        """Replace a disk, or empty the same one: it then waits to be filled from the peers.

        Raises InvalidRequest if that would need `erase`, Unavailable if the disk can't be written.
        """
        disk = self._set.replace(ordinal, erase=erase)
        with self._lock:
            self._forget_disk(ordinal)
            disk.away = None
        self.open_disk(disk)
        if disk.state != DISK_REPLACING:
            raise disk.out()
        return disk

    def expect(self, disk: Disk, names: Iterable[str]) -> None:
        """Set the complete list of files that the disk should have: any other file is missing, not away."""
        with self._lock:
            disk.away = {name for name in names if name not in self._files}

    def lacking(self, disk: Disk) -> list[str]:
        """Return the files that are expected and not there."""
        with self._lock:
            return list(disk.away or ())

    def is_expected(self, disk: Disk, file: str) -> bool:
        """Return whether the file was expected, and not removed since, whether or not it is there by now."""
        with self._lock:
            return disk.away is not None and file in disk.away

    def forget_away(self, disk: Disk, file: str) -> None:
        """Record that the file is there, or no longer expected."""
        with self._lock:
            if disk.away:
                disk.away.discard(file)

    def end_rebuild(self, disk: Disk) -> None:
        """Record durably that all files are on the disk, and let it serve. Raises Unavailable."""
        with disk.writing, disk.work("write its marker"):
            self._set.end_rebuild(disk)
        with self._lock:
            disk.away = set()
        disk.set_state(DISK_SERVES)

    def measure(self, disk: Disk) -> None:
        """Update the free bytes of a disk, and check that it is mounted. Raises Unavailable."""
        with disk.work("measure its free space"):
            disk.check_mounted()
            disk.measure()

    def _disk_failed(self, disk: Disk) -> None:
        self.on_failure()
        with self._lock:
            if self.disks[disk.ordinal] is disk:
                names = self._forget_disk(disk.ordinal)
                disk.away = None if disk.away is None else disk.away | names

    def _forget_disk(self, ordinal: int) -> set[str]:
        """Remove all files of this disk from the index; return their names. Call under the lock."""
        names = {name for name, stored in self._files.items() if stored.disk == ordinal}
        for name in names:
            self._bytes -= self._files.pop(name).size
        self._names = [name for name in self._names if name not in names]
        disk = self.disks[ordinal]
        disk.files = disk.nbytes = 0
        return names

    # ------------------------------------------------------------ writing

    def write_piece(self, file: str, disk: int, offset: int, data: bytes, *, last: bool, crc: int) -> tuple[int, int]:
        """Write a piece of a new file; offset 0 starts it over.

        Returns (size so far, 0); after the last piece (size, CRC32C of the whole as read back from the disk). If the
        name exists with the same content, that is success. Raises InvalidRequest (a gap between pieces, other content
        under that name, a checksum that does not match), TooLarge, Unavailable (disk full or out).
        """
        target = self._set[disk]
        check_piece(check_name(file), offset, data)
        with target.writing, target.work(f"write {file}"):
            target.require()
            part = self._part_for(target, file, offset)
            try:
                return self._write(target, file, part, offset, data, last=last, crc=crc)
            except OSError:
                # The sender starts over, and on a full disk the partial file would take space that others need
                # meanwhile.
                with contextlib.suppress(OSError):
                    self._drop_part(target, file)
                raise

    def _write(
        self, disk: Disk, file: str, part: PartialFile, offset: int, data: bytes, *, last: bool, crc: int
    ) -> tuple[int, int]:
        begins = offset == 0  # else it must exist: no file may be created where a disk was mounted
        with self._system.open(_part_path(disk, file), write=True, create=begins, empty=begins) as opened:
            opened.write(data, offset)
            part.size = max(part.size, offset + len(data))
            part.touched = self._clock()
            if not last:
                return part.size, 0
            if offset + len(data) != part.size:
                raise InvalidRequest(f"{file}: the last piece ends at {offset + len(data)}, not at {part.size}")
            opened.sync()
            opened.forget()
            size, found = _size_and_checksum(opened)
        if size != part.size:
            self._drop_part(disk, file)
            raise Unavailable(f"{file} has {size} bytes on the disk, {part.size} were written", retry_after_s=1.0)
        self._finish(disk, file, part, found, crc)
        return part.size, found

    def _part_for(self, disk: Disk, file: str, offset: int) -> PartialFile:
        part = disk.parts.get(file)
        if part is None or offset == 0:
            if offset:
                raise InvalidRequest(
                    f"{file}: got offset {offset}, but no earlier piece is stored here: start at offset 0"
                )
            disk.check_mounted()
            if part is not None:
                self._drop_part(disk, file)
            self._make_room(disk)
            part = disk.parts[file] = PartialFile(disk.ordinal, 0, self._clock())
        if offset > part.size:
            raise InvalidRequest(
                f"{file}: the piece at offset {offset} leaves a gap: disk-{disk.ordinal} has {part.size} bytes"
            )
        return part

    def _make_room(self, disk: Disk) -> None:
        """Drop abandoned partial files before another file is started."""
        now = self._clock()
        for name in [name for name, part in disk.parts.items() if now - part.touched >= _STALE_PART_S]:
            self._drop_part(disk, name)
        if len(disk.parts) >= _OPEN_PARTS:
            raise Unavailable(
                f"{_OPEN_PARTS} files are being written to this disk, which is the limit", retry_after_s=_STALE_PART_S
            )

    def _finish(self, disk: Disk, file: str, part: PartialFile, found: int, crc: int) -> None:
        """Rename a complete partial file to its final name, or drop it."""
        if found != crc:
            self._drop_part(disk, file)
            raise InvalidRequest(f"{file}: {part.size} bytes on disk have checksum {found:08x}, not {crc:08x}")
        with self._lock:
            if file in self._naming:
                raise Unavailable(f"{file} is being written to another disk", retry_after_s=RETRY_AFTER_S)
            present = self._files.get(file)
            self._naming.add(file)
        try:
            same = None if present is None else self._is_same(file, present, part.size, crc)
            if same is None:
                self._name(disk, _part_path(disk, file), file, part.size)
                del disk.parts[file]
                return
            self._drop_part(disk, file)
            if not same:
                raise InvalidRequest(f"{file} exists with other content: choose another name")
        finally:
            self._naming.discard(file)

    def _is_same(self, file: str, present: StoredFile, size: int, crc: int) -> bool | None:
        """Return whether the existing file of this name has the same content; None if there is none after all."""
        disk = self._set[present.disk]
        with disk.work(f"read {file}"):
            if not self._system.exists(disk.folder / file):
                return None
            with self._system.open(disk.folder / file) as opened:
                opened.forget()
                return _size_and_checksum(opened) == (size, crc)

    def _name(self, disk: Disk, source: Path, file: str, size: int) -> None:
        path = disk.folder / file
        rename_durably(source, path, self._system)
        stored = StoredFile(disk.ordinal, size, self._system.facts(path).modified_ns / 1e9)
        with self._lock:
            if self.disks[disk.ordinal] is disk and disk.readable:
                self._add_to_index(file, stored)

    def _drop_part(self, disk: Disk, file: str) -> None:
        if disk.parts.pop(file, None) is not None:
            self._system.remove(_part_path(disk, file))

    # ------------------------------------------------------------ reading

    def read_block(self, file: str, offset: int, length: int, crc: int) -> bytes:
        """Return the bytes of a block by one positioned read, checked.

        Raises Corrupt, whose field `reason` is "missing" (no such file), "short" (the file ends too early) or
        "checksum"; InvalidRequest; Unavailable (the disk is out).
        """
        return check_block(file, offset, length, crc, self._read(file, offset, length))

    def cached_block(self, file: str, offset: int, length: int, crc: int) -> bytes | None:
        """Return the bytes of a block, checked, if the operating system has them in memory. Never waits for a disk.

        None also for more than MAX_CACHED_BYTES, and if anything is wrong: `read_block` finds out what. Call it from
        one thread.
        """
        stored = self._files.get(file)
        if stored is None or offset < 0 or not 0 < length <= MAX_CACHED_BYTES:
            return None
        disk = self.disks[stored.disk]
        data = self._cached.read(disk.folder / file, length, offset) if disk.readable else None
        return data if data is not None and checksum(data) == crc else None

    def read_piece(self, file: str, offset: int, length: int) -> tuple[StoredFile, bytes]:
        """Return up to `length` bytes, unchecked, to copy a file. Raises as `read_block`."""
        return self.find(file), self._read(file, offset, length)

    def _read(self, file: str, offset: int, length: int) -> bytes:
        check_range(offset, length)
        disk = self._disk_of(file)
        try:
            with disk.work(f"read {file}", may_miss=True), self._system.open(disk.folder / file) as opened:
                return opened.read(length, offset)
        except FileNotFoundError:
            raise missing(file, f"on disk-{disk.ordinal}") from None

    def read_from_disk(self, file: str, offset: int, length: int) -> tuple[int, bytes]:
        """Return (actual size of the file, up to `length` bytes at `offset`).

        The bytes are read past the page cache and not left in it. Used to check what the disk has. Raises as
        `read_block`, but checks nothing.
        """
        disk = self._disk_of(file)
        try:
            with disk.work(f"read {file}", may_miss=True), self._system.open(disk.folder / file) as opened:
                opened.forget()
                data = opened.read(length, offset)
                opened.forget()
                return opened.facts().size, data
        except FileNotFoundError:
            raise missing(file, f"on disk-{disk.ordinal}") from None

    def find(self, file: str) -> StoredFile:
        """Return where a file is stored.

        Raises Corrupt with reason "missing"; Unavailable while the file may be on a disk that is out; InvalidRequest.
        """
        with self._lock:
            stored = self._files.get(check_name(file))
            if stored is not None:
                return stored
            out = [disk for disk in self.disks if disk.away is None or file in disk.away]
            if out:  # a disk that may come back with the file, rather than one that certainly lacks it
                raise min(out, key=lambda disk: disk.state == DISK_REPLACING).out()
        raise missing(file, "on any disk")

    def disk_of(self, file: str) -> int | None:
        """Return the ordinal of the disk that has a file, None if it can't be read."""
        with self._lock:
            stored = self._files.get(file)
        return stored.disk if stored is not None else None

    def _disk_of(self, file: str) -> Disk:
        return self._set[self.find(file).disk]

    def place(self, file: str) -> Path | None:
        """Return the path of a file, None if there is none that can be read. Raises InvalidRequest."""
        try:
            return (self._disk_of(file).folder / file).absolute()
        except (Corrupt, Unavailable):
            return None

    def index(self, file: str) -> tuple[StoredFile, FileIndex]:
        """Return a file's place and the checked content of its footer. Raises Corrupt, InvalidRequest, Unavailable."""
        stored = self.find(file)
        disk = self._set[stored.disk]
        try:
            with disk.work(f"read {file}", may_miss=True), self._system.open(disk.folder / file) as opened:
                layout = read_layout(lambda offset, length: opened.read(length, offset), opened.facts().size)
        except FileNotFoundError:
            raise missing(file, f"on disk-{disk.ordinal}") from None
        layout.check_name(file)
        return stored, layout.file_index

    def list_files(
        self, cursor: str = "", limit: int = LIST_PAGE, *, disk: int | None = None
    ) -> tuple[list[FileEntry], bool]:
        """Return readable files whose names come after `cursor`, by name, and whether there are more.

        `disk`: only those of this ordinal.
        """
        page: list[tuple[str, StoredFile]] = []
        with self._lock:
            for at in range(bisect_right(self._names, cursor), len(self._names)):
                name = self._names[at]
                if disk is None or self._files[name].disk == disk:
                    page.append((name, self._files[name]))
                    if len(page) > limit:
                        break
        now = self._wall_s()
        entries = [FileEntry(name, stored.size, max(0, int(now - stored.modified))) for name, stored in page[:limit]]
        return entries, len(page) > limit

    def names_on(self, disk: Disk) -> set[str]:
        """Return the files on a disk that can be read."""
        with self._lock:
            return {name for name, stored in self._files.items() if stored.disk == disk.ordinal}

    def last_name(self) -> str:
        """Return the last name of the files that can be read, "" if there are none."""
        with self._lock:
            return self._names[-1] if self._names else ""

    def totals(self) -> tuple[int, int]:
        """Return the number of files that can be read, and their bytes."""
        with self._lock:
            return len(self._files), self._bytes

    def _add_to_index(self, name: str, stored: StoredFile) -> None:
        """Add a file to the index. Call under the lock."""
        self._forget(name)
        self._files[name] = stored
        self._count(stored, 1)
        insort(self._names, name)

    def _forget(self, name: str) -> StoredFile | None:
        """Remove a file from the index; return its entry, if there was one. Call under the lock."""
        stored = self._files.pop(name, None)
        if stored is not None:
            self._count(stored, -1)
            del self._names[bisect_left(self._names, name)]
        return stored

    def _count(self, stored: StoredFile, sign: int) -> None:
        self._bytes += sign * stored.size
        disk = self.disks[stored.disk]
        disk.files += sign
        disk.nbytes += sign * stored.size

    # ------------------------------------------------------------ removing and restoring

    def remove(self, file: str) -> bool:
        """Remove a file; return False if it is not there. Raises InvalidRequest, Unavailable.

        A file on a disk that is out is forgotten, and found again, as garbage, when the disk comes back.
        """
        with self._lock:
            stored = self._files.get(check_name(file))
            for disk in self.disks:
                if disk.away:
                    disk.away.discard(file)
        if stored is None:
            return False
        disk = self._set[stored.disk]
        with disk.writing, disk.work(f"remove {file}"):
            with self._lock:
                if self._forget(file) is None:
                    return False
            self._system.remove(disk.folder / file)
            self._system.sync_folder(disk.folder)
            return True

    def remove_partial(self, disk: Disk) -> None:
        """Remove the files of a disk that their writers have not finished. Raises Unavailable."""
        with disk.writing, disk.work("remove partial files"):
            if disk.parts:
                for file in list(disk.parts):
                    self._drop_part(disk, file)
                self._system.sync_folder(disk.folder)

    def restore(self, file: str, offset: int, data: bytes) -> None:
        """Overwrite damaged bytes with correct ones, in place, and read them back. Raises Corrupt, Unavailable."""
        disk = self._disk_of(file)
        path = disk.folder / file
        with disk.writing, disk.work(f"restore {file}"), self._system.open(path, write=True) as opened:
            facts = opened.facts()
            if offset + len(data) > facts.size:
                raise Corrupt(f"{file} is truncated at {facts.size}", reason="short")
            opened.write(data, offset)
            opened.sync()
            opened.set_modified(facts.modified_ns)  # a file's age is that of its rows
            opened.forget()
            if opened.read(len(data), offset) != data:
                raise Unavailable(f"{file}: disk-{disk.ordinal} does not return what was written to it")

    def set_modified(self, file: str, modified_s: float) -> None:
        """Set the modification time of a file: a copy is as old as its original. Raises Corrupt, Unavailable."""
        disk = self._disk_of(file)
        with disk.writing, disk.work(f"write {file}"), self._system.open(disk.folder / file, write=True) as opened:
            opened.set_modified(int(modified_s * 1e9))
        with self._lock:
            if file in self._files:
                self._files[file] = self._files[file]._replace(modified=modified_s)

    def _copy_disk(self, file: str, disk: int) -> Disk:
        """Return the disk for a copy of the file."""
        with self._lock:
            stored = self._files.get(check_name(file))
        return self._set[stored.disk if stored else disk % len(self.disks)]


def check_range(offset: int, length: int) -> None:
    """Raise InvalidRequest unless this much may be read at once."""
    if offset < 0 or not 0 < length <= MAX_PIECE_BYTES:
        raise InvalidRequest(f"{length} bytes at {offset}: pass an offset >= 0 and 1 to {MAX_PIECE_BYTES} bytes")


def check_block(file: str, offset: int, length: int, crc: int, data: bytes) -> bytes:
    """Return `data` if it is this block. Raises Corrupt with the reason "short" or "checksum"."""
    if len(data) != length:
        raise Corrupt(f"{file} is truncated: {len(data)} of {length} bytes at {offset}", reason="short")
    found = checksum(data)
    if found != crc:
        raise Corrupt(f"{file}: {length} bytes at {offset} have checksum {found:08x}, not {crc:08x}", reason="checksum")
    return data


def check_piece(file: str, offset: int, data: bytes) -> None:
    """Raise TooLarge or InvalidRequest unless this piece may be written."""
    if len(data) > MAX_PIECE_BYTES:
        raise TooLarge(f"a piece of {len(data)} bytes, the limit is {MAX_PIECE_BYTES}", limit=MAX_PIECE_BYTES)
    if not 0 <= offset <= MAX_FILE_BYTES - len(data):
        raise InvalidRequest(f"{file}: offset={offset}: files have at most {MAX_FILE_BYTES} bytes")


def _part_path(disk: Disk, file: str) -> Path:
    return disk.folder / (check_name(file) + _PART)


def missing(file: str, where: str) -> Corrupt:
    """Return the error for a file that does not exist."""
    return Corrupt(f"{file} is missing {where}", reason="missing")


def _size_and_checksum(opened: OpenFile) -> tuple[int, int]:
    """Return size and CRC32C of a file, as read."""
    crc = offset = 0
    while chunk := opened.read(_CHUNK_BYTES, offset):
        crc = int(google_crc32c.extend(crc, chunk))
        offset += len(chunk)
        report_progress()
    return offset, crc
