"""Which nodes work, but are slow: by their disks, their processors or their links. For alarms and for restarts.

A node is slow if it is much slower than its peers, or if a disk of it is slow whatever theirs do. Callers go round the
former by themselves (`cluster/infra/scripting/health/slow_nodes.py`). An alarm takes more, and longer.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ...cluster.base.node_names import tier_of
from ...cluster.base.status.actors import ActorStatus
from ...cluster.base.status.nodes import DiskDelay, NodeStatus, disk_latencies, is_node_status
from ...cluster.base.support.disk_probes import why_hung
from ...cluster.base.support.formatting import duration
from ...cluster.base.support.wait_times import NOTABLE_S
from ...cluster.infra.scripting.health.slow_nodes import FACTOR, STAYS_SLOW
from .advice import FOR_HUNG_DISK, FOR_SLOW_DISK, FOR_SLOW_NODE
from .availability import Group, works

LASTING_S = 5.0
SLOW_DISK_S = 0.2
SLOW_COLD_DISK_S = 0.5  # cheap disks seek, and have a queue
_SLOW_PING_S = 0.1


class Slowness(NamedTuple):
    """Why an actor is slow. `seconds`: what an access or a response takes."""

    cause: str
    seconds: float
    advice: str


def slow_node_alarms(group: Group) -> Iterator[tuple[str, str, str]]:
    """Yield the name of each slow node of a group, the text of its alarm, and the advice."""
    working = list(filter(works, group.nodes))
    slow = {node["node"]: found for node in working if (found := _slowness(node, working))}
    for name, found in slow.items():
        yield name, f"{found.cause}. {_effect(group, len(working), len(slow))}", found.advice


def why_slower(peer: NodeStatus, node: NodeStatus, group: Sequence[NodeStatus]) -> str:
    """Return why `peer` is slow, if calls would fare much worse with it than with `node`; else "".

    One slow probe is enough here: a peer that has just been restarted has had no time to raise its alarm again.
    """
    working = list(filter(works, group))
    found = _slowness(peer, working) or _slow_probe(peer)
    if found is None or not works(node):
        return ""
    own = _slowness(node, working) or _slow_probe(node)
    own_s = max([own.seconds if own else 0.0, *disk_latencies(node).values()])
    # Of nodes that are about equally slow, one may be just below the limit.
    return found.cause if found.seconds > (FACTOR if own else STAYS_SLOW) * own_s else ""


def slow_disk(actor: ActorStatus) -> Slowness | None:
    """Return the worst disk of an actor among those that hang, or have been slow in absolute terms for a while."""
    found = []
    for delay in actor.get("disk_delays", ()) if is_node_status(actor) else ():
        seconds = delay["latency_s"]
        # A write of a cold node may be that of a whole file, and so says little: its probes tell.
        if delay["access"] != "writes" and delay["slow_for_s"] >= LASTING_S and seconds >= _limit_s(actor):
            found.append(Slowness(_slow_access(delay, seconds), seconds, FOR_SLOW_DISK))
    probes = actor.get("disk_probes", ())
    found = found or [_probed(one["folder"], one["least_s"]) for one in probes if one["least_s"] >= _limit_s(actor)]
    found += [Slowness(why, one["hanging_s"], FOR_HUNG_DISK) for one in probes if (why := why_hung(one))]
    return max(found, key=lambda one: one.seconds, default=None)


def _slowness(node: NodeStatus, working: Sequence[NodeStatus]) -> Slowness | None:
    peers = [peer for peer in working if peer is not node]
    if any(map(why_hung, node.get("disk_probes", ()))):
        return slow_disk(node)
    return _slower_disk(node, peers) or slow_disk(node) or _slow_responses(node, peers)


def _limit_s(actor: ActorStatus) -> float:
    """A thread's own waits for a processor are not counted, but those of the thread that has the interpreter are."""
    limit_s = SLOW_COLD_DISK_S if tier_of(actor["node"]) == "cold" else SLOW_DISK_S
    return FACTOR * limit_s if actor.get("lacks_cpu") else limit_s


def _slow_probe(node: NodeStatus) -> Slowness | None:
    latest = [(max(one["last_s"], one["hanging_s"]), one["folder"]) for one in node.get("disk_probes", ())]
    seconds, folder = max(latest, default=(0.0, ""))
    return _probed(folder, seconds) if seconds >= _limit_s(node) else None


def _probed(folder: str, seconds: float) -> Slowness:
    return Slowness(f"the disk of {folder} is slow: one block takes {_milliseconds(seconds)}", seconds, FOR_SLOW_DISK)


def _slow_access(delay: DiskDelay, seconds: float) -> str:
    since = duration(delay["slow_for_s"])
    return f"the disk of {delay['folder']} has been slow for {since}: {delay['access']} take {_milliseconds(seconds)}"


def _slower_disk(node: NodeStatus, peers: Sequence[NodeStatus]) -> Slowness | None:
    for delay in sorted(node.get("disk_delays", ()), key=lambda delay: -delay["seconds"]):
        theirs = [one for peer in peers for one in peer.get("disk_delays", ()) if one["access"] == delay["access"]]
        usual_s = max([one["seconds"] for one in theirs], default=float("inf"))
        if delay["slow_for_s"] >= LASTING_S and delay["seconds"] > FACTOR * usual_s + NOTABLE_S:
            seconds = max(delay["seconds"], delay["latency_s"])
            cause = f"{_slow_access(delay, seconds)}, against {_milliseconds(usual_s)} on its peers"
            return Slowness(cause, seconds, FOR_SLOW_NODE)
    return None


def _slow_responses(node: NodeStatus, peers: Sequence[NodeStatus]) -> Slowness | None:
    """It takes two peers to tell which end of a link is slow."""
    names = [peer["node"] for peer in peers]
    to_node = [peer.get("ping_s", {}).get(node["node"], 0.0) for peer in peers]
    among_peers = [seconds for peer in peers for name, seconds in peer.get("ping_s", {}).items() if name in names]
    if not among_peers or min(to_node) <= FACTOR * max(among_peers) + _SLOW_PING_S:
        return None
    cause = "it is short of CPU time" if node.get("lacks_cpu") else "its network is slow or loses packets"
    times = f"it responds after {_milliseconds(min(to_node))}, its peers after {_milliseconds(max(among_peers))}"
    return Slowness(f"{cause}: {times}", min(to_node), FOR_SLOW_NODE)


def _effect(group: Group, working: int, slow: int) -> str:
    if group.tier == "cold":
        return "Reads go to the other copies" if working > slow else "Reads of old items wait for it"
    if working - slow >= group.majority:
        return f"Calls route around it, so {group.name} has no redundancy left"
    if slow > 1:
        return f"Calls wait, since {slow} of the {len(group.nodes)} replicas of {group.name} are slow"
    if working < len(group.nodes):
        return f"Calls wait for it, since another replica of {group.name} does not vote"
    return "Calls wait for it"


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1_000:,.{int(seconds < 0.01)}f} ms"
