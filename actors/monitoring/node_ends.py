"""How often Ray has restarted each actor of a cluster, and why its last process ended. From Ray's own tables."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, TypeVar, cast

import ray

from ..runtime.ray_internals import Worker, WorkerEnd, named_actors, worker_end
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
"""The causes of an end, and the same for people."""

_ASK_S = 10.0

T = TypeVar("T")

logger = logging.getLogger(__name__)
_ray: Any = ray


def node_ends(namespace: str) -> dict[str, dict[str, Any]]:
    """Return `restarts` and `last_end` of each actor, by name; nothing if Ray does not tell. Blocks.

    `last_end`: None before the first restart, else `at` (seconds since 1970, or None), `cause` and `reason`.
    """
    return _ask(_read, namespace) or {}


def revive_stranded(namespace: str) -> None:
    """`restart_stranded`, also over `ray://`."""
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


def _read(namespace: str) -> dict[str, dict[str, Any]]:
    return {
        actor.name: {"restarts": actor.restarts, "last_end": _last_end(actor.previous) if actor.restarts else None}
        for actor in named_actors(namespace, "ALIVE", "RESTARTING")
    }


def _last_end(worker: Worker | None) -> dict[str, Any]:
    if worker is None:
        return describe_end(None, is_machine_lost=False)
    end = worker_end(worker)
    is_lost = any(node["NodeID"] == worker.node_id and not node["Alive"] for node in _ray.nodes())
    return describe_end(end, is_machine_lost=is_lost)


def describe_end(end: WorkerEnd | None, *, is_machine_lost: bool) -> dict[str, Any]:
    """Return the `last_end` of a process. `end`: None if Ray has no record of it."""
    kind, detail, at_ms = end or WorkerEnd("")
    if kind == "NODE_OUT_OF_MEMORY":
        cause = "out_of_memory"
    elif is_machine_lost:
        cause = "ray_node_lost"
    elif end is None:
        cause = "unknown"
    elif "connection error" in detail:  # all that Ray sees of a process that had no time for a last word
        cause = "killed"
    elif "SIGTERM" in detail or "by a signal" in detail:
        cause = "signal"
    else:
        cause = "requested" if kind.startswith("INTENDED_") else "error"
    return {"at": at_ms / 1000 or None, "cause": cause, "reason": REASONS[cause]}
