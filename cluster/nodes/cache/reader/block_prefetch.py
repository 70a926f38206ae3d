"""Chooses the cold blocks to prefetch while a strong read still waits for its majority (*pure*).

Without prefetching, a cold read waits for three nodes in turn: one returns the links, one confirms the version, one
returns the block. So a block is requested as soon as the first response has a link to it.

Correctness does not depend on this. A read uses a block only if the proven response links to it, and a block never
changes under its name (`merged_range.py`), so it does not matter when its bytes arrived. A prefetch that turns out to
be unnecessary costs one block read.
"""

from __future__ import annotations

from collections.abc import Callable

from ....infra.scripting.effects import Call
from ....model.keys import owner_in
from ....model.messages import POINT, BlockBytes, BlockRead, Check, Checked, Links, Message, unpack_i64, unpack_u32
from ..pages.page import TimelineRows
from .block_reader import BlockReader, read_together
from .merged_range import MergedRange
from .newest_rows import is_first_read, suits_look_up
from .requests import Row, TimelineRead


class BlockPrefetcher:
    """Turns the first response to a `Check` into block reads. `SharedBlockReads` sends them."""

    def __init__(self, blocks: BlockReader, clock: Callable[[], float]) -> None:
        self._blocks = blocks
        self._clock = clock
        self._checks: dict[int, tuple[Check, list[TimelineRead]]] = {}  # in flight, by `id` of the message

    def expect(self, check: Check, slots: list[TimelineRead]) -> None:
        """Register a request and the timelines that it is about. `forget` it when its round has ended."""
        self._checks[id(check)] = check, slots

    def forget(self, request: Message) -> None:
        """Unregister a request, if it is registered."""
        self._checks.pop(id(request), None)

    def calls_for(self, check: Check, answer: Checked) -> list[Call]:
        """Return the calls for the blocks that the reads will need if this response is confirmed."""
        _, slots = self._checks.get(id(check), (check, []))
        rows = [(slot, row) for slot in slots for row in slot.rows]
        calls, with_spans = [], {erased.index for erased in answer.erased}
        for links in answer.links:
            slot, row = rows[links.index]
            owner = owner_in(slot.timeline)
            if (is_first_read(slot) or (slot.is_look_up and suits_look_up(links.refs[0]))) and (
                not row.need or (links.index not in with_spans and self._blocks.node_for_batch(links.refs[0], owner))
            ):
                continue  # it needs no block, or takes the shortcut
            if row.want == POINT:
                refs = read_together(links.refs, ())
            else:
                merged_range = _range_of(owner, row, answer, links)
                needed = merged_range.needed()
                refs = read_together(needed, merged_range.ahead()) if needed else []
            left_s = max([read.deadline for read in slot.reads]) - self._clock()
            for ref in refs:
                if (call := self._blocks.first_call(ref, owner, left_s)) is not None:
                    calls.append(call)
        return calls

    def accept(self, request: BlockRead, answer: BlockBytes) -> bool:
        """Put a prefetched block into the block cache, where the read will find it. Return False if that fails."""
        return self._blocks.keep(request, answer)


def _range_of(owner: bytes, row: Row, answer: Checked, links: Links) -> MergedRange:
    """Return the range that a response with links holds for one row of the request."""
    index, counts = links.index, unpack_u32(answer.counts)
    first = sum(counts[:index])
    part = slice(first, first + counts[index])
    hot = TimelineRows(
        answer.keys[part],
        answer.kinds[part],
        answer.values[part],
        unpack_i64(answer.versions[8 * part.start : 8 * part.stop]),
        unpack_i64(answer.written[8 * part.start : 8 * part.stop]),
    )
    low, before = row.span(answer.floors[index])
    return MergedRange(
        owner,
        hot,
        links.refs,
        version=unpack_i64(answer.chosen)[index],
        floor=low,
        before=before,
        limit=row.need,
        wiped=unpack_i64(answer.wiped)[index],
        horizon=unpack_i64(answer.horizons)[index],
        deleted_spans=next((erased.deleted_spans for erased in answer.erased if erased.index == index), ()),
    )
