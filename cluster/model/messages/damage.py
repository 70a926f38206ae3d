"""Messages to storage nodes about the timelines that damaged blocks have taken from them."""

from __future__ import annotations

import msgspec

from ..timelines.deleted_spans import DeletedSpans
from .base import Ballot, BootId, Message
from .peers import CopiedReceipts

ABOVE_ALL = b"\xff"  # timeline keys

# Actions of `AskLosses`.
COUNT_ITEMS = 1
ACCEPT_LOSS = 2


class Lost(msgspec.Struct, array_like=True, frozen=True):
    """What a replica has lost, as sets of timeline keys (`support/key_ranges.py`). Each includes the next.

    `items`: it may lack items or receipts of these timelines, and so neither votes on them nor gives them to anybody.
    `votes`: it also can't tell what it has promised and accepted. `names`: it doesn't even know which there are.
    """

    items: list[tuple[bytes, bytes]] = []
    votes: list[tuple[bytes, bytes]] = []
    names: list[tuple[bytes, bytes]] = []

    def __bool__(self) -> bool:
        return bool(self.items)


class AskLosses(Message):
    """Request for the timelines that a replica has lost, and can't copy from its peers.

    `action`: what it is to do with them first. `accept_below`: unused; it holds a position.
    """

    accept_below: bytes = b""
    action: int = 0


class ItemCounts(msgspec.Struct, array_like=True):
    """What accepting a loss means for the items of applications in the storage tier. Cold items all stay.

    `going`: those that a log still names, and no replica has. Logs are short, so more may go.
    `emptied`: timelines in which no item stays.
    """

    staying: int = 0
    going: int = 0
    emptied: int = 0

    def add(self, other: ItemCounts) -> None:
        self.staying += other.staying
        self.going += other.going
        self.emptied += other.emptied


class LossList(Message):
    """Response to `AskLosses`. `is_busy`: the replica is at work, and the rest may be outdated.

    `timelines`: the first of `count`. `buckets`: those in which it may have lost others, whose names nobody knows.
    `absent`: why a peer could not be asked, "" if all were.

    `beyond_help`: the first of those that can't be accepted. `items`: the result of the last `COUNT_ITEMS`, for the
    timelines that no replica of a lower number has lost. `progress`: it changes while a busy replica gets on.
    """

    is_busy: bool = False
    timelines: list[bytes] = []
    count: int = 0
    buckets: list[int] = []
    absent: str = ""
    beyond_help: list[bytes] = []
    items: ItemCounts | None = None
    progress: int = 0


class AskUnrepaired(Message, tag="AskUnmended"):
    """Request for the timelines, from `cursor` on, whose loss was accepted and whose dependents await repair."""

    cursor: bytes = b""


class Unrepaired(Message, tag="Unmended"):
    """Response to `AskUnrepaired`. `cursor`: where the list goes on, b"" at its end."""

    timelines: list[bytes]
    cursor: bytes


class MarkRepaired(Message, tag="MarkMended"):
    """Request to take timelines off that list. The response is a `Pong`."""

    timelines: list[bytes]


class AskRemains(Message):
    """Request of a peer for what one `boot_id` of a replica has of a timeline (`replica/paxos/remains.py`).

    `fence`: if the replica has lost the timeline, it is to take it back only at this version or above; 0 to just look.
    """

    boot_id: BootId
    timeline: bytes
    fence: int


class OpenEntry(msgspec.Struct, array_like=True):
    """An entry that is accepted and not known to be chosen, with the deletions of its timeline if it is.

    `receipt`, `popped`: the rows that it has then, as in `CopiedReceipts`; b"" if none of its requests has a key.
    """

    ballot: Ballot
    request_ids: list[bytes]
    wiped: int
    deleted_spans: DeletedSpans
    receipt: bytes = b""
    popped: bytes = b""


class Remains(Message):
    """Response to `AskRemains`. Unless the replica `knows_log`, there may have been any entries after `version`.

    `request_ids`, `written`: of its last entries, by entry. `missing`: item key and version of rows that its log names,
    and that it lacks.
    """

    is_whole: bool
    knows_log: bool
    version: int
    wiped: int
    deleted_spans: DeletedSpans
    open_entry: OpenEntry | None
    request_ids: list[tuple[int, list[bytes]]]
    missing: list[bytes]
    written: list[tuple[int, int]]


class AskRemainingRows(Message):
    """Request for the newest row with `above` < version <= `up_to` of each item, from the item key `cursor` on.

    `receipts_after`: the version after which receipts are wanted too; None for none.
    """

    boot_id: BootId
    timeline: bytes
    above: int
    up_to: int
    cursor: bytes
    receipts_after: int | None


class RemainingRows(Message):
    """Response to `AskRemainingRows`. `next`: the item key below which they are complete, b"" if there are no more.

    `version`: as in `Remains`. `needs_system`, `row_keys`, `rows`, `receipts`: as in `State`.
    """

    version: int
    needs_system: int
    row_keys: list[bytes]
    rows: list[bytes]
    next: bytes
    receipts: CopiedReceipts | None = None
