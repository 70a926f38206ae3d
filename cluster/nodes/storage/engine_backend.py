"""The kind of engine under a storage node: RocksDB, unless a test or the simulation passes another."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ...infra.folders.folder_identity import Identity
from .data_folder import CutOut, OpenEngine, remove_engine
from .rejoin.engine_files import EngineFiles, RocksFiles
from .rocksdb.engine import DurableEngine, RocksEngine
from .rocksdb.excision import cut_out

if TYPE_CHECKING:
    from ...model.config.model import StorageConfig


@dataclass(frozen=True)
class EngineBackend:
    """What a node does with the folder of an engine.

    `remove`: may raise OSError. `files`: None if a replica rejoins by rows alone. `cut_out`: None if any damage loses
    all data of a replica.
    """

    open: OpenEngine
    remove: Callable[[Path], None] = remove_engine
    files: EngineFiles | None = None
    cut_out: CutOut | None = None


def rocks_backend(config: StorageConfig, replica: int, identity: Identity, other_files: int | None) -> EngineBackend:
    """Return RocksDB; the arguments are those of `rocks_opener`."""

    def cut_rocks(folder: Path, table: str, check: Callable[[], None]) -> bool:
        with identity.entered() as parent:
            open_damaged = partial(
                RocksEngine,
                folder,
                create=False,
                cache_mb=config.engine_cache_mb,
                write_buffer_mb=config.engine_write_buffer_mb,
                way=parent / folder.name,
                other_files=other_files,
                is_damaged=True,
            )
            return cut_out(parent / folder.name, table, open_damaged, check)

    open_rocks = rocks_opener(config, replica, identity, other_files)
    return EngineBackend(open_rocks, files=RocksFiles(identity), cut_out=cut_rocks)


def rocks_opener(
    config: StorageConfig, replica: int = 0, identity: Identity | None = None, other_files: int | None = None
) -> OpenEngine:
    """Return a function that opens RocksDB with the settings in `config`, for a replica by its number.

    `identity`: of the node, through whose open folder it then goes. `other_files`: see `allowed_tables`.
    """

    def open_rocks(folder: Path, create: bool) -> DurableEngine:
        with nullcontext(folder.parent) if identity is None else identity.entered() as parent:
            return RocksEngine(
                folder,
                create=create,
                cache_mb=config.engine_cache_mb,
                write_buffer_mb=config.engine_write_buffer_mb,
                replica=replica,
                way=parent / folder.name,
                other_files=other_files,
            )

    return open_rocks
