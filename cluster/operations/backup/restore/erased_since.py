"""Finds the erasures that a restore applies: **all that its backup does not have, and no others.**

A backup has the ids of the erasures whose deletions it has (`timelines/erasures.py`). They are compared with those of
its cluster's family (`families.py`), from the folder's files of records (`erasure_files.py`) and from the other
backups. The restore of a table adds those of the running cluster.

A survivor may have missed a deletion and have its id, and any cluster may lose records. There the versions tell.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile

import msgspec

from ....access.catalog.erasure_records import erased_timeline, put_records, read_all_records
from ....access.requests.single_calls import read_version, write_all
from ....access.requests.write_requests import wipe_of
from ....base.support.formatting import count, first_of
from ....errors import Corrupt
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....model.keys import owner_text, timeline_key
from ....model.timelines.erasures import (
    EVERY_TABLE,
    ErasedOwner,
    Erasures,
    Records,
    covers,
    decode_record,
    digest_of,
    erasures_in,
    lacking_in,
    record_id,
    rows_of_ids,
    scopes_of,
)
from ..archive.erasure_files import add_later, read_erased, read_records
from ..archive.families import Families
from ..archive.format import Manifest, SavedTimeline
from ..archive.leases import cluster_tag
from ..archive.lineage import continues
from ..archive.reader import complete_backups
from ..archive.target import Target
from ..upkeep.contents import timelines_of_users

_NAMED = 10
_WEEK_US = 7 * 86_400_000_000  # after which release 0.9 obeys a cluster that was marked as a drill


class FolderErasures:
    """The erasures of the clusters in a folder. All methods block. `warnings`: of records that can't be read."""

    def __init__(self, target: Target) -> None:
        self.families = Families(target, complete_backups(target, leave_out_damaged=True), _WEEK_US)
        self.warnings: list[str] = []
        self._target = target

    def records_of(self, tag: str) -> Records:
        """Return a cluster's records. The latest backup that can be read has those of the earlier ones."""
        records, damage = read_records(self._target, tag) if tag in self.families.files else ({}, [])
        self.warnings += [f"owners erased since the backup may be back: {problem}" for problem in damage]
        for backup in self.families.backups.get(tag, ()):
            try:
                add_later(records, read_erased(self._target, backup))
            except Corrupt as error:
                self.warnings.append(f"owners erased before backup {backup.name} may be back: {error.message}")
            else:
                if backup.saved_groups.erased and not backup.is_from_survivors:
                    break
        return records

    def of_all(self, tags: Iterable[str], *, with_ids_only: bool = False) -> Erasures:
        found: Erasures = {}
        for tag in sorted(tags):
            found |= lacking_in(found, erasures_in(self.records_of(tag)))
        return {one: version for one, version in found.items() if not (version and with_ids_only)}

    def of_others(self, manifest: Manifest) -> Erasures:
        """Return the erasures of other clusters that bind a backup.

        A restore by release 0.9 has kept no trace of an erasure whose owner was not in the backup, and who may have
        signed up since. So the records of that release don't reach across such a restore, to its descendants.
        """
        families, own = self.families, cluster_tag(manifest.cluster_id)
        ancestors, backups = families.ancestors(own), families.backups.get(own, [manifest])
        with_traces = len(list(takewhile(lambda origin: origin.backup, families.origins.get(own, ()))))
        near = families.heirs(ancestors[: with_traces + 1]) | {
            tag
            for tag, its in families.backups.items()
            if not families.origins[tag]  # it may have been restored before release 0.9
            and (tag in families.files or any(one.saved_groups.erased for one in its))
            and continues(self._target, its, backups)
        }
        return self.of_all(families.heirs(ancestors) - near, with_ids_only=True) | self.of_all(near - {own})

    def in_doubt(self, own: str) -> Erasures:
        """Return the erasures of clusters that release 0.9 has restored, and that may have replaced this one."""
        families = self.families
        descendants = {tag for tag in families.origins if own in families.ancestors(tag)} - families.family(own)
        return self.of_all(tag for tag in descendants if families.last_us(tag) > families.last_us(own))


