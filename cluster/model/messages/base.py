"""Base classes and constants of all messages, and the messages that every node accepts."""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter

import msgspec

from ..gates import Gate
from ..timelines.deleted_spans import DeletedSpans

KEPT_CHANGES = Gate(8)  # replicas keep what leaves the log, for consumer groups
BULK_READS = Gate(8)  # lists of versions alone, and items in columns

# Kinds of mutations and stored rows.
PUT, DELETE, WIPE = 0, 1, 2  # WIPE deletes everything of the timeline that is older
APPEND = 3  # only in requests: becomes a PUT whose key the store chooses; see `Write`
ERASE = 4  # deletes what is older in a span; its key is that of the span, see `deleted_spans.py`

# Outcomes of one request in a batch.
OK = 0
CONFLICT = 1  # conditional write found another version; `versions` has one that the timeline has reached
STALE = 2  # the sender's version is older than the remembered request ids: surely not applied by this attempt
UNAVAILABLE = 3
UNKNOWN = 4
INVALID = 5
MISPLACED = 6  # this group does not own the bucket: the sender's topology is stale
CORRUPT = 7
FULL = 8  # the timeline has `MAX_DELETED_SPANS` deleted spans
QUARANTINED = 9  # taken out of service after an error (`state/quarantine.py`): surely not applied by this attempt
UNCHANGED = 10  # nothing was changed at the version in `versions`; only a request with a key has an entry for that
COUNTING = 11  # surely not applied by this attempt: the node still counts the items to keep, so ask it again
TOO_FAR_AHEAD = 12  # a time is beyond the table's `max_ahead`; `versions` has the latest timestamp that it takes
TOO_FAR_BEHIND = 13  # likewise for `max_behind`, with the earliest timestamp
FENCED = 14  # an entry after the request's guard is a fence (`fences.py`): no attempt with that guard is ever applied
TOO_MANY_KEYS = 15  # the timeline remembers all the idempotency keys that it may; `versions` has the limit
DEFERRED = 16  # no cached page answers this read: send it again, without `may_defer`
KEY_REUSED = 17  # the key has written other content, as the version in `versions`
EXPIRED = 18  # an item is too old to be read; `versions` as for TOO_FAR_BEHIND
IN_THE_WAY = 19  # only from release 0.9: an append would follow an item far ahead; `appended` has its key
UNIT_CHANGED = 22  # not the table's unit, whose count per second is in `versions`

IN_QUARANTINE = -2  # instead of a replica's version of such a timeline; like all below 0 it is no vote

# Payload of one timeline in `Checked`.
SAME, DELTA, RANGE, POINT = 0, 1, 2, 3

BootId = tuple[int, int, int]
"""(replica, incarnation, boot number): one boot of one replica. Compare only boots of one replica."""

Ballot = tuple[int, BootId]
"""(round, boot id). Totally ordered, and never used by two boots."""

SplitCall = tuple[bytes, int]
"""A client's call that went to several replicas of a group: one of its request ids, and a bit for each replica."""

# They are plain tuples, as on the wire. These name their parts.
round_of: Callable[[Ballot], int] = itemgetter(0)
boot_id_of: Callable[[Ballot], BootId] = itemgetter(1)
replica_of: Callable[[BootId], int] = itemgetter(0)
incarnation_of: Callable[[BootId], int] = itemgetter(1)
boot_of: Callable[[BootId], int] = itemgetter(2)

NO_BOOT_ID: BootId = (-1, 0, 0)
NO_BALLOT: Ballot = (-1, NO_BOOT_ID)


class Message(msgspec.Struct, array_like=True, tag=True):
    """Base class of all messages."""


class Part(msgspec.Struct, array_like=True):
    """Base class of the parts of messages."""


class Erased(Part):
    """Deleted spans of the timeline with this index in the message."""

    index: int
    deleted_spans: DeletedSpans


class Failure(Message):
    """Response to a request that failed as a whole. `kind`: name of the error class in `errors.py`."""

    kind: str
    message: str
    fields: dict[str, float | int | str | None] = {}


class Ping(Message):
    """Request to check that a node responds. Response: `Pong`."""


class Pong(Message):
    """Response to `Ping`, and to messages without a response of their own.

    Only for a `Ping`: `disk_us` is how long an access to the node's disk takes at present, and `is_busy` whether its
    own work keeps it from responding at once. See `scripting/health/slow_nodes.py`.

    Of a storage node: `flush_us` is the time of its last flush, or of the current one if that is longer.
    `majority_flush_us` is the same of the quickest majority of its group, 0 unless that is slow.
    Cache nodes pass that on.
    """

    disk_us: int = 0
    is_busy: bool = False
    flush_us: int = 0
    majority_flush_us: int = 0


class StatusRequest(Message):
    """Request for a node's state."""


class Status(Message):
    """State and counters of a node: one JSON object."""

    body: bytes
