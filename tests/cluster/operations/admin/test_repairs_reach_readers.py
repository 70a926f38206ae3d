"""A replica has a wrong value, which a client has read."""

from __future__ import annotations

import asyncio

import pytest
from clusters.clocked_cluster import play
from support.verifying import verify_replicas
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.nodes.cache import repaired_timelines
from timetier.cluster.nodes.replica.state.rows import row_key
from timetier.jobs.commands.verify import _items_text, _summary_text
from timetier.jobs.differing_items import differing_items

pytestmark = pytest.mark.medium

A, CACHE = "storage-0-0", "cache-0-0"


async def plant(cluster, values):
    """Write the values, and change "100" in the last on `A`, which is asked first. Return owner and row keys."""
    owner = next(owner for owner in map(str, range(50)) if cluster.first_replica(owner) == 0)
    await cluster.table.put_many([(owner, at, value) for at, value in enumerate(values)])
    await asyncio.sleep(3)
    timeline = timeline_key(b"t", owner.encode(), cluster.topology.buckets)
    names = [row_key(timeline, item_key(at), 1) for at in range(len(values))]
    engine = cluster.storage[A]._life_cycle.replica.core.engine
    engine.put(names[-1], engine.get(names[-1]).replace(b"100 EUR", b"900 EUR"))
    await cluster.restart(A)
    await asyncio.sleep(20)
    return owner, names


def test_after_a_repair_the_cache_has_the_right_value(tmp_path, monkeypatch):
    monkeypatch.setattr(repaired_timelines, "BARRED_S", 30.0)

    async def steps(cluster):
        owner, _ = await plant(cluster, [b"100 EUR"])
        assert [await cluster.values(owner) for _ in range(3)] == [[b"900 EUR"]] * 3
        report = await cluster.run(verify_replicas(cluster.store.view.routing, with_repair=True))
        assert (report.ok, report.mended, await cluster.values(owner)) == (True, 1, [b"100 EUR"])
        await asyncio.sleep(31)
        assert await cluster.values(owner) == [b"100 EUR"] and len(cluster.nodes[CACHE]._cache) == 1

    play(tmp_path, steps)


def test_a_cache_node_that_has_not_heard_of_a_repair_is_named(tmp_path):
    async def steps(cluster):
        await plant(cluster, [b"100 EUR"])
        await cluster.stop_nodes(CACHE)
        report = await cluster.run(verify_replicas(cluster.store.view.routing, with_repair=True))
        assert report.mended == 1 and f"`timetier restart {CACHE}`" in _summary_text(report)
        assert "all replicas are equal" not in _summary_text(report)

    play(tmp_path, steps)


def test_the_differing_items_of_a_long_timeline_are_shown_where_they_differ(tmp_path):
    async def steps(cluster):
        _, names = await plant(cluster, [b"." * 100_000 + b"100 EUR\x1b"] * 8)
        cluster.storage[A]._life_cycle.replica.core.engine.delete(names[1])
        (difference,) = (await cluster.run(verify_replicas(cluster.store.view.routing))).differences
        missing, wrong = await cluster.run(differing_items(cluster.topology, difference, 10))
        assert (missing.timestamp, missing.copies[0], wrong.timestamp) == (1, None, 7)
        assert [copy.excerpt[-8:-1] for copy in wrong.copies.values()] == [b"900 EUR", b"100 EUR", b"100 EUR"]
        assert await cluster.run(differing_items(cluster.topology, difference, 1)) == [missing]
        text = _items_text(difference, [missing, wrong])
        assert "no row" in text and "900 EUR" in text and "\x1b" not in text

    play(tmp_path, steps)
