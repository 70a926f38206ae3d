"""The data folder of a storage node, with a separate engine for each incarnation.

The engine of an old incarnation is removed only after its successor votes.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from ..errors import Corrupt
from ..identity.folder_identity import Identity, Refused
from ..replica.state.rows import IDENTITY_KEY
from ..support.durable_file import make_folder_durably
from .rocksdb.engine import DurableEngine, EngineFailed, RocksEngine

if TYPE_CHECKING:
    from ..config.model import StorageConfig

ENGINE_FOLDER = "engine"

OpenEngine = Callable[[Path, bool], DurableEngine]
"""Opens the engine in a folder; True to create it. Raises Corrupt when it is damaged or missing."""


def rocks_opener(config: StorageConfig, replica: int = 0) -> OpenEngine:
    """Return a function that opens RocksDB with the settings in `config`, for a replica by its number."""

    def open_rocks(folder: Path, create: bool) -> DurableEngine:
        if create:
            _make_private(folder)
        return RocksEngine(
            folder,
            create=create,
            cache_mb=config.engine_cache_mb,
            write_buffer_mb=config.engine_write_buffer_mb,
            replica=replica,
        )

    return open_rocks


def _make_private(folder: Path) -> None:
    """Create a private folder for an engine: RocksDB would create one that everybody can read."""
    try:
        make_folder_durably(folder)
    except OSError as error:
        raise EngineFailed(f"can't create the folder {folder}: {error.strerror}") from error


def remove_engine(folder: Path) -> None:
    """Remove the engine in a folder, if there is one. Raises OSError."""
    if folder.exists():
        shutil.rmtree(folder)


def remove_engines(folder: Path) -> None:
    """Remove the engines of all incarnations from the data folder of a node that has stopped. Raises OSError."""
    for engine in folder.glob(f"{ENGINE_FOLDER}*"):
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

    def open(self) -> DurableEngine:
        """Open the engine of the current incarnation and write the node's identity into it.

        Raises Corrupt when it is damaged or its rows are gone, Refused when it belongs to another node, EngineFailed.
        """
        identity = self._identity
        engine = self._open_engine(self._folder_of(identity.incarnation), identity.learning or not identity.formatted)
        try:
            self._check(engine)
            engine.put(IDENTITY_KEY, self._row())
            engine.commit()
            engine.sync()
        except Exception:
            engine.abandon()  # otherwise its lock would block every later life
            raise
        return engine

    def remove(self, incarnation: int) -> None:
        """Remove the engine of an incarnation, if there is one. Raises OSError."""
        self._remove(self._folder_of(incarnation))

    def _folder_of(self, incarnation: int) -> Path:
        return self.folder / (ENGINE_FOLDER if incarnation <= 1 else f"{ENGINE_FOLDER}-{incarnation}")

    def _row(self) -> bytes:
        return f"{self._identity.cluster_id} {self._identity.node} {self._identity.incarnation}".encode()

    def _check(self, engine: DurableEngine) -> None:
        identity = self._identity
        found = engine.get(IDENTITY_KEY)
        place = self._folder_of(identity.incarnation)
        if found is None and identity.formatted and not identity.learning:
            raise Corrupt(f"the database in {place} is empty, although {identity.node} was formatted before")
        if found is not None and found != self._row():
            raise Refused(
                f"{place} contains the database of {found.decode()}, not of {self._row().decode()}: move each data "
                "folder back to its node"
            )
