"""The records of erasures, and their keys (*pure*). `catalog/erasure_records.py` writes and finds them.

Each timeline has a record of its last erasure, for those who follow its versions. And each erasure has a row with its
*id*, written after its deletions, and kept when it is applied again. So a backup has the ids of exactly those erasures
whose deletions it has.

Release 0.9 gives no ids. Its record stands for one, which a higher version of the same record includes.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from hashlib import blake2b
from typing import Annotated, NamedTuple

import msgspec

from ..gates import Gate
from ..keys import item_key

ERASURE_IDS = Gate(8)  # also: a restore records what it is, and erases before it opens the cluster
EVERY_TABLE = ""
OF_IDS: Annotated[bytes, ERASURE_IDS] = b"*/"  # sorts below all tables; written at any version, since 0.9 ignores it

Records = dict[bytes, bytes]
"""Encoded rows of both kinds, by the ids of their items."""


class ErasedOwner(msgspec.Struct, array_like=True, omit_defaults=True):
    """The `version` that has emptied a timeline, and the names of the `groups` that its table had then.

    `earlier_of_all`: None if the owner was erased in all tables. After an erasure in chosen tables, it is the version
    of this timeline's last erasure in all tables, or 0: this record has replaced that one's.
    """

    version: int
    groups: list[str]
    earlier_of_all: int | None = None
    has_id: Annotated[bool, ERASURE_IDS] = False

    @property
    def is_of_all_tables(self) -> bool:
        return self.earlier_of_all is None

    @property
    def last_of_all(self) -> int:
        """The version of the timeline's last erasure in all tables; 0 if there was none."""
        return self.version if self.earlier_of_all is None else self.earlier_of_all


class ErasureId(NamedTuple):
    """An erasure of the owner with this `digest` in one or `EVERY_TABLE`. `mark`: random; in 0.9 its record's table."""

    digest: bytes
    table: str
    mark: bytes


Erasures = dict[ErasureId, int]
"""With the version of the record, if it is of release 0.9; else 0."""

decode_record = msgspec.msgpack.Decoder(ErasedOwner).decode


def digest_of(owner: bytes) -> bytes:
    """Return what stands for an owner in a record, and in the state of a group."""
    return blake2b(owner, digest_size=16).digest()


def record_id(table: str, owner: bytes) -> bytes:
    """Return the id of the item that is a timeline's record."""
    return b"%b/%b" % (table.encode(), digest_of(owner))


def record_key(table: str, owner: bytes) -> bytes:
    return item_key(0, record_id(table, owner))


def rows_of_ids(erasures: Erasures) -> Records:
    """Return the rows that keep these ids. To release 0.9 they are records of no timeline."""
    return {
        b"%b%b%b/%b" % (OF_IDS, one.digest, one.table.encode(), one.mark): msgspec.msgpack.encode((version, [], 0))
        for one, version in erasures.items()
    }


def erasures_in(records: Mapping[bytes, bytes], *, or_included: bool = False) -> Erasures:
    """Return the erasures in some rows. `or_included`: also those of release 0.9 that later ones have made needless."""
    found: Erasures = {}
    for name, value in records.items():
        record, (table, _, rest) = decode_record(value), name.partition(b"/")
        if name.startswith(OF_IDS):
            scope, _, mark = rest[16:].partition(b"/")
            its = {ErasureId(rest[:16], scope.decode(), mark): record.version}
        elif or_included or not record.has_id:
            versions = {table.decode(): record.version, EVERY_TABLE: record.last_of_all}
            its = {ErasureId(rest, scope, table): version for scope, version in versions.items() if version}
        else:
            continue
        found |= lacking_in(found, its)
    return found


def lacking_in(known: Erasures, erasures: Erasures) -> Erasures:
    """Return those of some erasures that are not known."""
    return {one: version for one, version in erasures.items() if version > known.get(one, -1)}


def scopes_of(erasures: Erasures) -> set[tuple[bytes, str]]:
    """Return what `covers` takes."""
    return {(one.digest, one.table) for one in erasures}


def covers(scopes: Container[tuple[bytes, str]], table: str, owner: bytes) -> bool:
    """Return whether any of some erasures applies to a timeline."""
    digest = digest_of(owner)
    return (digest, EVERY_TABLE) in scopes or (digest, table) in scopes
