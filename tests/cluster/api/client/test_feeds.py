"""Feeds as applications read them: over all tiers, with and without cache nodes, and in clusters of several groups."""

from __future__ import annotations

import datetime
import random
import sys
from pathlib import Path
from typing import Any

import pytest
from clusters.sync_tiers import blocking_tiers
from fakes.client_model import FixedSource, ModelStore, make_topology
from support import virtual_time
from support.topologies import small_topology
from timetier.cluster.access.requests.table_unit import TableUnit
from timetier.cluster.api.client.bounds import FeedPosition, after_key, before_key, feed_span, feed_token
from timetier.cluster.api.client.feeds import FeedItem, FeedQuery, read_feed
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import InvalidRequest, TooLarge
from timetier.cluster.infra.scripting.view import ClientSettings, View
from timetier.cluster.model.keys import encode_token, item_key, timeline_key, timestamp_floor
from timetier.cluster.model.messages import AskReads, FeedPart, ReadAges, unpack_i64

HOUR_US = 3_600_000_000
START_US = 1_600_000_000_000_000


def whole(table: Any, owners: list[str], limit: int) -> list[FeedItem]:
    """Read a feed page by page to its end."""
    found, token = [], None
    while True:
        page = table.feed(owners, limit=limit, before=token)
        assert len(page.items) == limit or page.next is None
        found += page.items
        token = page.next
        if token is None:
            return found


@pytest.mark.medium
def test_a_feed_has_every_item_once_and_in_order(tmp_path: Path) -> None:
    """Half of the items have sunk to the cold tier; at the end the cache node is gone."""
    rng = random.Random(1)
    with blocking_tiers(tmp_path) as tiers:
        table = tiers.table()
        owners = [f"author {number}" for number in range(30)] + ["an author without items"]
        items = [
            (owner, START_US + rng.randrange(40) * HOUR_US, rng.randbytes(9), rng.choice([b"", b"a", b"\0"]))
            for owner in owners[:-1]
            for _ in range(rng.choice([1, 5, 40]))
        ]
        table.put_many(items)
        known = {(timestamp, id, len(owner), owner): value for owner, timestamp, value, id in items}
        expected = [(place[3], place[0], known[place], place[1]) for place in sorted(known, reverse=True)]
        for limit in (7, 1_000):
            assert [item[:4] for item in whole(table, owners, limit)] == expected
        tiers.sink(before=START_US + 30 * HOUR_US)
        assert [item[:4] for item in whole(table, owners, 50)] == expected
        late = table.put("author 3", START_US + 50 * HOUR_US, b"late")
        newest = table.feed(owners, limit=1).items[0]
        assert newest[:5] == ("author 3", START_US + 50 * HOUR_US, b"late", b"", late)
        tiers.tiers.network.kill("cache-0-0")
        assert [item[:4] for item in whole(table, owners, 50)][1:] == expected


def test_owners_are_returned_as_they_were_written(tmp_path: Path) -> None:
    with blocking_tiers(tmp_path) as tiers:
        table = tiers.table()
        table.put_many([("ä", 1, b"1"), ("b", 2, b"2")])
        written: list[str | bytes] = ["ä", b"b", "ä", "ä".encode()]
        page = table.feed(iter(written), limit=10)
        assert [(item.owner, item.value) for item in page.items] == [(b"b", b"2"), ("ä", b"1")]
        assert page.next is None and table.feed([]).items == []
        counted = tiers.thread.run(tiers.tiers.cache.handle(AskReads()))
        assert isinstance(counted, ReadAges) and sum(unpack_i64(counted.hour)) == 2, "statistics include feeds"
        assert [item.value for item in table.feed(["ä", "b"], before=2).items] == [b"1"]
        pages = table.timelines(["ä", "b", "b"], before=[None, 2, 3])
        assert [len(page.items) for page in pages] == [1, 0, 1]
        assert [len(page.items) for page in table.timelines(["ä", "b"], before=2)] == [1, 0]
        when = datetime.datetime.fromtimestamp(0, datetime.UTC) + datetime.timedelta(microseconds=2)
        assert [item.value for item in table.feed(["ä", "b"], before=when).items] == [b"1"]
        for arguments, error in (
            ({"owners": "ä"}, InvalidRequest),
            ({"owners": 5}, InvalidRequest),
            ({"owners": ["ä", ""]}, InvalidRequest),
            ({"owners": ["ä"] * 10_001}, TooLarge),
            ({"owners": ["ä"], "limit": 0}, InvalidRequest),
            ({"owners": ["ä"], "before": "~nonsense"}, InvalidRequest),
            ({"owners": ["ä"], "before": when.replace(tzinfo=None)}, InvalidRequest),
            ({"owners": ["ä"], "before": [3]}, InvalidRequest),
        ):
            with pytest.raises(error):
                table.feed(**arguments)
        for bounds in ([], [1, 2]):
            with pytest.raises(InvalidRequest, match="another length"):
                table.timelines(["ä"], before=bounds)


