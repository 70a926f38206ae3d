"""The records of erased owners in a folder of backups, where they outlast their cluster. All functions block.

    URI/_erased/CLUSTER.TIME.VERSION.KIND.CRC.arrow    records, as in a backup (`catalog/erasure_records.py`)
    URI/_erased/CLUSTER.origins.json                   the clusters that this one was restored from
    URI/_erased/CLUSTER.claim.NUMBER                   empty; see `families.py`

CLUSTER is a `cluster_tag`. A cluster's files together have all its records, up to the VERSION of their timeline that
the latest names. A file is never changed, so no right to delete is needed. Now and then one of the KIND `all` takes the
place of the others.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, NamedTuple

import google_crc32c
import msgspec

from ....errors import Corrupt, Unavailable
from ....model.timelines.erasures import ERASURE_IDS, Records, decode_record
from .format import GroupRow, Manifest, encode_group_rows, read_group_rows
from .leases import cluster_tag
from .target import BackupFile, ListedFile, Target

ERASED_FOLDER = "_erased"  # no backup can have this name
MOST_FILES = 100
REPLACEMENT, DRILL = "replacement", "drill"
_CLAIM = re.compile(r"([0-9a-f]+)\.claim\.([0-9]+)")
_FILE = re.compile(r"([0-9a-f]+)\.([0-9]+)\.([0-9]+)\.(all|new)\.([0-9a-f]{8})\.arrow")


class Origin(msgspec.Struct, frozen=True):
    """A cluster that another one descends from, when which `backup` was restored, and in which `role`.

    Release 0.9 has left the last two empty.
    """

    cluster_id: str
    restored_us: int
    role: Annotated[str, ERASURE_IDS] = ""
    backup: Annotated[str, ERASURE_IDS] = ""


class RecordFile(NamedTuple):
    """A file with records of the cluster with this `tag`."""

    tag: str
    written_us: int
    version: int
    has_all: bool
    stored: BackupFile


def record_files(target: Target) -> dict[str, list[RecordFile]]:
    """Return the files of each cluster by its tag, the oldest first. Raises Unavailable."""
    found: dict[str, list[RecordFile]] = {}
    for name, size in target.entries(ERASED_FOLDER)[1].items():
        if match := _FILE.fullmatch(name):
            stored = BackupFile(f"{ERASED_FOLDER}/{name}", size, int(match[5], 16))
            file = RecordFile(match[1], int(match[2]), int(match[3]), match[4] == "all", stored)
            found.setdefault(file.tag, []).append(file)
    return {tag: sorted(files, key=lambda file: (file.written_us, file.version)) for tag, files in found.items()}


def add_later(records: Records, others: Iterable[tuple[bytes, bytes]]) -> None:
    """Add records, unless the same timeline has a later one."""
    for name, value in others:
        if name not in records or decode_record(value).version > decode_record(records[name]).version:
            records[name] = value


def read_erased(target: Target, manifest: Manifest) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records that a backup has. Raises Corrupt, Unavailable."""
    for file in manifest.saved_groups.erased:
        yield from ((row.id, row.value) for row in read_group_rows(target, file))


def read_records(target: Target, tag: str) -> tuple[Records, list[str]]:
    """Return the records of a cluster, and what is wrong with the files that can't be read. Raises Unavailable."""
    files = record_files(target).get(tag, [])
    while True:
        records, damage = _read(target, files)
        if not damage or files == (files := record_files(target).get(tag, [])):  # else they have just been merged
            return records, damage


def _read(target: Target, files: Iterable[RecordFile]) -> tuple[Records, list[str]]:
    records: Records = {}
    damage = []
    for file in files:
        try:
            add_later(records, ((row.id, row.value) for row in read_group_rows(target, file.stored)))
        except Corrupt as error:
            damage.append(error.message)
    return records, damage


def version_in(files: list[RecordFile], current: int) -> int:
    """Return the version up to which a cluster's files have its records; 0 if it is time to write all of them."""
    if not files or files[-1].version > current:  # then the data folders were put back from a copy
        return 0
    is_time = len(files) >= MOST_FILES and not any(file.has_all for file in files[-MOST_FILES:])
    return 0 if is_time else files[-1].version


def write_records(target: Target, cluster_id: str, records: Records, version: int, *, are_all: bool = False) -> None:
    """Add a file. If these `are_all` that the cluster has, it replaces the others. Raises Unavailable."""
    tag = cluster_tag(cluster_id)
    files = record_files(target).get(tag, [])
    if are_all:
        records = dict(records)
        add_later(records, _read(target, files)[0].items())  # the cluster may have lost some
    data = encode_group_rows([GroupRow(0, *record) for record in records.items()])
    written_us = max(time.time_ns() // 1_000, files[-1].written_us + 1 if files else 0)
    name = f"{tag}.{written_us}.{version}.{'all' if are_all else 'new'}.{google_crc32c.value(data):08x}.arrow"
    target.write(f"{ERASED_FOLDER}/{name}", [data], is_shared=True)
    if are_all:
        with suppress(Unavailable):  # they only take space
            target.remove_all(ERASED_FOLDER, [file.stored.name.partition("/")[2] for file in files])


def read_origins(target: Target, tag: str) -> list[Origin]:
    """Return the clusters that one descends from, the nearest first; none if that is unknown. Raises Unavailable."""
    try:
        return msgspec.json.decode(b"".join(target.raw_pieces(_origins_file(tag))), type=list[Origin])
    except (Corrupt, msgspec.MsgspecError):
        return []


def read_claims(target: Target) -> dict[str, int]:
    """Return the highest claim of each cluster that has one. Raises Unavailable."""
    found = filter(None, map(_CLAIM.fullmatch, target.entries(ERASED_FOLDER)[1]))
    return dict(sorted((match[1], int(match[2])) for match in found))


def write_role_files(target: Target, tag: str, origins: Sequence[Origin], claim: int) -> None:
    """Leave a cluster's origins and its claim, unless they are there. Raises Unavailable."""
    if origins and read_origins(target, tag) != list(origins):
        target.write(_origins_file(tag), [msgspec.json.encode(origins)], is_shared=True)
    if claim and target.size(file := f"{ERASED_FOLDER}/{tag}.claim.{claim}") is None:
        target.write(file, [], is_shared=True)


def unneeded_files(files: Mapping[str, ListedFile], needed: Collection[str], before_s: float) -> list[str]:
    """Return the files of the clusters whose tags are not `needed`, and that have added none since that time.

    A cluster that still runs writes them again.
    """
    kept = {*needed, *(name.partition(".")[0] for name, listed in files.items() if listed.written_s >= before_s)}
    return [name for name in files if name.partition(".")[0] not in kept]


def _origins_file(tag: str) -> str:
    return f"{ERASED_FOLDER}/{tag}.origins.json"
