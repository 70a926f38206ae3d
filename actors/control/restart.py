"""Restart the nodes of a running cluster in waves, perhaps with another configuration. All functions block.

The configuration is replaced at the Router first, which publishes it with the topology. From then on each node that
Ray restarts takes it, for whatever reason, and reports its fingerprint. So a restart keeps no record of its own: what
is left to do shows in the nodes' status. `restart_waves.py` decides which nodes go next. Gateways go
last, one at a time, and each drains first.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import ray

from ...cluster.base.status.actors import SERVING_STATES, ActorStatus
from ...cluster.base.status.gateways import GatewayStatus
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.base.status.scaling import AutoscalerStatus
from ...cluster.base.support.formatting import count
from ...cluster.errors import ConfigError, InvalidRequest, TimeTierError, Unavailable
from ...cluster.model.config.changes import changed_keys, check_while_running, fingerprints
from ...cluster.model.config.model import Config
from ...cluster.model.config.placement import NodePlace
from ...cluster.model.placement.topology import Topology
from ...cluster.operations.router.expiry_guard import Confirm, refuse
from ...cluster.operations.router.state.changes import successor
from ..lifecycle.actor_calls import STOP_S, call_actor, current_topology, find_actor, running_router
from ..lifecycle.node_lifecycle import REPORT_EVERY_S, node_spec, start_node, stop_unpublished
from ..lifecycle.node_machines import NodeMachines
from ..monitoring.availability import absent_status
from ..monitoring.status import actor_statuses, gateway_statuses, node_statuses
from ..runtime.names import AUTOSCALER, AWAY, DASHBOARD, FINAL_STATES, STOPPED
from ..runtime.ray_nodes import alive_machines, nodes_away
from ..scaling.autoscaler import start_autoscaler, stop_autoscaler
from .change_lock import change_lock
from .gateways import create_gateways, older_gateways, wait_for_gateways
from .policy_changes import guard_expiry
from .restart_rules import why_not_serving
from .restart_waves import Group, Wave, describe_blocked, next_wave
from .running_config import running_config

_POLL_S = 0.2
_USUAL_START_S = 60.0
GATHER_S = 10.0  # groups catch up at different moments after a wave; without this wait, each would get its own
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
    confirm: Confirm | None = refuse,
) -> dict[str, list[str]]:
    """Restart nodes and gateways, by default all. Return those `restarted`, the keys `changed`, and those `older`.

    `config` replaces the configuration; `undo` returns to the one before. Nodes that have it already are then left
    alone, unless nothing at all changes. `timeout_s`: for each wait. `tell`: gets lines of progress. `force`: also
    stop a node whose group has no redundancy. `confirm`: see `guard_expiry`.

    Raises ConfigError or InvalidRequest before anything has changed. Raises Unavailable if a node does not come back,
    or groups stay blocked; all other groups and the gateways are restarted then.
    """
    router = running_router(namespace)
    with change_lock(namespace):
        restart = RollingRestart(namespace, router, timeout_s, tell, force=force)
        try:
            return restart.run(nodes, config, undo=undo, confirm=confirm)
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


def _summary(reasons: Sequence[str], kind: str) -> str:
    """Return the first reason, and how many others there are."""
    return f"{reasons[0]} ({len(reasons)} {kind} wait)" if len(reasons) > 1 else "".join(reasons)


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
        self._places: dict[str, NodePlace] = {}
        self._proven: set[str] = set()  # nodes that served before and after their restart
        self._blocked: dict[Group, str] = {}  # when the last wave was chosen

    def _wait_for(self, names: Sequence[str], obstacle: Callable[[], str]) -> str:
        """Wait for actors that were restarted, as `wait_while` does. Their being away is expected at first."""
        began = time.monotonic()
        who, starting = (names[0], "it is starting") if len(names) == 1 else ("the wave", "they are starting")

        def tell(text: str) -> None:
            waited_s = time.monotonic() - began
            self._tell(f"{who}: {text}" if waited_s > _USUAL_START_S else f"  {starting} ({waited_s:.0f} s)")

        return wait_while(obstacle, self._timeout_s, tell)

    def run(
        self, nodes: Sequence[str], given: Config | None, *, undo: bool, confirm: Confirm | None = refuse
    ) -> dict[str, list[str]]:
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
        has_more = undo or bool(gateways)
        if why := wait_while(lambda: self._why_not_begin(has_more=has_more), self._timeout_s, self._tell):
            raise Unavailable(f"nothing was changed or restarted: {why}")
        if changed:
            guard_expiry(self._router, wanted, confirm, is_undo=undo)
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
        self._name_blocked_groups()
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

    def _why_not_begin(self, *, has_more: bool) -> str:
        """Return why no group can go, or what the whole cluster waits for. `has_more`: not only nodes are to go."""
        self._look()
        if has_more and all(self._states[name]["state"] == AWAY for name in self._pending):
            return ""  # what they run is unknown, so they are always left to do
        wave = self._next_wave()
        return wave.hold or ("" if wave.nodes else _summary(list(wave.blocked.values()), "groups"))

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
        """Restart nodes until only blocked groups are left. Return those restarted."""
        restarted: list[str] = []
        while names := self._wait_for_wave(len(restarted)):
            first, last = len(restarted) + 1, len(restarted) + len(names)
            numbers = f"{first} to {last}" if last > first else str(first)
            self._tell(f"restarting {', '.join(names)} ({numbers} of {len(restarted) + len(self._pending)})")
            if failures := self._restart_nodes(names):
                (name, why), *others = failures.items()
                raise self._stopped_at(name, "; ".join([why, *(f"{other} {reason}" for other, reason in others)]))
            self._pending = sorted(set(self._pending).difference(names))
            restarted += names
        return restarted

    def _name_blocked_groups(self) -> None:
        """Raise Unavailable if groups were left out."""
        if self._blocked:
            raise Unavailable(
                f"left out {count(len(self._blocked), 'group')} and restarted all else, run this again to finish: "
                + describe_blocked(self._blocked)
            )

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
        began = self._end_processes([name])
        state = absent_status(name)

        def obstacle() -> str:
            nonlocal state
            state = actor_statuses(self._namespace, [name])[name]
            if state.get("uptime_s", 0.0) > time.monotonic() - began:
                return "has not ended yet"
            return "" if state["state"] in {*FINAL_STATES, "absent"} else why_not_serving(state)

        return self._wait_for([name], obstacle) or why_not_serving(state)

    def _next_wave(self, sink_run: str = "") -> Wave:
        return next_wave(
            self._pending,
            self._proven,
            self._states,
            self._topology,
            self._places,
            force=self._force,
            sink_run=sink_run,
        )

    def _wait_for_wave(self, done: int) -> list[str]:
        """Return the nodes that go next; none if only `_blocked` groups are left. `done`: nodes so far."""
        gathered_at = time.monotonic() + GATHER_S
        wave: Wave | None = None

        def obstacle() -> str:
            nonlocal wave
            wave = None  # if the Router is away, an earlier choice must not be used
            self._look()
            wave = self._next_wave(call_actor(self._router, "hold_sink", HOLD_S))
            if not wave.nodes:
                return wave.hold or _summary(list(wave.blocked.values()), "groups")
            late = [why for group, why in wave.blocked.items() if group not in self._blocked]
            return _summary(late, "groups") if time.monotonic() < gathered_at else ""

        why = wait_while(obstacle, self._timeout_s, self._tell)
        if wave is None or (wave.hold and not wave.nodes):
            raise Unavailable(f"stopped after {done} nodes, run this again to finish: {why}")
        self._blocked = wave.blocked
        return wave.nodes

    def _restart_nodes(self, names: list[str]) -> dict[str, str]:
        """Restart nodes side by side, and wait until they serve. Return those that do not, each with the reason."""
        whole = {name for name in names if not why_not_serving(self._states[name])}
        began = dict.fromkeys(names, self._end_processes(names))
        waiting = dict.fromkeys(names, "has not been asked yet")
        failures: dict[str, str] = {}
        wanted = fingerprints(self._config)

        def obstacle() -> str:
            with contextlib.suppress(Unavailable):  # a node restarts without the Router, too
                call_actor(self._router, "hold_sink", HOLD_S, timeout_s=STOP_S)
            states = node_statuses(self._namespace, waiting)
            absent = {name for name, state in states.items() if state["state"] == "absent"}
            removed = absent and absent.difference(current_topology(self._router).node_names())  # by the autoscaler
            again = []
            for name, state in states.items():
                is_up = state["state"] in SERVING_STATES
                if self._is_former_process(state, began[name]):
                    waiting[name] = "has not ended yet"
                elif state["state"] in FINAL_STATES and state["config"] not in wanted:
                    waiting[name] = "has started with its former configuration, because the Router did not respond"
                    again.append(name)
                elif self._has_failed(state) or (name in whole and is_up and not state.get("takes_writes", True)):
                    failures[name] = why_not_serving(state)
                    del waiting[name]
                elif name not in removed and (name in whole or not is_up) and (why := why_not_serving(state)):
                    waiting[name] = why
                else:
                    del waiting[name]
            if again:
                began.update(dict.fromkeys(again, self._end_processes(again)))
            return _summary([f"{name} {why}" if len(names) > 1 else why for name, why in waiting.items()], "nodes")

        self._wait_for(names, obstacle)
        self._proven |= whole
        return failures | waiting

    def _is_former_process(self, state: NodeStatus, began: float) -> bool:
        # The uptime alone misses a young process whose answer has waited for those of others.
        is_stopped = state["state"] == STOPPED and state.get("pid") == self._states[state["node"]].get("pid")
        return is_stopped or state.get("uptime_s", 0.0) > time.monotonic() - began

    def _end_processes(self, names: Sequence[str]) -> float:
        """Stop actors side by side and let Ray restart them; create absent nodes. Return a time before their starts.

        The actors stay, with their names and their reserved processors: if this process dies, nothing is missing.
        """
        found = {name: find_actor(name, self._namespace) for name in names}
        running = [handle for handle in found.values() if handle is not None]

        def kill() -> None:
            while running:
                ray.kill(running[-1], no_restart=False)
                running.pop()

        try:
            self._stop(running)
            began = time.monotonic()
            kill()
        finally:  # after Ctrl-C, too: a node that is only stopped would stay so
            kill()
        self._create_nodes({name: 0 for name, handle in found.items() if handle is None})
        return began

    @staticmethod
    def _stop(handles: Sequence[Any]) -> None:
        """Let actors finish their work, all within one time limit."""
        if handles:
            ray.wait([handle.stop.remote() for handle in handles], num_returns=len(handles), timeout=STOP_S)

    def _create_nodes(self, cpus: Mapping[str, int]) -> None:
        """Create those of these nodes that have no actor, without waiting. `cpus`: to reserve for each."""
        if not cpus:
            return
        config = self._config.to_json()
        machines = NodeMachines(self._namespace, config)
        for name in current_topology(self._router).node_names():  # the autoscaler may have removed some
            if name in cpus:
                spec = node_spec(name, self._namespace, config)
                start_node(spec, self._config.zones, self._places.get(name), cpus[name], machines)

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
        self._places = call_actor(self._router, "places")
        away = nodes_away(self._config.zones, self._places)
        self._states = node_statuses(self._namespace, self._topology.node_names(), away)
        self._pending = [name for name in self._pending if name in self._states]  # others were removed meanwhile

    def _older(self) -> list[str]:
        current = fingerprints(self._config)
        nodes = sorted(
            name for name, state in self._states.items() if "config" in state and state["config"] not in current
        )
        return nodes + older_gateways(gateway_statuses(self._namespace, self._config.zones), self._config)

    def _is_behind(self, name: str, wanted: Config) -> bool:
        state = self._states[name]
        return state.get("config") not in fingerprints(wanted) or self._has_failed(state)

    @staticmethod
    def _has_failed(state: ActorStatus) -> bool:
        return state["state"] in FINAL_STATES - SERVING_STATES
