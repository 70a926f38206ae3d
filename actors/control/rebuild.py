"""Restart a cold node whose folder was lost, so that it copies all its files from its peers. All functions block.

A node whose folder was formatted before but is empty refuses to serve, because its disk may only be unmounted. So an
operator must declare the folder lost: the Router records this durably, and it is valid for one formatting.
"""

from __future__ import annotations

import time
from typing import Any

import ray

from ...cluster.base.node_names import NodeName, in_tiers
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.errors import InvalidRequest, Unavailable
from ...cluster.model.placement.topology import Topology
from ..lifecycle.actor_calls import call_actor, current_topology, find_actor, running_router, wait_until_gone
from ..lifecycle.node_lifecycle import start_nodes
from ..runtime.names import REFUSED, STARTING

_STATUS_S = 10.0
_POLL_S = 0.2


def restart_refused_node(node: str, namespace: str = "timetier", *, timeout_s: float = 180.0) -> bool:
    """Restart a cold node in state `refused` with an empty folder. Return False, and do nothing, if it is not refused.

    Raises InvalidRequest if it is not a cold node, Unavailable when it does not respond, or does not serve in time.
    """
    deadline = time.monotonic() + timeout_s
    router = running_router(namespace)
    topology = current_topology(router)
    check_cold_node(topology, node)
    handle = find_actor(node, namespace)
    if handle is not None and not is_refused(handle, node, deadline):
        return False
    call_actor(router, "lose", node)
    if handle is not None:
        ray.kill(handle, no_restart=True)
        wait_until_gone(namespace, [node], deadline)
    start_nodes(namespace, call_actor(router, "config"), topology, [node], call_actor(router, "places"), deadline)
    return True


def check_cold_node(topology: Topology, node: str) -> None:
    """Raises InvalidRequest unless this is the name of a cold node with disks."""
    names = in_tiers(topology.node_names(), "cold")
    if node not in names:
        raise InvalidRequest(f"{node!r} is not a cold node: pass one of {', '.join(names)}")
    if prefix := topology.prefix_of(NodeName.parse(node).group):
        raise InvalidRequest(f"{node} has no disks: its files are in the object store {prefix.url}")


def is_refused(handle: Any, node: str, deadline: float) -> bool:
    """Return whether a node refuses its folder: it has no service then, and so reports no disks.

    Waits while the node does not respond, such as while it starts on a new machine. Raises Unavailable.
    """
    while True:
        try:
            status: NodeStatus = ray.get(handle.status.remote(), timeout=_STATUS_S)
        except ray.exceptions.RayError as error:
            is_silent = isinstance(error, ray.exceptions.ActorUnavailableError | ray.exceptions.GetTimeoutError)
            if not is_silent or time.monotonic() > deadline:
                raise Unavailable(f"{node} does not respond: {error}") from None
        else:
            if status["state"] != STARTING or time.monotonic() > deadline:
                return status["state"] == REFUSED and "disks" not in status
        time.sleep(_POLL_S)
