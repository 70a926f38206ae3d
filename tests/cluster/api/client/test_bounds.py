"""Bounds of spans: items as bounds, both ends of a feed, and the edges of 64 bits."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from clusters.sync_tiers import BlockingTiers, blocking_tiers
from timetier.cluster.access.requests.changes import Change
from timetier.cluster.api.client.feeds import FeedItem
from timetier.cluster.api.client.sync_store import Table
from timetier.cluster.errors import InvalidRequest, VersionConflict
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP
from timetier.cluster.model.placement.topology import TablePolicy

NS = 1_000_000_000
LAST_ID = b"\xff" * 255
EARLIEST, LATEST = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)


@pytest.fixture
def tiers(tmp_path: Path) -> Iterator[BlockingTiers]:
    with blocking_tiers(tmp_path, tables={"t": TablePolicy(NS, 100 * NS, 3_600 * NS, 0)}) as tiers:
        yield tiers


def values(items: Any) -> bytes:
    return b"".join([item.value for item in items])


def test_every_call_goes_on_behind_an_item(tiers: BlockingTiers) -> None:
    table = tiers.table()
    second = table.append_many([("alice", b"%d" % number, "2024-01-15") for number in range(1, 5)])[1]
    item = table.get("alice", second.timestamp, id=second.id)
    assert item is not None and table.count("alice", after=item.timestamp) == 0, "all have one timestamp"
    of_feed = table.feed(["alice"]).items[2]
    with table.watch("alice", after=0) as changes:
        change = next(change for change in changes if change.value == b"2")
    for bound in (second, item, of_feed, change, (item.timestamp, item.id)):
        assert values(table.iterate("alice", after=bound, oldest_first=True, limit_per_page=1)) == b"34"
        assert values(table.timeline("alice", after=bound).items) == b"43"
        assert values(table.timeline("alice", before=bound).items) == b"1"
        assert (table.count("alice", after=bound), table.count("alice", before=bound)) == (2, 1)
        assert [values(page.items) for page in table.timelines(["alice"] * 2, before=bound)] == [b"1", b"1"]
        assert [values(page.items) for page in table.timelines(["alice"] * 2, before=(bound, None))] == [b"1", b"4321"]
        assert values(table.feed(["alice"], after=bound).items) == b"43"
        assert values(table.feed(["alice"], before=bound).items) == b"1"
    table.delete_range("alice", after=second)
    table.delete_range("alice", before=item)
    assert values(table.iterate("alice")) == b"2"
    with pytest.raises(InvalidRequest, match="'clear', not of one item"):
        table.delete_range("alice", after=Change("alice", 3, "clear", 0, b"", b""))


def whole(table: Table, owners: list[str], limit: int, after: Any, before: Any = None) -> list[FeedItem]:
    found = []
    while True:
        page = table.feed(owners, limit=limit, after=after, before=before)
        assert len(page.items) == limit or page.next is None
        found += page.items
        if page.next is None:
            return found
        before = page.next


def write_feed(table: Table) -> list[str]:
    """Write items of which many have the same timestamp and id. Return their owners."""
    rng, owners = random.Random(1), ["a", "b", "c", "aa", "long name"]
    table.put_many([(owner, rng.randrange(6), b"", rng.choice([b"", b"x"])) for owner in owners for _ in range(8)])
    return owners


def check_both_ends(table: Table, owners: list[str]) -> None:
    items = table.feed(owners, limit=1_000).items
    for at in range(0, len(items), 3):
        item, above = items[at], max(0, at - 2)
        assert whole(table, owners, 7, item) == items[:at]
        assert whole(table, owners, 7, item, items[above]) == items[above + 1 : at]
        assert whole(table, owners, 7, items[above], item) == []
        assert whole(table, owners, 50, table.feed(owners, limit=at + 1).next or item) == items[:at]
        assert whole(table, owners, 50, item.timestamp) == [one for one in items if one.timestamp > item.timestamp]
        pair = item.timestamp, item.id
        assert whole(table, owners, 50, pair) == [one for one in items if (one.timestamp, one.id) > pair]


@pytest.mark.medium
def test_a_feed_ends_exactly_at_its_bound_in_every_tier_and_without_cache_nodes(tiers: BlockingTiers) -> None:
    table = tiers.table()
    owners = write_feed(table)
    tiers.sink_all(sum(table.count(owner, before=3) for owner in owners), before=3)
    check_both_ends(table, owners)
    tiers.tiers.network.kill("cache-0-0")
    check_both_ends(table, owners)


def write_edges(table: Table, owner: str) -> int:
    places = [(MIN_TIMESTAMP, b""), (0, b""), (MAX_TIMESTAMP, LAST_ID)]
    return table.put_many([(owner, at, b"%d" % number, id) for number, (at, id) in enumerate(places)])[0]


NOTHING: list[dict[str, Any]] = [
    *[{"before": bound} for bound in (MIN_TIMESTAMP, (MIN_TIMESTAMP, b""), EARLIEST, "1600-01-01")],
    *[{"after": bound} for bound in (MAX_TIMESTAMP, (MAX_TIMESTAMP, LAST_ID), LATEST, "2300-01-01T00:00Z")],
    *[{"since": bound} for bound in (LATEST, "2300-01-01")],
    {"after": EARLIEST, "before": "1600-01-01"},
    {"since": "2300-01-01", "before": LATEST},
]
EVERYTHING: list[dict[str, Any]] = [
    {"before": LATEST},
    {"after": EARLIEST},
    {"since": MIN_TIMESTAMP},
    {"after": EARLIEST, "before": LATEST},
]


def test_a_span_outside_of_all_timestamps_has_nothing_and_deleting_it_writes_nothing(tiers: BlockingTiers) -> None:
    table = tiers.table()
    version = write_edges(table, "alice")
    for span in NOTHING:
        assert table.delete_range("nobody", **span) == 0
        assert table.delete_range("alice", **span) == version
        assert table.delete_range("alice", keep_last=1, if_version=version, **span) == version
        with pytest.raises(VersionConflict):
            table.delete_range("alice", if_version=version + 1, **span)
    page = table.timeline("alice")
    assert (values(page.items), page.version) == (b"210", version)


@pytest.mark.parametrize("cache", [True, False], ids=["cache node", "storage node"])
@pytest.mark.medium
def test_reads_up_to_the_edges_and_beyond_are_right(tiers: BlockingTiers, cache: bool) -> None:
    table = tiers.table()
    version = write_edges(table, "alice")
    if not cache:
        tiers.tiers.network.kill("cache-0-0")
    for span, found in [*zip(NOTHING, itertools.repeat(b"")), *zip(EVERYTHING, itertools.repeat(b"210"))]:
        assert table.count("alice", **span) == len(found), span
        page, feed = table.timeline("alice", **span), table.feed(["alice", "nobody"], **span)
        assert (values(page.items), page.version, page.next) == (found, version, None), span
        assert (values(feed.items), feed.next) == (found, None), span
        assert values(table.iterate("alice", oldest_first=True, limit_per_page=1, **span)) == found[::-1], span
        if span.keys() == {"before"}:
            assert values(table.timelines(["alice"], **span)[0].items) == found, span


def test_a_span_beyond_both_edges_deletes_everything(tiers: BlockingTiers) -> None:
    table = tiers.table()
    for owner, span in zip("abcd", EVERYTHING, strict=True):
        version = write_edges(table, owner)
        assert table.delete_range(owner, **span) == version + 1
        assert table.count(owner) == 0
        with table.watch(owner, after=version) as changes:
            change = next(changes)
        assert (change.kind, change.timestamp, change.end) == ("clear_range", MIN_TIMESTAMP, None)
        write_edges(table, owner)
        assert table.count(owner) == 3
    tiers.sink_all(4)
