"""Messages to storage nodes for backup and restore."""

from __future__ import annotations

from typing import Annotated, ClassVar

from ..gates import Gate
from ..placement.rebalancing import Rebalancing
from ..timelines.deleted_spans import DeletedSpans
from ..timelines.erasures import ERASURE_IDS
from ..timelines.id_kinds import LAST_STAMP
from .base import Message, Part
from .clients import Write
from .clocks import ClockReading

FINGERPRINT_BYTES = 16
WITHOUT_OLD_IDS = Gate(8)


class TimelineState(Part, gc=False):
    """A timeline at one version, or a part of it: the newest row of each item, including tombstones.

    `request_ids`: of its last entries, by entry; only in the first part. `before`: `after` of the part before, or 0.
    `more`: another part follows. `row_keys`: item key and version, increasing; `rows`: written, kind and value, both as
    in the engine. A bucket's system timeline is included like any other: its rows are the cold links. `deleted_spans`:
    its deleted spans. `fingerprint`: equal only for equal states, b"" for none; see `Dump`. `forgotten`:
    no id that `request_ids` lacks has a greater stamp. `deletions`: its `DeletionSummary`, in the first part.
    `receipts`: of its idempotency keys (`saved_receipts.py`); they come before its rows, so a part may have no rows.
    None if the backup does not say. `is_doubtful`: its last entry was only accepted, so the cluster may have given
    that version to another write. `jumps_to`: in a `Dumped`, the version that such an entry gives in the place of its
    number, if any (`open_jumps.py`).
    """

    timeline: bytes
    version: int
    wiped: int
    request_ids: list[tuple[int, list[bytes]]]
    before: int
    more: bool
    row_keys: list[bytes]
    rows: list[bytes]
    deleted_spans: DeletedSpans = ()
    fingerprint: bytes = b""
    forgotten: int = LAST_STAMP
    deletions: bytes = b""
    receipts: bytes | None = None
    is_doubtful: bool = False
    jumps_to: int = 0

    @property
    def after(self) -> int:
        """The number of rows up to the end of this part. The receipts of a part count as one."""
        return self.before + len(self.rows) + bool(self.receipts)

    def nbytes(self) -> int:
        """Return the approximate size in a message. A timeline that has sunk has no rows, but still its ids."""
        size = len(self.timeline) + len(self.deletions) + len(self.receipts or b"") + 20 * len(self.rows) + 50
        for _, ids in self.request_ids:
            size += 10 + 18 * len(ids)
        return size + sum(map(len, self.row_keys + self.rows))


class Dump(Message):
    """Request for the present states of the group's timelines from `cursor` on (a timeline key, or a prefix).

    `at`, `row_cursor`: continue timeline `cursor` at that version, after the rows already returned (-1: start it).
    `limit_bytes`: size after which the response ends; a larger timeline is returned in parts.
    `known`: fingerprints, joined; states with one of them come without rows and ids. None: compute no fingerprints.
    `with_receipts`: the states are to have theirs. `ids_since_us`: timelines that were last written before then may
    come without request ids, which a restore would drop (`backup/archive/columns.py`).
    """

    cursor: bytes
    limit_bytes: int
    at: int = -1
    row_cursor: bytes = b""
    known: bytes | None = None
    with_receipts: bool = False
    ids_since_us: Annotated[int, WITHOUT_OLD_IDS] = 0


class Dumped(Message):
    """Response to `Dump`, in the order of the keys.

    `systems`: int64, parallel to `states`: version of the bucket's system timeline when that state was read. Rows
    covered by links up to that version may be missing; a cut need not tell. `cursor`, `row_cursor`: where to continue,
    b"" at the end. `whole`: False if the timeline to be continued has changed too much, so that it starts again here.
    `unreadable`: timelines of which damaged rows were left out; see `DumpSurvivor`.
    """

    states: list[TimelineState]
    systems: bytes
    cursor: bytes
    row_cursor: bytes = b""
    whole: bool = True
    unreadable: list[bytes] = []


class AskSurvivor(Message):
    """Backup from survivors: request that a replica answers if it has its data, even if no peer confirms that."""


class Survivor(Message):
    """Response to `AskSurvivor`. `rebalancing`: as in `BootIds`. `missing`: its buckets that it has yet to copy."""

    votes: bool
    rebalancing: Rebalancing | None
    missing: list[int]
    clock: ClockReading
    is_damaged: bool = False


class DumpSurvivor(Message):
    """A `Dump` for such a replica, of all buckets that it has rows of. Accepted entries count as chosen.

    It gives what is left of the timelines that it has lost. `skips_damage`: always set, and no longer read.
    """

    dump: Dump
    skips_damage: bool = False


class AskRestore(Message):
    """Restore: request for the node's progress."""


class RestoreInfo(Message, tag="RestoreFacts"):
    """Response to `AskRestore`.

    `restore`, `phase`: of the restore in the node's topology ("" for none). `begun`: the restore whose durable marker
    it has. `empty`: it has no row of any timeline, and no pending request for one. `epoch`: of its topology.
    """

    restore: str
    phase: str
    begun: str
    empty: bool
    epoch: int = 0


class BeginRestore(Message):
    """Restore: request to durably mark it as started. Response: `Pong` if the node is empty, or has the marker."""

    restore: str


class Restore(Message):
    """Request to store these states as first log entries of their timelines. Response: `Pong` when durable.

    `may_buffer`: whole states of users' timelines need not be durable before the next `AskRestored`, as the sender will
    repeat those that are missing then.
    """

    restore: str
    states: list[TimelineState]
    may_buffer: bool = False


class RestoreWrite(Message):
    """A write of a restore in its phase `ERASING`, while the cluster refuses all others. Answered as the write."""

    gate: ClassVar[Gate] = ERASURE_IDS
    restore: str
    write: Write


class AskRestored(Message):
    """Restore: request for a summary of the node's buckets from `bucket` on.

    `by_xxh3`: always set, and no longer read.
    """

    restore: str
    bucket: int
    by_xxh3: bool = False


class RestoredBuckets(Message):
    """Response to `AskRestored`: buckets with any timeline, increasing. `timelines`, `rows`: int64, counts.

    `digests`: 16 bytes each (`BucketDigest`). `next_bucket`: where to continue, -1 at the end.
    """

    buckets: list[int]
    timelines: bytes
    rows: bytes
    digests: bytes
    next_bucket: int
