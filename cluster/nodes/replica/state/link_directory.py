"""The links of a table in a bucket, stored so that those of one owner can be looked up without the others (*pure*).

A link lists all owners of its window, and a read needs one owner of all windows. So each replica derives these rows
from the links that it has applied (`upkeep/directory_writer.py`). `place` is the bucket and the table:

| key | value |
|---|---|
| `D place` | the `Head` |
| `D place 00 number` | a *shard*: the `ENTRY`s of all owners whose hashes begin with these bits |
| `D place 01 start` | a `WindowRow`: the link of that window without owners, and with its first blocks only |
| `D place 01 start number` | further blocks of that link |

A directory counts only while its head has the version of the bucket's system timeline. The head is deleted before any
other row changes, and written last. Without one, the replica reads the links themselves, so nothing is lost with it.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from functools import cached_property

import msgspec

from ....errors import Unavailable
from ....model.blocks.link import Block, Carried, Link
from ....model.keys import MAX_TIMESTAMP, owner_in, split_timeline, timeline_hash, timestamp_floor
from .replica_state import ReplicaState
from .row_kinds import DIRECTORY
from .sink_bounds import table_prefix_of

ENTRY = struct.Struct("<qqBB")
"""What a link says of an owner: the start of its window, a version, what that version is of, and the owner's rows.

A shard has the hashes of the owners (uint64), then an entry for each hash, sorted by hash, window and kind of version.
The version is of `OWN_RULE`, of `LATER`, or of the carried rule with this number, from 1. Only the first has the rows.
"""
OWN_RULE, LATER = 0, 255
_HASH_BYTES = 8


class Head(msgspec.Struct, array_like=True, frozen=True):
    """`version`: of the system timeline. `entries_hash`: of the entries that wrote the links, to notice a change.

    `shard_bits`: the shards number two to this power. `newest_sunk`: no item in a block has a greater timestamp.
    `bucket_bytes`: the memory that all links of the bucket would take.
    """

    version: int
    entries_hash: int
    shard_bits: int
    horizon: int
    newest_sunk: int
    bucket_bytes: int


class WindowRow(msgspec.Struct, array_like=True, frozen=True):
    """`further`: the first and the last owner of each further row of blocks."""

    link: Link
    further: list[tuple[bytes, bytes]]


_heads = msgspec.msgpack.Decoder(Head)
_windows = msgspec.msgpack.Decoder(WindowRow)
_blocks = msgspec.msgpack.Decoder(list[Block])


def head_key(place: bytes) -> bytes:
    return DIRECTORY + place


def shard_key(place: bytes, number: int) -> bytes:
    return DIRECTORY + place + b"\x00" + number.to_bytes(4, "big")


def window_key(place: bytes, start: int) -> bytes:
    return DIRECTORY + place + b"\x01" + timestamp_floor(start)


def further_key(place: bytes, start: int, number: int) -> bytes:
    return window_key(place, start) + number.to_bytes(4, "big")


def decode_head(row: bytes | None) -> Head | None:
    return None if row is None else _heads.decode(row)


def owner_hash_of(timeline: bytes) -> int:
    return timeline_hash(*split_timeline(timeline)[1:])


def shard_key_of(timeline: bytes, head: Head) -> bytes:
    """Return the key of the shard with the entries of a timeline."""
    return shard_key(table_prefix_of(timeline), owner_hash_of(timeline) >> 64 - head.shard_bits)


def entries_in(shard: bytes, owner_hash: int) -> list[tuple[int, int, int, int]]:
    """Return the entries of an owner, oldest window first."""
    end = len(shard) // (_HASH_BYTES + ENTRY.size) * _HASH_BYTES
    hashes = memoryview(shard)[:end].cast("Q")
    first = bisect_left(hashes, owner_hash)
    last = bisect_right(hashes, owner_hash, first)
    return list(ENTRY.iter_unpack(shard[end + first * ENTRY.size : end + last * ENTRY.size]))


class DirectoryLinks:
    """The `OwnerLinks` of one timeline, from a directory that counts. It reads no row before that is needed.

    Use it within one step of the replica. Its methods raise Unavailable if a row is missing.
    """

    def __init__(self, core: ReplicaState, timeline: bytes, head: Head) -> None:
        self.horizon = head.horizon
        self._core = core
        self._timeline = timeline
        self._head = head

    def needed_version(self, timeline: bytes) -> int:
        return max([version for _, version, _, _ in self._entries], default=0)

    def overlapping(self, low_timestamp: int, high_timestamp: int, *, oldest_first: bool = False) -> Iterator[Link]:
        starts = [start for start, _, kind, _ in self._entries if kind == OWN_RULE]
        starts = starts[max(0, bisect_right(starts, low_timestamp) - 1) : bisect_right(starts, high_timestamp)]
        for start in starts if oldest_first else reversed(starts):
            if (link := self._link(start)).window_end > low_timestamp:
                yield link

    def may_reach(self, timestamp: int) -> bool:
        return timestamp <= self._head.newest_sunk

    def last_start(self, owner_hash: int) -> int | None:
        return MAX_TIMESTAMP  # `overlapping` has only the owner's own windows anyway

    @cached_property
    def _entries(self) -> list[tuple[int, int, int, int]]:
        return entries_in(self._row(shard_key_of(self._timeline, self._head)), owner_hash_of(self._timeline))

    def _link(self, start: int) -> Link:
        """Return the link of a window as if it had no other owner."""
        self._core.counters.add("links_looked_up")
        place, owner = table_prefix_of(self._timeline), owner_in(self._timeline)
        row = _windows.decode(self._row(window_key(place, start)))
        blocks = row.link.blocks
        for number, (first, last) in enumerate(row.further):
            if first <= owner <= last:
                blocks += _blocks.decode(self._row(further_key(place, start, number)))
        owner_hash = timeline_hash(row.link.table, owner)
        owners = struct.pack("<Q", owner_hash)
        at = bisect_left(self._entries, (start,))
        (_, own_version, _, count), *others = self._entries[at : bisect_left(self._entries, (start + 1,), at)]
        carried, later = [], []
        for _, version, kind, _ in others:
            if kind == LATER:
                later.append((owner_hash, version))
            else:
                rule = row.link.carried[kind - 1]
                carried.append(Carried(rule.event_before, rule.written_before, owners, struct.pack("<q", version)))
        return msgspec.structs.replace(
            row.link,
            owners=owners,
            versions=struct.pack("<q", own_version),
            blocks=blocks,
            carried=carried,
            later=later,
            emptied=b"" if count else b"\x01",
            counts=bytes((count,)),
        )

    def _row(self, key: bytes) -> bytes:
        if (row := self._core.engine.get(key)) is None:
            self._core.engine.delete(head_key(table_prefix_of(self._timeline)))  # so that it is written anew
            raise Unavailable("a row of the directory of links is missing")
        return row
