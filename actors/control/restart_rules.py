"""When a node may be restarted without costing its group the majority. *Pure*: it decides from the nodes' status."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from ...cluster.base.node_names import NodeName, group_of, is_node, tier_of
from ...cluster.base.status.actors import SERVING, SERVING_STATES, ActorStatus
from ...cluster.base.status.nodes import NodeStatus, is_node_status
from ...cluster.model.placement.topology import Topology
from ..monitoring.slow_nodes import why_slower
from ..runtime.names import AWAY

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


def why_not_now(
    name: str,
    states: Mapping[str, NodeStatus],
    topology: Topology,
    excused: Collection[str] = (),
    *,
    force: bool = False,
) -> str:
    """Return why a node must not be restarted now, "" if it may.

    `states`: read after `topology`. `excused`: nodes whose state does not count. `force`: nor does that of peers
    that are down or slow; those that are about to be ready are still waited for.
    """
    own = states[name]
    if own["state"] == AWAY:
        return f"it {why_not_serving(own)}"
    if tier_of(name) == "cache":
        return ""  # storage nodes serve its reads meanwhile
    if own["state"] not in (*SERVING_STATES, "unreachable"):  # one that does not respond may only be slow
        return ""  # its group has nothing to lose
    if why := why_cluster_needs(own, topology):
        return why
    unfit = unfit_peers(name, states)
    # A peer can't complete its comparison while another node is silent.
    has_compared = own["state"] == "unreachable" or bool(excused or unfit)
    for peer in _peers(name, states):
        if peer in excused or (force and peer in unfit):
            continue
        if peer in unfit:
            return f"its group needs {peer}, which {unfit[peer]} (--force goes ahead, and calls may fail)"
        if why := _why_not_ready(states[peer], topology, has_compared=has_compared):
            return f"its group needs {peer}, which {why}"
    return ""


def why_cluster_needs(state: NodeStatus, topology: Topology, sink_run: str = "") -> str:
    """Return the work of the whole cluster for which a node has to stay, "" if none. `sink_run`: the one under way."""
    if tier_of(state["node"]) == "cache" or state["state"] not in (*SERVING_STATES, "unreachable"):
        return ""
    if topology.restoring is not None:
        return "the cluster is being restored"
    if topology.rebalancing is not None and topology.rebalancing.is_under_way:
        return "buckets move between storage groups: let `timetier scale` finish, or roll it back"
    if (
        topology.cold_rebalancing is not None
        and topology.cold_rebalancing.is_under_way
        and not topology.cold_rebalancing.paused
    ):
        return "blocks move between cold groups: let `timetier scale` finish, or pause it"
    return f"the sink run {sink_run} needs it" if sink_run and state["state"] in SERVING_STATES else ""


def unfit_peers(name: str, states: Mapping[str, NodeStatus]) -> dict[str, str]:
    """Return the other replicas of a node's group that can't stand in for it, each with the reason."""
    peers, found = _peers(name, states), {}
    for peer in peers:
        if why := why_not_serving(states[peer]):
            found[peer] = why
        elif states[peer].get("quarantine"):
            found[peer] = "has timelines in quarantine"
        elif why := why_slower(states[peer], states[name], [states[one] for one in (name, *peers)]):
            found[peer] = f"is slow: {why}"
    return found


def _peers(name: str, names: Iterable[str]) -> list[str]:
    return [peer for peer in names if peer != name and is_node(peer) and group_of(peer) == group_of(name)]


def _why_not_ready(state: NodeStatus, topology: Topology, *, has_compared: bool) -> str:
    known = topology.addresses.get(state["node"])
    listens = state["address"]["unix_path"], state["address"]["tcp_host"], state["address"]["tcp_port"]
    if known is None or (known.unix_path, known.tcp_host, known.tcp_port) != listens:
        return "has not told the Router its address yet"
    if state["epoch"] < topology.epoch:
        return "has not heard of the latest addresses yet"
    if "catch_up" in state and not (has_compared or state["catch_up"]["rounds"]):
        return "has not caught up with its peers yet"
    return ""
