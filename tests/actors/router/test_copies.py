"""Routers that lose their disks, on three machines that are folders. Without Ray: see `control/test_zones.py`."""

from __future__ import annotations

import asyncio
import functools
import json
import shutil
import threading
import zlib
from collections.abc import Awaitable, Callable, Collection
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from support.waiting import wait_for
from timetier.actors.router import copies as copies_module
from timetier.actors.router import startup
from timetier.actors.router.actor import Router
from timetier.actors.router.copies import Copies
from timetier.actors.router.copy_files import FOLDER, CopyFiles
from timetier.actors.router.machines import Machines
from timetier.actors.router.register import Read, Write
from timetier.actors.router.sink_jobs import SinkOptions
from timetier.actors.router.stub import TOPOLOGY_FILE
from timetier.cluster.errors import OutcomeUnknown, Unavailable
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.model.config.model import Config, TableConfig, ZonesConfig
from timetier.cluster.model.config.placement import NodePlace
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.model.placement.topology_codec import encode_topology_file
from timetier.cluster.operations.router.state.router_state import RouterState

pytestmark = pytest.mark.long

PLACES = [NodePlace(zone) for zone in "abc"]
POLICY = {"cold_after": "9d"}


class Folders(Machines):
    """The machines a, b and c, each in the zone of its name. The Router runs on a."""

    def __init__(self, folder: Path) -> None:
        self.own, self.folder = "a", folder
        self.config = Config(
            namespace="ns", data_dir=folder / "a", zones=ZonesConfig(names=list("abc")), default_table=TableConfig()
        )
        self.session, self.is_restarted = "first", False
        self.away: set[str] = set()
        self.before: Callable[[str, tuple[Any, ...]], object] = lambda machine, arguments: None
        self.routers: list[Router] = []

    def is_router_restarted(self) -> bool:
        return self.is_restarted

    def alive(self) -> dict[str, dict[str, str]]:
        return {machine: {"zone": machine} for machine in "abc" if machine not in self.away}

    def call(self, machine: str, method: str, *arguments: Any) -> Any:
        self.before(machine, arguments)
        return getattr(CopyFiles(str(self.folder / machine), True), method)(*arguments)

    def keep_only(self, machines: Collection[str]) -> None:
        pass

    async def start(
        self, config: Config | None = None, *, beside: bool = False, from_survivors: bool = False
    ) -> Router:
        """Start a Router; without `beside` the others are killed first."""
        if not beside:
            await self.kill()
        text = None if config is None else config.to_json()
        copies = functools.partial(Copies, machines=self, from_survivors=from_survivors)
        router = Router("ns", str(self.folder / "a"), text, PLACES, None, copies)
        self.routers.append(router)
        await router.hello()
        return router

    async def kill(self) -> None:
        for router in self.routers:
            await router._startup._tasks.stop()
            assert router._startup._copies is not None
            await asyncio.gather(*router._startup._copies._calls.values(), return_exceptions=True)
        self.routers.clear()

    async def lose(self, path: str) -> None:
        await self.kill()
        shutil.rmtree(self.folder / path)


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Folders:
    made = Folders(tmp_path)
    monkeypatch.setattr(startup, "ray_session", lambda: made.session)
    monkeypatch.setattr(startup, "RETRY_S", 0.02)
    monkeypatch.setattr(copies_module, "_GRACE_S", 15.0)  # a slow disk must not change who has a copy
    return made


@pytest.fixture
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies_module, "COPY_AFTER_S", 0.02)
    monkeypatch.setattr(copies_module, "CHECK_S", 0.02)


