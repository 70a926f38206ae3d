"""The clients and jobs of chaos, without Ray and faults: they make every public call, and notice wrong results."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import msgspec
import pyarrow.dataset as ds
import pytest
from support.waiting import until
from timetier import Change, LargeValues, OnceKey, Store, Table, Work

from ..simulation.histories.history import load_history
from ..simulation.histories.linearizability import check_history
from . import balancer, client
from .calls import Calls, public_calls
from .follower import Follower
from .in_process import InProcessSystem
from .jobs import Jobs
from .notices import Notices
from .scenarios import consumers, datasets, items, keys, stores, tables
from .scenarios.context import Context
from .scenarios.runner import Scenario, scenario_names
from .workload import has_gaps

NEED_RAY = {"Table.ray_dataset", "Table.cold_ray_dataset", "TableSink"}  # a real run fails without these, too


@pytest.mark.filterwarnings("ignore:.*expire")  # a slow write of an item that has only seconds left
def test_chaos_makes_every_public_call_directly_and_over_http(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # All threads share one interpreter, so the nodes would take themselves for overloaded, and slow the jobs down.
    monkeypatch.setattr("timetier.cluster.support.throttle.LEAST_SHARE", 1.0)
    # No gateway hangs here, but on a slow machine megabytes take long, and each retry would begin them again.
    monkeypatch.setattr(balancer, "_LONG_PATIENCE_S", 120.0)
    # One round of each scenario is enough. On a slow machine, further ones make tables faster than the jobs pass them.
    Notices(tmp_path).post("pace", 0.01)
    with closing(InProcessSystem(tmp_path)) as system, Store.open(system.connect) as store:
        monkeypatch.setattr("timetier.actors.client.connection.connect_async", system.connect)
        task = partial(client.Task, str(tmp_path), seed=1, namespace="n", started_at=time.monotonic(), per_second=1000)
        tasks = [
            task("direct", scenarios=[name for name in scenario_names(False) if name != "ray_datasets"], ballast=20),
            task("http", scenarios=scenario_names(True), gateways=[system.url], token=system.token),
        ]
        jobs = Jobs(system, store, print)
        work_until_all_is_done(tasks, jobs)

    direct, http = (msgspec.json.decode(one.summary.read_bytes(), type=client.Summary) for one in tasks)
    assert direct.wrong + http.wrong + jobs.wrong == []
    assert public_calls() - set(direct.calls) == NEED_RAY, "add the others to a scenario, with a check"
    assert public_calls() - set(http.calls) == set(), "add them to a scenario, with a check"
    history = load_history([one.history for one in tasks])
    history += jobs.backups_as_reads({operation.timeline for operation in history})
    checked = check_history(history, has_gaps=has_gaps)
    assert checked.ok, checked


def work_until_all_is_done(tasks: list[client.Task], jobs: Jobs) -> None:
    ended = threading.Event()
    progress = {task.client: client.Progress(unfinished=["its start"]) for task in tasks}

    def unfinished() -> list[str]:
        return [*jobs.unfinished, *(name for told in progress.values() for name in told.unfinished)]

    with ThreadPoolExecutor(len(tasks) + 1) as pool:
        running = [pool.submit(jobs.repeat, ended, 0.5)]
        for task in tasks:
            tell = partial(progress.__setitem__, task.client)
            running.append(pool.submit(asyncio.run, client.run(task, ended, tell)))
        try:
            until(
                lambda: not unfinished() or any(one.done() for one in running),
                "all is done once",
                900,
                state=unfinished,
            )
        finally:
            ended.set()
    for one in running:
        one.result()


def test_a_new_method_is_a_public_call(monkeypatch: pytest.MonkeyPatch) -> None:
    before = public_calls()
    assert {"connect", "Store.drop_table", "TypedTable.feed", "LargeValues.get", "Batch.clear", "Watch.close"} < before
    monkeypatch.setattr(Table, "rename", lambda self: None, raising=False)
    assert public_calls() - before == {"Table.rename"}


@pytest.mark.parametrize("version", [1, 3], ids=["twice", "left out"])
def test_a_follower_notices_a_wrong_version(version: int) -> None:
    follower = Follower()
    follower.take(Change("a", 1, "put", 0, b"", b"value"))
    with pytest.raises(AssertionError, match="after 1 come"):
        follower.take(Change("a", version, "put", 0, b"", b"value"))


# ---------------------------------------------------------------- planted wrong results


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessSystem]:
    with closing(InProcessSystem(tmp_path_factory.mktemp("chaos"))) as started:
        yield started


PLANTED: list[tuple[Scenario, type, str, Callable[[Any], object], str]] = [
    (items.plain_values, Table, "put", lambda version: version + 1, "version of"),
    (items.plain_values, Table, "pop", lambda item: None, "pop of"),
    (items.typed_values, Table, "feed", lambda feed: feed._replace(items=feed.items[1:]), "feed of"),
    (items.large_values, LargeValues, "get", lambda item: item._replace(value=item.value[:-1]), "get of"),
    (items.whole_values, Table, "get_many", lambda found: [None] * len(found), "get_many in"),
    (tables.changes, Table, "changes", lambda page: page._replace(changed=[]), "told by changes"),
    (consumers.answering_workers, Work, "key", lambda key: OnceKey(uuid4()), "answers in"),
    (tables.list_and_drop, Table, "owners", lambda page: page._replace(next=None), "owners of"),
    (tables.list_and_drop, Store, "tables", lambda found: [one._replace(policy=None) for one in found], "policy of"),
    (tables.copy_and_append, Table, "append", lambda place: place._replace(id=b"same"), "has replaced"),
    (tables.idle_timelines, Table, "count", lambda count: count + 1, "which is in use"),
    (tables.expiring_items, Table, "timeline", lambda page: page._replace(items=page.items[:1]), "expired early"),
    (datasets.arrow_datasets, Table, "dataset", lambda found: ds.dataset(found.to_table()[1:]), "dataset of"),
    (stores.inspection, Store, "status", lambda status: {**status, "tables": []}, "lists the tables"),
]


@pytest.mark.parametrize(("scenario", "kind", "call", "spoil", "told"), PLANTED, ids=[one[2] for one in PLANTED])
def test_a_scenario_notices_a_wrong_result(
    system: InProcessSystem,
    monkeypatch: pytest.MonkeyPatch,
    scenario: Scenario,
    kind: type,
    call: str,
    spoil: Callable[[Any], object],
    told: str,
) -> None:
    right = getattr(kind, call)
    monkeypatch.setattr(kind, call, lambda *arguments, **options: spoil(right(*arguments, **options)))
    monkeypatch.setattr(Context, "wait_for_sink", lambda self: None)
    calls = Calls()
    with Store.open(system.connect) as store, pytest.raises(AssertionError, match=told):
        scenario(Context(calls.counted(store), calls, {}, Notices(system.folder), call, Random(1), ballast=0))


def test_a_scenario_notices_that_a_key_is_ignored(system: InProcessSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    append = Table.append
    monkeypatch.setattr(Table, "append", lambda *arguments, idempotency_key: append(*arguments))
    with Store.open(system.connect) as store, pytest.raises(AssertionError, match="answer to append"):
        keys.repeated_job(Context(store, Calls(), {}, Notices(system.folder), "keys", Random(1), ballast=0))


def test_a_purge_that_erases_nothing_is_noticed(system: InProcessSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "sink", lambda purge: {"state": "succeeded"})
    with Store.open(system.connect) as store:
        jobs = Jobs(system, store, print)
        jobs.run("purge")
    (told,) = jobs.wrong
    assert "a deleted value is still in" in told
