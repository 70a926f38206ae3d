"""Feeds: the newest items of many timelines, merged (*pure*, scripts of `effects.py`).

Each cache node merges the timelines that it serves and sends no more than a page; the client merges these parts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Generic, NamedTuple

from ..errors import TimeTierError
from ..keys import item_key, split_timeline
from ..messages import FeedPart, Message, ReadFeed, unpack_u32
from ..scripting.effects import Call, Script
from ..scripting.view import View
from ..timelines.packed_items import Item, V
from .bounds import FeedPosition, feed_token
from .transport.read_requests import ReadQueries
from .transport.reads_and_writes import ReadBatch, fast_path_times, time_left_s

_BUCKET_BYTES = 4  # of a timeline key, before its name


class FeedItem(NamedTuple, Generic[V]):
    """One item of a feed. `owner`: as it was passed to `Table.feed`. The other fields are those of an `Item`."""

    owner: str | bytes
    timestamp: int
    value: V
    id: bytes
    version: int
    written_us: int


class Feed(NamedTuple, Generic[V]):
    """A page of a feed: the `items` of many timelines, newest first.

    `next`: pass it as `before` for older ones; None at the end. Large items may shorten any page.
    """

    items: list[FeedItem[V]]
    next: str | None


class FeedQuery(NamedTuple):
    """Request for the newest `limit` items of different timelines of one table, below a position and above `end`."""

    timelines: list[bytes]
    position: FeedPosition
    limit: int
    end: FeedPosition = FeedPosition(b"")

    def name_at(self, position: FeedPosition) -> bytes:
        """Return the name of a position's timeline (see `messages.ReadFeed`), b"" if it has none."""
        if not position.owner:
            return b""
        table = split_timeline(self.timelines[0])[1]
        return _head(table) + _head(position.owner)


class MergedItems(NamedTuple):
    """Newest items of some timelines, newest first, as (index of the timeline, item).

    `more`: older ones than these may exist. The part is complete down to its last item.
    """

    rows: list[tuple[int, Item]]
    more: bool


def read_feed(view: View, query: FeedQuery, timeout_s: float) -> Script[MergedItems]:
    """Read the newest items of all timelines. Raises the error of a timeline that can't be read."""
    node, began, count = view.sole_cache, view.now(), len(query.timelines)
    first = None
    if node is not None and not view.is_suspect(node):
        attempt_s, node_ms = fast_path_times(view, count, timeout_s)
        message = _feed_message(view, query, query.timelines, node_ms)
        (answer,) = yield [Call(node, message, attempt_s, view.settings.quiet_s, view.silence_s(node, stays=False))]
        if isinstance(answer, FeedPart) and not answer.failed:
            part = _part_of(answer, range(count))
            if part is not None:
                return part
        first = (node, answer)
    left_s = timeout_s if first is None else time_left_s(view, first[1], began, timeout_s)
    batch = _FeedBatch(view, query, left_s)
    for result in (yield from batch.run(first)):
        if isinstance(result, TimeTierError):
            raise result
    return merge_parts(batch.parts, query)


def merge_parts(parts: Sequence[MergedItems], query: FeedQuery) -> MergedItems:
    """Merge parts into the newest items of all, as far down as every part is complete."""

    def order(row: tuple[int, Item]) -> tuple[int, bytes, bytes]:
        index, item = row
        return item.timestamp, item.id, query.timelines[index][_BUCKET_BYTES:]

    rows = sorted([row for part in parts for row in part.rows], key=order, reverse=True)
    more = len(rows) > query.limit or any(part.more for part in parts)
    rows = rows[: query.limit]
    ends = [order(part.rows[-1]) for part in parts if part.more]
    if ends:  # a part of large items ends early, and what it lacks may be newer than the other parts' items
        floor = max(ends)
        rows = [row for row in rows if order(row) >= floor]
    return MergedItems(rows, more)


class _FeedBatch(ReadBatch):
    """A batch of timelines to merge. `parts`: what the nodes returned."""

    def __init__(self, view: View, query: FeedQuery, timeout_s: float) -> None:
        bounds = [query.position.key] * len(query.timelines)
        super().__init__(view, ReadQueries(query.timelines, bounds), timeout_s)
        self.parts: list[MergedItems] = []
        self._query = query

    def plan(self) -> dict[str, list[int]]:
        """Choose nodes for all timelines at once, as long as none of the first choices is suspected."""
        view = self.view
        if not self._tried and view.routing.topology.cache_nodes:
            by_node: dict[str, list[int]] = {}
            timelines = [self._query.timelines[index] for index in self.pending]
            for index, node in zip(self.pending, view.routing.first_cache_nodes(timelines), strict=True):
                by_node.setdefault(node, []).append(index)
            if not any(map(view.is_suspect, by_node)):
                return by_node
        return super().plan()

    def message(self, indices: list[int], timeout_ms: int) -> ReadFeed:
        timelines = self._query.timelines
        if len(indices) < len(timelines):
            timelines = [timelines[index] for index in indices]
        return _feed_message(self.view, self._query, timelines, timeout_ms)

    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        part = _part_of(answer, indices) if isinstance(answer, FeedPart) else None
        if part is None or not isinstance(answer, FeedPart):
            return False
        failed = unpack_u32(answer.failed)
        if len(failed) != len(answer.outcomes) or any(at >= len(indices) for at in failed):
            return False
        self.parts.append(part)
        damages = {damage.index: damage for damage in answer.damages}
        outcomes = dict(zip(failed, answer.outcomes, strict=True))
        for at, index in enumerate(indices):
            if at in outcomes:
                self._not_ok(node, index, outcomes[at], damages.get(at))
            else:
                self.results[index] = True
        return True


def _feed_message(view: View, query: FeedQuery, timelines: list[bytes], timeout_ms: int) -> ReadFeed:
    epoch = view.routing.topology.epoch
    before, after = query.position, query.end
    return ReadFeed(
        epoch, timelines, before.key, query.name_at(before), query.limit, timeout_ms, after.key, query.name_at(after)
    )


def _part_of(answer: FeedPart, indices: Sequence[int]) -> MergedItems | None:
    """Return the part in a response, None if it is malformed. `indices`: of the timelines that were requested."""
    if len(answer.places) != 4 * len(answer.items) or (answer.more and not answer.items):
        return None
    places = unpack_u32(answer.places)
    if places and max(places) >= len(indices):
        return None
    return MergedItems([(indices[place], item) for place, item in zip(places, answer.items, strict=True)], answer.more)


def to_feed(part: MergedItems, query: FeedQuery, owners: Sequence[str | bytes]) -> Feed[Any]:
    """Convert a part with all timelines to a feed. `owners`: of the timelines, as the caller wrote them."""
    items = [FeedItem(owners[index], *item) for index, item in part.rows]
    if not part.more or not part.rows:
        return Feed(items, None)
    index, last = part.rows[-1]
    return Feed(items, feed_token(item_key(last.timestamp, last.id), split_timeline(query.timelines[index])[2]))


def _head(text: bytes) -> bytes:
    return bytes((len(text),)) + text
