"""Whatever waits for a group is visible, and what can't be read holds up only itself."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import timetier
from clusters.scripted_cluster import ScriptedCluster
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from timetier.actors.monitoring.alarms import alarms_of
from timetier.actors.monitoring.cluster_metrics import ClusterMetrics
from timetier.actors.router.lag_watch import LagWatch
from timetier.cluster.access.catalog import table_changes
from timetier.cluster.access.consumers import groups
from timetier.cluster.access.consumers import lag as lag_module
from timetier.cluster.access.consumers.group_calls import Progress, Renewal, Wanted
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.access.consumers.lag import Bookmarks, measure_groups
from timetier.cluster.api.client.sync_store import run_script
from timetier.cluster.base.status.consumers import lag_text
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting import bucket_ownership
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.nodes.replica.state import journal
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.medium
OWNERS = [b"owner-%d" % number for number in range(40)]


class Scene:
    """The group "g" of the table "t" on three replicas, without a worker."""

    def __init__(self, cluster: ScriptedCluster, store: timetier.AsyncStore) -> None:
        self.cluster, self.store, self.table = cluster, store, store.table("t")
        self.calls = store.group_calls("t", "g")

    async def create(self) -> Any:
        while not (lease := await self.calls.renew(Renewal("worker", start="now"))).is_ready:
            pass
        return lease

    async def write(self, owners: list[bytes]) -> None:
        await self.table.append_many([(owner, b"v") for owner in owners])

    async def lag(self, bookmarks: Bookmarks | None = None) -> Any:
        (lag,) = await drive(measure_groups(self.store.view, None, bookmarks), self.store.transport)
        return lag

    def cores(self) -> list[Any]:
        return [node._life_cycle.replica.core for node in self.cluster.storage.values() if node._life_cycle.replica]


def play(folder: Path, body: Callable[[Scene], Awaitable[None]]) -> None:
    async def run() -> None:
        async with ScriptedCluster(folder) as cluster, asyncio.timeout(300):
            transport = cluster.network.transport("consumer")
            async with timetier.AsyncStore(transport, cluster.topology, FixedSource(), settings=PATIENT) as store:
                await body(Scene(cluster, store))

    virtual_time.run(run())


def test_lag_is_that_of_the_oldest_change_wherever_it_is_listed(tmp_path: Path) -> None:
    async def body(scene: Scene) -> None:
        await scene.create()
        for owner in OWNERS[:20]:
            await scene.store.table("u").append(owner, b"v")
        await scene.write([b"oldest"])
        await scene.write(OWNERS)
        (oldest,) = (await scene.table.timeline("oldest")).items
        scene.store.view.wall_s = lambda: oldest.written_us / 1e6 + 100
        lag = await scene.lag()
        assert (lag["owners"], lag["lag_s"], lag["unknown"], lag["is_exact"]) == (41, 100, "", True)
        assert lag["workers"] == 0, "it has been silent for as long"

        patch.setattr(lag_module, "MOST_OWNERS", 30)
        bookmarks: Bookmarks = {}
        assert lag_text(await scene.lag(bookmarks), str) == "unknown"
        while (continued := await scene.lag(bookmarks))["unknown"]:
            pass
        assert continued == lag

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(journal, "ROWS_PER_READ", 2)
        play(tmp_path, body)


def test_beyond_the_log_the_lag_is_that_of_the_items_or_unknown() -> None:
    storage = {"log_keep_entries": 16, "request_id_entries": 8}
    with timetier.local(config={"buckets": 64, "storage": storage}) as store:
        table = store.table("t")
        table.append("a", b"done long ago")
        table.consume("g", start="now").close()
        store.advance_clock("3d")
        first = table.append("a", b"the first that waits")
        store.advance_clock("1h")
        for _ in range(100):
            table.append("a", b"later")
        (lag,) = run_script(store, measure_groups)
        assert 3_599 < lag["lag_s"] < 7_200 and not lag["unknown"]
        table.delete("a", first.timestamp, id=first.id)
        (lag,) = run_script(store, measure_groups)
        assert 3_599 < lag["lag_s"] < 7_200 and not lag["unknown"] and not lag["lost_owners"]
        store.advance_clock("4d")
        deadline = time.monotonic() + 120
        while not (lag := run_script(store, measure_groups)[0])["unknown"]:  # until the item's row is gone
            assert lag["lag_s"] > 3_599 and time.monotonic() < deadline
        assert lag_text(lag, str).startswith("unknown, at least ") and lag["owners"] == lag["lost_owners"] == 1


def test_a_lag_that_stays_unknown_is_an_alarm(tmp_path: Path) -> None:
    async def body(scene: Scene) -> None:
        @asynccontextmanager
        async def connect() -> AsyncIterator[Any]:
            if is_down:
                raise Unavailable("no majority")
            yield scene.store.view, scene.store.transport

        def shown() -> tuple[list[str], list[float], list[float]]:
            router: Any = {"node": "router", "state": "serving", "consumers": watch.groups}
            metrics: Any = ClusterMetrics()
            metrics.set_status({"router": router, "nodes": [], "alarms": []}, {"state": "none"}, {"state": "none"})
            lags, unknown = (
                [one[1] for one in metrics.values[f"consumer_{name}_s"]] for name in ("lag", "lag_unknown")
            )
            return [alarm["alarm"].rpartition(": ")[2] for alarm in alarms_of(router, [])], lags, unknown

        await scene.create()
        now, is_down, watch = 0, False, LagWatch(connect, lambda: now)
        for pause_s, is_down, expected in [  # noqa: B007
            (0, False, ([], [0], [0])),
            (30, True, ([], [], [30])),
            (600, True, (["no majority"], [], [630])),
            (30, False, ([], [0], [0])),
        ]:
            now += pause_s
            await watch.measure()
            assert shown() == expected
        now += 600
        assert shown() == (["its measurement does not end"], [], [600])

    play(tmp_path, body)


def test_timelines_in_quarantine_hold_up_only_their_owners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_ownership, "_LONGEST_MOVE_PAUSE_S", 0.001)

    async def body(scene: Scene) -> None:
        lease, owners = await scene.create(), [b"bad", b"good", b"unplaced"]
        await scene.write(owners)
        await scene.cluster.agree()
        for core in scene.cores():
            core.isolation.isolate(scene.cluster.key("t", b"bad"), ZeroDivisionError())
        page = await scene.calls.changes(lease.partitions, lease.cursor, 0)
        assert dict(page.changed) == {b"good": 1, b"unplaced": 1} and page.more
        assert "quarantine" in (await scene.lag())["unknown"]

        positions = Group(scene.store.view, "t", "g").positions
        for core in scene.cores():
            core.isolation.isolate(positions.timelines[positions.partition_of(b"unplaced")], ZeroDivisionError())
        batches = await scene.calls.read(lease.generation, [Wanted(owner, 1) for owner in owners])
        found = {one.owner: (len(one.changes), "quarantine" in one.problem) for one in batches}
        assert found == {b"bad": (0, True), b"good": (1, False), b"unplaced": (0, True)}
        with pytest.raises(Unavailable, match="quarantine"):
            await scene.calls.save(lease.generation, [Progress(b"unplaced", 1), Progress(b"good", 1)])
        assert "quarantine" in (await scene.lag())["unknown"]

        for core in scene.cores():
            core.quarantine.clear()
        page = await scene.calls.changes(lease.partitions, page.cursor, 0)
        assert (b"bad", 1) in page.changed and not page.restart
        assert (await scene.lag())["owners"] == 2

    play(tmp_path, body)


def test_an_interrupted_start_from_now_is_continued_by_anybody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_changes, "PAGE_TIMELINES", 1)

    async def body(scene: Scene) -> None:
        await scene.write(OWNERS)
        monkeypatch.setattr(groups, "_STEP_S", 0.0)
        for _ in range(3):
            assert not (await scene.calls.renew(Renewal("interrupted", start="now"))).is_ready
        assert "being created" in (await scene.lag())["unknown"]
        await scene.cluster.stop_nodes("storage-0-0")
        await scene.write(OWNERS[::2])
        await scene.calls.renew(Renewal("another", start="all"))
        await scene.cluster.start_storage(0, 0)
        monkeypatch.setattr(groups, "_STEP_S", 60.0)
        lease, _ = await asyncio.gather(scene.create(), scene.create())
        await scene.write(OWNERS)
        batches = await scene.calls.read(lease.generation, [Wanted(owner, 1) for owner in OWNERS])
        assert {one.owner: one.position for one in batches} == {owner: 2 - at % 2 for at, owner in enumerate(OWNERS)}
        assert (await scene.lag())["versions"] == len(OWNERS)

    play(tmp_path, body)


def test_single_puts_are_read_in_order_wherever_they_lie_and_however_large(tmp_path: Path) -> None:
    async def body(scene: Scene) -> None:
        lease, now_s = await scene.create(), int(time.time())
        written = [(now_s + at, b"\0id", bytes([at]) * 300_000) for at in (5, 6, 2, 9, 3, 10)]
        for timestamp, item_id, value in written:
            await scene.table.put("a", timestamp, value, id=item_id)
        changes: list[Any] = []
        while len(changes) < len(written):
            (batch,) = await scene.calls.read(lease.generation, [Wanted(b"a", len(written))])
            changes += batch.changes
            assert batch.version == len(changes) and len(batch.changes) <= 4
            await scene.calls.save(lease.generation, [Progress(b"a", batch.version)])
        assert [(one.version, (one.timestamp, one.id, one.value)) for one in changes] == list(enumerate(written, 1))

    play(tmp_path, body)


def test_the_command_names_held_work_and_retries_paused_owners(capsys: Any, outside_ray: None) -> None:
    def command(*words: str) -> tuple[int, str]:
        status = run_command(commands, ["consumers", *words, "--data-dir", str(store.folder)])
        return status, "".join(capsys.readouterr())

    with timetier.local(config={"buckets": 64}) as store:
        table = store.table("t")
        status, said = command("retry", "t", "g")
        assert status == 1 and "has no group 'g'" in said
        table.consume("g").close()
        assert command("retry", "t", "g") == (0, "group g of table t has no failed owner\n")
        table.append_many([("failed", b"1"), ("held", b"1"), ("good", b"1")])
        group = Group(store._store.view, "t", "g")
        state: Any = run_script(store, lambda _: group.read())
        progress = [Progress(b"failed", wanted=1, failures=20), Progress(b"held", wanted=1, failures=20, held_s=90)]
        run_script(store, lambda _: group.positions.save(state.membership.generation, progress))
        assert "work of 'held' has not ended in " in command()[1]
        with table.consume("g", timeout_s=120) as consumer:  # they pause for five minutes
            work = next(consumer)
            assert work.owner == "good"
            work.done()
            assert command("retry", "t", "g") == (0, "group g of table t retries 2 owners now\n")
            for _ in progress:
                work = next(consumer)
                assert work.failures >= 20
                work.done()
