"""Storage groups are added to and removed from a running cluster: no call fails, and no write is lost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
import pytest
import ray
from support import waiting
from support.logs import last_events_in
from timetier.actors.client.connection import connect_async
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.control.scale import order_bucket_mover, scale_storage
from timetier.actors.control.scale_cold import order_block_mover, scale_cold
from timetier.actors.lifecycle.actor_calls import call_actor, find_actor, running_actors
from timetier.actors.monitoring.status import cluster_status, cold_rebalancing_status, rebalancing_status
from timetier.actors.runtime.names import MOVER
from timetier.cluster.api.connection.cluster_store import ClusterStore
from timetier.cluster.base.node_names import ROUTER
from timetier.cluster.errors import InvalidRequest, VersionConflict
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.model.keys import MAX_TIMESTAMP
from timetier.cluster.operations.scaling.mover import Mover
from timetier.cluster.operations.scaling.placement_log import change, resumed
from timetier.cluster.operations.sink_job.sink_run import run_sink, tables_to_sink

from ...helpers.on_ray.background_load import BackgroundLoad

pytestmark = pytest.mark.full  # its tests share a cluster

NAMESPACE = "test-growth"
BUCKETS = 1_024
QUICK, CRAWL = 100.0, 1e-9  # MiB per second
WORKERS = 6
OWNERS = 600
PER_OWNER = 5


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("growth")


@pytest.fixture(scope="module")
def cluster(ray_session: None, folder: Path) -> Iterator[Config]:
    loaded = load_config(None, data_dir=folder)
    cold = loaded.cold.model_copy(update={"replicas": 1})  # actors are dear
    sink = loaded.sink.model_copy(update={"orphan_grace": 1.0})
    config = loaded.model_copy(update={"namespace": NAMESPACE, "buckets": BUCKETS, "cold": cold, "sink": sink})
    assert start_cluster(config)["state"] == "serving"
    yield config
    stop_cluster(NAMESPACE)


until = partial(waiting.until, state=lambda: (rebalancing_status(NAMESPACE), cold_rebalancing_status(NAMESPACE)))


class Load(BackgroundLoad):
    """Reads and writes from a thread, until the end of the block.

    Each worker has owners of its own, so it knows what every read must find. `failed`: errors, and wrong results.
    """

    def __init__(self) -> None:
        super().__init__()
        self.rounds = 0
        self.items: dict[str, dict[int, bytes]] = {
            f"owner-{number}": dict.fromkeys(range(PER_OWNER), b"loaded") for number in range(OWNERS)
        }

    def goes_on(self) -> None:
        """Wait until every worker has done some more."""
        seen = self.rounds
        until(lambda: self.rounds > seen + 10 * WORKERS, "reads and writes go on")

    async def work(self) -> None:
        async with await connect_async(namespace=NAMESPACE) as store:
            table = store.table("moments")
            await table.put_many(
                [(owner, at, value) for owner, held in self.items.items() for at, value in held.items()]
            )
            self.began.set()
            await asyncio.gather(*(self._worker(store, number) for number in range(WORKERS)))
            pages = await table.timelines(self.items, limit=10_000)
            for (owner, held), page in zip(self.items.items(), pages, strict=True):
                if {item.timestamp: item.value for item in page.items} != held:
                    self.failed.append(f"{owner} has {len(page.items)} items, not the {len(held)} that were written")

    async def _worker(self, store: ClusterStore, number: int) -> None:
        owners = list(self.items)[number::WORKERS]
        at = 0
        while not self.ended.is_set():
            began = time.monotonic()
            try:
                await self._round(store, owners[at % len(owners)], PER_OWNER + at)
            except Exception as error:
                self.failed.append(error)
            at += 1
            self.rounds += 1
            # Else the nodes throttle the move to a tenth. A slow machine needs longer pauses for that.
            await asyncio.sleep(min(max(0.05, 5 * (time.monotonic() - began)), 0.3))

    async def _round(self, store: ClusterStore, owner: str, at: int) -> None:
        """Write an item, replace it on condition, fail to do so again, and read all of the timeline."""
        table = store.table("moments")
        held = self.items[owner]
        version = await table.put(owner, at, b"first")
        held[at] = b"first"
        assert await table.put(owner, at, b"second", if_version=version) == version + 1
        held[at] = b"second"
        with pytest.raises(VersionConflict):
            await table.put(owner, at, b"third", if_version=version)
        page = await table.timeline(owner, limit=1_000)
        assert {item.timestamp: item.value for item in page.items} == held, owner
        assert page.version == version + 1, owner


def done(groups: int) -> bool:
    found = rebalancing_status(NAMESPACE)
    return bool(found["state"] == "done" and found["storage_groups"] == groups)


async def leave_a_batch_sealed() -> int:
    """Move buckets like the actor `mover`, and stop while nobody serves a batch. Return how many have moved."""
    async with await connect_async(namespace=NAMESPACE) as store:
        mover = Mover(store.view)
        await drive(change(store.view, resumed), store.transport)
        rebalancing = await drive(mover.read(), store.transport)
        while rebalancing is not None:
            await drive(mover.announce(rebalancing), store.transport)
            if rebalancing.sealed:
                return rebalancing.moved
            await store.router_call("publish_growth", msgspec.msgpack.encode(rebalancing), timeout_s=60.0)
            rebalancing = await drive(mover.advance(rebalancing), store.transport)
    raise AssertionError("nothing moves")


def of_the_second_group() -> list[str]:
    return [name for name in running_actors(NAMESPACE) if name.startswith(("storage-1-", "cache-1-"))]


def test_without_a_change_there_is_nothing_to_show_or_to_pause(cluster: Config) -> None:
    assert rebalancing_status(NAMESPACE) == {"state": "none", "storage_groups": 1}
    for what in ("pause", "resume", "roll back", "rate"):
        with pytest.raises(InvalidRequest, match="is not changing"):
            order_bucket_mover(NAMESPACE, what)
    assert scale_storage(NAMESPACE, groups=1) == {"state": "none", "storage_groups": 1}


def test_a_group_whose_nodes_did_not_start_is_taken_back(cluster: Config) -> None:
    call_actor(find_actor(ROUTER, NAMESPACE), "admit_storage_groups", 2, [])
    assert cluster_status(NAMESPACE)["state"] == "degraded"
    assert scale_storage(NAMESPACE, groups=1) == {"state": "none", "storage_groups": 1}
    assert cluster_status(NAMESPACE)["state"] == "serving"


def test_a_group_comes_and_goes_while_everything_is_read_and_written(cluster: Config, folder: Path) -> None:
    with Load() as load:
        load.goes_on()
        found = scale_storage(NAMESPACE, groups=2, mb_per_s=CRAWL)
        assert (found["from_groups"], found["storage_groups"], found["buckets"]) == (1, 2, BUCKETS // 2)
        assert order_bucket_mover(NAMESPACE, "pause")["state"] == "paused"
        assert len(of_the_second_group()) == 4
        assert order_bucket_mover(NAMESPACE, "rate", mb_per_s=QUICK)["state"] == "paused"
        load.goes_on()
        ray.kill(find_actor(MOVER, NAMESPACE), no_restart=True)
        found = rebalancing_status(NAMESPACE)
        assert (found["state"], found["max_mb_per_s"]) == ("paused", QUICK)
        moved = asyncio.run(leave_a_batch_sealed())
        until(
            lambda: rebalancing_status(NAMESPACE)["buckets_moved"] > moved,
            "the Router ends the step of a dead mover",
            60,
        )
        assert order_bucket_mover(NAMESPACE, "resume")["state"] in ("moving", "done")
        ray.kill(find_actor(MOVER, NAMESPACE), no_restart=False)
        until(lambda: done(2), "the second group has its buckets")
        load.goes_on()
        assert cluster_status(NAMESPACE)["state"] == "serving"

        assert scale_storage(NAMESPACE, groups=1)["storage_groups"] == 1
        until(lambda: done(1), "the second group is empty")
        until(lambda: not of_the_second_group(), "its actors are gone")
        load.goes_on()
    assert load.failed == []
    assert cluster_status(NAMESPACE)["state"] == "serving"
    kept = {path.name.partition(".removed-")[0] for path in folder.glob("storage-1-*.removed-*")}
    assert kept == {f"storage-1-{replica}" for replica in range(3)}
    until(lambda: not list(folder.glob("storage-1-*/engine*")), "their data is gone, which nobody would erase")
    until(lambda: logged(folder, "mover", "buckets have moved, for 2 storage groups"), "the mover has logged")
    assert logged(folder, "router", "the move of buckets to 2 storage groups is paused")
    assert logged(folder, "storage-1-0", "leaves the cluster")


def logged(folder: Path, node: str, text: str) -> bool:
    return any(text in event.text for event in last_events_in(folder, 10_000, (node,)))


COLD_ITEMS = {f"old-{owner}": {at: b"value %d" % at for at in range(20)} for owner in range(60)}


async def sink_cold_items() -> None:
    """Write items to a table, and move all of them to the cold tier."""
    async with await connect_async(namespace=NAMESPACE) as store:
        items = [(owner, at, value) for owner, held in COLD_ITEMS.items() for at, value in held.items()]
        await store.table("old").put_many(items)
        now_us = time.time_ns() // 1_000
        tasks = tables_to_sink(store.view.routing.topology, ("old",), MAX_TIMESTAMP, True, now_us)
        report = await run_sink(store, tasks, "sink-all", now_us)
        assert (report.errors, report.rows) == ([], len(items))
        await store.router_report({"run": "sink-all", "state": "succeeded"})


async def read_cold_items() -> None:
    async with await connect_async(namespace=NAMESPACE) as store:
        pages = await store.table("old").timelines(COLD_ITEMS, limit=100)
        found = [{item.timestamp: item.value for item in page.items} for page in pages]
        assert found == list(COLD_ITEMS.values())


def cold_files(folder: Path, group: int) -> list[Path]:
    return list(folder.glob(f"cold-{group}-0/disk-*/*.arrow"))


def test_a_cold_group_comes_and_goes_while_its_blocks_are_read(cluster: Config, folder: Path) -> None:
    for what in ("pause", "resume", "roll back", "rate"):
        with pytest.raises(InvalidRequest, match="is not changing"):
            order_block_mover(NAMESPACE, what)
    asyncio.run(sink_cold_items())
    assert scale_cold(NAMESPACE, groups=2, mb_per_s=CRAWL)["cold_groups"] == 2
    found = order_block_mover(NAMESPACE, "rate", 2 * CRAWL)
    assert (found["state"], found["max_mb_per_s"]) == ("moving", 2 * CRAWL)
    assert order_block_mover(NAMESPACE, "rate", 0.0)["max_mb_per_s"] is None
    until(lambda: cold_rebalancing_status(NAMESPACE)["state"] == "done", "blocks have moved to the second group")
    assert cold_files(folder, 1)
    asyncio.run(read_cold_items())

    scale_cold(NAMESPACE, groups=1)
    assert order_block_mover(NAMESPACE, "pause")["state"] == "paused"
    asyncio.run(read_cold_items())
    assert order_block_mover(NAMESPACE, "resume")["state"] == "moving"
    until(lambda: cold_rebalancing_status(NAMESPACE) == {"state": "none", "cold_groups": 1}, "all blocks are back")
    until(lambda: "cold-1-0" not in running_actors(NAMESPACE), "the second group has ended")
    asyncio.run(read_cold_items())
    assert [path.name.partition(".removed-")[0] for path in folder.glob("cold-1-*")] == ["cold-1-0"]
    assert logged(folder, "block-mover", "has moved")
    assert cluster_status(NAMESPACE)["state"] == "serving"
