"""Feeds: the newest items of many timelines, merged (*pure*, scripts of `effects.py`).

Each cache node merges the timelines that it serves and sends no more than a page; the client merges these parts.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, cast

from ..errors import TimeTierError
from ..keys import item_key, split_timeline
from ..messages import FeedPart, Message, ReadFeed, unpack_u32
from ..scripting.effects import CallFailed, Script
from ..scripting.view import View
from ..timelines.packed_items import Item, V
from .bounds import FeedPosition, feed_token
from .transport.first_round import ask_first_choices, column_part, time_left_s
from .transport.read_requests import ReadQueries
from .transport.reads_and_writes import ReadBatch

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


class PartialFeed(NamedTuple):
    """A feed of some of the timelines, such as one node's: its newest `items`, newest first. `more`: see `MergedItems`.

    `places`: for each item the place of its timeline in `indices`, which are indices of the feed's timelines.
    """

    items: list[Item]
    places: Sequence[int]
    indices: Sequence[int]
    more: bool

    def last_row(self) -> tuple[int, Item]:
        """Return its oldest item, as a row of `MergedItems`."""
        return self.indices[self.places[-1]], self.items[-1]


def read_feed(view: View, query: FeedQuery, timeout_s: float) -> Script[MergedItems]:
    """Read the newest items of all timelines. Raises the error of a timeline that can't be read."""
    began = view.now()
    responses = yield from ask_first_choices(view, query.timelines, partial(_feed_message, view, query), timeout_s)
    answers = [response.answer for response in responses]
    if responses and all(isinstance(answer, FeedPart) and not answer.failed for answer in answers):
        parts = [_part_of(response.answer, response.indices) for response in responses]
        if None not in parts:
            return merge_parts(cast("list[PartialFeed]", parts), query)
    batch = _FeedBatch(view, query, time_left_s(view, responses, began, timeout_s))
    for result in (yield from batch.run(responses)):
        if isinstance(result, TimeTierError):
            raise result
    return merge_parts(batch.parts, query)


def merge_parts(parts: Sequence[PartialFeed], query: FeedQuery) -> MergedItems:
    """Merge parts into the newest items of all, as far down as every part is complete."""
    timelines = query.timelines

    def order(row: tuple[int, Item]) -> tuple[int, bytes, bytes]:
        index, item = row
        return item.timestamp, item.id, timelines[index][_BUCKET_BYTES:]

    items: list[Item] = []
    indices: list[int] = []  # of their timelines
    more = False
    for part in parts:
        items += part.items
        indices += map(part.indices.__getitem__, part.places)
        more |= part.more
    more |= len(items) > query.limit
    if len(parts) == 1:  # it is in order
        return MergedItems(list(zip(indices, items, strict=True))[: query.limit], more)
    # Each part may be a whole page. Times alone are far cheaper to sort, and do unless some on the page are equal.
    times = [item.timestamp for item in items]
    newest = sorted(range(len(items)), key=times.__getitem__, reverse=True)[: query.limit + 1]
    if len({times[at] for at in newest}) == len(newest):
        rows = [(indices[at], items[at]) for at in newest]
    else:
        rows = sorted(zip(indices, items, strict=True), key=order, reverse=True)
    del rows[query.limit :]
    ends = [order(part.last_row()) for part in parts if part.more and len(part.items) < query.limit]
    if ends:  # a part of large items ends early, and what it lacks may be newer than the other parts' items
        floor = max(ends)
        rows = [row for row in rows if order(row) >= floor]
    return MergedItems(rows, more)


class _FeedBatch(ReadBatch):
    """A batch of timelines to merge. `parts`: what the nodes returned."""

    def __init__(self, view: View, query: FeedQuery, timeout_s: float) -> None:
        bounds = [query.position.key] * len(query.timelines)
        super().__init__(view, ReadQueries(query.timelines, bounds), timeout_s)
        self.parts: list[PartialFeed] = []
        self._query = query

    def message(self, indices: list[int], timeout_ms: int) -> ReadFeed:
        return _feed_message(self.view, self._query, indices, timeout_ms)

    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        part = _part_of(answer, indices)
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


def _feed_message(view: View, query: FeedQuery, indices: Sequence[int], timeout_ms: int) -> ReadFeed:
    epoch, timelines = view.routing.topology.epoch, column_part(query.timelines, indices)
    before, after = query.position, query.end
    return ReadFeed(
        epoch, timelines, before.key, query.name_at(before), query.limit, timeout_ms, after.key, query.name_at(after)
    )


def _part_of(answer: Message | CallFailed, indices: Sequence[int]) -> PartialFeed | None:
    """Return the part in a response, None if it is malformed. `indices`: of the timelines that were requested."""
    if not isinstance(answer, FeedPart):
        return None
    if len(answer.places) != 4 * len(answer.items) or (answer.more and not answer.items):
        return None
    places = unpack_u32(answer.places)
    if places and max(places) >= len(indices):
        return None
    return PartialFeed(answer.items, places, indices, answer.more)


def to_feed(part: MergedItems, query: FeedQuery, owners: Sequence[str | bytes]) -> Feed[Any]:
    """Convert a part with all timelines to a feed. `owners`: of the timelines, as the caller wrote them."""
    items = [FeedItem(owners[index], *item) for index, item in part.rows]
    if not part.more or not part.rows:
        return Feed(items, None)
    index, last = part.rows[-1]
    return Feed(items, feed_token(item_key(last.timestamp, last.id), split_timeline(query.timelines[index])[2]))


def _head(text: bytes) -> bytes:
    return bytes((len(text),)) + text