class ErasedSince:
    """The erasures that a backup is `lacking`, and its `timelines` that they delete. Blocks; raises Corrupt."""

    def __init__(self, target: Target, manifest: Manifest) -> None:
        folder, tag = FolderErasures(target), cluster_tag(manifest.cluster_id)
        self._manifest, self.families = manifest, folder.families
        self._saved, self._own = dict(read_erased(target, manifest)), folder.records_of(tag)
        add_later(self._own, self._saved.items())
        known, others = erasures_in(self._saved, or_included=True), folder.of_others(manifest)
        self._of_own = erasures_in(self._own, or_included=True)
        self.lacking = lacking_in(known, erasures_in(self._own))
        self.lacking |= lacking_in(known | self.lacking, others)
        self._scopes, self._of_others = scopes_of(self.lacking), scopes_of(lacking_in(self._of_own, others))
        doubted = scopes_of(lacking_in(known, folder.in_doubt(tag)))
        self.timelines: set[tuple[str, bytes]] = set()
        in_doubt: set[bytes] = set()
        if self.lacking or doubted or (manifest.is_from_survivors and self._own):
            for one in timelines_of_users(target, manifest):
                if self._is_erased(one):
                    self.timelines.add((one.table, one.owner))
                elif covers(doubted, one.table, one.owner):
                    in_doubt.add(one.owner)
        self.warnings = folder.warnings
        if in_doubt:
            self.warnings.append(
                "a cluster that release 0.9 has restored from these backups counts as a drill. If it was none, run "
                f"`timetier erase`, with the same tables as there, for its {describe_owners(in_doubt)}"
            )
        self._version = 0  # of the running cluster's records, as last read

    def _is_erased(self, timeline: SavedTimeline) -> bool:
        table, owner = timeline.table, timeline.owner
        value = self._own.get(name := record_id(table, owner))
        is_in_doubt = self._manifest.is_from_survivors or value != self._saved.get(name)
        if value is None or not is_in_doubt or covers(self._of_others, table, owner):
            return covers(self._scopes, table, owner)
        return timeline.wiped < decode_record(value).version - 1

    def has(self, table: str, owner: bytes, into: str) -> bool:
        """Return whether the backup's items of a timeline must stay out of a table."""
        return (
            (table, owner) in self.timelines
            or (into != table and (digest_of(owner), into) in self._scopes)
            or any(covers(self._of_others, name, owner) for name in (table, into))
        )

    def ask_cluster(self, view: View) -> Script[None]:
        """Add the erasures of a running cluster, if they have changed since the last call. Raises Unavailable."""
        version = yield from read_version(view, erased_timeline(view), view.settings.timeout_s)
        if version != self._version:
            self._of_others |= scopes_of(lacking_in(self._of_own, erasures_in((yield from read_all_records(view)))))
            self._version = version

    def apply(self, view: View, *, deletes: bool) -> Script[None]:
        """Give the erasures to a restored cluster that does not serve yet. It can be repeated.

        The cluster gets their ids even if it `deletes` nothing: the operator has overruled them for good.
        """
        names, buckets = sorted(self.timelines) if deletes else [], self._manifest.buckets
        wipes = [wipe_of(timeline_key(table.encode(), owner, buckets), -1) for table, owner in names]
        records: Records = {}
        for (table, owner), version in zip(names, (yield from write_all(view, wipes)), strict=True):
            groups = [group.name for group in self._manifest.saved_groups.groups if group.table == table]
            of_all = None if (digest_of(owner), EVERY_TABLE) in self._scopes else 0
            records[record_id(table, owner)] = msgspec.msgpack.encode(ErasedOwner(version, groups, of_all, True))
        replaced = erasures_in({name: self._saved[name] for name in records.keys() & self._saved.keys()})
        yield from put_records(view, rows_of_ids(replaced | self.lacking) | records)


def name_owners(owners: Iterable[bytes]) -> str:
    """Name the first of some owners."""
    ordered = sorted(owners)
    return first_of([owner_text(owner) for owner in ordered[:_NAMED]], len(ordered))


def describe_owners(owners: set[bytes]) -> str:
    """Count some erased owners, and name the first."""
    return f"{count(len(owners), 'owner')} erased since the backup: {name_owners(owners)}"
