"""Find the Ray in which a cluster runs, from any process: it may use that Ray, another one, or none yet."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ...cluster.base.node_names import ROUTER
from ...cluster.errors import InvalidRequest, Unavailable
from ..runtime.local_ray import find_local_ray
from ..runtime.names import CHANGE_LOCK
from ..runtime.ray_session import (
    RayLocation,
    RelayedRay,
    address_of_ray,
    borrow_ray,
    connect_stand_in,
    default_data_dir,
    has_lost_ray,
    is_connected,
    is_own_ray,
    locate_local_ray,
    locate_ray,
    lost_ray_finder,
    needs_stand_in,
    relayed_ray,
    use_relayed_ray,
)

logger = logging.getLogger(__name__)


def find_cluster(place: RayLocation | None, namespace: str, *, is_application: bool = False) -> None:
    """Connect so that `get_actor` finds the actors of a cluster. Blocks for seconds.

    `place`: the Ray in which the cluster runs. None: that of this process, or of `RAY_ADDRESS`, or else the local one
    of the data folder. If this process uses another Ray than the cluster, it keeps it, and a helper process connects to
    the cluster's. Raises Unavailable, naming the Ray that was searched, if there is no such cluster.

    `is_application`: keep Ray out of this process, unless it has imported it.
    """
    address = None if place is None else place.address
    known = relayed_ray(namespace)
    if known is not None and (place is None or place.address in known.names):
        return  # as for an earlier connection
    if needs_stand_in(is_application=is_application):
        _find_through_stand_in(place, namespace)
        return
    is_lost = has_lost_ray()
    if not is_connected() and not is_lost:
        borrow_ray(place)
        if not _runs_here(namespace):
            raise Unavailable(_not_found(namespace))
        return
    is_own = not is_lost and (address is None or is_own_ray(address))
    runs_here = not is_lost and _runs_here(namespace)
    if runs_here and is_own:
        borrow_ray(place)
    elif runs_here or known is not None:
        used = address_of_ray() if known is None else known.place.address
        raise _namespace_in_use(address, namespace, used)
    else:
        find = (lost_ray_finder(address) if is_lost else None) or _elsewhere(place, default_data_dir(), is_lost=is_lost)
        if find is None and is_lost:
            raise Unavailable("the Ray that this process was connected to has ended: call ray.shutdown() first")
        if find is None:
            raise Unavailable(_not_found(namespace))
        also = "" if is_lost or not is_own else f", nor of this program's own at {address_of_ray()}"
        _use(find, namespace, also)


def _find_through_stand_in(place: RayLocation | None, namespace: str) -> None:
    stand_in = connect_stand_in(place)
    runs_there = _has_cluster(stand_in.relay().get_actor, namespace)
    if place is None or stand_in.may_be_at(place.address):
        if not runs_there:
            raise Unavailable(_not_found_in(stand_in.place.address, stand_in.relay().named_actors(), namespace))
    elif (used := stand_in if runs_there else relayed_ray(namespace)) is not None:
        raise _namespace_in_use(place.address, namespace, used.place.address)
    else:
        found = locate_ray(place.address, default_data_dir()) if place.settings is None else place
        _use(lambda: found, namespace, "")


def _namespace_in_use(address: str | None, namespace: str, used: str) -> InvalidRequest:
    return InvalidRequest(
        f"address={address!r}: this process uses the cluster of namespace {namespace!r} in the Ray at {used}, and "
        "can use only one of that namespace: connect from another process, or give the clusters different ones"
    )


def _runs_here(namespace: str) -> bool:
    """Return whether the Ray of this process runs the cluster of a namespace."""
    import ray

    return _has_cluster(ray.get_actor, namespace)


def _has_cluster(get_actor: Callable[[str, str], object], namespace: str) -> bool:
    for name in (ROUTER, CHANGE_LOCK):  # an upgrade leaves it without a Router for a moment
        with contextlib.suppress(ValueError):
            get_actor(name, namespace)
            return True
    return False


def _elsewhere(place: RayLocation | None, folder: Path, *, is_lost: bool) -> Callable[[], RayLocation] | None:
    """Return how to find another Ray than that of this process, in which the cluster may run; None if there is none."""
    if place is not None:
        found = locate_ray(place.address, folder) if place.settings is None else place
        is_own = not is_lost and "://" not in place.address and is_own_ray(place.address)
        return None if is_own else lambda: found
    local = find_local_ray(folder)
    if os.environ.get("RAY_ADDRESS") or local is None or (not is_lost and local.address == address_of_ray()):
        return None
    return lambda: locate_local_ray(folder)


def _use(find: Callable[[], RayLocation], namespace: str, also: str) -> None:
    """Use the cluster in another Ray. `also`: for the error text, the other Ray that was searched."""
    other = RelayedRay(find)
    if not _has_cluster(other.relay().get_actor, namespace):
        other.close()
        raise Unavailable(
            f"no cluster is running in the Ray namespace {namespace!r} of the Ray at {other.place.address}{also}: "
            "start one with `timetier up`"
        )
    use_relayed_ray(namespace, other)
    logger.info("using the cluster of namespace %r in the Ray at %s", namespace, other.place.address)


def _not_found(namespace: str) -> str:
    from ray.util import list_named_actors

    return _not_found_in(address_of_ray(), list_named_actors(all_namespaces=True), namespace)


def _not_found_in(used: str, actors: Any, namespace: str) -> str:
    """Return the error text for a Ray without this cluster: which Ray was searched, and where clusters do run."""
    others = sorted(actor["namespace"] for actor in actors if actor["name"] == ROUTER)
    text = f"no cluster is running in the Ray namespace {namespace!r} of the Ray at {used}, which this process uses"
    if others:
        return f"{text}: pass namespace={others[0]!r}" + "".join(f" or {other!r}" for other in others[1:])
    folder = default_data_dir()
    local = find_local_ray(folder)
    if local is not None and local.address != used:
        return f"{text}; that of {folder} runs in the Ray at {local.address}: pass this address"
    return f"{text}: start one with `timetier up --address {used}`, or pass the address of another Ray"
