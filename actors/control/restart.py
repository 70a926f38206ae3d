"""Restart the nodes of a running cluster one at a time, perhaps with another configuration. All functions block.

The configuration is replaced at the Router first, which publishes it with the topology. From then on each node that
Ray restarts takes it, for whatever reason, and reports its fingerprint. So a restart keeps no record of its own: what
is left to do shows in the nodes' status. `restart_rules.py` decides when the next node may go. Gateways go
last, one at a time, and each drains first.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import ray

from ...cluster.config.changes import changed_keys, check_while_running, fingerprint
from ...cluster.config.model import Config
from ...cluster.errors import ConfigError, InvalidRequest, TimeTierError, Unavailable
from ...cluster.node_names import tier_of
from ...cluster.placement.topology import Topology
from ...cluster.router.state.changes import successor
from ...cluster.status.actors import ActorStatus
from ...cluster.status.gateways import GatewayStatus
from ...cluster.status.nodes import NodeStatus
from ...cluster.status.scaling import AutoscalerStatus
from ..lifecycle.actor_calls import STOP_S, call_actor, current_topology, find_actor, running_router
from ..lifecycle.node_lifecycle import REPORT_EVERY_S, node_spec, start_node, stop_unpublished
from ..monitoring.availability import absent_status
from ..monitoring.status import actor_statuses, gateway_statuses, node_statuses
from ..runtime.names import AUTOSCALER, AWAY, DASHBOARD, FINAL_STATES, SERVING_STATES
from ..runtime.ray_nodes import alive_machines, nodes_away
from ..scaling.autoscaler import start_autoscaler, stop_autoscaler
from .change_lock import change_lock
from .gateways import create_gateways, older_gateways, wait_for_gateways
from .restart_rules import in_order, why_not_now, why_not_serving
from .running_config import running_config

_POLL_S = 0.2
_USUAL_START_S = 60.0
HOLD_S = 120.0  # longer than any step between two renewals; after a crash the sink's schedule resumes by itself


def restart_cluster(
    namespace: str = "timetier",
    *,
    nodes: Sequence[str] = (),
    config: Config | None = None,
    undo: bool = False,
    force: bool = False,
    timeout_s: float = 600.0,
    tell: Callable[[str], None] = lambda text: None,
) -> dict[str, list[str]]:
    """Restart nodes and gateways, by default all. Return those `restarted`, the keys `changed`, and those `older`.

    `config` replaces the configuration; `undo` returns to the one before. Nodes that have it already are then left
    alone, unless nothing at all changes. `timeout_s`: for each wait. `tell`: gets lines of progress. `force`: also
    stop a node whose group has no redundancy.

    Raises ConfigError or InvalidRequest before anything has changed. Raises Unavailable when no further node may go,
    or one does not come back.
    """
    router = running_router(namespace)
    with change_lock(namespace):
        restart = RollingRestart(namespace, router, timeout_s, tell, force=force)
        try:
            return restart.run(nodes, config, undo=undo)
        finally:
            with contextlib.suppress(TimeTierError):  # the hold expires anyway
                call_actor(router, "hold_sink", 0.0, timeout_s=STOP_S)


def wait_while(obstacle: Callable[[], str], timeout_s: float, tell: Callable[[str], None]) -> str:
    """Wait until `obstacle` returns "". Return the last one after `timeout_s`. A Router that is away is one, too."""
    began = told_at = time.monotonic()
    while True:
        try:
            why = obstacle()
        except Unavailable as error:
            why = error.message
        now = time.monotonic()
        if not why or now - began > timeout_s:
            return why
        if now - told_at > REPORT_EVERY_S:
            told_at = now
            tell(f"waiting, up to {began + timeout_s - now:.0f} s: {why}")
        time.sleep(_POLL_S)


class RollingRestart:
    """One rolling restart. `upgrade.py` builds on its steps."""

    way_back = "the former configuration with `timetier restart --undo`"

    def __init__(
        self, namespace: str, router: Any, timeout_s: float, tell: Callable[[str], None], *, force: bool
    ) -> None:
        self._namespace = namespace
        self._force = force
        self._router = router
        self._timeout_s = timeout_s
        self._tell = tell
        self._config = Config.from_json(call_actor(router, "config"))
        self._topology: Topology
        self._states: dict[str, NodeStatus] = {}
        self._pending: list[str] = []
        self._next = ""

    def _wait_for(self, name: str, obstacle: Callable[[], str]) -> str:
        """Wait for an actor that was restarted, as `wait_while` does. Its being away is expected at first."""
        began = time.monotonic()

        def tell(text: str) -> None:
            waited_s = time.monotonic() - began
            self._tell(f"{name}: {text}" if waited_s > _USUAL_START_S else f"  it is starting ({waited_s:.0f} s)")

        return wait_while(obstacle, self._timeout_s, tell)

    def run(self, nodes: Sequence[str], given: Config | None, *, undo: bool) -> dict[str, list[str]]:
        """See `restart_cluster`."""
        self._look()
        running = gateway_statuses(self._namespace, self._config.zones)
        if unknown := [name for name in nodes if name not in self._states | running]:
            raise InvalidRequest(f"this cluster has no node {unknown[0]!r}: `timetier status` lists its nodes")
        former = self._config
        wanted = self._former() if undo else former if given is None else successor(given, former)
        if not undo:
            check_while_running(wanted, former, running_config(self._router, former))
        self._pending = [name for name in dict.fromkeys(nodes or self._states) if name in self._states]
        gateways = [name for name in running if name in nodes or not nodes]
        renewed = self._check_certificates(wanted, running, gateways)
        changed = changed_keys(former, wanted)
        if not nodes and (undo or given is not None):
            unfinished = [name for name in self._states if name in renewed or self._is_behind(name, wanted)]
            behind = older_gateways(running, wanted)
            behind += [name for name in running if name not in behind and self._has_failed(running[name])]
            if unfinished or behind or changed or undo:
                self._pending, gateways = unfinished, behind
        self._refuse_sole_replicas()
        if why := wait_while(self._why_not_begin, self._timeout_s, self._tell):
            raise Unavailable(f"nothing was changed or restarted: {why}")
        if changed:
            # `--undo` returns to a configuration that all nodes have run.
            is_proven = not undo and not self._older() and not any(map(self._has_failed, self._states.values()))
            is_proven = is_proven and (
                wanted.gateway == former.gateway or not any(map(self._has_failed, running.values()))
            )
            call_actor(self._router, "replace_config", wanted.to_json(), alive_machines(wanted.zones), is_proven, undo)
            self._config = wanted
            if wanted.dashboard != former.dashboard:
                self._restart_actor(DASHBOARD)
        self._follow_cache_nodes()
        restarted = self._restart_pending()
        if (running and (undo or given is not None)) or "gateway.count" in changed:
            create_gateways(self._namespace, retry=False)
            wait_for_gateways(self._namespace, self._timeout_s)
        restarted += self._restart_gateways(gateways)
        self._look()
        return {"restarted": restarted, "changed": changed, "older": self._older()}

    # ------------------------------------------------------------ before the first node goes

    def _former(self) -> Config:
        text = call_actor(self._router, "former_config")
        if not text:
            raise InvalidRequest("there is nothing to undo: `timetier restart` has not changed the configuration")
        former, now = Config.from_json(text), self._config
        # The numbers of groups and the cold tier's store follow `timetier scale`, which is not undone.
        storage = former.storage.model_copy(update={"groups": now.storage.groups})
        cold = former.cold.model_copy(update={"groups": now.cold.groups})
        if cold.url != now.cold.url:
            cold = cold.with_prefix(now.cold.prefix)
        former = former.model_copy(update={"storage": storage, "cold": cold, "data_dir": now.data_dir})
        check_while_running(former, now, now)
        return former

    def _check_certificates(
        self, wanted: Config, running: Mapping[str, GatewayStatus], gateways: list[str]
    ) -> set[str]:
        """Let nodes and gateways check the files on their machines. Return the nodes whose files have changed."""
        renewed = set()
        concerned = self._pending if wanted.network == self._config.network else self._states  # any node may restart
        names = [*concerned] if wanted.network.tls_cert is not None else []
        if wanted.gateway.tls_cert is not None:
            names += gateways if wanted.gateway == self._config.gateway else running
        for name in names:
            if (
                "config" in (running.get(name) or self._states[name])
                and (node := find_actor(name, self._namespace)) is not None
            ):
                try:
                    if call_actor(node, "check_certificates", wanted.to_json(), who=name):
                        renewed.add(name)
                except ConfigError as error:
                    raise ConfigError(f"nothing was changed or restarted: {name}: {error.message}") from None
        return renewed

    def _refuse_sole_replicas(self) -> None:
        if self._force:
            return
        for tier, replicas in (("storage", self._config.storage.replicas), ("cold", self._config.cold.replicas)):
            for name in self._pending:
                if replicas == 1 and name.startswith(tier) and self._states[name]["state"] in SERVING_STATES:
                    raise ConfigError(
                        f"{tier}.replicas = 1: no other node can serve while {name} restarts: run `timetier down`, "
                        "then `timetier up`, or accept failing calls with --force"
                    )

    def _why_not_begin(self) -> str:
        """Return what would stop the restart halfway. A node that does not serve is no obstacle if it goes first."""
        self._look()
        excused = [name for name in self._pending if why_not_serving(self._states[name])]
        for name in self._pending:
            if why := why_not_now(name, self._states, self._topology, excused, force=self._force):
                return f"{name} can't be restarted: {why}"
        return ""

    # ------------------------------------------------------------ the restart

    def _follow_cache_nodes(self) -> None:
        """Start or stop cache nodes and the autoscaler, as `cache.nodes` says."""
        cache, autoscaler = self._config.cache, find_actor(AUTOSCALER, self._namespace)
        if not cache.follows_load:
            if autoscaler is not None:
                stop_autoscaler(self._namespace)
        elif autoscaler is None:
            start_autoscaler(self._namespace)
        else:
            found = cast("AutoscalerStatus", actor_statuses(self._namespace, [AUTOSCALER])[AUTOSCALER])
            if (found.get("min"), found.get("max")) != (cache.bounds.min, cache.bounds.max):
                self._restart_actor(AUTOSCALER)
        before = set(self._states)
        self._look()
        self._pending += [name for name in self._states if name not in before]
        if not cache.follows_load:  # else the autoscaler does it
            stop_unpublished(self._namespace, time.monotonic() + self._timeout_s)

    def _restart_pending(self) -> list[str]:
        restarted: list[str] = []
        while True:
            if why := wait_while(self._choose_next, self._timeout_s, self._tell):
                raise Unavailable(f"stopped after {len(restarted)} nodes, run this again to finish: {why}")
            if not (name := self._next):
                return restarted
            self._tell(f"restarting {name} ({len(restarted) + 1} of {len(restarted) + len(self._pending)})")
            if why := self._restart_node(name):
                raise self._stopped_at(name, why)
            self._pending.remove(name)
            restarted.append(name)

    def _restart_gateways(self, names: list[str]) -> list[str]:
        """Restart these, unless they are away or gone. A failure stops it, unless none of them has served before."""
        states = gateway_statuses(self._namespace, self._config.zones)
        names = [name for name in names if name in states and states[name]["state"] != AWAY]
        serving = [name for name in names if not why_not_serving(states[name])]
        names.sort(key=lambda name: name in serving)
        for name in names:
            self._tell(f"restarting {name}")
            if why := self._restart_gateway(name):
                if serving:
                    raise self._stopped_at(name, why)
                self._tell(f"{name} {why}")
        return names

    def _restart_gateway(self, name: str) -> str:
        """Drain and restart a gateway, and wait until it serves. Return why it does not, "" if it does."""
        began = self._end_process(name)
        state = absent_status(name)

        def obstacle() -> str:
            nonlocal state
            state = actor_statuses(self._namespace, [name])[name]
            if state.get("uptime_s", 0.0) > time.monotonic() - began:
                return "has not ended yet"
            return "" if state["state"] in {*FINAL_STATES, "absent"} else why_not_serving(state)

        return self._wait_for(name, obstacle) or why_not_serving(state)

    def _choose_next(self) -> str:
        """Set `_next` to a node that may go now, or "" if none is left. Return the obstacle if all have to wait."""
        self._look()
        self._next = ""
        sink_run = call_actor(self._router, "hold_sink", HOLD_S)
        reasons = []
        for name in in_order(self._pending, self._states):
            why = why_not_now(name, self._states, self._topology, force=self._force)
            if sink_run and tier_of(name) != "cache" and self._states[name]["state"] in SERVING_STATES:
                why = why or f"the sink run {sink_run} needs it"
            if not why:
                self._next = name
                return ""
            reasons.append(f"{name} can't be restarted: {why}")
        return next(iter(reasons), "")

    def _restart_node(self, name: str) -> str:
        """Restart a node, and wait until it serves. Return why it does not, "" if it does."""
        was_whole = not why_not_serving(self._states[name])
        began = self._end_process(name)
        failure = ""

        def obstacle() -> str:
            nonlocal failure, began
            with contextlib.suppress(Unavailable):  # a node restarts without the Router, too
                call_actor(self._router, "hold_sink", HOLD_S, timeout_s=STOP_S)
            state = node_statuses(self._namespace, [name])[name]
            if state["state"] == "absent" and name not in current_topology(self._router).node_names():
                return ""  # the autoscaler has removed it
            if state.get("uptime_s", 0.0) > time.monotonic() - began:
                return "has not ended yet"
            if state["state"] in FINAL_STATES and state["config"] != fingerprint(self._config):
                began = self._end_process(name)
                return "has started with its former configuration, because the Router did not respond"
            is_up = state["state"] in SERVING_STATES
            if self._has_failed(state) or (was_whole and is_up and not state.get("takes_writes", True)):
                failure = why_not_serving(state)
                return ""
            return why_not_serving(state) if was_whole or not is_up else ""

        return self._wait_for(name, obstacle) or failure

    def _end_process(self, name: str) -> float:
        """Stop a node and let Ray restart it, or create it if it is absent. Return a time before its new start.

        The actor stays, with its name and its reserved processors: if this process dies, nothing is missing.
        """
        node = find_actor(name, self._namespace)
        if node is None:
            began = time.monotonic()
            place = call_actor(self._router, "places").get(name)
            if name in current_topology(self._router).node_names():
                start_node(node_spec(name, self._namespace, self._config.to_json()), self._config.zones, place)
            return began
        try:
            ray.wait([node.stop.remote()], timeout=STOP_S)
        finally:
            began = time.monotonic()
            ray.kill(node, no_restart=False)
        return began

    def _stopped_at(self, name: str, why: str) -> Unavailable:
        return Unavailable(
            f"stopped at {name}: fix the cause and run this again, or return to {self.way_back}: {name} {why}"
        )

    def _restart_actor(self, name: str) -> None:
        if (handle := find_actor(name, self._namespace)) is not None:
            ray.kill(handle, no_restart=False)

    # ------------------------------------------------------------ the state of the nodes

    def _look(self) -> None:
        """Read the topology, and then the status of its nodes."""
        self._topology = current_topology(self._router)
        away = nodes_away(self._config.zones, call_actor(self._router, "places"))
        self._states = node_statuses(self._namespace, self._topology.node_names(), away)
        self._pending = [name for name in self._pending if name in self._states]  # others were removed meanwhile

    def _older(self) -> list[str]:
        current = fingerprint(self._config)
        nodes = sorted(name for name, state in self._states.items() if state.get("config", current) != current)
        return nodes + older_gateways(gateway_statuses(self._namespace, self._config.zones), self._config)

    def _is_behind(self, name: str, wanted: Config) -> bool:
        state = self._states[name]
        return state.get("config") != fingerprint(wanted) or self._has_failed(state)

    @staticmethod
    def _has_failed(state: ActorStatus) -> bool:
        return state["state"] in FINAL_STATES - SERVING_STATES
