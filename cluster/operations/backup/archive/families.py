"""Which clusters have replaced which, as a folder of backups tells, and which of them may write backups there.

A *family* is an original and all its replacements. The erasures of each member bind the backups of all. Each
replacement has a *claim*, a number above all earlier ones, and the folder belongs to the member with the highest. A
drill is no member, and leaves nothing in the folders of its original's family.

Release 0.9 did not ask what a restore is. An original that went on has *marked* the other cluster as a drill, by
writing to the folder after the restore.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from .erasure_files import REPLACEMENT, Origin, read_claims, read_origins, record_files
from .format import Manifest
from .leases import cluster_tag
from .target import Target

# Both are short enough for an alarm.
IS_DRILL = (
    "this cluster was restored as a drill, or by release 0.9, and takes no backup in its original's folder: use "
    "another folder, or make it the replacement by `timetier backup --take-over`"
)
IS_REPLACED = (
    "a cluster that was restored from these backups has replaced this one, and writes there now: stop this one, or "
    "take the folder back by `timetier backup --take-over`"
)


class Role(NamedTuple):
    """What a cluster is: its `origins`, the nearest first, and its `claim`, or 0."""

    origins: Sequence[Origin] = ()
    claim: int = 0


class Families:
    """The clusters in a folder, by their `cluster_tag`. Creating it blocks, and raises Unavailable.

    `complete`: the backups, latest first. `forgets_after_us`: a mark no longer counts for a backup that much later.
    """

    def __init__(self, target: Target, complete: Iterable[Manifest], forgets_after_us: float = math.inf) -> None:
        self.files, self.claims = record_files(target), read_claims(target)
        self.backups: dict[str, list[Manifest]] = {}
        for manifest in complete:
            self.backups.setdefault(cluster_tag(manifest.cluster_id), []).append(manifest)
        self.origins = {tag: read_origins(target, tag) for tag in sorted({*self.files, *self.claims, *self.backups})}
        self._forgets_after_us = forgets_after_us

    def add(self, tag: str, role: Role) -> Families:
        """Add what a running cluster knows of itself."""
        self.origins[tag] = list(role.origins) or self.origins.get(tag, [])
        if role.claim > self.claims.get(tag, 0):
            self.claims[tag] = role.claim
        return self

    def ancestors(self, tag: str) -> list[str]:
        """Return a cluster, and all that it was restored from."""
        return [tag, *(cluster_tag(origin.cluster_id) for origin in self.origins.get(tag, ()))]

    def line(self, tag: str) -> list[str]:
        """Return a cluster, and those of its ancestors that it has replaced."""
        line = [tag]
        for origin in self.origins.get(tag, ()):
            if not (origin.role == REPLACEMENT if origin.role else self._is_unmarked(line, origin)):
                break
            line.append(cluster_tag(origin.cluster_id))
        return line

    def heirs(self, tags: Iterable[str]) -> set[str]:
        """Return these clusters, and all that have replaced any of them."""
        tags = set(tags)
        return tags | {other for other in self.origins if not tags.isdisjoint(self.line(other))}

    def family(self, tag: str) -> set[str]:
        return self.heirs(self.line(tag))

    def is_drill(self, tag: str) -> bool:
        """Return whether the folder has backups of an original that the cluster has not replaced."""
        return not (self.heirs(self.ancestors(tag)) - self.family(tag)).isdisjoint(self.backups)

    def claim_of(self, tag: str) -> int:
        """Return 0 if it has none. A replacement that release 0.9 has restored has one without a file."""
        is_replacement = not self.backups.keys().isdisjoint(self.line(tag)[1:])
        return self.claims.get(tag) or (self.origins[tag][0].restored_us if is_replacement else 0)

    def holder(self, tag: str) -> str:
        """Return the member of a cluster's family that the folder belongs to."""
        claim, holder = max((self.claim_of(member), member) for member in self.family(tag))
        return holder if claim else tag

    def refusal(self, tag: str) -> str:
        """Return why a cluster may not write backups to the folder, or ""."""
        return IS_DRILL if self.is_drill(tag) else IS_REPLACED if self.holder(tag) != tag else ""

    def next_claim(self) -> int:
        """Return a claim above all here. It is the time, if possible, so as to hold in the family's other folders."""
        return max(time.time_ns() // 1_000, *(self.claim_of(tag) + 1 for tag in self.origins), 0)

    def last_us(self, tag: str) -> int:
        """Return when a cluster has last written to the folder."""
        times_us = [backup.began_us for backup in self.backups.get(tag, ())]
        return max([0, *times_us, *(file.written_us for file in self.files.get(tag, ()))])

    def _is_unmarked(self, line: list[str], origin: Origin) -> bool:
        """Return whether the last of a line, which release 0.9 has restored, has replaced its origin."""
        last_us = self.last_us(cluster_tag(origin.cluster_id))
        return line[-1] in self.claims or any(
            last_us < origin.restored_us or last_us + self._forgets_after_us < backup.began_us
            for tag in line
            for backup in self.backups.get(tag, ())
        )
