"""Move a running cluster to another environment while it serves, and finish that move. All functions block.

It is a rolling restart (`restart.py`) in which each actor is created anew, since Ray can't change the environment of
one. The Router goes first, in either direction: actors and jobs that start later follow it
(`runtime/environments.py`). What is left to do shows in the actors themselves, so an interrupted upgrade needs no
record. `cluster/version.py` has why two releases can work side by side.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypedDict

import ray

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.actors import SERVING, ActorProcess, ActorStatus
from ...cluster.base.status.job_states import ENDED
from ...cluster.base.status.router import RouterGreeting, RouterStatus
from ...cluster.base.support.formatting import count
from ...cluster.errors import InvalidRequest, TimeTierError, Unavailable
from ...cluster.version import CLUSTER_VERSION, __version__
from ..lifecycle.actor_calls import (
    CALL_S,
    STOP_S,
    call_actor,
    current_topology,
    find_actor,
    running_actors,
    running_router,
)
from ..monitoring.status import STATUS_S, actor_statuses, gateway_statuses
from ..runtime.environments import LOST_ENVIRONMENT_REMEDY, Environment, own_environment
from ..runtime.names import AUTOSCALER, BLOCK_MOVER, DASHBOARD, MOVER, is_gateway
from ..runtime.ray_nodes import live_machines
from ..scaling.autoscaler import start_autoscaler
from ..scaling.block_mover import start_block_mover
from ..scaling.bucket_mover import start_bucket_mover
from ..web.dashboard import start_dashboard
from .change_lock import change_lock
from .environment_check import check_environment
from .gateways import start_gateway, start_stand_in, waits_for_port, wanted_gateways
from .launch import await_conversion, create_router
from .restart import HOLD_S, RollingRestart, wait_while
from .restart_rules import why_not_serving

Tell = Callable[[str], None]

_HELPERS: dict[str, Callable[[str], Any]] = {
    AUTOSCALER: start_autoscaler,
    MOVER: start_bucket_mover,
    BLOCK_MOVER: start_block_mover,
    DASHBOARD: start_dashboard,
}
_POLL_S = 0.01


class UpgradeResult(TypedDict):
    """The environment that the cluster runs in after `upgrade_cluster`, and the actors that were restarted."""

    version: str
    python: str
    restarted: list[str]


class FinishResult(TypedDict):
    """The release and the cluster version after `finish_upgrade`."""

    version: str
    cluster_version: int


def upgrade_cluster(
    namespace: str = "timetier",
    *,
    undo: bool = False,
    force: bool = False,
    timeout_s: float = 600.0,
    tell: Tell = lambda text: None,
) -> UpgradeResult:
    """Move all actors to the environment of this process, or with `undo` to the one before the upgrade.

    Return its `version` and `python`, and the actors `restarted`. The other arguments, and errors: as for
    `restart_cluster`.
    """
    _require_environment(running_router(namespace))
    with change_lock(namespace):
        router = running_router(namespace)  # the last holder may have replaced it
        goal = _goal(router, undo=undo)
        tell(f"checking {goal.python} on every machine")
        checked = check_environment(goal, current_topology(router).cluster_version, timeout_s)
        try:
            restarted = _Upgrade(namespace, router, timeout_s, tell, goal, checked, force=force).roll()
        finally:
            with contextlib.suppress(TimeTierError):  # the hold expires anyway
                call_actor(find_actor(ROUTER, namespace) or router, "hold_sink", 0.0, timeout_s=STOP_S)
        if not undo:
            await_conversion(running_router(namespace), timeout_s, tell)
    return {"version": goal.version, "python": goal.python, "restarted": restarted}


def finish_upgrade(
    namespace: str = "timetier", *, timeout_s: float = 600.0, tell: Tell = lambda text: None
) -> FinishResult:
    """Raise the cluster version to that of this release, for good. Return `version` and `cluster_version`.

    Raises InvalidRequest if an actor runs another release; Unavailable if one can't be asked, or a job does not end.
    """
    _require_environment(running_router(namespace))
    with change_lock(namespace):
        router = running_router(namespace)
        why = wait_while(lambda: _why_not_finish(namespace, router), timeout_s, tell)
        if not why and (jobs := _running_jobs(router)):  # these may be of the earlier release, later ones are not

            def obstacle() -> str:
                left = jobs & _running_jobs(router)
                return f"{min(left)} has not ended yet" if left else _why_not_finish(namespace, router)

            why = wait_while(obstacle, timeout_s, tell)
        if why:
            raise Unavailable(f"the upgrade is not finished: {why}")
        call_actor(router, "raise_cluster_version", CLUSTER_VERSION)
        call_actor(router, "environments", True)
        if why := wait_while(lambda: _why_not_in_force(namespace, router), timeout_s, tell):
            raise Unavailable(f"the upgrade is finished, but {why}: see `timetier status`")
    return {"version": __version__, "cluster_version": CLUSTER_VERSION}


def _require_environment(router: Any) -> None:
    """Raise Unavailable if Ray could not even start the actor of the `change_lock`."""
    if lost := call_actor(router, "process_facts").get("lost_environment"):
        raise Unavailable(f"nothing was changed: {lost}: {LOST_ENVIRONMENT_REMEDY}")


def _goal(router: Any, *, undo: bool) -> Environment:
    own, found = own_environment(), call_actor(router, "environments")
    current = Environment(**found["current"])
    if not undo:
        if own.is_older(current):
            raise InvalidRequest(
                f"the cluster runs timetier {current.version}, this is timetier {own.version}: run the command of the "
                "later release, or go back with `timetier upgrade --undo`"
            )
        return own
    if found["former"] is not None:
        return Environment(**found["former"])
    if own.is_older(current):  # the record is lost with the head's disk
        return own
    raise InvalidRequest(f"nothing to undo: the cluster runs timetier {current.version}, and no upgrade is unfinished")


def _why_not_finish(namespace: str, router: Any) -> str:
    """Return which actors can't be asked, "" if none. Raises InvalidRequest if some run another release."""
    nodes = current_topology(router).node_names()
    facts = _facts_of(namespace, {*nodes, *running_actors(namespace)})
    if others := [f"{name} ({one['version']})" for name, one in facts.items() if one and one["version"] != __version__]:
        raise InvalidRequest(
            f"the upgrade is not finished: run `timetier upgrade` first; not on timetier {__version__}: "
            + ", ".join(others)
        )
    silent = [name for name, one in facts.items() if not one]
    return f"{', '.join(silent)} can't be asked for the version" if silent else ""


