"""Start and stop a cluster: the Router and one actor per node, each with a name, in one Ray namespace.

Both are idempotent: running actors are found by name and left unchanged. All functions block.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import ray

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.actors import SERVING_STATES
from ...cluster.base.status.cluster import ClusterStatus
from ...cluster.base.status.router import RouterGreeting
from ...cluster.errors import ConfigError, TimeTierError, Unavailable
from ...cluster.infra.folders.folder_identity import Refused
from ...cluster.model.config.connections import MOST_CONNECTIONS
from ...cluster.model.config.model import Config
from ...cluster.operations.router.expiry_guard import Confirm, refuse
from ...cluster.version import check_version, describe_forced_upgrade
from ..lifecycle.actor_calls import (
    CALL_S,
    STOP_S,
    call_actor,
    current_topology,
    find_actor,
    kill_actors,
    running_actors,
    start_actor,
    stop_actors,
    wait_until_gone,
)
from ..lifecycle.node_lifecycle import REPORT_EVERY_S, Progress, node_spec, start_node, wait_until_ready
from ..lifecycle.node_machines import NodeMachines, refuse_new_cluster_on_several_machines
from ..monitoring.node_ends import revive_stranded
from ..monitoring.status import STATUS_S, actor_statuses, cluster_status
from ..router.actor import Router
from ..router.copies import Copies
from ..router.sink_jobs import stop_sink_jobs
from ..router.startup import RETRY_S
from ..router.storage_access import StorageAccess
from ..runtime import ray_internals
from ..runtime.actor_classes import CONCURRENT_CALLS
from ..runtime.environments import last_pinned_python, own_environment, pin_options, read_record
from ..runtime.names import AWAY, FINAL_STATES, is_gateway
from ..runtime.ray_nodes import ON_THE_HEAD, alive_machines, nodes_away
from ..runtime.ray_session import connect_ray
from ..scaling.autoscaler import start_autoscaler, stop_autoscaler
from ..scaling.block_mover import start_block_mover
from ..scaling.bucket_mover import start_bucket_mover
from .environment_check import check_environment
from .policy_changes import apply_stricter_policies, lacks_only_stricter_policies
from .running_config import refuse_another


def start_cluster(
    config: Config | None,
    *,
    namespace: str | None = None,
    data_dir: Path | None = None,
    timeout_s: float = 600.0,
    progress: Progress | None = None,
    one_machine: bool = False,
    from_survivors: bool = False,
    confirm: Confirm | None = refuse,
) -> ClusterStatus:
    """Start the Router and the nodes that are not running, and wait until every node serves. Starts no gateways.

    `config` None: the configuration that the data folder was created with, or the default in a new one; this requires
    `data_dir`. `namespace`, `data_dir` default to those of `config`. Returns `cluster_status`. Raises Refused,
    Unavailable or ConfigError, with the node and its reason.

    With zones, a new cluster is created only if each zone has a live Ray node. Later, nodes of a zone without one are
    created anyway, so that they start when it returns; Unavailable lists them at the end. Without zones, a new cluster
    lives on Ray's head; if Ray has further machines, `one_machine` has to confirm that. `from_survivors`: see `Copies`.

    `confirm`: see `guard_expiry`. If it raises, the cluster serves, and those tables keep their policies.
    """
    if config is None and data_dir is None:
        raise ConfigError("config, data_dir: pass at least one of them")
    has_zones = config is not None and config.zones is not None
    if one_machine and has_zones:
        raise ConfigError("--one-machine contradicts the configuration's zones: leave out one of them")
    folder = (data_dir or Path(config.data_dir if config else ".")).expanduser().absolute()
    cluster_namespace = namespace or (config.namespace if config else "timetier")
    if config is not None:
        config = config.model_copy(update={"namespace": cluster_namespace, "data_dir": folder})
    deadline = time.monotonic() + timeout_s
    report = progress or (lambda done, total, what: None)
    connect_ray(data_dir=folder)
    ray_internals.check(ray_internals.StartupPhase.CLUSTER)
    revive_stranded(cluster_namespace)
    if not (has_zones or one_machine) and find_actor(ROUTER, cluster_namespace) is None:
        refuse_new_cluster_on_several_machines(folder)
    router = _start_router(cluster_namespace, folder, config, deadline, report, from_survivors=from_survivors)
    running_config = call_actor(router, "config")
    topology = current_topology(router)
    places = call_actor(router, "places")
    zones = Config.from_json(running_config).zones
    names = topology.node_names()
    away = nodes_away(zones, places)
    _remove_refused(cluster_namespace, [name for name in names if name not in away], deadline)
    machines = NodeMachines(cluster_namespace, running_config)
    nodes = {
        name: start_node(node_spec(name, cluster_namespace, running_config), zones, places.get(name), machines=machines)
        for name in names
    }
    if topology.rebalancing is not None and topology.rebalancing.is_under_way:
        start_bucket_mover(cluster_namespace)
    if topology.cold_rebalancing is not None and topology.cold_rebalancing.is_under_way:
        start_block_mover(cluster_namespace)
    if Config.from_json(running_config).cache.follows_load:
        start_autoscaler(cluster_namespace)
    wait_until_ready(nodes, away, topology.cluster_id, deadline, report, cluster_namespace)
    await_conversion(router, max(CALL_S, deadline - time.monotonic()), lambda text: report(0, 1, text))
    if config is not None:
        apply_stricter_policies(router, config, confirm)
    return cluster_status(cluster_namespace, max_wait_s=max(STATUS_S, deadline - time.monotonic()))


def await_conversion(router: Any, timeout_s: float, tell: Callable[[str], None]) -> None:
    """Wait until an old cluster has no values in chunks, which counts would include. Else the Router keeps trying."""
    topology = current_topology(router)
    if not topology.began_without_chunks and topology.restoring is None and hasattr(router, "convert_chunks"):
        try:
            call_actor(router, "convert_chunks", timeout_s=timeout_s)
        except TimeTierError as error:
            tell(f"note: large values of an earlier release may not be converted yet: {error.message}")


def stop_cluster(namespace: str = "timetier") -> list[str]:
    """Stop the actors of this cluster and its sink, and nothing else; data is kept.

    Return the sorted names of the actors that ran. Raises Unavailable when one does not end.

    This must work on a cluster of an earlier version, too, since that is how it is upgraded. So it relies only on
    the actors' names and `stop`, and passes no arguments.
    """
    connect_ray()
    names = running_actors(namespace)
    stop_autoscaler(namespace)  # first, since it starts nodes
    stop_actors(namespace, filter(is_gateway, running_actors(namespace)))  # their last requests need the nodes
    _interrupt_sink(namespace)  # before its nodes go, which would make it fail
    names = sorted({*names, *running_actors(namespace)})
    stop_actors(namespace, names)
    kill_actors(namespace, running_actors(namespace), time.monotonic() + CALL_S)  # a node may just have moved
    wait_until_gone(namespace, names, time.monotonic() + CALL_S)
    stop_sink_jobs(namespace, time.monotonic() + CALL_S)
    return names


def _interrupt_sink(namespace: str) -> None:
    router = find_actor(ROUTER, namespace)
    if router is not None:
        with contextlib.suppress(TimeTierError):  # it may hang, or lack this call: `stop_sink_jobs` finds the jobs
            call_actor(router, "interrupt_sink", timeout_s=STOP_S)


def create_router(
    namespace: str, folder: Path, config: Config | None, python: str, *, from_survivors: bool = False
) -> Any:
    """Create the Router unless it exists, and return its handle immediately. `python`: see `pin_options`."""
    wanted = None if config is None else config.to_json(as_given=True)
    machines = alive_machines(None if config is None else config.zones)
    # On the head: its own file is there, and Ray does not work without the head anyway.
    options = {"max_concurrency": CONCURRENT_CALLS + MOST_CONNECTIONS, "resources": ON_THE_HEAD}
    copies = partial(Copies, from_survivors=True) if from_survivors else Copies
    arguments = namespace, str(folder), wanted, machines, StorageAccess, copies
    return start_actor(Router, ROUTER, namespace, *arguments, **options, **pin_options(python))


def _python_for_router(namespace: str, folder: Path, deadline: float) -> str:
    """Return the environment of a Router that is missing: after an upgrade, Ray's own has an earlier release.

    A running cluster keeps its environment. A stopped one gets that of this process.
    """
    if running_actors(namespace):
        return last_pinned_python(folder)
    own, last = own_environment(), read_record(folder)
    if last is None or (not last.is_pinned and last.former is None and last.current.version == own.version):
        return ""
    check_environment(own, None, deadline - time.monotonic())
    return own.python


def _start_router(
    namespace: str,
    folder: Path,
    config: Config | None,
    deadline: float,
    report: Progress,
    *,
    from_survivors: bool = False,
) -> Any:
    router = find_actor(ROUTER, namespace)
    if from_survivors and router is not None and _greet(router, deadline, report).get("waits"):
        kill_actors(namespace, [ROUTER], deadline)
        router = None
    existed = router is not None
    if not existed:
        python = _python_for_router(namespace, folder, deadline)
        router = create_router(namespace, folder, config, python, from_survivors=from_survivors)
    hello = _greet(router, deadline, report)
    reported_at = 0.0
    while hello.get("waits") and (left_s := deadline - time.monotonic()) > 2 * RETRY_S:
        if time.monotonic() > reported_at + REPORT_EVERY_S:
            report(0, 1, f"waiting up to {left_s:.0f} s: {hello['reason']}")
            reported_at = time.monotonic()
        time.sleep(RETRY_S)
        hello = _greet(router, deadline, report)
    if hello["reason"]:
        if not (existed and hello.get("waits")):  # else a running cluster needs it as soon as the machines are back
            ray.kill(router, no_restart=True)
            wait_until_gone(namespace, [ROUTER], deadline + CALL_S)
        raise (Unavailable if hello.get("waits") else Refused)(f"router: {hello['reason']}")
    if not existed and (former := hello.get("raised_from")):
        report(0, 1, f"note: {describe_forced_upgrade(former)}")
    if existed:
        running = Config.from_json(call_actor(router, "config"))
        if Path(running.data_dir) != folder:
            if not Path(running.data_dir).exists():
                raise ConfigError(
                    f"{folder} was moved from {running.data_dir} while its cluster was running: run "
                    "`timetier down`, then `timetier up`"
                )
            raise ConfigError(
                f"the cluster of namespace {namespace!r} runs in {running.data_dir}, not in {folder}: pass that "
                "folder, or choose another namespace"
            )
        if config is not None and not lacks_only_stricter_policies(router, running, config):
            refuse_another(router, running, config)
    return router


def _greet(router: Any, deadline: float, report: Progress) -> RouterGreeting:
    """Return the Router's `hello`. Raises Unavailable, and ConfigError if it runs another version."""
    greeting = router.hello.options(max_task_retries=-1).remote()  # else it fails at once while the Router restarts
    while (left_s := deadline - time.monotonic()) > REPORT_EVERY_S:
        if ray.wait([greeting], timeout=REPORT_EVERY_S)[0]:
            break
        report(0, 1, f"waiting for the Router, up to {left_s:.0f} s")
    hello: RouterGreeting = call_actor(router, "hello", timeout_s=max(1.0, left_s))
    check_version(hello)
    return hello


def _remove_refused(namespace: str, names: Iterable[str], deadline: float) -> None:
    """Kill running nodes that can't serve where they are, so that they are started again: the cause may be fixed."""
    states = actor_statuses(namespace, names)
    refused = [name for name, state in states.items() if state["state"] in {AWAY, *FINAL_STATES} - SERVING_STATES]
    kill_actors(namespace, refused, deadline)
