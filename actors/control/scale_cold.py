"""Add cold groups to a running cluster, remove them, or replace them by groups in another store. All functions block.

New groups begin without any file. Once their nodes serve, the Router records them as the goal, and the actor
`block-mover` moves the blocks (`block_mover.py`). Finally it stops the empty groups and itself.
"""

from __future__ import annotations

import time
from typing import Any, Final, Literal

from ...cluster.base.node_names import in_tiers
from ...cluster.base.status.scaling import BlockMoveStatus
from ...cluster.errors import InvalidRequest
from ...cluster.model.config.model import Config
from ...cluster.model.placement.cold_placement import ObjectPrefix
from ...cluster.model.placement.topology import Topology
from ..lifecycle.actor_calls import call_actor, cluster_python, current_topology, running_router
from ..lifecycle.idle_exit import accepting_actor
from ..lifecycle.node_lifecycle import Progress, admit, remove_surplus, start_nodes
from ..monitoring.status import cold_rebalancing_status
from ..router.state import NamesInUse
from ..runtime.store_trial import try_object_store
from ..scaling.block_mover import start_block_mover

DISKS: Final = "disks"
_WAKE_S = 600.0  # includes the start of a process


def scale_cold(
    namespace: str = "timetier",
    *,
    groups: int | None = None,
    to: ObjectPrefix | Literal["disks"] | None = None,
    mb_per_s: float = 0.0,
    timeout_s: float = 600.0,
    progress: Progress | None = None,
) -> BlockMoveStatus:
    """Begin to change the number of cold groups, their store, or both. Return the progress (`cold_rebalancing_status`).

    `groups`, `to`: None to keep it. `mb_per_s`: limit of copying for each node, 0 for the limits of the sink.

    Nodes of new groups serve before any block moves. Raises ConfigError if there is no room for them or the object
    store refuses, InvalidRequest for an impossible goal, Unavailable when the store or a node does not serve in time;
    nothing has moved then, and a call with the former values removes the new groups.
    """
    deadline = time.monotonic() + timeout_s
    router = running_router(namespace)
    topology = current_topology(router)
    groups, prefix = _goal(topology, groups, to)
    topology.admitting_cold(groups, prefix)  # raises InvalidRequest, before a store is touched
    new_prefix = None if prefix in map(topology.prefix_of, topology.used_cold_groups) else prefix
    if new_prefix is not None:
        zones = Config.from_json(call_actor(router, "config")).zones
        try_object_store(new_prefix, zones, timeout_s, cluster_python(namespace))
    try:
        config, topology, places = admit(router, "admit_cold_groups", groups, prefix)
    except NamesInUse:  # by the nodes of a call that has failed, or of a move that has just ended
        _withdraw(router, namespace)
        config, topology, places = admit(router, "admit_cold_groups", groups, prefix)
    rebalancing = topology.cold_rebalancing
    if rebalancing is None or (
        (rebalancing.goal, topology.goal_prefix) == (groups, prefix) and not rebalancing.is_under_way
    ):
        remove_surplus(namespace)  # nodes of groups that had been admitted, but never got a block
        return cold_rebalancing_status(namespace)
    names = in_tiers(topology.node_names(), "cold")
    start_nodes(namespace, config, topology, names, places, deadline, progress)
    if new_prefix and call_actor(router, "check_prefixes", timeout_s=timeout_s).get(new_prefix.url):
        _withdraw(router, namespace)
        raise InvalidRequest(f"{new_prefix.url} is not free: it has objects of others. Choose an empty prefix")
    return _order(router, namespace, "scale", groups, mb_per_s, prefix)


def _withdraw(router: Any, namespace: str) -> None:
    """Remove the groups that were admitted, but have got no order, with their nodes."""
    topology = current_topology(router)
    admit(router, "admit_cold_groups", len(topology.goal_cold_groups), topology.goal_prefix)
    remove_surplus(namespace)


def _goal(
    topology: Topology, groups: int | None, to: ObjectPrefix | Literal["disks"] | None
) -> tuple[int, ObjectPrefix | None]:
    """Return the number of groups and their store, with the present values for what the caller has left out."""
    prefix = topology.goal_prefix if to is None else to if isinstance(to, ObjectPrefix) else None
    for group in (topology.goal_cold_groups.start, *topology.used_cold_groups):
        known = topology.prefix_of(group)
        if prefix == known or (prefix is not None and known is not None and prefix.is_short_for(known)):
            if group in topology.goal_cold_groups:
                return groups or len(topology.goal_cold_groups), known
            return groups or len(topology.used_cold_groups) - len(topology.goal_cold_groups), known  # a way back
    return groups or len(topology.goal_cold_groups), prefix


def order_block_mover(namespace: str, what: str, mb_per_s: float = 0.0) -> BlockMoveStatus:
    """Apply "pause", "resume" or "roll back" to the current rebalancing, or set its "rate". Return the new state.

    Raises InvalidRequest if no blocks are to move, Unavailable.
    """
    return _order(running_router(namespace), namespace, what, mb_per_s=mb_per_s)


def _order(
    router: Any, namespace: str, what: str, groups: int = 0, mb_per_s: float = 0.0, prefix: ObjectPrefix | None = None
) -> BlockMoveStatus:
    call_actor(router, "change_cold", what, groups, mb_per_s, prefix)
    deadline = time.monotonic() + _WAKE_S
    accepting_actor(lambda: start_block_mover(namespace), "wake", deadline=deadline, who="the block mover")
    return cold_rebalancing_status(namespace)
