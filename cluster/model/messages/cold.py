"""Messages to cold nodes, for reading, writing and repairing cold files."""

from __future__ import annotations

from .base import Message

RowColumns = tuple[list[bytes], list[bytes], list[int], list[int]]
"""Keys, values, versions and times of writing of one owner's rows, newest first."""

# States of a disk.
DISK_SERVES = 0
DISK_FAILED = 1  # a read or write failed or hung, and the disk was taken out of service
DISK_ABSENT = 2  # its folder is empty or belongs to another disk: nothing or the wrong disk is mounted there
DISK_REPLACING = 3  # it is being filled from a peer, and rejects files of the sink
DISK_LEAVES = 4  # the node's group is to be removed, and rejects files of the sink

DISK_REASON = "disk"
"""Field `reason` of Unavailable for a disk out of service: the node itself works, and another replica has the file."""


class BlockRead(Message):
    """Request to read `length` bytes at `offset` of `file` and verify them against `crc` (CRC32C).

    `owner`: return only the rows of this owner, from a block of `format`; b"" for the unchanged block. `timeout_ms`:
    total time-out of the caller; a read that no disk thread has started by then is dropped. 0: none.
    """

    file: str
    offset: int
    length: int
    crc: int
    owner: bytes = b""
    format: int = 0
    timeout_ms: int = 0
    has_parts: bool = False  # as in `LinkRef`


class BlockBytes(Message):
    """Response to `BlockRead`. `part`: the data has only the owner's rows, for `OwnerRows`; `crc`: its CRC32C."""

    data: bytes
    part: bool = False
    crc: int = 0


class AskNewestRows(Message):
    """Request for the newest `limits[i]` rows of the owner in `blocks[i]`, as far as the node has them soon.

    `before`: empty, or for each block an item key: only older rows are wanted (b"" = no bound).
    """

    blocks: list[BlockRead]
    limits: list[int]
    before: list[bytes] = []


class NewestRows(Message):
    """Response to `AskNewestRows`. `data`: a MessagePack array, for each block `RowColumns` or nil; `crc`: of it.

    `has_slow_disk`: some blocks were not read, since they are on one.
    """

    data: bytes
    crc: int
    has_slow_disk: bool = False


class FileWrite(Message):
    """A part of a new file at `offset`. The last part makes it durable under its name, if `crc` matches.

    `epoch`: of the run of the sink that writes it, 0 for other writers. A node rejects epochs lower than one it has
    seen. `tokens`: in an object store, show that the sender owns the prefix (`object_stores/markers.py`).
    `restore`: the one that writes it. A node takes the piece only while that is under way.
    """

    file: str
    disk: int
    offset: int
    data: bytes
    last: bool
    crc: int  # CRC32C of the whole file, as the writer computed it
    epoch: int = 0
    tokens: list[str] = []
    restore: str = ""


class FileWritten(Message):
    """Response to `FileWrite`. `crc`: CRC32C of the whole file, re-read from the disk (0 before the last part).

    `in_doubt`: a PUT to the object store failed meanwhile, and may take effect later, even after the file is removed.
    """

    size: int
    crc: int
    in_doubt: bool = False


class FileList(Message):
    """Request for the files of a cold node whose names are greater than `cursor`."""

    cursor: str


class Files(Message):
    """Names, sizes (int64) and ages in seconds (int64) of files; `more`: the list continues."""

    names: list[str]
    sizes: bytes
    ages_s: bytes
    more: bool


class FileRemove(Message):
    """Request to remove files. Response: `Pong`; a missing file is no error.

    `epoch`: as in `FileWrite`; without files, the request only announces the epoch. `partial`: also remove all files
    that were not written to the end; Unavailable while the node is making a copy of a file that it does not have.
    `tokens`: as in `FileWrite`.
    """

    files: list[str]
    epoch: int = 0
    partial: bool = False
    tokens: list[str] = []


class FileInfo(Message):
    """Request for the contents of a cold file, according to its own footer."""

    file: str


class FileDetails(Message, tag="FileFacts"):
    """Response to `FileInfo`.

    `table`: of the rows; `buckets`: uint32, increasing; `blocks`: their number, and `block_bytes`: their total size.
    """

    size: int
    disk: int
    table: bytes
    buckets: bytes
    blocks: int
    block_bytes: int


class FileRead(Message):
    """Request for a part of a file, unchanged, in order to copy the file."""

    file: str
    offset: int
    length: int


class FilePiece(Message):
    """Response to `FileRead`. `size`: of the whole file, `disk`: number of its disk, `crc`: of `data`."""

    size: int
    disk: int
    crc: int
    data: bytes


class AskDisks(Message):
    """Request for the state of the node's disks."""


class Disks(Message):
    """Response to `AskDisks`, by disk number. `states`: one byte each, see `DISK_SERVES`; `free`: int64, bytes.

    `reasons`: descriptions, "" for a disk that serves. `delays_us`: int64, how long an access takes; may be empty.
    """

    states: bytes
    free: bytes
    reasons: list[str]
    delays_us: bytes = b""


class AskFilePaths(Message):
    """Request for the paths of files, for callers on the node's own machine that can read them directly."""

    files: list[str]


class FilePaths(Message):
    """Response to `AskFilePaths`. `host`: identity of the node's machine; `paths`: absolute, "" if there is none."""

    host: str
    paths: list[str]


class DiskList(Message):
    """Request for the files of one disk whose names are greater than `cursor`. Response: `Files` if the disk serves."""

    disk: int
    cursor: str


class DiskReplace(Message):
    """Request to format a disk's folder and copy all its files from the peers. Response: `Pong` when started.

    `erase`: first remove the existing contents.
    """

    disk: int
    erase: bool


class DiskRetry(Message):
    """Request to check a disk that is out of service again. Response: `Disks`."""

    disk: int


class ScrubNow(Message):
    """Request to verify all files now, at this rate in MB/s (0 = as configured). Response: `Pong` when started.

    A round in progress continues at this rate. `StatusRequest` returns its progress.
    """

    mb_per_s: float


class DamageNews(Message):
    """Tells a node of an object store what a comparison with the links has found. Response: `KnownDamage`.

    `missing`: linked files that are gone or cut short. `present`: files that are not. `settled`: files that were put
    back, or that no link names any more. With none of them it only asks.
    """

    missing: list[str] = []
    present: list[str] = []
    settled: list[str] = []


class KnownDamage(Message):
    """Response to `DamageNews`: the files that the node knows to be lost or damaged."""

    files: list[str]
