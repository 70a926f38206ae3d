"""Placement of nodes in zones and on machines. Pure: it decides from the arguments alone.

Data is stored on the disks of one machine, so a node is placed once, for good. The Router keeps the decisions; only
nodes without a place get one. Replica r of group g is placed in zone number (g + r) modulo the number of zones: the
replicas of a group are in different zones, and over several groups each zone gets an equal share of all replica
numbers. Nodes without data (cache nodes, and cold nodes of an object store) are distributed in the same way, and run on
any machine of their zone.

Within a zone a node goes to the machine with the fewest nodes of its tier. Machines are identified by a label that is
the same after each restart (`zones.host_label`); without one a zone has a single machine for new nodes. If the labels
of a place fit several machines later, the folders decide: see `folders/homes.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from ...base.node_names import NodeName, group_of, tier_of
from ...errors import ConfigError
from ...former_paths import pickled_by_former_path

if TYPE_CHECKING:
    from .model import ZonesConfig

CACHE = "cache"


@pickled_by_former_path
class NodePlace(msgspec.Struct, frozen=True):
    """A zone and a machine in it. `host`: value of the label `zones.host_label`; "" = any machine of the zone."""

    zone: str
    host: str = ""


def machines_of(zones: ZonesConfig, labels: Iterable[Mapping[str, str]]) -> list[NodePlace]:
    """Return a place for each Ray node in the configured zones. `labels`: of each Ray node that is alive.

    With `zones.host_label` a machine without that label has the host "": it can run cache nodes, but store no data.
    """
    return [
        NodePlace(found[zones.label], found.get(zones.host_label, "") if zones.host_label else "")
        for found in labels
        if found.get(zones.label) in zones.names
    ]


def place_nodes(
    zones: ZonesConfig,
    nodes: Sequence[str],
    machines: Iterable[NodePlace],
    placed: Mapping[str, NodePlace],
    in_object_store: Collection[str] = (),
) -> dict[str, NodePlace]:
    """Return the place of each of `nodes` (`TIER-GROUP-NUMBER`): that of `placed`, or a new one on one of `machines`.

    `in_object_store`: the cold nodes that have no data. Raises ConfigError if a required zone has no machine, or two
    that can't be distinguished, and if two replicas of a group would share a zone (unless `zones.allow_shared_zones`).
    """
    for_caches = list(machines)
    for_data = [machine for machine in for_caches if machine.host or zones.host_label is None]
    places = {node: placed[node] for node in nodes if node in placed}
    for node, place in places.items():
        if node in in_object_store:
            places[node] = NodePlace(place.zone)  # an earlier node of this name may have had disks
        elif zones.host_label is not None and not place.host and tier_of(node) != CACHE:
            places[node] = NodePlace(place.zone, _only_host(node, place.zone, zones, for_data))
    for node in nodes:
        if node not in places and (tier_of(node) == CACHE or node in in_object_store):
            places[node] = NodePlace(_zone_of(node, zones, for_caches))
        elif node not in places:
            zone = _zone_of(node, zones, for_data)
            places[node] = NodePlace(zone, _choose_host(node, zone, zones, for_data, places))
    if not zones.allow_shared_zones:
        _check_apart(places)
    return places


def selector(zones: ZonesConfig, place: NodePlace) -> dict[str, str]:
    """Return the labels that a Ray node needs to match this place."""
    labels = {zones.label: place.zone}
    if place.host and zones.host_label:
        labels[zones.host_label] = place.host
    return labels


def how_to_start(labels: Mapping[str, str]) -> str:
    """Return the command that starts a Ray node with these labels."""
    return f"`ray start --address=HEAD:PORT --labels {','.join(f'{k}={v}' for k, v in labels.items())}`"


def _zone_of(node: str, zones: ZonesConfig, machines: list[NodePlace]) -> str:
    present = [zone for zone in zones.names if any(machine.zone == zone for machine in machines)]
    _, group, number = NodeName.parse(node)
    names = present if zones.allow_shared_zones and present else zones.names
    zone = names[(group + number) % len(names)]
    if zone not in present:
        wanted = {zones.label: zone, **({zones.host_label: "NAME"} if zones.host_label else {})}
        there = ", ".join(present) or "none of the others"
        raise ConfigError(
            f"{node} belongs in zone {zone!r} (zones.names), but no Ray node with the labels of that zone is alive "
            f"(alive: {there}): start one with {how_to_start(wanted)}"
        )
    return zone


def _choose_host(
    node: str, zone: str, zones: ZonesConfig, machines: list[NodePlace], places: Mapping[str, NodePlace]
) -> str:
    """Return the machine with the fewest nodes of this tier, preferring those without a replica of this group."""
    hosts = [machine.host for machine in machines if machine.zone == zone]
    if zones.host_label is None and len(hosts) > 1:
        raise ConfigError(
            f"zone {zone!r} has {len(hosts)} Ray nodes, and the data of {node} would be on one of them: give each "
            f"its own permanent label (`ray start --labels {zones.label}={zone},host=NAME`) and write "
            "zones.host_label = host, or run one Ray node there"
        )

    def burden(host: str) -> tuple[int, int, str]:
        there = [name for name, place in places.items() if place == NodePlace(zone, host)]
        same_tier = [name for name in there if tier_of(name) == tier_of(node)]
        return sum(group_of(name) == group_of(node) for name in same_tier), len(same_tier), host

    return min(sorted(set(hosts)), key=burden)


def _only_host(node: str, zone: str, zones: ZonesConfig, machines: list[NodePlace]) -> str:
    """Return the machine of a node that was placed before machines had names: the zone must have just one."""
    hosts = {machine.host for machine in machines if machine.zone == zone}
    if len(hosts) == 1:
        return hosts.pop()
    raise ConfigError(
        f"zones.host_label = {zones.host_label}: {node} has its data on the only machine that zone {zone!r} had, "
        f"and {len(hosts) or 'no'} Ray nodes there have that label: start the cluster while only that machine has it"
    )


def _check_apart(places: Mapping[str, NodePlace]) -> None:
    """Raise ConfigError if two replicas of a group are in one zone."""
    taken: dict[tuple[tuple[str, int], str], str] = {}
    for node, place in sorted(places.items()):
        if tier_of(node) == CACHE:
            continue
        other = taken.setdefault((group_of(node), place.zone), node)
        if other != node:
            raise ConfigError(
                f"{other} and {node} are replicas of one group and both in zone {place.zone!r}: they could be lost "
                "together: keep zones.allow_shared_zones = true for this cluster, or create a new one with more zones"
            )
