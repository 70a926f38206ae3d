"""`table.dataset()`: every live item of all tiers once, whatever happens while it is read."""

from __future__ import annotations

import asyncio
import pickle
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pytest
from clusters.rebalancing_cluster import HookedTransport, RebalancingCluster
from clusters.storage_cluster import DAY_US, NUMBERS, POLICY
from clusters.sync_tiers import NOW_US, BlockingTiers, tiers_in_thread
from support import page_examples, virtual_time
from timetier.cluster.access.catalog.timeline_listing import list_timelines
from timetier.cluster.access.datasets import whole_table
from timetier.cluster.access.datasets.access import TableAccess
from timetier.cluster.access.datasets.block_source import BlockSource
from timetier.cluster.access.datasets.dataset import DatasetColumns
from timetier.cluster.access.datasets.merged_items import MergedItems
from timetier.cluster.access.datasets.table_dataset import TableDataset, selection_of
from timetier.cluster.access.datasets.whole_table import Selection, TableScan
from timetier.cluster.api.client.table import access_to
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.scripting.drive import run_from_thread
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, bucket_of, item_key, timeline_key
from timetier.cluster.model.messages import AskItems, AskOverlay, AskOwners, Message
from timetier.cluster.model.placement.topology import TablePolicy

pytestmark = pytest.mark.filterwarnings("ignore:timestamp=:UserWarning")  # these lie in 1970

STEP = POLICY.window // 10
OWNERS = [f"owner-{number}" for number in range(12)]
NODES = ["storage-0-0", "storage-0-1", "storage-0-2"]
Rows = dict[tuple[str, int, bytes], bytes]
OWNER, TIMESTAMP, WRITTEN = pc.field("owner"), pc.field("timestamp"), pc.field("written")


@pytest.fixture
def tiers(tmp_path: Path) -> Iterator[BlockingTiers]:
    with tiers_in_thread(tmp_path, tables={"t": NUMBERS}) as opened:
        yield opened


def fill(tiers: BlockingTiers, owners: Iterable[str] = OWNERS, each: int = 40, sunk: int = 20) -> Rows:
    """Write items, ten to a window, of which the first `sunk` of each owner go to the cold tier."""
    rows = {(o, at * STEP, b"id%d" % (at % 3)): b"%d of " % at + o.encode() for o in owners for at in range(each)}
    tiers.table().put_many([(owner, at, value, item_id) for (owner, at, item_id), value in rows.items()])
    count = len(rows) // each * sunk
    tiers.sink_all(count, before=sunk * STEP)
    tiers.quiesce()
    assert min(tiers.evicted()) >= count
    return rows


def rows_of(batches: Iterable[pa.RecordBatch]) -> Rows:
    found: Rows = {}
    for batch in batches:
        for row in batch.to_pylist():
            place = row["owner"].decode(), row["timestamp"], row["id"]
            assert place not in found, f"{place} is there twice"
            found[place] = row["value"]
    return found


def watched(tiers: BlockingTiers, before: Callable[[str, Message], Awaitable[None]], **shape: bool) -> TableScan:
    """Return a scan that awaits `before` ahead of each request."""
    cluster: Any = tiers.tiers
    access = access_to(tiers.table().asynchronous)._replace(transport=HookedTransport(cluster, before))
    return TableScan(access, tiers.store.run, DatasetColumns(POLICY, **{"text": False, "times": False, **shape}))


def on_loop(tiers: BlockingTiers, what: Callable[[], object]) -> None:
    async def call() -> None:
        what()

    tiers.thread.run(call())


def neighbours(tiers: BlockingTiers, count: int) -> list[str]:
    """Return owners of one bucket, whose names have several lengths."""
    buckets = tiers.tiers.client.buckets
    names = (f"{number * 7919 % 100_003}" for number in range(100_000))
    return [name for name in names if bucket_of(timeline_key(b"t", name.encode(), buckets)) == 0][:count]


