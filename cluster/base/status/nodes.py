"""The status of a node: what the service of its tier reports, and what the actor around the service adds."""

from typing import NotRequired, Required, TypedDict, TypeGuard

from ..node_names import is_node
from .actors import ActorStatus, ReleaseInfo
from .cold import DiskStatus, FileChecks, ObjectStoreStatus
from .storage import (
    CapacityStatus,
    CatchUpStatus,
    CopyCheckStatus,
    HandoverStatus,
    RejoinStatus,
    SpaceStatus,
    StorageScrubStatus,
    VersionCacheStatus,
)
from .tasks import TaskStatus


class DiskDelay(TypedDict):
    """How long one kind of access to a node's disk takes at present; see `support/wait_times.py`."""

    folder: str
    access: str  # "flushes", "reads" or "writes"
    seconds: float
    slow_for_s: float  # how long that has been 75 ms or more; 0 if it is less
    latency_s: float  # the median of the last five; 0 after ten seconds without any


class ServiceStatus(TypedDict, total=False):
    """The fields that the services of several tiers share."""

    state: Required[str]
    reason: Required[str]
    alarms: list[str]  # problems that need attention, even if the node serves
    disk_delays: list[DiskDelay]
    tasks: list[TaskStatus]  # an actor adds its own
    native: bool  # the innermost loops run compiled
    name: str  # an actor reports this as `node` instead
    counters: dict[str, float]  # an actor reports these in `figures` instead


class DiskCacheStatus(TypedDict):
    """The disk cache of a cache node."""

    folder: str
    bytes: int
    oldest_s: float  # its files have no value that was deleted longer ago
    problem: str  # why it has caused misses lately, or ""


class CacheStatus(ServiceStatus, total=False):
    """The service of a cache node."""

    group: int  # the storage group that it serves
    epoch: int  # of its topology
    suspected: list[str]  # nodes that don't respond to its reads
    disk_cache: DiskCacheStatus | None


class StorageStatus(ServiceStatus, total=False):
    """The service of a storage node."""

    incarnation: int  # see `cluster/infra/folders/`, also for `boot` and `lives`
    boot: int
    catch_up: CatchUpStatus
    takes_writes: bool  # False while its disk is full, and during a restore
    quarantine: list[str]  # alarms about the timelines and buckets in quarantine
    in_quarantine: list[str]  # what they are about
    space: SpaceStatus
    rejoin: RejoinStatus  # only while it copies lost data
    copy_check: CopyCheckStatus  # after a rejoin, until all is found equal
    growth: HandoverStatus  # only if the number of storage groups has ever changed

    # Only while its database is open.
    engine_bytes: int
    capacity: CapacityStatus
    storage_scrub: StorageScrubStatus
    timelines_in_memory: int
    queued_requests: int
    chores: int  # pending background work, such as deleting rows that have sunk
    followed_timelines: int  # timelines that clients watch
    versions: VersionCacheStatus
    lives: dict[str, list[int]]  # the last known [replica, incarnation, boot], by replica


class ColdStatus(ServiceStatus, FileChecks, total=False):
    """The service of a cold node."""

    tier: str
    files: int
    bytes: int
    disks: list[DiskStatus]  # empty with an object store
    repair_queue: int
    reads: int  # of blocks
    crc_failures: int

    # Only with an object store.
    object_store: ObjectStoreStatus
    listed_at: float  # when `files` and `bytes` were counted


class LoopTimes(TypedDict):
    """How busy a node's event loop has been since its start."""

    computed_s: float
    waited_s: float  # ready to run, but waiting for a processor


class NodeAddress(TypedDict):
    """An `Address` as plain data."""

    name: str
    host: str
    unix_path: str
    tcp_host: str
    tcp_port: int
    actor: str


class LatencyHistogram(TypedDict):
    """The calls of one kind since a node's start."""

    errors: int
    bins: list[int]  # calls by duration, see `cluster/base/support/latencies.py`


class SlowCall(TypedDict):
    """One of the slowest recent calls of a node."""

    time_us: int  # when it ended
    seconds: float
    call: str  # "read" or "write"
    table: str  # with `owner`, the first of its timelines
    owner: str  # with escapes for bytes that are not UTF-8
    owner_hex: NotRequired[str]  # nodes of release 0.9 lack it
    timelines: int
    failed: bool


class NodeStatus(ActorStatus, CacheStatus, StorageStatus, ColdStatus, total=False):
    """A node of any tier. It has the fields of its own tier's service once that service has started.

    Every node reports `epoch`, and every node with a data folder reports `incarnation` and `boot`.
    """

    folder: str
    niceness: int
    budget_mb: int  # the memory that its configuration allows
    loop: LoopTimes
    lacks_cpu: bool  # its loop has lately waited for a processor for much of the time
    ping_s: dict[str, float]  # by peer, the time that one ping in four exceeds
    address: NodeAddress
    former_connections: int  # connections that were made with the cluster's previous secret
    latencies: dict[str, LatencyHistogram]  # of "reads" and of "writes"
    slow_calls: list[SlowCall]


class StartOutcome(ReleaseInfo):
    """The result of `NodeActor.settled`: the state that a starting node has reached."""

    state: str
    reason: str
    cluster_id: str  # "" until the node has a topology


def disk_latencies(actor: ActorStatus) -> dict[str, float]:
    """Return, by folder, the seconds of the slowest kind of small access to each disk of an actor."""
    found = {one["folder"]: max(one["last_s"], one["hanging_s"]) for one in actor.get("disk_probes", ())}
    for delay in actor.get("disk_delays", ()) if is_node_status(actor) else ():
        if delay["access"] != "writes":
            found[delay["folder"]] = max(found.get(delay["folder"], 0.0), delay["latency_s"])
    return found


def is_node_status(actor: ActorStatus) -> TypeGuard[NodeStatus]:
    """Return whether this is the status of a node. It goes by the name, since a silent node reports no `tier`."""
    return is_node(actor["node"])
