"""Messages to storage nodes while the number of groups changes (see `rebalancing.py` and `upkeep/handover.py`)."""

from __future__ import annotations

from typing import Annotated

from ..placement.rebalancing import Rebalancing
from .base import KEPT_CHANGES, Ballot, BootId, Message, Part
from .changes import ConsumedTables
from .peers import Entries, Fetch, State, Value


class ApplyRebalancing(Message):
    """Request to apply a decided state of a rebalancing. Response: `Pong` once the node has applied it, durably."""

    rebalancing: Rebalancing


class AskMoving(Message):
    """Request for the timelines in `buckets` (uint32, increasing) from `cursor` on (a timeline key, b"" = all).

    Response: `MovingList`. `sealed`: only from a replica that knows version `version` of the rebalancing, and serves
    none of these buckets any more, so that its answer is final; the response then includes accepted values.
    """

    version: int
    sealed: bool
    buckets: bytes
    cursor: bytes = b""


class OpenValue(Part):
    """Timeline `index` of a list: the replica has accepted `value` at `ballot`, after its last chosen entry."""

    index: int
    ballot: Ballot
    value: Value


class MovingList(Message):
    """Response to `AskMoving`. `chosen`: int64, the version of each timeline.

    `next_cursor`: where to continue, b"" at the end. `boot_id`: of the responding replica; `incarnations`: as in
    `Versions`. `absent`: buckets (uint32) in which this replica has accepted nothing, since it has never served them.
    `consumed`: so that a new group keeps changes from the first entry that it copies.
    """

    timelines: list[bytes]
    chosen: bytes
    opens: list[OpenValue]
    next_cursor: bytes
    boot_id: BootId
    incarnations: list[int]
    absent: bytes
    consumed: Annotated[ConsumedTables | None, KEPT_CHANGES] = None


class AskRows(Message):
    """Request for the engine rows of the timelines in `buckets` (uint32, increasing) from `cursor` on."""

    buckets: bytes
    cursor: bytes = b""


class EngineRows(Message):
    """Response to `AskRows`: names and values of rows that hold what is chosen of whole timelines.

    Timelines that are large, wiped, or hold links are left out. `next_cursor`: where to continue, b"" at the end.
    """

    names: list[bytes]
    rows: list[bytes]
    next_cursor: bytes


class CopyEntries(Message):
    """Request of another group for chosen entries, by the messages that replicas of one group send each other."""

    fetches: list[Fetch]


class CopiedEntries(Message):
    """Response to `CopyEntries`: to the first fetches, as many as fit."""

    messages: list[Entries | State]


class AskArrived(Message):
    """Request for the node's progress in copying the buckets that move to its group."""


class Arrived(Message):
    """Response to `AskArrived`.

    `version`: of the rebalancing, as the node knows it. `behind`: timelines that the last comparison found behind, -1
    before it. `ready`: the whole batch is copied, after it was sealed. `missing`: number of buckets of earlier batches
    that this replica has yet to copy. `reason`: why it makes no progress, or "". `copied_bytes`: since the node
    started.
    """

    version: int
    behind: int
    ready: bool
    missing: int
    reason: str = ""
    copied_bytes: int = 0
