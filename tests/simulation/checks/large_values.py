"""Checks that no head of a large value is without its parts: when it is chosen, in a backup, or after a restore."""

from __future__ import annotations

from contextlib import closing

from timetier.cluster.access.large.manifests import UNKNOWN_PLACE, Stage, decode_manifest
from timetier.cluster.model.keys import item_key, parts_timeline, split_item_key, timeline_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.model.timelines.heads import MANIFEST_TIMESTAMP, head_of
from timetier.cluster.operations.backup.archive.format import Manifest
from timetier.cluster.operations.backup.archive.reader import ColdSource
from timetier.cluster.operations.backup.archive.table_items import TableItems
from timetier.cluster.operations.backup.archive.target import Target

from ...helpers.support.backup_checks import check_backup
from ..plan import BUCKETS, RESET_TABLE, TABLE
from .truth import Report, Truth

WHOLE = "large values are whole"
WHOLE_IN_BACKUPS = "large values are whole in backups"
TRUE_PLACES = "a manifest names no other place than that of its head"
OWNER = "large"
TIMELINE = timeline_key(TABLE.encode(), OWNER.encode(), BUCKETS)
PARTS = parts_timeline(TIMELINE)
RESET_TIMELINE = timeline_key(RESET_TABLE.encode(), OWNER.encode(), BUCKETS)


def check_heads(truth: Truth, version: int, report: Report) -> None:
    """Check the new heads of an entry that was just chosen."""
    parts = truth.of(PARTS)
    present = parts.items(parts.version)
    for head in filter(None, map(head_of, truth.of(TIMELINE).entries[version].values)):
        if any(key not in present for key in head.part_keys()):
            report(WHOLE, f"version {version} has a head of upload {head.upload.hex()}, which lacks parts")


def check_places(truth: Truth, timeline: bytes, report: Report) -> None:
    """Check every manifest that was ever written: a backup may hold it beside any earlier state of the heads."""
    places = {
        (head.upload, head.first): key
        for value, key in truth.of(timeline).keys_of_values().items()
        if (head := head_of(value)) is not None
    }
    for version, entry in sorted(truth.of(parts_timeline(timeline)).entries.items()):
        for kind, key, stored in zip(entry.kinds, entry.keys or (), entry.values, strict=True):
            if kind != PUT or split_item_key(key)[0] != MANIFEST_TIMESTAMP:
                continue
            manifest = decode_manifest(stored)
            for value in manifest.values:
                place = places.get((manifest.upload, value.first), value.key)
                if value.key not in (place, UNKNOWN_PLACE):
                    report(TRUE_PLACES, f"version {version} of the parts names {value.key[:40]!r} for {place!r}")
                    return


def check_backed_up_values(target: Target, backup: Manifest, report: Report) -> int:
    """Check that each head in a backup has its parts, and a manifest by which a collector keeps them. Count them."""
    checked = check_backup(target, backup)
    if checked.errors:
        report(WHOLE_IN_BACKUPS, f"{backup.name}: {checked.errors[0]}")
        return 0
    source = ColdSource(target, backup, None)
    with closing(source), closing(TableItems(target, backup, source, [TABLE.encode()], OWNER.encode())) as items:
        items.next_timelines()
        parts = dict(items.items(PARTS))
        for key, stored in items.items(TIMELINE):
            if (head := head_of(stored)) is None:
                continue
            encoded = parts.get(item_key(MANIFEST_TIMESTAMP, head.upload))
            manifest = None if encoded is None else decode_manifest(encoded)
            if (
                manifest is None
                or manifest.stage in (Stage.OPEN, Stage.ABANDONED)
                or not any(one.first == head.first and one.key in (key, UNKNOWN_PLACE) for one in manifest.values)
            ):
                report(WHOLE_IN_BACKUPS, f"{backup.name} has a head at {key!r} whose manifest is {manifest}")
    return checked.large_values
