"""Create, find, call and stop the named actors of a cluster. All functions block.

Errors of Ray are converted to TimeTier's. For calls from an event loop see `router/stub.py`.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

import ray
from ray.util import list_named_actors

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.router import RouterGreeting
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.model.placement.topology import Topology
from ...cluster.model.placement.topology_codec import decode_topology
from ...cluster.version import check_version
from ..runtime.actor_classes import LASTING, remote_class
from ..runtime.environments import pin_options
from ..runtime.names import ACTOR_NAMES, CHANGE_LOCK
from ..runtime.ray_session import connect_ray

CALL_S = 60.0
_HELLO_S = 3.0
_RETRY_S = 0.1
STOP_S = 15.0  # for an actor to stop in an orderly way, before it is killed
_BEING_REPLACED = "the Router is being replaced: try again"


def start_actor(actor_class: type, name: str, namespace: str, *arguments: Any, **options: Any) -> Any:
    """Create an actor unless one of that name exists, and return its handle without waiting for it.

    The actor outlives this process, and Ray restarts it when it dies. `arguments` go to its constructor, and
    `options` are Ray's actor options. The actor runs in the same Python environment as the Router. Raises Unavailable
    if the Router does not respond.
    """
    if (running := find_actor(name, namespace)) is not None:
        return running
    options = LASTING | ({} if name == ROUTER else pin_options(cluster_python(namespace))) | options
    return remote_class(actor_class).options(name=name, namespace=namespace, **options).remote(*arguments)


def cluster_python(namespace: str) -> str:
    """Return the environment that the Router is pinned to, "" if none. Waits while it restarts. Raises Unavailable."""
    deadline = time.monotonic() + CALL_S
    while True:
        router = find_actor(ROUTER, namespace)
        if router is None and find_actor(CHANGE_LOCK, namespace) is None:
            return ""
        try:
            if router is None:
                raise Unavailable(_BEING_REPLACED)
            hello: RouterGreeting = call_actor(router, "hello")
            return hello.get("pinned_python", "")
        except Unavailable:
            if time.monotonic() > deadline:
                raise
        time.sleep(_RETRY_S)


def running_actors(namespace: str) -> list[str]:
    """Return the sorted names of this cluster's actors that Ray lists."""
    found = list_named_actors(all_namespaces=True)
    names = [actor["name"] for actor in found if actor["namespace"] == namespace]
    return sorted(name for name in names if ACTOR_NAMES.fullmatch(name))


def find_actor(name: str, namespace: str) -> Any:
    """Return the handle of an actor, or None if there is none with this name."""
    try:
        return ray.get_actor(name, namespace=namespace)
    except ValueError:
        return None


def running_router(namespace: str, *, must_respond: bool = True) -> Any:
    """Connect to Ray and return the Router.

    Raises Unavailable if no cluster is running, ConfigError if it runs another version. Without `must_respond`, a
    Router that hangs or restarts is returned too, after a few seconds.
    """
    connect_ray()
    router = find_actor(ROUTER, namespace)
    if router is None:
        if find_actor(CHANGE_LOCK, namespace) is not None:
            raise Unavailable(_BEING_REPLACED)
        raise Unavailable(f"no cluster is running in the Ray namespace {namespace!r}: start one with `timetier up`")
    try:
        hello: RouterGreeting = call_actor(router, "hello", timeout_s=CALL_S if must_respond else _HELLO_S)
    except Unavailable:
        if must_respond:
            raise
    else:
        check_version(hello)
    return router


def call_actor(handle: Any, method: str, *arguments: Any, timeout_s: float = CALL_S, who: str = "the Router") -> Any:
    """Call a method of an actor and return its result. `who`: the actor's name in errors.

    Raises Unavailable, or the TimeTierError of the actor.
    """
    try:
        if not hasattr(handle, method):
            raise Unavailable(f"{who} runs another release, which lacks the call {method}: see `timetier status`")
        return ray.get(getattr(handle, method).remote(*arguments), timeout=timeout_s)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, TimeTierError):
            raise error.cause from None
        raise Unavailable(f"{who} failed in {method}: {root_cause(error)}") from None
    except ray.exceptions.GetTimeoutError:
        raise Unavailable(f"{who} did not respond to {method} within {timeout_s:.0f} s") from None
    except ray.exceptions.RayError as error:
        raise Unavailable(f"{who} is unavailable: {root_cause(error)}") from None


def current_topology(router: Any, timeout_s: float = CALL_S) -> Topology:
    """Return the Router's current topology. Raises the errors of `call_actor`."""
    return decode_topology(call_actor(router, "topology", -1, 1.0, timeout_s=timeout_s))


def stop_actors(namespace: str, names: Iterable[str], method: str = "stop") -> None:
    """Call `method` of each running actor, and then kill it, whether it has responded or not.

    Ray may still list the actors afterwards; see `wait_until_gone`.
    """
    handles = [handle for name in names if (handle := find_actor(name, namespace)) is not None]
    stopping = [getattr(handle, method).remote() for handle in handles]
    if stopping:
        ray.wait(stopping, num_returns=len(stopping), timeout=STOP_S)
    for handle in handles:
        ray.kill(handle, no_restart=True)


def kill_actors(namespace: str, names: Iterable[str], deadline: float) -> None:
    """Kill actors, and wait until each name is free, or that of a successor. Raises Unavailable on time-out."""
    handles = {name: handle for name in names if (handle := find_actor(name, namespace)) is not None}
    for handle in handles.values():
        ray.kill(handle, no_restart=True)
    while left := [name for name, handle in handles.items() if find_actor(name, namespace) == handle]:
        if time.monotonic() > deadline:
            raise Unavailable(f"{', '.join(left)} did not end in time")
        time.sleep(0.02)


def wait_until_gone(namespace: str, names: Iterable[str], deadline: float) -> None:
    """Wait until Ray no longer lists any of the actors. Raises Unavailable on time-out."""
    gone = set(names)
    while left := gone.intersection(running_actors(namespace)):
        if time.monotonic() > deadline:
            raise Unavailable(f"{', '.join(sorted(left))} did not end in time")
        time.sleep(0.02)
