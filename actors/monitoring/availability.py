"""Which calls a cluster can serve, by what its buckets need and what its nodes report. Does not use Ray.

| call | needs |
|---|---|
| read | a majority of the bucket's storage group votes |
| write | a majority of that group also has free disk space |
| read of an item that has sunk | also one node of the cold group with the disk of its file |
| sink | one disk with room on all nodes of the cold group |
| the last two, with an object store | one node of the cold group that can reach the store |
| connect | the Router |

No call needs a cache node, since storage nodes serve reads too. No call needs a group that has no data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, cast

from ...cluster.access.consumers.groups import roster_timeline
from ...cluster.access.consumers.positions import position_timelines
from ...cluster.api.http.gateway.tokens import tokens_timeline
from ...cluster.base.node_names import group_of
from ...cluster.base.status.actors import SERVING, SERVING_STATES, ActorStatus
from ...cluster.base.status.cluster import Outage
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.base.status.router import RouterStatus
from ...cluster.base.support.majority import majority_of
from ...cluster.model.config.defaults import SINK_FILE_MB
from ...cluster.model.placement.rebalancing import moving_buckets
from ...cluster.model.placement.routing import Routing
from ...cluster.model.placement.topology import Topology

COLD_ROOM_BYTES = SINK_FILE_MB << 20  # default size of a file of the sink
FAILURES = ("calls", "writes", "timelines", "cold reads", "slow cold reads", "connections")  # see `Outage`


class Group(NamedTuple):
    """A storage or cold group, with all of its nodes.

    `has_data`: it owns buckets, or may have blocks. `gets_data`: new items or files go there. `url`: of its
    prefix in an object store; "" for disks.
    """

    tier: str
    number: int
    nodes: list[NodeStatus]
    has_data: bool
    gets_data: bool
    url: str = ""

    @property
    def name(self) -> str:
        return f"{self.tier} group {self.number}"

    @property
    def culprit(self) -> str:
        """What is to blame if calls fail: the object store as long as a node works, else the group."""
        return f"object store {self.url}" if self.url and any(map(works, self.nodes)) else self.name

    @property
    def majority(self) -> int:
        return majority_of(len(self.nodes))


def groups_of(nodes: Iterable[NodeStatus], topology: Topology | None) -> list[Group]:
    """Return the storage groups, then the cold groups.

    Without a topology, the groups are derived from `nodes`, and all are assumed to have data.
    """
    known = {node["node"]: node for node in nodes}
    owners = None if topology is None else _owning_groups(topology, known.values())
    members: dict[tuple[str, int], list[NodeStatus]] = {}
    for name in known if topology is None else dict.fromkeys([*topology.node_names(), *known]):
        members.setdefault(group_of(name), []).append(known.get(name) or cast("NodeStatus", absent_status(name)))
    groups = []
    for (tier, index), own in members.items():
        if tier == "storage":
            owns = owners is None or index in owners
            groups.append(Group(tier, index, own, owns, owns))
        elif tier == "cold":
            holds = topology is None or index in topology.used_cold_groups
            gets = topology is None or index in topology.goal_cold_groups
            groups.append(Group(tier, index, own, holds, gets, _url_of(index, own, topology)))
    return sorted(groups, key=lambda group: (group.tier == "cold", group.number))


def _url_of(group: int, nodes: Iterable[NodeStatus], topology: Topology | None) -> str:
    if topology is not None and (prefix := topology.prefix_of(group)) is not None:
        return prefix.url
    return next((node["object_store"]["url"] for node in nodes if "object_store" in node), "")


def _owning_groups(topology: Topology, nodes: Collection[NodeStatus]) -> set[int]:
    """Return the storage groups that own buckets, or take part in a handover without which calls fail."""
    rebalancing = topology.rebalancing
    if rebalancing is None:
        return set(range(topology.storage_groups))
    routing = Routing(topology)
    owners = set(routing.storage_owners(0, topology.buckets).tolist())
    # Only the replicas know: the Router is not told that a batch is sealed.
    if rebalancing.sealed or any(node.get("growth", {}).get("is_sealed") for node in nodes):
        batch = moving_buckets(routing.static_map, rebalancing.low, rebalancing.high)[rebalancing.span]
        owners.update(routing.static_map.owners(rebalancing.goal)[batch].tolist())
    late = Counter(group_of(node["node"]) for node in nodes if node.get("growth", {}).get("buckets_missing"))
    if rebalancing.back and max(late.values(), default=0) >= majority_of(topology.storage_replicas):
        owners.update(range(rebalancing.high))  # an emptied group has yet to be copied
    return owners


# ---------------------------------------------------------------- nodes


def absent_status(name: str) -> ActorStatus:
    """Return the status of an actor that is not running."""
    return {"node": name, "state": "absent", "reason": "the actor is not running"}


def works(node: ActorStatus) -> bool:
    """Return whether an actor is serving or, if it is a storage replica, voting."""
    return node["state"] in SERVING_STATES


def takes_writes(node: NodeStatus) -> bool:
    return works(node) and node.get("takes_writes", True)


def trouble_of(node: NodeStatus, request: str) -> str:
    """Return whether a kind of request to a node's object store "fails" or is "slow"; "" if neither."""
    return node.get("object_store", {}).get("troubled", {}).get(request, "")


