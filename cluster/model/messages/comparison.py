"""Messages to storage nodes, from other storage nodes and the verifier, to compare replicas and copy data."""

from __future__ import annotations

from ..placement.rebalancing import Rebalancing
from .base import NO_BOOT_ID, Ballot, BootId, Message
from .damage import Lost
from .peers import Value


class AskChosen(Message):
    """Catch-up: request for the timelines of `bucket` from `cursor` on (a timeline key), and their versions."""

    bucket: int
    cursor: bytes


Position = tuple[int, int, int]
"""(incarnation, boot, number): a position in one replica's journal of changes. Positions increase."""


class AskChanged(Message):
    """Catch-up: request for the timelines that have changed since a position, up to which the caller has compared.

    `replica`: the caller. `safe`: such a position that is durable at the caller; earlier changes are no longer needed.
    """

    replica: int
    since: Position
    safe: Position


class ChangedList(Message):
    """Response to `AskChanged`. `chosen`: int64, the replica's version of each timeline.

    `reached`: position up to which the response includes every change; `more`: there are later ones. `whole`: False if
    the journal does not go back to the requested position; a caller that then compares all timelines continues from
    `reached`.
    """

    timelines: list[bytes]
    chosen: bytes
    reached: Position
    more: bool
    whole: bool


class AskJournals(Message):
    """Rejoin: request for how far a voting replica has caught up with its peers."""


class Journals(Message):
    """Response to `AskJournals`. `end`: of its journal. `compared`: by peer, up to where it durably has all of its."""

    end: Position
    compared: dict[int, Position]


class AskBootIds(Message, tag="AskLives"):
    """Rejoin: request for the replica's own boot, and for the boots of other replicas that it has recorded."""


class BootIds(Message, tag="Lives"):
    """Response to `AskBootIds`. `boot_id`: of the responding replica.

    `votes`: whether it takes part in quorums, and all that it has recorded is durable. `noted`: durably recorded boots
    of the other replicas. `rebalancing`: the last state of a rebalancing that it has applied.
    """

    boot_id: BootId
    votes: bool
    noted: list[BootId]
    rebalancing: Rebalancing | None = None


class AskAccepted(Message):
    """Rejoin: request for all promised, accepted and applied entries of `bucket`, for timelines from `cursor` on.

    `boot_id`: of the learner that asks. It must have been recorded durably, so that its earlier votes no longer count.
    `knows_losses`: always set, and no longer read.
    """

    boot_id: BootId
    bucket: int
    cursor: bytes
    knows_losses: bool = False


class AcceptedList(Message):
    """Response to `AskAccepted`, durable before it was sent.

    For each timeline: `chosen` (int64), and for entry chosen+1 the promise, the accepted ballot and its value (None if
    there is none). `next_bucket`, `next_cursor`: as in `ChosenList`. `lost`: what the replica has lost up to there.
    `placed`: its placement version.
    """

    timelines: list[bytes]
    chosen: bytes
    promised: list[Ballot]
    accepted: list[Ballot]
    values: list[Value | None]
    next_bucket: int
    next_cursor: bytes
    boot_id: BootId = NO_BOOT_ID  # boot of the responding replica
    lost: Lost = Lost()
    placed: int = 0


class AskDigests(Message):
    """Request for digests of the timelines of `bucket` from `cursor` on; or of `timelines`, if given.

    `at`: int64, parallel to `timelines`: the version at which to compute each digest; -1 for the current one. `table`:
    only timelines of this one; b"" for all. `wiped`: empty, or int64 like `at`: leave out the tombstones that a replica
    with this `Digests.wiped` may have dropped; -1 for none.
    """

    bucket: int
    cursor: bytes
    timelines: list[bytes] = []
    at: bytes = b""
    table: bytes = b""
    wiped: bytes = b""


class Digests(Message):
    """Response to `AskDigests`. Two replicas with the same version and system version have the same digest.

    `versions`: int64, of each digest; -1 if this replica can't compute it (it has not applied that version, or no
    longer has all rows of it). `systems`: int64, version of the bucket's system timeline: rows behind its
    links are not included. `digests`: 16 bytes each. `next_bucket`, `next_cursor`: as in `ChosenList`; a response for
    one table may have no timelines although there are more. `donor`: the peer of which the replica is an unchecked
    copy, or -1.
    A timeline that it has lost in a damaged block has -1 in `systems` too.
    `wiped`: empty, or int64: the version up to which this replica hides all items; see `timelines/digest_parts.py`.
    """

    timelines: list[bytes]
    versions: bytes
    systems: bytes
    digests: bytes
    next_bucket: int
    next_cursor: bytes
    boot_id: BootId = NO_BOOT_ID  # boot of the responding replica
    donor: int = -1
    wiped: bytes = b""


class RepairTimelines(Message):
    """Request to replace these timelines by the complete state of replica `source` of the group.

    Response: `Pong` once the state was requested; versions never decrease, and promises and votes stay.
    """

    timelines: list[bytes]
    source: int


class BarTimelines(Message):
    """Request to a cache node to drop the pages of timelines that are being repaired. Response: `Pong`."""

    timelines: list[bytes]


class AskTables(Message):
    """Request for the tables that have rows in the replica's buckets from `bucket` on. `only`: if any, of these.

    `ever`: for the tables that have timelines instead, even empty ones.
    """

    bucket: int
    only: list[bytes] = []
    ever: bool = False


class Tables(Message):
    """Response to `AskTables`. `next_bucket`: where to continue, -1 at the end.

    `emptied`: other tables, of which these buckets have only a retention horizon, or links without blocks.
    `incarnations`: as in `Versions`.
    """

    names: list[bytes]
    next_bucket: int
    emptied: list[bytes] = []
    incarnations: list[int] = []


class PauseTables(Message):
    """Request to refuse writes to some `tables` for `seconds`, while their unit changes; "" is all without a policy.

    It replaces the earlier request with the same `name`.
    """

    name: bytes
    tables: list[str]
    seconds: float


class TablesPaused(Message):
    """Response to `PauseTables`. `epoch`: of the node's topology. `busy`: those with writes that are under way."""

    epoch: int
    busy: list[str]


class ChosenList(Message):
    """Response to `AskChosen`. `next_bucket`, `next_cursor`: where to continue; bucket -1 = end."""

    timelines: list[bytes]
    chosen: bytes
    next_bucket: int
    next_cursor: bytes
