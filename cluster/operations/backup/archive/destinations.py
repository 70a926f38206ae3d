"""What a cluster expects to find in the folders that it has written backups to.

A share that is not mounted looks like a new folder, on the wrong disk. Only the cluster can know better, so it keeps
its last backup in each folder, in one item of an internal timeline. Backups leave that out.

A second item has the addresses of these folders, which get the records of erased owners (`erasure_folders.py`). Two
more have the cluster's `Role`.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Annotated, TypeVar

import msgspec

from ....access.catalog.erasure_records import folders_timeline
from ....access.requests.records import update
from ....access.requests.single_calls import read_item, write_all
from ....access.requests.write_requests import WriteRequest
from ....base.support.formatting import instant
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....model.keys import item_key
from ....model.messages import PUT
from ....model.timelines.erasures import ERASURE_IDS
from .erasure_files import Origin
from .families import Role
from .format import MANIFEST, KnownFolder
from .reader import complete_backups
from .target import Target

T = TypeVar("T")

MOST_FOLDERS = 256  # beyond that, those with the oldest backups are forgotten
_MOST_ORIGINS = 64
_KEY = item_key(0, b"folders")
_ADDRESSES_KEY = item_key(0, b"addresses")
_ORIGINS_KEY = item_key(0, b"origins")
_CLAIM_KEY: Annotated[bytes, ERASURE_IDS] = item_key(0, b"claim")


class LastBackup(msgspec.Struct, frozen=True):
    """The last backup in a folder. Without a `name`, as after a restore from there, any backup will do."""

    name: str
    began_us: int


_Lasts = dict[bytes, LastBackup]
_Addresses = dict[bytes, KnownFolder]  # the least recently used one first


def last_backup_in(view: View, target: Target) -> Script[LastBackup | None]:
    """Return what the cluster has recorded of a folder. Raises Unavailable."""
    folders, _ = yield from _read(view, _KEY, _Lasts)
    return folders.get(_digest_of(target))


def record_backup(view: View, target: Target, last: LastBackup, *, replaces: bool = False) -> Script[None]:
    """Record a backup, unless a later one is recorded and this one does not replace it. Raises the store's errors."""

    def with_it(folders: _Lasts) -> _Lasts:
        others = dict(folders)
        known = others.pop(_digest_of(target), None)
        if known is not None and known.name and known.began_us > last.began_us and not replaces:
            return folders
        kept = sorted(others.items(), key=lambda folder: folder[1].began_us)[1 - MOST_FOLDERS :]
        return {**dict(kept), _digest_of(target): last}

    yield from _change(view, _KEY, _Lasts, with_it)


def expect_any_backup(view: View) -> Script[None]:
    """Let any backup do in each folder: an outdated record names some that are pruned. Raises the store's errors."""
    yield from _change(view, _KEY, _Lasts, lambda old: {key: LastBackup("", one.began_us) for key, one in old.items()})


def known_folders(view: View) -> Script[list[KnownFolder]]:
    """Return the folders that the cluster has written backups to, or was restored from. Raises Unavailable."""
    folders, _ = yield from _read(view, _ADDRESSES_KEY, _Addresses)
    return list(folders.values())


def note_folder(view: View, target: Target) -> Script[None]:
    """Add a folder to `known_folders`. Raises the store's errors."""
    folder, digest = KnownFolder.of(target), _digest_of(target)

    def with_it(folders: _Addresses) -> _Addresses:
        return {**dict([one for one in folders.items() if one[0] != digest][1 - MOST_FOLDERS :]), digest: folder}

    yield from _change(view, _ADDRESSES_KEY, _Addresses, with_it)


def role_of(view: View) -> Script[Role]:
    """Return what the cluster is. Raises Unavailable."""
    origins, _ = yield from _read(view, _ORIGINS_KEY, list[Origin])
    claim, _ = yield from _read(view, _CLAIM_KEY, int)
    return Role(origins, claim)


def write_role(view: View, role: Role, folder: Target | None = None) -> Script[None]:
    """Record what the cluster is, and maybe the only folder that it knows. It reads nothing."""
    items: dict[bytes, object] = {_ORIGINS_KEY: role.origins[:_MOST_ORIGINS], _CLAIM_KEY: role.claim}
    items |= {} if folder is None else {_ADDRESSES_KEY: {_digest_of(folder): KnownFolder.of(folder)}}
    values = list(map(msgspec.msgpack.encode, items.values()))
    yield from write_all(view, [WriteRequest(folders_timeline(view), bytes((PUT,)) * len(items), list(items), values)])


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


def _read(view: View, key: bytes, kind: type[T]) -> Script[tuple[T, int]]:
    item, version = yield from read_item(view, folders_timeline(view), key, view.settings.timeout_s)
    return kind() if item is None else msgspec.msgpack.decode(item.value, type=kind), version


def _change(view: View, key: bytes, kind: type[T], change: Callable[[T], T]) -> Script[None]:
    def attempt() -> Script[None]:
        old, version = yield from _read(view, key, kind)
        if (value := msgspec.msgpack.encode(change(old))) != msgspec.msgpack.encode(old):
            yield from write_all(view, [WriteRequest(folders_timeline(view), bytes((PUT,)), [key], [value], version)])

    return update(view, attempt)


def _digest_of(target: Target) -> bytes:
    return blake2b(target.place.encode(errors="surrogateescape"), digest_size=16).digest()
