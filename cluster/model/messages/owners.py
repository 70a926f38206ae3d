"""Messages from clients to storage nodes that list timelines."""

from __future__ import annotations

from typing import Annotated

from .base import BULK_READS, KEPT_CHANGES, Message
from .comparison import Position

MAX_UNREAD = 100

# Flags of a timeline in `OwnersList`.
IS_OPEN = 1  # it has accepted an entry after `versions`, and does not know whether that was chosen
HAS_MORE = 2  # there may be further items: they were not all counted, or some are in the cold tier
IS_UNSURE = 4  # this replica can't determine the newest item, or whether there is any: it has to be read
# Only in a brief answer:
HOLDS_ROWS = 8  # it has rows that were not wiped, in any tier; they may be deleted or expired
IS_PURGING = 16  # this replica has yet to remove wiped rows, so it does not report whether there are others


class AskOwners(Message):
    """Request for the timelines of a table in some buckets, in the order of their keys.

    `cursor`: where to begin: a timeline key, or any bytes between two; its first four name a bucket. `buckets`: one bit
    for each bucket from that one on (the lowest bit of each byte first), 1 if it is asked for. The response is a
    Failure if the replica does not serve all of these. `prefix`: only owners that begin with it. `timelines`: only
    these, whatever the other fields say. `is_brief`: items are not counted; the response reports whether there are
    rows, and when they were written. `only_versions`: no row of an item is read, so `items` and `newest` are 0.
    """

    table: bytes
    prefix: bytes
    cursor: bytes
    buckets: bytes
    limit: int
    timelines: list[bytes] = []
    is_brief: bool = False
    only_versions: Annotated[bool, BULK_READS] = False


class OwnersList(Message):
    """Response to `AskOwners`. Timelines without any entry are left out, those without items are not.

    `versions`: int64, the last chosen entry. `flags`: one byte each, see `IS_OPEN` and others. `horizons`: int64, items
    with a lower timestamp have expired. `items`: int64, visible ones in the storage tier as of `versions`; `newest`:
    int64, the greatest timestamp of these, 0 without any.

    `next`: where to continue, b"" at the end. A response may have no timelines although there are more.
    `incarnations`: as in `Versions`. `only_versions`: as it was asked for.

    Only in a brief answer: `written`: int64, the time of the last write up to `versions`, 0 without `HOLDS_ROWS` or if
    it is unknown; `now_us`: the replica's clock; `waiting_us`: unless 0, these are the parts of a table with consumer
    groups, for which changes wait from this time on. All are microseconds since 1970.
    """

    timelines: list[bytes]
    versions: bytes
    flags: bytes
    horizons: bytes
    items: bytes
    newest: bytes
    next: bytes
    incarnations: list[int]
    written: bytes = b""
    now_us: int = 0
    waiting_us: Annotated[int, KEPT_CHANGES] = 0
    only_versions: Annotated[bool, BULK_READS] = False


class AskTableChanges(Message):
    """Request for about `limit` timelines of a table that the replica's journal names after the position `since`.

    `scan`: unless it is b"", also for a brief list of as many timelines, from this cursor on (see `AskOwners`).
    `partitions`: only timelines of these (`timelines/partitions.py`). Clients of cluster version 2 send 0: they get
    all, and the journal is not kept for them any longer than the log.

    `unread`: also for these timelines. With None, one in quarantine fails the request.
    """

    table: bytes
    since: Position
    scan: bytes
    limit: int
    partitions: int = 0
    unread: list[bytes] | None = None


class AwaitTableChanges(Message):
    """Request for a `Pong` as soon as such an `AskTableChanges` would find something, or after `timeout_ms`."""

    table: bytes
    since: Position
    partitions: int
    timeout_ms: int


class TableChanges(Message):
    """Response to `AskTableChanges`. `changed`: timeline, last chosen entry, and whether the next one is open.

    `reached`, `more`: as in `ChangedList`. `is_whole`: False if the journal does not go back to `since`; then nothing
    is listed, and `reached` is its end. `placed`: the version of the rebalancing that the replica has applied.
    `listed` has only versions and `IS_OPEN`. `unread`: timelines in quarantine, to be asked for again.
    """

    reached: Position
    more: bool
    is_whole: bool
    changed: list[tuple[bytes, int, bool]]
    listed: OwnersList | None
    placed: int
    incarnations: list[int]
    unread: list[bytes] | None = None
