"""The Router: what it remembers, what it refuses, and the real actor."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest
import ray
from fakes.small_disk import small_disk
from support.waiting import wait_for
from timetier.actors.nodes.cold import are_mounted
from timetier.actors.router import removals, startup
from timetier.actors.router.actor import Router
from timetier.actors.router.stub import RouterStub
from timetier.cluster.base.support.task_runner import TaskRunner
from timetier.cluster.errors import ConfigError, InvalidRequest, TimeTierError, Unavailable
from timetier.cluster.infra.folders.folder_identity import Refused, open_identity
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.model.config.placement import NodePlace
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.operations.router import long_polls
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.operations.router.state.sink_history import MAX_RUNS


def open_state(folder: Path, config: Config | None = None) -> RouterState:
    return RouterState.open(folder, "ns", config)


def test_a_restarted_router_knows_what_it_knew(tmp_path: Path) -> None:
    first = open_state(tmp_path)
    address = Address(
        "storage-0-1", host="h", unix_path="/run/x", tcp_host="127.0.0.1", tcp_port=7, actor="storage-0-1"
    )
    assert first.nodes.register(address)
    assert first.nodes.may_format("storage-0-1")
    first.nodes.formatted("storage-0-1")
    first.sink.report_run({"run": "r1", "state": "done", "rows": 12})

    again = open_state(tmp_path)
    assert again.topology() == first.topology()
    assert again.topology().addresses == {"storage-0-1": address}
    assert len(bytes.fromhex(again.topology().secret)) == 32
    assert again.nodes.folders == {"storage-0-1": "formatted"}
    assert again.sink.runs[0]["rows"] == 12
    assert again.config == first.config


def test_the_secret_is_readable_by_its_owner_only(tmp_path: Path) -> None:
    open_state(tmp_path)
    assert (tmp_path / "router" / "state.json").stat().st_mode & 0o777 == 0o600


def test_the_epoch_grows_only_when_an_address_changed(tmp_path: Path) -> None:
    state = open_state(tmp_path)
    before = state.epoch
    assert state.nodes.register(Address("cache-0-0", tcp_port=1))
    assert not state.nodes.register(Address("cache-0-0", tcp_port=1))
    assert state.epoch == before + 1
    assert state.nodes.register(Address("cache-0-0", tcp_port=2))
    assert state.epoch == before + 2


def test_an_epoch_that_somebody_has_seen_is_never_reused(tmp_path: Path) -> None:
    state = open_state(tmp_path)
    state.lift_epoch(41)
    assert open_state(tmp_path).epoch == 42


def test_a_node_may_format_until_it_has_reported_that_it_did(tmp_path: Path) -> None:
    state = open_state(tmp_path)
    assert state.nodes.may_format("cold-0-2")
    assert open_state(tmp_path).nodes.may_format("cold-0-2")
    state.nodes.formatted("cold-0-2")
    assert not state.nodes.may_format("cold-0-2")
    assert not open_state(tmp_path).nodes.may_format("cold-0-2")


def test_a_cold_node_that_was_lost_may_begin_again_once(tmp_path: Path) -> None:
    state = open_state(tmp_path)
    state.nodes.may_format("cold-0-1")
    state.nodes.lose("cold-0-1")
    assert not state.nodes.is_lost("cold-0-1"), "it was never formatted, so it may format anyhow"
    state.nodes.formatted("cold-0-1")
    state.nodes.lose("cold-0-1")
    assert open_state(tmp_path).nodes.is_lost("cold-0-1")
    assert not state.nodes.may_format("cold-0-1"), "it begins as one that copies, not as a fresh one"
    state.nodes.formatted("cold-0-1")
    assert not open_state(tmp_path).nodes.is_lost("cold-0-1")
    with pytest.raises(InvalidRequest, match="not a cold node"):
        state.nodes.lose("storage-0-1")


def test_only_a_mounted_file_system_proves_that_an_empty_folder_is_no_unmounted_disk(tmp_path: Path) -> None:
    assert are_mounted([Path("/proc")])
    assert not are_mounted([tmp_path])
    assert not are_mounted([Path("/proc"), tmp_path / "not there"])


@pytest.mark.parametrize("node", ["storage-0-3", "cache-1-0", "nobody", ""])
def test_nodes_outside_the_shape_are_refused(tmp_path: Path, node: str) -> None:
    state = open_state(tmp_path)
    for ask in (
        lambda: state.nodes.may_format(node),
        lambda: state.nodes.formatted(node),
        lambda: state.nodes.register(Address(node)),
    ):
        with pytest.raises(InvalidRequest, match="no node"):
            ask()


def test_a_damaged_state_is_refused_and_never_replaced(tmp_path: Path) -> None:
    open_state(tmp_path)
    path = tmp_path / "router" / "state.json"
    good = path.read_bytes()
    for bad in (b"", good[:-9], good.replace(b'"epoch":1', b'"epoch":2'), b"{}", good.replace(b"state", b"stata", 1)):
        path.write_bytes(bad)
        with pytest.raises(Refused, match="damaged"):
            open_state(tmp_path)
        assert path.read_bytes() == bad


@pytest.mark.parametrize("damage", ["missing", "flipped", "another"])
def test_a_cluster_is_refused_without_the_map_that_it_was_created_with(tmp_path: Path, damage: str) -> None:
    open_state(tmp_path)
    path = tmp_path / "router" / "static.map"
    content = bytearray(path.read_bytes())
    if damage == "missing":
        path.unlink()
    elif damage == "flipped":
        content[-1] ^= 1
        path.write_bytes(content)
    else:
        path.write_bytes(load_map(512).to_bytes())
    with pytest.raises(Refused, match=r"static\.map"):
        open_state(tmp_path)


def test_a_cluster_does_not_begin_on_data_of_another_one(tmp_path: Path) -> None:
    open_identity(tmp_path / "storage-0-0", "c", "storage-0-0", may_format=True).close()
    with pytest.raises(Refused, match="storage-0-0"):
        open_state(tmp_path)
    assert not (tmp_path / "router").exists()


def test_a_folder_belongs_to_one_namespace(tmp_path: Path) -> None:
    open_state(tmp_path)
    with pytest.raises(Refused, match="namespace 'ns'"):
        RouterState.open(tmp_path, "other", None)


def test_policies_may_change_but_the_shape_may_not(tmp_path: Path) -> None:
    config = load_config(None, data_dir=tmp_path).model_copy(update={"namespace": "ns"})
    state = open_state(tmp_path, config)
    longer = Config.model_validate({**json.loads(config.to_json()), "tables": {"chats": {"cold_after": "9d"}}})
    changed = open_state(tmp_path, longer)
    assert changed.epoch == state.epoch + 1
    assert list(changed.topology().tables) == ["chats"]
    other = Config.model_validate({**json.loads(config.to_json()), "buckets": 2048})
    with pytest.raises(Refused, match="buckets=2048"):
        open_state(tmp_path, other)
    assert list(open_state(tmp_path).topology().tables) == ["chats"]


def zoned(folder: Path, **options: Any) -> Config:
    loaded = load_config(None, data_dir=folder).model_copy(update={"namespace": "ns"})
    return Config.model_validate({**json.loads(loaded.to_json()), "zones": options})


def test_a_cluster_begins_only_where_all_its_nodes_have_a_place(tmp_path: Path) -> None:
    config = zoned(tmp_path, names=["a", "b", "c"])
    with pytest.raises(ConfigError, match="zone 'c'"):
        RouterState.open(tmp_path, "ns", config, [NodePlace("a"), NodePlace("b")])
    assert not (tmp_path / "router").exists(), "so the configuration can still be another one"
    state = RouterState.open(tmp_path, "ns", config, [NodePlace("a"), NodePlace("b"), NodePlace("c")])
    assert {node: place.zone for node, place in state.nodes.places.items() if node.startswith("storage")} == {
        "storage-0-0": "a",
        "storage-0-1": "b",
        "storage-0-2": "c",
    }


def test_a_node_stays_where_it_was_placed_across_restarts_and_changes(tmp_path: Path) -> None:
    config = zoned(tmp_path, names=["a", "b", "c"], host_label="host")
    machines = [NodePlace(zone, f"{zone}2") for zone in "abc"]
    first = RouterState.open(tmp_path, "ns", config, machines)
    assert first.nodes.places["storage-0-1"] == NodePlace("b", "b2")
    assert open_state(tmp_path).nodes.places == first.nodes.places
    more = [*machines, *(NodePlace(zone, f"{zone}1") for zone in "abcd")]
    renamed = zoned(tmp_path, names=["d", "c", "b", "a"], label="data-centre", host_label="host")
    assert RouterState.open(tmp_path, "ns", renamed, more).nodes.places == first.nodes.places
    caches = renamed.model_copy(update={"cache": renamed.cache.model_copy(update={"nodes": 2})})
    grown = RouterState.open(tmp_path, "ns", caches, more).nodes.places
    assert grown == {**first.nodes.places, "cache-0-1": NodePlace("c")}
    fewer = RouterState.open(tmp_path, "ns", zoned(tmp_path, names=list("abc")), [])
    assert fewer.nodes.places == first.nodes.places
    assert RouterState.open(tmp_path, "ns", caches, []).nodes.places == grown, "without a machine: it has its place"


def test_reports_of_runs_are_bounded_and_checked(tmp_path: Path) -> None:
    state = open_state(tmp_path)
    for number in range(MAX_RUNS + 5):
        state.sink.report_run({"run": f"r{number}", "state": "running", "done": 1})
        state.sink.report_run({"run": f"r{number}", "state": "done", "done": 2})
    runs = open_state(tmp_path).sink.runs
    assert [run["run"] for run in runs] == [f"r{number}" for number in range(5, MAX_RUNS + 5)]
    assert all(run["done"] == 2 for run in runs)
    bad: list[Any] = [
        {},
        {"run": 1, "state": "x"},
        {"run": "r", "state": "s", "x": "y" * 20_000},
        {"run": "r", "state": "s", "x": object()},
    ]
    for report in bad:
        with pytest.raises(InvalidRequest):
            state.sink.report_run(report)


# ---------------------------------------------------------------- the actor


def start(namespace: str, folder: Path) -> Any:
    options: dict[str, Any] = {"num_cpus": 0, "max_restarts": -1, "max_concurrency": 100}
    return (
        ray.remote(Router).options(name="router", namespace=namespace, **options).remote(namespace, str(folder), None)
    )


def test_followers_learn_a_change_at_once_and_go_on_after_the_router_was_killed(
    ray_session: None, namespace: str, tmp_path: Path
) -> None:
    router = start(namespace, tmp_path)

    async def body() -> None:
        link = RouterStub(namespace)
        first = await link.topology()
        seen: list[Topology] = []
        greeted: list[float] = []

        async def greet() -> None:
            greeted.append(time.monotonic())

        following = TaskRunner("node")
        link.follow(following, first.epoch, seen.append, greet)
        await wait_for(lambda: greeted)
        register = msgspec.msgpack.encode(Address("cache-0-0", tcp_port=5))
        started = time.monotonic()
        epoch = await link.call("register", register)
        await wait_for(lambda: seen)
        assert time.monotonic() - started < 20  # it was pushed: the poll itself would have lasted 22 s at least
        assert seen[0].epoch == epoch
        assert seen[0].addresses["cache-0-0"].tcp_port == 5

        pid = await _pid(namespace)
        os.kill(pid, signal.SIGKILL)
        second = RouterStub(namespace)
        again = await _topology_once_available(second)
        assert again == seen[0]
        await second.call("register", msgspec.msgpack.encode(Address("cache-0-0", tcp_port=6)))
        await wait_for(lambda: len(seen) > 1)
        assert seen[-1].addresses["cache-0-0"].tcp_port == 6
        assert len(greeted) >= 2, "again after each attempt that failed meanwhile"
        following.cancel()

    asyncio.run(asyncio.wait_for(body(), 600))
    ray.kill(router)


def test_a_router_with_damaged_state_stays_up_and_refuses(ray_session: None, namespace: str, tmp_path: Path) -> None:
    open_state(tmp_path)
    (tmp_path / "router" / "state.json").write_bytes(b"{")
    router = start(namespace, tmp_path)

    async def body() -> None:
        link = RouterStub(namespace)
        assert "damaged" in (await link.call("hello", timeout_s=30))["reason"]
        assert (await link.call("status"))["state"] == "refused"
        for method, arguments in (("topology", (-1, 1.0)), ("may_format", ("cold-0-0",)), ("config", ())):
            with pytest.raises(TimeTierError, match="damaged"):
                await link.call(method, *arguments)

    asyncio.run(body())
    ray.kill(router)


async def _topology_once_available(stub: RouterStub) -> Topology:
    async def fetch() -> Any:
        with contextlib.suppress(Unavailable):
            return await stub.topology()

    topology: Topology = await wait_for(fetch, "the Router answers")
    return topology


async def _pid(namespace: str) -> int:
    return int((await RouterStub(namespace).call("status"))["pid"])


def test_what_a_full_disk_refused_is_not_taken_for_done_and_is_done_when_there_is_room(tmp_path: Path) -> None:
    """Else a node would vote on the word that its folder is noted as formatted, and a restarted Router not know."""
    with small_disk(tmp_path / "data", 1 << 20) as disk:
        state = open_state(disk.folder)
        assert state.nodes.may_format("storage-0-1")
        before = state.topology()
        with disk.refusing():
            for _ in range(2):
                with pytest.raises(Unavailable, match="free some space") as refused:
                    state.nodes.formatted("storage-0-1")
                assert refused.value.retry_after_s
                with pytest.raises(Unavailable):
                    state.nodes.register(Address("cache-0-0", tcp_port=1))
                with pytest.raises(Unavailable):
                    state.lift_epoch(41)
                with pytest.raises(Unavailable):
                    state.sink.report_run({"run": "r", "state": "running"})
            assert state.topology() == before, "and it goes on telling what it knows"
            assert state.nodes.folders == open_state(disk.folder).nodes.folders == {"storage-0-1": "granted"}
        assert open_state(disk.folder).topology() == before
        state.nodes.formatted("storage-0-1")
        assert state.nodes.register(Address("cache-0-0", tcp_port=1))
        assert open_state(disk.folder).topology() == state.topology()
        assert open_state(disk.folder).nodes.folders == {"storage-0-1": "formatted"}


def test_moved_buckets_are_told_first_to_those_who_can_not_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        monkeypatch.setattr(startup, "ray_session", lambda: "session")  # no Ray is needed
        monkeypatch.setattr(long_polls, "SPREAD_S", 1e9)
        router = Router("ns", str(tmp_path), None)
        epoch = (await router.status())["epoch"]
        node, client = (asyncio.create_task(router.topology(epoch, 30.0, can_wait)) for can_wait in (True, False))
        await asyncio.sleep(0)
        epoch = await router.publish_growth(msgspec.msgpack.encode(Rebalancing(1, 1, 2, batch=8, paused=True)))
        assert await client
        assert not node.done()
        node.cancel()
        node = asyncio.create_task(router.topology(epoch, 30.0, True))
        await asyncio.sleep(0)
        await router.register(msgspec.msgpack.encode(Address("cache-0-0", tcp_port=1)))
        assert await asyncio.wait_for(node, 30), "a new address is urgent for all"
        await router.stop()

    asyncio.run(body())


@pytest.mark.medium
def test_a_router_with_too_many_long_polls_answers_everything_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        monkeypatch.setattr(startup, "ray_session", lambda: "session")  # no Ray is needed
        router = Router("ns", str(tmp_path), None)
        epoch = msgspec.msgpack.decode(await router.topology(-1, 1.0), type=Topology).epoch  # type: ignore[arg-type]
        polls = [asyncio.create_task(router.topology(epoch, 60.0)) for _ in range(10_000 + 1_024)]
        await asyncio.sleep(0)
        with pytest.raises(Unavailable) as refused:
            await router.topology(epoch, 30.0)
        assert refused.value.retry_after_s
        assert await router.topology(-1, 1.0) is not None
        address = msgspec.msgpack.encode(Address("cache-0-0", tcp_port=1))
        assert await router.register(address) == epoch + 1
        assert all(await asyncio.gather(*polls))
        idle = asyncio.create_task(router.topology(epoch + 1, 30.0))
        await asyncio.sleep(0)
        assert not idle.done(), "their places are free again"
        idle.cancel()
        await router.stop()

    asyncio.run(body())


def test_no_group_is_admitted_while_nodes_of_a_removed_one_still_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        monkeypatch.setattr(startup, "ray_session", lambda: "session")  # no Ray is needed
        router = Router("ns", str(tmp_path), None)
        await router.begin_removal("one")
        await router.begin_removal("two")
        admissions = [
            asyncio.create_task(admit(2, [])) for admit in (router.admit_storage_groups, router.admit_cold_groups)
        ]
        await router.end_removal("one")
        await asyncio.sleep(0.01)
        assert not any(admission.done() for admission in admissions)
        assert msgspec.msgpack.decode(await router.topology(-1, 1.0), type=Topology).storage_groups == 1  # type: ignore[arg-type]
        await router.end_removal("two")
        await asyncio.gather(*admissions)
        monkeypatch.setattr(removals, "REMOVAL_S", 0.01)
        await router.begin_removal("whoever did this has died")
        await router.admit_storage_groups(3, [])
        await router.stop()

    asyncio.run(body())


def test_what_ray_pickles_stays_where_other_releases_look_for_it() -> None:
    pickled = {
        "copies": ["Copies"],
        "copy_files": ["Found"],
        "sink_jobs": ["SinkOptions", "_run_program"],
        "state": ["NamesInUse"],
        "storage_access": ["StorageAccess"],
    }
    for file, names in pickled.items():
        module = importlib.import_module(f"timetier.actors.router.{file}")
        assert {getattr(module, name).__module__ for name in names} == {module.__name__}
