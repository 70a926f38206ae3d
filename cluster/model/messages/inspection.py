"""Messages to storage and cache nodes that inspect where data is stored, and why."""

from __future__ import annotations

from ..placement.cold_rebalancing import BY_THE_MAP
from ..timelines.deleted_spans import DeletedSpans
from .base import Ballot, Message, Part

# Details of a timeline's rows to return.
NO_ROWS = 0
COUNTS = 1  # number of rows by window
ROWS = 2  # all rows, without their values


class AskTimeline(Message):
    """Request for a description of a timeline.

    `window`: length of the windows (table's unit) by which rows are counted outside of the windows of links. `low`,
    `high`: only rows with low <= item key < high, and links that overlap this range; b"" = no bound. With `NO_ROWS` no
    links are returned either.
    """

    timeline: bytes
    window: int
    want: int = NO_ROWS
    low: bytes = b""
    high: bytes = b""


class BlockInfo(Part):
    """A block that may have rows of the owner. Fields: see `Block` in `blocks/link.py`."""

    file: str
    offset: int
    length: int
    crc: int
    rows: int
    low: bytes
    high: bytes


class LinkInfo(Part):
    """A cold link whose owners include the timeline's. `rows`, `raw_bytes`: of the whole link, all owners.

    `rules`: (version, event_before, written_before) by which rows of the owner may be evicted.
    """

    window_start: int
    window_end: int
    generation: int
    format: int
    run: str
    rows: int
    raw_bytes: int
    rules: list[tuple[int, int, int]]
    blocks: list[BlockInfo]
    cold_group: int = BY_THE_MAP  # as in the link


class WindowInfo(Part):
    """Rows of one timeline in the storage tier, with start <= timestamp < end.

    `items`: visible ones; `tombstones`: deletions that still mask something, or wait for the sink; `hidden`: rows that
    are superseded, wiped or expired and not yet removed. `nbytes`: of all these rows. `oldest`, `newest`: timestamps.
    `first_written`, `last_written`: microseconds since 1970.
    """

    start: int
    end: int
    items: int
    tombstones: int
    hidden: int
    nbytes: int
    oldest: int
    newest: int
    first_written: int
    last_written: int


class RowInfo(Part):
    """One row of the storage tier. `written`: microseconds since 1970; `size`: bytes of the value."""

    key: bytes
    version: int
    written: int
    kind: int
    size: int


class TimelineInfo(Message, tag="TimelineFacts"):
    """Response to `AskTimeline`, from one instant of this replica; other replicas may differ.

    `chosen`, `wiped`, `horizon`: as in `Checked`. `open`: the ballot at which entry chosen+1 is accepted, `NO_BALLOT`
    for none. `deleted_spans`: its deleted spans. `system_version`: version up to which it has applied the bucket's
    links. `links`: newest window first; `links_left_out`: number of further ones. `next`: the item key to continue from
    as `low`, b"" at the end.
    """

    chosen: int
    open: Ballot
    wiped: int
    horizon: int
    system_version: int
    links: list[LinkInfo]
    links_left_out: int
    windows: list[WindowInfo]
    rows: list[RowInfo]
    next: bytes
    deleted_spans: DeletedSpans = ()


class AskAges(Message):
    """Request for the ages of data in these buckets of a table, in the storage tier and in its cold links.

    `buckets`: uint32. `edges`: int64, increasing timestamps between bins: bin i has edges[i-1] <= timestamp < edges[i],
    so the oldest bin comes first. `cursor`: where to continue in the first of the buckets.

    `timelines`: all timelines of these buckets, if the figures are to be exact; `versions`, `horizons` (int64): what
    the replica must have applied of each for that.

    `per_second`: the table's unit, to get `Ages.sizes` too; 0 for none. `link_version`: that of the answer with this
    cursor. A replica that lacks these links refuses, since it would count their items again.
    """

    table: bytes
    buckets: bytes
    edges: bytes
    cursor: bytes = b""
    timelines: list[bytes] = []
    versions: bytes = b""
    horizons: bytes = b""
    per_second: int = 0
    link_version: int = 0


