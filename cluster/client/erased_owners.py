"""Which owners were erased, so that later consumer groups never learn their names. *Pure* (scripts).

A group that existed at an erasure has to be told, even without a position for the owner: it may have done work that it
has not recorded. An empty timeline does not show which groups these were, so `timetier erase` records them under a
digest of the name. The record stays as long as the timeline's version does.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from ..gates import Gate
from ..keys import item_key, timeline_key
from ..messages import PUT
from ..scripting.effects import Script
from ..scripting.view import View
from .group_calls import Batch, digest_of
from .transport.single_calls import read_stored, write_one
from .transport.write_requests import WriteRequest

ERASED_OWNERS = Gate(4)
_OWNER: Annotated[bytes, ERASED_OWNERS] = b"erased"


class ErasedOwner(msgspec.Struct, array_like=True):
    """The `version` that has emptied a timeline, and the names of the `groups` that its table had then."""

    gate: ClassVar[Gate] = ERASED_OWNERS

    version: int
    groups: list[str]


_decode = msgspec.msgpack.Decoder(ErasedOwner).decode


def erased_timeline(view: View) -> bytes:
    """Return the timeline with the records of all tables."""
    return timeline_key(b"_timetier", _OWNER, view.routing.topology.buckets)


def record_erasure(view: View, table: str, owner: bytes, erased: ErasedOwner) -> Script[None]:
    """Write the record. The groups must have been listed after the deletion."""
    if ERASED_OWNERS.is_open(view.routing.topology.cluster_version):
        value = msgspec.msgpack.encode(erased)
        request = WriteRequest(erased_timeline(view), bytes((PUT,)), [_key(table, owner)], [value])
        yield from write_one(view, request, view.settings.timeout_s)


def without_erased(view: View, table: str, group: str, batches: list[Batch]) -> Script[list[Batch]]:
    """Return the batches, with no work in those of owners that were erased before the group was created."""
    empty = [one for one in batches if one.missed_deletions and not (one.position or one.changes or one.is_long)]
    if not empty:
        return batches
    keys = [_key(table, one.owner) for one in empty]
    found = yield from read_stored(view, [erased_timeline(view)] * len(keys), keys, view.settings.timeout_s)
    records = [(one, _decode(item.value)) for one, item in zip(empty, found.items, strict=True) if item]
    unknown = {one.owner for one, record in records if record.version == one.version and group not in record.groups}
    return [one._replace(missed_deletions=False) if one.owner in unknown else one for one in batches]


def _key(table: str, owner: bytes) -> bytes:
    return item_key(0, b"%b/%b" % (table.encode(), digest_of(owner)))
