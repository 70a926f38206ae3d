"""Which nodes are restarted next, side by side. *Pure*: it decides from the nodes' status and places.

Nodes that do not serve go first. Then one group of each tier, its *canary*, goes node by node. All others follow in
*waves*, tier by tier. A wave has one node of each group, so the number of steps does not grow with the groups. It lies
within one zone: else the loss of a zone meanwhile would take the majority of most groups. Without zones, the number of
a node in its group stands for a zone. `restart_rules.py` has the conditions for each node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ...cluster.base.node_names import NodeName, group_of, tier_of
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.model.config.placement import NodePlace
from ...cluster.model.placement.topology import Topology
from ..runtime.names import AWAY
from .restart_rules import in_order, unfit_peers, why_cluster_needs, why_not_now, why_not_serving

Group = tuple[str, int]


class Wave(NamedTuple):
    """The `nodes` that may go now. `blocked`: the groups of which none may, each with the reason.

    `hold`: an obstacle that is not one group's alone, so that leaving groups out is no remedy; or "".
    """

    nodes: list[str]
    blocked: dict[Group, str]
    hold: str


class _Progress(NamedTuple):
    """A group's nodes: those `left` to restart, those of them that are `ready`, and those `restarted`."""

    states: dict[str, NodeStatus]
    left: list[str]
    ready: list[str]
    restarted: list[str]

    @property
    def is_through(self) -> bool:
        return bool(self.restarted) and all(self.states[name]["state"] == AWAY for name in self.left)

    @property
    def waits_for_restarted(self) -> bool:
        """Whether it has begun, and only the restart itself can be why it does not go on."""
        unfit = {peer for name in self.left for peer in unfit_peers(name, self.states)}
        is_away = any(state["state"] == AWAY for state in self.states.values())
        return bool(self.restarted) and not is_away and unfit <= set(self.restarted)


def next_wave(
    pending: Iterable[str],
    restarted: Collection[str],
    states: Mapping[str, NodeStatus],
    topology: Topology,
    places: Mapping[str, NodePlace],
    *,
    force: bool = False,
    sink_run: str = "",
) -> Wave:
    """Return the next step for the `pending` nodes. `states`: of all nodes, read after `topology`.

    `restarted`: the nodes that served before and after this command restarted them. `places`: empty without zones.
    """
    ordered = in_order(pending, states)
    groups: dict[Group, _Progress] = {}
    for name, state in states.items():
        group = groups.setdefault(group_of(name), _Progress({}, [], [], []))
        group.states[name] = state
        if name in restarted:
            group.restarted.append(name)
    for name in ordered:
        groups[group_of(name)].left.append(name)
    groups = dict(sorted(groups.items()))
    blocked = {}
    for key, group in groups.items():
        obstacles = _obstacles(group, topology, force=force, sink_run=sink_run)
        group.ready.extend(name for name in group.left if name not in obstacles)
        if obstacles and not group.ready:
            blocked[key] = next(iter(obstacles.values()))
    needed = (_cannot(name, why) for name in ordered if (why := why_cluster_needs(states[name], topology, sink_run)))
    hold = next(needed, "")

    ready = [name for name in ordered if name in groups[group_of(name)].ready]
    if failing := [name for name in ready if why_not_serving(states[name])]:
        return Wave(_largest_wave(failing, places), blocked, hold)
    if canaries := _canaries(groups):
        nodes = [name for name in ready if group_of(name) in canaries][:1]
        return Wave(nodes, blocked, hold if hold or nodes else blocked[canaries[0]])
    return Wave(_largest_wave(ready, places), blocked, hold)


def describe_blocked(blocked: Mapping[Group, str]) -> str:
    """Return the groups and their reasons in one line.

    >>> describe_blocked({("cold", 0): "one reason", ("storage", 2): "another"})
    'cold group 0: one reason; storage group 2: another'
    """
    return "; ".join(f"{tier} group {number}: {why}" for (tier, number), why in blocked.items())


def _obstacles(group: _Progress, topology: Topology, *, force: bool, sink_run: str) -> dict[str, str]:
    """Return the nodes of a group that must not go now, each with the reason."""

    def look(names: Iterable[str], excused: Collection[str]) -> dict[str, str]:
        reasons = {
            name: why_not_now(name, group.states, topology, excused, force=force)
            or why_cluster_needs(group.states[name], topology, sink_run)
            for name in names
        }
        return {name: _cannot(name, why) for name, why in reasons.items() if why}

    found = look(group.left, ())
    if group.restarted or not found:
        return found
    # A group does not begin if it would stop halfway. A node that does not serve is no obstacle, since it goes first.
    failing = [name for name in group.left if why_not_serving(group.states[name])]
    counted = [name for name in group.left if not (force and group.states[name]["state"] == AWAY)]
    if halfway := next(iter(look(counted, failing).values()), ""):
        return {name: found.get(name, halfway) for name in group.left if name in found or name not in failing}
    return found


def _canaries(groups: Mapping[Group, _Progress]) -> list[Group]:
    """Return the canary of each tier in which no group is through yet, and one can go.

    A canary that is blocked by a node which it has restarted stays the canary: it may be showing a fault. One that is
    blocked for another reason gives way to the next group.
    """
    proven = {tier for (tier, _), group in groups.items() if group.is_through}
    found: dict[str, Group] = {}
    for key in sorted(groups, key=lambda key: not groups[key].restarted):
        if key[0] not in proven and (groups[key].ready or groups[key].waits_for_restarted):
            found.setdefault(key[0], key)
    return list(found.values())


def _largest_wave(ready: list[str], places: Mapping[str, NodePlace]) -> list[str]:
    """Return one node of as many groups as possible, in one zone and in the tier of the first."""
    zones: dict[str | int, dict[Group, str]] = {}
    for name in ready:
        if tier_of(name) == tier_of(ready[0]):
            zone = places[name].zone if name in places else NodeName.parse(name).number
            zones.setdefault(zone, {}).setdefault(group_of(name), name)
    return max((list(wave.values()) for wave in zones.values()), key=len, default=[])


def _cannot(name: str, why: str) -> str:
    return f"{name} can't be restarted: {why}"
