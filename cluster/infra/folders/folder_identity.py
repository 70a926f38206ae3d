"""Identity of a node's data folder: whose data it holds, and how often it was opened.

A replica's votes are promises, so it may vote only if the folder surely is its own and complete.
`IDENTITY` (JSON, with a checksum) names the cluster, the node, the incarnation and the boot:

- `incarnation` changes after a loss of data. `boot` is durably incremented at every start, before anything is sent, so
  that no two boots of a replica ever use one ballot. A random `token` beside it distinguishes two starts with the same
  boot number: one of the folder, one of a copy of it. `past` lists the earlier boots, by which a peer recognizes
  whether a folder is the one that it saw last, or an older copy.
- `learning` means that the data was lost: the replica must not vote before it has copied everything from its peers.
  With incarnation 0 it has not even begun to copy, and the contents of the folder are ignored.
- `formatted` means that the Router knows of the folder. A folder that was formatted but not yet acknowledged holds
  no promise, because a replica votes only afterwards; so if such a folder is lost, it may be formatted again. A
  replica whose acknowledged folder is lost could break promises that it has forgotten: it is refused, or starts
  as a learner.

A lock keeps two processes from opening one folder. Whatever a node changes there, it changes within `Identity.entered`,
so never in another folder that has taken the path.
"""

from __future__ import annotations

import errno
import json
import re
import secrets
import shlex
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from ...base.support.durable_file import TEMPORARY_SUFFIX, entries_of, make_folder_durably, write_durably
from ...base.support.own_folder import FolderLock, FolderLost, OwnFolder, is_locked
from ...base.support.system_calls import read_from_disk
from ...base.support.system_entries import SYSTEM_ENTRIES
from ...errors import TimeTierError
from ...former_paths import pickled_by_former_path
from ...model.boot_ids import PAST_BOOTS
from ...model.gates import GatedFormat
from ...version import OLDEST_CLUSTER_VERSION
from .folder_stamp import LOCK_FILE, ORIGIN_FILE, STAMP_FILE, keep_stamp

# A folder has the format of its cluster's version, at least. `docs/internals/changing-formats.md` lists the formats.
FORMATS = GatedFormat({7: 7})
OLDEST_FORMAT = 2
TOKEN_BITS = 20
IDENTITY_FILE = "IDENTITY"
_OF_A_NODE = re.compile(r"(storage|cold)-[0-9]")

_FIELDS: dict[str, type] = {
    "format": int,
    "cluster_id": str,
    "node": str,
    "incarnation": int,
    "boot": int,
    "token": int,
    "past": list,
    "formatted": bool,
    "learning": bool,
}


@pickled_by_former_path
class Refused(TimeTierError):
    """A data folder must not be used as it is; the message says why and how to fix it."""


class FolderLocked(Refused):
    """Another process has the folder open. It may be about to exit: retry for a few seconds."""


class FolderGone(Refused):
    """The folder was removed while it was being opened. Check again what is there."""


