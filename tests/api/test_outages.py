"""The headline of `timetier status` against what calls really do, for failures of every tier."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Coroutine, Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
from clusters.in_process import PREFIX
from support.blocking_loop import BlockingLoop
from support.client_settings import client_settings
from support.statuses import actor_status, advice_on, said
from timetier.actors.monitoring.availability import absent_status
from timetier.actors.monitoring.status import assess
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.base.status.sink_runs import SinkRun
from timetier.cluster.base.status.summary import headline
from timetier.cluster.errors import TimeTierError, Unavailable
from timetier.cluster.infra.object_stores.store import Trouble
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.messages import Message, Ping, Pong
from timetier.cluster.model.placement.cold_rebalancing import ColdRebalancing
from timetier.cluster.model.placement.rebalancing import Rebalancing, moving_buckets
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.nodes.cold.file_system import SystemFiles
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.nodes.storage.service import StorageService
from timetier.cluster.operations.router.sink_alarms import alarm_of, awaited_store
from timetier.cluster.operations.scaling.mover import Mover, MoveSettings
from timetier.cluster.operations.scaling.placement_log import change, to_groups
from timetier.cluster.operations.sink.ownership import NotOwner, check_prefix
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

from .cluster import Cluster, Shape
from .model import POLICIES, START_S

pytestmark = pytest.mark.long

TABLE = "plain"
NOW_US = START_S * 1_000_000
OLD_US = NOW_US - 100 * 86_400_000_000
SHAPE = Shape()
ROUTER = {"node": "router", "state": "serving", "reason": ""}


def _owners() -> list[str]:
    """Return a few owners; the bucket of the last one is the first that moves to a second storage group."""
    first = moving_buckets(load_map(SHAPE.buckets), 1, 2)[0]
    names = (f"user-{number}" for number in range(10_000))
    moves = (name for name in names if bucket_of(timeline_key(TABLE.encode(), name.encode(), SHAPE.buckets)) == first)
    return ["alice", "bob", "carol", next(moves)]


OWNERS = _owners()


class _Disk(SystemFiles):
    free = 1 << 40

    def free_bytes(self, folder: Path) -> int:
        return self.free


class Failing(Cluster):
    """A cluster whose owners each have a recent item, and two that have sunk."""

    def __init__(self, loop: BlockingLoop, folder: Path, shape: Shape) -> None:
        super().__init__(loop, folder, shape, lambda: NOW_US + int(loop.time() * 1e6), pytest.fail)
        self.store: AsyncStore
        self.router: dict[str, Any] = dict(ROUTER)
        self._disks = {f"{tier}-{g}-{n}": _Disk() for tier in ("storage", "cold") for g in range(2) for n in range(3)}
        self._told: dict[str, dict[str, Any]] = {}  # by `cluster_status`, of nodes whose service does not respond

    async def start_storage_node(self, name: str, **options: Any) -> StorageService:
        return await super().start_storage_node(name, free_bytes=self._disks[name].free_bytes, **options)

    async def start_cold_node(self, name: str, **options: Any) -> ColdService:
        return await super().start_cold_node(name, files=self._disks[name], **options)

    async def fill(self) -> None:
        await self.start()
        settings = client_settings(timeout_s=3.0, attempt_timeout_s=0.5)
        self.store = AsyncStore(self.client, self.topology, self, random=Random(1), settings=settings)
        rows = [(owner, at, b"x") for owner in OWNERS for at in (OLD_US, OLD_US + 1, NOW_US)]
        await self.store.table(TABLE).put_many(rows)
        assert (await self.sink("run")).rows == 2 * len(OWNERS)
        await asyncio.sleep(2.0)  # until the rows are evicted

    async def sink(self, run: str) -> SinkReport:
        await asyncio.sleep(0.1)
        cut_offs = chosen_cut_offs(POLICIES[TABLE], NOW_US, before=OLD_US + 2, by_event_time=True)
        tasks = [TableSink(TABLE.encode(), POLICIES[TABLE], cut_offs)]
        script = sink(self.store.view, tasks, run=run, now_us=NOW_US, settings=SinkSettings(min_block_bytes=0))
        return await drive(script, self.client)

    async def sinks_more(self) -> bool:
        """Return whether another old item sinks. If not, the Router has its alarm."""
        await self.store.table(TABLE).put("dave", OLD_US, b"x")
        report = await self.sink("second")
        state = "failed" if report.errors else "succeeded"
        runs = [SinkRun(run="second", state=state, errors=report.errors, waits_for_store=report.waits_for_store)]
        self.router["sink"] = {"alarm": alarm_of(runs, None, 0.0, 0.0), "waits_for_store": awaited_store(runs)}
        return report.rows == 1

    def change_topology(self, **changes: Any) -> None:
        super().change_topology(**changes)
        self.store.view.update(self.topology)

    async def move(self, until: str) -> None:
        """Move buckets to the second group, until the first batch is "copying", "sealed" or "moved"."""
        view = self.store.view
        mover = Mover(view, MoveSettings(first_batch=2, most_buckets=2))
        await drive(change(view, to_groups(view.routing, 2)), self.client)
        rebalancing = await drive(mover.read(), self.client)
        while rebalancing is not None:
            await drive(mover.announce(rebalancing), self.client)
            if not rebalancing.sealed:  # as the mover publishes them
                self.change_topology(rebalancing=rebalancing)
            if {"copying": rebalancing.batch, "sealed": rebalancing.sealed, "moved": rebalancing.moved}[until]:
                return
            rebalancing = await drive(mover.advance(rebalancing), self.client)

    async def fail(self, how: str, names: list[str]) -> None:
        if how in ("killed", "starting"):
            await self.stop_nodes(*[name for name in names if name in self.nodes])
        for name in names:
            if how == "full":
                self._disks[name].free = 1 << 20
                if name in self.cold:
                    for disk in self.cold[name]._files.disks:
                        disk.measure()
            elif how == "halted":
                self._told[name] = {"state": "unreachable", "reason": "no response within 10 s", "restarts": 0}
                for other in ["client", *self.nodes]:
                    self.network.hold(name, other)
            elif how == "starting":
                self._told[name] = {"state": "starting", "reason": "starting"}
                self.network.register(name, _starting)
        await asyncio.sleep(3.0 if how == "full" else 0.0)  # until replicas have measured their disks

    def status(self, *, has_router: bool = True) -> ClusterStatus:
        told = {name: {**node.status(), "native": True} for name, node in self.nodes.items()} | self._told
        names = self.topology.node_names() if has_router else list(told)
        nodes = [actor_status(name, **told.get(name, absent_status(name))) for name in names]
        router = actor_status("router", **(self.router if has_router else absent_status("router")))
        return assess(router, nodes, None, self.topology)

    async def errors(self) -> dict[str, list[str]]:
        """Make each kind of call for all owners. Return the errors by kind."""
        table = self.store.table(TABLE)
        cold = {
            "get": lambda owner: table.get(owner, OLD_US),
            "page": lambda owner: table.timeline(owner, limit=10),
            "span": lambda owner: table.count(owner),
            "feed": lambda owner: table.feed([owner], limit=10),
        }
        found = await _errors({"read": lambda owner: table.get(owner, NOW_US), **cold})
        found["cold"] = [error for kind in cold for error in found.pop(kind)]
        return found | await _errors({"write": lambda owner: table.put(owner, NOW_US + 1, b"y")})


async def _starting(message: Message) -> Message:
    """Respond as the actor of a node does before it has a service."""
    if isinstance(message, Ping):
        return Pong()
    raise Unavailable("it is starting", retry_after_s=0.2)


async def _errors(calls: dict[str, Any]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {kind: [] for kind in calls}

    async def note(kind: str, call: Coroutine[Any, Any, Any]) -> None:
        try:
            await call
        except TimeTierError as error:
            found[kind].append(error.message)

    await asyncio.gather(*(note(kind, call(owner)) for kind, call in calls.items() for owner in OWNERS))
    return found


@pytest.fixture
def loop() -> Iterator[BlockingLoop]:
    made = BlockingLoop()
    yield made
    made.end()


class Outcome(NamedTuple):
    """How the headline begins; for how many owners each kind of call fails; what every error has to name."""

    headline: str
    read: str = "none"
    cold: str = "none"
    write: str = "none"
    blames: str = ""


WELL = Outcome("All is well")
BORNE = Outcome("All data can be read and written, but")
GROWING = Outcome("All data can be read and written;")
NOTHING = Outcome("No data can be read or written: see storage group 0;", "all", "all", "all", "storage[ -]")
READ_ONLY = Outcome("Data can be read but not written: see storage group 0;", write="all", blames="storage-0")
NO_COLD = Outcome("Old items that have sunk can't be read: see cold group 0;", cold="all", blames="cold (group 0|tier)")
STORE = f"object store {PREFIX.url}"
NO_STORE = Outcome(f"Old items that have sunk can't be read: see {STORE};", cold="all", blames="object store")
SLOW = Outcome(f"Reads of old items that have sunk are slow, and may time out: see {STORE};")
TOO_SLOW = SLOW._replace(cold="all", blames="object store is slow")
PART = Outcome("Part of the data can't be read or written: see storage group 1;", "some", "some", "some", "storage[ -]")


def nodes(group: str, count: int = 3) -> list[str]:
    return [f"{group}-{number}" for number in range(count)]


async def check(cluster: Failing, outcome: Outcome) -> None:
    found = cluster.status()
    assert headline(found).startswith(outcome.headline), found["alarms"]
    assert cluster.status(has_router=False)["outages"][:-1] == found["outages"]
    for kind, errors in (await cluster.errors()).items():
        calls = len(OWNERS) * (4 if kind == "cold" else 1)
        assert {0: "none", calls: "all"}.get(len(errors), "some") == getattr(outcome, kind), (kind, errors[:1])
        for error in errors:
            assert re.search(outcome.blames, error), error
            assert not re.search("storage|cache" if outcome.cold != outcome.read else "cold|cache", error), error


@pytest.mark.parametrize(
    ("how", "names", "outcome"),
    [
        ("killed", [], WELL),
        *(
            (how, nodes(group, count), outcome)
            for how in ("halted", "killed", "starting")
            for group, outcomes in {
                "storage-0": [BORNE, NOTHING, NOTHING],
                "cold-0": [BORNE, BORNE, NO_COLD],
                "cache-0": [BORNE, BORNE],
            }.items()
            for count, outcome in enumerate(outcomes, 1)
        ),
        ("full", nodes("storage-0", 1), BORNE),
        ("full", nodes("storage-0", 2), READ_ONLY),
        ("full", nodes("storage-0"), READ_ONLY),
        *(("full", nodes("cold-0", count), BORNE) for count in (1, 2, 3)),
        ("killed", ["storage-0-0", "cache-0-0", "cold-0-0", "cold-0-1"], BORNE),
        ("killed", [*nodes("cache-0", 2), *nodes("cold-0")], NO_COLD),
        ("killed", [*nodes("cache-0", 2), *nodes("storage-0")], NOTHING),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, list) else value if isinstance(value, str) else "",
)
def test_the_headline_is_true(loop: BlockingLoop, tmp_path: Path, how: str, names: list[str], outcome: Outcome) -> None:
    async def body() -> None:
        async with Failing(loop, tmp_path, SHAPE._replace(caches=2)) as cluster:
            await cluster.fill()
            await cluster.fail(how, names)
            await check(cluster, outcome)
            if "cold-0-0" in names:
                assert ("free space" in advice_on("cold group 0", cluster.status())) == (how == "full")

    loop.run(body())


@pytest.mark.parametrize(
    ("killed", "trouble", "delay_s", "outcome", "actors", "sinks"),
    [
        (0, None, 0.0, WELL, [], True),
        (1, None, 0.0, BORNE, nodes("cold-0", 1), True),
        (2, None, 0.0, BORNE, nodes("cold-0", 2), True),
        (3, None, 0.0, NO_COLD, ["cold group 0", "sink"], False),
        (0, "away", 0.0, NO_STORE, [STORE], False),
        (0, "throttled", 0.0, NO_STORE, [STORE], False),
        (0, "denied", 0.0, NO_STORE, [STORE], False),
        (1, "away", 0.0, NO_STORE, [STORE, "cold-0-0"], False),
        (0, None, 2.1, SLOW, [STORE], True),
        (0, None, 8.0, TOO_SLOW, [STORE], False),
    ],
    ids=lambda value: "" if isinstance(value, tuple | list) else str(value),
)
def test_the_headline_is_true_of_an_object_store(
    loop: BlockingLoop,
    tmp_path: Path,
    killed: int,
    trouble: Trouble | None,
    delay_s: float,
    outcome: Outcome,
    actors: list[str],
    sinks: bool,
) -> None:
    async def body() -> None:
        async with Failing(loop, tmp_path, SHAPE._replace(object_store=True)) as cluster:
            await cluster.fill()
            await cluster.fail("killed", nodes("cold-0", killed))
            cluster.objects.trouble, cluster.objects.delay_s = trouble, delay_s
            if trouble or delay_s:
                await asyncio.sleep(120.0)  # idle nodes notice by themselves
            await check(cluster, outcome)
            assert await cluster.sinks_more() == sinks
            found = cluster.status()
            assert [alarm["actor"] for alarm in found["alarms"]] == actors
            if STORE in actors:
                assert ("the sink waits" in found["alarms"][0]["alarm"]) != sinks
            assert ("Recent items don't need it" in advice_on(STORE, found)) == (STORE in actors)
            assert ("the sink too" in advice_on("cold group 0", found)) == ("cold group 0" in actors)

    loop.run(body())


def test_a_cluster_that_has_lost_its_prefix_still_reads(loop: BlockingLoop, tmp_path: Path) -> None:
    async def body() -> None:
        async with Failing(loop, tmp_path, SHAPE._replace(object_store=True)) as cluster:
            await cluster.fill()
            del cluster.objects.objects["owner-1.json"], cluster.objects.objects["owner-2.json"]
            with pytest.raises(NotOwner) as raised:
                await drive(check_prefix(cluster.store.view, SinkSettings(), 0), cluster.client)
            cluster.router["prefix"] = {"alarm": raised.value.message}
            assert not await cluster.sinks_more()
            await check(cluster, BORNE)
            assert said(cluster.status()["alarms"]) == [(STORE, raised.value.message)]

    loop.run(body())


@pytest.mark.parametrize(
    ("stage", "how", "outcome"),
    [
        ("added", "starting", GROWING),
        ("added", "killed", BORNE),
        ("copying", "halted", BORNE),
        ("sealed", "killed", PART),
        ("moved", "killed", PART),
        ("moved", "starting", PART),
    ],
)
def test_a_new_storage_group_is_needed_once_buckets_move_there(
    loop: BlockingLoop, tmp_path: Path, stage: str, how: str, outcome: Outcome
) -> None:
    async def body() -> None:
        async with Failing(loop, tmp_path, SHAPE) as cluster:
            await cluster.fill()
            cluster.change_topology(storage_groups=2, rebalancing=Rebalancing(0, 1, 2))
            if stage != "added":
                await cluster.start()
                await cluster.move(stage)
            await cluster.fail(how, nodes("storage-1") + nodes("cache-1", stage == "added"))
            await check(cluster, outcome)

    loop.run(body())


@pytest.mark.parametrize(("how", "outcome"), [("starting", GROWING), ("killed", BORNE)])
def test_a_new_cold_group_is_not_needed(loop: BlockingLoop, tmp_path: Path, how: str, outcome: Outcome) -> None:
    async def body() -> None:
        async with Failing(loop, tmp_path, SHAPE) as cluster:
            await cluster.fill()
            cluster.change_topology(cold_groups=2, cold_rebalancing=ColdRebalancing(0, 1, 1, 1))
            await cluster.fail(how, nodes("cold-1"))
            await check(cluster, outcome)

    loop.run(body())


def test_a_write_that_has_to_count_sunk_items_names_the_cold_tier(loop: BlockingLoop, tmp_path: Path) -> None:
    async def body() -> None:
        async with Failing(loop, tmp_path, SHAPE) as cluster:
            await cluster.fill()
            await cluster.fail("killed", nodes("cold-0"))
            with pytest.raises(TimeTierError, match="cold tier"):
                await cluster.store.table(TABLE).delete_range(OWNERS[0], keep_last=2)

    loop.run(body())