def _why_not_in_force(namespace: str, router: Any) -> str:
    states = actor_statuses(namespace, current_topology(router).node_names())
    late = [name for name, state in states.items() if state.get("cluster_version") != CLUSTER_VERSION]
    return f"the new cluster version has not reached {', '.join(late)}" if late else ""


def _running_jobs(router: Any) -> set[str]:
    status: RouterStatus = call_actor(router, "status")
    if status["reason"]:
        raise Unavailable(f"the Router does not serve: {status['reason']}")
    runs = {f"the sink run {run['run']}" for run in status["runs"] if run["state"] not in ENDED}
    return runs | ({f"the backup {name}"} if (name := status["backup"]["running"]) else set())


def _facts_of(namespace: str, names: Iterable[str]) -> dict[str, ActorProcess]:
    """Return the `process_facts` of each actor; {} for one that is absent, or does not respond."""
    found: dict[str, ActorProcess] = {name: {} for name in sorted(names)}
    asked = {name: one.process_facts.remote() for name in found if (one := find_actor(name, namespace)) is not None}
    deadline = time.monotonic() + STATUS_S
    for name, answer in asked.items():
        with contextlib.suppress(ray.exceptions.RayError):
            found[name] = ray.get(answer, timeout=max(0.05, deadline - time.monotonic()))
    return found


