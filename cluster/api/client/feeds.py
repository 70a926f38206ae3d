"""Feeds: the newest items of many timelines, merged (*pure*, scripts of `effects.py`).

Each cache node merges the timelines that it serves and sends no more than a page; the client merges these parts.

All parts together could be as large as a page times the nodes. So a feed may have a budget, of which each node gets a
share. The few nodes whose share ends within the page are then asked again, one at a time.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Generic, NamedTuple, cast

from ...access.requests.first_round import ask_first_choices, column_part, time_left_s
from ...access.requests.read_requests import ReadQueries
from ...access.requests.reads_and_writes import ReadBatch
from ...base.support.public_names import public
from ...errors import TimeTierError, Unavailable
from ...infra.scripting.effects import CallFailed, Script
from ...infra.scripting.view import View
from ...model.keys import item_key, split_timeline
from ...model.messages import ITEM_BYTES, FeedPart, Message, ReadFeed, unpack_u32
from ...model.timelines.packed_items import Item, V
from .bounds import FeedPosition, feed_token

_BUCKET_BYTES = 4  # of a timeline key, before its name


@public
class FeedItem(NamedTuple, Generic[V]):
    """One item of a feed. `owner`: as it was passed to `Table.feed`. The other fields are those of an `Item`."""

    owner: Any
    timestamp: int
    value: V
    id: bytes
    version: int
    written_us: int


@public
class Feed(NamedTuple, Generic[V]):
    """A page of a feed: the `items` of many timelines, newest first.

    `next`: pass it as `before` for older ones; None at the end. Large items may shorten any page.
    """

    items: list[FeedItem[V]]
    next: str | None


@public
class PartialFeed(NamedTuple, Generic[V]):
    """A page of a feed like `Feed`, without the items of the `missing` owners, who can't be read at present."""

    items: list[FeedItem[V]]
    next: str | None
    missing: list[Any]


class FeedQuery(NamedTuple):
    """Request for the newest `limit` items of different timelines of one table, below a position and above `end`.

    `is_partial`: timelines that are unavailable are left out. `left_out`: the indices of some that are known to be.
    `max_bytes`: the budget, 0 for none. The feed then holds at most twice that, and one node's response.
    """

    timelines: list[bytes]
    position: FeedPosition
    limit: int
    end: FeedPosition = FeedPosition(b"")
    is_partial: bool = False
    left_out: frozenset[int] = frozenset()
    max_bytes: int = 0

    def name_at(self, position: FeedPosition) -> bytes:
        """Return the name of a position's timeline (see `messages.ReadFeed`), b"" if it has none."""
        if not position.owner:
            return b""
        table = split_timeline(self.timelines[0])[1]
        return _head(table) + _head(position.owner)


class MergedItems(NamedTuple):
    """Newest items of some timelines, newest first, as (index of the timeline, item).

    `more`: older ones than these may exist. The part is complete down to its last item. `missing`: the indices of the
    timelines that were left out, ascending.
    """

    rows: list[tuple[int, Item]]
    more: bool
    missing: Sequence[int] = ()


class NodeFeed(NamedTuple):
    """A feed of some of the timelines, such as one node's: its newest `items`, newest first. `more`: see `MergedItems`.

    `places`: for each item the place of its timeline in `indices`, which are indices of the feed's timelines.
    `is_cut`: see `FeedPart`.
    """

    items: list[Item]
    places: Sequence[int]
    indices: Sequence[int]
    more: bool
    is_cut: bool = False

    @classmethod
    def of(cls, merged: MergedItems, indices: Sequence[int]) -> NodeFeed:
        return cls([item for _, item in merged.rows], [place for place, _ in merged.rows], indices, merged.more)

    def last_row(self) -> tuple[int, Item]:
        """Return its oldest item, as a row of `MergedItems`."""
        return self.indices[self.places[-1]], self.items[-1]


def read_feed(view: View, query: FeedQuery, timeout_s: float) -> Script[MergedItems]:
    """Read the newest items of all timelines. Raises the error of a timeline that can't be read."""
    everyone = range(len(query.timelines))
    wanted = [index for index in everyone if index not in query.left_out] if query.left_out else everyone
    parts, missing = yield from _read_parts(view, query, wanted, timeout_s)
    page = merge_parts(parts, query)
    while page.rows and (cut := next((one for one in parts if one.is_cut and _ends(page, one)), None)):
        whole, failed = yield from _read_parts(view, query._replace(max_bytes=0), cut.indices, timeout_s)
        missing |= failed
        whole += [part for part in parts if not part.is_cut]
        parts = [part for part in parts if part.is_cut and part is not cut]
        parts.append(NodeFeed.of(_within(merge_parts(whole, query), query.max_bytes), everyone))
        del whole
        page = merge_parts(parts, query)
    return page._replace(missing=sorted(missing | query.left_out)) if missing or query.left_out else page


