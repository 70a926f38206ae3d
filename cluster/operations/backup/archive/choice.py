"""Chooses the backup that is meant where none is named, and says whose it is. All functions block.

The latest backup of a folder may be that of an unrelated cluster, or of one that was replaced and went on. So among
several clusters it is taken only if its cluster has replaced the others.
"""

from __future__ import annotations

from collections.abc import Sequence

from ....base.support.formatting import count, instant, size
from ....errors import InvalidRequest
from .families import Families
from .format import Manifest
from .leases import cluster_tag
from .lineage import continues, has_data, lacks_writes_of
from .target import Target


def plain_choice(target: Target, complete: Sequence[Manifest], cluster_id: str) -> Manifest:
    """Return the latest backup of this cluster, else of the folder. Raises InvalidRequest if that is no plain choice.

    `complete`: at least one, latest first. Clusters that have never had data count only if there is no other.
    """
    families = Families(target, complete)
    clusters = families.backups
    if len(clusters) > 1:
        used = [tag for tag, its in clusters.items() if len(families.family(tag)) > 1 or has_data(target, its[0])]
        clusters = {tag: clusters[tag] for tag in used} or clusters
    if cluster_tag(cluster_id) in clusters:
        return clusters[cluster_tag(cluster_id)][0]
    last, *others = clusters
    is_outsider = families.is_drill(last) or families.holder(last) in others
    strangers = set(others) - families.family(last)
    if not (others and is_outsider) and all(continues(target, clusters[last], clusters[tag]) for tag in strangers):
        return clusters[last][0]
    listed = "; ".join(
        f"{_described(backups[0])}, with {size(backups[0].storage_bytes + backups[0].cold_bytes)}"
        for backups in clusters.values()
    )
    raise InvalidRequest(
        f"{target.uri} has backups of {count(len(clusters), 'cluster')}, and the last does not plainly continue the "
        f"others: choose one with --name. The latest of each: {listed}. `timetier backup list` shows all"
    )


def describe_choice(target: Target, complete: Sequence[Manifest], chosen: Manifest) -> list[str]:
    """Return whose backup `plain_choice` has taken, and a line for each earlier one with writes that it lacks."""
    families, own = Families(target, complete), cluster_tag(chosen.cluster_id)
    restored_from = {cluster_tag(origin.cluster_id): origin.backup for origin in families.origins.get(own, ())}
    lines = [f"using {_described(chosen)}"]
    for tag in [] if chosen.is_from_survivors else sorted(families.family(own) & families.backups.keys()):
        earlier = (one for one in families.backups[tag] if one.began_us < chosen.began_us and not one.is_from_survivors)
        if (last := next(earlier, None)) is not None and (
            restored_from[tag] != last.name if restored_from.get(tag) else lacks_writes_of(target, chosen, last)
        ):
            why = "one of them is of a copy of the data folders" if tag == own else "it descends from another backup"
            lines.append(f"it lacks writes that the earlier backup {last.name} has: {why}. To use that, pass --name")
    return lines


def _described(manifest: Manifest) -> str:
    return f"backup {manifest.name} of cluster {manifest.cluster_id[:8]}, begun {instant(manifest.began_us)}"
