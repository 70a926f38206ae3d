"""The status of a cluster and the progress of rebalancing, for `timetier status` and the dashboard.

All functions block. The state and the alarms are derived from the actors' reports in `alarms.py`.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import ray

from ...cluster.base.node_names import ROUTER, is_node, tier_of
from ...cluster.base.status.actors import ActorStatus, NamedProcess, ProcessInfo
from ...cluster.base.status.cluster import ClusterStatus, GroupStore
from ...cluster.base.status.gateways import GatewayStatus
from ...cluster.base.status.nodes import NodeStatus, is_node_status
from ...cluster.base.status.router import RouterGreeting, RouterStatus
from ...cluster.base.status.scaling import AutoscalerStatus, BlockMoveStatus, BucketMoveStatus
from ...cluster.base.status.storage import STALLED
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.errors import TimeTierError
from ...cluster.model.config.model import Config, ZonesConfig
from ...cluster.model.config.placement import NodePlace
from ...cluster.model.placement.cold_placement import name_of
from ...cluster.model.placement.cold_rebalancing import describe_cold
from ...cluster.model.placement.rebalancing import describe, moving_buckets
from ...cluster.model.placement.routing import Routing
from ...cluster.model.placement.topology import Topology
from ...cluster.model.placement.topology_codec import decode_topology
from ...cluster.version import check_version
from ..lifecycle.actor_calls import call_actor, current_topology, find_actor, running_actors, running_router
from ..runtime.names import AUTOSCALER, AWAY, BLOCK_MOVER, CHANGE_LOCK, DASHBOARD, MOVER, is_gateway, place_of_gateway
from ..runtime.ray_nodes import nodes_away
from ..runtime.ray_session import connect_ray
from .alarms import alarms_of, state_of
from .availability import absent_status, groups_of, outages_of
from .frozen_disks import frozen_disks
from .group_sizes import notes_on_sizes
from .machine_notes import machine_notes
from .node_ends import actor_processes, node_ends
from .versions import versions_of

STATUS_S = 10.0
# The time-out for a node whose place has no Ray node. Only a process that has outlived its raylet could respond.
_AWAY_S = 0.05
_ASK_S = 2.0
_SILENT = "no response"

logger = logging.getLogger(__name__)


def cluster_status(
    namespace: str = "timetier",
    *,
    max_wait_s: float = STATUS_S,
    data_dir: Path | None = None,
) -> ClusterStatus:
    """Ask all actors for their status, and derive the state, the alarms and the outages of the cluster.

    An actor that does not respond within `max_wait_s` seconds is `unreachable`, or `stalled` if its disk hangs. A node
    whose zone or machine has no live Ray node is `away`. If the Router does not respond, only running nodes are listed.
    `data_dir`: where to look for disks that hang if no actor is left to say where the data are.

    It works wherever a client does. Raises ConfigError for a cluster of a more distant release.
    """
    connect_ray()
    helpers = (MOVER, BLOCK_MOVER, AUTOSCALER, DASHBOARD)  # they don't always run
    actors = running_actors(namespace)
    running = [name for name in actors if name not in helpers and not is_gateway(name)]
    router = find_actor(ROUTER, namespace)
    topology: Topology | None = None
    zones: ZonesConfig | None = None
    follows_load = False
    places: dict[str, NodePlace] = {}
    if router is not None and _responds(router, max_wait_s):
        try:
            topology, places = current_topology(router, max_wait_s), call_actor(router, "places", timeout_s=max_wait_s)
            config = Config.of_running_cluster(call_actor(router, "config", timeout_s=max_wait_s))
            zones, follows_load = config.zones, config.cache.follows_load
            data_dir = Path(config.data_dir)
        except TimeTierError:
            topology = None  # the Router's own status has the reason
    expected = [] if topology is None else topology.node_names()
    if follows_load:  # nodes that are being added or removed are not failures
        running = [name for name in running if tier_of(name) != "cache"]
    names = [*expected, *(name for name in running if name not in {*expected, ROUTER})]
    gateways = _gateway_places(actors)
    places |= gateways
    away = nodes_away(zones, places)
    states = actor_statuses(namespace, [ROUTER, *[AUTOSCALER] * follows_load, *names, *gateways], away, max_wait_s)
    _name_silent_processes(namespace, states)
    _name_frozen_disks(namespace, states, data_dir, max_wait_s)
    for name, ends in node_ends(namespace).items():
        if name in states:
            states[name] = {**states[name], **ends}
    for name, place in places.items():
        if name in states:  # nodes may have been admitted since the topology was read
            states[name] |= {"zone": place.zone, "host": place.host}
    router_status = cast("RouterStatus", states[ROUTER])
    autoscaler = cast("AutoscalerStatus | None", states.get(AUTOSCALER))
    nodes = [cast("NodeStatus", states[name]) for name in names]
    topology = topology or _topology_of_nodes(namespace, nodes, max_wait_s)
    helping = _helper_facts(namespace, [name for name in helpers if name in actors and name not in states])
    serving = [cast("GatewayStatus", states[name]) for name in gateways]
    found = assess(router_status, nodes, autoscaler, topology, serving, helping)
    others: list[NamedProcess] = [*(state for name, state in states.items() if name != ROUTER), *helping]
    found["versions"] = versions_of(router_status, others, is_changing=find_actor(CHANGE_LOCK, namespace) is not None)
    found["notes"] = [*machine_notes(namespace, found), *notes_on_sizes(nodes)]
    return {"namespace": namespace, **found, "state": found["state"] if running else "down"}


def _name_silent_processes(namespace: str, states: Mapping[str, ActorStatus]) -> None:
    """Add pid and machine to the actors that hang, since the operator may have to kill them."""
    silent = {name for name, state in states.items() if state["reason"].startswith(_SILENT)}
    for name, (pid, machine) in actor_processes(namespace).items() if silent else ():
        if name in silent and pid:
            states[name]["pid"], states[name]["machine"] = pid, machine


def _name_frozen_disks(
    namespace: str, states: Mapping[str, ActorStatus], data_dir: Path | None, max_wait_s: float
) -> None:
    """Change the state of the actors that are silent because of their disks."""
    silent = [name for name in (ROUTER, *filter(is_node, states)) if states[name]["reason"].startswith(_SILENT)]
    folders = (Path(one["folder"]).parent for one in states.values() if is_node_status(one) and "folder" in one)
    if silent and (data_dir := next(folders, data_dir)):
        for name, reason in frozen_disks(namespace, data_dir, silent, min(max_wait_s, STATUS_S)).items():
            states[name].update({"state": STALLED, "reason": reason})


def node_statuses(namespace: str, names: Iterable[str], away: Mapping[str, str] | None = None) -> dict[str, NodeStatus]:
    """Return the `actor_statuses` of actors that are known to be nodes."""
    return cast("dict[str, NodeStatus]", actor_statuses(namespace, names, away))


def gateway_statuses(namespace: str, zones: ZonesConfig | None) -> dict[str, GatewayStatus]:
    """Return the status of each gateway that was started, by name."""
    places = _gateway_places(running_actors(namespace))
    states = cast("dict[str, GatewayStatus]", actor_statuses(namespace, places, nodes_away(zones, places)))
    return {name: {**states[name], "zone": place.zone} for name, place in places.items()}


def _gateway_places(actors: Iterable[str]) -> dict[str, NodePlace]:
    names = sorted(filter(is_gateway, actors), key=place_of_gateway)
    return {name: NodePlace(place_of_gateway(name)[0]) for name in names}


def assess(
    router: RouterStatus,
    nodes: list[NodeStatus],
    autoscaler: AutoscalerStatus | None,
    topology: Topology | None,
    gateways: Sequence[GatewayStatus] = (),
    helpers: Sequence[NamedProcess] = (),
) -> ClusterStatus:
    """Return the actors' reports together with what follows from them: `state`, `alarms` and `outages`."""
    stores = [GroupStore(group=group.number, url=group.url) for group in groups_of(nodes, topology) if group.url]
    return {
        "state": state_of(router, nodes, topology),
        "alarms": alarms_of(router, nodes, autoscaler, topology, gateways, helpers),
        "outages": outages_of(router, nodes, topology),
        "router": router,
        "nodes": nodes,
        "gateways": list(gateways),
        "autoscaler": autoscaler,
        "object_stores": stores,
        "helpers": list(helpers),
    }