def _ends(page: MergedItems, part: NodeFeed) -> bool:
    """Return whether a page ends with the last item of a part."""
    _, last = page.rows[-1]
    return last is part.items[-1]


def _within(page: MergedItems, max_bytes: int) -> MergedItems:
    """Return the newest items of a page that fit, and one at least."""
    sizes = accumulate(len(item.id) + len(item.value) + ITEM_BYTES for _, item in page.rows)
    fitting = max(1, bisect_right(list(sizes), max_bytes))
    return MergedItems(page.rows[:fitting], page.more or fitting < len(page.rows))


def _read_parts(
    view: View, query: FeedQuery, indices: Sequence[int], timeout_s: float
) -> Script[tuple[list[NodeFeed], set[int]]]:
    """Return the parts of some timelines of a feed, and those of the indices that are left out."""
    if len(indices) == len(query.timelines):
        return (yield from _read_all_parts(view, query, timeout_s))
    if not indices:
        return [], set()
    some = query._replace(timelines=[query.timelines[index] for index in indices])
    parts, failed = yield from _read_all_parts(view, some, timeout_s)
    parts = [part._replace(indices=[indices[at] for at in part.indices]) for part in parts]
    return parts, {indices[at] for at in failed}


def _read_all_parts(view: View, query: FeedQuery, timeout_s: float) -> Script[tuple[list[NodeFeed], set[int]]]:
    began = view.now()
    responses = yield from ask_first_choices(view, query.timelines, partial(_feed_message, view, query), timeout_s)
    answers = [response.answer for response in responses]
    if responses and all(isinstance(answer, FeedPart) and not answer.failed for answer in answers):
        parts = [_part_of(response.answer, response.indices) for response in responses]
        if None not in parts:
            return cast("list[NodeFeed]", parts), set()
    batch, failed = _FeedBatch(view, query, time_left_s(view, responses, began, timeout_s)), set()
    for index, result in enumerate((yield from batch.run(responses))):
        if query.is_partial and isinstance(result, Unavailable) and not view.closing:
            failed.add(index)
        elif isinstance(result, TimeTierError):
            raise result
    return batch.parts, failed


def merge_parts(parts: Sequence[NodeFeed], query: FeedQuery) -> MergedItems:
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
        self.parts: list[NodeFeed] = []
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
        damages = {damage.index: damage for damage in answer.damages}
        outcomes = dict(zip(failed, answer.outcomes, strict=True))
        self.parts.append(_without(part, outcomes) if part.is_cut and outcomes else part)
        for at, index in enumerate(indices):
            if at in outcomes:
                self._not_ok(node, index, outcomes[at], damages.get(at))
            else:
                self.results[index] = True
        return True


def _without(part: NodeFeed, failed: Collection[int]) -> NodeFeed:
    """Return a part whose `indices` lack the places that have failed: another part will have these timelines."""
    places = {at: new for new, at in enumerate(at for at in range(len(part.indices)) if at not in failed)}
    return part._replace(places=[places[at] for at in part.places], indices=[part.indices[at] for at in places])


def _feed_message(view: View, query: FeedQuery, indices: Sequence[int], timeout_ms: int) -> ReadFeed:
    epoch, timelines = view.routing.topology.epoch, column_part(query.timelines, indices)
    before, after = query.position, query.end
    share = query.max_bytes and max(1, query.max_bytes * len(indices) // len(query.timelines))
    end = after.key, query.name_at(after)
    return ReadFeed(epoch, timelines, before.key, query.name_at(before), query.limit, timeout_ms, *end, share)


def _part_of(answer: Message | CallFailed, indices: Sequence[int]) -> NodeFeed | None:
    """Return the part in a response, None if it is malformed. `indices`: of the timelines that were requested."""
    if not isinstance(answer, FeedPart):
        return None
    if len(answer.places) != 4 * len(answer.items) or ((answer.more or answer.is_cut) and not answer.items):
        return None
    places = unpack_u32(answer.places)
    if places and max(places) >= len(indices):
        return None
    return NodeFeed(answer.items, places, indices, answer.more, answer.is_cut)


def to_feed(part: MergedItems, query: FeedQuery, owners: Sequence[Any]) -> Feed[Any]:
    """Convert a part with all timelines to a feed. `owners`: of the timelines, as the caller wrote them."""
    items = [FeedItem(owners[index], *item) for index, item in part.rows]
    if not part.more or not part.rows:
        return Feed(items, None)
    index, last = part.rows[-1]
    return Feed(items, feed_token(item_key(last.timestamp, last.id), split_timeline(query.timelines[index])[2]))


def _head(text: bytes) -> bytes:
    return bytes((len(text),)) + text