def usable_disks(node: NodeStatus, room_bytes: int = 0) -> set[int]:
    """Return the disks of a cold node that serve all their files, and have at least `room_bytes` free.

    The copies of a file are on the disks of the same number. An object store that can be read counts as disk 0.
    """
    if not works(node):
        return set()
    if not node.get("disks"):
        return set() if trouble_of(node, "get") == "fails" else {0}
    return {disk["disk"] for disk in node["disks"] if disk["state"] == SERVING and disk["free_bytes"] >= room_bytes}


# ---------------------------------------------------------------- groups


def unreadable_disks(group: Group) -> set[int]:
    """Return the disks that no node of a cold group can read."""
    disks = {disk["disk"] for node in group.nodes for disk in node.get("disks", ())} or {0}
    return disks.difference(*map(usable_disks, group.nodes))


def takes_files(group: Group) -> bool:
    """Return whether some disk has room for a file on all nodes of a cold group, which each store a copy."""
    return bool(set.intersection(*(usable_disks(node, COLD_ROOM_BYTES) for node in group.nodes)))


def lost_by(group: Group) -> str:
    """Return what fails because of a group, as one of `FAILURES`; "" if nothing does."""
    if not group.has_data:
        return ""
    if group.tier == "cold":
        if unreadable_disks(group):
            return "cold reads"
        return "slow cold reads" if all(trouble_of(node, "get") for node in group.nodes if works(node)) else ""
    voting = [node for node in group.nodes if works(node)]
    if len(voting) < group.majority:
        return "calls"
    if sum(map(takes_writes, voting)) < group.majority:
        return "writes"
    shut_out = Counter(what for node in voting for what in node.get("in_quarantine", ()))
    return "timelines" if len(voting) - max(shut_out.values(), default=0) < group.majority else ""


def outages_of(router: RouterStatus, nodes: Sequence[NodeStatus], topology: Topology | None = None) -> list[Outage]:
    """Return the kinds of calls that can't be served, each with its cause."""
    groups = [group for group in groups_of(nodes, topology) if group.has_data]
    outages: list[Outage] = []
    for fails in FAILURES:
        if blocked := [group for group in groups if lost_by(group) == fails]:
            everywhere = len(blocked) == sum(group.tier == blocked[0].tier for group in groups)
            actors = list(dict.fromkeys(group.culprit for group in blocked))
            outages.append(outage := Outage(fails=fails, actors=actors, everywhere=everywhere))
            if topology is not None and not everywhere and fails != "timelines":
                _add_extent(outage, blocked, router, topology)
    if not works(router):
        outages.append({"fails": "connections", "actors": [router["node"]], "everywhere": True})
    return outages


def _add_extent(outage: Outage, blocked: Sequence[Group], router: RouterStatus, topology: Topology) -> None:
    """Say whom the outage of some groups of one tier concerns. A hash spreads the owners evenly over the buckets."""
    is_cold = blocked[0].tier == "cold"
    if is_cold and topology.cold_rebalancing is not None and topology.cold_rebalancing.is_under_way:
        return  # only the links know which blocks have moved
    routing, numbers, buckets = Routing(topology), {group.number for group in blocked}, topology.buckets
    group_of_bucket = routing.cold_group_of if is_cold else routing.storage_group_of
    outage["share"] = sum(group_of_bucket(bucket) in numbers for bucket in range(buckets)) / buckets
    if is_cold:
        return

    def is_blocked(*timelines: bytes) -> bool:
        return not numbers.isdisjoint(routing.storage_groups(timelines))

    outage["tokens"] = is_blocked(tokens_timeline(buckets))
    outage["stopped_consumers"], outage["slowed_consumers"] = [], []
    for lag in router.get("consumers", ()):
        table, name = lag["table"].encode(), lag["group"]
        if is_blocked(roster_timeline(table, name, buckets)):
            outage["stopped_consumers"].append(f"{lag['table']}/{name}")
        elif is_blocked(*position_timelines(table, name, buckets)):
            outage["slowed_consumers"].append(f"{lag['table']}/{name}")
