"""Mends a data folder in which a running store of release 0.5 or earlier has overwritten small files with its own.

The databases and cold disks say whose folder it is; unless they all agree, nothing is replaced. Every file that names
another cluster is written anew, or taken away if a start can do without it. Each stays as `NAME.foreign`, and a run
that was interrupted can be repeated.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from ..actors.router.copy_files import clusters_of_copies
from ..actors.router.stub import TOPOLOGY_FILE
from ..actors.runtime.local_ray import find_local_ray
from ..cluster.cold.disk_markers import Damaged, read_marker
from ..cluster.cold.file_system import SystemFiles
from ..cluster.connection import local_stores
from ..cluster.connection.local_claims import check_access
from ..cluster.errors import Unavailable
from ..cluster.identity.folder_identity import (
    IDENTITY_FILE,
    Refused,
    has_identity,
    lock_folder,
    read_cluster_id,
    rebuilt_identity,
)
from ..cluster.placement.static_map.map import StaticMap
from ..cluster.placement.topology_codec import decode_topology_file
from ..cluster.router.state.file import MAP_FILE, read_state, state_path
from ..cluster.router.state.router_state import RouterState
from ..cluster.storage.data_folder import owners_of_engines
from ..cluster.support.durable_file import rename_durably, write_durably
from ..cluster.support.own_folder import OwnFolder
from ..local_store.config import local_config
from ..local_store.nodes import COLD, STORAGE

KEPT_SUFFIX = ".foreign"

_Owner = tuple[str, str, int]  # cluster, node, incarnation
_Change = tuple[Path, bytes | None]  # a file and its new content; None to take it away


def mend_folder(folder: Path, *, was_voting: bool = False, config_file: Path | None = None) -> list[Path]:
    """Mend a stopped store's folder; return the changed files. Raises TimeTierError before any change, OSError.

    `was_voting`, `config_file`: see `timetier mend`.
    """
    if find_local_ray(folder) is not None:
        raise Unavailable(f"the cluster of {folder} is running: run `timetier down` first")
    if local_stores.is_local_folder(folder):
        check_access(folder)
    with ExitStack() as stack:
        nodes = [path for path in _node_folders(folder) if has_identity(path)]
        for node in nodes:
            stack.callback(lock_folder(stack.enter_context(closing(OwnFolder(node).open()))).release)
        owners = {node: [*owners_of_engines(node), *_owners_of_disks(node)] for node in nodes}
        cluster_id = _the_cluster(folder, owners)
        changes = [*_identities(owners, cluster_id, was_voting), *_router_files(folder, cluster_id, config_file)]
        for path, content in changes:
            kept = path.with_name(path.name + KEPT_SUFFIX)
            if content is None:
                rename_durably(path, kept)
            else:
                write_durably(kept, path.read_bytes())
                write_durably(path, content)
        return [path for path, _ in changes]


def _node_folders(folder: Path) -> list[Path]:
    found = (path for tier in ("storage", "cache", "cold") for path in folder.glob(f"{tier}-[0-9]*-*[0-9]"))
    return sorted(path for path in found if not path.suffix)  # those of retired nodes have one


def _owners_of_disks(node: Path) -> Iterator[_Owner]:
    for disk in node.glob("disk-*"):
        with suppress(Damaged):
            if (marker := read_marker(SystemFiles(), disk)) is not None:
                yield marker.cluster_id, marker.node, 1


def _the_cluster(folder: Path, owners: dict[Path, list[_Owner]]) -> str:
    """Return the cluster that all data name. Raises Refused if there is no such one."""
    found = sorted({(node.name, *owner[:2]) for node, named in owners.items() for owner in named})
    if not found:
        raise Refused(f"{folder} has no database and no cold disk that could tell whose folder it is")
    if any((cluster_id, named) != (found[0][1], node) for node, cluster_id, named in found):
        listed = "; ".join(f"{node} has those of {named} of cluster {cluster_id}" for node, cluster_id, named in found)
        raise Refused(f"the data in {folder} don't belong together ({listed}): move each folder back to its place")
    return found[0][1]


def _identities(owners: dict[Path, list[_Owner]], cluster_id: str, was_voting: bool) -> Iterator[_Change]:
    for node, named in owners.items():
        if read_cluster_id(node) == cluster_id:
            continue
        if not named:
            raise Refused(
                f"{node} names another cluster, and has no data: move it away, and treat it as lost. If this store has "
                "never served, begin again with an empty folder"
            )
        incarnation = max(named)[2]
        if incarnation > 1 and not was_voting:
            raise Refused(
                f"{node.name} has once copied its data from its peers, and nothing shows whether it has finished. If "
                f"both peers are intact, move {node} away, and it copies them again. If `timetier status` has shown it "
                "as voting since then, pass --was-voting"
            )
        yield node / IDENTITY_FILE, rebuilt_identity(cluster_id, node.name, incarnation)


def _router_files(folder: Path, cluster_id: str, config_file: Path | None) -> Iterator[_Change]:
    for node in _node_folders(folder):
        with suppress(FileNotFoundError, Unavailable):  # the node asks the Router then
            if decode_topology_file((node / TOPOLOGY_FILE).read_bytes(), None).cluster_id != cluster_id:
                yield node / TOPOLOGY_FILE, None
    copies = clusters_of_copies(folder)
    yield from ((path, None) for path, named in copies.items() if named != cluster_id)
    path = state_path(folder)
    if path.exists() and read_state(path).cluster_id != cluster_id:
        is_local = (folder / local_stores.LOCK_FILE).exists() or local_stores.is_local_folder(folder)
        has_copies = cluster_id in copies.values() or not is_local
        yield path, None if has_copies else _local_state(folder, cluster_id, config_file)


def _local_state(folder: Path, cluster_id: str, config_file: Path | None) -> bytes:
    """Return a new state file for a local store. It takes nothing from the foreign one, whose policies could delete."""
    buckets = StaticMap.from_bytes(state_path(folder).with_name(MAP_FILE).read_bytes()).buckets
    disks = len(list((folder / COLD).glob("disk-*")))
    config = local_config(config_file or {"buckets": buckets, "cold": {"disks": disks}}, folder)
    if (config.buckets, config.cold.disks) != (buckets, disks):
        raise Refused(
            f"{config_file} is not this store's configuration: that has buckets: {buckets}, cold.disks: {disks}"
        )
    with tempfile.TemporaryDirectory() as scratch:
        state = RouterState.open(Path(scratch), local_stores.NAMESPACE, config, ray_session=local_stores.new_session())
        state_path(Path(scratch)).unlink()  # it names a new cluster
        state.store.data.cluster_id = cluster_id
        for node in (STORAGE, COLD):
            state.nodes.formatted(node)
        return state_path(Path(scratch)).read_bytes()
