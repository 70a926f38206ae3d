"""Disk use of the storage and the cold tier, split by purpose. *Pure* (a script, see `effects.py`).

Totals are measured by the nodes, as `du` does. Live data is estimated from a sample of rows and links (`tiers.py`).
The remainder of the files with data waits to be freed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ...base.node_names import in_tiers
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts
from ...infra.scripting.view import View
from ...model.messages import AskSpace, SpaceUsed
from ...model.placement.topology import Topology

_TIMEOUTS = Timeouts(20.0, quiet_s=1.0)
_PARTS = {"items": "items", "log": "log", "timelines": "timelines", "to_free": "to be freed", "rest": "rest"}


@dataclass(slots=True)
class DiskUse:
    """Bytes on the disks of one tier, all copies; the parts add up to `total`.

    `timelines`: their versions, and links to blocks. `to_free`: what has sunk or expired, was deleted or replaced, or
    is stored twice until the next compaction. `rest`: files without data, and space that is allocated in advance.
    `other`: instead of `to_free` if only one table was surveyed, since it includes the other tables.
    `nodes`: the total of each one that has answered. `assumed`: nodes that have not, and count like the others of their
    group. `is_complete`: False if a whole group has not; then `total` may be too low.
    """

    total: int = 0
    items: int = 0
    log: int = 0
    timelines: int = 0
    to_free: int = 0
    other: int = 0
    rest: int = 0
    nodes: dict[str, int] = field(default_factory=dict)
    assumed: list[str] = field(default_factory=list)
    is_complete: bool = True


def part_names(*, of_all_tables: bool) -> dict[str, str]:
    """Return the parts of a `DiskUse` that are shown: their headings by field."""
    if of_all_tables:
        return _PARTS
    return dict(("other", "other tables, to be freed") if part[0] == "to_free" else part for part in _PARTS.items())


def storage_groups(topology: Topology) -> list[list[str]]:
    """Return the nodes of each storage group."""
    replicas = range(topology.storage_replicas)
    return [[topology.storage_node(group, replica) for replica in replicas] for group in range(topology.storage_groups)]


def cold_groups(topology: Topology, *, in_object_store: bool) -> list[list[str]]:
    """Return the nodes of each cold group of one kind."""
    groups = topology.all_cold_groups
    return [topology.cold_nodes(group) for group in groups if bool(topology.prefix_of(group)) == in_object_store]


def ask_space(view: View, silent: dict[str, str] | None = None) -> Script[dict[str, SpaceUsed]]:
    """Return the answers of all storage and cold nodes. `silent` gets the others, each with the reason."""
    nodes = in_tiers(view.routing.topology.node_names(), "storage", "cold")
    found, reasons = yield from Query(AskSpace(), SpaceUsed, _TIMEOUTS).ask_all(nodes)
    if silent is not None:
        silent |= reasons
    return found


def cold_use(
    topology: Topology, spaces: Mapping[str, SpaceUsed], *, items: int, of_all_tables: bool
) -> tuple[DiskUse, DiskUse, float]:
    """Return the use of cold disks, that of object stores, and the share of `items` that is in the latter.

    During a move the goal's files count as live, and the other kind has the remaining items.
    """
    on_disks = cold_groups(topology, in_object_store=False)
    # Each node of an object store tells the bytes of its whole group.
    once = [[min(group, key=lambda node: node not in spaces)] for group in cold_groups(topology, in_object_store=True)]
    share = float(bool(once))
    if on_disks and once:
        goal = once if topology.goal_prefix else on_disks
        moved = sum(max((spaces[node].data_bytes for node in group if node in spaces), default=0) for group in goal)
        moved_share = min(1.0, moved / max(1, items))
        share = moved_share if goal is once else 1 - moved_share
    disks, objects = (
        disk_use(groups, spaces, items=round(items * part), of_all_tables=of_all_tables) if groups else DiskUse()
        for groups, part in ((on_disks, 1 - share), (once, share))
    )
    return disks, objects, share


def disk_use(
    groups: Sequence[Sequence[str]],
    spaces: Mapping[str, SpaceUsed],
    *,
    items: int,
    log: int = 0,
    timelines: int = 0,
    of_all_tables: bool = True,
) -> DiskUse:
    """Split the disk use of a tier into parts. `items`, `log`, `timelines`: estimated live bytes of one copy."""
    use = DiskUse()
    total = data = journal = 0.0
    for group in groups:
        answered = {node: spaces[node] for node in group if node in spaces}
        use.nodes |= {node: space.nbytes for node, space in answered.items()}
        use.is_complete &= bool(answered)
        if answered:
            use.assumed += [node for node in group if node not in answered]
        for space in answered.values():
            weight = len(group) / len(answered)
            total += weight * space.nbytes
            data += weight * min(space.data_bytes, space.nbytes)  # a file system may compress
            journal += weight * space.journal_bytes
    copies = len(groups[0])
    parts = [copies * items, copies * log + journal * of_all_tables, copies * timelines]
    if not use.is_complete:
        total, data = total + max(0, sum(parts) - data), max(data, sum(parts))
    fit = min(1.0, data / sum(parts)) if sum(parts) else 1.0  # estimates can't exceed the files
    use.items, use.log, use.timelines = (int(part * fit) for part in parts)
    use.total, use.rest = round(total), round(total) - round(data)
    left = round(data) - use.items - use.log - use.timelines
    use.to_free, use.other = (left, 0) if of_all_tables else (0, left)
    return use
