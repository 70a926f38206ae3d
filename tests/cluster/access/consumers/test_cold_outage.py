"""While the cold tier is away, the owners that need it hold up no others. All times are virtual."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from clusters.clocked_cluster import play
from clusters.storage_cluster import DAY_US
from servers.paired_gateway import start_paired
from timetier.cluster.access.consumers import behind, change_batches
from timetier.cluster.api.client.consumers import direct
from timetier.cluster.api.http.client.store import connect
from timetier.cluster.api.http.gateway.rights import Rights
from timetier.cluster.api.http.gateway.server import Gateway
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.model.config.gateway import GatewayConfig
from timetier.cluster.model.messages import Ping

pytestmark = pytest.mark.medium
WAYS = pytest.mark.parametrize("way", ["direct", "http"])


@asynccontextmanager
async def table_by(cluster, way):
    if way == "direct":
        yield cluster.table
        return
    gateway = Gateway(cluster.store, GatewayConfig(port=0))
    token = await create_token(cluster.store, Rights(name="worker", tables=("t",), verbs=("read", "consume")))
    await start_paired(gateway)
    try:
        async with await connect(gateway.url, token, None) as store:
            yield store.table("t")
    finally:
        await gateway.drain()


async def sunk_owners(cluster, count):
    owners, then_us = [f"old-{number}" for number in range(count)], cluster.now_us() - 100 * DAY_US
    await cluster.table.put_many([(owner, then_us, b"old") for owner in owners])
    await cluster.sink(then_us + 40 * DAY_US)
    await asyncio.sleep(3)
    return owners


def delay_cold_tier(cluster, wait):
    """Make its nodes answer pings, and all else only after `wait`."""
    for name, node in cluster.nodes.items():
        if name.startswith("cold"):

            async def handle(message, node=node):
                if not isinstance(message, Ping):
                    await wait()
                return await node.handle(message)

            cluster.network.register(name, handle)


@asynccontextmanager
async def cold_outage(cluster, fault):
    if fault == "refuses":
        await cluster.stop_nodes(*[name for name in cluster.nodes if name.startswith("cold")])
        yield
        await cluster.start_cold_nodes(clock=asyncio.get_running_loop().time)
    else:
        delay_cold_tier(cluster, (is_back := asyncio.Event()).wait)
        yield
        is_back.set()


async def served(consumer, count, within_s):
    """Do that many pieces of work, and return their owners."""
    owners: list[str] = []
    async with asyncio.timeout(within_s):
        while len(owners) < count:
            await consumer.done_many(works := await consumer.take_many())
            owners += [work.owner for work in works]
    return sorted(owners)


async def check_new_items_come(cluster, consumer, first_within_s):
    for within_s in (first_within_s, 3, 3, 3):
        await asyncio.sleep(2)
        await cluster.table.append("live", b"new")
        assert await served(consumer, 1, within_s) == ["live"]


@WAYS
@pytest.mark.parametrize("fault", ["refuses", "hangs"])
@pytest.mark.parametrize("count", [1, 200, pytest.param(4_000, marks=pytest.mark.full)])
def test_owners_that_have_sunk_hold_up_no_new_item_and_come_after_the_outage(tmp_path, way, fault, count):
    async def main(cluster):
        owners = await sunk_owners(cluster, count)
        async with table_by(cluster, way) as table:
            consumer = table.consume("g", concurrency=1_000)
            async with cold_outage(cluster, fault):
                await consumer.begin()
                await check_new_items_come(cluster, consumer, 2.5 + count / 500)
            assert await served(consumer, count, 120) == sorted(owners)

    play(tmp_path, main)


@pytest.mark.full
@WAYS
def test_an_owner_beyond_its_log_that_has_not_sunk_is_found_among_those_that_have(tmp_path, way):
    async def main(cluster):
        await sunk_owners(cluster, 300)
        hot = [f"hot-{number}" for number in range(10)]
        for owner in hot:
            await cluster.table.append(owner, b"")
            await cluster.table.delete_timeline(owner)
        async with table_by(cluster, way) as table, cold_outage(cluster, "refuses"):
            assert await served(table.consume("g"), len(hot), 30) == hot

    play(tmp_path, main)


@pytest.mark.full
@WAYS
def test_long_timelines_whose_beginning_has_sunk_hold_up_no_new_item(tmp_path, way, monkeypatch):
    monkeypatch.setattr(change_batches, "_SHORT_ITEMS", 1)
    monkeypatch.setattr(behind, "UNTRIED_OWNERS", 20)

    async def main(cluster):
        owners = await sunk_owners(cluster, 100)
        await cluster.table.append_many([(owner, b"new") for owner in owners * 3])
        async with table_by(cluster, way) as table:
            consumer = table.consume("g")
            async with cold_outage(cluster, "refuses"):
                await consumer.begin()
                await check_new_items_come(cluster, consumer, 6)
            assert await served(consumer, len(owners), 120) == sorted(owners)

    play(tmp_path, main)


@pytest.mark.full
def test_many_workers_that_wait_for_the_cold_tier_do_not_use_up_their_token(tmp_path):
    async def main(cluster):
        await sunk_owners(cluster, 5)
        async with table_by(cluster, "http") as table, cold_outage(cluster, "refuses"):
            consumers = [table.consume(f"g{number}") for number in range(10)]
            for consumer in consumers:
                await consumer.begin()
            await check_new_items_come(cluster, consumers[0], 6)

    play(tmp_path, main)


@WAYS
def test_a_cold_tier_that_is_always_slow_is_read_all_the_same(tmp_path, way, monkeypatch):
    monkeypatch.setattr(direct, "MAX_WAIT_S", 0.0)

    async def main(cluster):
        owners = await sunk_owners(cluster, 60)
        await cluster.table.append("large", bytes(2 << 20))
        delay_cold_tier(cluster, lambda: asyncio.sleep(0.3))
        async with table_by(cluster, way) as table:
            assert await served(table.consume("g"), 61, 600) == sorted([*owners, "large"])

    play(tmp_path, main)
