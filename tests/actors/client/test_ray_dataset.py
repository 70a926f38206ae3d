"""A table, or its cold data, as a Ray dataset: read tasks connect by themselves and find every live row."""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import random
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
import ray
from ray.data import DataContext
from ray.data.datatype import DataType
from ray.data.expressions import col, udf
from servers.faulty_proxy import Proxy
from servers.minio_server import Minio
from support.open_formats import in_order, readers, rows_of_file, sample_of
from support.page_examples import examples, fill, run_examples
from support.waiting import until
from timetier import Put, Store, connect
from timetier.actors.client import ray_dataset
from timetier.actors.client.journal_actor import JournalActor
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.router.sink_jobs import SinkOptions
from timetier.cluster.access.datasets.table_data import live_data_of
from timetier.cluster.access.requests.single_calls import write_one
from timetier.cluster.access.requests.write_requests import wipe_of
from timetier.cluster.api.client.table import access_to
from timetier.cluster.base.status.job_states import SUCCEEDED
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import load_config
from timetier.cluster.model.keys import timeline_key
from timetier.jobs.commands.sink import follow_sink
from timetier.jobs.loading.load import load_file
from timetier.jobs.sample import SAMPLE_COLUMNS, SAMPLE_TABLE

NAMESPACE = "test-cold-ray"
ROWS = 10_000