@pytest.mark.long
def test_each_scan_has_the_items_of_that_moment_once(tiers: BlockingTiers) -> None:
    table = tiers.table()
    dataset = table.dataset()
    assert dataset.to_table().schema == table.cold_dataset().schema and dataset.count_rows() == 0
    rows = fill(tiers)
    assert rows_of(dataset.to_batches()) == rows
    late = dataset.filter(TIMESTAMP >= MIN_TIMESTAMP)

    for at in (3, 33):  # one has sunk
        table.put(OWNERS[0], at * STEP, b"replaced", id=b"id0")
        table.delete(OWNERS[1], at * STEP, id=b"id0")
        rows[OWNERS[0], at * STEP, b"id0"] = b"replaced"
        del rows[OWNERS[1], at * STEP, b"id0"]
    table.delete_timeline(OWNERS[2])
    table.delete_range(OWNERS[3], after=10 * STEP, before=30 * STEP)
    rows = {p: v for p, v in rows.items() if p[0] != OWNERS[2] and not (p[0] == OWNERS[3] and 10 < p[1] / STEP < 30)}
    for place in (OWNERS[2], 5 * STEP, b"id2"), ("ends", MIN_TIMESTAMP, b""), ("ends", MAX_TIMESTAMP, b"\x00\xff"):
        table.put(place[0], place[1], b"", id=place[2])
        rows[place] = b""
    for _ in range(3):
        assert rows_of(dataset.to_batches()) == rows_of(late.to_table().to_batches()) == rows
        assert rows_of(dataset.sort_by("timestamp").to_batches()) == rows
        tiers.sink()
    item = table.timeline(OWNERS[0], limit=1).items[0]
    (row,) = dataset.to_table(filter=(OWNERS[0].encode() == OWNER) & (item.timestamp == TIMESTAMP)).to_pylist()
    assert (row["version"], row["written"]) == (item.version, item.written_us)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_writes_and_sinks_between_any_two_batches(
    tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The sink removes replaced files at once, so the scan has to find the rest of a timeline in other blocks."""
    choose, table = random.Random(seed), tiers.table()
    monkeypatch.setattr(whole_table, "STEP_BYTES", 700)
    monkeypatch.setattr(whole_table, "LISTED", 7)
    owners = neighbours(tiers, 9)
    rows = fill(tiers, owners, sunk=30)
    resumed: list[bool] = []
    give_up = MergedItems.give_up

    def noting(part: MergedItems) -> object:
        resumed.append(part.sunk.has_begun)
        return give_up(part)

    monkeypatch.setattr(MergedItems, "give_up", noting)
    allowed: dict[tuple[str, int, bytes], set[bytes | None]] = {place: {value} for place, value in rows.items()}
    batches = []
    for step, batch in enumerate(table.dataset().to_batches()):
        batches.append(batch)
        if step % 4 == seed and step < 24:
            for place in choose.sample(sorted(rows), 12):
                value = choose.choice([None, b"later %d" % step])
                allowed[place].add(value)
                if value is None:
                    table.delete(place[0], place[1], id=place[2])
                else:
                    table.put(place[0], place[1], value, id=place[2])
            for _ in range(2):
                tiers.quiesce()
                tiers.sink(before=choose.randrange(30, 41) * STEP)
    found = rows_of(batches)
    assert found.keys() <= allowed.keys()
    assert [place for place in allowed if found.get(place) not in allowed[place]] == []
    assert any(resumed), "no block was replaced in the middle of a part"


@pytest.mark.long
def test_a_sink_before_each_request(tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(whole_table, "STEP_BYTES", 500)
    rows = fill(tiers, OWNERS[:3], sunk=5)
    cut_offs = iter(range(10, 45, 5))

    async def before(_node: str, message: Message) -> None:
        if isinstance(message, AskItems) and (cut_off := next(cut_offs, None)):
            await tiers.tiers.sink(before=cut_off * STEP)

    assert rows_of(watched(tiers, before).batches(Selection())) == rows
    assert tiers.table().cold_dataset().count_rows() > 15


@pytest.mark.full
def test_buckets_move_between_any_two_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(whole_table, "ASKED", 4)
    monkeypatch.setattr(whole_table, "LISTED", 25)
    owners = [f"owner-{number}" for number in range(60)]
    rows = {(owner, at, b""): b"old" for owner in owners for at in range(0, 300, 50) if at != 50}

    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=8) as cluster:
            timelines = [cluster.key("t", owner.encode()) for owner in owners]
            items = {item_key(at): b"old" for at in range(0, 300, 50)}
            await asyncio.gather(*(cluster.put(timeline, items) for timeline in timelines))
            await cluster.sink("t", 200, "first")
            await asyncio.gather(*(cluster.put(timeline, {item_key(50): None}) for timeline in timelines))
            policy, run = cluster.view.routing.policy("t"), partial(run_from_thread, asyncio.get_running_loop())
            named = frozenset(owner.encode() for owner in owners)
            selections = Selection(), Selection(named), Selection(oldest=0), Selection(written=(0, MAX_TIMESTAMP))
            for to, hears, selection in zip((2, 1, 2, 1), (False, True, True, False), selections, strict=True):
                cluster.hears = hears
                asked = 0

                async def before(_node: str, message: Message, to: int = to) -> None:
                    nonlocal asked
                    asked += isinstance(message, AskItems | AskOverlay)
                    if isinstance(message, AskItems | AskOverlay) and asked % 3 == 1:
                        await cluster.move(to, batches=1)

                listing = partial(list_timelines, cluster.view)
                access = TableAccess("t", policy, cluster.view, HookedTransport(cluster, before), listing)
                scan = TableScan(access, run, DatasetColumns(policy, text=False, times=False))
                assert await asyncio.to_thread(rows_of, scan.batches(selection)) == rows
                await cluster.move(to)

    virtual_time.run(body(), real_threads=True)


@pytest.mark.long
def test_one_replica_is_behind_and_another_is_away(tiers: BlockingTiers) -> None:
    table, network = tiers.table(), tiers.tiers.network
    rows = fill(tiers)
    for turn, deaf in enumerate(NODES):
        others = [node for node in NODES if node != deaf]
        for other in others:
            on_loop(tiers, partial(network.cut, deaf, other))
        on_loop(tiers, partial(network.cut, deaf, "reader"))
        table.delete(OWNERS[turn], 0, id=b"id0")
        table.put(f"new-{turn}", 0, b"new")
        del rows[OWNERS[turn], 0, b"id0"]
        rows[f"new-{turn}", 0, b""] = b"new"

        async def nothing(_node: str, _message: Message) -> None:
            pass

        on_loop(tiers, partial(network.cut, others[0], "client"))
        on_loop(tiers, partial(tiers.tiers.client.view.trust, deaf))
        sunk = {place: value for place, value in rows.items() if place[1] < STEP}
        assert rows_of(watched(tiers, nothing).batches(Selection(newest=STEP - 1))) == sunk, deaf
        assert rows_of(watched(tiers, nothing).batches(Selection())) == rows, deaf
        on_loop(tiers, network.heal)


@pytest.mark.long
def test_without_a_majority_a_scan_fails(tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(whole_table, "MOVE_ATTEMPTS", 3)
    tiers.table().put("alice", 1, b"1")
    for node in NODES[:2]:
        on_loop(tiers, partial(tiers.tiers.network.cut, node, "reader"))
    with pytest.raises(Unavailable, match="no majority"):
        tiers.table().dataset().to_table(filter=OWNER == b"alice")


@pytest.mark.long
def test_items_that_expire_before_or_during_a_scan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(whole_table, "STEP_BYTES", 500)
    policy = TablePolicy(per_second=1_000_000, cold_after=DAY_US, window=10 * DAY_US, retention=100 * DAY_US)
    with tiers_in_thread(tmp_path, tables={"t": policy}) as tiers:
        table = tiers.table()
        table.put_many([(owner, NOW_US - at * DAY_US, b"x") for owner in OWNERS[:3] for at in range(90)])
        tiers.sink_all(3 * 40, before=NOW_US - 49 * DAY_US)
        for days in (27, 67):  # the horizon lies among blocks, then among rows
            before = rows_of(table.dataset().to_batches())
            batches = table.dataset().to_batches()
            first = next(batches)
            tiers.sink(now_us=NOW_US + days * DAY_US, before=NOW_US - 49 * DAY_US)
            live = {(o, item.timestamp, b""): b"x" for o in OWNERS[:3] for item in table.iterate(o)}
            assert live.keys() <= rows_of([first, *batches]).keys() <= before.keys()
            assert rows_of(table.dataset().to_batches()) == live != before


@pytest.mark.long
def test_duckdb_polars_and_pandas_read_it_and_their_filters_skip_work(
    tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = fill(tiers)
    asked: list[Message] = []
    blocks: list[int] = []
    read = BlockSource.read

    def counting(source: BlockSource, some: list[Any]) -> list[bytes]:
        blocks.append(len(some))
        return read(source, some)

    monkeypatch.setattr(BlockSource, "read", counting)

    async def before(_node: str, message: Message) -> None:
        asked.append(message)

    def cost(count: int, expected: int) -> tuple[bool, int, int]:
        """Return whether timelines were listed, how many were read, and how many blocks."""
        assert count == expected
        timelines = {key for one in asked if isinstance(one, AskItems) for key in one.timelines}
        found = any(isinstance(one, AskOwners) for one in asked), len(timelines), sum(blocks)
        asked.clear()
        blocks.clear()
        return found

    items = TableDataset(watched(tiers, before, text=True, times=True))
    connection = duckdb.connect()
    connection.register("items", items)

    def by_duckdb(where: str) -> int:
        return len(connection.sql(f"select value from items where {where}").fetchall())

    def by_polars(where: pl.Expr) -> int:
        return pl.scan_pyarrow_dataset(items).filter(where).collect().height

    def at(step: int) -> datetime:
        return datetime.fromtimestamp(step * STEP / 1e6, UTC)

    _, _, every = cost(len(items.to_table().to_pandas()), len(rows))
    assert cost(by_duckdb("true"), len(rows)) == (True, 12, every)
    assert cost(by_duckdb("owner = 'owner-3'"), 40) == (False, 1, 2)
    assert cost(by_duckdb("owner in ('owner-3', 'owner-7', 'nobody')"), 80)[:2] == (False, 3)
    assert cost(by_polars(pl.col("owner") == "owner-3"), 40) == (False, 1, 2)
    assert cost(by_polars(pl.col("owner").is_in(["owner-3", "owner-7"])), 80)[:2] == (False, 2)
    assert cost(by_duckdb(f"timestamp >= '{at(20)}'"), 240) == (False, 12, 0)
    assert cost(by_duckdb(f"timestamp < '{at(5)}'"), 60) == (False, 0, every // 2)
    assert cost(by_polars(pl.col("timestamp") >= at(15)), 300) == (False, 12, every // 2)
    assert cost(by_duckdb("owner <> 'owner-3'"), 440) == (True, 12, every)
    assert len(connection.sql("select * from items limit 3").fetchall()) == items.head(3).num_rows == 3
    assert connection.sql("select count(*) from items a join items b using (owner, timestamp)").fetchall() == [(480,)]


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ((TIMESTAMP >= 5) & (TIMESTAMP < 9), Selection(None, 5, 8)),
        ((TIMESTAMP == -3) | (TIMESTAMP == 7), Selection(None, -3, 7)),
        (TIMESTAMP != 4, Selection()),
        ((OWNER == "a") & (TIMESTAMP > 0), Selection(frozenset([b"a"]), 1)),
        ((OWNER == "a") | (OWNER == b"\xff"), Selection(frozenset([b"a", b"\xff"]))),
        (OWNER.isin([b"", b"a", b"b" * 300]), Selection(frozenset([b"a"]))),
        ((OWNER == "a") | (TIMESTAMP == 1), Selection()),
        (~OWNER.isin([b"a"]), Selection()),
        (OWNER >= "a", Selection()),
        (pc.field("value") == b"a", Selection()),
        ((WRITTEN >= 5) & (WRITTEN < 9) & (TIMESTAMP > 0), Selection(None, 1, written=(5, 8))),
        ((WRITTEN >= 5) | (TIMESTAMP > 0), Selection()),
        (WRITTEN > TIMESTAMP, Selection()),
        (pc.starts_with(OWNER, "a"), Selection()),
    ],
    ids=str,
)
def test_what_a_filter_selects(condition: ds.Expression, expected: Selection) -> None:
    found = selection_of(condition, DatasetColumns(POLICY, text=False, times=False).schema)
    assert found == expected


def test_a_filter_in_another_unit_than_the_tables_selects_its_span() -> None:
    schema = DatasetColumns(TablePolicy(per_second=1_000, cold_after=1, window=1), text=True, times=True).schema
    found = selection_of(datetime.fromtimestamp(1_700_000_000, UTC) <= TIMESTAMP, schema)
    assert 1_699_999_999_000 <= found.oldest <= 1_700_000_000_000 < found.newest


@pytest.mark.long
def test_a_huge_timeline_and_many_owners_come_in_small_steps(
    tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_table, "STEP_BYTES", 20_000)
    monkeypatch.setattr(whole_table, "LISTED", 100)
    table = tiers.table()
    table.put_many([("huge", at // 1_000, b"x" * 100, b"%d" % at) for at in range(4_000)])
    tiers.sink_all(2_000, before=2)
    table.put_many([(f"small-{number}", 0, b"") for number in range(500)])
    asked: list[int] = []

    async def before(_node: str, message: Message) -> None:
        if isinstance(message, AskItems):
            asked.append(len(message.timelines))

    batches = TableDataset(watched(tiers, before)).to_batches()
    first = next(batches)
    ahead = len(asked)
    every = [first, *batches]
    assert len(rows_of(every)) == 4_500
    assert max(batch.nbytes for batch in every) < 3 * 20_000 and max(asked) <= 100 and ahead < len(asked) / 2

    done: list[int] = []
    rows_of(watched(tiers, before).batches(Selection(), lambda buckets, _: done.append(buckets)))
    assert done == sorted(done) and len(set(done)) > 3 and done[-1] == tiers.tiers.client.buckets


@pytest.mark.long
def test_a_scan_asks_no_cache_node_and_loads_no_timeline(tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = fill(tiers, each=300)
    for number in range(3):
        tiers.thread.run(tiers.tiers.storage.stop(number))
        tiers.thread.run(tiers.tiers.storage.start(number))
    tiers.thread.run(tiers.tiers.storage.ready())
    keys = [timeline_key(b"t", owner.encode(), tiers.tiers.client.buckets) for owner in OWNERS]
    cores = [
        service._life_cycle.replica.core
        for service in tiers.tiers.storage.services.values()
        if service._life_cycle.replica
    ]
    nodes: set[str] = set()

    async def before(node: str, _message: Message) -> None:
        nodes.add(node.split("-")[0])

    def loads_nothing(after_s: float) -> bool:
        time.sleep(after_s)
        on_loop(tiers, lambda: [core.timelines.served.pop(key, None) for core in cores for key in keys])
        for selection in Selection(), Selection(oldest=0):
            assert rows_of(watched(tiers, before).batches(selection)) == rows
        return not any(core.timelines.holds(key) for core in cores for key in keys)

    # For a while after a start, the replicas load timelines for their own work. A scan that did would do so each time.
    assert any(loads_nothing(after_s) for after_s in (0, 0.5, 1, 2, 4, 8, 16))
    assert nodes == {"storage", "cold"} and len(cores) == 3


@pytest.mark.long
def test_a_scanner_is_one_scan_and_a_second_read_is_refused_rather_than_empty(tiers: BlockingTiers) -> None:
    tiers.table().put("a", 1, b"x")
    dataset = tiers.table().dataset()
    for _ in range(2):
        scanner = dataset.scanner()
        assert scanner.to_table().num_rows == 1
        with pytest.raises(pa.ArrowInvalid, match="already scanned"):
            scanner.to_table()


def test_errors_and_asyncio(tiers: BlockingTiers, tmp_path: Path) -> None:
    table = tiers.table()
    table.put(b"\xff", 1, b"no text")
    with pytest.raises(InvalidRequest, match="not UTF-8"):
        table.dataset(text=True).to_table()
    with pytest.raises(InvalidRequest, match="ray_dataset"):
        pickle.dumps(table.dataset())
    with pytest.raises(InvalidRequest, match=r"timetier\.connect"):
        table.ray_dataset()

    async def in_a_notebook() -> int:
        return int(table.dataset().count_rows())

    assert virtual_time.run(in_a_notebook()) == 1
    dataset = tiers.thread.run(table.asynchronous.dataset())
    ds.write_dataset(dataset, tmp_path / "out", format="parquet")
    assert ds.dataset(tmp_path / "out").to_table().equals(dataset.to_table())


@pytest.mark.long
def test_the_examples_give_what_the_page_says(tiers: BlockingTiers) -> None:
    page = page_examples.PAGE.read_text()
    page_examples.fill(tiers.table())
    tiers.sink_all(150, before=50 * page_examples.MINUTE_US)
    code = page.split("## Datasets")[1].split("```python\n")[1].split("```")[0]
    page_examples.run_examples(code, moments=tiers.table())
