"""What a replica holds of a timeline in memory: its state, its open proposal, and the waiting requests.

`acceptor.py`, `proposer.py` and `paxos/catch_up.py` change it, `timeline_cache.py` loads and evicts it. The rules
that look at one timeline alone are its methods, so that the compiled loops (`loops.py`) and the single path share them.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple

import msgspec

from ....model.messages import ERASE, NO_BALLOT, NO_BOOT_ID, WIPE, Accept, Ballot, BootId, Prepare, Value, round_of
from ....model.timelines.deleted_spans import DeletedSpan, DeletedSpans, is_deleted, last_version, span_of, with_span
from ....model.timelines.fences import NO_GUARD
from ....model.timelines.id_kinds import KEYED, STAMPED, stamp_of, without_holds
from .rows import OFFERED, Record, TimelineMeta

NOT_NOTED = -2  # of a timeline that was just loaded into memory
NO_VOTES: Mapping[int, Any] = MappingProxyType({})  # shared: most proposals get all their votes through an accept batch
PREPARE, ACCEPT, BACKOFF, CATCH_UP = "prepare", "accept", "backoff", "catch-up"
ACCEPT_BATCH = "flight"  # phase of a vote of this replica for all entries of an accept batch
OFFER = "offer"  # in the place of such a phase: the disk is flushed as for a vote, but there is none


class KeepLast(NamedTuple):
    """Of the items with low <= key < high (b"" = no bound) only the newest `items` are to stay; see `shortening.py`."""

    low: bytes
    high: bytes
    items: int
    appends: bool


class Waiter(msgspec.Struct, gc=False, eq=False):
    """One write request that waits for its entry.

    * `sent`: an Accept with it may have been sent by this replica, and may still be completed by any proposer.
    * `asked_peers`: the peers were asked for entries that its sender has seen and this replica has not.
    * `prepared`: ballot of the last Prepare that was sent while it waited.
    * `confirmed`: since it arrived, a majority has reported that it has no entry after ours.
    * `times`: the keys as in the request, with the times of appended items; None if it appends nothing. `placed`: entry
      and ballot for which `keys` were last chosen (`appends.py`).
    * `keep`, `is_retry`, `by_item`: see `messages.Write`. `is_mixed`: it has an append or a span beside other kinds, or
      several spans; it gets an entry of its own.
    * `out_of_bounds`: the outcome and the limit, if its table does not take one of its times (`time_bounds.py`).
    * `guard`: the version after which a fence refuses it (`fences.py`).
    * `popped`, `alias`: see `messages.Write`. `terms`: what may differ between the attempts of a call with a key.
    * `is_doubtful`: it has such a key, and is refused unless a majority knows of a later entry.
    * `checked_to`: the entry up to which the archive was read for it (`late_retries.py`).
    """

    request_id: bytes
    seen: int
    if_version: int
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    size: int
    deadline: float
    jobs: list[tuple[WaitingMessage, int]]
    sent: bool = False
    asked_peers: bool = False
    prepared: Ballot = NO_BALLOT
    confirmed: bool = False
    times: list[bytes] | None = None
    placed: tuple[int, Ballot] = (0, NO_BALLOT)
    keep: KeepLast | None = None
    is_retry: bool = False
    by_item: bool = False
    is_mixed: bool = False
    out_of_bounds: tuple[int, int] | None = None
    guard: int = NO_GUARD
    popped: bytes = b""
    terms: tuple[int, int, bool] | None = None
    is_doubtful: bool = False
    alias: bytes = b""
    checked_to: int = 0


@dataclass(slots=True)
class WaitingMessage:
    """A `Write` or `Settle` message in progress: answered when every request in it has an outcome.

    `appended`: keys of the items that each request appends, None if none does. `popped`, `differed`: see
    `messages.Written`.
    """

    reply_id: int
    outcomes: bytearray
    versions: list[int]
    open: int
    after: int = 0
    settle: bool = False
    appended: list[list[bytes]] | None = None
    popped: dict[int, bytes] | None = None
    differed: list[int] | None = None


@dataclass(slots=True)
class SettleWaiter:
    """A request to determine whether `entry` was chosen.

    `prepared`: ballot of the last Prepare that was sent while it waited; promises of an earlier one may be older than
    the request, and then prove nothing about it.
    """

    entry: int
    deadline: float
    job: WaitingMessage
    index: int
    prepared: Ballot = NO_BALLOT


class PromiseOfPeer(NamedTuple):
    """What a replica had `accepted` when this `boot_id` of it promised; NO_BALLOT and no `value` for nothing."""

    accepted: Ballot
    value: Value | None
    boot_id: BootId


class Proposal(msgspec.Struct, eq=False):
    """This replica's attempt to have `entry` decided. Votes are by replica, with the boot that gave them.

    `accept_batch`: the accept batch in which it was sent, whose votes count for it too. `sent_at`: when it was sent on
    its own, 0 for never. `is_offer`: this replica has stored the value, but not voted for it (`paxos/round_zero.py`).
    """

    entry: int
    ballot: Ballot
    phase: str
    due: float
    value: Value | None = None
    votes: Mapping[int, BootId] = NO_VOTES
    promises: Mapping[int, PromiseOfPeer] = NO_VOTES
    resends: int = 0
    accept_batch: Any = None  # Accept batch | None
    sent_at: float = 0.0
    is_offer: bool = False

    @property
    def promisers(self) -> dict[int, BootId]:
        return {replica: promise.boot_id for replica, promise in self.promises.items()}

    @property
    def is_open_offer(self) -> bool:
        """Whether it is an offer that has not gone on to a higher round."""
        return self.is_offer and not round_of(self.ballot)

    @property
    def stored_ballot(self) -> Ballot:
        """The ballot at which this replica stores the value."""
        return OFFERED if self.is_open_offer else self.ballot


@dataclass(slots=True)
class IncomingState:
    """A state transfer in progress: installments of a timeline's state, installed together when complete.

    `expected`: the cursor of the next installment; any other would leave a gap. `due`: when that installment should
    have arrived. `source`: the sender's name, if it is of another group. `patient_until`: when another sender may take
    over.

    `rows`: those that are not yet in its `area` (`staging.py`), or, with `is_in_place`, among the timeline's rows.
    `staged_to`: the area also has the timeline's own later entries up to this one. `first_row`, `link_versions`: the
    name of the first row, and for a system timeline the versions of all. `receipts_to`: see `Fetch`.
    """

    version: int
    sender: int = -1
    source: str = ""
    expected: bytes = b""
    began: float = 0.0
    due: float = 0.0
    patient_until: float = 0.0
    rows: list[tuple[bytes, bytes]] = field(default_factory=list)
    area: bytes = b""
    is_in_place: bool = False
    staged_to: int = 0
    first_row: bytes = b""
    link_versions: set[int] = field(default_factory=set)
    receipts_to: int = 0
    needs_system: int = 0
    complete: bool = False
    ballot: Ballot = NO_BALLOT
    origin: BootId = NO_BOOT_ID
    wiped: int = 0
    deleted_spans: DeletedSpans = ()
    request_ids: list[tuple[int, list[bytes]]] = field(default_factory=list)
    forgotten: int = 0
    deletions: bytes = b""


ItemPosition = tuple[int, bytes]
"""Timestamp and id of an item."""


def may_be_in_gap(request_id: bytes, seen: int, first: int, forgotten: int) -> bool:
    """Return whether an entry after `seen` and before `first` may have a request, if their greatest stamp is given."""
    return seen < first - 1 and stamp_of(request_id) <= forgotten


class Timeline:
    """State of one timeline on a replica, as acceptor and as proposer. `__init__` explains each field.

    Its entries are decided one after the other, so only entry `chosen` + 1 can be open.
    """

    __slots__ = (
        "accepted",
        "asked_until",
        "backoff_s",
        "ballot",
        "checked",
        "chosen",
        "deleted_spans",
        "deletions",
        "digest",
        "floor",
        "forgotten",
        "held",
        "ids",
        "incoming",
        "key",
        "last_write_batch",
        "learned",
        "linked",
        "linked_at",
        "log_bytes",
        "log_low",
        "log_split",
        "newest",
        "noted",
        "open_bytes",
        "origin",
        "promised",
        "proposal",
        "record",
        "repairing",
        "settles",
        "stamp",
        "waiting",
        "wakes_at",
        "wiped",
        "written",
    )

    def __init__(self, key: bytes, meta: TimelineMeta, digest: bytes = b"") -> None:
        self.key = key
        self.digest = digest  # its name in the version cache
        self.noted = NOT_NOTED  # the version that was last recorded there

        # The last chosen entry, which is the timeline's version.
        self.chosen = meta.chosen
        self.ballot = meta.ballot  # at which it was chosen
        self.origin = meta.origin  # the boot that first proposed it, and so has the right to round 0 of the next
        # The engine batch that must be durable before this state may be reported to others.
        self.last_write_batch = 0

        # The log of chosen entries.
        self.floor = meta.floor  # entries up to here can't be sent any more, since rows that they refer to are gone
        self.log_low = meta.log_low  # the oldest entry that still has its record
        self.log_split = meta.log_split  # where the younger part of the log begins: see `Maintenance.trim`
        self.log_bytes = meta.log_bytes  # size of that part
        self.checked = meta.checked  # the rows that entries up to here have replaced or deleted are removed
        self.written = meta.written  # no write is later whose record is gone; microseconds, 0 if unknown

        # What tells a retry from a new request.
        self.ids: dict[bytes, int] | None = None  # entries by request id, of the last ones; None until they are read
        # No request id in the records of chosen entries has a greater stamp. `LAST_STAMP` if that is not known.
        self.stamp = meta.stamp if meta.log_low <= meta.chosen else 0
        self.forgotten = meta.forgotten  # the greatest stamp of the ids whose records are gone

        # Deletions of many items at once: see `hides`.
        self.wiped = meta.wiped  # all items of a version up to this one are deleted
        self.deleted_spans = meta.deleted_spans  # deleted spans, each with the version up to which it hides items
        self.deletions = meta.deletions  # those of the entries that have left the log: see `past_deletions.py`

        # As acceptor of the open entry.
        self.promised: Ballot = NO_BALLOT  # it accepts nothing below this ballot
        self.accepted: Ballot = NO_BALLOT  # the ballot of the value that it has accepted
        self.record: Record | None = None  # that value without its items' values
        self.open_bytes = 0  # its size: record and values
        self.learned = False  # the acceptance was copied from a peer, so it is no vote of this replica

        # As proposer.
        self.proposal: Proposal | None = None  # its attempt to have the open entry chosen
        self.waiting: dict[bytes, Waiter] = {}  # writes that have no answer yet, by request id
        self.settles: list[SettleWaiter] = []  # readers that wait until an open entry is decided
        self.backoff_s = 0.0  # the longest pause after a lost round; it doubles with each, and halves with a success
        # Entry and ballot of the last appends that it has proposed, and the place of the newest item after them. Valid
        # while that is the last chosen entry, chosen at that ballot.
        self.newest: tuple[int, Ballot, ItemPosition] | None = None
        self.wakes_at = math.inf  # time of its earliest timer

        # While it catches up with its peers.
        self.held: tuple[int, Prepare | Accept] | None = None  # a message about a later entry, with its sender
        self.asked_until = 0.0  # until then it waits for what it has asked a peer for, and does not ask again
        self.incoming: IncomingState | None = None  # a whole state that arrives in installments
        self.repairing = False  # its state is to be replaced, even by one of the same version

        # The greatest version that cold links rely on, as of version `linked_at` of the bucket's system timeline.
        self.linked = 0
        self.linked_at = -1

    @property
    def busy(self) -> bool:
        """Whether anything is in progress that exists only in memory and would not be resent."""
        return bool(self.proposal or self.waiting or self.settles or self.incoming)

    @property
    def is_occupied(self) -> bool:
        """Whether a new request has to wait for something."""
        return self.proposal is not None or bool(self.waiting or self.settles) or self.incoming is not None

    @property
    def cleared(self) -> int:
        """Version up to which rows may be gone because they were deleted together: by a wipe, or in a span."""
        return max(self.wiped, last_version(self.deleted_spans)) if self.deleted_spans else self.wiped

    def hides(self, key: bytes, version: int) -> bool:
        """Return whether a row was deleted together with others, given its item key and version."""
        return is_deleted(self.wiped, self.deleted_spans, key, version)

    # ---- rules of the open entry

    def is_unused(self) -> bool:
        """Return whether nothing is promised or accepted, as a proposal in round 0 requires."""
        return self.promised == NO_BALLOT and self.accepted == NO_BALLOT

    def may_accept(self, entry: int, ballot: Ballot) -> bool:
        """Return whether an entry is the next one, and no higher ballot was promised or accepted for it."""
        return entry == self.chosen + 1 and ballot >= self.promised and ballot >= self.accepted

    def has_accepted(self, entry: int, ballot: Ballot) -> bool:
        """Return whether an entry is open here at this very ballot: only then is its value the one chosen at it."""
        return entry == self.chosen + 1 and self.accepted == ballot != NO_BALLOT

    def confirm_offer(self, ballot: Ballot) -> None:
        """Note that the peers have chosen this replica's proposal: if it is stored as an offer, that is its value."""
        if self.accepted == OFFERED:
            self.accepted = ballot

    def apply(self, ballot: Ballot) -> Record:
        """Make the open entry, which is chosen at `ballot`, the last one. Return its record."""
        record = self.record
        assert record is not None, "Applying an entry"  # only an accepted one has rows
        self.chosen += 1
        self.log_bytes += self.open_bytes
        self.ballot, self.origin = ballot, record.origin
        self.accepted = self.promised = NO_BALLOT
        self.record, self.learned = None, False
        self.raise_stamp(record.request_ids)
        self.delete_older(record)
        return record

    def has_long_tail(self, keep_entries: int, keep_bytes: int) -> bool:
        """Return whether the log is to be trimmed: see `Maintenance.trim`."""
        return self.chosen - self.log_low >= 2 * keep_entries or self.log_bytes >= keep_bytes

    # ---- rules of requests. `window`: of how many entries the ids are remembered.

    def raise_stamp(self, request_ids: list[bytes]) -> None:
        """Let `stamp` cover the ids of an entry that enters the log."""
        for request_id in request_ids:
            if request_id.startswith(STAMPED):
                self.stamp = max(self.stamp, stamp_of(request_id))

    def remember(self, entry: int, request_ids: list[bytes], window: int) -> int:
        """Add the ids of a chosen entry to `ids`, and drop those outside the window. Return how many more there are."""
        ids = self.ids
        assert ids is not None
        held = len(ids)
        if len(request_ids) > 2:
            request_ids = without_holds(request_ids)  # their pieces recur, and `ids` must stay in the order of entries
        for request_id in request_ids:
            ids[request_id] = entry
        while entry > window and ids and ids[(first := next(iter(ids)))] <= entry - window:
            del ids[first]
        assert not request_ids or request_ids[-1] in ids, "The ids of the last entries are remembered"
        return len(ids) - held

    def needs_ids(self, request_id: bytes) -> bool:
        """Return whether `ids` have to be read before a request is judged. For one with a key, its receipt decides."""
        if self.ids is not None or not self.chosen or request_id.startswith(KEYED):
            return False
        return stamp_of(request_id) <= self.stamp

    def entry_of(self, request_id: bytes) -> int:
        """Return the entry within the window that has applied a request, 0 for none."""
        assert not self.needs_ids(request_id), "A request is applied once"
        return self.ids.get(request_id, 0) if self.ids else 0

    def may_have_forgotten(self, request_id: bytes, seen: int) -> bool:
        """Return whether a request may have been applied by an entry after `seen` whose record is gone."""
        return may_be_in_gap(request_id, seen, self.log_low, self.forgotten)

    def is_stale(self, request_id: bytes, seen: int, window: int) -> bool:
        """Return whether the remembered ids don't reach back to the version that the sender of a request saw."""
        if request_id.startswith(KEYED):
            return False  # receipts reach further
        return seen < self.chosen - window or self.may_have_forgotten(request_id, seen)

    def lacks(self, seen: int, if_version: int) -> bool:
        """Return whether a request names a version that is not applied here yet."""
        return seen > self.chosen or if_version > self.chosen

    def has_passed(self, version: int) -> bool:
        """Return whether an entry follows the version of a condition or a guard; a negative one stands for none."""
        return 0 <= version < self.chosen

    # ---- deletions, and copies of the state

    def delete_older(self, record: Record) -> None:
        """Apply the deletions of the last chosen entry: rows of earlier versions are hidden, those of its own stay."""
        before, kinds = self.chosen - 1, record.kinds
        if WIPE in kinds:
            self.wiped, self.deleted_spans = before, ()
        if ERASE in kinds:
            for kind, key in zip(kinds, record.keys, strict=True):
                if kind == ERASE:
                    self.deleted_spans = with_span(self.deleted_spans, DeletedSpan(*span_of(key), before))

    def with_open_entry(self) -> Timeline:
        """Return a timeline to read from as if the open entry, if any, were chosen. This one stays as it is."""
        if (record := self.record) is None:
            return self
        applied = copy.copy(self)
        applied.chosen += 1
        applied.delete_older(record)
        return applied

    def all_waiters(self) -> list[Waiter | SettleWaiter]:
        """Return the write and settle requests that have no answer yet."""
        return [*self.waiting.values(), *self.settles]

    def meta(self) -> TimelineMeta:
        entry = self.chosen + 1 if self.promised != NO_BALLOT else 0
        return TimelineMeta(
            self.chosen,
            self.floor,
            self.log_low,
            self.wiped,
            entry,
            self.promised,
            self.log_split,
            self.log_bytes,
            self.deleted_spans,
            self.checked,
            self.forgotten,
            self.written,
            self.origin,
            self.ballot,
            self.stamp,
            self.deletions,
        )