@pytest.fixture
def lazy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is copied in the background."""
    monkeypatch.setattr(copies_module, "COPY_AFTER_S", 1e6)


def on_a_loop(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(asyncio.wait_for(test(**fixtures), 300))

    return run


async def topology(router: Router) -> Topology:
    return msgspec.msgpack.decode(await router.topology(-1, 1.0) or b"", type=Topology)


async def register(router: Router, port: int) -> int:
    return await router.register(msgspec.msgpack.encode(Address("cache-0-0", tcp_port=port)))


async def until_copied(router: Router, count: int = 3) -> None:
    async def is_copied() -> bool:
        found = (await router.status()).get("copies")
        assert router._startup._copies is not None
        is_busy = router._startup._copies._is_behind.is_set() or router._startup._copies._one_round.locked()
        return found is not None and len(found["current"]) == count and not is_busy

    await wait_for(is_copied, "the copies to be current")


@pytest.mark.parametrize("with_config", [True, False])
@on_a_loop
async def test_a_new_head_recovers_all_of_the_state(machines: Folders, lazy: None, with_config: bool) -> None:
    router = await machines.start(machines.config)
    await router.set_table("chats", POLICY, True)
    await router.formatted("cold-0-1")
    await router.admit_storage_groups(2, PLACES)
    await router.publish_growth(msgspec.msgpack.encode(Rebalancing(7, 1, 2, moved=512, done=True)))
    await router.set_restoring("one", "beginning")
    await router.report_run({"run": "r", "state": "succeeded", "rows": 12})
    old, status = await topology(router), await router.status()
    await machines.lose("a")
    machines.session = "second"

    router = await machines.start(machines.config if with_config else None)
    new, after = await topology(router), await router.status()
    assert new.storage_groups == 2
    assert msgspec.structs.replace(new, epoch=old.epoch, secret=old.secret) == old
    assert new.secret != old.secret, "the folders may be copies of those of a running cluster"
    for field in ("cluster_id", "folders", "places", "runs"):
        assert after[field] == status[field]
    assert len(after["copies"]["current"]) == 3
    assert RouterState.open(machines.folder / "a", "ns", None, ray_session="second").topology() == new
    for path in machines.folder.glob("*/router*/**/*"):
        assert not (path.stat().st_mode | path.parent.stat().st_mode) & 0o077, path


@on_a_loop
async def test_a_router_that_ray_restarts_on_an_empty_disk_goes_on_as_before(machines: Folders, eager: None) -> None:
    await machines.start(machines.config)
    changed = machines.config.model_copy(update={"erase_within": 77.0})
    router = await machines.start(changed)
    await register(router, 5)
    await until_copied(router)
    old = await topology(router)
    await machines.lose("a")
    machines.is_restarted, machines.away = True, {"b", "c"}

    router = await machines.start(machines.config)
    assert (await router.hello())["waits"]
    assert (await router.status())["state"] == "starting"
    with pytest.raises(Unavailable, match="no machine with a copy has joined"):
        await topology(router)
    machines.away = set()
    await until_copied(router)
    new = await topology(router)
    assert msgspec.structs.replace(new, epoch=old.epoch) == old
    assert new.epoch > old.epoch + 1, "clients may know epochs that were not copied"
    assert Config.from_json(await router.config()).erase_within == 77.0


@on_a_loop
async def test_on_request_one_copy_is_enough_to_find_nodes_but_not_to_decide(machines: Folders, lazy: None) -> None:
    router = await machines.start(machines.config)
    machines.away = {"c"}
    await router.set_table("chats", POLICY, True)
    await machines.lose("a")
    machines.away = {"b"}
    assert "`timetier up --from-survivors`" in (await (await machines.start()).hello())["reason"]
    router = await machines.start(from_survivors=True)
    await register(router, 5)
    assert "cache-0-0" in (await topology(router)).addresses
    with pytest.raises(Unavailable):
        await router.may_format("storage-0-0")
    machines.away = set()
    await router.may_format("storage-0-0")
    assert "chats" in await router.set_tables(), "a majority that returns overrules the copy"


@on_a_loop
async def test_a_stale_machine_and_an_empty_one_are_no_majority(machines: Folders, lazy: None) -> None:
    router = await machines.start(machines.config)
    machines.away = {"c"}
    await router.set_table("chats", POLICY, True)
    await machines.lose("a")
    machines.away = {"b"}
    router = await machines.start(machines.config)
    reason = (await router.hello())["reason"]
    assert "storage-0-0: its machine has no copy; storage-0-1: its machine is away" in reason
    assert not (machines.folder / "a" / "router" / "state.json").exists()
    machines.away = set()
    await until_copied(router)
    assert list(await router.set_tables()) == ["chats"]


@pytest.mark.parametrize("old", ["a/router", "a"])
@pytest.mark.parametrize("away", ["", "bc"])
@on_a_loop
async def test_an_old_folder_that_is_put_back_loses(machines: Folders, eager: None, old: str, away: str) -> None:
    await machines.start(machines.config)
    await machines.kill()
    shutil.copytree(machines.folder / old, machines.folder / "kept")
    machines.session = "second"
    router = await machines.start()
    await router.set_table("chats", POLICY, True)
    known = await topology(router)
    await machines.lose(old)
    (machines.folder / "kept").rename(machines.folder / old)
    machines.away = set(away)

    router = await machines.start()
    if away and old == "a":
        assert await router.topology(known.epoch, 0.01) is None, "running nodes keep their newer topology"
        machines.away = set()
        await until_copied(router)
    found = await topology(router)
    assert (found.tables, found.secret) == (known.tables, known.secret)
    assert found.epoch > known.epoch


@on_a_loop
async def test_a_change_that_reached_a_minority_never_beats_a_later_one(machines: Folders, lazy: None) -> None:
    def fail_writes(machine: str, arguments: tuple[Any, ...]) -> None:
        if machine != "c" and isinstance(arguments[2], Write):
            raise Unavailable("cut off")

    router = await machines.start(machines.config)
    machines.before = fail_writes
    with pytest.raises(OutcomeUnknown, match="may still take effect"):
        await router.set_table("first", POLICY, True)
    assert await router.set_tables() == {}
    machines.before, machines.away = lambda *_: None, {"c"}
    await router.set_table("second", POLICY, True)
    await machines.lose("a")
    machines.away = set()
    assert list(await (await machines.start()).set_tables()) == ["second"]


@on_a_loop
async def test_two_routers_keep_each_others_changes(machines: Folders, lazy: None) -> None:
    one = await machines.start(machines.config)
    two = await machines.start(beside=True)
    for number in range(4):
        await (one, two)[number % 2].set_table(f"t{number}", POLICY, True)
    assert sorted(await two.set_tables()) == ["t0", "t1", "t2", "t3"]


@on_a_loop
async def test_without_a_majority_nodes_start_and_nothing_changes(machines: Folders, eager: None) -> None:
    await machines.start(machines.config)
    machines.away, machines.session = {"b", "c"}, "second"
    router = await machines.start(machines.config)
    assert await register(router, 5)
    before = await topology(router)
    assert "storage-0-1: its machine is away" in (await router.status())["copies"]["alarm"]
    for change in (
        router.set_table("chats", POLICY, True),
        router.may_format("cold-0-0"),
        router.publish_cache_nodes(2),
        router.admit_cold_groups(2, PLACES),
        router.begin_removal("r"),
        router.start_sink(SinkOptions()),
    ):
        with pytest.raises(Unavailable, match="can't be changed without 2 of the 3 copies"):
            await change
    await router.interrupt_sink()
    await router.stop()

    router = await machines.start(machines.config.model_copy(update={"erase_within": 77.0}))
    assert "the configuration has changed" in (await router.hello())["reason"]
    router = await machines.start()
    machines.away = set()
    await until_copied(router)
    assert await topology(router) == before
    assert (await router.status())["copies"]["alarm"] == ""


@on_a_loop
async def test_addresses_and_progress_wait_for_no_copy(machines: Folders, lazy: None) -> None:
    router = await machines.start(machines.config)
    await router.admit_storage_groups(2, PLACES)
    await router.publish_growth(msgspec.msgpack.encode(Rebalancing(1, 1, 2)))
    await router.report_run({"run": "r", "state": "running"})
    calls: list[str] = []
    machines.before = lambda machine, _: calls.append(machine)
    for number in range(2, 6):
        await router.report_run({"run": "r", "state": "running", "rows": number})
    for number in range(2, 6):
        await register(router, number)
        await router.publish_growth(msgspec.msgpack.encode(Rebalancing(number, 1, 2, moved=number)))
    await router.publish_cache_nodes((await topology(router)).cache_nodes)
    assert calls == []


@on_a_loop
async def test_a_change_shows_only_once_it_counts_and_keeps_what_came_meanwhile(machines: Folders, lazy: None) -> None:
    router = await machines.start(machines.config)
    writing, go = threading.Event(), threading.Event()

    def hold_writes(machine: str, arguments: tuple[Any, ...]) -> None:
        if isinstance(arguments[2], Write):
            writing.set()
            go.wait(300)

    machines.before = hold_writes
    change = asyncio.create_task(router.set_table("chats", POLICY, True))
    await wait_for(writing.is_set)
    epoch = await register(router, 5)
    assert "chats" not in (await topology(router)).tables
    go.set()
    assert await change > epoch
    found = await topology(router)
    assert ("chats" in found.tables, found.addresses["cache-0-0"].tcp_port) == (True, 5)


@on_a_loop
async def test_a_hanging_machine_delays_no_change(
    machines: Folders, lazy: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    router = await machines.start(machines.config)
    monkeypatch.setattr(copies_module, "_GRACE_S", 0.01)
    go, hanging = threading.Event(), list[str]()

    def hang(machine: str, arguments: tuple[Any, ...]) -> None:
        if machine == "c":
            hanging.append(machine)
            go.wait(300)

    machines.before = hang
    for number in range(3):
        await router.set_table(f"t{number}", POLICY, True)
    assert len(hanging) == 1, "calls to it do not pile up"
    go.set()


@pytest.mark.parametrize("damaged", ["a/router/state.json", "a/router/static.map", f"b/{FOLDER}/storage-0-1.copy"])
@on_a_loop
async def test_a_damaged_file_is_replaced(machines: Folders, lazy: None, damaged: str) -> None:
    await (await machines.start(machines.config)).set_table("chats", POLICY, True)
    await machines.kill()
    path = machines.folder / damaged
    path.write_bytes(path.read_bytes()[:-3])
    router = await machines.start()
    assert list(await router.set_tables()) == ["chats"]
    assert len((await router.status())["copies"]["current"]) == 3
    assert list(RouterState.open(machines.folder / "a", "ns", None).tables.overrides) == ["chats"]


@on_a_loop
async def test_an_emptied_machine_is_refilled_while_nothing_changes(machines: Folders, eager: None) -> None:
    await until_copied(await machines.start(machines.config))
    (machines.folder / "b").rename(machines.folder / "lost")
    await wait_for(lambda: all(CopyFiles(str(machines.folder / "b"), False).scan()[:2]), "its copy and the map")


@on_a_loop
async def test_no_cluster_is_created_over_data_on_other_machines(machines: Folders, lazy: None) -> None:
    def cut_off(machine: str, arguments: tuple[Any, ...]) -> None:
        if machine == "b":
            raise Unavailable("cut off")

    open_identity(machines.folder / "b" / "storage-0-1", "c", "storage-0-1", may_format=True).close()
    assert "holds the data of storage-0-1" in (await (await machines.start(machines.config)).hello())["reason"]
    machines.before = cut_off
    assert "can't look for it" in (await (await machines.start(machines.config)).hello())["reason"]
    assert not (machines.folder / "a").exists()


@on_a_loop
async def test_the_state_of_another_cluster_replaces_no_copy(machines: Folders, lazy: None) -> None:
    first = await topology(await machines.start(machines.config))
    await machines.lose("a/router")
    RouterState.open(machines.folder / "a", "ns", machines.config, PLACES)
    assert f"holds data of cluster {first.cluster_id}" in (await (await machines.start()).status())["copies"]["alarm"]
    await machines.lose("a/router")
    assert (await topology(await machines.start())).cluster_id == first.cluster_id


@on_a_loop
async def test_the_state_of_an_earlier_release_gets_its_copies(machines: Folders, lazy: None) -> None:
    first = RouterState.open(machines.folder / "a", "ns", machines.config, PLACES)
    path = machines.folder / "a" / "router" / "state.json"
    fields = json.loads(path.read_bytes())["state"]
    del fields["ballot"]
    body = msgspec.json.encode(fields)
    path.write_bytes(b'{"crc":%d,"state":%s}' % (zlib.crc32(body), body))
    await machines.start()
    await machines.lose("a")
    assert (await topology(await machines.start())).cluster_id == first.cluster_id


@on_a_loop
async def test_the_copies_follow_a_cluster_that_gets_zones(machines: Folders, eager: None) -> None:
    first = await topology(await machines.start(machines.config.model_copy(update={"zones": None})))
    assert not (machines.folder / "b").exists()
    await machines.lose("a/router")
    await until_copied(await machines.start(machines.config))
    await machines.lose("a")
    assert (await topology(await machines.start())).cluster_id == first.cluster_id


@on_a_loop
async def test_a_copied_data_folder_has_copies_of_its_own(machines: Folders, lazy: None, tmp_path: Path) -> None:
    await machines.start(machines.config.model_copy(update={"zones": None}))
    await machines.kill()
    other = Folders(tmp_path / "other")
    shutil.copytree(machines.folder / "a", other.folder / "a", ignore=shutil.ignore_patterns("router"))
    machines.session = "second"
    router = await other.start()
    await router.set_table("chats", POLICY, True)
    assert Config.from_json(await router.config()).data_dir == other.folder / "a"
    assert await (await machines.start()).set_tables() == {}


def test_a_keeper_takes_a_new_folder_only_once_its_node_runs_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("timetier.actors.router.copy_files.ray_session", lambda: "own")
    data, node = tmp_path / "data", "storage-0-0"
    topology = RouterState.open(data, "ns", None).topology()
    ask = functools.partial(CopyFiles(str(data), True).ask, node, topology.cluster_id, Read(), b"map")
    ask()
    shutil.rmtree(data)
    with pytest.raises(OSError, match="was removed"):
        ask()
    with closing(open_identity(data / node, topology.cluster_id, node, may_format=True)):
        (data / node / TOPOLOGY_FILE).write_bytes(encode_topology_file(topology, "that of a copy"))
        with pytest.raises(OSError, match="was removed"):
            ask()
        assert not (data / FOLDER).exists()
        (data / node / TOPOLOGY_FILE).write_bytes(encode_topology_file(topology, "own"))
        ask()
    assert (data / FOLDER / f"{node}.map").exists()
