"""Scenarios of single timelines: plain, typed and large values, and long pages beside a writer."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

from timetier import BadValue, Change, Item, Table, Unavailable, to_json
from timetier.cluster.api.client.sync_store import Watch
from timetier.cluster.model.keys import MAX_VALUE_BYTES

from ..follower import Follower
from ..settings import PRIVATE, SINK_BEFORE, TIMESTAMPS
from .context import Context, expect, expect_error
from .timeline import LargeTimeline, TableTimeline, Timeline, pairs

_WATCH_S = 120.0  # longer than any fault
_BALLAST_BYTES = 48_000
_BALLAST_A_CALL = 20


@dataclass
class Note:
    text: str
    lengths: tuple[int, ...]


_TYPES: list[tuple[object, Callable[[str], Any]]] = [
    ("text", lambda text: f"{text} é"),
    ("json", lambda text: {"text": text, "more": [1, None]}),
    (Note, lambda text: Note(text, (len(text),))),
]


def plain_values(context: Context) -> None:
    """Make every call on items, and follow them with a watch."""
    _all_steps(context, context.store.table(PRIVATE), str.encode)


def typed_values(context: Context) -> None:
    """Do the same with text, JSON or a dataclass. Bytes that do not decode raise `BadValue`, or are returned as one."""
    kind, value = context.random.choice(_TYPES)
    table, owner = context.store.table(PRIVATE, values=kind), context.name()
    _all_steps(context, table, value)
    context.retry(context.store.table(PRIVATE).put, owner, 1, b"\xff")
    expect_error(BadValue, lambda: context.retry(table.get, owner, 1), f"get of bytes as {kind}")
    _past_a_bad_value(context, context.store.table(PRIVATE, values=kind, bad_values="return"), owner, value)
    _sums(context)


def _sums(context: Context) -> None:
    """Sum a timeline that is long enough to be read in columns, and one of whose values is bad."""
    table, owner, count = context.store.table(PRIVATE, values="json", bad_values="return"), context.name(), 1_100
    rows = [(owner, at % TIMESTAMPS, {"n": at if at else True}, str(at)) for at in range(count)]
    context.retry(table.put_many, rows)
    (period,) = context.retry(table.aggregate, owner, fields=["n"])
    found = period.count, period.fields["n"].sum, period.fields["n"].bad
    expect(found, (count, sum(range(count)), 1), f"sums of {owner}")
    context.retry(table.delete_timeline, owner)


def _past_a_bad_value(context: Context, table: Table[Any], owner: str, value: Callable[[str], Any]) -> None:
    """Put good items on both sides of the bad one at timestamp 1. Every reader gets all three."""

    def expect_all(items: Iterable[Any], reader: str) -> None:
        found = {item.timestamp: item.value.value if isinstance(item.value, BadValue) else item.value for item in items}
        expect(found, {0: value("below"), 1: b"\xff", 2: value("above")}, f"{reader} of {owner} with a bad value")

    version = context.retry(table.put_many, [(owner, 0, value("below")), (owner, 2, value("above"))])[0]
    page = context.retry(table.timeline, owner)
    expect_all(page.items, "page")
    named = [(one["timestamp"], "value" in one) for one in context.calls.make("to_json", to_json, page)["items"]]
    expect(named, [("2", True), ("1", False), ("0", True)], f"JSON of {owner} with a bad value")
    expect_all(context.retry(table.feed, [owner]).items, "feed")
    expect_all(context.retry(table.get_many, [(owner, at) for at in range(3)]), "get_many")
    expect_all(context.retry(lambda: list(table.iterate(owner, limit_per_page=2))), "iterate")
    changes: list[Change[Any]] = []
    deadline = time.monotonic() + _WATCH_S
    with closing(context.retry(table.watch, [owner], after=table.mark(0), timeout_s=1.0)) as watch:
        while not (changes and changes[-1].is_last and changes[-1].version >= version):
            assert time.monotonic() < deadline, f"the watch of {owner} never gets version {version}"
            context.pause(0)
            with suppress(TimeoutError, Unavailable):
                changes.append(next(watch))
    expect_all([change for change in changes if change.kind == "put"], "watch")


def _all_steps(context: Context, table: Table[Any], value: Callable[[str], Any]) -> None:
    timeline, follower = TableTimeline(context, table, value), Follower()
    owner, steps = timeline.owner, timeline.shuffled_steps()
    marks: dict[str | bytes, str] = {owner: table.mark(0)}
    for half in (steps[::2], steps[1::2]):
        timeline.put_many()  # while no watch is open
        with closing(context.retry(table.watch, [owner], after=marks, timeout_s=1.0)) as watch:
            for step in half:
                step()
                timeline.check()
                _catch_up(context, watch, follower, timeline)
                expect(follower.version, timeline.version, f"version of the watch of {owner}")
            marks = watch.marks
            expect(watch.versions, {owner: timeline.version}, "versions of a watch")
            expect(marks, {owner: table.mark(timeline.version)}, "marks of a watch")
        expect(next(watch, None), None, "step of a closed watch")


def _catch_up(context: Context, watch: Watch[Any], follower: Follower, timeline: Timeline) -> None:
    deadline = time.monotonic() + _WATCH_S
    while follower.version < timeline.version:
        assert time.monotonic() < deadline, f"the watch of {timeline.owner} never gets version {timeline.version}"
        context.pause(0)
        with suppress(TimeoutError, Unavailable):
            follower.take(next(watch))
    expect(follower.items, timeline.items, f"watch of {timeline.owner}")


def whole_values(context: Context) -> None:
    """Give a plain table values of two parts. Each is one item for every call and a watch, in both tiers."""
    table, follower = context.store.table(PRIVATE), Follower(gaps=True)
    timeline = LargeTimeline(context, table, lambda text: text.encode() * (MAX_VALUE_BYTES // len(text) + 10))
    timeline.put(2)
    timeline.append(SINK_BEFORE - 1)
    with closing(context.retry(table.watch, timeline.owner, after=table.mark(0), timeout_s=1.0)) as watch:
        _catch_up(context, watch, follower, timeline)
    timeline.get_many()
    context.wait_for_sink()
    for step in (timeline.check, timeline.count, timeline.pop, timeline.feed, timeline.write, timeline.delete_range):
        step()
    timeline.check()
    timeline.delete_timeline()


def large_values(context: Context) -> None:
    """Write, replace, read and delete values of two parts, in the storage tier and in the cold tier."""
    table = context.store.table(PRIVATE)
    timeline = Timeline(context, table, lambda text: text.encode() * (MAX_VALUE_BYTES // len(text) + 10))

    async def read_all() -> list[Item]:
        return [item async for item in table.asynchronous.iterate(timeline.owner)]

    timeline.apply()
    timeline.append(SINK_BEFORE - 1)
    timeline.timeline()
    context.wait_for_sink()
    expect(dict(pairs(context.retry(lambda: context.store.run(read_all())))), timeline.items, "large values")
    timeline.get()
    timeline.put(2)  # over the one that the batch has put
    for step in (timeline.delete, timeline.delete_range, timeline.delete_timeline):
        step()
        timeline.check()


def busy_queue(context: Context) -> None:
    """Read a long timeline forward while pairs of items come and go. No page may have half of a pair.

    Its oldest item has sunk and was popped, so that a page is read in several parts.
    """
    table, owner = context.store.table(PRIVATE), context.name()
    waiting = [(owner, TIMESTAMPS + number, b"waiting") for number in range(1_200)]
    context.retry(table.put_many, [(owner, 1, b"done"), *waiting], if_version=0)
    context.wait_for_sink()
    context.retry(table.pop, owner, 1)
    queue = table.asynchronous

    async def write_pairs() -> None:
        for _ in range(10):
            await queue.put_many([(owner, 0, b"early"), (owner, SINK_BEFORE, b"late")])
            await queue.delete_many([(owner, 0), (owner, SINK_BEFORE)])

    async def write_others() -> None:
        for _ in range(20):
            await queue.put(*waiting[-1])

    async def write() -> None:
        await asyncio.gather(write_pairs(), write_others(), write_others())

    writing = context.store.begin(write())
    while not writing.done():
        values = [item.value for item in context.retry(table.timeline, owner, limit=3, oldest_first=True).items]
        right = [b"early", b"late", b"waiting"][: len(values)], [b"waiting"] * len(values)
        assert values in right, f"a page of {owner} is torn: {values}"
    writing.result()
    expect(context.retry(table.count, owner), len(waiting), f"count of {owner}")
    context.retry(table.delete_timeline, owner)


def ballast(context: Context) -> None:
    """Read timelines that take room in the caches. Enough of them evict those of all other calls."""
    table = context.store.table("ballast")
    for first in range(0, context.ballast, _BALLAST_A_CALL):
        owners = [f"{context.prefix}-{first + number}" for number in range(_BALLAST_A_CALL)]
        values = [owner.encode().ljust(_BALLAST_BYTES) for owner in owners]
        if not all(page.version for page in context.retry(table.timelines, owners)):
            table.put_many([(owner, SINK_BEFORE, value) for owner, value in zip(owners, values, strict=True)])
        pages = context.retry(table.timelines, owners)
        expect([item.value for page in pages for item in page.items], values, f"ballast from {owners[0]} on")
        context.pause(0.5)
