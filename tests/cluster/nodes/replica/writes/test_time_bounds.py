"""Storage nodes refuse times in a former unit, or beyond a table's bounds, whatever the client knows of them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from clusters.scripted_cluster import POLICY, ScriptedCluster
from clusters.storage_cluster import StorageCluster
from fakes.client_model import PATIENT, FixedSource
from msgspec.structs import replace
from support import virtual_time
from support.topologies import small_topology
from timetier import Batch, InvalidRequest, WriteManyError
from timetier.cluster.api.client.arguments import append_time
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.model.config.tables import TableConfig
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, system_timeline, timeline_key
from timetier.cluster.model.messages import APPEND, OK, PUT, TOO_FAR_AHEAD, TOO_FAR_BEHIND, UNIT_CHANGED, Write
from timetier.cluster.nodes.replica.writes.time_bounds import TimeBounds
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, restore_table
from timetier.cluster.operations.backup.take.take import take_backup

NOW_US, HOUR_US = 1_700_000_000_000_000, 3_600_000_000  # years from the client's clock, which takes no part
BOUNDED = TableConfig(max_ahead=7_200.0, max_behind=7_200.0).policy()


@asynccontextmanager
async def cluster_and_table(folder: Path) -> AsyncIterator[tuple[StorageCluster, AsyncTable]]:
    """The table has no bounds yet, and its client never learns of any."""
    async with StorageCluster(folder, wall_us=lambda: NOW_US) as cluster:
        await cluster.start_cache_node("cache-0-0")
        async with AsyncStore(
            cluster.network.transport("user"), cluster.topology, FixedSource(), settings=PATIENT
        ) as store:
            yield cluster, store.table("t")


def puts(rows: list[tuple[bytes, int]]) -> Write:
    timelines, keys = [timeline for timeline, _ in rows], [item_key(timestamp) for _, timestamp in rows]
    return Write(1, timelines, [], b"", b"", b"", bytes((PUT,)) * len(rows), keys, [], 0)


@pytest.mark.parametrize("unit", ["s", "ms", "us", "ns"])
def test_the_bounds_are_exact_in_every_unit(unit: str) -> None:
    policy = TableConfig.model_validate({"timestamp_unit": unit, "max_ahead": "1m", "max_behind": "1h"}).policy()
    latest, earliest = ((NOW_US // 1_000_000 + seconds) * policy.per_second for seconds in (60, -3_600))
    message = puts([(timeline_key(b"t", b"o", 1), at) for at in (latest, latest + 1, earliest, earliest - 1)])
    refused = TimeBounds(small_topology(tables={"t": policy})).refusals(message, range(5), NOW_US)
    assert refused == {1: (TOO_FAR_AHEAD, latest), 3: (TOO_FAR_BEHIND, earliest)}


def test_the_default_policy_bounds_neither_listed_tables_nor_the_stores_own() -> None:
    bounds = TimeBounds(small_topology(tables={"t": replace(BOUNDED, max_behind=0)}, default_table=BOUNDED))
    timelines = [timeline_key(table, b"o", 1) for table in (b"new", b"t", b"_timetier")]
    message = puts([(timeline, 0) for timeline in (*timelines, system_timeline(0), b"bad")])
    assert list(bounds.refusals(message, range(6), NOW_US)) == [0]


@pytest.mark.parametrize("field", ["max_ahead", "max_behind"])
def test_a_bound_of_zero_is_not_taken_for_none(field: str) -> None:
    with pytest.raises(ValueError, match=f"{field} = 0s would refuse the present time"):
        TableConfig.model_validate({field: 0})


def test_every_call_that_writes_is_held_to_the_bounds(tmp_path: Path) -> None:
    async def body() -> None:
        async with cluster_and_table(tmp_path) as (cluster, table):
            cluster.change_topology(tables={"t": BOUNDED})
            await table.put_many([("room", NOW_US - HOUR_US, b""), ("room", NOW_US + HOUR_US, b"")])
            for at in (MIN_TIMESTAMP, NOW_US - 3 * HOUR_US, NOW_US + 3 * HOUR_US, MAX_TIMESTAMP):
                words = "max_ahead .*2023-11-15" if at > NOW_US else "max_behind .*2023-11-14"
                for call in (
                    table.put("room", at, b""),
                    table.put("room", at, b"", if_absent=True),
                    table.append("room", b"", timestamp=at),
                    table.append("room", b"", timestamp=at, keep_last=1),
                    table.append_many([("room", b""), ("room", b"", at)], if_version=1),
                    table.apply("room", Batch().clear().put(at, b"")),
                    table.write([("room", at, b"")]),
                ):
                    with pytest.raises(InvalidRequest, match=words):
                        await call
                with pytest.raises(WriteManyError, match=words) as caught:
                    await table.put_many([("room", NOW_US, b""), ("other", NOW_US, b""), ("room", at, b"")])
                assert list(map(type, caught.value.results)) == [InvalidRequest, int, InvalidRequest]
            page = await table.timeline("room")
            assert (len(page.items), page.version) == (2, 1)

    virtual_time.run(body())


def test_deletions_retries_and_the_stores_own_times_are_not_refused(tmp_path: Path) -> None:
    async def body() -> None:
        async with cluster_and_table(tmp_path) as (cluster, table):
            room, far = timeline_key(b"t", b"room", cluster.topology.buckets), NOW_US + 9 * HOUR_US
            items = [(item_key(far), b"")]
            assert await cluster.put(0, room, b"1" * 16, items) == (OK, 1)
            cluster.change_topology(tables={"t": BOUNDED})
            await cluster.stop(0)
            await cluster.start(0)
            await cluster.ready()
            assert await cluster.put(0, room, b"1" * 16, items) == (OK, 1)
            assert (await cluster.put(0, room, b"2" * 16, items))[0] == TOO_FAR_AHEAD
            assert (await table.append("room", b"")).timestamp == NOW_US
            await table.delete("room", far)
            await table.delete_range("room", after=NOW_US - 1, before=far + 1)
            assert await table.count("room") == 0

    virtual_time.run(body())


def test_a_client_that_does_not_know_the_new_unit_stores_nothing(tmp_path: Path) -> None:
    async def body() -> None:
        async with cluster_and_table(tmp_path) as (cluster, table):
            await table.put("room", 1, b"")
            cluster.change_topology(tables={"t": TableConfig(timestamp_unit="ms").policy()})
            asked, day = asyncio.Event(), "2023-11-14"
            table.store.view.on_stale = asked.set
            calls = table.put("room", day, b""), table.append("room", b""), table.delete_range("room", before=day)
            results = asyncio.gather(*calls, table.put_many([("a", day, b""), ("b", 1, b"")]), return_exceptions=True)
            await asked.wait()
            table.store.view.update(cluster.topology)
            assert all("counts milliseconds now" in str(result) for result in await results)
            assert await table.put("room", day, b"") == 2
            assert [item.timestamp async for item in table.iterate("room")] == [1_699_920_000_000, 1]

    virtual_time.run(body())


def test_an_append_of_the_earlier_release_shows_its_unit() -> None:
    bounds = TimeBounds(small_topology(tables={"t": TableConfig(timestamp_unit="ms").policy()}))
    message = puts([(timeline_key(b"t", b"o", 1), 0)] * 2)
    message.kinds, message.keys = bytes((APPEND,)) * 2, [append_time(None, unit) for unit in (1_000, 1_000_000)]
    assert bounds.refusals(message, range(3), NOW_US) == {1: (UNIT_CHANGED, 1_000)}
    message.epoch += 100  # the sender may know of a later change
    assert not bounds.refusals(message, range(3), NOW_US)


def test_a_restore_brings_back_items_of_any_time(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        tables = {"t": POLICY, "copy": replace(POLICY, max_ahead=1, max_behind=1)}
        async with ScriptedCluster(tmp_path / "cluster", tables=tables) as cluster:
            await cluster.put(cluster.key("t", b"ann"), {item_key(1): b"", item_key(1 << 62): b""})
            await take_backup(cluster.view, cluster.client, target, "one")
            manifest, choice = find_backup(target, None), TableChoice("t", into="copy")
            assert (await restore_table(cluster.view, cluster.client, target, manifest, choice)).items == 2

    virtual_time.run(body())
