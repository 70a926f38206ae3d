"""Limits on what a storage replica writes while its disk, or its peers' disks, fill up.

On a disk that is completely full, RocksDB may fail, or block until there is free space. So a replica stops earlier, and
keeps a reserve for the work that frees space. Each step of that work stops while the next one still has room:

| free share of the reserve | below it, the replica stops |
|---|---|
| 4 | keeping changes for consumer groups, and it drops those that it has |
| 5/4 | copying lost data, so that other replicas on the same disk keep taking writes |
| 1 (`full`) | taking new values of applications; RocksDB's own compactions, which don't look for room |
| 3/4 | catching up with such values, for later deletions of their timelines; completing those in flight |
| 1/2 (`critical`) | taking deletions and the store's own records; settling open entries |
| 3/8 | maintenance, which writes a tombstone for each row that goes |
| 1/8 | compactions |

Reads may need settling: writes in flight when a disk filled up have left open entries.
A value of round 0 is certainly new; one of a later round may complete an open entry, and is accepted. To its peers, a
replica that accepts nothing looks like one that does not respond, which a group survives. It also reports its full disk
to them (`PeerBatch.full`): a replica that has space, but knows that too few others have, rejects a write at once
instead of leaving its outcome unknown. For the same reason, a full replica still accepts the values that were in flight
when the group lost its majority with room.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from itertools import accumulate, pairwise
from pathlib import Path

import msgspec

from ...base.support.majority import is_majority
from ...errors import Unavailable
from ...model.keys import is_internal, is_parts_table, is_system, timestamp_floor
from ...model.messages import (
    APPEND,
    PUT,
    Accept,
    Accepts,
    Entries,
    PeerBatch,
    PeerMessage,
    Prepare,
    State,
    Value,
    Write,
    unpack_u32,
)
from ...model.timelines.heads import MANIFEST_TIMESTAMP

RETRY_AFTER_S = 1.0
REPORT_VALID_S = 10.0  # of a peer's report of a full disk; it is repeated every few seconds
SILENT_S = 5.0  # after which a peer is not counted on to take what a full one does not

_CATCH_UP_SHARE, _MAINTENANCE_SHARE, _COMPACTION_SHARE = 3 / 4, 3 / 8, 1 / 8
_REJOIN_SHARE = 5 / 4
_COMPACTION_TAKES = 3 / 4  # of what is left of the reserve: its need is only an estimate
_RECORD_BYTES = 4 << 10  # in a timeline of parts, smaller rows may be tombstones or notes

# The room beside the reserve that counts as scarce, or is worth a warning: so many reserves, or this share of the data.
# Scarce begins early, since the tree changes its shape only as it is written (`rocksdb/tree_shape.py`).
_SCARCE_RESERVES, _SCARCE_SHARE, _SCARCE_UNTIL = 16, 1 / 8, 1.25
_WARNING_RESERVES, _WARNING_SHARE = 3, 1 / 10

_REJECTED = "writes are rejected until space is freed; reads continue"
_WAY_OUT = "Delete items or drop a table (`timetier tables drop`), then run `timetier sink --purge`; or add disk space"
_LAST_WAY_OUT = "Too little is left even for deletions: add disk space, or lower storage.disk_reserve_mb"
_NOTHING: Set[bytes] = frozenset()


class DiskSpace:
    """Free space on the disk of one replica, and which peers have full disks. `measure` is called periodically.

    `compaction_needs`: the free bytes for which a compaction waits, or 0. `data_bytes`: the size of the database.
    """

    def __init__(self, node: str, folder: Path, reserve_bytes: int, free_bytes: Callable[[Path], int]) -> None:
        """`node`: its name, for error messages. `free_bytes`: returns those on a folder's disk; may raise OSError."""
        self.reserve_bytes = reserve_bytes
        self.free_bytes = -1  # not known yet
        self.full = False
        self.critical = False
        self.stops_maintenance = False
        self.is_scarce = False
        self.compaction_needs = self.data_bytes = 0
        self._node = node
        self._folder = folder
        self._free_bytes_of = free_bytes
        self._full_peers: dict[int, tuple[float, bool]] = {}  # when each has reported, and whether it is critical
        self._heard_at: dict[int, float] = {}

    def measure(self) -> None:
        """Measure the free space again. Raises OSError when it can't be determined."""
        self.free_bytes = self._free_bytes_of(self._folder)
        self.full = self.free_bytes < self.reserve_bytes
        self.critical = self.free_bytes < self.reserve_bytes // 2
        self.stops_maintenance = self.free_bytes < self.reserve_bytes * _MAINTENANCE_SHARE
        scarce_bytes = max(_SCARCE_RESERVES * self.reserve_bytes, _SCARCE_SHARE * self.data_bytes)
        self.is_scarce = self.free_bytes - self.reserve_bytes < scarce_bytes * (_SCARCE_UNTIL if self.is_scarce else 1)

    def note_peer(self, batch: PeerBatch, now: float) -> None:
        """Record a peer's report whether its disk is full."""
        self._heard_at[batch.boot_id[0]] = now
        if batch.full:
            self._full_peers[batch.boot_id[0]] = now, batch.critical
        else:
            self._full_peers.pop(batch.boot_id[0], None)

    def refused_timelines(self, message: Write, replicas: int, now: float) -> Set[bytes]:
        """Return the timelines whose requests must wait for space. Raises Unavailable if all of them must.

        Clients merge calls, so deletions may arrive together with the writes that wait for them.
        """
        if not (self.full or self._full_peers):
            return _NOTHING
        critical = self._peers_without_room(now)[1]
        # While a majority has room, that one proposes: this replica may lack entries that it can't fetch.
        if self._blocks_new_values(replicas, now) and not (self.critical or _blocks(critical, replicas)):
            growing = _growing_timelines(message)
            if not growing.issuperset(message.timelines):
                return growing
        self.require_for_write(replicas, now)
        return _NOTHING

    def require_for_write(self, replicas: int, now: float) -> None:
        """Raise Unavailable if a new value can't be accepted here, or would find no majority."""
        if self.full:
            raise Unavailable(f"{self._node}: {self.reason}", retry_after_s=RETRY_AFTER_S)
        full, critical = self._peers_without_room(now)
        if _blocks(len(full), replicas):
            way_out = _LAST_WAY_OUT if _blocks(critical, replicas) else _WAY_OUT
            raise Unavailable(
                f"{self._node}: the disks of replicas {', '.join(map(str, full))} of its group are full (less free "
                f"space than storage.disk_reserve_mb): {_REJECTED}. {way_out}",
                retry_after_s=RETRY_AFTER_S,
            )
        if self._blocks_new_values(replicas, now):
            raise Unavailable(
                f"{self._node}: the disk of replica {full[0]} of its group is full (less free space than "
                f"storage.disk_reserve_mb), and the third replica does not respond: {_REJECTED}. {_WAY_OUT}",
                retry_after_s=RETRY_AFTER_S,
            )

    def _blocks_new_values(self, replicas: int, now: float) -> bool:
        """Return whether a disk of the group is full, and too few replicas are left that have room and respond."""
        full = self._peers_without_room(now)[0]
        able = sum(peer not in full and now - at < SILENT_S for peer, at in self._heard_at.items()) + (not self.full)
        return bool(full or self.full) and _blocks(replicas - able, replicas)

    def _peers_without_room(self, now: float) -> tuple[list[int], int]:
        """Return the peers that are full, and how many of them are critical."""
        reports = {peer: critical for peer, (at, critical) in self._full_peers.items() if now - at < REPORT_VALID_S}
        return sorted(reports), sum(reports.values())

    def require_for_settling(self) -> None:
        """Raise Unavailable if not even an open entry can be settled."""
        if self.critical:
            raise Unavailable(f"{self._node}: {self.reason}", retry_after_s=RETRY_AFTER_S)

    def free_bytes_for_compaction(self, size: float, *, is_urgent: bool) -> int:
        """Return what must be free for a compaction that takes `size` bytes for a while.

        Only an urgent one may make the node reject writes.
        """
        beside_reserve = size + self.reserve_bytes
        within_reserve = max(size / _COMPACTION_TAKES, size + self.reserve_bytes * _COMPACTION_SHARE)
        return math.ceil(min(beside_reserve, within_reserve) if self.full or is_urgent else beside_reserve)

    def lacks_bytes(self, *, to_compact: bool) -> int:
        """Return how much more must be free for the deletion of rows, and `to_compact` for that too."""
        needed = math.ceil(self.reserve_bytes * _MAINTENANCE_SHARE) if self.stops_maintenance else 0
        return max(0, max(needed, self.compaction_needs * to_compact) - max(0, self.free_bytes))

    def lacks_for_rejoin(self, size: int = 0) -> int:
        """Return how much more must be free to copy `size` further bytes of lost data."""
        needed = size + math.ceil(self.reserve_bytes * _REJOIN_SHARE)
        return max(0, needed - self.free_bytes) if self.free_bytes >= 0 else 0

    @property
    def is_near_reserve(self) -> bool:
        """Whether writes are still taken, but only a few reserves of them fit."""
        return 0 <= self.free_bytes - self.reserve_bytes < _WARNING_RESERVES * self.reserve_bytes

    @property
    def warning(self) -> str:
        """That writes will soon be rejected, as text for users; "" if there is room, or they are rejected already."""
        room_bytes = self.free_bytes - self.reserve_bytes
        if not 0 <= room_bytes < max(_WARNING_RESERVES * self.reserve_bytes, _WARNING_SHARE * self.data_bytes):
            return ""
        return (
            f"its disk is nearly full: {self.free_bytes >> 20:,} MiB are free, and below {self.reserve_bytes >> 20:,} "
            f"MiB (storage.disk_reserve_mb) it takes no more writes. {_WAY_OUT}"
        )

    @property
    def warning_for_consumers(self) -> str:
        """That changes will soon be dropped which wait for groups, as text for users; "" if there is room."""
        if not self.is_scarce or self.full:
            return ""
        return (
            f"its disk is filling up: {self.free_bytes >> 20:,} MiB are free, and below "
            f"{(1 + _WARNING_RESERVES) * self.reserve_bytes >> 20:,} MiB it drops the changes that it keeps for "
            "consumer groups. Let these catch up, or add disk space"
        )

    @property
    def reason(self) -> str:
        """The reason why no writes are accepted, and the way out, as text for users."""
        text = f"less than {self.reserve_bytes >> 20} MiB of disk are free (storage.disk_reserve_mb): {_REJECTED}. "
        if needed_mib := math.ceil(self.compaction_needs / (1 << 20)):
            text += f"What is deleted so far can only be freed with {needed_mib} MiB free. "
        return text + (_LAST_WAY_OUT if self.critical else _WAY_OUT)

    def allowed(self, batch: PeerBatch, replicas: int, now: float, *, is_learner: bool = False) -> PeerBatch:
        """Return a peer's batch without the messages that must not be written at the current free space."""
        if is_learner and self.lacks_for_rejoin():
            return msgspec.structs.replace(batch, messages=[])
        if not self.full:
            return batch
        is_needed = self._blocks_new_values(replicas, now)
        return msgspec.structs.replace(batch, messages=[m for m in batch.messages if self._allows(m, is_needed)])

    def _allows(self, message: PeerMessage, is_needed: bool) -> bool:
        """`is_needed`: whether a new value finds no majority without this replica."""
        if self.critical:
            return not isinstance(message, Accept | Accepts | Prepare | Entries | State)
        catches_up = self.free_bytes >= self.reserve_bytes * _CATCH_UP_SHARE
        match message:
            case Accept() | Accepts() if is_needed and catches_up:
                return True
            case Accept():
                return message.ballot[0] > 0 or not _adds(message.timeline, message.value)
            case Accepts():
                return not _growing_timelines(message)
            case Entries():
                return catches_up or not any(_adds(message.timeline, value) for value in message.values)
            case State():
                kinds = bytes((PUT,)) * len(message.rows)
                return catches_up or not _grows(message.timeline, kinds, message.row_keys, message.rows)
        return True


