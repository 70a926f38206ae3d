"""The live blocks of a table: the cold blocks with visible rows, and which of their rows are hidden.

`live_blocks` is a *pure* script; its result is plain data that can be sent to any reader of the blocks. For every
timeline it covers the rows that had sunk by one instant after the call, except those that were replaced, deleted, wiped
or expired by then.

Blocks are grouped by time into *fragments* of some megabytes: a reader with a time filter skips whole fragments,
and a reader has only a few fragments in memory at a time. In an object store requests cost more than bytes, and the
blocks of one time lie all over their file. So there a fragment is one range of one file, whatever times it has.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from ...former_paths import pickled_by_former_path
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.blocks.link import Block, Link
from ...model.keys import MIN_TIMESTAMP, item_key, split_item_key
from ...model.placement.routing import Routing
from ...model.timelines.deleted_spans import DeletedSpan
from ...model.timelines.heads import is_chunk_key
from .large_values import still_in_chunks
from .overlays import HiddenRows, OverlaySettings, parts_of, read_overlays

ENOUGH_ROWS = 16_384  # count as half a fragment, however well they are compressed


class LiveBlock(msgspec.Struct, array_like=True, frozen=True):
    """A block of a link, and which of its rows are hidden. `length`, `crc` and others: see `link.Block`.

    `items`: (owner, item key, version): a row of a lower version is hidden. `wiped`: (owner, version): rows up to this
    version are hidden. `erased`: (owner, span): so are those of the span. `horizon`: rows with a lower timestamp are
    hidden.
    """

    bucket: int
    window_start: int
    format: int
    file: str
    offset: int
    length: int
    crc: int
    rows: int
    oldest: int
    newest: int
    horizon: int
    items: list[tuple[bytes, bytes, int]]
    wiped: list[tuple[bytes, int]]
    cold_group: int
    erased: list[tuple[bytes, DeletedSpan]] = []
    written: tuple[int, int] | None = None

    @property
    def is_whole(self) -> bool:
        """Whether no row is hidden."""
        return not (self.items or self.wiped or self.erased) and self.horizon <= self.oldest


@pickled_by_former_path
class Fragment(NamedTuple):
    """Some live blocks, encoded. `oldest`, `newest`: bounds of their timestamps. `rows`: including hidden ones.

    `nbytes`: size of the blocks in their files. `is_whole`: none of their rows is hidden.
    """

    oldest: int
    newest: int
    rows: int
    nbytes: int
    is_whole: bool
    encoded: bytes

    @staticmethod
    def of(blocks: Sequence[LiveBlock]) -> Fragment:
        """Return the fragment of at least one block."""
        return Fragment(
            min(block.oldest for block in blocks),
            max(block.newest for block in blocks),
            sum(block.rows for block in blocks),
            sum(block.length for block in blocks),
            all(block.is_whole for block in blocks),
            _encoder.encode(sorted(blocks, key=lambda block: (block.file, block.offset))),
        )

    def written(self) -> tuple[int, int] | None:
        """Return the bounds of their write times, None if a block has none."""
        spans = [block.written for block in self.blocks()]
        times = [time for span in spans for time in span or ()]
        return None if None in spans else (min(times), max(times))

    def blocks(self) -> list[LiveBlock]:
        """Decode the blocks, which are sorted by file and offset."""
        return _decoder.decode(self.encoded)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[LiveBlock])


def live_blocks(view: View, table: bytes, settings: OverlaySettings | None = None) -> Script[list[Fragment]]:
    """Return the live blocks of a table as fragments, oldest first. Raises Unavailable, ProtocolError."""
    settings = settings or OverlaySettings()
    builder = _FragmentBuilder(settings)
    for buckets in parts_of(view, settings):
        for facts in (yield from read_overlays(view, table, buckets, settings)):
            _refuse_chunks(facts)
            builder.add(blocks_of(facts), view.routing)
    return builder.fragments()


def _refuse_chunks(facts: HiddenRows) -> None:
    """Blocks go to the reader undecoded. But a value in chunks shows in the links: a full chunk has its own block."""
    for link in facts.links:
        for block in link.blocks:
            if is_chunk_key(block.low) and (block.first_owner, block.low) not in facts.items:
                place = block.file, block.offset
                if any(live.is_whole and (live.file, live.offset) == place for live in blocks_of(facts)):
                    raise still_in_chunks(block.first_owner)


def blocks_of(facts: HiddenRows) -> Iterator[LiveBlock]:
    """Yield the live blocks of one bucket, except those that have expired completely."""
    items = sorted((owner, key, version) for (owner, key), version in facts.items.items())
    wiped = sorted(facts.wiped.items())
    erased = sorted(
        (owner, deleted_span) for owner, deleted_spans in facts.deleted_spans.items() for deleted_span in deleted_spans
    )
    for link in facts.links:
        for block in link.blocks:
            live = _live(link, block, facts.horizon, items, wiped, erased)
            if live.newest >= facts.horizon:
                yield live


def _live(
    link: Link,
    block: Block,
    horizon: int,
    items: list[tuple[bytes, bytes, int]],
    wiped: list[tuple[bytes, int]],
    erased: list[tuple[bytes, DeletedSpan]],
) -> LiveBlock:
    first = bisect_left(items, (block.first_owner,))
    last = bisect_left(items, (block.last_owner + b"\x00",), lo=first)
    low = bisect_left(wiped, (block.first_owner,))
    high = bisect_left(wiped, (block.last_owner + b"\x00",), lo=low)
    spans = erased[bisect_left(erased, (block.first_owner,)) : bisect_left(erased, (block.last_owner + b"\x00",))]
    oldest, newest = split_item_key(block.low)[0], split_item_key(block.high.removesuffix(b"\x00"))[0]
    return LiveBlock(
        bucket=link.bucket,
        window_start=link.window_start,
        format=link.format,
        file=block.file,
        offset=block.offset,
        length=block.length,
        crc=block.crc,
        rows=block.rows,
        oldest=oldest,
        newest=newest,
        horizon=horizon if horizon > oldest else MIN_TIMESTAMP,
        items=[item for item in items[first:last] if block.low <= item[1] < block.high],
        wiped=wiped[low:high],
        cold_group=link.cold_group,
        erased=[one for one in spans if one[1].meets(block.low, block.high)],
        written=block.written,
    )


def ranges_of(places: Iterable[tuple[int, int, int]], range_bytes: int) -> Iterator[list[int]]:
    """Join blocks of one file (offset, length, number) into ranges for one request each; yield their numbers.

    A range has at most `range_bytes`, or one block. Gaps of up to half of that are read over.
    """
    part: list[int] = []
    start = end = 0
    for offset, length, number in sorted(places):
        if part and (offset + length - start > range_bytes or 2 * (offset - end) > range_bytes):
            yield part
            part = []
        start, end = start if part else offset, offset + length
        part.append(number)
    if part:
        yield part


class _FragmentBuilder:
    """Collects live blocks, encoded to save memory."""

    def __init__(self, settings: OverlaySettings) -> None:
        self._fragment_bytes = settings.fragment_bytes
        self._range_bytes = settings.range_bytes
        self._on_disks: list[int] = []
        self._in_objects: dict[tuple[int, str], list[tuple[int, int, int]]] = {}  # by group and file, for `ranges_of`
        self._blocks: list[bytes] = []
        self._oldest: list[int] = []
        self._newest: list[int] = []
        self._rows: list[int] = []
        self._lengths: list[int] = []

    def add(self, blocks: Iterable[LiveBlock], routing: Routing) -> None:
        for block in blocks:
            at, group = len(self._blocks), routing.cold_group_with(block.bucket, block.cold_group)
            if routing.topology.prefix_of(group) is None:
                self._on_disks.append(at)
            else:
                self._in_objects.setdefault((group, block.file), []).append((block.offset, block.length, at))
            self._blocks.append(_encoder.encode(block))
            self._oldest.append(block.oldest)
            self._newest.append(block.newest)
            self._rows.append(block.rows)
            self._lengths.append(block.length)

    def fragments(self) -> list[Fragment]:
        """Group all blocks into fragments, oldest first; a block that is too large gets its own fragment."""
        ranges = [part for places in self._in_objects.values() for part in ranges_of(places, self._range_bytes)]
        return sorted(map(self._fragment, [*self._by_time(), *ranges]), key=lambda fragment: fragment.oldest)

    def _by_time(self) -> Iterator[list[int]]:
        """Group the blocks on disks by their oldest row."""
        part: list[int] = []
        size, rows, newest = 0, 0, MIN_TIMESTAMP
        for at in sorted(self._on_disks, key=self._oldest.__getitem__):
            # Half a fragment is enough before blocks of a later time, which a filter may skip.
            later = (2 * size >= self._fragment_bytes or rows >= ENOUGH_ROWS) and self._oldest[at] > newest
            if part and (later or size + self._lengths[at] > self._fragment_bytes):
                yield part
                part, size, rows, newest = [], 0, 0, MIN_TIMESTAMP
            part.append(at)
            size, rows, newest = size + self._lengths[at], rows + self._rows[at], max(newest, self._newest[at])
        if part:
            yield part

    def _fragment(self, part: Sequence[int]) -> Fragment:
        decode = msgspec.msgpack.Decoder(LiveBlock).decode
        return Fragment.of([decode(self._blocks[at]) for at in part])


def visible_rows(batch: pa.RecordBatch, block: LiveBlock) -> pa.RecordBatch:
    """Return the rows of a block that are not hidden. `batch`: all of them, by owner, timestamp and id."""
    owners, timestamps = batch.column("owner"), batch.column("timestamp")
    versions = batch.column("version").to_numpy()
    shown = np.ones(batch.num_rows, dtype=np.bool_)
    if block.horizon > block.oldest:
        shown &= timestamps.to_numpy() >= block.horizon
    rows = range(batch.num_rows)
    for owner, version in block.wiped:
        first, last = _span(owners, owner)
        shown[first:last] &= versions[first:last] > version
    ids = batch.column("id")

    def key_at(row: int) -> bytes:
        return item_key(timestamps[row].as_py(), ids[row].as_py())

    for owner, deleted_span in block.erased:
        first, last = _span(owners, owner)
        low = bisect_left(rows, deleted_span.low, lo=first, hi=last, key=key_at)
        high = bisect_left(rows, deleted_span.high, lo=low, hi=last, key=key_at) if deleted_span.high else last
        shown[low:high] &= versions[low:high] > deleted_span.version
    for owner, key, version in block.items:
        first, last = _span(owners, owner)
        at = bisect_left(rows, key, lo=first, hi=last, key=key_at)
        if at < last and key_at(at) == key and versions[at] < version:
            shown[at] = False
    return batch if shown.all() else batch.filter(pa.array(shown))


def _span(owners: pa.Array, owner: bytes) -> tuple[int, int]:
    rows = range(len(owners))
    first = bisect_left(rows, owner, key=lambda row: owners[row].as_py())
    return first, bisect_left(rows, owner + b"\x00", lo=first, key=lambda row: owners[row].as_py())
