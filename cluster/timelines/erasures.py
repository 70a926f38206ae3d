"""The record of an owner's erasure, and its key (*pure*). `catalog/erasure_records.py` writes and finds the records."""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from ..keys import item_key


class ErasedOwner(msgspec.Struct, array_like=True, omit_defaults=True):
    """The `version` that has emptied a timeline, and the names of the `groups` that its table had then.

    `earlier_of_all`: None if the owner was erased in all tables. After an erasure in chosen tables, it is the version
    of this timeline's last erasure in all tables, or 0: this record has replaced that one's.
    """

    version: int
    groups: list[str]
    earlier_of_all: int | None = None

    @property
    def is_of_all_tables(self) -> bool:
        return self.earlier_of_all is None

    @property
    def last_of_all(self) -> int:
        """The version of the timeline's last erasure in all tables; 0 if there was none."""
        return self.version if self.earlier_of_all is None else self.earlier_of_all


decode_record = msgspec.msgpack.Decoder(ErasedOwner).decode


def digest_of(owner: bytes) -> bytes:
    """Return what stands for an owner in a record, and in the state of a group."""
    return blake2b(owner, digest_size=16).digest()


def record_id(table: str, owner: bytes) -> bytes:
    """Return the id of the item that is a timeline's record."""
    return b"%b/%b" % (table.encode(), digest_of(owner))


def digest_in(record: bytes) -> bytes:
    """Return the digest of the owner in a `record_id`."""
    return record.partition(b"/")[2]


def record_key(table: str, owner: bytes) -> bytes:
    return item_key(0, record_id(table, owner))
