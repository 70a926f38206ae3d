"""`GroupCalls`: what a worker of a consumer group asks of its store (`consumers/`), directly or through a gateway.

No call depends on state in a gateway, and each can be repeated. Write the docstrings of the structures for users: they
appear in the OpenAPI document. There a partition is a *share*, a pending entry a *note*, and the
rebalance notification the *bell*.
"""

from __future__ import annotations

import re
from typing import Annotated, Literal, NamedTuple, Protocol

from msgspec import Meta, Struct, field

from ...base.support.backoff import doubled_s
from ...errors import InvalidRequest
from ...model.keys import MAX_OWNER_BYTES, MAX_TIMESTAMP
from ...model.timelines.partitions import PARTITIONS
from ..catalog.table_changes import ChangesPage
from ..requests.changes import Change

MOST_AT_ONCE = 1_000  # owners in one call, and workers of one group
LEAST_TAKEOVER_S, MOST_TAKEOVER_S = 0.5, 3_600.0
FIRST_RETRY_S, LONGEST_RETRY_S = 0.5, 300.0

Load = Literal["", "idle", "working", "backlogged"]
Start = Literal["all", "now"]
Number = Annotated[int, Meta(ge=0, le=MAX_TIMESTAMP >> 1)]
Name = Annotated[str, Meta(max_length=64)]
Owner = Annotated[bytes, Meta(min_length=1, max_length=MAX_OWNER_BYTES)]
Partition = Annotated[int, Meta(ge=0, lt=PARTITIONS)]
Ticket = Annotated[bytes, Meta(max_length=16)]
SweepState = Annotated[bytes, Meta(max_length=2_048)]
FEW = Meta(max_length=MOST_AT_ONCE)

_GROUP_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


class Heartbeat(Struct, frozen=True):
    """The last heartbeat of a `worker`. It counts as dead if `beat` stays the same for half its `takeover_s`."""

    worker: Name
    beat: Number
    takeover_s: float = 0.0


