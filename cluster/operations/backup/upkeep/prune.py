"""Removes the old backups of one cluster, what its failed backups left, and cold files that no backup needs. Blocks.

A backup loses its manifest first, and cold files go last: wherever this is killed, every backup that has a manifest is
whole, and the next run removes the rest. `leases.py` keeps it apart from backups and restores.

The backups of the clusters that it has replaced go too, so that erased values age out: once it has enough later ones.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from ....errors import Corrupt, InvalidRequest, Unavailable
from ..archive.erasure_files import ERASED_FOLDER, unneeded_files
from ..archive.families import Families
from ..archive.format import COLD_FOLDER, COPIED, MANIFEST, PART_NAME, Manifest, read_cold_files
from ..archive.leases import BACKUP, PRUNE, Lease, cluster_tag, is_lease, leases_in
from ..archive.reader import has_backup_files, read_manifest, require_all
from ..archive.target import ListedFile, Target

UNLEASED_S = 86_400.0  # earlier releases take no lease: what was written within this time may be of a running backup

_Folders = dict[str, dict[str, ListedFile]]


@dataclass(slots=True)
class PruneReport:
    """Result of pruning. `removed`: names of backups, failed ones too. `warnings`: damage that holds it up."""

    removed: list[str] = field(default_factory=list)
    cold_files_removed: int = 0
    bytes_removed: int = 0
    warnings: list[str] = field(default_factory=list)


def prune_backups(target: Target, cluster_id: str, keep: int, *, spare: str = "") -> PruneReport:
    """Keep the `keep` newest whole backups of a cluster, and the one called `spare`. Raises Unavailable."""
    if keep < 1:
        raise InvalidRequest(f"keep={keep}: keep at least one backup")
    lease = Lease(target, "", PRUNE, cluster_id)
    lease.begin()
    try:
        return _Pruning(target, cluster_id, lease).run(keep, spare)
    finally:
        lease.end()
        with suppress(Unavailable):
            for seen in leases_in(target.entries()[1]):
                if seen.until_s < time.time():
                    for file in sorted(seen.files, reverse=True):  # its end goes last
                        target.remove(file)


class _Pruning:
    """Carries out one `prune_backups`."""

    def __init__(self, target: Target, cluster_id: str, lease: Lease) -> None:
        self.target = target
        self.cluster_id, self.tag = cluster_id, cluster_tag(cluster_id)
        self.lease = lease
        self.report = PruneReport()
        now_s = time.time()
        self.old_s = now_s - UNLEASED_S
        # A listing is no snapshot. A backup whose lease has ended in the first one is whole in the second.
        listings = target.tree(), target.tree()
        self.folders: _Folders = listings[1]
        self.cold = self.folders.pop(COLD_FOLDER, {})
        self.erased = self.folders.pop(ERASED_FOLDER, {})
        live = [
            (name, seen.kind)
            for folders in listings
            for name, files in folders.items()
            for seen in leases_in(files)
            if seen.until_s > now_s
        ]
        self.in_use = {name for name, _ in live}
        self.knows_needed = all(kind != BACKUP for _, kind in live)  # a running backup may count on any cold file

    def run(self, keep: int, spare: str) -> PruneReport:
        complete, failed = self._sort_folders()
        families = Families(self.target, complete)
        own = families.backups.get(self.tag, [])
        replaced = self._replaced(families, own, keep)
        theirs = [manifest for manifest in complete if cluster_tag(manifest.cluster_id) in replaced]
        old = [one for one in self._surplus(own + theirs, keep) if one.name != spare and one.name not in self.in_use]
        freed: set[str] = set()
        for manifest in reversed(old):
            with suppress(Corrupt):
                freed |= self._cold_names(manifest)
            self._remove_backup(manifest.name)
        for name, takers in failed.items():
            if takers <= {self.tag, *replaced}:
                self._remove_backup(name)
            elif MANIFEST in self.folders[name]:
                self._hold_cold(name, f"{name}/{MANIFEST} is empty")
        remaining = [manifest for manifest in complete if manifest not in old]
        self._remove_cold(remaining, freed)
        if self.knows_needed:
            needed = families.heirs(tag for one in remaining for tag in families.ancestors(cluster_tag(one.cluster_id)))
            unneeded = unneeded_files(self.erased, needed, self.old_s)
            self._remove_all(ERASED_FOLDER, {name: self.erased[name] for name in unneeded})
        return self.report

    def _replaced(self, families: Families, own: list[Manifest], keep: int) -> set[str]:
        """Return the other clusters whose backups are this one's to prune. Raises Unavailable if it was replaced."""
        if why := families.refusal(self.tag):
            raise Unavailable(why)
        others = families.family(self.tag) - {self.tag} if families.claim_of(self.tag) else set()
        last_us = max((backup.began_us for tag in others for backup in families.backups.get(tag, ())), default=0)
        later = (one for one in own if one.began_us > last_us and not one.is_from_survivors and self._is_whole(one))
        return others if others and len(list(islice(later, keep))) == keep else set()

    def _sort_folders(self) -> tuple[list[Manifest], dict[str, set[str]]]:
        """Return the complete backups, latest first, and the failed ones with the tags of those who took them."""
        complete, failed = [], {}
        for name, files in sorted(self.folders.items()):
            takers = [seen for seen in leases_in(files) if seen.kind == BACKUP]
            tags = {one.cluster for one in takers}
            is_idle = name not in self.in_use and bool(takers)
            if MANIFEST in files:
                try:
                    manifest = read_manifest(self.target, name)
                    if manifest.name != name:  # its parts are those of the other folder
                        raise Corrupt(f"{name} is a renamed or copied backup {manifest.name}")
                    complete.append(manifest)
                except (Corrupt, InvalidRequest) as error:
                    if is_idle and not files[MANIFEST].size:  # killed before its manifest was written out
                        failed[name] = tags
                    elif name in self.in_use:
                        self.knows_needed = False
                    elif has_backup_files(files):
                        self._hold_cold(name, error.message)
            elif files and all(map(is_lease, files)) and name not in self.in_use:
                failed[name] = set()
            elif is_idle:
                failed[name] = tags
            elif not takers and any(PART_NAME.fullmatch(one) and files[one].written_s > self.old_s for one in files):
                self.knows_needed = False
        return sorted(complete, key=lambda manifest: (manifest.began_us, manifest.name), reverse=True), failed

    def _surplus(self, own: list[Manifest], keep: int) -> list[Manifest]:
        """Return the backups that are older than `keep` whole ones. The last one with its own cold files stays.

        One from survivors takes no other one's place.
        """
        surplus = []
        has_copied = False
        for manifest in own:
            if keep <= 0 and (has_copied or manifest.cold != COPIED):
                surplus.append(manifest)
            elif not manifest.is_from_survivors and self._is_whole(manifest):
                keep -= 1
                has_copied |= manifest.cold == COPIED
            elif keep <= 0:
                surplus.append(manifest)
        return surplus

    def _is_whole(self, manifest: Manifest) -> bool:
        """Return whether all files of a backup are there, by name and size."""
        try:
            require_all(self.target, manifest)
            files = read_cold_files(self.target, manifest)
        except Corrupt:
            return False
        sizes = {name: listed.size for name, listed in self.cold.items()}
        return manifest.cold != COPIED or all(sizes.get(file.name) == file.size for file in files)

    def _remove_backup(self, name: str) -> None:
        files = self.folders[name]
        if MANIFEST in files:
            Lease(self.target, name, BACKUP, self.cluster_id).mark_ended()  # shows whose the rest is, after a kill
            self.lease.check()
            self.target.remove(f"{name}/{MANIFEST}")
            self.report.bytes_removed += files[MANIFEST].size
        self._remove_all(name, {file: files[file] for file in filter(PART_NAME.fullmatch, files)})
        # If a lease has not ended, a backup or a restore of this name is waiting to begin.
        over = [seen for seen in leases_in(self.target.entries(name)[1]) if seen.until_s < time.time()]
        leases = [file for seen in over for file in seen.files]
        self.target.remove_all(name, [file for file in leases if not file.endswith(".0")], self.lease.check)
        self.target.remove_all(name, [file for file in leases if file.endswith(".0")], self.lease.check)  # ends go last
        self.target.remove_if_empty(name)
        self.report.removed.append(name)

    def _remove_cold(self, remaining: list[Manifest], freed: set[str]) -> None:
        needed: set[str] = set()
        for manifest in remaining:
            try:
                needed |= self._cold_names(manifest)
            except Corrupt as error:
                self._hold_cold(manifest.name, error.message)
        if not self.knows_needed:
            return
        unneeded = {
            name: listed
            for name, listed in self.cold.items()
            if name.endswith(".arrow") and name not in needed and (name in freed or listed.written_s < self.old_s)
        }
        self._remove_all(COLD_FOLDER, unneeded)
        self.report.cold_files_removed += len(unneeded)

    def _cold_names(self, manifest: Manifest) -> set[str]:
        return {file.name for file in read_cold_files(self.target, manifest)}

    def _hold_cold(self, name: str, why: str) -> None:
        self.knows_needed = False
        if self.target.size(f"{name}/{MANIFEST}") is None:
            return  # its own cluster has just pruned it
        self.report.warnings.append(f"no cold file is pruned until you repair or remove the folder {name}: {why}")

    def _remove_all(self, folder: str, files: dict[str, ListedFile]) -> None:
        self.target.remove_all(folder, sorted(files), self.lease.check)
        self.report.bytes_removed += sum(listed.size for listed in files.values())
