"""Refuses a command whose folder has one store, and whose Ray another. All functions block, and raise InvalidRequest.

A folder that is named for this command must be the cluster's. `TIMETIER_DATA` is set once for every shell, also on
machines without data and beside clusters of other namespaces. So it names a store only if it has one of the namespace.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ...actors.runtime.local_ray import find_local_ray
from ...actors.runtime.ray_session import DATA_DIR_VARIABLE, address_of_ray, locate_ray
from ...cluster.api.connection.local_stores import NAMESPACE, has_data, is_local_folder
from ...cluster.errors import InvalidRequest, TimeTierError, Unavailable

if TYPE_CHECKING:
    from ...cluster.operations.router.state.file import StoredState

_ROUTER_S = 10.0


class NamedFolder(NamedTuple):
    """A `folder` and its `source`, the setting that has named it. `address`: None for the folder's own Ray."""

    folder: Path
    source: str
    address: str | None
    namespace: str
    has_namespace: bool  # else it is the default

    @property
    def is_default(self) -> bool:
        return self.source == DATA_DIR_VARIABLE

    def refusal(self, why: str) -> InvalidRequest:
        ray = f"--address or RAY_ADDRESS names the Ray at {self.address}" if self.address else "no namespace is named"
        remedy = "leave out or unset the one that you don't mean" if self.address else "pass --namespace"
        return InvalidRequest(
            f"two stores are named: {self.source} names {self.folder}, and {ray}, but {why}: {remedy}"
        )


def refuse_local_store(named: NamedFolder) -> None:
    """Refuse a local store beside an address. This needs no connection."""
    if named.address is None or (named.is_default and named.namespace != NAMESPACE):
        return
    with contextlib.suppress(OSError):  # another user's folder
        if is_local_folder(named.folder) and has_data(named.folder):
            raise named.refusal("that folder has a local store")


def refuse_other_ray(named: NamedFolder) -> None:
    """Refuse a folder whose cluster has a Ray of its own, other than the one that this process is connected to."""
    if find_local_ray(named.folder) is not None and not _is_ray_of_folder(named):
        state = _state(named.folder)
        if not named.is_default or state is None or state.namespace == named.namespace:
            raise named.refusal("that folder runs another Ray")


def refuse_other_cluster(named: NamedFolder) -> None:
    """Refuse a folder that is not the one of the cluster in the Ray that this process is connected to."""
    state = _state(named.folder)
    if state is not None and state.namespace != named.namespace:
        if named.is_default or (named.has_namespace and _is_ray_of_folder(named)):
            return  # the folder only leads to the Ray, and the namespace names the cluster
    elif named.address is None:
        return
    refuse_other_ray(named)
    if why := _why_not_its_folder(named, state):
        raise named.refusal(why)


def _why_not_its_folder(named: NamedFolder, state: StoredState | None) -> str:
    from ...actors.client.without_ray import saved_topology
    from ...actors.lifecycle.actor_calls import call_actor, current_topology, find_actor, running_actors
    from ...cluster.base.node_names import ROUTER
    from ...cluster.model.config.model import Config

    def is_folder_of(config: str) -> bool:
        return Path(Config.of_running_cluster(config).data_dir).resolve() == named.folder.resolve()

    # On the head this needs no Router, which may be why somebody runs `status` or `down`.
    if state and state.namespace == named.namespace and _is_in_this_ray(state) and is_folder_of(state.config):
        return ""
    nodes = saved_topology(named.folder, named.namespace)  # of those that run in the folder, as on a worker
    known = state or nodes
    if (known is None and named.is_default) or not running_actors(named.namespace):
        return ""
    try:
        if (router := find_actor(ROUTER, named.namespace)) is None:
            raise Unavailable("there is no Router")
        config, topology = call_actor(router, "config", timeout_s=_ROUTER_S), current_topology(router, _ROUTER_S)
    except TimeTierError:
        if _is_ray_of_folder(named) or (nodes is not None and (state is None or _is_in_this_ray(state))):
            return ""
        return "the Router there does not respond, and so can't confirm that folder"
    if known is not None and known.cluster_id != topology.cluster_id:
        return "that folder has another cluster"
    # A copy of the folder has the same id, but its nodes have another secret.
    if is_folder_of(config) or (nodes is not None and nodes.secret in (topology.secret, topology.other_secret)):
        return ""
    place = Path(Config.of_running_cluster(config).data_dir)
    return "" if state is not None and _was_moved(state, place) else f"the cluster there runs in {place}"


def _was_moved(state: StoredState, place: Path) -> bool:
    return _is_in_this_ray(state) and not place.exists()


def _is_in_this_ray(state: StoredState) -> bool:
    from ...actors.runtime.ray_nodes import ray_session

    return state.ray_session == ray_session()


def _is_ray_of_folder(named: NamedFolder) -> bool:
    if named.address is None:
        return True
    return any(locate_ray(one, named.folder).settings is not None for one in (named.address, address_of_ray()))


def _state(folder: Path) -> StoredState | None:
    from ...cluster.operations.router.state.file import read_state, state_path

    try:
        return read_state(state_path(folder))
    except (OSError, TimeTierError):
        return None
