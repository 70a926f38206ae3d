"""What an operator can do about an alarm, where that depends on a state. Each function returns "" if it has none."""

from __future__ import annotations

from collections.abc import Iterable

from ...cluster.base.node_names import tier_of
from ...cluster.base.status.actors import ActorStatus
from ...cluster.base.status.nodes import is_node_status
from ...cluster.base.status.storage import STALLED
from .availability import Group, works

FOR_SLOW_NODE = "Look at that machine and its disk. Calls return to the node by themselves when it keeps up again."
FOR_SLOW_DISK = (
    'See with "iostat -x" whether other programs use that disk, or its volume is throttled. Raise its limits, or move '
    "the data to faster disks. A restart does not help."
)
FOR_HUNG_DISK = (
    'Look at that disk and its mount ("dmesg"): a restart does not help, and work continues once the disk responds.'
)
_FOR_FAILED_DISKS = 'Bring these disks back, or replace them: see "timetier disk".'
_TO_REPLACE = {
    "storage": " Or replace it: on an empty folder, a replica copies its data from its peers, if they work.",
    "cold": ' Or replace it: see "timetier disk".',
}
_BY_STATE = {
    "unreachable": (
        "Ray restarts a process that has ended, within a minute, but not one that hangs. If this lasts longer, run "
        '"timetier up"; if that does not help, read its log, and kill the process.'
    ),
    "stalled": FOR_HUNG_DISK,
    "absent": '"timetier up" starts what does not run.',
    "refused": 'When the cause is gone, run "timetier up".',
    "away": "Start Ray on its machine; the node follows by itself.",
    "learning": "Keep the other two replicas of its group running: until everything is copied, each write needs both.",
    "starting": "Nothing to do, unless it lasts for minutes.",
    "joining": "Nothing to do, unless it lasts for minutes.",
}
_TO_BRING_BACK = ("unreachable", "absent", "refused", "away")
_FOR_LOST_MAJORITY = (
    "As soon as a majority of its nodes works, so does the group: what each of them lacks is above. If two "
    "have lost their data for good, run `timetier backup --from-survivors`, and restore that in a new cluster."
)
_BY_TROUBLE = {
    "denied": "Give the nodes the rights to read, write, list and remove under this prefix.",
    "credentials": "Renew the nodes' credentials. New variables of the environment need a restart of Ray.",
    "no bucket": "Check that the bucket exists, and cold.endpoint and cold.region.",
    "throttled": "If this lasts, read fewer old items at once, or raise cold.block_cache_mb or the store's limits.",
}
_FOR_OTHER_TROUBLE = "Check the store, and the network between it and the cold nodes."


def actor_advice(actor: ActorStatus) -> str:
    if actor["state"] == STALLED:
        return FOR_HUNG_DISK + _TO_REPLACE.get(tier_of(actor["node"]), "")
    if is_node_status(actor) and any(disk["state"] == "failed" for disk in actor.get("disks", ())):
        return _FOR_FAILED_DISKS
    if is_node_status(actor) and (rejoin := actor.get("rejoin")):
        return f"It has done {rejoin['percent']} % of the phase {rejoin['phase']}. {_BY_STATE['learning']}"
    return _BY_STATE.get(actor["state"], "")


def storage_advice(group: Group) -> str:
    """Return the advice for a storage group without a majority: how to get its nodes back, then the last resort."""
    states = [node["state"] for node in group.nodes if not works(node)]
    if STALLED in states:
        return FOR_HUNG_DISK
    first = dict.fromkeys(_BY_STATE[state] for state in states if state in _TO_BRING_BACK)
    return " ".join([*first, _FOR_LOST_MAJORITY])


def store_advice(groups: Iterable[Group]) -> str:
    """Return the advice for the object store that these cold groups are in."""
    stores = [node["object_store"] for group in groups for node in group.nodes if "object_store" in node]
    trouble = next((store["state"] for store in stores if store["reason"]), "")
    todo = _BY_TROUBLE.get(trouble, _FOR_OTHER_TROUBLE)
    return f"{todo} Recent items don't need it, and the next run of the sink catches up." if trouble else ""


def cold_advice(group: Group) -> str:
    """Return the advice for the worst of what the nodes of a cold group lack."""
    disks = [disk for node in group.nodes for disk in node.get("disks", ())]
    if any(disk["state"] == "failed" for disk in disks):
        return _FOR_FAILED_DISKS
    if states := [node["state"] for node in group.nodes if not works(node)]:
        needs = "the sink too" if group.url else "the sink all of them"
        return f"Reads need one of its nodes, {needs}. {_BY_STATE.get(states[0], '')}".strip()
    if any(disk["state"] == "absent" for disk in disks):
        return 'Mount these disks, or replace them: see "timetier disk".'
    if any(disk["state"] == "replacing" for disk in disks):
        return "A disk works again when it is filled."
    return "If disks are full, free space on them, or add a cold group." if disks else ""
