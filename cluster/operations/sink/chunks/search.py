"""Migration: finds the chunks that nobody has announced, and writes notes (`chunks/notes.py`). *Pure*.

They were stored by an earlier release, or came with a restore of the cluster. So each step is taken once, and none in
a cluster that began without chunks. The record of the runs has the last one that was done. A restore sees all rows, and
does the first step on its way; the others follow unless the backup is of a cluster that never had chunks.

1. *Rows.* A majority of each storage group searches its rows, and sends only names of timelines.
2. *Links.* After the rows, since a row is evicted only when a link covers it. A full chunk is too large to share a
   block, and a link has the least key of each block: no block is read.
3. *Blocks.* A short chunk or a reserved place with no full chunk in its timeline shows only in the block itself. That
   takes a read of the cold tier, so it is left to the first purge. A new cluster has no blocks, and is done at once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from ....access.chunks.notes import notes_timeline, unannounced_timeline, write_notes
from ....errors import TimeTierError, Unavailable
from ....infra.scripting.effects import Script
from ....infra.scripting.replicas import Query, ask_majority
from ....infra.scripting.view import View
from ....model.blocks.block import decode_block
from ....model.blocks.link import Link
from ....model.keys import MAX_VALUE_BYTES, is_parts_table, timeline_key
from ....model.messages import AskChunks, FoundChunks
from ....model.timelines.heads import REFERENCE, is_chunk_key
from ..cold_calls import STORE_BLOCKS_AT_ONCE, fetch_blocks
from ..run import SinkRun
from ..run_record import Epoch, read_record
from ..settings import SinkSettings
from ..storage_calls import current_versions, strong_links

ROWS, LINKS, BLOCKS = 1, 2, 3
_BUCKETS_AT_ONCE = 1_024
_BRIEF_S = 3.0  # a backup does not wait longer for what only saves work
_MOVING = "buckets are moving between storage groups"


class BucketsMoving(Unavailable):
    """Rows may move to a group that was searched already, so the search has to wait."""


class UnfencedRecord(Epoch):
    """The record of the runs for a search outside of the sink. It takes no epoch, which would stop a run."""

    def take(self, sections: Sequence[int] = ()) -> Script[None]:
        self.record, self._version = yield from self._read()

    def write(self, **changes: Any) -> Script[None]:
        """Store the changes unless a run or a restore has written the record since. Else the search is repeated."""
        self.record = msgspec.structs.replace(self.record, **changes)
        if isinstance(outcome := (yield from self._put({self._key: self.record}, self._version)), int):
            self._version = outcome


def search_chunks(run: SinkRun, *, purge: bool, has_no_blocks: bool) -> Script[None]:
    """Take the steps that are due. Raises Fenced, TimeTierError."""
    if run.epoch.record.chunk_search < ROWS and (yield from _are_all_announced(run)):
        yield from run.epoch.write(chunk_search=BLOCKS)
    step = BLOCKS if purge or run.settings.block_bytes > MAX_VALUE_BYTES else LINKS
    if run.epoch.record.chunk_search < step and run.absent:
        raise Unavailable(run.absent[min(run.absent)])
    if run.epoch.record.chunk_search < ROWS:
        rebalancing = run.view.routing.topology.rebalancing
        if rebalancing is not None and not rebalancing.done:
            raise BucketsMoving(_MOVING)
        for group in range(run.view.routing.topology.storage_groups):
            yield from _search_rows(run, group, 0 if rebalancing is None else rebalancing.version)
        yield from run.epoch.write(chunk_search=BLOCKS if has_no_blocks else ROWS)
    if run.epoch.record.chunk_search < step:
        total = run.view.routing.topology.buckets
        for start in range(0, total, _BUCKETS_AT_ONCE):
            buckets = range(start, min(start + _BUCKETS_AT_ONCE, total))
            linked = yield from strong_links(run.view, buckets, run.settings, owners=False)
            links = [link for its in linked.values() for link in its if not is_parts_table(link.table)]
            found = (yield from _in_blocks(run, links)) if step == BLOCKS else _in_links(links)
            timelines = [timeline_key(table, owner, total) for table, owner in found]
            yield from write_notes(run.view, timelines, run.settings.write_timeout_s)
        yield from run.epoch.write(chunk_search=step)


def never_had_chunks(view: View) -> Script[bool]:
    """Return whether it is certain that the cluster has had no chunks so far, and a backup may say so."""
    notes, settings = notes_timeline(view), SinkSettings(call_timeout_s=_BRIEF_S, write_timeout_s=_BRIEF_S)
    try:
        record, _ = yield from read_record(view, settings)  # first: the search writes its notes before that
        return record.chunk_search == BLOCKS and not (yield from current_versions(view, [notes], settings))[notes]
    except TimeTierError:
        return False


def _are_all_announced(run: SinkRun) -> Script[bool]:
    """Return whether no data are from an earlier release, or from a restore."""
    topology = run.view.routing.topology
    restores = unannounced_timeline(topology.buckets)
    if not topology.began_without_chunks:
        return False
    return not (yield from current_versions(run.view, [restores], run.settings))[restores]


def _search_rows(run: SinkRun, group: int, placed: int) -> Script[None]:
    """Search a storage group. `placed`: the version of the rebalancing during which no bucket may leave it."""
    view, cursor = run.view, b""
    nodes = view.routing.storage_nodes(group)
    while True:
        answers = yield from ask_majority(view, nodes, Query(AskChunks(cursor), FoundChunks, run.settings.timeouts))
        if any(answer.placed != placed for answer in answers.values()):
            raise BucketsMoving(_MOVING)
        timelines = {timeline for answer in answers.values() for timeline in answer.timelines}
        yield from write_notes(view, timelines, run.settings.write_timeout_s)
        cursor = min([answer.next for answer in answers.values() if answer.next], default=b"")
        if not cursor:
            return


def _in_links(links: Sequence[Link]) -> set[tuple[bytes, bytes]]:
    """Return the table and the owner of each chunk that has a block to itself."""
    return {(link.table, block.first_owner) for link in links for block in link.blocks if is_chunk_key(block.low)}


def _in_blocks(run: SinkRun, links: Sequence[Link]) -> Script[set[tuple[bytes, bytes]]]:
    """Return the table and the owner of each chunk and reserved place."""
    found: set[tuple[bytes, bytes]] = set()
    pieces = [
        msgspec.structs.replace(link, blocks=link.blocks[start : start + STORE_BLOCKS_AT_ONCE])
        for link in links
        for start in range(0, len(link.blocks), STORE_BLOCKS_AT_ONCE)
    ]
    for at, link in enumerate(pieces):
        for data in (yield from fetch_blocks(run, link, pieces[at + 1 : at + STORE_BLOCKS_AT_ONCE])):
            rows = decode_block(data, link.format).all_rows()
            columns = zip(rows.owners, rows.keys, rows.values, strict=True)
            found |= {(link.table, owner) for owner, key, value in columns if value == REFERENCE or is_chunk_key(key)}
    return found
