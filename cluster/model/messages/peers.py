"""Messages between storage nodes: Paxos and catch-up."""

from __future__ import annotations

from typing import Annotated

import msgspec

from ..gates import Gate
from ..timelines.deleted_spans import DeletedSpans
from ..timelines.version_bases import Jump
from .base import KEPT_CHANGES, Ballot, BootId, Message, Part, SplitCall
from .changes import WatchedEntry

PATIENT_NOTICES = Gate(8)


class Value(Part, gc=False):
    """The value of a log entry: mutations, and the requests that they belong to. `origin` never changes.

    It is excluded from garbage collection (`gc=False`), since it is in no cycle, and there are very many.
    """

    origin: BootId
    written: int  # microseconds since 1970, by the clock of the origin
    request_ids: list[bytes]
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    popped: bytes = b""  # see `Write`; it is left out once it has been erased
    jump: Jump | None = None  # see `replica/state/jumps.py`


class _Peer(msgspec.Struct, array_like=True, tag=True):
    timeline: bytes


class _PeerStep(msgspec.Struct, array_like=True, tag=True):
    """Base class of messages about many timelines."""


class Prepare(_Peer):
    entry: int
    ballot: Ballot


class Promise(_Peer):
    """Promise to accept no lower ballot. `accepted`: the highest accepted ballot, with its value."""

    entry: int
    ballot: Ballot
    accepted: Ballot
    value: Value | None


class Accept(_Peer):
    """`before`: the ballot at which entry-1 was chosen, so that a peer that accepted it there can apply it."""

    entry: int
    ballot: Ballot
    before: Ballot
    value: Value


class Accepted(_Peer):
    entry: int
    ballot: Ballot


class Accepts(_PeerStep):
    """`Accept` messages of round 0 for many timelines (`accept_batches.py`), each with the effect of a single one.

    All have the ballot (0, `boot_id`) and values of that origin; `before` is also the same for all. Parallel to
    `timelines`: `entries` and `written` (int64), `id_counts` and `counts` (uint32), the number of `request_ids` (16
    bytes each) and of elements in the flat columns `kinds`, `keys` and `values` that belong to each.
    `jump_to`: the version that all of them jump to, 0 for none.
    """

    number: int  # number of the accept batch, never used twice by one boot
    boot_id: BootId
    before: Ballot
    timelines: list[bytes]
    entries: bytes
    written: bytes
    id_counts: bytes
    request_ids: bytes
    counts: bytes
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    jump_to: int = 0


class AcceptedAll(_PeerStep):
    """Acceptance of all entries of `Accepts` `number` of `boot_id`, except for `others` (uint32 column of indices).

    It implies nothing about those.
    """

    number: int
    boot_id: BootId
    others: bytes


class ChosenAll(_PeerStep):
    """All entries of `Accepts` `number` of `boot_id` were chosen at its ballot."""

    number: int
    boot_id: BootId


class Unheard(_PeerStep):
    """Response to a `ChosenAll` whose `Accepts` the sender does not remember."""

    number: int
    boot_id: BootId


class Nack(_Peer):
    """Rejection of `ballot`, because of the higher ballot `promised`."""

    entry: int
    ballot: Ballot
    promised: Ballot


class Chosen(_Peer):
    """Notice that `entry` was chosen at `ballot`: a replica that accepted it at exactly that ballot applies it."""

    entry: int
    ballot: Ballot


class Fetch(_Peer):
    """Request for the chosen entries from `first` on; `cursor` continues a state transfer."""

    first: int
    cursor: bytes = b""
    state_version: int = -1
    receipts_to: int = 0  # the sender has the receipts up to this version, and those before `first`


class Entries(_Peer):
    """Chosen entries from `first` on, in order. `ballot`: the one at which the last of them was chosen."""

    first: int
    values: list[Value]
    ballot: Ballot
    chosen: int  # last chosen entry that the sender knows


class CopiedReceipts(Part):
    """The next receipts of a timeline `after` a version (`paxos/receipt_copies.py`).

    `rows`: version, receipt, and popped item or b"". `more`: further ones follow, and the `State` has nothing else.
    `entries`: those of the same versions, in a table with consumer groups; `expiries`: see `state/kept_changes.py`.
    """

    after: int
    rows: list[tuple[int, bytes, bytes]] = []
    more: bool = False
    entries: Annotated[list[WatchedEntry], KEPT_CHANGES] = []
    expiries: Annotated[list[WatchedEntry], KEPT_CHANGES] = []

    def nbytes(self) -> int:
        """Return the approximate size in a message."""
        kept = sum([sum(map(len, entry.keys)) + sum(map(len, entry.values)) + 32 for entry in self.entries])
        return kept + sum([len(receipt) + len(popped) + 16 for _, receipt, popped in self.rows])


class State(_Peer):
    """A part of a timeline's complete state at `version`; it replaces the receiver's state when complete.

    `needs_system`: version of the bucket's system timeline that the receiver must have applied first, because rows that
    the sender has evicted are only found through links up to that version.
    """

    version: int
    ballot: Ballot
    origin: BootId
    wiped: int
    needs_system: int
    request_ids: list[tuple[int, list[bytes]]]
    cursor: bytes  # where this installment starts
    next: bytes  # where the next one starts; b"" = this is the last
    row_keys: list[bytes]  # item key + version, as in the engine
    rows: list[bytes]
    deleted_spans: DeletedSpans = ()
    forgotten: int = 0  # the greatest stamp of the request ids that the sender has removed (`timelines/id_kinds.py`)
    receipts: CopiedReceipts | None = None  # in the first installment
    deletions: bytes = b""  # a `DeletionSummary`, in the last installment


SingleMessage = Prepare | Promise | Accept | Accepted | Nack | Chosen | Fetch | Entries | State
PeerMessage = SingleMessage | Accepts | AcceptedAll | ChosenAll | Unheard


FlushMark = tuple[int, int, int]
"""(incarnation, boot number, number): in that boot, a replica's database had flushed its writes up to that number."""
NO_MARK: FlushMark = (0, 0, 0)


class PeerBatch(Message):
    """All messages of one replica to another after one step, in order."""

    boot_id: BootId
    incarnation_seen: int  # the receiver's incarnation as known to the sender, so that a replaced process detects it
    boot_seen: int
    messages: list[PeerMessage]
    past: list[int] = []  # the sender's earlier boot numbers, until the receiver has confirmed the current one
    full: bool = False  # the sender's disk has no space for new values
    placed: int = 0  # version of the rebalancing that the sender has applied
    calls: list[SplitCall] = []  # those of the `Write` messages that the sender took since its last batch
    clock_us: int = 0  # the clock of the sender's machine, and the time that it expects (`storage/group_clock.py`)
    expected_us: int = 0  # negative if the sender is not sure of it; earlier releases take that for a time long past
    critical: bool = False  # the sender's disk has no space even for deletions
    flushed: int = 0  # the sender's last durable write; see `storage/flush_marks.py`
    flushed_seen: FlushMark = NO_MARK  # the receiver's, as far as the sender has heard
    is_patient: Annotated[bool, PATIENT_NOTICES] = False  # see `replica/paxos/notices.py`
