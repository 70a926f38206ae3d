"""The actor that adds cache nodes when the load rises, and removes them afterwards.

It exists only if `cache.nodes` in the configuration has bounds. Every second it asks the cache nodes how busy they are;
`cluster/operations/scaling/cache_load.py` decides, and `lifecycle/node_lifecycle.py` starts and stops nodes. No request
depends on this actor. While it is down, the number of cache nodes stays as it is.

Ray restarts it when it dies. A change that was under way is not continued: nodes that are not in the published
topology are stopped, and the load decides again.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from typing import Any

import ray

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.actors import SERVING, SERVING_STATES
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.base.status.scaling import ActorChanges, AutoscalerStatus, ScalingEvent
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import ConfigError, TimeTierError, Unavailable
from ...cluster.model.config.model import CacheRange, Config
from ...cluster.model.placement.topology import Topology
from ...cluster.operations.scaling.cache_load import LoadMonitor, LoopUsage, ScalingRules
from ..lifecycle.actor_calls import CALL_S, call_actor, current_topology, find_actor, start_actor, wait_until_gone
from ..lifecycle.node_lifecycle import set_cache_nodes, stop_unpublished
from ..runtime.actor_log import start_actor_log
from ..runtime.names import AUTOSCALER
from ..runtime.process_facts import with_process_facts
from ..runtime.processes import become_session_leader
from ..runtime.ray_nodes import ON_THE_HEAD

POLL_S = 1.0
_WITHIN_S = 3_600.0
START_S = 120.0  # the time-out for added nodes, during which Ray's own autoscaler may add a machine
CPUS = 1  # processors that Ray reserves for an added node
MAX_CHANGES = 20
_REPORT_S = 10.0  # the time-out for a status call; long enough for an overloaded node to respond
_TOPOLOGY_S = 10.0

logger = logging.getLogger(__name__)


class Autoscaler:
    """The actor `autoscaler` in the cluster's namespace.

    `start_s`: how long it waits for added nodes. If none could be added, it pauses for half of that.
    """

    def __init__(self, namespace: str, rules: ScalingRules | None = None, start_s: float = START_S) -> None:
        become_session_leader()
        self._namespace = namespace
        self._start_s = start_s
        self._monitor = LoadMonitor(rules or ScalingRules())
        self._bounds: CacheRange | None = None
        self._nodes: int | None = None
        self._load: float | None = None
        self._reason = self._alarm = ""
        self._changes: list[ScalingEvent] = []
        self._all_published = False  # whether every running cache node is known to be in the topology
        self._retry_s = 0.0
        self._one_at_a_time = asyncio.Lock()
        self._tasks = TaskRunner(AUTOSCALER)
        # An attempt may wait for the start of nodes, and for an operator's change before that.
        self._tasks.repeat("scaling", self._look, backoff=Backoff(POLL_S, POLL_S), within_s=_WITHIN_S)

    async def scale(self, cache_nodes: int, timeout_s: float) -> ActorChanges:
        """Set the number of cache nodes per storage group by hand, until the load changes it. Return what has changed.

        Raises InvalidRequest if it is outside the bounds, Unavailable when an added node does not serve in time.
        """
        deadline = time.monotonic() + timeout_s
        async with self._one_at_a_time:
            return await asyncio.to_thread(self._set, cache_nodes, deadline, "by hand")

    async def status(self) -> AutoscalerStatus:
        """Return the bounds, the current number of nodes, the load and the last changes."""
        bounds = self._bounds
        status: AutoscalerStatus = {
            "node": AUTOSCALER,
            "state": SERVING,
            "reason": self._reason,
            "pid": os.getpid(),
            "min": None if bounds is None else bounds.min,
            "max": None if bounds is None else bounds.max,
            "cache_nodes": self._nodes,
            "load": None if self._load is None else round(self._load, 3),
            "alarm": self._alarm,
            "tasks": self._tasks.status(),
            "changes": list(self._changes),
        }
        return with_process_facts(status)

    async def stop(self) -> None:
        self._tasks.cancel()

    async def _look(self) -> float:
        try:
            async with self._one_at_a_time:
                await asyncio.to_thread(self._adjust)
        except Exception as error:
            self._reason = root_cause(error)
            if isinstance(error, TimeTierError):
                logger.info("the number of cache nodes stays: %s", self._reason)
            raise
        return POLL_S

    def _adjust(self) -> None:
        """Measure the load, and change the number of nodes if needed."""
        router = self._router()
        if self._bounds is None:
            config = Config.from_json(call_actor(router, "config"))
            start_actor_log(config.data_dir, AUTOSCALER)
            self._bounds = config.cache.bounds
        bounds = self._bounds
        topology = current_topology(router, _TOPOLOGY_S)
        nodes = self._nodes = topology.cache_nodes
        if topology.rebalancing is not None and not topology.rebalancing.done:
            self._monitor.forget()
            self._reason = "waits until the number of storage groups no longer changes"
            return
        if not self._all_published:
            stop_unpublished(self._namespace, time.monotonic() + self._start_s)
            self._all_published = True
        self._monitor.take(time.monotonic(), self._usages(topology))
        self._load = self._monitor.load(nodes)
        self._reason = ""
        wanted = self._monitor.wanted(nodes, bounds.min, bounds.max)
        if wanted <= nodes:
            self._alarm, self._retry_s = "", 0.0
        if wanted < nodes:
            self._set(wanted, time.monotonic() + self._start_s, "low load")
        elif wanted > nodes and time.monotonic() >= self._retry_s:
            self._add(nodes, wanted)

    def _add(self, nodes: int, wanted: int) -> None:
        """Add as many nodes as Ray has room for, up to `wanted`. If no node fits, raise the alarm and pause."""
        try:
            self._set(wanted, time.monotonic() + self._start_s, "high load")
            return
        except (ConfigError, Unavailable) as error:
            reason = error.message
        fitting = self._serving(nodes, wanted)
        if fitting > nodes:
            self._set(fitting, time.monotonic() + self._start_s, "high load")
            return
        stop_unpublished(self._namespace, time.monotonic() + self._start_s)
        self._all_published = True
        self._retry_s = time.monotonic() + self._start_s / 2
        if not self._alarm:
            logger.warning("no cache node could be added: %s", reason)
        self._alarm = (
            f"the load needs more than {nodes} cache nodes per storage group, but none could be added; each needs "
            f"{CPUS} free CPU in Ray (`ray status`); tried again every few minutes: {reason}"
        )

    def _set(self, count: int, deadline: float, why: str) -> ActorChanges:
        router = self._router()
        before = current_topology(router, _TOPOLOGY_S).cache_nodes
        self._all_published = False
        changed = set_cache_nodes(self._namespace, count, deadline, cpus=CPUS)
        self._all_published = True
        self._nodes = count
        if count != before:
            self._monitor.changed(time.monotonic(), before, count)
            change: ScalingEvent = {"at": round(time.time(), 3), "from": before, "to": count, "why": why}
            self._changes = [*self._changes, change][-MAX_CHANGES:]
            logger.info("%d cache nodes per storage group instead of %d: %s", count, before, why)
        return changed

    def _usages(self, topology: Topology) -> list[dict[str, LoopUsage]]:
        """Ask all cache nodes how long they were busy so far; those that do not respond are left out."""
        groups = [
            [topology.cache_node(group, number) for number in range(topology.cache_nodes)]
            for group in range(topology.storage_groups)
        ]
        states = self._states([name for names in groups for name in names], _REPORT_S)
        return [{name: _usage(states[name]) for name in names if name in states} for names in groups]

    def _serving(self, nodes: int, most: int) -> int:
        """Return how many cache nodes serve in every storage group: at least `nodes`, at most `most`."""
        topology = current_topology(self._router(), _TOPOLOGY_S)
        groups = range(topology.storage_groups)
        names = [topology.cache_node(group, number) for group in groups for number in range(nodes, most)]
        states = self._states(names, POLL_S)
        serving = {name for name, state in states.items() if state["state"] in SERVING_STATES}
        while nodes < most and all(topology.cache_node(group, nodes) in serving for group in groups):
            nodes += 1
        return nodes

    def _states(self, names: list[str], timeout_s: float) -> dict[str, NodeStatus]:
        """Return the status of those nodes that respond in time."""
        handles = {name: find_actor(name, self._namespace) for name in names}
        pending = {handle.status.remote(): name for name, handle in handles.items() if handle is not None}
        done, _ = ray.wait(list(pending), num_returns=len(pending), timeout=timeout_s) if pending else ([], [])
        found = {}
        for answer in done:
            try:
                found[pending[answer]] = ray.get(answer)
            except ray.exceptions.RayError as error:
                logger.info("%s does not respond: %s", pending[answer], type(error).__name__)
        return found

    def _router(self) -> Any:
        router = find_actor(ROUTER, self._namespace)
        if router is None:
            raise Unavailable("the Router is not running")
        return router


def _usage(state: NodeStatus) -> LoopUsage:
    return LoopUsage(state["pid"], state["loop"]["computed_s"], state["loop"]["waited_s"])


def start_autoscaler(namespace: str, *options: Any) -> Any:
    """Start the actor unless it runs, and return its handle immediately. `options`: further arguments of the class."""
    return start_actor(
        Autoscaler, AUTOSCALER, namespace, namespace, *options, max_concurrency=100, resources=ON_THE_HEAD
    )


def stop_autoscaler(namespace: str) -> None:
    """Kill the actor, if it runs. Nodes that it was starting or stopping stay as they are."""
    handle = find_actor(AUTOSCALER, namespace)
    if handle is not None:
        ray.kill(handle, no_restart=True)
        wait_until_gone(namespace, [AUTOSCALER], time.monotonic() + CALL_S)
