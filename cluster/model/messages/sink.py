"""Messages from the sink and from datasets to storage nodes."""

from __future__ import annotations

from typing import Annotated, ClassVar

from ..gates import Gate
from ..keys import MIN_TIMESTAMP
from ..timelines.deleted_spans import DeletedSpans
from .base import BULK_READS, Erased, Message, Part


class Scan(Message):
    """Request for the rows of `table` in `bucket` that may sink, from `cursor` on.

    Eligible is the newest version of an item if its timestamp < `event_before` (table's unit) and it was written <
    `written_before` (microseconds). All eligible rows of one timeline are in one response, unless they are too many:
    then `next_cursor` is the timeline and a prefix of an item key, and the response has the rows before it.

    A bucket without eligible rows is returned too if some of its data has expired since its horizon was moved (rows or
    links older than `expire_before`, and a horizon that is older by at least `expire_step`; table's unit), if a
    timeline was wiped that its blocks still contain, and with `all_links` whenever it has links. `with_links`: False if
    the caller has the bucket's links from an earlier response. If both cut-offs are `MIN_TIMESTAMP`, the replica need
    not look at rows, even for expired ones. `every_timeline`: list those without eligible rows too.
    """

    bucket: int
    table: bytes
    event_before: int
    written_before: int
    cursor: bytes
    limit_bytes: int
    expire_before: int = MIN_TIMESTAMP
    expire_step: int = 1
    all_links: bool = True
    with_links: bool = True
    every_timeline: bool = False


class Scanned(Message):
    """Response to `Scan`. Requests are timelines here: `counts[i]` eligible rows of `timelines[i]`, oldest first.

    A wiped timeline is listed, without rows if it has no eligible ones, until no link contains wiped rows of it
    (`Link.holds_deleted` with its `wiped` and `erased`): each window with such rows needs a next generation, whose link
    has the owner at the version of this response, or not at all. The same holds for deleted spans.

    `links`: encoded `Link`s of this table that the replica has applied. `system_version`: to be used as `if_version`
    when links are written. `scanned_bucket`: the bucket of the rows, since empty buckets may be skipped (-1: nothing is
    left to do). `next_bucket`, `next_cursor`: where to continue (-1: the replica has no further bucket). `now_us`: the
    replica's clock, microseconds since 1970. `links_left_out`: there are links, but too many to send, or not asked for.
    """

    scanned_bucket: int
    timelines: list[bytes]
    timeline_versions: bytes
    wiped: bytes
    counts: bytes
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    versions: bytes
    written: bytes
    links: list[bytes]
    system_version: int
    horizon: int
    next_bucket: int
    next_cursor: bytes
    now_us: int
    erased: list[Erased] = []
    links_left_out: bool = False


class AskChunks(Message):
    """Request for the timelines with a row that is a chunk or a reserved place (`heads.py`), from `cursor` on."""

    cursor: bytes


class FoundChunks(Message):
    """Response to `AskChunks`. `next`: where to continue, on any replica; b"" at the end.

    `placed`: the version of the rebalancing that the replica has applied. `incarnations`: as in `Versions`.
    """

    timelines: list[bytes]
    next: bytes
    placed: int
    incarnations: list[int]


class RowFilter(Part):
    """Selects the rows with `low` <= item key < `high`, and a write time within `written`, both ends included."""

    low: bytes
    high: bytes
    written: tuple[int, int] | None


class AskOverlay(Message):
    """Request for the data that hides rows of cold blocks: of `table` in `buckets` (uint32, increasing).

    `cursor`: where to continue in the first of them, as a response said; b"" = from its start. `limit_bytes`:
    approximate size of the response; it has at least one timeline or link.

    `wanted`: the response has only blocks that may have such rows, and names `busy` timelines instead of hidden rows.
    """

    table: bytes
    buckets: bytes
    cursor: bytes
    limit_bytes: int
    wanted: RowFilter | None = None


