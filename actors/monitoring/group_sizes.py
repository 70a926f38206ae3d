"""The note on a storage group that has outgrown the size that the manual gives. Does not use Ray."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ...cluster.base.node_names import group_of
from ...cluster.base.status.cluster import Note
from ...cluster.base.status.nodes import NodeStatus

MOST_GB, MOST_MILLIONS = 250, 30
SIZE_SECTION = "docs/reference/limits.md#size-of-a-storage-group"


def notes_on_sizes(nodes: Iterable[NodeStatus]) -> Iterator[Note]:
    """Yield a note for each such group, going by its largest replica."""
    groups: dict[int, list[NodeStatus]] = {}
    for node in nodes:
        if "engine_bytes" in node:
            groups.setdefault(group_of(node["node"])[1], []).append(node)
    for group, replicas in sorted(groups.items()):
        gb = max(node["engine_bytes"] for node in replicas) / 1e9
        millions = max((node["capacity"]["timelines"] or 0 for node in replicas if "capacity" in node), default=0) / 1e6
        beyond = []
        if gb > MOST_GB:
            beyond.append(f"{MOST_GB} GB a replica (it has {gb:,.0f})")
        if millions > MOST_MILLIONS:
            beyond.append(f"{MOST_MILLIONS} million owners (it has about {millions:,.0f} million)")
        if beyond:
            text = (
                f"storage group {group} has outgrown {' and '.join(beyond)}, so rejoins, backups and the sink take "
                f"long. Add a group with `timetier scale --storage-groups`: see {SIZE_SECTION}"
            )
            yield {"kind": "group size", "text": text}
