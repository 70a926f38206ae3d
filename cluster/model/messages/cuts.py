"""Messages to storage nodes about a cut: see `backup/take/cut.py`."""

from __future__ import annotations

from .backup import Dump
from .base import Ballot, Message, Part


class PrepareCut(Message):
    """Request to do what would prolong a `BeginCut`. Response: `Pong` if the replica can take part."""


class BeginCut(Message):
    """Request to freeze the rows, and to begin no flush until `ResumeFlushes`, or for `hold_ms`. Response: `Pong`."""

    cut: str
    hold_ms: int


class ResumeFlushes(Message):
    """Request to end the hold. Response: `CutHeld` if nothing that the frozen rows lack has become durable."""

    cut: str


class CutHeld(Message):
    """The state of a replica at a cut.

    `buckets`: a bitmap of those of which it has all its votes. `sealed`: those of them that it has just stopped to
    serve. `groups`: how many take part in that move. `placed`, `since`: its `Handover.version` and `Handover.since`.
    """

    buckets: bytes
    sealed: list[int]
    groups: int
    placed: int
    since: int
    incarnations: list[int]


class RenewCut(Message):
    """Request to keep the frozen rows for longer. Response: `Pong`."""

    cut: str


class EndCut(Message):
    """Request to let go of the frozen rows. Response: `Pong`."""

    cut: str


class AskCutRanks(Message):
    """Request for how far the timelines with cursor <= key < end had got at a cut. `only`: these of them, ascending."""

    cut: str
    cursor: bytes
    end: bytes
    only: list[bytes] | None = None


class OpenAtCut(Part):
    """The timeline `index` had accepted a further entry. `is_chosen`: the replica knows by now that it is."""

    index: int
    ballot: Ballot
    is_chosen: bool


class CutRanks(Message):
    """Response to `AskCutRanks`, for the keys below `end`: the timelines with any entry, ascending.

    `chosen`: int64, their versions. `unknown`: ranges of keys for which the replica abstains.
    """

    timelines: list[bytes]
    chosen: bytes
    opens: list[OpenAtCut]
    unknown: list[tuple[bytes, bytes]]
    end: bytes


class DumpCut(Message):
    """A `Dump` of some timelines, ascending, as of a cut. Accepted entries count as chosen."""

    cut: str
    dump: Dump
    timelines: list[bytes]
