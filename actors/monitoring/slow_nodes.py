"""Alarms about a node that works, but is much slower than its peers: by its disk, its processors or its link.

Callers go round such a node by themselves (`cluster/scripting/slow_nodes.py`). An alarm takes more, and longer.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ...cluster.scripting.slow_nodes import FACTOR
from ...cluster.status.nodes import NodeStatus
from ...cluster.support.formatting import duration
from ...cluster.support.wait_times import NOTABLE_S
from .availability import Group, works

LASTING_S = 5.0
_SLOW_PING_S = 0.1


def slow_node_alarms(group: Group) -> Iterator[tuple[str, str]]:
    """Yield the name of each slow node of a group, and the text of its alarm."""
    working = list(filter(works, group.nodes))
    for node in working:
        peers = [peer for peer in working if peer is not node]
        if peers and (cause := _slow_disk(node, peers) or _slow_responses(node, peers)):
            yield node["node"], f"{cause}. {_effect(group, len(peers))}"


def _slow_disk(node: NodeStatus, peers: Sequence[NodeStatus]) -> str:
    for delay in sorted(node.get("disk_delays", ()), key=lambda delay: -delay["seconds"]):
        theirs = [one for peer in peers for one in peer.get("disk_delays", ()) if one["access"] == delay["access"]]
        usual_s = max([one["seconds"] for one in theirs], default=float("inf"))
        if delay["slow_for_s"] >= LASTING_S and delay["seconds"] > FACTOR * usual_s + NOTABLE_S:
            return (
                f"the disk of {delay['folder']} has been slow for {duration(delay['slow_for_s'])}: {delay['access']} "
                f"take {_milliseconds(delay['seconds'])}, against {_milliseconds(usual_s)} on its peers"
            )
    return ""


def _slow_responses(node: NodeStatus, peers: Sequence[NodeStatus]) -> str:
    """It takes two peers to tell which end of a link is slow."""
    names = [peer["node"] for peer in peers]
    to_node = [peer.get("ping_s", {}).get(node["node"], 0.0) for peer in peers]
    among_peers = [seconds for peer in peers for name, seconds in peer.get("ping_s", {}).items() if name in names]
    if not among_peers or min(to_node) <= FACTOR * max(among_peers) + _SLOW_PING_S:
        return ""
    cause = "it is short of processor time" if node.get("lacks_cpu") else "its network is slow or loses packets"
    usual = _milliseconds(max(among_peers))
    return f"{cause}: it responds after {_milliseconds(min(to_node))}, its peers after {usual}"


def _effect(group: Group, peers: int) -> str:
    if group.tier == "cold":
        return "Reads go to the other copies"
    if peers < group.majority:
        return f"Calls wait for it, since another replica of {group.name} does not vote"
    return f"Calls go round it, so {group.name} has no redundancy left"


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1_000:,.{int(seconds < 0.01)}f} ms"
