"""The status of a whole cluster: the reports of its actors, and what `actors/monitoring/` derives from them."""

from typing import NotRequired, TypedDict

from .actors import NamedProcess
from .gateways import GatewayStatus
from .nodes import NodeStatus
from .router import RouterStatus
from .scaling import AutoscalerStatus

MAY_END = "machine may end"
"""The kind of note that is shown as a warning."""


class Alarm(TypedDict):
    """A problem that needs an operator's attention."""

    actor: str  # what it is about, such as "cold-0-1", "storage group 0" or "sink"
    alarm: str  # the description
    kind: str  # such as "node" or "sink": see `RULES` in `actors/monitoring/alarms.py`
    advice: str  # what an operator can do; "" if the description says it


class Note(TypedDict):
    """A risk that is no failure. See `actors/monitoring/machine_notes.py`."""

    kind: str  # such as "shared machine" or "group size": docs/guide/monitoring.md lists them
    text: str


class Outage(TypedDict):
    """A kind of call that the cluster can't serve.

    `fails` is "calls" (reads and writes), "writes", "timelines" (calls for timelines in quarantine), "cold reads",
    "slow cold reads" (some time out) or "connections".
    """

    fails: str
    actors: list[str]  # the cause: groups, object stores, or the Router
    everywhere: bool  # it affects all groups of the tier that have data
    # If it is not everywhere, and whole groups are the cause:
    share: NotRequired[float]  # of the owners, from 0 to 1
    tokens: NotRequired[bool]  # the gateways' tokens are in such a group, so they refuse all requests or changes
    stopped_consumers: NotRequired[list[str]]  # as TABLE/GROUP: consumer groups whose roster is there
    slowed_consumers: NotRequired[list[str]]  # those that have only the positions of some partitions there


class GroupStore(TypedDict):
    """A cold group that keeps its files in an object store."""

    group: int
    url: str


class UpgradeStatus(TypedDict):
    """An upgrade that has steps left."""

    state: str  # "running", "incomplete", "unfinished" or "needs_outage"
    next: str  # the command to run next, or ""
    text: str  # the state and the next step, for people


class Versions(TypedDict):
    """The releases that a cluster runs."""

    releases: dict[str, list[str]]  # the names of the actors by release, the earliest release first
    cluster_version: int | None  # None if no actor reports it
    upgrade: UpgradeStatus | None


class ClusterEnd(TypedDict):
    """When and why a cluster in a data folder's own Ray last ended. See `actors/runtime/endings.py`."""

    at: float
    cause: str
    reason: str  # the cause as a sentence
    failed_restarts: int
    logs: str  # the folder with Ray's logs of that time, or ""


class LocalHistory(TypedDict, total=False):
    """What `timetier status` adds for a cluster in a data folder's own Ray."""

    supervised: bool  # a supervisor restarts Ray if it crashes
    last_end: ClusterEnd | None


class ClusterStatus(LocalHistory):
    """The result of `cluster_status`."""

    state: str  # "serving", "degraded" or "down"; gateways don't affect it
    alarms: list[Alarm]  # the most severe first; a serving cluster can have alarms too
    outages: list[Outage]
    router: RouterStatus
    nodes: list[NodeStatus]
    gateways: list[GatewayStatus]  # all that were started
    autoscaler: AutoscalerStatus | None  # None if the number of cache nodes is fixed
    object_stores: list[GroupStore]
    helpers: NotRequired[list[NamedProcess]]  # the dashboard and the movers, as far as they run and respond

    # `cluster_status` adds these to the result of `assess`.
    namespace: NotRequired[str]
    versions: NotRequired[Versions]
    notes: NotRequired[list[Note]]
