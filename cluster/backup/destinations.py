"""What a cluster expects to find in the folders that it has written backups to.

A share that is not mounted looks like a new folder, on the wrong disk. Only the cluster can know better, so it keeps
its last backup in each folder, in one item of an internal timeline. Backups leave that out.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b

import msgspec

from ..client.transport.single_calls import read_stored, write_one
from ..client.transport.write_requests import WriteRequest
from ..errors import VersionConflict
from ..keys import item_key, timeline_key
from ..messages import PUT
from ..scripting.effects import Script
from ..scripting.view import View
from ..support.formatting import instant
from .format import MANIFEST
from .reader import complete_backups
from .target import Target

MOST_FOLDERS = 256  # beyond that, those with the oldest backups are forgotten
_KEY = item_key(0, b"folders")


class LastBackup(msgspec.Struct, frozen=True):
    """The last backup in a folder. Without a `name`, as after a restore from there, any backup will do."""

    name: str
    began_us: int


_decode = msgspec.msgpack.Decoder(dict[bytes, LastBackup]).decode


def last_backup_in(view: View, target: Target) -> Script[LastBackup | None]:
    """Return what the cluster has recorded of a folder. Raises Unavailable."""
    folders, _ = yield from _read(view)
    return folders.get(_digest_of(target))


def record_backup(view: View, target: Target, last: LastBackup, *, replaces: bool = False) -> Script[None]:
    """Record a backup, unless a later one is recorded and this one does not replace it. Raises the store's errors."""
    while True:  # a round is lost only to another backup that has ended
        folders, version = yield from _read(view)
        known = folders.pop(_digest_of(target), None)
        if known is not None and known.name and known.began_us > last.began_us and not replaces:
            return
        others = sorted(folders.items(), key=lambda folder: folder[1].began_us)[1 - MOST_FOLDERS :]
        value = msgspec.msgpack.encode({**dict(others), _digest_of(target): last})
        request = WriteRequest(_timeline(view), bytes((PUT,)), [_KEY], [value], version)
        with suppress(VersionConflict):
            yield from write_one(view, request, view.settings.timeout_s)
            return


def expect_any_backup(view: View) -> Script[None]:
    """Let any backup do in each folder: an outdated record names some that are pruned. Raises the store's errors."""
    while True:
        folders, version = yield from _read(view)
        value = msgspec.msgpack.encode({digest: LastBackup("", last.began_us) for digest, last in folders.items()})
        request = WriteRequest(_timeline(view), bytes((PUT,)), [_KEY], [value], version)
        with suppress(VersionConflict):
            yield from write_one(view, request, view.settings.timeout_s)
            return


def describe_loss(target: Target, cluster_id: str, last: LastBackup) -> str:
    """Return "" if the folder has that backup, or an earlier one of the cluster; else what is wrong. Blocks."""
    if last.name and target.size(f"{last.name}/{MANIFEST}") is not None:
        return ""
    for manifest in complete_backups(target, leave_out_damaged=True):
        if not last.name or (manifest.cluster_id == cluster_id and manifest.began_us <= last.began_us):
            return ""
    return (  # short enough for an alarm
        f"the folder has lost its earlier backups, the last of {instant(last.began_us)}: is its disk mounted? If they "
        "were removed on purpose, run `timetier backup --start-anew`"
    )


def _read(view: View) -> Script[tuple[dict[bytes, LastBackup], int]]:
    found = yield from read_stored(view, [_timeline(view)], [_KEY], view.settings.timeout_s)
    (item,) = found.items
    return {} if item is None else _decode(item.value), found.versions[0]


def _timeline(view: View) -> bytes:
    return timeline_key(b"_timetier", b"backups", view.routing.topology.buckets)


def _digest_of(target: Target) -> bytes:
    return blake2b(target.place.encode(errors="surrogateescape"), digest_size=16).digest()
