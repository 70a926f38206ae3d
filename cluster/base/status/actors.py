"""The fields that all actors have in their status."""

from typing import Required, TypedDict

from .tasks import TaskStatus

SERVING = "serving"
SERVING_STATES = frozenset({SERVING, "voting"})
"""States of a working node: `voting` for storage replicas, `serving` for others."""


class ReleaseInfo(TypedDict, total=False):
    """The release that a process runs. `cluster/version.py` explains cluster versions."""

    version: str  # such as "0.4.1"
    newest_cluster_version: int  # the newest that the release supports
    cluster_version: int | None  # the version in force, if the process knows it


class ProcessInfo(ReleaseInfo, total=False):
    """An actor's process and machine."""

    machine: str  # the host name
    python: str  # the path of the interpreter
    lost_environment: str  # why Ray could not start it again; only if that is so
    actor_id: str | None  # in Ray
    ray_node: str  # the id of its Ray node
    memory_monitor: bool  # the environment of its Ray node leaves Ray's memory monitor on
    uptime_s: float
    cpu_s: float  # processor time of all threads
    cpus: int | None  # of the machine
    load_average: float  # of the machine, over the last minute
    tasks: list[TaskStatus]  # its background work


class ActorProcess(ProcessInfo, total=False):
    """The result of the method `process_facts`, which every actor has."""

    reserved_cpus: int  # processors that Ray keeps free for it


class ProcessEnd(TypedDict):
    """When and why the previous process of an actor ended."""

    at: float | None  # None if Ray has no record
    cause: str  # a key of `REASONS` in `actors/monitoring/node_ends.py`
    reason: str  # the cause as a sentence


class Restarts(TypedDict, total=False):
    """What Ray has recorded about an actor. Both fields are missing until the actor's first process runs."""

    restarts: int
    last_end: ProcessEnd | None  # None before the first restart


class NamedProcess(ProcessInfo):
    """The facts of a process, with the name of its actor."""

    node: str  # such as "router", "storage-0-2" or "gateway-0"


class DiskProbe(TypedDict):
    """How long a disk takes for one block; see `support/disk_probes.py`."""

    folder: str
    last_s: float  # the longest access of the last probe
    least_s: float  # the same of the quickest of the last three
    hanging_s: float  # the age of an access that has not returned; 0 if there is none


class ActorStatus(NamedProcess, Restarts, total=False):
    """The status of any actor.

    Only `node`, `state` and `reason` are always present, here and in the derived types. If an actor does not respond,
    the caller makes up a status of these three fields.
    """

    state: Required[str]  # see `actors/runtime/names.py`, and `STATES` in `summary.py`
    reason: Required[str]  # what keeps it from doing all its work, or ""
    pid: int
    figures: dict[str, float]  # counters and gauges, by name
    disk_probes: list[DiskProbe]  # of the Router, and of nodes that have data

    # Only nodes and gateways have these.
    tier: str  # "cache", "storage", "cold" or "gateway"
    zone: str  # "" in a cluster without zones
    host: str  # the machine that it must run on; "" for any machine of the zone
    config: str  # a fingerprint of the configuration that it runs with
    rss_mb: int  # resident memory
