"""When a node may be restarted without costing its group the majority. *Pure*: it decides from the nodes' status."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from ...cluster.node_names import NodeName, group_of, is_node, tier_of
from ...cluster.placement.topology import Topology
from ...cluster.status.actors import ActorStatus
from ...cluster.status.nodes import NodeStatus, is_node_status
from ..runtime.names import AWAY, SERVING, SERVING_STATES

_TIERS = ("cache", "cold", "storage")  # a configuration that fails does least harm in the first


def in_order(names: Iterable[str], states: Mapping[str, NodeStatus]) -> list[str]:
    """Return the order of a restart: first the nodes that do not serve, then tier by tier."""

    def rank(name: str) -> tuple[bool, int, int, int]:
        tier, group, number = NodeName.parse(name)
        return not why_not_serving(states[name]), _TIERS.index(tier), group, number

    return sorted(names, key=rank)


def why_not_serving(state: ActorStatus) -> str:
    """Return why a node does not do its full share, "" if it does."""
    reason = state.get("reason") or "no reason given"
    if state["state"] not in SERVING_STATES:
        return f"is {state['state']}" + ("" if reason == state["state"] else f": {reason}")
    if not is_node_status(state):
        return ""
    if not state.get("takes_writes", True):
        return f"accepts no writes: {reason}"
    if any(disk["state"] != SERVING for disk in state.get("disks", ())):
        return f"lacks a disk: {reason}"
    return ""


def why_not_now(name: str, states: Mapping[str, NodeStatus], topology: Topology, excused: Collection[str] = ()) -> str:
    """Return why a node must not be restarted now, "" if it may.

    `states`: read after `topology`. `excused`: nodes whose state does not count.
    """
    own = states[name]
    if own["state"] == AWAY:
        return f"it {why_not_serving(own)}"
    if tier_of(name) == "cache":
        return ""  # storage nodes serve its reads meanwhile
    if own["state"] not in (*SERVING_STATES, "unreachable"):  # one that does not respond may only be slow
        return ""  # its group has nothing to lose
    if topology.restoring is not None:
        return "the cluster is being restored"
    if topology.growth is not None and topology.growth.is_under_way:
        return "buckets move between storage groups: let `timetier scale` finish, or roll it back"
    if topology.cold_growth is not None and topology.cold_growth.is_under_way and not topology.cold_growth.paused:
        return "blocks move between cold groups: let `timetier scale` finish, or pause it"
    for peer in states:
        if peer != name and is_node(peer) and group_of(peer) == group_of(name) and peer not in excused:
            # A peer can't complete its comparison while this node is silent.
            why = _why_not_relied_on(
                states[peer], topology, has_compared=own["state"] == "unreachable" or bool(excused)
            )
            if why:
                return f"its group needs {peer}, which {why}"
    return ""


def _why_not_relied_on(state: NodeStatus, topology: Topology, *, has_compared: bool) -> str:
    if why := why_not_serving(state):
        return why
    if state.get("quarantine"):
        return "has timelines in quarantine"
    known = topology.addresses.get(state["node"])
    listens = state["address"]["unix_path"], state["address"]["tcp_host"], state["address"]["tcp_port"]
    if known is None or (known.unix_path, known.tcp_host, known.tcp_port) != listens:
        return "has not told the Router its address yet"
    if state["epoch"] < topology.epoch:
        return "has not heard of the latest addresses yet"
    if "catch_up" in state and not (has_compared or state["catch_up"]["rounds"]):
        return "has not caught up with its peers yet"
    return ""
