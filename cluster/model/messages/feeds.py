"""Messages from clients to cache nodes about the items of many timelines together, and about spans of time."""

from __future__ import annotations

from typing import Annotated, ClassVar

from ..gates import Gate
from ..keys import MIN_TIMESTAMP
from ..timelines.packed_items import Item
from .base import Message, Part
from .clients import Damage

SPANS_IN_COLUMNS = Gate(8)

ITEM_BYTES = 300  # memory and JSON of an item, apart from its id and value


class ReadFeed(Message):
    """Request for the newest `limit` items of many timelines of one table, merged.

    Items sort by item key, and those with the same key by their timeline's key without the bucket (its *name*). Only
    items below the position (`before`, `name`) are wanted: older ones, and those with the item key `before` whose name
    is less. `before` b"" = no bound, `name` b"" = only older ones. Likewise only items above (`after`, `after_name`):
    newer ones, and those with the item key `after` whose name is greater, which is any name if `after_name` is b"".

    `max_bytes`: if not 0, of the ids and values in the response, and `ITEM_BYTES` for each item. See `FeedPart.is_cut`.
    """

    epoch: int
    timelines: list[bytes]
    before: bytes
    name: bytes
    limit: int
    timeout_ms: int
    after: bytes = b""
    after_name: bytes = b""
    max_bytes: int = 0


WITH_IDS = 2
"""A value of `ReadSpans.counted`, for `ReadSpan.with_ids`."""

ITEM_COLUMNS: Annotated[int, SPANS_IN_COLUMNS] = 3
TIME_COLUMN: Annotated[int, SPANS_IN_COLUMNS] = 4
"""Values of `ReadSpans.counted` and `ReadSpan.columns`: a long part may come as `SpanColumns`, or only their times."""


class SpanColumns(Part):
    """Consecutive items, oldest first. `timestamps`: int64.

    `ids` and `values` are joined. Their offsets are int32, one for each item and one for the end, and count from any
    number. Offsets are b"" where all elements are empty, or were not requested.
    """

    gate: ClassVar[Gate] = SPANS_IN_COLUMNS

    timestamps: bytes
    id_offsets: bytes = b""
    ids: bytes = b""
    value_offsets: bytes = b""
    values: bytes = b""


class ReadSpan(Message):
    """Request for items of one timeline with after <= item key < before (b"" = no bound): the newest `limit`.

    `oldest`: the oldest ones. `counted`: only their number; `with_ids`: of those among them that have an id. `own`: as
    in `ReadPages`. `columns`: 0, `ITEM_COLUMNS` or `TIME_COLUMN`.
    """

    epoch: int
    timeline: bytes
    after: bytes
    before: bytes
    limit: int
    oldest: bool
    counted: bool
    timeout_ms: int
    own: bool = False
    with_ids: bool = False
    columns: Annotated[int, SPANS_IN_COLUMNS] = 0


class SpanPart(Message):
    """Response to `ReadSpan`. If the outcome is not OK, there are no items.

    `items`: oldest first, packed by the node. `end`: where to continue, as the next request's `before`, or as its
    `after` if the oldest items were requested; b"" if there are no more. There may be fewer items than requested, even
    none, and more of them beyond `end`. `horizon`: items with a lower timestamp had expired. `columns`: oldest first,
    in the place of `items`.
    """

    outcome: int
    version: int
    count: int
    end: bytes
    items: list[Item]
    damages: list[Damage] = []
    horizon: int = MIN_TIMESTAMP
    columns: Annotated[list[SpanColumns], SPANS_IN_COLUMNS] = []


class ReadSpans(Message):
    """Request for the spans of several callers: the columns of their `ReadSpan`. The flags have one byte each."""

    epoch: int
    timelines: list[bytes]
    after: list[bytes]
    before: list[bytes]
    limits: bytes  # uint32
    oldest: bytes
    counted: bytes
    timeout_ms: int


class SpanParts(Message):
    """Response to `ReadSpans`. A part with the outcome OK is complete: it has `limit` items, or all of its span.

    A span that would hold up the others, or take more than its share of the response, is DEFERRED: ask by `ReadSpan`.
    """

    parts: list[SpanPart]


class FeedPart(Message):
    """Response to `ReadFeed`: the newest items of all timelines but the `failed` ones.

    `items`: newest first, packed by the node. `places`: uint32, the index of the timeline of each item. `more`: older
    items than these may exist; if not, these are all. `failed`: uint32, indices of timelines that could not be read,
    and `outcomes` says why. `damages`: for some of those that are CORRUPT or UNAVAILABLE.

    `is_cut`: the last item is beyond `max_bytes`. It lacks its value, and only tells whether a page needs more.
    """

    places: bytes
    items: list[Item]
    more: bool
    failed: bytes = b""
    outcomes: bytes = b""
    damages: list[Damage] = []
    is_cut: bool = False
