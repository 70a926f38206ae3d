"""The data folder of a storage node, with a separate engine for each incarnation.

The engine of an old incarnation is removed when its successor has all data, or needs the room
(`rejoin/former_databases.py`).
"""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Callable
from pathlib import Path

from ...base.support.durable_file import sync_folder
from ...base.support.own_folder import FolderLost
from ...errors import Corrupt
from ...infra.folders.folder_identity import Identity, Refused, how_to_mend
from ...infra.folders.folder_stamp import birth_ns
from ..replica.state.engine import EngineFailed
from ..replica.state.rows import IDENTITY_KEY
from .rocksdb.engine import DAMAGED_FOLDER, DurableEngine

ENGINE_FOLDER = "engine"
CHECKPOINT_FOLDER, INCOMING_FOLDER = "checkpoint", "incoming"  # see `rejoin/engine_files.py`

OpenEngine = Callable[[Path, bool], DurableEngine]
"""Opens the engine in a folder; True to create it. Raises Corrupt when it is damaged or missing."""

CutOut = Callable[[Path, str, Callable[[], None]], bool]
"""Cuts a table out of the closed engine in a folder, with a check for whether to go on; see `rocksdb/excision.py`."""


def remove_engine(folder: Path) -> None:
    """Remove the engine in a folder, if there is one. The files that cuts have set aside move out. Raises OSError."""
    if any((folder / DAMAGED_FOLDER).glob("*.sst")):
        (folder / DAMAGED_FOLDER).rename(folder.with_name(f"{DAMAGED_FOLDER}-{secrets.token_hex(4)}"))
        sync_folder(folder.parent)
    if folder.exists():
        shutil.rmtree(folder)


def remove_engines(folder: Path) -> None:
    """Remove the engines of all incarnations from the data folder of a node that has stopped. Raises OSError."""
    for engine in (*folder.glob(f"{ENGINE_FOLDER}*"), folder / CHECKPOINT_FOLDER, folder / INCOMING_FOLDER):
        remove_engine(engine)


class DataFolder:
    """The engines in the data `folder` of the node with this `identity`."""

    def __init__(
        self, folder: Path, identity: Identity, open_engine: OpenEngine, remove: Callable[[Path], None]
    ) -> None:
        self.folder = folder
        self._identity = identity
        self._open_engine = open_engine
        self._remove = remove
        self._births: dict[Path, int] = {}  # of the folder of the last engine: a copy in its place may lack promises

    def open(self) -> DurableEngine:
        """Open the engine of the current incarnation and write the node's identity into it.

        Raises Corrupt when it is damaged or its rows are gone, Refused when it belongs to another node, EngineFailed,
        and FolderLost.
        """
        identity = self._identity
        place, create = self.folder_of(identity.incarnation), identity.learning or not identity.formatted
        try:
            with identity.entered():
                if not create and (known := self._births.get(place)) and birth_ns(place) not in (0, known):
                    raise FolderLost.at(place)
                engine = self._open_engine(place, create)
        except FolderLost:
            raise
        except OSError as error:
            raise EngineFailed(f"can't open the database in {place}: {error.strerror or error}") from None
        self._births = {place: birth_ns(place)}
        try:
            self._check(engine)
            engine.put(IDENTITY_KEY, self._row())
            engine.commit()
            engine.sync()
        except Exception:
            engine.abandon()  # otherwise its lock would block every later boot
            raise
        return engine

    def open_incoming(self) -> DurableEngine:
        """Open the copy of a peer's files. Raises Corrupt, EngineFailed, OSError."""
        return self._open_engine(self.folder / INCOMING_FOLDER, False)

    def remove(self, incarnation: int) -> None:
        """Remove the engine of an incarnation, if there is one. Raises OSError."""
        with self._identity.entered() as anchor:
            self._remove(anchor / self.folder_of(incarnation).name)

    def has_engines_before(self, incarnation: int) -> bool:
        return any(os.path.lexists(self.folder_of(earlier)) for earlier in range(1, incarnation))

    def folder_of(self, incarnation: int) -> Path:
        return self.folder / (ENGINE_FOLDER if incarnation <= 1 else f"{ENGINE_FOLDER}-{incarnation}")

    def _row(self) -> bytes:
        return f"{self._identity.cluster_id} {self._identity.node} {self._identity.incarnation}".encode()

    def _check(self, engine: DurableEngine) -> None:
        identity = self._identity
        found = engine.get(IDENTITY_KEY)
        place = self.folder_of(identity.incarnation)
        if found is None and identity.formatted and not identity.learning:
            raise Corrupt(f"the database in {place} is empty, although {identity.node} was formatted before")
        if found is not None and found != self._row():
            raise Refused(
                f"{place} contains the database of {found.decode()}, not of {self._row().decode()}: move each data "
                f"folder back to its node. {how_to_mend(self.folder)}"
            )
