"""How often Ray has restarted each actor of a cluster, and why its last process ended. From Ray's own tables."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, TypeVar, cast

import ray

from ...cluster.base.status.actors import ProcessEnd, Restarts
from ..runtime.ray_internals import ActorRecord, WorkerEnd, named_actors, worker_end
from ..runtime.ray_session import is_ray_client
from ..runtime.stranded_actors import restart_stranded

REASONS = {
    "out_of_memory": "Ray killed it because its machine was almost out of memory",
    "killed": "it was killed, by a signal or by the kernel for lack of memory, or it crashed",
    "signal": "it was stopped by a signal",
    "ray_node_lost": "its machine left the Ray cluster",
    "requested": "it was restarted on request",
    "error": "it ended with an error",
    "unknown": "Ray does not tell why",
}
"""Why a process can end: each cause with its description."""

_ASK_S = 10.0

T = TypeVar("T")

logger = logging.getLogger(__name__)
_ray: Any = ray


def node_ends(namespace: str) -> dict[str, Restarts]:
    """Return the restarts of each actor, by name. The result is empty if Ray does not respond. Blocks."""

    # Over `ray://` this runs as a task in Ray's own environment, which after an upgrade still has an earlier release.
    # A nested function is pickled by value, so that release does not need this module. The function must refer only
    # to Ray and to `ray_internals`.
    def read(namespace: str) -> list[tuple[ActorRecord, WorkerEnd | None, bool]]:
        records = []
        for actor in named_actors(namespace, "ALIVE", "RESTARTING"):
            end, is_lost = None, False
            if actor.restarts and (worker := actor.previous) is not None:
                end = worker_end(worker)
                is_lost = any(node["NodeID"] == worker.node_id and not node["Alive"] for node in _ray.nodes())
            records.append((actor, end, is_lost))
        return records

    return {
        actor.name: {
            "restarts": actor.restarts,
            "last_end": describe_end(end, is_machine_lost=is_lost) if actor.restarts else None,
        }
        for actor, end, is_lost in _ask(read, namespace) or ()
    }


def actor_machines(namespace: str) -> dict[str, str]:
    """Return the id of the Ray node of each actor that has a process. Empty if Ray does not respond. Blocks."""

    def read(namespace: str) -> dict[str, str]:  # nested, as in `node_ends`
        return {actor.name: actor.worker.node_id for actor in named_actors(namespace, "ALIVE")}

    return _ask(read, namespace) or {}


def actor_processes(namespace: str) -> dict[str, tuple[int, str]]:
    """Return pid and host name of each actor that has a process, also one that hangs. Like `actor_machines`."""

    def read(namespace: str) -> dict[str, tuple[int, str]]:  # nested, as in `node_ends`
        hosts = {node["NodeID"]: node["NodeManagerHostname"] for node in _ray.nodes()}
        return {
            actor.name: (actor.pid, hosts.get(actor.worker.node_id, "")) for actor in named_actors(namespace, "ALIVE")
        }

    return _ask(read, namespace) or {}


def revive_stranded(namespace: str) -> None:
    """Call `restart_stranded` in a way that also works over `ray://`."""
    _ask(restart_stranded, namespace)


def _ask(read: Callable[[str], T], namespace: str) -> T | None:
    try:
        if not is_ray_client():
            return read(namespace)
        task: Any = ray.remote(num_cpus=0, max_retries=0)(read)  # `ray://` has no access to the tables
        return cast("T", ray.get(task.remote(namespace), timeout=_ASK_S))
    except ray.exceptions.RayError as error:
        logger.debug("Ray does not tell what has become of actors: %s", error)
        return None


def describe_end(end: WorkerEnd | None, *, is_machine_lost: bool) -> ProcessEnd:
    """Return the `last_end` of a process. `end`: None if Ray has no record of it."""
    kind, detail, at_ms = end or WorkerEnd("")
    if kind == "NODE_OUT_OF_MEMORY":
        cause = "out_of_memory"
    elif is_machine_lost:
        cause = "ray_node_lost"
    elif end is None:
        cause = "unknown"
    elif "connection error" in detail:  # Ray sees only a broken connection when a process dies abruptly
        cause = "killed"
    elif "SIGTERM" in detail or "by a signal" in detail:
        cause = "signal"
    else:
        cause = "requested" if kind.startswith("INTENDED_") else "error"
    return {"at": at_ms / 1000 or None, "cause": cause, "reason": REASONS[cause]}
