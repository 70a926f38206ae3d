"""Start node actors and wait until they serve; drain and stop those that leave the cluster. All functions block.

These steps are shared by the commands in `control/` and the actors in `scaling/`. Each is idempotent.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import ray

from ...cluster.base.node_names import ROUTER, NodeName, in_tiers, is_node, tier_of
from ...cluster.base.status.actors import SERVING_STATES
from ...cluster.base.status.nodes import NodeStatus, StartOutcome
from ...cluster.base.status.scaling import ActorChanges
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.errors import ConfigError, TimeTierError, Unavailable
from ...cluster.model.config.model import Config, ZonesConfig
from ...cluster.model.config.placement import NodePlace
from ...cluster.model.placement.topology import Topology
from ...cluster.version import check_version
from ..nodes.node_actor import NodeSpec
from ..runtime.actor_classes import CONCURRENT_CALLS
from ..runtime.names import by_reason
from ..runtime.ray_nodes import alive_machines, nodes_away
from .actor_calls import (
    CALL_S,
    call_actor,
    current_topology,
    find_actor,
    running_actors,
    running_router,
    start_actor,
    stop_actors,
    wait_until_gone,
)
from .node_machines import NodeMachines

Progress = Callable[[int, int, str], None]
"""Called with the number of ready nodes, the number of all nodes, and a progress message."""

REPORT_EVERY_S = 10.0  # how often `Progress` is called during a wait
DRAIN_S = 10.0  # after this time a node is stopped even if it still gets requests; its callers fail over
_QUIET_S = 0.5
_DRAIN_POLL_S = 0.1
_ASK_S = 2.0
_ADMIT_S = 120.0  # longer than the removal of nodes can take
_RESTART_POLL_S = 0.2
_SUCCESSOR_S = 10.0

logger = logging.getLogger(__name__)


# ---------------------------------------------------------------- starting


def admit(router: Any, method: str, count: int, *more: Any) -> tuple[str, Topology, dict[str, NodePlace]]:
    """Call one of the Router's `admit_` methods. Return configuration, topology, and the places of all nodes.

    Raises ConfigError if there is no room for them, InvalidRequest for an impossible number.
    """
    config = call_actor(router, "config")
    machines = alive_machines(Config.from_json(config).zones)
    places = call_actor(router, method, count, machines, *more, timeout_s=_ADMIT_S)
    return config, current_topology(router), places


def start_nodes(
    namespace: str,
    config: str,
    topology: Topology,
    names: Iterable[str],
    places: Mapping[str, NodePlace],
    deadline: float,
    progress: Progress | None = None,
) -> None:
    """Start nodes of a running cluster unless they run, and wait until all of them serve.

    Raises Unavailable, with the names and reasons of all nodes that do not.
    """
    zones = Config.from_json(config).zones
    machines = NodeMachines(namespace, config)
    nodes = {
        name: start_node(node_spec(name, namespace, config), zones, places.get(name), machines=machines)
        for name in names
    }
    away = {name: why for name, why in nodes_away(zones, places).items() if name in nodes}
    wait_until_ready(nodes, away, topology.cluster_id, deadline, progress, namespace)


def node_spec(name: str, namespace: str, config: str) -> NodeSpec:
    """Return the spec of a node's actor, without its zone."""
    _, group, number = NodeName.parse(name)
    return NodeSpec(name, group, number, namespace, config)


def start_node(
    spec: NodeSpec,
    zones: ZonesConfig | None,
    place: NodePlace | None,
    cpus: int = 0,
    machines: NodeMachines | None = None,
) -> Any:
    """Create the actor of a node unless it exists, and return its handle without waiting for it.

    Ray starts the actor on a Ray node of its place as soon as there is one that has `cpus` processors to reserve for
    it, and restarts it only in that place. `machines`: to share the search for folders among several nodes.
    """
    if (running := find_actor(spec.name, spec.namespace)) is not None:
        return running
    machines = machines or NodeMachines(spec.namespace, spec.config)
    return start_actor(
        _node_class(spec.name),
        spec.name,
        spec.namespace,
        replace(spec, zone="" if place is None else place.zone),
        max_concurrency=CONCURRENT_CALLS,
        num_cpus=cpus,
        **machines.options(spec.name, zones, place, cpus),
    )


