"""Add cache nodes or storage groups to a running cluster, or remove them. All functions block.

Cache nodes store no data, so nothing is moved; what matters is the order. *Adding* starts the actors, waits until they
serve, and only then publishes the topology that includes them: from then on they are the first choice for their share
of the timelines. *Removing* first publishes the topology, waits until the nodes get no more requests, and then stops
them. A client or node with a stale topology sends a request to a stopped node, and then tries the next one, as after
any failure.

*Storage groups* begin without any bucket. Once their nodes serve, the actor `mover` moves buckets to them, or away from
those that are being removed, and finally stops the empty groups and itself
(`bucket_mover.py`).

Each step is idempotent, and so is the whole. The Router stores the number of cache nodes: it persists across restarts
of the Router and of the cluster, until it is scaled again or `cache.nodes` changes in the configuration.

If the number follows the load, only the actor `autoscaler` changes it (`autoscaler.py`), also when it is set by hand.
"""

from __future__ import annotations

import secrets
import time

from ...cluster.base.node_names import in_tiers
from ...cluster.base.status.cluster import ClusterStatus
from ...cluster.base.status.scaling import ActorChanges, BucketMoveStatus
from ...cluster.model.config.model import Config
from ..lifecycle.actor_calls import STOP_S, call_actor, running_router
from ..lifecycle.idle_exit import accepting_actor
from ..lifecycle.node_lifecycle import DRAIN_S, Progress, admit, remove_surplus, set_cache_nodes, start_nodes
from ..monitoring.status import cluster_status, rebalancing_status
from ..scaling.autoscaler import start_autoscaler
from ..scaling.bucket_mover import start_bucket_mover


class ScaledCluster(ClusterStatus, ActorChanges):
    """The result of `scale_cluster`."""

    cache_nodes: int  # per storage group


def scale_cluster(
    namespace: str = "timetier",
    *,
    cache_nodes: int,
    timeout_s: float = 120.0,
    progress: Progress | None = None,
) -> ScaledCluster:
    """Set the number of cache nodes per storage group. Return `cluster_status` with the names `added` and `removed`.

    Raises Unavailable when an added node does not serve in time; the topology is unchanged then. Raises InvalidRequest
    for an invalid number.
    """
    deadline = time.monotonic() + timeout_s
    router = running_router(namespace)
    if Config.from_json(call_actor(router, "config")).cache.follows_load:
        changed = _order_autoscaler(namespace, cache_nodes, deadline)
    else:
        changed = set_cache_nodes(namespace, cache_nodes, deadline, progress)
    return {**cluster_status(namespace), "cache_nodes": cache_nodes, **changed}


def _order_autoscaler(namespace: str, cache_nodes: int, deadline: float) -> ActorChanges:
    """Have the actor `autoscaler` set the number of cache nodes. Return the names `added` and `removed`."""
    autoscaler, who = start_autoscaler(namespace), "the autoscaler"
    call_actor(autoscaler, "status", timeout_s=max(1.0, deadline - time.monotonic()), who=who)  # it may be starting
    left_s = max(1.0, deadline - time.monotonic())
    answer_s = left_s + DRAIN_S + STOP_S  # it keeps to `left_s` itself, but removed nodes take longer to stop
    changes: ActorChanges = call_actor(autoscaler, "scale", cache_nodes, left_s, timeout_s=answer_s, who=who)
    return changes


def scale_storage(
    namespace: str = "timetier",
    *,
    groups: int,
    mb_per_s: float = 0.0,
    timeout_s: float = 600.0,
    progress: Progress | None = None,
) -> BucketMoveStatus:
    """Begin to change the number of storage groups, and return its progress (`rebalancing_status`).

    `mb_per_s`: limit of copying for each replica, 0 for the configured one (storage.rejoin_mb_per_s).

    Nodes of new groups serve before any bucket moves. Raises ConfigError if there is no room for them, InvalidRequest
    for an impossible number, Unavailable when a node does not serve in time; nothing has moved then, and a call with
    the former number removes the new groups.
    """
    deadline = time.monotonic() + timeout_s
    router = running_router(namespace)
    config, topology, places = admit(router, "admit_storage_groups", groups)
    if topology.storage_groups == groups and (topology.rebalancing is None or topology.rebalancing.done):
        remove_surplus(namespace)  # nodes of groups that had been admitted, but never got a bucket
        return rebalancing_status(namespace)
    names = in_tiers(topology.node_names(), "storage", "cache")
    start_nodes(namespace, config, topology, names, places, deadline, progress)
    return order_bucket_mover(namespace, "scale", groups, mb_per_s, timeout_s=max(60.0, deadline - time.monotonic()))


def order_bucket_mover(
    namespace: str, what: str, groups: int = 0, mb_per_s: float = 0.0, *, timeout_s: float = 60.0
) -> BucketMoveStatus:
    """Have the actor `mover` change the rebalancing: "scale", "rate", "pause", "resume" or "roll back".

    Return the new state. Raises InvalidRequest if that is impossible, Unavailable.
    """
    running_router(namespace)
    deadline = time.monotonic() + timeout_s
    ticket, who = secrets.token_hex(8), "the mover"
    # The order itself is sent once: a second "roll back" would undo the first.
    mover = accepting_actor(
        lambda: start_bucket_mover(namespace), "expect", ticket, timeout_s, deadline=deadline, who=who
    )
    left_s = max(1.0, deadline - time.monotonic())
    move: BucketMoveStatus = call_actor(mover, "order", what, groups, mb_per_s, ticket, timeout_s=left_s, who=who)
    return move