class _Upgrade(RollingRestart):
    """One move of all actors to the environment `goal`. `checked`: the machines that are known to have it."""

    way_back = "the former release with `timetier upgrade --undo`"

    def __init__(
        self,
        namespace: str,
        router: Any,
        timeout_s: float,
        tell: Tell,
        goal: Environment,
        checked: set[str],
        *,
        force: bool,
    ) -> None:
        super().__init__(namespace, router, timeout_s, tell, force=force)
        self._goal = goal
        self._checked = checked
        self._facts: dict[str, ActorProcess] = {}

    def roll(self) -> list[str]:
        """Return the actors that were restarted, in their order."""
        if not (left := self._survey()):
            return []
        self._refuse_sole_replicas()
        has_more = len(left) > len(self._pending)
        if why := wait_while(
            lambda: self._why_not_begin(has_more=has_more) or self._why_router_stays(), self._timeout_s, self._tell
        ):
            raise Unavailable(f"nothing was changed or restarted: {why}")
        restarted = []
        pinned = call_actor(self._router, "hello")["pinned_python"]
        if ROUTER in left or not pinned:
            self._move_router(pinned)
            restarted.append(ROUTER)
        restarted += [name for name in _HELPERS if name in left and self._move_helper(name)]
        left = self._survey()  # the former autoscaler may have added nodes
        restarted += self._restart_pending()
        gateways = [name for name in left if is_gateway(name)]
        for name in gateways:  # an interruption may have left one absent
            start_gateway(name, self._namespace, self._config, keeps_port=True)
        restarted += self._restart_gateways(gateways)
        self._name_blocked_groups()
        if others := [name for name in self._survey() if self._facts[name] and not self._has_arrived(name)]:
            raise Unavailable(f"not yet on timetier {self._goal.version}, run this again: {', '.join(others)}")
        return restarted

    def _survey(self) -> list[str]:
        """Return the actors that have failed, or are not known to run from the goal. Such nodes become `_pending`."""
        self._look()
        states = self._states | gateway_statuses(self._namespace, self._config.zones)
        expected = [*states, *wanted_gateways(self._router, self._config)]
        expected += [AUTOSCALER] * self._config.cache.follows_load
        self._facts = _facts_of(self._namespace, {*expected, *running_actors(self._namespace)})
        failed = {name for name, state in states.items() if self._has_failed(state)}
        left = [name for name in self._facts if name in failed or not self._has_arrived(name)]
        self._pending = [name for name in left if name in self._states]
        return left

    def _look(self) -> None:
        """Also check the machines that were away: a node that moves to a missing environment never starts."""
        super()._look()
        if (zones := self._config.zones) is None:
            return
        in_zones = {name for name, one in live_machines().items() if one.labels.get(zones.label) in zones.names}
        if returned := in_zones - self._checked:
            self._tell(f"checking {self._goal.python} on {count(len(returned), 'further machine')}")
            version, outcome = self._topology.cluster_version, "stopped, run this again to finish"
            self._checked |= check_environment(self._goal, version, self._timeout_s, returned, outcome)
            super()._look()

    def _has_arrived(self, name: str) -> bool:
        facts = self._facts[name]
        return bool(facts) and self._goal.is_same(Environment(facts["python"], facts["version"]))

    def _why_router_stays(self) -> str:
        run = call_actor(self._router, "hold_sink", HOLD_S)
        return f"the sink run {run} has not ended yet" if run and not self._has_arrived(ROUTER) else ""

    def _move_router(self, pinned: str) -> None:
        """Replace the Router. If the new one does not serve, bring back the other: `--undo` would need it."""
        self._tell(f"restarting {ROUTER}")
        if why := self._replace_router(self._goal.python):
            again = self._replace_router(pinned)
            outcome = f"nor does the former one ({again}): run `timetier up`" if again else "so the former one is back"
            raise Unavailable(f"the Router of timetier {self._goal.version} does not serve ({why}), {outcome}")
        call_actor(self._router, "hold_sink", HOLD_S)
        call_actor(self._router, "environments")  # no node goes unless the way back is on record

    def _replace_router(self, python: str) -> str:
        """Return why the new Router does not serve, "" if it does."""
        folder = Path(self._config.data_dir)
        # Without `stop`: its state is on disk, and one that an interruption has left stopped would look healthy.
        self._router = self._replace([ROUTER], lambda: create_router(self._namespace, folder, None, python), stop=False)
        failure = ""

        def obstacle() -> str:
            nonlocal failure
            try:
                hello: RouterGreeting = call_actor(self._router, "hello", timeout_s=STATUS_S)
            except Unavailable as error:
                hello = {"reason": error.message, "waits": find_actor(ROUTER, self._namespace) is not None}
            failure = hello["reason"]
            return failure if hello["waits"] else ""

        return wait_while(obstacle, self._timeout_s, self._tell) or failure

    def _move_helper(self, name: str) -> bool:
        """Replace an actor that works in the background. Return False if it has ended by itself."""
        is_mover = name in (MOVER, BLOCK_MOVER)

        def has_ended() -> bool:
            return is_mover and find_actor(name, self._namespace) is None

        def obstacle() -> str:
            return "" if _facts_of(self._namespace, [name])[name] or has_ended() else "does not respond"

        if has_ended():
            return False
        self._tell(f"restarting {name}")
        self._replace([name], lambda: _HELPERS[name](self._namespace), stop=name == DASHBOARD)  # which frees its port
        if why := self._wait_for([name], obstacle):
            raise self._stopped_at(name, why)
        return True

    def _end_processes(self, names: Sequence[str]) -> float:
        began = time.monotonic()
        if is_gateway(names[0]):
            (name,) = names
            with self._stand_in(name):
                self._replace(
                    names, lambda: start_gateway(name, self._namespace, self._config, keeps_port=True), stop=True
                )
            return began
        cpus = {name: self._facts.get(name, {}).get("reserved_cpus", 0) for name in names}
        self._replace(names, lambda: self._create_nodes(cpus), stop=True)
        return began

    @contextlib.contextmanager
    def _stand_in(self, name: str) -> Iterator[None]:
        """Let a process without a name serve at a gateway's port while the block replaces that gateway.

        The successor can't be created before the name is free, and its start may take longer than clients retry.
        """
        facts = _facts_of(self._namespace, [name])[name]
        if not facts or actor_statuses(self._namespace, [name])[name]["state"] != SERVING:
            yield
            return
        stand_in = start_stand_in(name, self._namespace, self._config, facts["ray_node"])
        try:
            self._wait_until_prepared(name, lambda: call_actor(stand_in, "status", who="its stand-in"))
            yield
            self._wait_until_prepared(name, lambda: actor_statuses(self._namespace, [name])[name])
        finally:
            ray.wait([stand_in.stop.remote()], timeout=STOP_S)
            ray.kill(stand_in)

    def _wait_until_prepared(self, name: str, status: Callable[[], ActorStatus]) -> None:
        failure = ""

        def obstacle() -> str:
            nonlocal failure
            state = status()
            failure = "" if waits_for_port(state) else why_not_serving(state)
            return "" if self._has_failed(state) else failure

        if why := self._wait_for([name], obstacle) or failure:
            raise self._stopped_at(name, why)

    def _replace(self, names: Sequence[str], create: Callable[[], Any], *, stop: bool) -> Any:
        """End actors side by side, and return the result of `create`. Ctrl-C in between leaves none missing."""
        old = {name: handle for name in names if (handle := find_actor(name, self._namespace)) is not None}

        def swap() -> Any:
            for handle in old.values():
                ray.kill(handle, no_restart=True)
            deadline, left = time.monotonic() + CALL_S, list(old)
            # `timetier up` may create the next one first.
            while left := [name for name in left if find_actor(name, self._namespace) == old[name]]:
                if time.monotonic() > deadline:
                    create()  # those that have ended
                    raise self._stopped_at(left[0], "did not end in time")
                time.sleep(_POLL_S)
            return create()

        try:
            if stop:
                self._stop(list(old.values()))
            return swap()
        except (KeyboardInterrupt, SystemExit):
            swap()
            raise