class Identity:
    """An open data folder. Holds its lock until `close`.

    - `cluster_id`, `node`: whose data the folder holds.
    - `incarnation`, `boot`, `token`, `past`, `learning`, `formatted`: see the module's docstring.
    - `fresh`: the folder was formatted during this start.
    - `format`: the newest format that data in the folder may have. Releases that don't know it refuse the folder.
    """

    _random_bits: Callable[[int], int] = staticmethod(secrets.randbits)

    def __init__(self, own: OwnFolder, lock: FolderLock | None, fields: dict[str, Any], *, fresh: bool) -> None:
        self.folder = own.path
        self.format: int = max(fields["format"], FORMATS.at(OLDEST_CLUSTER_VERSION))
        self.cluster_id: str = fields["cluster_id"]
        self.node: str = fields["node"]
        self.incarnation: int = fields["incarnation"]
        self.boot: int = fields["boot"]
        self.token: int = fields["token"]
        self.past: list[int] = fields["past"]
        self.formatted: bool = fields["formatted"]
        self.learning: bool = fields["learning"]
        self.fresh = fresh
        self._own, self._lock = own, lock
        self._on_disk: tuple[bytes, ...] = ()  # what its file may hold: two texts during a save, none before the first
        self._changing = threading.Lock()  # the node's actor and its service change it from different threads

    @property
    def boot_number(self) -> int:
        """Identifies this start in its incarnation. It grows with `boot`, and differs between copies of a folder."""
        return self.boot << TOKEN_BITS | self.token

    @property
    def cluster_version(self) -> int:
        """The cluster version that introduced the folder's format."""
        return max(since for since, number in FORMATS.numbers.items() if number <= self.format)

    @contextmanager
    def entered(self) -> Iterator[Path]:
        """Yield the folder's anchor; see `OwnFolder`. Raises FolderLost, also if the folder was emptied or refilled."""
        with self._own.entered() as anchor:
            self._own_text(anchor)
            yield anchor

    def is_in_place(self) -> bool:
        """Return False if the folder at its path lacks this very identity, also after `close`; True if a disk fails."""
        try:
            self._own_text(self.folder)
        except OSError as error:
            return not isinstance(error, FolderLost)
        return True

    def begin_boot(self) -> None:
        """Durably record a new start of the node. Raises OSError."""
        with self._change():
            self._next_boot()

    def lose_data(self) -> None:
        """Durably record that the folder's data is lost, so that later starts ignore it too. Raises OSError."""
        with self._change():
            self.incarnation, self.learning = 0, True

    def begin_incarnation(self, incarnation: int) -> None:
        """Durably start a new incarnation as a learner. No peer may have seen its number before. Raises OSError."""
        with self._change():
            self.incarnation, self.boot, self.learning = incarnation, 0, True
            self._next_boot()

    def end_learning(self) -> None:
        """Record durably that everything was copied and verified: the replica may vote. Raises OSError."""
        with self._change():
            self.learning = False

    def mark_formatted(self) -> None:
        """Record durably that the Router knows of this folder. Raises OSError."""
        with self._change():
            self.formatted = True

    def raise_format(self, cluster_version: int) -> None:
        """Durably upgrade the folder's format to that of `cluster_version`. Never downgrades. Raises OSError."""
        if FORMATS.at(cluster_version) > self.format:
            with self._change():
                self.format = FORMATS.at(cluster_version)

    def rewrite_if_damaged(self) -> bool:
        """Write the file anew if the disk has damaged it, and return whether it had. Raises OSError.

        Damage keeps the length, and breaks the checksum. Any other file may be another node's, and stays.
        """
        with self._changing, self._own.entered() as anchor:
            path = anchor / IDENTITY_FILE
            text = _encode(self._fields())
            try:
                found = read_from_disk(path)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
            else:
                if found in self._on_disk or len(found) != len(text) or _has_right_checksum(found):
                    return False
            self._on_disk = (*self._on_disk, text)
            write_durably(path, text)
            self._on_disk = (text,)
            return True

    def close(self) -> None:
        """Release the folder."""
        if self._lock is not None:
            self._lock.release()
        self._own.close()

    def _next_boot(self) -> None:
        self.past = [*self.past, self.boot_number][-PAST_BOOTS:] if self.boot else []
        self.boot += 1
        self.token = self._random_bits(TOKEN_BITS)

    @contextmanager
    def _change(self) -> Iterator[None]:
        """Persist the changes made in the `with` block. On OSError, roll them back.

        Without the rollback, failed starts would push real ones out of `past`, which peers use to recognize the folder.
        """
        with self._changing:
            before = self._fields()
            yield
            if self._fields() == before:
                return
            try:
                self._save()
            except OSError:
                for name, value in before.items():
                    setattr(self, name, value)
                raise

    def _save(self) -> None:
        text = _encode(self._fields())
        with self._own.entered() as anchor:
            self._on_disk = self._own_text(anchor), text
            write_durably(anchor / IDENTITY_FILE, text)
            self._on_disk = (text,)

    def _own_text(self, anchor: Path) -> bytes:
        """Return the content of the file. Raises FolderLost unless this object has written it."""
        while True:
            expected = self._on_disk
            try:
                text = (anchor / IDENTITY_FILE).read_bytes()
            except FileNotFoundError:
                text = b""
            if not expected or text in expected:
                return text
            if expected is self._on_disk:  # else another thread has saved meanwhile
                raise FolderLost.at(self.folder)

    def _fields(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in _FIELDS}


def has_identity(folder: Path) -> bool:
    """Return whether `folder` has been formatted. Raises OSError if the disk fails."""
    try:
        (folder / IDENTITY_FILE).lstat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def nodes_with_data(data_dir: Path) -> list[str]:
    """Return the sorted names of the nodes' folders that are formatted. Others are not looked into. Raises OSError."""
    return [path.name for path in entries_of(data_dir) if _OF_A_NODE.match(path.name) and has_identity(path)]


def open_identity(folder: Path, cluster_id: str, node: str, *, may_format: bool, may_learn: bool = False) -> Identity:
    """Open and lock the data folder of `node`, and durably increment its boot number.

    With `may_format`, an empty or missing folder is formatted (incarnation 1, boot 1). Otherwise, with `may_learn`, it
    is set up for a learner (incarnation 0).

    Raises FolderLocked if another process has the folder open, FolderGone if the folder is removed meanwhile, Refused
    if this node must not use it, and OSError if the disk fails.
    """
    if not (may_format or may_learn) and not has_identity(folder) and _is_empty(folder):
        raise Refused(
            f"data folder {folder} is empty, but {node} has been formatted before: it must not vote, since it could "
            "break promises that it has lost. Restore the folder, or mount the disk that holds it"
        )
    make_folder_durably(folder)
    try:
        with ExitStack() as undo:
            own = OwnFolder(folder).open()
            undo.callback(own.close)
            lock = lock_folder(own)
            undo.callback(lock.release)
            identity = _read_or_format(own, lock, cluster_id, node, learning=not may_format)
            identity.begin_boot()
            with identity.entered() as anchor:
                keep_stamp(folder, anchor)
            undo.pop_all()
    except (FileNotFoundError, FolderLost):
        raise FolderGone(f"data folder {folder} was removed while it was being opened") from None
    return identity