def _node_class(name: str) -> type:
    """Return the actor class of a node. Only its own tier is imported: the autoscaler needs no RocksDB, for example."""
    if tier_of(name) == "storage":
        from ..nodes.storage import StorageNode

        return StorageNode
    if tier_of(name) == "cache":
        from ..nodes.cache import CacheNode

        return CacheNode
    from ..nodes.cold import ColdNode

    return ColdNode


def wait_until_ready(
    nodes: dict[str, Any],
    away: dict[str, str],
    cluster_id: str,
    deadline: float,
    progress: Progress | None,
    namespace: str = "",
) -> None:
    """Wait until all nodes serve, except those in `away`. `namespace`: where to find a node that has moved.

    Raises Unavailable, with the names and reasons of all nodes that do not serve.
    """
    progress = progress or (lambda done, total, what: None)
    max_wait_s = max(1.0, deadline - time.monotonic())
    waiting = {handle.settled.remote(max_wait_s): name for name, handle in nodes.items() if name not in away}
    failed = dict(away)
    ready = 0
    while waiting:
        left_s = max(0.1, deadline + 1.0 - time.monotonic())
        done, _ = ray.wait(list(waiting), timeout=min(left_s, REPORT_EVERY_S))
        if not done and left_s > REPORT_EVERY_S:
            progress(ready, len(nodes), f"waiting for {', '.join(sorted(waiting.values()))}, up to {left_s:.0f} s")
            continue
        if not done:
            failed.update(dict.fromkeys(waiting.values(), "it did not respond in time"))
            break
        name = waiting.pop(done[0])
        if (successor := _successor(done[0], name, namespace)) is not None:
            nodes = {**nodes, name: successor}
        if (successor is not None or _is_restarting(done[0])) and time.monotonic() < deadline:
            time.sleep(_RESTART_POLL_S)
            waiting[nodes[name].settled.remote(max(1.0, deadline - time.monotonic()))] = name
            continue
        reason = _why_not_ready(done[0], cluster_id)
        if reason is None:
            ready += 1
        else:
            failed[name] = reason
        progress(ready, len(nodes), f"{name} is ready" if reason is None else f"{name}: {reason}")
    if failed:
        reasons = by_reason(dict(sorted(failed.items())))
        raise Unavailable(f"{len(failed)} of {len(nodes)} nodes do not serve: {reasons}")


def _successor(answer: Any, name: str, namespace: str) -> Any:
    """Return the new actor of a node if a call failed because it has moved to its data; else None."""
    try:
        ray.get(answer)
    except ray.exceptions.RayError as error:
        deadline = time.monotonic() + _SUCCESSOR_S
        while namespace and "ray.kill" in str(error) and time.monotonic() < deadline:
            if (found := find_actor(name, namespace)) is not None or find_actor(ROUTER, namespace) is None:
                return found
            time.sleep(_RESTART_POLL_S)
    return None


def _is_restarting(answer: Any) -> bool:
    """Return whether a call failed because Ray is restarting the actor, such as on a machine that has come back."""
    try:
        ray.get(answer)
    except ray.exceptions.ActorUnavailableError:
        return True
    except ray.exceptions.RayError:
        pass  # `_why_not_ready` reports it
    return False


def _why_not_ready(answer: Any, cluster_id: str) -> str | None:
    try:
        found: StartOutcome = ray.get(answer)
        check_version(found)
    except ray.exceptions.RayError as error:
        return root_cause(error)
    except ConfigError as error:
        return error.message
    if found["state"] not in SERVING_STATES:
        return f"{found['state']}: {found['reason']}"
    if found["cluster_id"] != cluster_id:
        return (
            f"it holds data of cluster {found['cluster_id']}, but the Router belongs to cluster {cluster_id}: run "
            "`timetier down` and remove the folder `router`, so that it is recovered, or choose an empty data folder"
        )
    return None


# ---------------------------------------------------------------- the number of cache nodes


