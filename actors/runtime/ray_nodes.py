"""The machines of the connected Ray: their labels, and which of them an actor must run on."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.model.config.placement import NodePlace, how_to_start, machines_of, selector
from .ray_internals import HEAD_RESOURCE, uses_client

if TYPE_CHECKING:
    from ...cluster.model.config.model import NetworkConfig, ZonesConfig

ON_THE_HEAD: dict[str, float] = {HEAD_RESOURCE: 0.001}
"""Resource that only Ray's head node has: an actor that requires it is started and restarted only there."""


class Machine(NamedTuple):
    """A live Ray node."""

    address: str
    labels: Mapping[str, str]
    is_head: bool


def live_machines() -> dict[str, Machine]:
    """Return the machines that Ray counts as alive, by the ids of their Ray nodes."""
    list_nodes: Any = ray.nodes
    return {
        node["NodeID"]: Machine(node["NodeManagerAddress"], node["Labels"], HEAD_RESOURCE in node["Resources"])
        for node in list_nodes()
        if node["Alive"]
    }


def own_machine() -> str:
    """Return the id of this actor's Ray node; "" in any other process, which may see other disks than its Ray node."""
    return str(ray.get_runtime_context().get_node_id()) if not uses_client() and own_actor_id() else ""


def preferring(machine: str, labels: Mapping[str, str]) -> dict[str, Any]:
    """Return the options that keep an actor on a Ray node while that lives, and afterwards on any with these labels."""
    there = NodeAffinitySchedulingStrategy(machine, soft=True)
    # One byte: Ray places an actor that asks for no resource at random, whatever it prefers.
    return {"scheduling_strategy": there, "label_selector": dict(labels), "memory": 1}


def alive_machines(zones: ZonesConfig | None) -> list[NodePlace]:
    """Return the machines of the zones that have a live Ray node. Ray detects a dead one within about 15 s."""
    if zones is None:
        return []
    return machines_of(zones, [machine.labels for machine in live_machines().values()])


def why_away(zones: ZonesConfig, place: NodePlace, alive: list[NodePlace]) -> str | None:
    """Return why no actor can run in `place`, or None if it has a live Ray node."""
    if any(place.zone == machine.zone and place.host in ("", machine.host) for machine in alive):
        return None
    where = f"zone {place.zone}" + (f", machine {place.host}," if place.host else "")
    return f"{where} has no live Ray node; waiting for one: {how_to_start(selector(zones, place))}"


def own_host(network: NetworkConfig) -> str:
    """Return the address that an actor listens on: the configured one, or that of its Ray node."""
    if network.tcp_host != "auto":
        return network.tcp_host
    util: Any = ray.util
    found: str = util.get_node_ip_address()
    return found


def ray_session() -> str:
    """Return the session name of the connected Ray, which changes when its head starts without a control store."""
    if not ray.is_initialized():  # else asking would start a Ray
        raise RuntimeError("this process is not connected to Ray")
    return str(ray.get_runtime_context().get_session_name())


def own_actor_id() -> str | None:
    """Return Ray's id of the actor that this process runs; None if it runs none."""
    found: str | None = ray.get_runtime_context().get_actor_id() if ray.is_initialized() else None
    return found


def was_restarted() -> bool:
    """Return whether this process is an actor that Ray has restarted: its arguments are those of its first start."""
    return bool(own_actor_id() and ray.get_runtime_context().was_current_actor_reconstructed)


def nodes_away(zones: ZonesConfig | None, places: Mapping[str, NodePlace]) -> dict[str, str]:
    """Return the nodes whose place has no live Ray node, each with the reason."""
    if zones is None:
        return {}
    alive = alive_machines(zones)
    reasons = {node: why_away(zones, place, alive) for node, place in places.items()}
    return {node: reason for node, reason in reasons.items() if reason is not None}