def _blocks(absent: int, replicas: int) -> bool:
    """Return whether a group has no majority without that many replicas."""
    return not is_majority(replicas - absent, replicas)


def _growing_timelines(message: Write | Accepts) -> set[bytes]:
    """Return the timelines to which a message adds values of an application; all if it is malformed."""
    if len(message.counts) != 4 * len(message.timelines):
        return set(message.timelines)
    spans = pairwise(accumulate(unpack_u32(message.counts), initial=0))
    return {
        timeline
        for timeline, (low, high) in zip(message.timelines, spans, strict=True)
        if _grows(timeline, message.kinds[low:high], message.keys[low:high], message.values[low:high])
    }


def _adds(timeline: bytes, value: Value) -> bool:
    return _grows(timeline, value.kinds, value.keys, value.values)


def _grows(timeline: bytes, kinds: bytes, keys: list[bytes], values: list[bytes]) -> bool:
    """Return whether mutations add values of an application, rather than deletions or the store's own records."""
    if is_system(timeline) or not (PUT in kinds or APPEND in kinds):
        return False
    table = timeline[5 : 5 + int.from_bytes(timeline[4:5])]  # the key is not validated yet
    if is_parts_table(table):
        rows, first_part = zip(keys, values, strict=False), timestamp_floor(MANIFEST_TIMESTAMP + 1)
        return any(len(value) > _RECORD_BYTES and key >= first_part for key, value in rows)
    return not is_internal(table)