class BucketOverlay(Part):
    """Links of one table in one bucket, and the newer data of the storage tier that affects their blocks.

    Requests are timelines here: `counts[i]` items of `timelines[i]`, `keys` with `versions` (int64): rows of these
    items in blocks are hidden if their version is lower. Tombstones are included, rows covered by a link are not.

    `wiped`: int64, rows of the timeline up to this version are deleted; `erased`: its deleted spans. `horizon`: as in
    `Checked`. `opens`, `open_entries` (int64): timelines of which this replica has accepted that entry without knowing
    whether it was chosen, if it would hide something; the bucket's system timeline may be among them. `links`: those
    that no earlier part had; many links take several parts, which come before those with timelines.

    `busy`: timelines whose wanted items may not be just those of the blocks, each with the last entry accepted here.
    `quiet`: the number of all others.
    """

    bucket: int
    system_version: int
    horizon: int
    links: list[bytes]
    timelines: list[bytes]
    wiped: bytes
    counts: bytes
    keys: list[bytes]
    versions: bytes
    opens: list[bytes]
    open_entries: bytes
    erased: list[Erased] = []
    busy: dict[bytes, int] = {}
    quiet: int = 0


class Overlay(Message):
    """Response to `AskOverlay`: the first of the requested buckets.

    The data of a timeline is from one instant of this replica, and all of a part belongs to one version of the bucket's
    links.

    `next_cursor`: where to continue in the last of them, b"" if it is complete. `incarnations`: as in `Versions`.
    """

    parts: list[BucketOverlay]
    next_cursor: bytes
    incarnations: list[int]


class AskItems(Message):
    """Request for the items of `timelines` with `low` <= item key < `high`, in all tiers.

    The timelines are of one table, sorted by bucket and owner. `floors`: by timeline, also for the system timelines of
    their buckets, a version that the replica must have applied. `limit_bytes`: approximate size of the response.
    `written`: blocks without such rows are left out, see `RowFilter`. `in_columns`: see `BucketItems`.
    """

    timelines: list[bytes]
    floors: dict[bytes, int]
    low: bytes
    high: bytes
    limit_bytes: int
    written: tuple[int, int] | None = None
    in_columns: Annotated[bool, BULK_READS] = False


class ItemColumns(Part, gc=False):
    """Some timelines, each at one version, with `counts` rows: the newest of each item, as in `TimelineState`.

    `cleared`: for those that have any, the version up to which they are wiped, and their deleted spans.
    """

    gate: ClassVar[Gate] = BULK_READS

    timelines: list[bytes] = []
    counts: list[int] = []
    row_keys: list[bytes] = []
    rows: list[bytes] = []
    cleared: dict[bytes, tuple[int, DeletedSpans]] = {}


class TimelineItems(Part, gc=False):
    """One timeline of `ItemColumns`, as release 0.9 knows it. `deleted`: tombstones."""

    timeline: bytes
    wiped: int
    deleted_spans: DeletedSpans
    keys: list[bytes] = []
    values: list[bytes] = []
    versions: list[int] = []
    written: list[int] = []
    deleted: list[bytes] = []


class BucketItems(Part):
    """Timelines of one bucket up to `high`, which is lower than requested for a timeline that did not fit.

    `links`: encoded, oldest first, as they were when the rows were read; without owners, and only with the blocks that
    may have items of these timelines. `horizon`: as in `Checked`. `columns`: in the place of `timelines`, if asked for.
    """

    horizon: int
    high: bytes
    timelines: list[TimelineItems] = []
    links: list[bytes] = []
    columns: Annotated[ItemColumns | None, BULK_READS] = None


class Items(Message):
    """Response to `AskItems`, about the first `done` timelines. Those in `behind` are left out.

    `lacking`: the versions that the replica has to reach for them, by timeline or system timeline.
    """

    done: int = 0
    parts: list[BucketItems] = []
    behind: list[bytes] = []
    lacking: dict[bytes, int] = {}


class AskHorizons(Message):
    """Request for what a replica knows of the retention horizons of all tables."""


class Horizons(Message):
    """Response to `AskHorizons`. `highest`: by table, in any bucket. `held`: tables whose lowering has not ended.

    `horizon_hash`: see `Same`.
    """

    highest: dict[bytes, int]
    held: list[bytes]
    horizon_hash: int
