"""Datasets of a cold tier in an object store: their rows, their requests, and readers that can't reach it."""

from __future__ import annotations

import multiprocessing
import random
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow.compute as pc
import pyarrow.dataset as ds
import pytest
from clusters.in_process import PREFIX
from clusters.storage_cluster import POLICY
from clusters.sync_tiers import NOW_US, SMALL_BLOCKS, BlockingTiers, tiers_in_thread
from fakes.memory_objects import MemoryObjects
from servers.faulty_proxy import Proxy, faulty_proxy
from servers.minio_server import ENVIRONMENT, Minio
from timetier.cluster.access.datasets import direct_reads, whole_table
from timetier.cluster.access.datasets.block_source import BlockSource
from timetier.cluster.access.datasets.dataset import DatasetColumns, open_dataset
from timetier.cluster.access.datasets.overlays import OverlaySettings
from timetier.cluster.access.datasets.table_data import LiveData, live_data_of
from timetier.cluster.api.client.loop_thread import LoopThread
from timetier.cluster.api.client.table import access_to
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.object_stores import guarded
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.infra.object_stores.store import STORE_REASON, file_key
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.model.placement.cold_rebalancing import finished
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.operations.sink.block_moves import move_blocks
from timetier.cluster.operations.sink.settings import SinkSettings

STEP = POLICY.window // 10
OWNERS = [f"owner-{number}" for number in range(6)]
RANGE_BYTES = 8 << 20
Rows = dict[tuple[bytes, int], bytes]


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine, too, the first request decides who reads, and no node repeats a GET."""
    monkeypatch.setattr(guarded, "_HEDGE_AFTER_S", 300.0)
    monkeypatch.setattr(direct_reads, "TRIAL_WAIT_S", 300.0)


def put(tiers: BlockingTiers, steps: range, value: bytes = b"value") -> Rows:
    rows = {(owner.encode(), at * STEP): b"%s %d" % (value, at) for owner in OWNERS for at in steps}
    tiers.table().put_many([(owner, (at, b""), value) for (owner, at), value in rows.items()])
    return rows


def sunk(tiers: BlockingTiers, steps: range, value: bytes = b"value") -> Rows:
    """Write and sink rows, and wait for their eviction: until then a further run would sink them again."""
    evicted = min(tiers.evicted())
    rows = put(tiers, steps, value)
    tiers.sink_all(len(rows))
    tiers.quiesce()
    assert min(tiers.evicted()) >= evicted + len(rows)
    return rows


def rows_of(dataset: ds.Dataset, condition: ds.Expression | None = None) -> Rows:
    found = dataset.to_table(filter=condition).to_pylist()
    rows = {(row["owner"], row["timestamp"]): row["value"] for row in found}
    assert len(rows) == len(found)
    return rows


def taken(tiers: BlockingTiers, objects: MemoryObjects) -> tuple[ds.Dataset, LiveData, BlockSource]:
    """A dataset whose reader finds these objects at the cluster's URL."""
    table = access_to(tiers.table().asynchronous)
    data = tiers.store.run(live_data_of(table, text=False, times=False, settings=OverlaySettings()))
    source = BlockSource(table.view, table.transport, tiers.store.run, b"t", opener=lambda *_: objects)
    return open_dataset("t", data.fragments, data.shape, source.read), data, source


def beside(objects: MemoryObjects) -> MemoryObjects:
    """Another client of the same objects, with its own counts and faults."""
    other = MemoryObjects()
    other.objects = objects.objects
    return other


@pytest.mark.long
def test_a_scan_costs_a_request_for_each_file_and_a_filter_on_time_skips_files(tmp_path: Path) -> None:
    objects = MemoryObjects()
    with tiers_in_thread(tmp_path, store=objects) as tiers:
        old, young = sunk(tiers, range(30)), sunk(tiers, range(30, 50))
        tiers.table().delete(OWNERS[0], 0)
        del old[OWNERS[0].encode(), 0]
        own = beside(objects)
        dataset, data, source = taken(tiers, own)
        blocks = [block for fragment in data.fragments for block in fragment.blocks()]
        assert rows_of(dataset) == old | young
        assert own.count("get") == len({block.file for block in blocks}) < len(blocks) / 4
        assert (source.read_in_place, source.read_from_nodes) == (len(blocks), 0)
        own.asked.clear()
        assert rows_of(dataset, pc.field("timestamp") >= 30 * STEP) == young
        assert {key for _, key in own.asked} == {file_key(0, one.file) for one in blocks if one.oldest >= 30 * STEP}


