"""What endangers a cluster on the machines of a Ray that it shares, although nothing has failed yet."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from ...cluster.base.node_names import group_of, tier_of
from ...cluster.base.status.actors import SERVING_STATES
from ...cluster.base.status.cluster import MAY_END, ClusterStatus, Note
from ...cluster.base.status.nodes import NodeStatus
from ..runtime.names import AWAY
from ..runtime.ray_internals import autoscaled_addresses, has_monitor_turned_off, named_actors, uses_client
from ..runtime.ray_nodes import Machine, live_machines

LASTING_LABEL = "timetier-disk"
_SHOWN = 6


def machine_notes(namespace: str, found: ClusterStatus) -> list[Note]:
    """Return the notes on a running cluster, the gravest first. Blocks."""
    machines = live_machines()
    watched = [node["node"] for node in found["nodes"] if node.get("memory_monitor")]
    if len(machines) > 1 and not all("ray_node" in node for node in found["nodes"]) and not uses_client():
        # Nodes that hang don't report their machine.
        where = {actor.name: actor.worker.node_id for actor in named_actors(namespace, "ALIVE")}
        nodes = [node.copy() for node in found["nodes"]]
        for node in nodes:
            node.setdefault("ray_node", where.get(node["node"], ""))
        found = {**found, "nodes": nodes}
    notes = list(notes_on_data(found, machines, passing_machines(machines)))
    if watched and not has_monitor_turned_off():
        who = "all nodes" if len(watched) == len(found["nodes"]) else _listed(watched)
        text = (
            f"Ray's memory monitor is on for {who}: it kills them first when any job fills the machine's memory. "
            "Start Ray there with RAY_memory_monitor_refresh_ms=0"
        )
        notes.append({"kind": "memory monitor", "text": text})
    return [*notes, *notes_on_disk_caches(found["nodes"])]


def notes_on_disk_caches(nodes: Iterable[NodeStatus]) -> Iterator[Note]:
    """Yield a note for each disk cache that has caused misses lately."""
    for node in nodes:
        if (disk := node.get("disk_cache")) and disk["problem"]:
            text = f"the disk cache of {node['node']} in {disk['folder']}: {disk['problem']}"
            yield {"kind": "disk cache", "text": f"{text}. More reads go to the storage tier"}


def passing_machines(machines: Mapping[str, Machine]) -> dict[str, str]:
    """Return the machines that may be ended with their disks, each with what shows that. Blocks.

    Ray tells neither the minimum size of a group nor what becomes of its disks: only the user's label does.
    """
    groups = autoscaled_addresses() if len(machines) > 1 else {}
    found = {}
    for name, machine in machines.items():
        if machine.labels.get(LASTING_LABEL) == "lasting":
            continue
        group = machine.labels.get("ray.io/node-group") or groups.get(machine.address)
        if machine.labels.get("ray.io/market-type") == "spot":
            found[name] = "a spot instance"
        elif group and not machine.is_head:
            found[name] = f"worker group {group}"
    return found


def notes_on_data(found: ClusterStatus, machines: Mapping[str, Machine], passing: Mapping[str, str]) -> Iterator[Note]:
    """Yield the notes on where data lie. `passing`: see `passing_machines`."""
    in_stores = {("cold", store["group"]) for store in found["object_stores"]}
    held: dict[str, list[str]] = {}
    for node in found["nodes"]:
        has_data = tier_of(node["node"]) != "cache" and group_of(node["node"]) not in in_stores
        if has_data and node["state"] != AWAY and node.get("ray_node") in machines:
            held.setdefault(node["ray_node"], []).append(node["node"])
    if at_risk := [f"{machines[one].address} ({passing[one]}: {_listed(held[one])})" for one in held if one in passing]:
        text = (
            f"data lie on machines that Ray's autoscaler or the cloud may end with their disks: {_listed(at_risk)}. "
            "An idle machine goes minutes after `timetier down`. Give each group a minimum that equals its maximum, "
            f"or disks that outlive it, and then the Ray label {LASTING_LABEL}=lasting"
        )
        yield {"kind": MAY_END, "text": text}
    for machine, nodes in held.items() if len(machines) > 1 else ():
        groups = [group_of(node) for node in nodes]
        if together := [node for node in nodes if groups.count(group_of(node)) > 1]:
            text = f"replicas share the machine {machines[machine].address}, and would be lost together: "
            yield {"kind": "shared machine", "text": f"{text}{_listed(together)}. Only zones keep them apart"}
    serving = {node["node"] for node in found["nodes"] if node["state"] in SERVING_STATES and node.get("ray_node")}
    for machine, nodes in found["router"].get("outdated_folders", {}).items():
        unused = [node for node in nodes if node in serving and node not in held.get(machine, ())]
        if unused and machine in machines:
            text = (
                f"{machines[machine].address} has outdated folders of {_listed(unused)}, which run elsewhere. No "
                "deletion reaches them: remove them once `timetier verify` passes"
            )
            yield {"kind": "outdated folder", "text": text}


def _listed(names: Iterable[str]) -> str:
    found = list(names)
    return ", ".join(found[:_SHOWN]) + (f" and {len(found) - _SHOWN} more" if len(found) > _SHOWN else "")