def set_cache_nodes(
    namespace: str, count: int, deadline: float, progress: Progress | None = None, *, cpus: int = 0
) -> ActorChanges:
    """Start or stop cache nodes until each storage group has `count`. Return the names `added` and `removed`.

    `cpus`: processors that Ray must have free for each added node, and keeps free for it. Raises the errors of
    `scale_cluster`; nodes that were started keep running then, see `stop_unpublished`.
    """
    router = running_router(namespace)
    config = call_actor(router, "config")
    topology = current_topology(router)
    zones = Config.from_json(config).zones
    places = call_actor(router, "admit_cache_nodes", count, alive_machines(zones))
    wanted = [(g, n) for g in range(topology.storage_groups) for n in range(count)]
    before = set(running_actors(namespace))
    nodes, chooser = {}, NodeMachines(namespace, config)
    for group, number in wanted:
        name = topology.cache_node(group, number)
        spec = node_spec(name, namespace, config)
        nodes[name] = start_node(spec, zones, places.get(name), cpus if number >= topology.cache_nodes else 0, chooser)
    away = {name: why for name, why in nodes_away(zones, places).items() if name in nodes}
    wait_until_ready(nodes, away, topology.cluster_id, deadline, progress, namespace)
    call_actor(router, "publish_cache_nodes", count, topology.storage_groups)
    return {"added": sorted(nodes.keys() - before), "removed": stop_unpublished(namespace, deadline)}


def stop_unpublished(namespace: str, deadline: float) -> list[str]:
    """Stop the cache nodes that are not in the published topology. Return their names.

    Nodes of groups that are being added or removed are left alone. Raises Unavailable if a node does not stop.
    """
    router = running_router(namespace)
    topology = current_topology(router)
    nodes = map(NodeName.parse, in_tiers(running_actors(namespace), "cache"))
    surplus = sorted(
        str(node) for node in nodes if node.number >= topology.cache_nodes and node.group < topology.storage_groups
    )
    _drain(namespace, surplus, deadline)
    _stop_nodes(namespace, surplus)
    call_actor(router, "forget_absent")
    return surplus


# ---------------------------------------------------------------- removing


def remove_surplus(namespace: str) -> list[str]:
    """Stop the nodes of groups that no longer belong to the cluster. Return their names.

    Their folders are renamed to end in `.removed-` and the time; storage nodes delete the data in them.

    Raises Unavailable if a node does not stop.
    """
    router = find_actor(ROUTER, namespace)
    if router is None:
        return []
    removal = secrets.token_hex(8)
    call_actor(router, "begin_removal", removal)  # before the topology is read
    try:
        return _stop_surplus(namespace, router)
    finally:
        call_actor(router, "end_removal", removal)


def _stop_surplus(namespace: str, router: Any) -> list[str]:
    topology = current_topology(router)
    hot = range(topology.storage_groups)
    groups = {"storage": hot, "cache": hot, "cold": topology.all_cold_groups}
    # Compare only the groups. In a group that stays, an unpublished cache node may be starting (`set_cache_nodes`).
    nodes = map(NodeName.parse, filter(is_node, running_actors(namespace)))
    surplus = [str(node) for node in nodes if node.group not in groups[node.tier]]
    _drain(namespace, in_tiers(surplus, "cache"), time.monotonic() + DRAIN_S)
    _stop_nodes(namespace, surplus, "retire")
    call_actor(router, "forget_absent")
    return surplus


def _drain(namespace: str, names: list[str], deadline: float) -> None:
    """Wait until the nodes have received no requests for `_QUIET_S`, but at most `DRAIN_S`."""
    deadline = min(deadline, time.monotonic() + DRAIN_S)
    handles = {name: found for name in names if (found := find_actor(name, namespace)) is not None}
    seen: dict[str, float] = {}
    quiet_since = time.monotonic()
    while handles and time.monotonic() < min(deadline, quiet_since + _QUIET_S):
        time.sleep(_DRAIN_POLL_S)
        present = {name: _request_count(handle) for name, handle in handles.items()}
        if present != seen:
            seen, quiet_since = present, time.monotonic()


def _request_count(node: Any) -> float:
    """Return the number of reads that a cache node was asked for so far; -1 if it does not respond."""
    try:
        status: NodeStatus = ray.get(node.status.remote(), timeout=_ASK_S)
    except ray.exceptions.RayError as error:
        logger.info("a node that is being removed does not respond: %s", error)
        return -1.0
    return float(status["figures"].get("requests", 0))


def _stop_nodes(namespace: str, names: list[str], method: str = "stop") -> None:
    """Stop nodes by calling `method`, and wait until they are gone. Raises Unavailable if a node does not stop."""
    stop_actors(namespace, names, method)
    try:
        wait_until_gone(namespace, names, time.monotonic() + CALL_S)
    except TimeTierError as error:
        raise Unavailable(
            f"{error.message}: they get no more requests; run `timetier scale` again to stop them"
        ) from None
