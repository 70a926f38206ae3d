"""A whole cluster of real actors: start, kill, refuse, restart."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray
from click.testing import CliRunner
from timetier import InvalidRequest, Unavailable
from timetier.actors.client.connection import connect_async
from timetier.actors.control import rebuild
from timetier.actors.control.change_lock import change_lock
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.control.rebuild import is_refused
from timetier.actors.lifecycle.actor_calls import find_actor, running_router, start_actor, wait_until_gone
from timetier.actors.lifecycle.node_lifecycle import wait_until_ready
from timetier.actors.monitoring.status import cluster_status
from timetier.actors.router.sink_jobs import SinkOptions, start_sink
from timetier.actors.router.sink_jobs import _Task as as_task
from timetier.actors.runtime.local_ray import LocalRay
from timetier.cluster.api.connection.cluster_store import ClusterStore
from timetier.cluster.base.status.actors import SERVING_STATES
from timetier.cluster.base.status.job_states import ENDED, FAILED, SUCCEEDED
from timetier.cluster.base.status.nodes import NodeStatus, StartOutcome
from timetier.cluster.base.status.sink_runs import SinkRun
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.operations.router.sink_runs import run_name
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.version import release_facts
from timetier.jobs.commands import dashboard
from timetier.jobs.commands.common import ClusterOptions

from ...helpers.support import waiting  # Ray's workers import this file, and lack the short names of helpers

NODES = ["storage-0-0", "storage-0-1", "storage-0-2", "cache-0-0", "cold-0-0", "cold-0-1", "cold-0-2"]
NAMESPACE = "test-launch"


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    loaded = load_config(None, data_dir=tmp_path_factory.mktemp("launch"))
    return loaded.model_copy(update={"namespace": NAMESPACE})


@pytest.fixture(scope="module")
def module_cluster(ray_session: None, config: Config) -> Iterator[None]:
    yield
    stop_cluster(NAMESPACE)


@pytest.fixture
def cluster(module_cluster: None, config: Config) -> None:
    """The cluster runs and serves; what an earlier test has ended is started again."""
    assert start_cluster(config)["state"] == "serving"


def in_store(work: Callable[[ClusterStore], Any], **options: Any) -> Any:
    async def body() -> Any:
        async with await connect_async(namespace=NAMESPACE, **options) as store:
            return await work(store)

    return asyncio.run(asyncio.wait_for(body(), 600))


def states() -> dict[str, NodeStatus]:
    return {node["node"]: node for node in cluster_status(NAMESPACE)["nodes"]}


until = partial(waiting.until, state=states)


def kill_and_wait(node: str) -> NodeStatus:
    """kill -9 the process of an actor, wait until its successor serves; its status."""
    before = states()[node]["pid"]
    os.kill(before, signal.SIGKILL)
    found: NodeStatus = until(lambda: _successor(node, before), f"{node} is back")
    return found


def _successor(node: str, before: int) -> NodeStatus | None:
    found = states()[node]
    return found if found["state"] in SERVING_STATES and found["pid"] != before else None


def end(*names: str) -> None:
    """End actors as the end of the cluster does it, while the others go on: starting all of them again takes long."""
    handles = [find_actor(name, NAMESPACE) for name in names]
    ray.get([handle.stop.remote() for handle in handles], timeout=300)
    for handle in handles:
        ray.kill(handle, no_restart=True)
    wait_until_gone(NAMESPACE, names, time.monotonic() + 300)


class EndsOnce:
    """An actor that ends when it is first asked whether it serves, as if its machine had been switched off."""

    def __init__(self, mark: Path) -> None:
        self._mark = mark

    def settled(self, timeout_s: float) -> StartOutcome:
        return {**self.status(), "state": "serving"}

    def status(self) -> StartOutcome:
        if not self._mark.exists():
            self._mark.touch()
            os._exit(1)
        return {"state": "refused", "reason": "", **release_facts(), "cluster_id": "c"}


class SleepsOnce:
    """An actor that is busy when it is first asked for its status."""

    def __init__(self) -> None:
        self._asked = 0

    def status(self) -> dict[str, str]:
        self._asked += 1
        if self._asked == 1:
            time.sleep(1.0)
        return {"state": "refused"}


def test_a_busy_node_is_asked_again_whether_it_refuses_its_folder(
    ray_session: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote: Any = ray.remote(SleepsOnce)
    node = remote.options(num_cpus=0).remote()
    ray.get(node.__ray_ready__.remote())
    monkeypatch.setattr(rebuild, "_STATUS_S", 0.1)
    assert is_refused(node, "cold-0-0", time.monotonic() + 300)
    ray.kill(node)


def test_nodes_that_ray_is_restarting_are_waited_for(ray_session: None, tmp_path: Path) -> None:
    remote: Any = ray.remote(EndsOnce)
    node = remote.options(num_cpus=0, max_restarts=-1, max_task_retries=0).remote(tmp_path / "ended")
    told: list[str] = []
    wait_until_ready({"cold-0-0": node}, {}, "c", time.monotonic() + 300, lambda done, total, what: told.append(what))
    assert (tmp_path / "ended").exists()
    assert told[-1] == "cold-0-0 is ready"
    (tmp_path / "ended").unlink()
    assert is_refused(node, "cold-0-0", time.monotonic() + 300)
    assert (tmp_path / "ended").exists()
    ray.kill(node)


def test_starting_twice_leaves_running_actors_alone(cluster: None, config: Config) -> None:
    first = cluster_status(NAMESPACE)
    again = start_cluster(config)
    assert [node["node"] for node in again["nodes"]] == NODES
    assert [node["pid"] for node in again["nodes"]] == [node["pid"] for node in first["nodes"]]
    assert all(node["state"] in SERVING_STATES for node in again["nodes"])


def test_the_dashboard_command_finds_a_cluster_whose_router_does_not_respond(
    ray_session: None, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class BrokenRouter:
        def hello(self) -> None:
            raise OSError("no state")

    router = start_actor(BrokenRouter, "router", namespace)
    try:
        monkeypatch.setattr(ClusterOptions, "enter", lambda _: None)
        monkeypatch.setattr(dashboard, "dashboard_place", lambda _: {"login": "http://here/", "token": "t"})
        result = CliRunner().invoke(dashboard.dashboard, ["--namespace", namespace])
        assert result.exit_code == 0, result.exception
    finally:
        ray.kill(router)


@pytest.mark.parametrize("transport", ["direct", "ray"])
def test_what_is_written_is_read_back_over_each_transport(cluster: None, transport: str) -> None:
    async def work(store: ClusterStore) -> None:
        table = store.table("moments")
        items = [("alice-" + transport, at, f"{at}".encode()) for at in range(1, 301)]
        await table.put_many(items)
        page = await table.timeline("alice-" + transport, limit=300)
        assert [item.value for item in page.items] == [value for _, _, value in reversed(items)]
        item = await table.get("alice-" + transport, 7)
        assert item is not None
        assert item.value == b"7"

    in_store(work, transport=transport)


@pytest.mark.full
def test_a_ray_client_needs_no_open_ports(cluster: None, local_ray: LocalRay) -> None:
    code = (
        "import sys, timetier\n"
        "from timetier.actors.client.ray_transport import RayTransport\n"
        "with timetier.connect(sys.argv[1], namespace=sys.argv[2]) as store:\n"
        "    assert isinstance(store._store.transport.below, RayTransport)\n"
        "    table = store.table('moments')\n"
        "    table.put('outside', 5, b'hello')\n"
        "    print(table.get('outside', 5).value.decode())\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, local_ray.client_address, NAMESPACE], capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout == "hello\n"


@pytest.mark.parametrize("node", ["storage-0-1", "cache-0-0"])
def test_nothing_acknowledged_is_lost_when_an_actor_is_killed_under_load(cluster: None, node: str) -> None:
    async def work(store: ClusterStore) -> tuple[NodeStatus, int]:
        table = store.table("moments")
        acknowledged: list[tuple[str, int]] = []
        stop = asyncio.Event()

        async def write(owner: str) -> None:
            at = 0
            while not stop.is_set():
                at += 1
                await table.put(owner, at, f"{owner}{at}".encode())
                acknowledged.append((owner, at))
                found = await table.get(owner, at)
                assert found is not None, f"{owner} {at} was acknowledged and is not there"

        writers = [asyncio.create_task(write(f"{node}-{number}")) for number in range(8)]
        killed = asyncio.create_task(asyncio.to_thread(kill_and_wait, node))
        await asyncio.wait([killed, *writers], return_when=asyncio.FIRST_COMPLETED)
        stop.set()
        await asyncio.gather(*writers)
        items = await table.get_many(acknowledged)
        for (owner, at), item in zip(acknowledged, items, strict=True):
            assert item is not None, f"{owner} {at} is lost"
            assert item.value == f"{owner}{at}".encode()
        return await killed, len(acknowledged)

    status, written = in_store(work)
    assert written > 0
    if node != "cache-0-0":
        assert status["boot"] >= 2


def test_reads_and_writes_go_on_and_nodes_restart_while_the_router_is_dead(cluster: None, config: Config) -> None:
    async def work(store: ClusterStore) -> None:
        table = store.table("moments")
        await table.put("orphan", 1, b"before")
        ray.kill(ray.get_actor("router", namespace=NAMESPACE), no_restart=True)
        await table.put("orphan", 2, b"without")
        pid = states()["storage-0-2"]["pid"]
        os.kill(pid, signal.SIGKILL)
        await asyncio.to_thread(until, lambda: _successor("storage-0-2", pid), "storage-0-2 is back")
        await table.put("orphan", 3, b"still without")
        assert [item.timestamp for item in (await table.timeline("orphan")).items] == [3, 2, 1]

    in_store(work)
    assert cluster_status(NAMESPACE)["router"]["state"] == "absent"
    epoch = start_cluster(config)["router"]["epoch"]
    assert epoch > 1


@pytest.mark.full
def test_a_replica_without_its_data_and_one_with_an_old_folder_copy_it_from_their_peers(
    cluster: None, config: Config
) -> None:
    in_store(lambda store: store.table("moments").put("kept", 1, b"value"))
    end("storage-0-1")
    folder = Path(config.data_dir) / "storage-0-1"
    aside = folder.with_name("aside")
    folder.rename(aside)

    async def work(store: ClusterStore) -> None:
        table = store.table("moments")
        for at in range(2, 30):
            await table.put("kept", at, b"more")
        assert len((await table.timeline("kept", limit=100)).items) == 29

    try:
        assert start_cluster(config)["state"] == "serving"
        status = states()["storage-0-1"]
        assert status["incarnation"] == 2
        assert "rejoin" not in status
        in_store(work)
        end("storage-0-1")
        shutil.rmtree(folder)
    finally:
        if not folder.exists():
            aside.rename(folder)
    start_cluster(config)
    until(lambda: states()["storage-0-1"].get("incarnation") == 3, "it is a later incarnation")
    until(lambda: states()["storage-0-1"]["state"] == "voting", "it votes again")


def test_nodes_do_not_follow_a_router_that_has_lost_its_state(cluster: None, config: Config, tmp_path: Path) -> None:
    """Neither those that go on meanwhile, nor one that starts after the Router."""
    in_store(lambda store: store.table("moments").put("faithful", 1, b"value"))
    end("router", "storage-0-2")
    RouterState.open(tmp_path, NAMESPACE, config)  # as if it could not see the data, which are on other machines
    kept = Path(config.data_dir) / "router"
    aside = kept.with_name("router-aside")
    kept.rename(aside)
    shutil.copytree(tmp_path / "router", kept)
    try:
        with pytest.raises(Unavailable, match=r"7 of 7 nodes do not serve: .*storage-0-2: it holds data of "):
            start_cluster(config)
    finally:
        end("router")
        shutil.rmtree(kept)
        aside.rename(kept)
    assert start_cluster(config)["state"] == "serving"
    found = in_store(lambda store: store.table("moments").get("faithful", 1))
    assert found.value == b"value"


@pytest.mark.full
@pytest.mark.parametrize("kind", ["job", "task"])
def test_the_sink_runs_and_reports_under_its_id(cluster: None, kind: str) -> None:
    owner = f"ages-{kind}"
    options = SinkOptions(before=100, by_event_time=True, table="commits")

    async def fill(store: ClusterStore) -> None:
        await store.table("commits").put_many([(owner, at, b"v%d" % at) for at in range(200)])

    async def read(store: ClusterStore) -> tuple[list[Any], list[Any]]:
        page = await store.table("commits").timeline(owner, limit=1_000)
        return await store.router_call("runs"), page.items

    in_store(fill)
    # The session's Ray has a dashboard, so a task is started where the Router would do it without one.
    name = run_name(time.time())
    run = start_sink(NAMESPACE, options, name) if kind == "job" else as_task(options.arguments(NAMESPACE, name))
    assert run.kind == kind
    state, reason = until(lambda: (found := run.state())[0] in ENDED and found, "the sink ends")
    assert (state, reason) == (SUCCEEDED, "")
    runs, items = in_store(read)
    report = next(found for found in runs if found["run"] == name)
    assert report["state"] == "succeeded"
    assert report["rows"] == 100
    assert report["blocks"] > 0
    assert [item.value for item in items] == [b"v%d" % at for at in reversed(range(200))]


@pytest.mark.full
def test_a_sink_that_fails_says_why(ray_session: None, namespace: str) -> None:
    run = start_sink(namespace, SinkOptions(), run_name(time.time()))
    state, reason = until(lambda: (found := run.state())[0] in ENDED and found, "the sink ends")
    assert state == FAILED
    assert f"no cluster is running in the Ray namespace '{namespace}'" in reason


def test_a_namespace_without_a_cluster_is_told_with_the_remedy(ray_session: None, namespace: str) -> None:
    with pytest.raises(Unavailable, match=r"no cluster .*: (pass namespace=|start one with `timetier up)"):
        asyncio.run(connect_async(namespace=namespace))


def test_a_router_that_is_being_replaced_is_not_taken_for_a_stopped_cluster(ray_session: None, namespace: str) -> None:
    with pytest.raises(Unavailable, match="start one with `timetier up`"):
        running_router(namespace)
    with change_lock(namespace), pytest.raises(Unavailable, match="the Router is being replaced: try again"):
        running_router(namespace)


@pytest.mark.parametrize("address", ["127.0.0.1:1", "nonsense"])
def test_a_connected_process_is_not_given_the_store_of_another_ray_than_it_names(
    cluster: None, local_ray: LocalRay, address: str
) -> None:
    with pytest.raises(InvalidRequest, match="can use only one"):
        asyncio.run(connect_async(address, namespace=NAMESPACE))
    in_store(lambda store: store.table("moments").get("nobody", 1), address=local_ray.address)


def test_figures_are_exported_as_metrics_with_few_tags(cluster: None) -> None:
    in_store(lambda store: store.table("moments").put("metric", 1, b"value"))
    list_nodes: Any = ray.nodes
    node = list_nodes()[0]
    token = Path(os.environ["RAY_AUTH_TOKEN_PATH"]).read_text().strip()  # asked for from Ray 2.61 on
    url = urllib.request.Request(
        f"http://{node['NodeManagerAddress']}:{node['MetricsExportPort']}/metrics",
        headers={"Authorization": f"Bearer {token}"},
    )

    def exported() -> list[str]:
        with urllib.request.urlopen(url, timeout=300) as answer:
            lines = answer.read().decode().splitlines()
        return [line for line in lines if line.startswith("ray_timetier_") and 'node="storage-0-0"' in line]

    lines = until(exported, "metrics are exported")
    assert all('tier="storage"' in line for line in lines)
    assert not any("metric" in line.partition("{")[2] and 'owner="' in line for line in lines)


@pytest.mark.full
def test_a_restart_of_the_whole_cluster_keeps_everything_ends_no_other_actor_and_sinks_on_the_new_schedule(
    cluster: None, config: Config
) -> None:
    class Other:
        def ping(self) -> str:
            return "here"

    async def write(store: ClusterStore) -> list[int]:
        return await store.table("moments").put_many([(f"u{n % 50}", n, b"v%d" % n) for n in range(2_000)])

    async def read(store: ClusterStore) -> list[Any]:
        return await store.table("moments").get_many([(f"u{n % 50}", n) for n in range(2_000)])

    other: Any = ray.remote(num_cpus=0)(Other).options(name="storage-of-mine", namespace=NAMESPACE).remote()
    assert ray.get(other.ping.remote()) == "here"
    in_store(write)
    known = {run["run"] for run in cluster_status(NAMESPACE)["router"]["runs"]}
    assert sorted([*NODES, "router"]) == stop_cluster(NAMESPACE)
    assert ray.get(other.ping.remote()) == "here"
    ray.kill(other)
    assert cluster_status(NAMESPACE)["state"] == "down"
    (Path(config.data_dir) / "storage-0-0" / "topology.json").write_bytes(b"{")  # only a copy: the Router has it
    sinking = config.model_copy(update={"sink": config.sink.model_copy(update={"every": 1.0})})
    start_cluster(sinking)
    items = in_store(read)
    assert [item.value for item in items] == [b"v%d" % n for n in range(2_000)]

    def later() -> list[SinkRun]:
        runs = cluster_status(NAMESPACE)["router"]["runs"]
        return [run for run in runs if run["run"] not in known and run["state"] == "succeeded"]

    assert until(later, "a scheduled run has succeeded")
    stop_cluster(NAMESPACE)
