"""Derives the directories of a bucket from its links, a slice at a time (*pure*); see `state/link_directory.py`."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence, Set
from itertools import chain, islice
from typing import NamedTuple

import msgspec
import numpy as np
import xxhash

from ....model.blocks.link import Carried, Link
from ....model.keys import MIN_TIMESTAMP, bucket_prefix, system_timeline
from ....model.messages import pack_i64
from ..state.core import Core
from ..state.engine import NAME, Row
from ..state.link_directory import (
    ENTRY,
    LATER,
    OWN_RULE,
    Head,
    WindowRow,
    decode_head,
    further_key,
    head_key,
    shard_key,
    window_key,
)
from ..state.link_index import BucketLinks, LinkIndex, TableLinks
from ..state.needs import BUCKET_LINKS, Need, Part
from ..state.row_kinds import DIRECTORY
from ..state.rows import prefix_end
from ..state.sink_bounds import table_prefix, table_prefix_of

SHARD_ENTRIES = 256  # at most, on average: so a shard fills about one block of the engine
BLOCKS_PER_ROW = 32
_ROWS_PER_SLICE = 32

_ENTRIES = np.dtype([("start", "<i8"), ("version", "<i8"), ("kind", "u1"), ("rows", "u1")])
assert _ENTRIES.itemsize == ENTRY.size


class _Columns(NamedTuple):
    """The entries of one kind from one link. `hashes`: sorted. `rows`: b"" for all 0."""

    start: int
    kind: int
    hashes: memoryview
    versions: bytes
    rows: bytes


def update_directories(core: Core, index: LinkIndex, bucket: int) -> Iterator[bool]:
    """Bring the directories of a bucket up to its links, and remove those of tables that have none.

    Yields True after each slice. Ends early if the system timeline changes: the task of that entry starts again.
    """
    if not index.holds(bucket):
        for _ in core.upcoming.announce([Need(system_timeline(bucket), Part.OLDEST, count=BUCKET_LINKS)]):
            yield True
    links = index.of_bucket(bucket)
    places = {table_prefix(bucket_prefix(bucket), name): table for name, table in links.tables.items()}
    slices = [_update(core, place, table, links) for place, table in places.items()]
    slices += [_remove(core, place, frozenset()) for place in _stored_places(core, bucket) if place not in places]
    for _ in chain(*slices):
        yield True
        if core.timelines.of(system_timeline(bucket)).chosen != links.version:
            return


def _stored_places(core: Core, bucket: int) -> Iterator[bytes]:
    at, end = DIRECTORY + bucket_prefix(bucket), prefix_end(DIRECTORY + bucket_prefix(bucket))
    while (row := next(iter(core.engine.scan_once(at, end)), None)) is not None:
        yield (place := table_prefix_of(row[NAME][1:]))
        at = prefix_end(DIRECTORY + place)


def _update(core: Core, place: bytes, table: TableLinks, links: BucketLinks) -> Iterator[None]:
    engine = core.engine
    entries_hash = xxhash.xxh3_64_intdigest(pack_i64([*table.starts, *table.entries]))
    old = decode_head(engine.get(head_key(place)))
    if old is not None and old.entries_hash == entries_hash:
        head = msgspec.structs.replace(old, version=links.version, horizon=table.horizon, bucket_bytes=links.nbytes)
    else:
        engine.delete(head_key(place))
        columns: list[_Columns] = []
        for number, link in enumerate(table.links, 1):
            columns += _columns_of(link)
            if number % _ROWS_PER_SLICE == 0:
                yield
        bits = (sum(len(column.hashes) for column in columns) // SHARD_ENTRIES).bit_length()
        rows, names = chain(_shards(place, columns, bits), _window_rows(place, table.links)), set[bytes]()
        while part := dict(islice(rows, _ROWS_PER_SLICE)):
            for (name, row), stored in zip(part.items(), engine.get_many(list(part)), strict=True):
                if stored is None:
                    engine.put(name, row)
                elif stored != row:
                    core.replace_row(name, row)
            names.update(part)
            yield
        yield from _remove(core, place, names)
        newest_sunk = max(MIN_TIMESTAMP, table.newest_sunk())
        head = Head(links.version, entries_hash, bits, table.horizon, newest_sunk, links.nbytes)
    if head != old:
        engine.put(head_key(place), msgspec.msgpack.encode(head))


def _remove(core: Core, place: bytes, needed: Set[bytes]) -> Iterator[None]:
    """Delete the rows of a directory that are not needed, its head first."""
    at, end = head_key(place), prefix_end(DIRECTORY + place)
    while names := [name for name, _ in islice(core.engine.scan_once(at, end), 4 * _ROWS_PER_SLICE)]:
        for name in names:
            if name not in needed:
                core.engine.delete(name)
        at = names[-1] + b"\x00"
        yield


def _columns_of(link: Link) -> list[_Columns]:
    start = link.window_start
    found = [
        _Columns(start, OWN_RULE, memoryview(link.owners).cast("Q"), link.versions, bytes(link.estimated_counts()))
    ]
    for number, rule in enumerate(link.carried, 1):
        found.append(_Columns(start, number, memoryview(rule.owners).cast("Q"), rule.versions, b""))
    if link.later:
        hashes, versions = zip(*sorted(link.later), strict=True)
        found.append(_Columns(start, LATER, np.array(hashes, np.uint64).data, pack_i64(versions), b""))
    return found


def _shards(place: bytes, columns: Sequence[_Columns], bits: int) -> Iterator[Row]:
    """Yield all shards, empty ones too. Only the entries of one slice of them are in memory at once."""
    for first in range(0, 1 << bits, _ROWS_PER_SLICE):
        numbers = range(first, min(first + _ROWS_PER_SLICE, 1 << bits))
        low, high = numbers.start << 64 - bits, numbers.stop << 64 - bits
        spans = [(column, bisect_left(column.hashes, low), bisect_left(column.hashes, high)) for column in columns]
        sizes = [end - start for _, start, end in spans]
        hashes = np.frombuffer(b"".join([column.hashes[start:end] for column, start, end in spans]), "<u8")
        entries = np.empty(len(hashes), _ENTRIES)
        entries["start"] = np.repeat([column.start for column in columns], sizes)
        entries["kind"] = np.repeat([column.kind for column in columns], sizes)
        entries["version"] = np.frombuffer(b"".join([column.versions[8 * a : 8 * b] for column, a, b in spans]), "<i8")
        entries["rows"] = np.frombuffer(b"".join([column.rows[a:b] or bytes(b - a) for column, a, b in spans]), "u1")
        order = np.argsort(hashes, kind="stable")  # which keeps the order of windows and kinds
        hashes, entries = hashes[order], entries[order]
        cuts = np.searchsorted(hashes, np.array([number << 64 - bits for number in numbers], np.uint64)).tolist()
        for number, start, end in zip(numbers, cuts, [*cuts[1:], len(hashes)], strict=True):
            yield shard_key(place, number), hashes[start:end].tobytes() + entries[start:end].tobytes()


def _window_rows(place: bytes, links: Sequence[Link]) -> Iterator[Row]:
    for link in links:
        further = [
            link.blocks[at : at + BLOCKS_PER_ROW] for at in range(BLOCKS_PER_ROW, len(link.blocks), BLOCKS_PER_ROW)
        ]
        cut_offs = [Carried(rule.event_before, rule.written_before, b"", b"") for rule in link.carried]
        bare = msgspec.structs.replace(link.without_owners(), blocks=link.blocks[:BLOCKS_PER_ROW], carried=cut_offs)
        row = WindowRow(bare, [(blocks[0].first_owner, blocks[-1].last_owner) for blocks in further])
        yield window_key(place, link.window_start), msgspec.msgpack.encode(row)
        for number, blocks in enumerate(further):
            yield further_key(place, link.window_start, number), msgspec.msgpack.encode(blocks)
