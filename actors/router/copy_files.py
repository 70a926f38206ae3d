"""The copies of the Router's state on one machine: `DATA/router-copies/storage-0-R.copy`, with the static map.

The copies need no running node, because the state says which nodes to start. They lie outside the folders of the
storage nodes, so that wiping or restoring a node's folder loses no Paxos promise. They hold the cluster's secret, so
only their owner may read them.
"""

from __future__ import annotations

import contextlib
import fcntl
import zlib
from pathlib import Path
from typing import NamedTuple

import msgspec

from ...cluster.base.support.durable_file import entries_of, private_opener, write_durably
from ...cluster.base.support.own_folder import FolderLost, OwnFolder
from ...cluster.errors import Unavailable
from ...cluster.infra.folders.folder_identity import IDENTITY_FILE, Refused, is_in_use, nodes_with_data
from ...cluster.infra.folders.homes import MARKS, Folders
from ...cluster.model.placement.topology_codec import decode_topology_file
from ..runtime.folder_search import own_disk
from ..runtime.ray_nodes import ray_session
from .register import Copy, Kept, Request, handle
from .stub import TOPOLOGY_FILE

FOLDER = "router-copies"
_CRC_BYTES = 4


class _File(msgspec.Struct):
    cluster_id: str
    kept: Kept


class _Owner(msgspec.Struct):
    cluster_id: str


class Found(NamedTuple):
    """What a data folder holds: `copies` of a Router's state, static `maps`, and the names of `nodes` with data."""

    copies: list[Copy]
    maps: list[bytes]
    nodes: list[str]


class CopyFiles:
    """The files in one data folder. All methods block. On other machines than its own the Router runs it as an actor.

    `may_create`: whether a missing data folder is created, as on a machine whose nodes have never started.
    """

    def __init__(self, data_dir: str, may_create: bool) -> None:
        self._data_dir = Path(data_dir)
        self._folder = self._data_dir / FOLDER
        self._may_create = may_create
        self._own = OwnFolder(self._folder)

    def ask(self, keeper: str, cluster_id: str, request: Request, static_map: bytes = b"") -> Kept:
        """Handle a request to the keeper beside this storage node, durably. `static_map`: is stored, too, if given.

        Raises OSError, and Refused if the node or the copy belong to another cluster.
        """
        if self._may_create and is_marked(self._data_dir, keeper, cluster_id):  # the Router judges its own machine
            raise Refused("its machine is away")  # its promises are there, and must not be given a second time
        if not self._may_create:
            self._data_dir.stat()  # it was moved or removed under the running cluster
        while True:
            try:
                with self._own.open(create=True).entered() as anchor:
                    return self._answer(anchor, keeper, cluster_id, request, static_map)
            except FolderLost:
                if not self._runs_here(keeper, cluster_id):
                    raise
                self._own = OwnFolder(self._folder)

    def _runs_here(self, node: str, cluster_id: str) -> bool:
        """Return whether a node of this very cluster, not of a copy, has taken the data folder, such as a new disk."""
        folder = self._data_dir / node
        with contextlib.suppress(OSError, Unavailable):
            saved = decode_topology_file((folder / TOPOLOGY_FILE).read_bytes(), ray_session())
            return saved.cluster_id == cluster_id and is_in_use(folder)
        return False

    def _answer(self, folder: Path, keeper: str, cluster_id: str, request: Request, static_map: bytes) -> Kept:
        path = folder / f"{keeper}.copy"
        with open(path.with_suffix(".lock"), "ab", opener=private_opener) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # a former Router may still be running
            before = _read(path) or _File(self._owner(keeper) or cluster_id, Kept())
            if before.cluster_id != cluster_id:
                raise Refused(f"its machine holds data of cluster {before.cluster_id}")
            if static_map:
                write_durably(path.with_suffix(".map"), static_map)
            kept = handle(before.kept, request)
            if kept != before.kept:
                body = msgspec.msgpack.encode(_File(cluster_id, kept))
                write_durably(path, _crc(body) + body)
            return kept

    def scan(self) -> Found:
        """Return all traces of a cluster, for a Router that has no state. Raises OSError."""
        files = [_read(path) for path in entries_of(self._folder) if path.suffix == ".copy"]
        return Found(
            [file.kept.copy for file in files if file is not None and file.kept.copy is not None],
            [path.read_bytes() for path in entries_of(self._folder) if path.suffix == ".map"],
            nodes_with_data(self._data_dir),
        )

    def _owner(self, node: str) -> str:
        """Return the cluster of a node's folder; "" if it has none, or if it is damaged, which the node reports."""
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode((self._data_dir / node / IDENTITY_FILE).read_bytes(), type=_Owner).cluster_id
        return ""


def is_marked(data_dir: Path, node: str, cluster_id: str) -> bool:
    """Return whether the data of a node were seen on another machine than this. Raises OSError."""
    return (data_dir / MARKS / node).exists() and Folders(node, cluster_id, {"here": own_disk(data_dir)}).is_marked(
        "here"
    )


def _read(path: Path) -> _File | None:
    """Return None for a file that is missing or damaged: its keeper has lost its disk."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    body = content[_CRC_BYTES:]
    return msgspec.msgpack.decode(body, type=_File) if body and content[:_CRC_BYTES] == _crc(body) else None


def _crc(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CRC_BYTES)
