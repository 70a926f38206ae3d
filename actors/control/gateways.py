"""Start, scale and stop the HTTP gateways of a running cluster. All functions block, and are idempotent.

Each zone has `gateway.count` of them, or as many as `timetier scale` has set. They are no nodes: the topology does not
list them, and the cluster serves without them. So only `timetier up` starts them, and `start_cluster` does not.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.base.status.actors import SERVING, ActorStatus
from ...cluster.base.status.gateways import GatewayStatus
from ...cluster.base.status.router import RouterStatus
from ...cluster.base.status.scaling import ActorChanges
from ...cluster.model.config.model import Config
from ...cluster.model.config.placement import NodePlace, selector
from ..lifecycle.actor_calls import (
    CALL_S,
    call_actor,
    cluster_python,
    running_router,
    start_actor,
    stop_actors,
    wait_until_gone,
)
from ..monitoring.status import gateway_statuses
from ..runtime.actor_classes import remote_class
from ..runtime.environments import pin_options
from ..runtime.names import AWAY, FINAL_STATES, STARTING, gateway_name, place_of_gateway
from ..runtime.ray_nodes import ON_THE_HEAD
from ..web.gateway_actor import GatewayActor, gateway_fingerprint

_POLL_S = 0.1
_THREADS = 4  # of an actor: it tells its status while it drains


class ScaledGateways(ActorChanges):
    """The result of `scale_gateways`."""

    gateways: list[GatewayStatus]


def start_gateways(namespace: str = "timetier", timeout_s: float = 600.0) -> list[GatewayStatus]:
    """Run as many gateways as the cluster should have; return the status of each. Raises Unavailable for the Router."""
    create_gateways(namespace)
    return wait_for_gateways(namespace, timeout_s)


def scale_gateways(namespace: str, count: int, timeout_s: float) -> ScaledGateways:
    """Set the number of gateways in each zone. Return the status of all `gateways`, and those `added` and `removed`."""
    call_actor(running_router(namespace), "set_gateways", count)
    changes = create_gateways(namespace)
    return {"gateways": wait_for_gateways(namespace, timeout_s), **changes}


def create_gateways(namespace: str, *, retry: bool = True) -> ActorChanges:
    """Drain and stop surplus gateways, and create missing ones without waiting. Return those `added` and `removed`.

    `retry`: also replace those that will never serve, since the cause may be gone.
    """
    router = running_router(namespace)
    config = Config.from_json(call_actor(router, "config"))
    wanted = wanted_gateways(router, config)
    running = gateway_statuses(namespace, config.zones)
    surplus = [name for name in running if name not in wanted]
    failed = [name for name, state in running.items() if retry and state["state"] in FINAL_STATES - {SERVING}]
    stop_actors(namespace, {*surplus, *failed})
    wait_until_gone(namespace, {*surplus, *failed}, time.monotonic() + CALL_S)
    for name in wanted:
        start_gateway(name, namespace, config)
    return {"added": [name for name in wanted if name not in running], "removed": surplus}


def wanted_gateways(router: Any, config: Config) -> list[str]:
    zones, count = config.zones, gateway_count(router, config)
    return [gateway_name(zone, n) for zone in (zones.names if zones else [""]) for n in range(count)]


def start_gateway(name: str, namespace: str, config: Config, *, keeps_port: bool = False) -> None:
    """Create a gateway unless it exists, without waiting. `keeps_port`: it takes the place of one that has served."""
    place = NodePlace(place_of_gateway(name)[0])
    where: dict[str, Any] = {"resources": ON_THE_HEAD}
    if config.zones is not None:
        where = {"label_selector": selector(config.zones, place)}
    arguments = name, namespace, str(config.data_dir), keeps_port
    start_actor(GatewayActor, name, namespace, *arguments, max_concurrency=_THREADS, **where)


def start_stand_in(name: str, namespace: str, config: Config, ray_node: str) -> Any:
    """Create a gateway that takes the port of this one as soon as it is free. It ends with this process."""
    there = NodeAffinitySchedulingStrategy(ray_node, soft=False)
    options = {"scheduling_strategy": there, "max_concurrency": _THREADS, **pin_options(cluster_python(namespace))}
    return remote_class(GatewayActor).options(num_cpus=0, **options).remote(name, namespace, str(config.data_dir), True)


def waits_for_port(state: ActorStatus) -> bool:
    """Return whether a gateway is ready to serve, except that another process still has its port."""
    return state["state"] == STARTING and state["reason"].startswith("can't listen")


def wait_for_gateways(namespace: str, timeout_s: float) -> list[GatewayStatus]:
    """Wait until each gateway serves, never will, or has no machine, or until the time is up. Return their status."""
    deadline = time.monotonic() + timeout_s
    zones = Config.from_json(call_actor(running_router(namespace), "config")).zones
    while True:
        found = list(gateway_statuses(namespace, zones).values())
        if all(one["state"] in {*FINAL_STATES, AWAY} for one in found) or time.monotonic() > deadline:
            return found
        time.sleep(_POLL_S)


def gateway_count(router: Any, config: Config) -> int:
    """Return the number of gateways that each zone should have."""
    status: RouterStatus = call_actor(router, "status")
    count = status.get("gateways")
    return config.gateway.count if count is None else count


def older_gateways(states: Mapping[str, GatewayStatus], config: Config) -> list[str]:
    """Return the gateways that run with another configuration than this one."""
    current = gateway_fingerprint(config)
    return [name for name, state in states.items() if state.get("config", current) != current]
