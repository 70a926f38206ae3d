"""Chooses the backup that is meant where none is named, and says whose it is. All functions block.

The latest backup of a folder may be that of a failed attempt at a restore, or of a lost cluster that has come back. So
among several clusters it is taken only if its cluster was restored from each of the others, and has replaced them.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..errors import InvalidRequest
from ..support.formatting import count, instant, size
from .erasure_files import read_origins, record_files
from .format import Manifest
from .leases import cluster_tag
from .lineage import by_cluster, has_data, has_ended, has_replaced, lacks_writes_of, origin_among
from .target import Target


def plain_choice(target: Target, complete: Sequence[Manifest], cluster_id: str) -> Manifest:
    """Return the latest backup of this cluster, else of the folder. Raises InvalidRequest if that is no plain choice.

    `complete`: at least one, latest first. Clusters that have never had data count only if there is no other.
    """
    clusters = by_cluster(complete)
    if len(clusters) > 1:
        clusters = {its_id: backups for its_id, backups in clusters.items() if has_data(target, backups[0])} or clusters
    if cluster_id in clusters:
        return clusters[cluster_id][0]
    last, *others = clusters.values()
    if all(has_replaced(target, last, other) for other in others) and not (others and _may_be_drill(target, last)):
        return last[0]
    listed = "; ".join(
        f"{_described(backups[0])}, with {size(backups[0].storage_bytes + backups[0].cold_bytes)}"
        for backups in clusters.values()
    )
    raise InvalidRequest(
        f"{target.uri} has backups of {count(len(clusters), 'cluster')}, and the last does not plainly continue the "
        f"others: choose one with --name. The latest of each: {listed}. `timetier backup list` shows all"
    )


def _may_be_drill(target: Target, backups: list[Manifest]) -> bool:
    """Return whether a cluster that these backups descend from has shown that it goes on (`erasure_folders.py`)."""
    files = record_files(target)
    return any(
        not has_ended(origin, file.written_us, backups)
        for origin in read_origins(target, cluster_tag(backups[0].cluster_id))
        for file in files.get(cluster_tag(origin.cluster_id), ())
    )


def describe_choice(target: Target, complete: Sequence[Manifest], chosen: Manifest) -> list[str]:
    """Return whose backup `plain_choice` has taken, and a line for each earlier one with writes that it lacks."""
    lines = [f"using {_described(chosen)}"]
    for its_id, backups in by_cluster(complete).items():
        if its_id == chosen.cluster_id:
            backups = [other for other in backups if other.began_us < chosen.began_us and not other.is_from_survivors]
            if backups and not chosen.is_from_survivors and lacks_writes_of(target, chosen, backups[0]):
                lines.append(
                    f"it lacks writes that the earlier backup {backups[0].name} has: one of them is of a copy of the "
                    "data folders. To use that one, pass --name"
                )
        elif (origin := origin_among(target, chosen, backups)) is not None and origin is not backups[0]:
            lines.append(
                f"its cluster was restored from {origin.name}, and lacks writes that {backups[0].name} has: to use "
                "that one, pass --name"
            )
    return lines


def _described(manifest: Manifest) -> str:
    return f"backup {manifest.name} of cluster {manifest.cluster_id[:8]}, begun {instant(manifest.began_us)}"
