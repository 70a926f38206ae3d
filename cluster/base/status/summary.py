"""The state of a cluster in one sentence, and the states of nodes in plain words."""

from __future__ import annotations

from ..node_names import group_of
from .actors import ActorStatus
from .cluster import ClusterStatus, Outage
from .nodes import is_node_status

WORKS = frozenset({"serving", "voting"})  # states of nodes that do their work

STATES = {
    "starting": "starts, and opens its data",
    "joining": "has started, and waits for a peer to confirm that it may vote",
    "learning": "copies the data that it has lost from its peers",
    "refused": "does not serve: its folder is empty, damaged, or belongs to something else",
    "fenced": "is shut out: its folder is an old copy of a replica that has worked since",
    "away": "waits until a machine of its zone is back",
    "failed": "has a failing disk, or data that look damaged; it tries again every few seconds",
    "stalled": "has a disk that hangs; it continues, and catches up, once the disk responds",
    "unreachable": "does not answer",
    "absent": "does not run",
    "stopped": "was stopped",
}
"""The meaning of each state in which a node does not work."""

_NAMED = 3  # consumer groups in a headline

_OUTAGES = {  # by what fails: in some groups, and in all
    "calls": ("part of the data can't be read or written", "no data can be read or written"),
    "writes": ("part of the data can be read but not written", "data can be read but not written"),
    "timelines": ("timelines in quarantine can't be read or written",) * 2,
    "cold reads": ("old items that have sunk can't be read",) * 2,
    "slow cold reads": ("reads of old items that have sunk are slow, and may time out",) * 2,
    "connections": ("new clients can't connect",) * 2,
}


def urls_of(found: ClusterStatus) -> dict[int, str]:
    """Return the URL of each cold group that is in an object store."""
    return {one["group"]: one["url"] for one in found.get("object_stores", ())}


def has_alarm(actor: ActorStatus, found: ClusterStatus) -> bool:
    """Return whether an alarm is about an actor, or about something that it is a part of."""
    name = actor["node"]
    subjects = {name, f"slow {name}", f"erasure {name}"}
    if actor.get("lost_environment"):
        subjects.add("environment")
    if is_node_status(actor):
        tier, group = group_of(name)
        subjects |= {f"{tier} group {group}", f"erasure {tier}"}
        if tier == "cold" and (url := urls_of(found).get(group)):
            subjects.add(f"object store {url}")
        if actor.get("niceness", 0) > 0:
            subjects.add("processor")
    return any(one["actor"] in subjects or one["actor"].startswith(f"task {name}/") for one in found.get("alarms", ()))


def _extent(outage: Outage) -> str:
    """Say whom an outage concerns, if that is known."""
    if "share" not in outage:
        return ""
    parts = [f"{max(1, round(100 * outage['share']))} % of the owners"]
    parts += ["the gateways' tokens"] if outage.get("tokens") else []
    for what, names in (("all", outage.get("stopped_consumers")), ("some", outage.get("slowed_consumers"))):
        if names:
            more = f", {len(names) - _NAMED} more" if len(names) > _NAMED else ""
            parts.append(f"{what} work of the consumers {', '.join(names[:_NAMED])}{more}")
    return f"; that hits {' and '.join(parts)}"


def headline(found: ClusterStatus) -> str:
    """Return the state of the cluster in one sentence."""
    if found["state"] == "down" or not found.get("router"):
        return "No cluster is running."
    nodes, alarms = found["nodes"], found.get("alarms", [])
    working = sum(node["state"] in WORKS for node in nodes)
    counted = f"{working} of {len(nodes)} nodes work"
    if found["router"].get("restoring"):
        return f"The cluster is being restored from a backup, and takes no calls until then; {counted}."
    outages = found.get("outages", [])
    lost = [
        f"{_OUTAGES[one['fails']][one['everywhere']]}: see {', '.join(one['actors'])}{_extent(one)}" for one in outages
    ]
    if [one["fails"] for one in outages] == ["connections"]:
        lost.insert(0, "connected clients can read and write all data")
    if lost:
        sentence = "; ".join([*lost, counted])
        return f"{sentence[0].upper()}{sentence[1:]}."
    if alarms:
        attention = f"{len(alarms)} thing{'s' * (len(alarms) != 1)} need{'s' * (len(alarms) == 1)} attention"
        return f"All data can be read and written, but {attention}; {counted}."
    if found["state"] == "serving":
        return f"All is well: {counted}."
    return f"All data can be read and written; {counted}, the others are starting."
