"""Messages from readers to storage nodes for feeds: the newest items of many timelines, and where the others begin."""

from __future__ import annotations

from .base import Message

MAX_EXCERPTS = 512  # timelines of a request, which a replica answers in one step
MAX_EXCERPTS_BYTES = 256 << 10  # of the items in a response; a `Check` reads larger ones


class AskExcerpts(Message, tag="AskPieces"):
    """Request for the newest `limit` hot items of all `timelines` together, and for where each timeline goes on.

    `bounds`: for each timeline the key below which its excerpt lies (b"" = no bound). `stop`: no lower item is wanted.
    `others`: timelines whose excerpts come from another replica. An `AskSame` follows, which needs them in the version
    cache.
    """

    timelines: list[bytes]
    bounds: list[bytes]
    stop: bytes
    limit: int
    others: list[bytes]


class Excerpts(Message, tag="Pieces"):
    """Response to `AskExcerpts`: at version `chosen`, a timeline has just these items from its low up to its bound.

    That holds for all tiers. It is no vote: the version may be outdated.

    `chosen`, `horizons`, `horizon_hash`: as in `Checked`, for the `timelines` and then the `others`. `lows`: b"" if
    there is nothing older; a timestamp without an id if blocks come next. `places`, `counts`: uint32, the timelines
    with items. Those of each are newest first.
    """

    chosen: bytes
    horizons: bytes
    horizon_hash: int
    lows: list[bytes]
    places: bytes
    counts: bytes
    keys: list[bytes]
    values: list[bytes]
    versions: bytes
    written: bytes
