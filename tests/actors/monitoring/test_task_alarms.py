"""Each background task that fails has an alarm. The tasks are taken from the runners, so none can be forgotten."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray
from clusters.storage_cluster import StorageCluster
from on_ray import gateway_calls
from support import virtual_time
from support.statuses import actor_status, advice_on, said
from support.topologies import small_topology
from support.waiting import until
from timetier.actors.control.gateways import start_gateways
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.lifecycle.actor_calls import call_actor, find_actor, running_actors, start_actor
from timetier.actors.monitoring.alarms import alarms_of, count_by_kind
from timetier.actors.monitoring.status import assess, cluster_status
from timetier.actors.nodes.router_watch import watch_router
from timetier.actors.runtime.actor_classes import _Reporting
from timetier.actors.runtime.names import BLOCK_MOVER
from timetier.actors.scaling.block_mover import BlockMover
from timetier.actors.scaling.bucket_mover import start_bucket_mover
from timetier.actors.web.dashboard import start_dashboard
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.base.status.summary import headline
from timetier.cluster.base.status.tasks import TaskStatus
from timetier.cluster.base.support import task_runner
from timetier.cluster.base.support.task_runner import Attempt, TaskRunner
from timetier.cluster.model.config.model import CacheRange, load_config
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.jobs.commands.status import status_text

ROUTER = actor_status("router")


def task(state: str) -> TaskStatus:
    return TaskStatus(
        name="work", state=state, reason="why", succeeded_s_ago=None, last_error="an error", last_error_s_ago=2.0
    )


def subjects(found: ClusterStatus) -> set[str]:
    return {alarm["actor"] for alarm in found["alarms"] if alarm["actor"].startswith("task ")}


@pytest.mark.parametrize("in_object_store", [False, True])
@pytest.mark.medium
def test_each_task_of_a_service_fails_in_turn_and_has_its_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, in_object_store: bool
) -> None:
    started: list[str] = []
    broken: set[str] = set()
    repeat = TaskRunner.repeat

    def breakable(runner: TaskRunner, name: str, attempt: Attempt, **options: Any) -> None:
        subject = f"task {runner._owner}/{name}"

        async def attempt_or_fail() -> float | None:
            if subject in broken:
                raise KeyError(subject)
            pause_s = await attempt()
            return None if pause_s is None else min(pause_s, 1.0)  # some pause for days

        started.append(subject)
        repeat(runner, name, attempt_or_fail, **{**options, "after_s": min(options.get("after_s", 0.0), 1.0)})

    async def body() -> None:
        cluster = StorageCluster(tmp_path)
        async with cluster.use_object_store() if in_object_store else cluster:
            await cluster.start_cold_nodes()
            await cluster.start_cache_node("cache-0-0")

            def status() -> ClusterStatus:
                nodes = [actor_status(name, **{**one.status(), "native": True}) for name, one in cluster.nodes.items()]
                return assess(ROUTER, nodes, None, cluster.topology)

            tier = "cold" if in_object_store else ""
            in_turn = [subject for subject in started if "-0-0/" in subject and subject.startswith(f"task {tier}")]
            assert len(in_turn) >= (2 if in_object_store else 12)
            for subject in in_turn:
                assert headline(status()).startswith("All is well")
                broken.add(subject)
                await until_alarms(status, {subject})
                assert f"ALARM {subject}: has failed" in status_text(status())
                assert sum("Traceback" in text and repr(subject) in text for text in caplog.messages) == 1
                broken.clear()
                await until_alarms(status, set())

    monkeypatch.setattr(TaskRunner, "repeat", breakable)
    monkeypatch.setattr(task_runner, "FAILING_S", 0.0)
    monkeypatch.setattr(task_runner, "FAILING_ATTEMPTS", 1)
    virtual_time.run(body())


async def until_alarms(status: Callable[[], ClusterStatus], expected: set[str]) -> None:
    async with asyncio.timeout(600):
        while subjects(status()) != expected:  # noqa: ASYNC110 (there is no event)
            await asyncio.sleep(0.5)


@pytest.mark.full
def test_every_runner_in_every_actor_reaches_the_status(ray_session: None, namespace: str, tmp_path: Path) -> None:
    def break_tasks(_actor: object) -> list[str]:
        """Replace the work of each task of this process by a bug. Return their names."""

        async def bug() -> None:
            raise KeyError("x")

        task_runner.FAILING_S, task_runner.FAILING_ATTEMPTS = 0.0, 1
        gc.unfreeze()  # else the objects of its start are not listed
        names = []
        for runner in [one for one in gc.get_objects() if type(one) is TaskRunner]:
            for name, one in list(runner._repeated.items()):
                one.running.get_loop().call_soon_threadsafe(runner.repeat, name, bug)
                names.append(name)
        return names

    class BusyBlockMover(BlockMover, _Reporting):  # only the classes of the package get the latter by themselves
        async def _move(self, store: Any) -> bool:
            return True  # or the actor would end

    def watch_as_in_a_zone(node: Any) -> None:
        node._loop.call_soon_threadsafe(watch_router, node._tasks, node._router, namespace)

    config = load_config(None, data_dir=tmp_path)
    changes = {
        "storage": {"replicas": 1},
        "cold": {"replicas": 1},
        "cache": {"nodes": CacheRange(min=1, max=2)},
        "gateway": {"count": 1, "port": 0},
        "dashboard": {"port": 0},
    }
    parts = {name: getattr(config, name).model_copy(update=update) for name, update in changes.items()}
    with contextlib.ExitStack() as stack:
        stack.callback(stop_cluster, namespace)
        assert start_cluster(config.model_copy(update={"namespace": namespace, **parts}))["state"] == "serving"
        dashboard = start_dashboard(namespace)
        (gateway,) = start_gateways(namespace)
        ray.get(dashboard.place.remote(), timeout=300)

        # Tasks that run only while there is a move, a zone or a stream.
        assert call_actor(start_bucket_mover(namespace), "expect", "an order", 3_600)
        call_actor(start_actor(BusyBlockMover, BLOCK_MOVER, namespace, namespace, max_concurrency=100), "status")
        ray.get(find_actor("storage-0-0", namespace).__ray_call__.remote(watch_as_in_a_zone), timeout=300)
        stack.enter_context(gateway_calls.open_stream(gateway["url"], gateway_calls.new_token(namespace))).readline()
        assert subjects(cluster_status(namespace)) == set()
        expected: set[str] = set()
        for actor in running_actors(namespace):
            names = ray.get(find_actor(actor, namespace).__ray_call__.remote(break_tasks), timeout=300)
            expected |= {f"task {actor}/{name}" for name in names}
        kinds = {subject.removeprefix("task ").split("/")[0].split("-")[0] for subject in expected}
        assert kinds == {"router", "storage", "cache", "cold", "gateway", "autoscaler", "dashboard", "mover", "block"}
        assert {"move", "router-watch", "token-watch"} <= {subject.split("/")[1] for subject in expected}

        def differing() -> set[str]:
            return subjects(cluster_status(namespace)) ^ expected

        until(lambda: not differing(), "an alarm for each task", 120, state=differing)


@pytest.mark.parametrize("state", ["ok", "waiting", "retrying", "failing", "hanging", "overdue"])
def test_only_lasting_trouble_is_an_alarm_with_advice_and_a_metric(state: str) -> None:
    found = assess(actor_status("router", tasks=[task(state)]), [], None, None)
    is_alarm = state in ("failing", "hanging", "overdue")
    assert said(found["alarms"]) == [("task router/work", "why")] * is_alarm
    assert count_by_kind(found["alarms"])["task"] == is_alarm
    assert ("timetier logs" in advice_on("task router/work", found)) == is_alarm
    assert ("2 seconds ago: an error" in status_text(found)) == (state not in ("ok", "waiting"))
    assert "2 seconds ago: an error" in status_text(found, tasks=True)


@pytest.mark.parametrize(
    ("peer", "rebalancing"),
    [
        ({"state": "unreachable"}, None),
        ({"state": "learning"}, None),
        ({"uptime_s": 5.0}, None),
        ({"takes_writes": False}, None),
        ({"alarms": ["the object store is away"]}, None),
        ({}, Rebalancing(1, 1, 2)),
    ],
)
def test_a_wait_that_the_cluster_explains_is_no_alarm_but_a_bug_is(
    peer: dict[str, Any], rebalancing: Rebalancing | None
) -> None:
    for state, expected in (("overdue", set()), ("failing", {"task storage-0-0/work"})):
        nodes = [actor_status("storage-0-0", tasks=[task(state)]), actor_status("storage-0-1", **peer)]
        assert subjects(assess(ROUTER, nodes, None, small_topology(buckets=128, rebalancing=rebalancing))) == expected


@pytest.mark.parametrize(("sink", "expected"), [("run 7 failed", ["sink", "erasure cold"]), ("late", ["erasure cold"])])
def test_late_erasure_of_cold_files_has_one_alarm_of_its_own(sink: str, expected: list[str]) -> None:
    found = alarms_of(actor_status("router", sink={"alarm": sink, "erasure_alarm": "late"}), [])
    assert [alarm["actor"] for alarm in found] == expected
    assert count_by_kind(found)["erasure"] == 1
