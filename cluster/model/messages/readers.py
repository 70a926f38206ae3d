"""Messages from readers to storage nodes: requests for versions, and for missing data of a timeline."""

from __future__ import annotations

from ..placement.cold_rebalancing import BY_THE_MAP
from .base import Ballot, Erased, Message, Part


class Known(Part):
    """A reader's proof that entry `entry` of the request's timeline was chosen at `ballot`."""

    index: int
    entry: int
    ballot: Ballot


class Open(Part):
    """Request `index`: this replica has accepted entry chosen+1 at `ballot`."""

    index: int
    ballot: Ballot


class LinkRef(Part):
    """Location of a block, with the fields that a reader needs for one timeline."""

    bucket: int  # with `window_start` it determines the order in which to try the replicas
    window_start: int
    format: int
    file: str
    offset: int
    length: int
    crc: int
    low: bytes  # every row of the block has low <= item key < high
    high: bytes
    cold_group: int = BY_THE_MAP  # as in the link
    version: int = 0  # no row of the timeline in the block has a greater one; 0: unknown
    has_parts: bool = False  # of large values, see `BlockCache`
    rows: int = 0  # about how many the timeline has in the block; 0: unknown

    def is_below(self, before: bytes) -> bool:
        """Return whether all of `rows` lie below a bound (b"" = none). If not, none of them may."""
        return not before or self.high <= before


FORWARD = 4
"""A value of `Check.wants` and `Checked.payloads`, besides those in `base.py`: a range from the oldest item on."""


class Check(Message):
    """Request for changes of timelines, given the reader's version `have` of each (-1 for none).

    `wants`: DELTA (response SAME, DELTA or, if the log tail is too short, RANGE), RANGE, FORWARD or POINT. `bounds`:
    for RANGE `before` (exclusive, b"" = newest), for FORWARD the least item key wanted, for POINT the item key.
    `limits`: uint32, live items wanted by a RANGE or FORWARD. `stops`: empty, or for each request the other end of its
    range, beyond which nothing is wanted (b"" = no end).
    """

    timelines: list[bytes]
    have: bytes
    wants: bytes
    bounds: list[bytes]
    limits: bytes
    known: list[Known] = []
    stops: list[bytes] = []


class Links(Part):
    """Blocks that may have items of request `index` within the returned range, newest window first."""

    index: int
    refs: list[LinkRef]


class Checked(Message):
    """Response to `Check`, all of it from one instant of this replica.

    `chosen`: int64, the version up to which this replica has applied the timeline, and to which the response belongs;
    -1 if it is unknown (the replica lags behind): then the response is neither a vote nor data.

    `payloads`: SAME, DELTA, RANGE, FORWARD or POINT. Items are newest first in a RANGE and a FORWARD, in log order in a
    DELTA. `wiped`: int64, items (also in blocks) of a version up to this one are deleted. `floors`: for a RANGE the
    item key down to which hot rows and links are complete, b"" = to the oldest; for a FORWARD the bound up to which
    they are, b"" = to the newest.

    `horizons`: int64, items with a timestamp below this have expired, as far as this replica has applied it. A replica
    that has accepted a horizon, and does not know whether it was chosen, reports none for that table in the bucket.
    `incarnations`: see `Versions`. `erased`: deleted spans, which hide rows of blocks; not for a DELTA, whose items
    have them as `ERASE`.
    """

    chosen: bytes
    opens: list[Open]
    payloads: bytes
    counts: bytes
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    versions: bytes
    written: bytes
    wiped: bytes
    horizons: bytes
    floors: list[bytes]
    links: list[Links]
    incarnations: list[int] = []
    horizon_hash: int = 0  # see `Same`
    erased: list[Erased] = []


class AskVersions(Message):
    """Request for versions only; the cheap half of a strong read.

    `table`: return the horizons of this table in the timelines' buckets, not those of their own tables.
    """

    timelines: list[bytes]
    table: bytes = b""


class Versions(Message):
    """Response to `AskVersions`. `chosen`: int64. `horizon_hash`: see `Same`.

    `horizons`: as in `Checked`, b"" if no table has any; `unsure`: uint32, requests for which this replica does not
    know the horizon.

    `incarnations`: by replica, the greatest one that this replica has seen (0 for none; its own for itself). A
    replica's response counts only if no other response to the same read has seen a later incarnation of it.
    """

    chosen: bytes
    opens: list[Open]
    incarnations: list[int] = []
    horizons: bytes = b""
    unsure: bytes = b""
    horizon_hash: int = 0


class AskSame(Message):
    """Request to check whether timelines still have the given versions. Fixed-size columns make it cheap.

    `digests`: 16 bytes per timeline (`timeline_digest`). `versions`: int64 column. `with_changes`: see `Same`.
    """

    digests: bytes
    versions: bytes
    with_changes: bool = False


class ChangesSince(Part):
    """A replica's vote (`votes.py`) on a timeline that has gone beyond the version `asked`, with what has changed.

    `rows`: keys, kinds (PUT or DELETE), values, versions and times of all entries after `asked`; the open one is among
    them if `ballot` is set.
    """

    timeline: bytes
    digest: bytes
    asked: int
    chosen: int
    ballot: Ballot | None
    rows: tuple[list[bytes], bytes, list[bytes], list[int], list[int]]


class Same(Message):
    """Response to `AskSame`: except for `others`, each timeline has exactly the given version.

    Nothing has been accepted after it, either. `others`: uint32 column of indices, about which it implies nothing.

    `horizon_hash`: a number that changes whenever the replica accepts or applies a retention horizon. Replicas have the
    same one only if they have the same horizons. A page that was read when a majority had these horizon hashes has no
    expired items while a majority has them. `incarnations`: as in `Versions`. `changes`: of some of the `others`.
    """

    others: bytes
    horizon_hash: int
    incarnations: list[int] = []
    changes: list[ChangesSince] = []


class Settle(Message):
    """Request to find out, by Prepare, whether `entries[i]` of `timelines[i]` was chosen, and to complete it if so."""

    timelines: list[bytes]
    entries: bytes
    timeout_ms: int


class Settled(Message):
    """Response to `Settle`: outcomes (OK, UNAVAILABLE) and versions that are now known to be chosen."""

    outcomes: bytes
    versions: bytes