@pytest.mark.long
def test_damage_is_found_on_the_way_and_in_the_store(tmp_path: Path) -> None:
    objects = MemoryObjects()
    with tiers_in_thread(tmp_path, store=objects) as tiers:
        written = sunk(tiers, range(30))
        own = MemoryObjects()
        block = taken(tiers, own)[1].fragments[0].blocks()[1]
        key = file_key(0, block.file)
        whole, damaged = objects.objects[key], bytearray(objects.objects[key])
        damaged[block.offset + block.length // 2] ^= 1
        own.objects = {**objects.objects, key: bytes(damaged)}

        objects.objects[key] = bytes(damaged)
        with pytest.raises(Corrupt, match=f"{block.file} at {block.offset}"):
            taken(tiers, own)[0].to_table()

        objects.objects[key] = whole
        dataset, _, source = taken(tiers, own)
        assert rows_of(dataset) == written
        assert source.read_from_nodes == 1


@pytest.mark.long
def test_with_the_store_in_trouble_for_all_the_error_says_so(tmp_path: Path) -> None:
    objects = MemoryObjects()
    with tiers_in_thread(tmp_path, store=objects) as tiers:
        sunk(tiers, range(30))
        objects.trouble = "throttled"
        with pytest.raises(Unavailable, match="throttled") as raised:
            taken(tiers, objects)[0].to_table()
        assert raised.value.fields["reason"] == STORE_REASON


def publish(tiers: BlockingTiers, topology: Topology) -> None:
    """Give nodes and clients another cold tier, as the Router does."""

    async def change() -> None:
        cluster = tiers.tiers.storage
        names = ("cold_groups", "cold_rebalancing", "cold_placements")
        cluster.change_topology(**{name: getattr(topology, name) for name in names})
        await cluster.start_cold_nodes()
        await cluster.stop_nodes(*(cluster.nodes.keys() - topology.node_names()))
        tiers.tiers.view.update(cluster.topology)
        tiers.tiers.client.view.update(cluster.topology)

    tiers.thread.run(change())


@pytest.mark.long
def test_rows_stay_the_same_during_a_move_from_disks_and_while_the_sink_replaces_objects(tmp_path: Path) -> None:
    with tiers_in_thread(tmp_path) as tiers:
        cluster = tiers.tiers.storage
        objects = cluster.stores[PREFIX.url] = MemoryObjects()
        written = sunk(tiers, range(30))
        from_disks = taken(tiers, objects)[0]
        publish(tiers, cluster.topology.admitting_cold(1, PREFIX))
        publish(tiers, cluster.topology.with_cold_rebalancing(cluster.topology.moving_cold(1, PREFIX)))
        written |= sunk(tiers, range(25, 50), b"again")
        dataset, data, source = taken(tiers, objects)
        assert {block.cold_group == 1 for one in data.fragments for block in one.blocks()} == {False, True}
        assert rows_of(dataset) == rows_of(tiers.table().cold_dataset()) == written
        assert source.read_from_nodes == 0

        script = move_blocks(tiers.tiers.view, run="move-1", now_us=NOW_US, settings=SMALL_BLOCKS)
        assert not tiers.thread.run(drive(script, cluster.client)).errors
        for _ in range(3):
            tiers.sink()
        assert cluster.topology.cold_rebalancing is not None and not tiers.tiers.files()
        publish(tiers, cluster.topology.with_cold_rebalancing(finished(cluster.topology.cold_rebalancing)))
        with pytest.raises(Unavailable, match="create it again"):
            from_disks.to_table()

        moved, data, _ = taken(tiers, objects)
        before, keys = dict(written), {file_key(1, block.file) for one in data.fragments for block in one.blocks()}
        written |= put(tiers, range(50), b"once more")
        tiers.sink_all(len(written), settings=SinkSettings(orphan_grace_s=1e6))
        assert rows_of(moved) == before, "replaced objects stay for the grace period"
        for _ in range(3):
            tiers.sink(now_us=NOW_US + 60_000_000)
        assert not keys & objects.objects.keys()
        with pytest.raises(Unavailable, match="create it again"):
            moved.to_table()
        assert rows_of(taken(tiers, objects)[0]) == written


@pytest.mark.long
def test_a_scan_of_the_whole_table_goes_on_when_its_blocks_have_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_table, "STEP_BYTES", 1_000)
    with tiers_in_thread(tmp_path) as tiers:
        cluster = tiers.tiers.storage
        objects = cluster.stores[PREFIX.url] = MemoryObjects()
        written = sunk(tiers, range(60)) | put(tiers, range(55, 65), b"again")
        scan = whole_table.TableScan(
            access_to(tiers.table().asynchronous), tiers.store.run, DatasetColumns(POLICY, text=False, times=False)
        )
        scan.source._opener = lambda *_: objects
        batches = scan.batches(whole_table.Selection())
        read = [next(batches)]
        publish(tiers, cluster.topology.admitting_cold(1, PREFIX))
        publish(tiers, cluster.topology.with_cold_rebalancing(cluster.topology.moving_cold(1, PREFIX)))
        script = move_blocks(tiers.tiers.view, run="move-1", now_us=NOW_US, settings=SMALL_BLOCKS)
        assert not tiers.thread.run(drive(script, cluster.client)).errors
        for _ in range(3):
            tiers.sink(before=0)
        assert cluster.topology.cold_rebalancing is not None and not tiers.tiers.files()
        publish(tiers, cluster.topology.with_cold_rebalancing(finished(cluster.topology.cold_rebalancing)))
        read += batches
        assert sum(map(len, read)) == len(written) and rows_of(ds.dataset(read)) == written