class BucketSizes(Part):
    """Sizes of the buckets of an `Ages`. `rows`: how many were scanned.

    `items`, `log`, `timelines`: bytes in compacted files of the visible items, of log records, and of the timelines'
    own rows and links. `blocks`: their number. `sunk_items`: in blocks, and not yet evicted. `unsunk_since_us`: the
    earliest time since which a visible item has existed both by its timestamp and by its time of writing.
    """

    rows: int = 0
    items: int = 0
    log: int = 0
    timelines: int = 0
    blocks: int = 0
    sunk_items: int = 0
    unsunk_since_us: int | None = None


class Ages(Message):
    """Response to `AskAges`: int64 columns.

    By bin: `items` and `nbytes` of the storage tier (visible items; bytes of all rows; both without what a block has),
    `cold_items`, `cold_raw` and `cold_bytes` (rows, bytes before and after encoding of the linked blocks; the rows of a
    block are assumed to be evenly spread over its time span). By bucket, for those processed: the sums of the same.

    `next`: number of complete buckets; `cursor`: where to continue in the next one, b"" = at its start;
    `link_version`: of the links of that bucket.

    The other fields are only set if the request names timelines. `is_behind`: the replica has not applied what was
    asked for, and has counted nothing. `with_items`: the timelines that have any. `gone_items`: by bin, those of
    `cold_items` that are known to be deleted or expired. `is_vague`: further items may be gone too, or be counted in
    both tiers. `link_versions`: by bucket, the version of its links.
    """

    items: bytes
    nbytes: bytes
    cold_items: bytes
    cold_raw: bytes
    cold_bytes: bytes
    bucket_items: bytes
    bucket_nbytes: bytes
    bucket_cold_items: bytes
    bucket_cold_raw: bytes
    bucket_cold_bytes: bytes
    next: int
    cursor: bytes
    is_behind: bool = False
    with_items: list[bytes] = []
    gone_items: bytes = b""
    is_vague: bool = False
    link_versions: list[int] = []
    link_version: int = 0
    sizes: BucketSizes | None = None


class AskSpace(Message):
    """Request for the space that a storage or cold node takes on its disks."""


class SpaceUsed(Message):
    """Response to `AskSpace`. `nbytes`: as `du` counts. `data_bytes`: of these, rows or blocks, alive or not.

    `journal_bytes`: rows that record for peers which timelines have changed. `is_scarce`: a storage node's disk is
    filling up.
    """

    nbytes: int
    data_bytes: int
    journal_bytes: int = 0
    is_scarce: bool = False


class AskCachedAges(Message):
    """Request for the ages of a table's items in the cached pages.

    `buckets`: uint32, only pages of timelines in these; b"" = all pages. `edges`: as in `AskAges`.
    """

    table: bytes
    buckets: bytes
    edges: bytes


class CachedAges(Message):
    """Response to `AskCachedAges`. `items`, `nbytes`: int64, by bin, of the `looked_at` pages that were counted.

    `pages`, `pages_bytes`: number and memory of all pages of the table.
    """

    items: bytes
    nbytes: bytes
    looked_at: int
    pages: int
    pages_bytes: int


class AskReads(Message):
    """Request for the ages of recently read items."""


class ReadAges(Message):
    """Response to `AskReads`: items that were read in the last hour and in the last day, by table and age.

    `hour`, `day`: int64, the bins of the first table (youngest first, see `ages.py`), then those of the next one. A
    table named b"" stands for all tables beyond the limit. At high load these are estimates from a sample.
    `counted_s`: for how long the node has been counting.
    """

    tables: list[bytes]
    hour: bytes
    day: bytes
    counted_s: float = 0.0
