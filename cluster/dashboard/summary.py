"""The state of a cluster in one sentence, states of nodes in plain words, and what an operator can do."""

from __future__ import annotations

from collections.abc import Sequence

from ..status.cluster import ClusterStatus
from ..status.nodes import NodeStatus

WORKS = frozenset({"serving", "voting"})  # states of nodes that do their work

STATES = {
    "starting": "starts, and opens its data",
    "joining": "has started, and waits for a peer to confirm that it may vote",
    "learning": "copies the data that it has lost from its peers",
    "refused": "does not serve: its folder is empty, damaged, or belongs to something else",
    "fenced": "is shut out: its folder is an old copy of a replica that has worked since",
    "away": "waits until a machine of its zone is back",
    "failed": "has a failing disk, or data that look damaged; it tries again every few seconds",
    "stalled": "has a disk that hangs; it goes on, and catches up, when the disk does",
    "unreachable": "does not answer",
    "absent": "does not run",
    "stopped": "was stopped",
}
"""The meaning of each state in which a node does not work."""

_OUTAGES = {  # by what fails: in some groups, and in all
    "calls": ("part of the data can't be read or written", "no data can be read or written"),
    "writes": ("part of the data can be read but not written", "data can be read but not written"),
    "timelines": ("timelines in quarantine can't be read or written",) * 2,
    "cold reads": ("old items that have sunk can't be read",) * 2,
    "slow cold reads": ("reads of old items that have sunk are slow, and may time out",) * 2,
    "connections": ("new clients can't connect",) * 2,
}

_ADVICE = {
    "storage group": "As soon as a majority of its nodes works, so does the group: what each of them lacks is above.",
    "sink": 'The next run does what this one has left; "timetier sink" starts one now.',
    "backup": "Until a backup succeeds, a restore loses everything since the last one.",
    "move": '"timetier scale resume" continues it, "timetier scale roll-back" undoes it.',
    "task": '"timetier logs" has the traceback; if a restart does not help, report it as a bug.',
    "erasure": 'When the cause is gone, "timetier sink --purge" erases at once, and checks every node.',
    "slow": "Look at that machine and its disk. Calls return to the node by themselves when it keeps up again.",
    "consumer": 'Start its workers, or more of them. "timetier consumers" names failing owners, and removes a group.',
}
_ADVICE_BY_STATE = {
    "unreachable": (
        "Ray restarts a process that has ended, within a minute, but not one that hangs. If this lasts longer, run "
        '"timetier up"; if that does not help, read its log, and kill the process.'
    ),
    "stalled": "Repair or replace that disk. On an empty folder, the replica copies its data from its peers.",
    "absent": '"timetier up" starts what does not run.',
    "refused": 'When the cause is gone, run "timetier up".',
    "away": "Start a machine of this zone; the node follows by itself.",
    "learning": "Nothing to do: it works again when everything is copied.",
    "starting": "Nothing to do, unless it lasts for minutes.",
    "joining": "Nothing to do, unless it lasts for minutes.",
}
_ADVICE_BY_TROUBLE = {
    "denied": "Give the nodes the rights to read, write, list and remove under this prefix.",
    "credentials": "Renew the nodes' credentials. New variables of the environment need a restart of Ray.",
    "no bucket": "Check that the bucket exists, and cold.endpoint and cold.region.",
    "throttled": "If this lasts, read fewer old items at once, or raise cold.block_cache_mb or the store's limits.",
}
_STORE_ADVICE = "Check the store, and the network between it and the cold nodes."


def urls_of(found: ClusterStatus) -> dict[int, str]:
    """Return the URL of each cold group that is in an object store."""
    return {one["group"]: one["url"] for one in found.get("object_stores", ())}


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
    lost = [f"{_OUTAGES[one['fails']][one['everywhere']]}: see {', '.join(one['actors'])}" for one in outages]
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


def advice(actor: str, found: ClusterStatus) -> str:
    """Return what to do about an alarm of `actor`; "" if its text says so."""
    kind, _, which = actor.rpartition(" ")
    if kind == "cold group":
        nodes = [node for node in found["nodes"] if node["node"].startswith(f"cold-{which}-")]
        return _cold_advice(nodes, in_object_store=int(which) in urls_of(found))
    if kind == "object store":
        stores = [node["object_store"] for node in found["nodes"] if "object_store" in node]
        trouble = next((store["state"] for store in stores if store["url"] == which and store["reason"]), "")
        todo = _ADVICE_BY_TROUBLE.get(trouble, _STORE_ADVICE)
        return f"{todo} Recent items don't need it, and the next run of the sink catches up." if trouble else ""
    actors = (found["router"], found.get("autoscaler"), *found["nodes"], *found.get("gateways", ()))
    state = next((one["state"] for one in actors if one and one["node"] == actor), "")
    return _ADVICE.get(kind or actor, "") or _ADVICE_BY_STATE.get(state, "")


def _cold_advice(nodes: Sequence[NodeStatus], *, in_object_store: bool) -> str:
    """Return the advice for the worst of what the nodes of a cold group lack."""
    disks = [disk for node in nodes for disk in node.get("disks", ())]
    if any(disk["state"] == "failed" for disk in disks):
        return 'Bring these disks back, or replace them: see "timetier disk".'
    # Without the Router, nodes that don't run are not listed.
    states = [node["state"] for node in nodes if node["state"] not in WORKS] if nodes else ["absent"]
    if states:
        needs = "the sink too" if in_object_store else "the sink all of them"
        return f"Reads need one of its nodes, {needs}. {_ADVICE_BY_STATE.get(states[0], '')}".strip()
    if any(disk["state"] == "absent" for disk in disks):
        return 'Mount these disks, or replace them: see "timetier disk".'
    if any(disk["state"] == "replacing" for disk in disks):
        return "A disk works again when it is filled."
    return "If disks are full, free space on them, or add a cold group." if disks else ""