class Renewal(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A worker joins a group, shows that it is alive, or leaves.

    `worker`: a random name. `generation`, `claim`: from its last lease, if it has had one. `start`: where the group
    begins if it is new. `cursor`: everything before it is done, or noted. `in_hand`: owners that it is working on.
    `dead`: the workers that it considers dead. A worker that `is_busy` gives its partitions to those that are not.

    Only if its last lease `is_extended`: its `load`, its `deliveries` since then, the partitions in which work is
    `waiting` for an idle worker, and whether it `has_recovered` the orphaned ones.
    """

    worker: Annotated[str, Meta(min_length=1, max_length=64)]
    generation: Name = ""
    claim: Number = 0
    start: Start = "all"
    takeover_s: Annotated[float, Meta(ge=LEAST_TAKEOVER_S, le=MOST_TAKEOVER_S)] = 30.0
    cursor: str | None = None
    in_flight: Annotated[list[Owner], FEW] = field(default_factory=list, name="in_hand_base64")
    dead: Annotated[list[Heartbeat], FEW] = field(default_factory=list)
    is_busy: bool = False
    leaves: bool = False
    load: Load = ""
    deliveries: Number = 0
    waiting: Annotated[list[Partition], FEW] = field(default_factory=list)
    has_recovered: bool = False


class Lease(Struct):
    """A worker's assignment. A group divides the table's owners into 64 partitions, and assigns each to one worker.

    - `is_ready`: false while the group is being created. Then repeat the request.
    - `shares`: the worker's partitions. `cursor`: where to continue listing their changes.
    - `generation`, `claim`: send both with the next renewal. A reset of the group changes the first, and a change of
      the worker's partitions the second.
    - `held_base64`: digests of owners that other workers are still processing.
    - `away_base64`: owners that this worker is processing, but whose partitions belong to others.
    - `bell`: pass it to `awaitBell` to wait for the next rebalance.
    - `others`: the heartbeats of the other workers. `silent`: those that have timed out by the store's clock.
    - `is_orphaned`: some of the partitions come from a dead worker. `is_balanced`: no partition is about to move.
    - `is_extended`: the cluster accepts all fields of `Renewal` and `Progress`.
    - `buckets`: the cluster's number of buckets, which is needed to compute an owner's partition.
    - `has_sweeps`: the cluster hands out the deletions that have left the log: see `Wanted`.
    """

    generation: str
    is_ready: bool
    claim: int = 0
    partitions: list[int] = field(default_factory=list, name="shares")
    cursor: str | None = None
    others: list[Heartbeat] = field(default_factory=list)
    held: list[bytes] = field(default_factory=list, name="held_base64")
    away: list[bytes] = field(default_factory=list, name="away_base64")
    rebalance: int = field(default=0, name="bell")
    is_extended: bool = False
    silent: list[Heartbeat] = field(default_factory=list)
    is_orphaned: bool = False
    is_balanced: bool = True
    buckets: int = 0
    has_sweeps: bool = False


class Progress(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """An owner is `done` up to a version. With `wanted`, a note says that it has to reach that version.

    Only if the lease `is_extended`: `held_s`, for how long a worker has held the owner's work, or 0 if that has ended.
    `part`: how much of the version after `done` is done, as 8 bytes that identify its changes and 4 that count them.
    `ticket`: its place among the waiting owners, as 8 bytes of the `claim` and 8 of a count. The highest is kept.
    Only if it `has_sweeps`: `sweep`, that of the portion that is done.
    """

    owner: Owner = field(name="owner_base64")
    done: Number = 0
    wanted: Number = 0
    failures: Number = 0
    held_s: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    part: Annotated[bytes, Meta(max_length=12)] | None = field(default=None, name="part_base64")
    ticket: Ticket | None = field(default=None, name="ticket_base64")
    sweep: SweepState | None = field(default=None, name="sweep_base64")


class Noted(Struct):
    """An owner that has to reach the version `wanted`. After `failures`, it pauses for `pause_s` more.

    `held_s`, `part`, `ticket`, `sweep`: see `Progress`.
    `tried_us`: when it last had a turn without raising its position, or 0.
    """

    owner: bytes = field(name="owner_base64")
    wanted: int
    failures: int
    pause_s: float
    held_s: float = 0.0
    part: bytes = field(default=b"", name="part_base64")
    tried_us: int = 0
    ticket: bytes = field(default=b"", name="ticket_base64")
    sweep: bytes = field(default=b"", name="sweep_base64")


class NotesPlace(Struct, forbid_unknown_fields=True):
    """Where to continue listing the pending owners of a partition (`share`). At first, omit `before_base64`."""

    partition: Partition = field(name="share")
    before: Annotated[bytes, Meta(max_length=64)] = field(default=b"", name="before_base64")


class NotesPage(Struct):
    """A page of pending owners (`notes`). To continue, send `rest` as `places`."""

    notes: list[Noted]
    rest: list[NotesPlace]


class Wanted(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """An owner, and a version that its timeline has reached.

    Only if the lease `has_sweeps`: `sweep`, the last one that was saved for the owner, or empty. Without it, deletions
    that have left the log are not handed out. `was_tried`: a worker may have had changes beyond the owner's position.
    """

    owner: Owner = field(name="owner_base64")
    version: Number
    sweep: SweepState | None = field(default=None, name="sweep_base64")
    was_tried: bool = False


SLOW = "its items could not be read at once"  # an `OwnerChanges.problem`. Workers compare it, so it must not change


class OwnerChanges(NamedTuple):
    """The `changes` of an `owner` after its `position`, up to `version`. The two are equal if it is not behind.

    `missed_deletions`: deletions have left the log, and the changes stand for them (`consumers/sweeps.py`). For a
    caller without sweeps, they are the items that still exist. `sweep`: to be saved when the changes are done, even if
    the version is the position. `is_long`: there are too many items to tell which: see `consumers/backlogs.py`.
    `problem`: why it can't be read now. `done_us`: when the position was stored, or 0.
    """

    owner: bytes
    position: int
    version: int
    changes: list[Change]
    missed_deletions: bool = False
    is_long: bool = False
    problem: str = ""
    done_us: int = 0
    sweep: bytes = b""

    @property
    def is_work(self) -> bool:
        """Whether it has anything to tell. A version may change nothing, or have only items that have expired."""
        return bool(self.changes) or self.missed_deletions


class GroupCalls(Protocol):
    """The calls of one group of one table. Those with a `generation` raise VersionConflict if the group was reset.

    All raise InvalidRequest if it was removed, and Unavailable or OutcomeUnknown during an outage.
    `most_scans`: how many reads of spans may hang without holding up these calls. None: any number.
    """

    most_scans: int | None

    async def renew(self, renewal: Renewal) -> Lease:
        """Return the worker's lease. The first call creates the group."""

    async def await_rebalance(self, rebalance: int, wait_s: float) -> int:
        """Return the next `Lease.rebalance` when partitions or workers have changed; the same one after `wait_s`."""

    async def changes(self, partitions: list[int], cursor: str | None, wait_s: float) -> ChangesPage:
        """Return the next page of `Table.changes` for some partitions, with owners as bytes, erased ones too."""

    async def pending(self, generation: str, places: list[NotesPlace]) -> NotesPage:
        """Return a page of the pending entries of some partitions."""

    async def read(self, generation: str, owners: list[Wanted], is_urgent: bool = False) -> list[OwnerChanges]:
        """Return the next batch of as many of these owners as fit, and of one at least.

        `is_urgent`: it hardly waits for the cold tier. The owners that may need that get the problem `SLOW` instead.
        """

    async def later_spans(self, owner: bytes, position: int, version: int) -> list[tuple[int, int]]:
        """Return first and last timestamps, between which lie all items after a position and up to a version."""

    async def save(self, generation: str, progress: list[Progress]) -> None:
        """Raise positions, and write pending entries. One is removed when the position has reached it."""


def unreadable(owner: bytes, position: int, problem: str) -> OwnerChanges:
    """Return the batch of an owner that can't be read now."""
    return OwnerChanges(owner, position, position, [], problem=problem)


def checked_group(name: object) -> str:
    """Return the name of a group. Raises InvalidRequest."""
    if not isinstance(name, str) or not _GROUP_NAME.fullmatch(name):
        raise InvalidRequest(f"group={name!r:.80}: use 1 to 64 of A-Z a-z 0-9 _ . - and begin with a letter or digit")
    return name


def retry_pause_s(failures: int) -> float:
    """Return how long an owner pauses after failing that many times in a row."""
    return doubled_s(FIRST_RETRY_S, failures - 1, LONGEST_RETRY_S) if failures else 0.0
