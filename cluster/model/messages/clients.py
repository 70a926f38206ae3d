"""Messages from clients to storage nodes and to cache nodes (or to storage nodes, which serve reads too)."""

from __future__ import annotations

from ..timelines.packed_items import Item
from .base import Message, Part, SplitCall

ONLY_REPLAY = 1 << 62  # as `if_version`: no timeline reaches it, so only a receipt can make the request succeed


class Write(Message):
    """Atomic write requests, one per element of `timelines`; request i has `counts[i]` mutations.

    They are applied in their order. The key of an APPEND gives the time of the item: 8 bytes for a timestamp, as an
    item key begins with it, or 4 bytes for the store's clock in units per second. No other key has these lengths.

    `keep_last`: int64 for each request, or b"" if all are 0. A request of only appends then also deletes all but that
    many of the newest items; one that has a single ERASE leaves that many items of its span. `is_retry`: an earlier
    attempt of one of the requests may still be applied.

    `by_item`: a byte for each request, or b"" if all are 0. A single PUT or DELETE then conflicts only if an entry
    after `if_version` has touched its item. It is STALE if the log can't tell.

    A request with an idempotency key (`request_stamps.is_keyed`) is answered from its receipt if it has one, however
    old `seen` is. `popped`: for each request, or [] if all are b"": the item that such a DELETE by item removes.

    `call`: set if other replicas are sent parts of the same call; see `storage/shared_flush.py`.

    `any_time`: the tables' `max_ahead`, `max_behind` and `retention` don't apply, since the store has had the items
    before. Horizons do.

    `guards`: int64 for each request, or b"" if all are -1. The request is FENCED if an entry after that version is a
    fence (`fences.py`), and STALE if the log can't tell.

    `aliases`: for each request, or [] if all are b"": further ids of a request with a key, see `timelines/id_kinds.py`.
    The receipt of any of its ids answers it, and its own receipt is found under all. It is KEY_REUSED if that receipt
    has only the key of its tag.

    `units`: the tables for which the sender has converted times, each with its count per second. If a table has another
    unit, its requests are UNIT_CHANGED.
    """

    epoch: int
    timelines: list[bytes]
    request_ids: list[bytes]  # 16 bytes each
    seen: bytes  # int64: the greatest version that the sender knows of that timeline
    if_version: bytes  # int64: -1 = unconditional
    counts: bytes
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    timeout_ms: int
    keep_last: bytes = b""
    is_retry: bool = False
    by_item: bytes = b""
    call: SplitCall | None = None
    any_time: bool = False
    guards: bytes = b""
    popped: list[bytes] = []
    aliases: list[bytes] = []
    units: list[tuple[str, int]] = []


class Written(Message):
    """Response to `Write`. `versions`: int64, the entry that applied the request, or the current version.

    `appended`: of each request, the item keys that its appends got, b"" for one that is no longer known; [] if the
    message has no appends. `popped`: by the index of a request with a key, `Write.popped` of the applied attempt;
    or its extent, for a request that has differed, and whose own extent has several items (`timelines/extents.py`).
    `differed`: indices of the requests that were answered by their alias, from the receipt of another id.

    `refusals`: only from a node of 0.9. Unless b"", the exact outcomes, for which its `outcomes` have coarser ones.
    """

    outcomes: bytes
    versions: bytes
    appended: list[list[bytes]] = []
    popped: dict[int, bytes] = {}
    differed: list[int] = []
    refusals: bytes = b""


class Damage(Part):
    """Why read number `index` of a message is CORRUPT or UNAVAILABLE. `file`, `offset`: a block without a good copy.

    `silent_ms`: if not 0, the read was refused because the `cold_group` has returned no block for so long.
    """

    index: int
    file: str
    offset: int
    reason: str
    cold_group: int = 0
    silent_ms: int = 0


class ReadPages(Message):
    """Request for the newest items of each timeline older than `before` (an item key, exclusive; b"" = no bound).

    `own`: the store itself reads, not an application, so the read is not counted by age. `may_defer`: the reads have
    different callers, so the node may respond right after its revalidation, with DEFERRED for those that take longer.
    """

    epoch: int
    timelines: list[bytes]
    before: list[bytes]
    limits: bytes  # uint32
    timeout_ms: int
    own: bool = False
    may_defer: bool = False


class Pages(Message):
    """Response to `ReadPages`. `items`: of each page, oldest first (packed by the node, see `packed_items`).

    `more`: 1 if older items may exist. `damages`: for some of the reads that are CORRUPT or UNAVAILABLE.
    """

    outcomes: bytes
    timeline_versions: bytes
    more: bytes
    items: list[list[Item]]
    damages: list[Damage] = []


class ReadItems(Message):
    """Request for single items; a timeline may occur several times. `own`, `may_defer`: as in `ReadPages`."""

    epoch: int
    timelines: list[bytes]
    keys: list[bytes]
    timeout_ms: int
    own: bool = False
    may_defer: bool = False


class FoundItems(Message):
    """Response to `ReadItems`. `items`: None if there is none (packed by the node, see `packed_items`).

    `damages`: for some of the reads that are CORRUPT or UNAVAILABLE.
    """

    outcomes: bytes
    timeline_versions: bytes
    items: list[Item | None]
    damages: list[Damage] = []
