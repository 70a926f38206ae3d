"""The status of the autoscaler, and the progress of moves between groups."""

from typing import Required, TypedDict

from .actors import ActorStatus

ScalingEvent = TypedDict("ScalingEvent", {"at": float, "from": int, "to": int, "why": str})
"""A change of the number of cache nodes. `why` is "high load", "low load" or "by hand"."""


class AutoscalerStatus(ActorStatus, total=False):
    """The autoscaler. Numbers of nodes are per storage group, and None until it has reached the Router."""

    min: int | None
    max: int | None
    cache_nodes: int | None
    load: float | None  # the share of time that the cache nodes are busy, in the busiest storage group
    alarm: str  # "" if there is none
    changes: list[ScalingEvent]  # the last few, oldest first


class ActorChanges(TypedDict):
    """The names of the cache nodes or gateways that a command has started and stopped."""

    added: list[str]
    removed: list[str]


class MoveStatus(TypedDict, total=False):
    """The progress of the last change of a tier's groups."""

    state: Required[str]  # "none" (there was no change), "starting", "moving", "paused" or "done"
    from_groups: int
    max_mb_per_s: float | None  # the rate limit of each node that the operator has set, in MiB/s

    # Only while the mover responds.
    reason: str  # what it waits for, or ""
    moved_bytes: int  # since the mover's process started


class BucketMoveStatus(MoveStatus, total=False):
    """A move of buckets between storage groups."""

    storage_groups: int  # the goal
    buckets_moved: int
    buckets: int  # all that change their group
    share: float  # of these buckets that have moved
    buckets_per_s: float | None  # None until the mover has measured it
    left_s: float | None  # the estimated time to completion


class BlockMoveStatus(MoveStatus, total=False):
    """A move of blocks between cold groups."""

    cold_groups: int  # the goal
    buckets_left: int | None  # None until the mover has counted them
    old_files: int  # replaced files that are kept for reads in progress

    # Each is a URL or "disks". Both are missing if no object store is involved.
    store: str
    from_store: str