def _topology_of_nodes(namespace: str, nodes: list[NodeStatus], timeout_s: float) -> Topology | None:
    """Return the newest topology that any node has. While the Router is away, it shows which nodes are missing."""
    newest = max((node for node in nodes if "epoch" in node), key=lambda node: node["epoch"], default=None)
    handle = None if newest is None else find_actor(newest["node"], namespace)
    if handle is None:
        return None
    try:
        return decode_topology(call_actor(handle, "known_topology", timeout_s=timeout_s, who="a node"))
    except TimeTierError as error:
        logger.info("no topology is known: %s", error.message)
        return None


def _responds(router: Any, timeout_s: float) -> bool:
    """Return whether the Router responds. Raises ConfigError if its release is too distant from this one."""
    try:
        hello: RouterGreeting = call_actor(router, "hello", timeout_s=timeout_s)
    except TimeTierError:
        return False
    check_version(hello, is_client=True)
    return True


def _helper_facts(namespace: str, names: Iterable[str]) -> list[NamedProcess]:
    """Return the `process_facts` of the named actors, leaving out any that don't respond quickly."""
    found: list[NamedProcess] = []
    for name in names:
        if (handle := find_actor(name, namespace)) is not None:
            with contextlib.suppress(TimeTierError):
                facts: ProcessInfo = call_actor(handle, "process_facts", timeout_s=_ASK_S, who=name)
                found.append({"node": name, **facts})
    return found


