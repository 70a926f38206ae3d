"""The *manifest* of an upload: how far it has come, and which items its parts belong to (*pure*).

It is an item in the timeline of the parts. It is written with the first part and deleted with the last, so the
collector finds all parts without reading any. All manifests have one timestamp, below those of all parts. They sink
like any item, and so do their tombstones, which would otherwise pile up in the storage tier.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec

from ...model.keys import item_key
from ...model.messages import DELETE, KEPT_CHANGES, PUT
from ...model.timelines.fences import NO_ITEM_KEY
from ...model.timelines.heads import MANIFEST_TIMESTAMP, part_key
from ..requests.write_requests import WriteRequest

UNKNOWN_PLACE = b""
_DELETIONS_AT_ONCE = 1_000


class Stage(IntEnum):
    """How far an upload has come."""

    OPEN = 0  # parts are being written, and no head has been sent
    SEALED = 1  # all parts are there, and the heads may be on their way
    SETTLED = 2  # the heads were written, or never will be
    ABANDONED = 3  # the collector has stopped it while it was open
    CLOSED = 4  # the collector has stopped it while it was sealed: the heads may still be on their way
    POPPED = 5  # no upload, but a note: see `note_of_pop`


class UploadedValue(NamedTuple):
    """The number of a value's `first` part, how many `parts` it has, and the `key` of its item.

    The key of an appended item is `UNKNOWN_PLACE` until the store has chosen it.
    """

    first: int
    parts: int
    key: bytes

    @property
    def has_place(self) -> bool:
        """Whether its item is known. Releases up to 0.4 wrote `NO_ITEM_KEY` for "none", which a restore may undo."""
        return self.key not in (UNKNOWN_PLACE, NO_ITEM_KEY)


class Manifest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """`parts`: how many were written. `values`: once it is sealed, those whose parts are not yet deleted.

    `waiting`: the first parts of those among them that are only kept for consumer groups. Backups leave these out.
    """

    upload: bytes
    timestamp: int
    stage: Stage
    parts: int
    values: tuple[UploadedValue, ...] = ()
    waiting: Annotated[tuple[int, ...], KEPT_CHANGES] = ()

    @property
    def key(self) -> bytes:
        return item_key(MANIFEST_TIMESTAMP, self.upload)

    @property
    def is_under_way(self) -> bool:
        """Whether its writer may go on."""
        return self.stage in (Stage.OPEN, Stage.SEALED)

    def put(self, timeline: bytes) -> WriteRequest:
        """Return the request that stores it in a timeline of parts."""
        return WriteRequest(timeline, bytes((PUT,)), [self.key], [msgspec.msgpack.encode(self)])

    def deletions(self, timeline: bytes, numbers: Sequence[int]) -> Iterator[WriteRequest]:
        """Yield requests, to be applied in order, that delete some parts and then store this manifest.

        A manifest without values is deleted instead.
        """
        keys = [part_key(self.upload, self.timestamp, number) for number in numbers]
        keys += [] if self.values else [self.key]
        for start in range(0, len(keys), _DELETIONS_AT_ONCE):
            some = keys[start : start + _DELETIONS_AT_ONCE]
            yield WriteRequest(timeline, bytes((DELETE,)) * len(some), some, [b""] * len(some))
        if self.values:
            yield self.put(timeline)


def note_of_pop(upload: bytes, first: int) -> Manifest:
    """Return the note that keeps the parts of a value for a while, since a `pop` with a key may have to repeat it."""
    return Manifest(upload + first.to_bytes(4, "big"), 0, Stage.POPPED, parts=0)


decode_manifest = msgspec.msgpack.Decoder(Manifest).decode
