"""Spans of time as applications read them, over all tiers."""

from __future__ import annotations

import datetime
import random
from pathlib import Path

import pytest
from clusters.sync_tiers import blocking_tiers
from timetier.cluster.errors import InvalidRequest

HOUR_US = 3_600_000_000
START_US = 1_600_000_000_000_000


@pytest.mark.medium
def test_spans_from_either_end_across_the_tiers(tmp_path: Path) -> None:
    rng = random.Random(1)
    with blocking_tiers(tmp_path) as tiers:
        table = tiers.table()
        times = sorted(START_US + rng.randrange(900) * HOUR_US for _ in range(300))
        table.put_many([("alice", time, b"%d" % at, b"%03d" % at) for at, time in enumerate(times)])
        table.delete_many([("alice", time, b"%03d" % at) for at, time in enumerate(times) if at % 7 == 3])
        left = [time for at, time in enumerate(times) if at % 7 != 3]
        for before_us in (0, START_US + 500 * HOUR_US):
            if before_us:
                tiers.sink(before=before_us)
            for _ in range(8):
                low, high = sorted(rng.choices(times, k=2))
                inner = [time for time in left if low < time < high]
                limit = rng.choice([1, 7, 1_000])
                page = table.timeline("alice", after=low, before=high, limit=limit)
                assert [item.timestamp for item in page.items] == inner[::-1][:limit]
                assert (page.next is None) == (len(inner) <= limit)
                page = table.timeline("alice", after=low, before=high, limit=limit, oldest_first=True)
                assert [item.timestamp for item in page.items] == inner[:limit]
                assert (page.next is None) == (len(inner) <= limit)
                assert table.count("alice", after=low, before=high) == len(inner)
                when = datetime.datetime.fromtimestamp(low / 1e6, datetime.UTC)
                assert table.count("alice", after=when) == sum(time > low for time in left)
            for limit in (9, 1_000):
                found = table.iterate("alice", limit_per_page=limit, oldest_first=True)
                assert [item.timestamp for item in found] == left
                found = table.iterate("alice", limit_per_page=limit, after=times[50])
                assert [item.timestamp for item in found] == [time for time in left[::-1] if time > times[50]]
            assert table.count("alice") == len(left) and table.count("nobody") == 0
        newest = table.timeline("alice", limit=1)
        assert newest.next is not None and table.timeline("alice", after=newest.next).items == []
        table.put("alice", times[-1] + 1, b"new")
        page = table.timeline("alice", after=newest.next, oldest_first=True)
        assert [item.value for item in page.items] == [b"new"] and page.next is None
        assert table.timeline("alice", after=5, before=5).items == []
        with pytest.raises(InvalidRequest, match="time zone"):
            table.timeline("alice", after=datetime.datetime(2024, 1, 1))


def test_without_cache_nodes_storage_nodes_read_spans(tmp_path: Path) -> None:
    with blocking_tiers(tmp_path) as tiers:
        table = tiers.table()
        table.put_many([("alice", number, b"") for number in range(30)])
        tiers.tiers.network.kill("cache-0-0")
        page = table.timeline("alice", after=20, limit=4)
        assert [item.timestamp for item in page.items] == [29, 28, 27, 26]
        page = table.timeline("alice", after=20, before=page.next, limit=10)
        assert [item.timestamp for item in page.items] == [25, 24, 23, 22, 21] and page.next is None
        assert table.count("alice", after=9) == 20
        oldest = table.timeline("alice", limit=3, oldest_first=True)
        assert [item.timestamp for item in oldest.items] == [0, 1, 2]
        feed = table.feed(["alice", "bob"], limit=3)
        assert [(item.owner, item.timestamp) for item in feed.items] == [("alice", 29), ("alice", 28), ("alice", 27)]