@pytest.fixture(scope="module")
def store(ray_session: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    config = load_config(None, data_dir=tmp_path_factory.mktemp("ray"))
    start_cluster(config.model_copy(update={"namespace": NAMESPACE, "buckets": 64}))
    with connect(namespace=NAMESPACE) as opened:
        yield opened
    stop_cluster(NAMESPACE)


def sink_all(table: str, rows: int, namespace: str = NAMESPACE) -> None:
    options = SinkOptions(before=1 << 62, by_event_time=True, table=table)
    sunk = runs = 0
    while sunk < rows:
        assert runs < 5, f"{sunk} of {rows} rows sank"
        found = asyncio.run(follow_sink(namespace, options, lambda done, total: None))
        assert found["state"] == SUCCEEDED, found["reason"]
        sunk, runs = sunk + found["rows"], runs + 1


@pytest.mark.full
def test_ray_data_reads_what_was_loaded_less_what_was_deleted_since(store: Store, tmp_path: Path) -> None:
    path = sample_of(tmp_path, ROWS)
    table = store.table(SAMPLE_TABLE)
    assert load_file(table, path, SAMPLE_COLUMNS).loaded == ROWS
    sink_all(SAMPLE_TABLE, ROWS)
    expected = rows_of_file(path)
    assert expected.num_rows == ROWS and in_order(readers(table)["ray"]()).equals(expected)

    first = expected.slice(0, 1).to_pylist()[0]
    table.delete(first["owner"], first["timestamp"], id=first["id"])
    dataset = table.cold_ray_dataset(text=True, times=True, parallelism=3)
    assert dataset.count() == ROWS - 1
    assert str(dataset.schema().base_schema.field("owner").type) == "string"

    data = store.run(live_data_of(access_to(table.asynchronous), text=False, times=False))
    assert pickle.loads(pickle.dumps(data)).fragments == data.fragments
    with pytest.raises(InvalidRequest, match="parallelism=0"):
        table.cold_ray_dataset(parallelism=0)


@pytest.mark.full
def test_ray_data_reads_all_tiers_anew_each_time(store: Store, tmp_path: Path, ray_folder: Path) -> None:
    table = store.table("whole")
    start = 1_700_000_000_000_000
    table.write((f"owner-{number % 40}", start + number * 3_600_000_000, b"%d" % number) for number in range(1_000))
    options = SinkOptions(before=start + 500 * 3_600_000_000, by_event_time=True, table=table.name)
    assert asyncio.run(follow_sink(NAMESPACE, options, lambda done, total: None))["rows"] == 500

    file = tmp_path / "export.parquet"
    command = [sys.executable, "-c", "from timetier.jobs.command_line import main; main()", "export", table.name]
    subprocess.run([*command, file, "--namespace", NAMESPACE, "--data-dir", ray_folder], check=True)
    assert pq.read_metadata(file).num_rows == 1_000
    batches = table.ray_dataset(parallelism=2).iter_batches(batch_size=None, batch_format="pyarrow")
    assert sum(map(len, batches)) == 1_000

    dataset = table.ray_dataset(text=True, parallelism=3)
    assert len(dataset.take_all()) == 1_000
    table.delete_timeline(table.owners(limit=1).owners[0].owner)
    expected = in_order(table.dataset().to_table())
    assert in_order(pa.Table.from_pylist(dataset.take_all())).equals(expected) and len(expected) < 1_000


@pytest.mark.full
def test_a_small_table_is_read_by_few_tasks(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    table, tasks, bound = store.table("small"), list[range](), ray_dataset._bound
    table.write((f"owner-{number}", datetime.now(UTC), b"v") for number in range(50))
    monkeypatch.setattr(ray_dataset, "_bound", lambda read, part: (tasks.append(part), bound(read, part))[1])  # type: ignore[func-returns-value]
    dataset = table.ray_dataset()
    tasks.clear()
    assert len(dataset.take_all()) == 50
    assert len(set(tasks)) <= 2 * ray.cluster_resources()["CPU"] + 1  # Ray asks for one more, to learn the columns


def test_filters_skip_items_and_may_call_functions(store: Store) -> None:
    as_expression: Any = udf(return_dtype=DataType.from_arrow(pa.bool_()))
    is_even = as_expression(lambda values: pc.ends_with(values, "2"))
    table, now = store.table("filtered"), datetime.now(UTC)
    table.write((owner, now, b"%d" % number, number) for owner in ("alice", "bob") for number in (1, 2))

    def found(condition: Any) -> list[tuple[str, bytes]]:
        rows = table.ray_dataset(text=True, parallelism=1).filter(expr=condition).take_all()
        return sorted((row["owner"], row["value"]) for row in rows)

    is_bob, even = col("owner") == "bob", is_even(col("value"))
    assert found(is_bob | even) == [("alice", b"2"), ("bob", b"1"), ("bob", b"2")]
    table.put(b"\xff", now, b"a task that read this owner as text would fail")
    assert found(is_bob & even) == [("bob", b"2")]

    renamed = table.ray_dataset(parallelism=1).select_columns(["owner", "value"]).rename_columns({"owner": "who"})
    assert renamed.filter(expr=col("who") == b"bob").select_columns(["who"]).take_all() == [{"who": b"bob"}] * 2


@pytest.mark.full
def test_large_values_are_whole_and_only_read_if_asked_for(store: Store) -> None:
    table, values = store.table("large"), [b"x" * (2 << 20) + b"end", b"small"]
    table.write(Put("a", datetime.now(UTC), value, value[:1]) for value in values)
    sink_all("large", 2)
    datasets = table.ray_dataset(parallelism=1), table.cold_ray_dataset(parallelism=1)
    for items in datasets:
        renamed = items.select_columns(["value"]).rename_columns({"value": "body"})
        assert {row["body"] for row in renamed.take_all()} == set(values)
        first = min(row["written"] for row in items.select_columns(["written"]).take_all())
        assert [items.filter(expr=one).count() for one in (col("written") >= first, col("written") < first)] == [2, 0]
        assert items.filter(expr=col("value") == values[0]).select_columns(["owner"]).take_all() == [{"owner": b"a"}]
    access = access_to(table.asynchronous)
    without_parts = wipe_of(timeline_key(b"large+", b"a", access.view.routing.topology.buckets), -1)
    store.run(drive(write_one(access.view, without_parts, 60), access.transport))
    for items in datasets:
        assert items.select_columns(["owner"]).take_all() == [{"owner": b"a"}] * 2
        assert items.count() == 2


@pytest.mark.full
@pytest.mark.parametrize("accident", ["error", "death"])
def test_a_repeated_task_gives_the_same_rows_though_the_table_has_changed(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, accident: str
) -> None:
    table, now = store.table(f"repeated-after-{accident}"), datetime.now(UTC)
    keys = sorted((f"o{owner}", b"%d" % number) for owner in range(40) for number in range(5))
    table.write(Put(owner, now, bytes(2_000), item_id) for owner, item_id in keys)
    monkeypatch.setattr(DataContext.get_current(), "target_max_block_size", 32 << 10)
    if accident == "error":
        monkeypatch.setattr(DataContext.get_current(), "retried_map_errors", True)
        monkeypatch.setattr(DataContext.get_current(), "max_map_retries", 1)
    seen = []

    def fail_once(row: dict[str, Any]) -> dict[str, Any]:
        seen.append(row["owner"])
        if len(seen) == 100 and not (tmp_path / "failed").exists():
            (tmp_path / "failed").touch()
            table.delete_timeline(seen[0])
            if accident == "death":
                os._exit(1)
            raise ConnectionError("busy")
        return row

    earlier = journals()
    dataset = table.ray_dataset(text=True, parallelism=1).map(fail_once)
    assert sorted((row["owner"], row["id"]) for row in dataset.take_all()) == keys
    assert (tmp_path / "failed").exists()
    (journal,) = journals().keys() - earlier.keys()
    del dataset

    def has_ended() -> bool:
        gc.collect()
        return journals()[journal] == "DEAD"

    until(has_ended)


def test_a_lost_journal_is_an_error_and_not_an_empty_journal(ray_session: None) -> None:
    journal = JournalActor()
    assert journal.find(0) is None
    ray.kill(journal._actor, no_restart=False)
    with pytest.raises(Unavailable, match="run the job again"):
        until(lambda: journal.find(0))


def journals() -> dict[str, str]:
    """Return the states of all actors that were started as journals."""
    state: Any = ray._private.state
    return {key: one["State"] for key, one in state.actors().items() if one["ActorClassName"] == "ReadJournal"}


@pytest.mark.full
def test_the_examples_with_ray_give_what_the_page_says(store: Store) -> None:
    moments = store.table("moments")
    sink_all("moments", fill(moments))
    moments.delete("carol", 0)
    run_examples(examples(ray=True), moments=moments)


@pytest.mark.full
def test_tasks_read_ranges_of_objects_themselves(
    ray_session: None, namespace: str, minio: Minio, minio_proxy: Proxy, tmp_path: Path
) -> None:
    config = load_config(None, data_dir=tmp_path)
    place = {"url": minio.new_url(), "endpoint": minio_proxy.endpoint, "region": minio.region}
    cold = config.cold.model_copy(update=place)
    start_cluster(config.model_copy(update={"namespace": namespace, "buckets": 64, "cold": cold}))
    try:
        with connect(namespace=namespace) as store:
            table, choose = store.table("large"), random.Random(1)
            written = {(b"owner-%d" % (at % 20), at): choose.randbytes(50_000) for at in range(400)}
            items = [(*where, value) for where, value in written.items()]
            for start in range(0, len(items), 40):
                table.put_many(items[start : start + 40])
            sink_all("large", len(written), namespace)
            dataset = table.cold_ray_dataset(parallelism=3)
            before = gets_of_nodes(store)
            minio_proxy.reset_counts()
            found = dataset.take_all()
            assert len(found) == len(written) and {(r["owner"], r["timestamp"]): r["value"] for r in found} == written
            size = sum(map(len, written.values()))
            # On a slow machine a task stops waiting for its first range, and a node reads that again.
            of_tasks = minio_proxy.requests["GET"] - (gets_of_nodes(store) - before)
            assert 0 < of_tasks <= 2 * size / (8 << 20)
    finally:
        stop_cluster(namespace)


def gets_of_nodes(store: Store) -> int:
    nodes = store.status()["nodes"]
    return sum(node["object_store"]["requests"]["get"] for name, node in nodes.items() if name.startswith("cold-"))
