"""Sinking and reading many large values takes bounded memory, and leaves the caches to small items."""

from clusters.clocked_cluster import play
from clusters.large_values import MIB, large
from timetier.cluster.model.messages import BlockRead
from timetier.cluster.operations.sink import script
from timetier.cluster.operations.sink.merge import merge_window


def test_values_with_one_timestamp_sink_one_by_one(tmp_path, monkeypatch):
    sizes = []

    def measured(*arguments):
        rows = merge_window(*arguments)
        sizes.append(sum(map(len, rows.values)))
        return rows

    async def steps(cluster):
        values = [large(number) for number in range(4)]
        for number, value in enumerate(values):
            await cluster.table.put("files", 0, value, id=str(number))
        await cluster.sink(before=1)
        assert sum(sizes) > 4 * MIB and max(sizes) < 2 * MIB
        assert await cluster.values("files") == values

    monkeypatch.setattr(script, "merge_window", measured)
    play(tmp_path, steps, replicas=1)


def test_a_large_value_pushes_no_other_block_out_of_a_cache(tmp_path):
    async def steps(cluster):
        table, value, sent = cluster.table, large("value", 6 * MIB), []
        await table.put("small", 0, b"small")
        await table.put("large", 0, value)
        await cluster.sink(before=1)
        caches = [cluster.caches["cache-0-0"]._blocks, *(node._decoded for node in cluster.cold.values())]
        for cache in caches:
            cache.budget_bytes = 3 * MIB
        cluster.intercept = lambda _node, message: sent.append(message)
        assert (await table.get("small", 0)).value == b"small"
        before = [set(cache._blocks) for cache in caches]
        assert before[0] and any(before[1:])
        assert (await table.get("large", 0)).value == value
        assert sum(isinstance(one, BlockRead) and one.has_parts for one in sent) >= 6
        assert all(places <= set(cache._blocks) for places, cache in zip(before, caches, strict=True))
        assert max(cache.nbytes for cache in caches) <= 3 * MIB

    play(tmp_path, steps, replicas=1)
