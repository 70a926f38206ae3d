"""Messages from clients to storage nodes, for what was written (`replica/queries/watchers.py`, `later_changes.py`)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, ClassVar

from ..gates import Gate
from ..keys import MIN_TIMESTAMP
from .base import KEPT_CHANGES, Message, Part

NOT_WATCHED = -1  # in place of a version: the timeline is no longer watched


class WatchChanges(Message):
    """Request for the entries that are chosen in the watched timelines after the versions that the sender has.

    It is answered as soon as there are any, or after `timeout_ms`. The node remembers which timelines a
    `watcher` (16 bytes) watches, and the last version sent of each. So the request names only the `timelines` that are
    added, or must be sent again, with the version (int64) that the watcher has of each, or `NOT_WATCHED`. With `begins`
    the node first drops its state of this watcher. A later request of the same watcher ends the wait of an earlier one.
    `follows_jumps`: always set; for a node of 0.9 the log would otherwise not reach back across a jump of versions.
    """

    watcher: bytes
    begins: bool
    timelines: list[bytes]
    versions: bytes
    timeout_ms: int
    follows_jumps: bool = False


class WatchedEntry(Part, gc=False):
    """A chosen entry. `written`: microseconds since 1970. `jumped_from`: the version before it, if it jumps."""

    version: int
    written: int
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    jumped_from: int | None = None


class SinglePuts(Part, gc=False):
    """Consecutive entries that put one item each, in columns."""

    written: list[int]
    keys: list[bytes]
    values: list[bytes]


class TimelineChanges(Part):
    """What is new in a timeline.

    `outcome`: OK: the next entries, in order, maybe not all; STALE: the log begins after version `version`, later than
    the watcher needs; MISPLACED: the replica does not serve the timeline. Except for OK, the node no longer counts it
    among the watched ones. `horizon`: items below it have expired, and maybe more; the entries still have them. None:
    it may be changing. `puts`: in the place of `entries`, see `AskEntries`. `deletions`: with STALE, an encoded
    `DeletionSummary` of all that the replica has after the version that was asked for.

    With STALE, for a group (`AskEntries.since_us`): `resumes`: it has the entries after `version`, and `deletions` ends
    there. `is_lost`: some of those that it lacks were written since the group began.
    """

    timeline: bytes
    outcome: int
    version: int
    entries: list[WatchedEntry]
    horizon: int | None = MIN_TIMESTAMP
    puts: SinglePuts | None = None
    deletions: bytes = b""
    resumes: Annotated[bool, KEPT_CHANGES] = False
    is_lost: Annotated[bool, KEPT_CHANGES] = False


class WatchedChanges(Message):
    """Response to `WatchChanges`. `is_known`: False if the watcher has to begin again, naming all of its timelines.

    `is_alone`: the replica has not heard from a majority for a while, so another one may know more.
    """

    timelines: list[TimelineChanges]
    is_known: bool = True
    is_alone: bool = False


class AskEntries(Message):
    """Request for the chosen entries of `timelines` after their `versions` (int64), without waiting for any.

    `only_times`: the first entry of each is enough, without its items. `in_columns`: the caller knows `puts`.
    `with_deletions`: it wants `deletions`. `since_us`: unless 0, the caller is a consumer group that has existed since
    then, and also gets the entries that were kept since.
    """

    timelines: list[bytes]
    versions: bytes
    only_times: bool = False
    in_columns: bool = False
    with_deletions: bool = False
    since_us: Annotated[int, KEPT_CHANGES] = 0


class ConsumedTables(Message):
    """The `tables` with consumer groups, at a `version` of the list of groups. Response: `ClockReading`."""

    gate: ClassVar[Gate] = KEPT_CHANGES

    version: int
    tables: list[bytes]

    @staticmethod
    def of(version: int, ids: Iterable[bytes]) -> ConsumedTables:
        """Return it for a version of the list, given the ids of its items."""
        return ConsumedTables(version, sorted({one.partition(b"/")[0] for one in ids}))


class FoundEntries(Message):
    """Response to `AskEntries`, for as many of the first timelines as fit. Without entries, OK means none are known."""

    timelines: list[TimelineChanges]


class AskLaterRows(Message):
    """Request for the times at which a timeline has rows of a version above `version`, from the row `cursor` on."""

    timeline: bytes
    version: int
    cursor: bytes


class LaterRows(Message):
    """Response to `AskLaterRows`. `spans`: first and last timestamps, ascending. They may include other rows.

    `chosen`: the replica's version when it began. `next`: a cursor, b"" at the end.
    """

    chosen: int
    spans: list[tuple[int, int]]
    next: bytes