def actor_statuses(
    namespace: str, names: Iterable[str], away: Mapping[str, str] | None = None, max_wait_s: float = STATUS_S
) -> dict[str, ActorStatus]:
    """Return the status of each named actor, requested concurrently.

    `away`: nodes whose place has no live Ray node, with the reason; these are not waited for.
    """
    found: dict[str, ActorStatus] = {}
    pending: dict[str, Any] = {}
    absent = away or {}
    for name in names:
        handle = find_actor(name, namespace)
        if handle is not None:
            pending[name] = handle.status.remote()
        elif name not in absent:
            found[name] = absent_status(name)
        else:
            found[name] = {"node": name, "state": AWAY, "reason": absent[name]}
    deadline = time.monotonic() + max_wait_s
    for name in sorted(pending, key=lambda name: name in absent):
        left_s = _AWAY_S if name in absent else max(0.05, deadline - time.monotonic())
        try:
            found[name] = ray.get(pending[name], timeout=left_s)
        except ray.exceptions.RayError as error:
            late = isinstance(error, ray.exceptions.GetTimeoutError)
            reason = f"{_SILENT} within {max_wait_s:.0f} s" if late else root_cause(error)
            found[name] = {"node": name, "state": "unreachable", "reason": reason}
            if name in absent:
                found[name] |= {"state": AWAY, "reason": absent[name]}
    return found


def rebalancing_status(namespace: str = "timetier") -> BucketMoveStatus:
    """Return the progress of the last change of the number of storage groups; `state` is "none" if there was none."""
    router = running_router(namespace)
    topology = current_topology(router)
    rebalancing = topology.rebalancing
    if rebalancing is None:
        return {"state": "none", "storage_groups": topology.storage_groups}
    progress: BucketMoveStatus | None = None if rebalancing.done else _progress_of(MOVER, namespace)
    if progress:
        return progress
    static_map = Routing(topology).static_map
    return describe(rebalancing, len(moving_buckets(static_map, rebalancing.low, rebalancing.high)))


def cold_rebalancing_status(namespace: str = "timetier") -> BlockMoveStatus:
    """Return the progress of the last change of the number of cold groups; `state` is "none" if there was none."""
    router = running_router(namespace)
    topology = current_topology(router)
    rebalancing = topology.cold_rebalancing
    if rebalancing is None:
        return _with_stores({"state": "none", "cold_groups": topology.cold_groups}, topology)
    progress: BlockMoveStatus | None = _progress_of(BLOCK_MOVER, namespace) if rebalancing.is_under_way else None
    recorded = describe_cold(rebalancing)
    return _with_stores(progress | recorded if progress else recorded, topology)


def _with_stores(move: BlockMoveStatus, topology: Topology) -> BlockMoveStatus:
    """Add where the blocks move to and from, if an object store is involved."""
    goal, rebalancing = topology.goal_prefix, topology.cold_rebalancing
    before = goal if rebalancing is None else topology.prefix_of(rebalancing.before_start)
    return {**move, "store": name_of(goal), "from_store": name_of(before)} if goal or before else move


def _progress_of(mover: str, namespace: str) -> Any:
    """Return the status of a mover; None if it does not run or respond."""
    handle = find_actor(mover, namespace)
    try:
        return None if handle is None else call_actor(handle, "status", timeout_s=_ASK_S, who=f"the {mover}")
    except TimeTierError as error:
        logger.info("%s", error.message)
        return None