@pytest.mark.parametrize("caches", [1, 3])
@pytest.mark.parametrize("groups", [1, 2])
def test_parts_of_several_nodes_are_merged_whatever_node_fails(groups: int, caches: int) -> None:
    async def scenario() -> None:
        shape = make_topology(groups=groups, caches=caches)
        model = ModelStore(shape)
        source = FixedSource()
        settings = ClientSettings(timeout_s=5.0, attempt_timeout_s=0.2, back_off_s=0.001, back_off_max_s=0.01)
        async with AsyncStore(model.network.transport("client"), shape, source, settings=settings) as store:
            table = store.table("moments")
            owners = [f"author {number}" for number in range(40)]
            await table.put_many([(owner, at, b"") for at in range(5) for owner in owners])
            places = sorted([(at, len(owner), owner) for at in range(5) for owner in owners], reverse=True)
            expected = [(owner, at) for at, _, owner in places]

            async def whole() -> list[tuple[Any, int]]:
                found, token = [], None
                while True:
                    page = await table.feed(owners, limit=9, before=token)
                    found += [(item.owner, item.timestamp) for item in page.items]
                    token = page.next
                    if token is None:
                        return found

            assert await whole() == expected
            model.log.clear()
            await table.feed(owners, limit=9)
            assert len(model.log) == groups * caches, "one message to each node"
            model.network.kill("cache-0-0")
            assert await whole() == expected
            model.epoch_needed = 2
            source.later = make_topology(2, groups=groups, caches=caches)
            assert await whole() == expected
            assert await table.count("author 7") == 5

    virtual_time.run(scenario())


@pytest.mark.parametrize(("groups", "caches"), [(1, 1), (1, 3), (16, 3)])
def test_a_client_runs_no_python_for_each_owner_of_a_feed(groups: int, caches: int) -> None:
    topology = small_topology(buckets=1_024, storage_groups=groups, cache_nodes=caches)
    view = View(topology, now=lambda: 0.0, random=random.Random(1))

    def lines_run(owners: int) -> int:
        query = FeedQuery([timeline_key(b"t", b"%d" % at, 1_024) for at in range(owners)], FeedPosition(b""), 20)
        lines = 0

        def trace(*_: object) -> Any:
            nonlocal lines
            lines += 1
            return trace

        earlier = sys.gettrace()
        sys.settrace(trace)
        try:
            script = read_feed(view, query, 1.0)
            calls: Any = next(script)
            with pytest.raises(StopIteration):
                script.send([FeedPart(b"", [], False)] * len(calls))
        finally:
            sys.settrace(earlier)
        assert len(calls) == groups * caches
        return lines

    lines_run(2_000)  # fills the table of first choices
    assert lines_run(2_000) - lines_run(1_000) < 100


def test_bounds_mean_the_same_in_every_form() -> None:
    when = datetime.datetime(2024, 5, 1, 12, 0, 0, 500_000, datetime.UTC)
    second = int(when.timestamp())
    assert before_key(None, 1) == after_key(None, 1) == b""
    for per_second, below, above in (
        (1, second + 1, second),  # `second` itself is before half past it, the next one after it
        (1_000, second * 1_000 + 500, second * 1_000 + 500),
        (1_000_000_000, second * 10**9 + 5 * 10**8, second * 10**9 + 5 * 10**8),
    ):
        assert before_key(when, per_second) == timestamp_floor(below) == before_key(below, per_second)
        assert after_key(when, per_second) == timestamp_floor(above + 1) == after_key(above, per_second)
    key = item_key(7, b"id")
    assert before_key(encode_token(key), 1) == key and after_key(encode_token(key), 1) > key
    assert feed_span(TableUnit("t", 1), None, None, feed_token(key, b"owner"))[1] == (key, b"owner")
    assert feed_span(TableUnit("t", 1), None, None, encode_token(key))[1] == (key, b"")
    for wrong in (True, 1.5, b"1", "nonsense", when.replace(tzinfo=None), 1 << 63, feed_token(key, b"owner")):
        for bound in (before_key, after_key):
            with pytest.raises(InvalidRequest):
                bound(wrong, 1)  # type: ignore[arg-type]
