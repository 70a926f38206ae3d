"""The status of the Router."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from .actors import ActorStatus, ReleaseInfo
from .backups import BackupStatus
from .consumers import GroupLag
from .sink_runs import SinkRun, SinkStatus


class RouterGreeting(ReleaseInfo):
    """The result of `Router.hello`, the first call of every client and command."""

    reason: str  # why the Router does not serve, or ""
    waits: NotRequired[bool]  # it will serve as soon as other machines are back
    pinned_python: NotRequired[str]  # the interpreter for new actors; "" for Ray's own
    raised_from: NotRequired[int | None]  # the former cluster version, if its start has had to raise that


class CopiesStatus(TypedDict):
    """The copies of the Router's state on other machines."""

    current: list[str]  # storage nodes whose machines had the current state at the last check
    alarm: str  # "" if there is none


class PrefixStatus(TypedDict):
    """Whether the cluster owns its prefix in an object store."""

    alarm: str  # "" if there is none


class PlaceFields(TypedDict):
    """A `NodePlace` as plain data."""

    zone: str
    host: str


class RestoringFields(TypedDict):
    """A `Restoring` as plain data."""

    restore: str
    phase: str


class RebalancingFields(TypedDict):
    """A `Rebalancing` as plain data."""

    version: int
    low: int
    high: int
    moved: int
    batch: int
    sealed: bool
    back: bool
    turns: Sequence[Sequence[int]]
    paused: bool
    done: bool
    mb_per_s: float


class RouterStatus(ActorStatus, total=False):
    """The Router. It reports these fields only while it serves."""

    cluster_id: str
    former_version: str | None  # the release that `timetier upgrade --undo` would return to
    epoch: int  # of the topology
    cache_nodes: int  # per storage group
    gateways: int  # per zone
    nodes: int
    registered: int  # nodes whose address is known
    folders: dict[str, str]  # "granted", "formatted" or "lost", for the data folder of each node
    growth: RebalancingFields | None  # the last change of the number of storage groups
    restoring: RestoringFields | None  # a restore in progress
    places: dict[str, PlaceFields]  # by node
    outdated_folders: dict[str, list[str]]  # by Ray node: the nodes whose folders there were replaced by newer ones
    copies: CopiesStatus
    prefix: PrefixStatus
    consumers: list[GroupLag]  # measured twice a minute
    runs: list[SinkRun]  # the last runs of the sink, oldest first
    sink: SinkStatus
    backup: BackupStatus