def first_fields(cluster_id: str, node: str, *, learning: bool) -> dict[str, Any]:
    """Return the identity of a new folder. `learning`: its data was lost, and is fetched from the peers."""
    return {
        "format": FORMATS.at(OLDEST_CLUSTER_VERSION),
        "cluster_id": cluster_id,
        "node": node,
        "incarnation": 0 if learning else 1,
        "boot": 0,
        "token": 0,
        "past": [],
        "formatted": False,
        "learning": learning,
    }


def how_to_mend(folder: Path) -> str:
    """Return the advice for the folder of a node or the Router that has files of another cluster."""
    command = f"timetier mend {shlex.quote(str(folder.parent))}"
    return (
        "If a store of release 0.5 or earlier was still running at this path, and has overwritten files here, "
        f"run `{command}` with release 0.8"
    )


def _read_or_format(own: OwnFolder, lock: FolderLock, cluster_id: str, node: str, *, learning: bool) -> Identity:
    folder = own.path
    if has_identity(folder):
        fields = _read(folder / IDENTITY_FILE)
        for name, mine in (("cluster_id", cluster_id), ("node", node)):
            if fields[name] != mine:
                raise Refused(
                    f"data folder {folder} belongs to another {name.replace('_id', '')}: its {name} is "
                    f"{fields[name]}, not {mine}. Configure the right data folder"
                    + (f". {how_to_mend(folder)}" if name == "cluster_id" else "")
                )
        return Identity(own, lock, fields, fresh=False)
    if not _is_empty(folder):
        raise Refused(
            f"data folder {folder} holds files but no {IDENTITY_FILE}: it is not a folder of {node}, or it is damaged. "
            "Restore the file from a copy, or choose an empty folder"
        )
    return Identity(own, lock, first_fields(cluster_id, node, learning=learning), fresh=True)


def _read(path: Path) -> dict[str, Any]:
    try:
        body = json.loads(path.read_bytes())
    except ValueError as error:
        raise Refused(f"{path} is damaged ({error}): restore it from a copy") from None
    if not isinstance(body, dict):
        raise Refused(f"{path} is damaged (no JSON object): restore it from a copy")
    version, newest = body.get("format"), FORMATS.newest
    if isinstance(version, int) and not OLDEST_FORMAT <= version <= newest:
        other = "a newer" if version > newest else "an earlier"
        raise Refused(
            f"{path} has format {version}, but this version reads formats {OLDEST_FORMAT} to {newest}: use {other} "
            "TimeTier"
        )
    crc = body.pop("crc", None)
    wrong = [name for name, kind in _FIELDS.items() if type(body.get(name)) is not kind]
    if wrong or crc != _checksum(body):
        detail = f"fields {', '.join(wrong)}" if wrong else "wrong checksum"
        raise Refused(f"{path} is damaged ({detail}): restore it from a copy")
    return {name: body[name] for name in _FIELDS}


def is_in_use(folder: Path) -> bool:
    """Return whether a running node has this folder open. Raises OSError."""
    return is_locked(folder, LOCK_FILE)


def _encode(body: dict[str, Any]) -> bytes:
    return (json.dumps({**body, "crc": _checksum(body)}, indent=1) + "\n").encode()


def _has_right_checksum(text: bytes) -> bool:
    try:
        body = json.loads(text)
    except ValueError:
        return False
    return isinstance(body, dict) and body.pop("crc", None) == _checksum(body)


def _checksum(body: dict[str, Any]) -> int:
    return zlib.crc32(json.dumps(body, sort_keys=True).encode())


def lock_folder(own: OwnFolder) -> FolderLock:
    """Lock the folder of a node. Raises FolderLocked, OSError."""
    try:
        with own.entered() as anchor:
            return FolderLock(anchor, LOCK_FILE)
    except BlockingIOError:
        raise FolderLocked(f"data folder {own.path} is open in another process: stop that one first") from None


def _is_empty(folder: Path) -> bool:
    """Return whether nothing was ever stored: lock, stamp and an unfinished identity file don't count."""
    if not folder.exists():
        return True
    ignored = {LOCK_FILE, ORIGIN_FILE, STAMP_FILE, IDENTITY_FILE + TEMPORARY_SUFFIX}
    return all(path.name in ignored or path.name.startswith(SYSTEM_ENTRIES) for path in folder.iterdir())
