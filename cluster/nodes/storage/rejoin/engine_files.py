"""The disk's part in a rejoin by files: two folders beside the engines of a node.

`checkpoint` has the hard links that a donor reads from. `incoming` has what a learner has copied so far, with the list
that it copies by. No boot of a replica opens either.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Generator
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Protocol

import msgspec

from ....base.support.durable_file import make_folder_durably, private_opener, sync_folder, write_durably
from ....base.support.system_calls import sync_data
from ....errors import Corrupt
from ....infra.folders.folder_identity import Identity
from ....model.messages import CheckpointFiles
from ..data_folder import CHECKPOINT_FOLDER, INCOMING_FOLDER, remove_engine
from ..rocksdb.checkpoint import FILE_NAME, link_checkpoint
from ..rocksdb.engine import DurableEngine, RocksEngine, record_version
from ..rocksdb.garbage import GarbageLedger

_LIST_FILE, _PART_FILE = "SOURCE", "part"


class EngineFiles(Protocol):
    """The files of one node. Methods block and raise OSError; all but `check` may run in a thread."""

    # ---- as a donor

    def has_checkpoint(self) -> bool:
        """Return whether anything of a checkpoint is on the disk."""

    def make_checkpoint(self, engine: DurableEngine) -> CheckpointFiles:
        """Make a checkpoint, where there is none. Return its files, and what the engine knows about them."""

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return a piece of a file of the checkpoint."""

    def release(self, names: list[str] | None) -> None:
        """Remove files of the checkpoint, if they exist; None for all of it."""

    # ---- as a learner

    def listed(self) -> CheckpointFiles | None:
        """Return the argument of the last `expect`, unless that copy is gone."""

    def expect(self, listed: CheckpointFiles, unchanged: set[str]) -> set[str]:
        """Begin to copy a checkpoint. Keep and return the tables among `unchanged` that are here, and remove the rest.

        Raises Refused or Corrupt if this node can't use such files.
        """

    def write(self, name: str, offset: int, data: bytes, is_last: bool) -> None:
        """Write the next piece of a file. The file exists from its last piece on."""

    def check(self, engine: DurableEngine, listed: CheckpointFiles) -> Generator[float, None, None]:
        """Check the opened copy, and prepare it for erasure. Yields the share that is done. Raises Corrupt."""

    def install(self, place: Path) -> None:
        """Durably make the closed copy the engine at `place`, where there is none."""

    def discard(self) -> None:
        """Remove the copy, if there is one."""


class RocksFiles:
    """`EngineFiles` of RocksDB, in the folder of the node with this `identity`."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._linking = threading.Lock()  # a thread goes on when its caller is cancelled

    def has_checkpoint(self) -> bool:
        return os.path.lexists(self._identity.folder / CHECKPOINT_FOLDER)

    def make_checkpoint(self, engine: DurableEngine) -> CheckpointFiles:
        assert isinstance(engine, RocksEngine)
        with self._linking, self._identity.entered() as anchor:
            swept_us = engine.space.ledger.erased_until_us or engine.space.ledger.swept_us
            last_write = engine.space.flush()
            files = link_checkpoint(anchor / engine.folder.name, anchor / CHECKPOINT_FOLDER)
        return CheckpointFiles(files, metadata.version("rocksdict"), last_write, swept_us)

    def read(self, name: str, offset: int, size: int) -> bytes:
        with self._identity.entered() as anchor, (anchor / CHECKPOINT_FOLDER / name).open("rb", buffering=0) as file:
            return os.pread(file.fileno(), size, offset)

    def release(self, names: list[str] | None) -> None:
        with self._linking, self._identity.entered() as anchor:
            if names is None:
                remove_engine(anchor / CHECKPOINT_FOLDER)
            for name in names or ():
                (anchor / CHECKPOINT_FOLDER / name).unlink(missing_ok=True)

    def listed(self) -> CheckpointFiles | None:
        with self._identity.entered() as anchor, suppress(FileNotFoundError, msgspec.MsgspecError, UnicodeError):
            return msgspec.msgpack.decode((anchor / INCOMING_FOLDER / _LIST_FILE).read_bytes(), type=CheckpointFiles)
        return None

    def expect(self, listed: CheckpointFiles, unchanged: set[str]) -> set[str]:
        if not all(map(FILE_NAME.fullmatch, listed.files)):
            raise Corrupt("it lists files that are no part of a database")
        kept = set()
        with self._identity.entered() as anchor:
            folder = anchor / INCOMING_FOLDER
            make_folder_durably(folder)
            for path in list(folder.iterdir()):
                if path.suffix == ".sst" and path.name in unchanged and path.stat().st_size == listed.files[path.name]:
                    kept.add(path.name)
                elif path.name != _LIST_FILE:
                    path.unlink()
            sync_folder(folder)  # before the list names another source
            record_version(folder, listed.engine)
            record_version(folder)  # refuses those of a later version now, not after hours
            write_durably(folder / _LIST_FILE, msgspec.msgpack.encode(listed))
        return kept

    def write(self, name: str, offset: int, data: bytes, is_last: bool) -> None:
        with self._identity.entered() as anchor:
            part = anchor / INCOMING_FOLDER / _PART_FILE
            with open(part, "ab" if offset else "wb", opener=private_opener) as file:
                file.write(data)
                file.flush()
                sync_data(file.fileno())  # a whole file at once would hold up the flushes of other nodes on this disk
            if is_last:
                part.rename(part.with_name(name))

    def check(self, engine: DurableEngine, listed: CheckpointFiles) -> Generator[float, None, None]:
        assert isinstance(engine, RocksEngine)
        if engine.space.last_write() < listed.last_write:
            raise Corrupt(f"the manifest ends at write {engine.space.last_write()}, before {listed.last_write}")
        # The next sweep covers whatever the donor had deleted, and is due no later than there.
        engine.space.ledger = GarbageLedger(is_partial=True, swept_us=listed.swept_us)
        return engine.read_all()

    def install(self, place: Path) -> None:
        with self._identity.entered() as anchor:
            folder = anchor / INCOMING_FOLDER
            (folder / _LIST_FILE).unlink()
            sync_folder(folder)
            folder.rename(anchor / place.name)
            sync_folder(anchor)

    def discard(self) -> None:
        with self._identity.entered() as anchor:
            remove_engine(anchor / INCOMING_FOLDER)