# ------------------------------------------------------------ a real server


class RealStore:
    """A cluster whose nodes reach the server by one proxy, and whose readers by another. `ranges`: 8 MiB of blocks."""

    def __init__(self, tiers: BlockingTiers, of_nodes: Proxy, of_readers: Proxy) -> None:
        self.tiers, self.of_nodes, self.of_readers = tiers, of_nodes, of_readers
        choose = random.Random(1)
        self.rows = {(owner.encode(), at * STEP): choose.randbytes(20_000) for owner in OWNERS for at in range(200)}
        items = [(owner, (at, b""), value) for (owner, at), value in self.rows.items()]
        for start in range(0, len(items), 100):
            tiers.table().put_many(items[start : start + 100])
        tiers.sink_all(len(items), settings=SinkSettings())
        self.ranges = 20_000 * len(items) / RANGE_BYTES

    def scan(self) -> tuple[int, int]:
        """Read and compare all rows. Return the number of requests of the reader, and of GETs of the nodes."""
        self.of_nodes.reset_counts()
        self.of_readers.reset_counts()
        assert rows_of(self.tiers.table().cold_dataset()) == self.rows
        return self.of_readers.requests.total(), self.of_nodes.requests["GET"]


@pytest.fixture(scope="module")
def real(minio: Minio, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealStore]:
    with faulty_proxy(minio.port) as of_nodes, faulty_proxy(minio.port) as of_readers:
        prefix = ObjectPrefix(minio.new_url(), of_readers.endpoint, minio.region)
        store = open_store(prefix.url, of_nodes.endpoint, prefix.region)
        with tiers_in_thread(tmp_path_factory.mktemp("real"), store=store, prefix=prefix) as tiers:
            yield RealStore(tiers, of_nodes, of_readers)


def test_a_scan_costs_at_most_two_requests_for_8_mib_and_reads_no_byte_twice(real: RealStore) -> None:
    direct, relayed = real.scan()
    print(f"{direct} requests for {real.ranges:.2f} times 8 MiB")
    assert real.ranges <= direct <= 2 * real.ranges and relayed == 0
    assert real.of_readers.bytes.total() < 1.05 * real.ranges * RANGE_BYTES


@pytest.mark.parametrize("lack", ["right", "route", "credentials", "extra"])
def test_the_nodes_read_the_ranges_for_a_reader_that_lacks_something(
    real: RealStore, lack: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    if lack == "extra":
        monkeypatch.setitem(sys.modules, "obstore", None)
    elif lack == "credentials":
        for name in ENVIRONMENT:
            monkeypatch.delenv(name)
        monkeypatch.setenv("HOME", str(tmp_path))
    real.of_readers.fail("away" if lack == "route" else "deny")
    try:
        direct, relayed = real.scan()
    finally:
        real.of_readers.heal()
    assert direct <= 1 and real.ranges <= relayed <= 2 * real.ranges


def _read_in_child(prefix: ObjectPrefix) -> None:
    assert LoopThread().run(direct_reads.DirectReads(prefix).get("any", 0, 1)) is None


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_reader_does_not_wait_for_the_client_of_its_parent(real: RealStore) -> None:
    before = real.scan()
    prefix = real.tiers.tiers.storage.topology.goal_prefix
    child = multiprocessing.get_context("fork").Process(target=_read_in_child, args=(prefix,))
    child.start()
    child.join(direct_reads.TRIAL_WAIT_S / 2)
    child.kill()
    assert child.exitcode == 0
    assert real.of_readers.requests.total() == before[0]
    assert real.scan() == before
