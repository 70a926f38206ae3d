"""`Table.changes` tells every change, on real replicas that fail, fall behind, lose their disks and move buckets."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.scripted_cluster import ScriptedCluster
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.access.catalog import table_changes
from timetier.cluster.access.catalog.table_changes import changes_page
from timetier.cluster.access.consumers.erased_names import changes_without_erased
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.scripting import bucket_ownership
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key, priority
from timetier.cluster.model.messages import PUT, Value
from timetier.cluster.nodes.replica.replica import Replica

pytestmark = pytest.mark.long
NODES = [f"storage-0-{number}" for number in range(3)]


class Follower:
    """Of the table "t". Each page goes by the cursor alone."""

    def __init__(self, cluster: ScriptedCluster) -> None:
        self.cluster = cluster
        self.cursor: str | None = None
        self.restarts = 0

    async def page(self) -> tuple[dict[str | bytes, int], bool]:
        for node in self.cluster.storage:
            self.cluster.view.trust(node)
        page = await drive(changes_without_erased(self.cluster.view, b"t", self.cursor), self.cluster.client)
        self.cursor, self.restarts = page.cursor, self.restarts + page.restart
        assert len(page.cursor) < 300
        return dict(page.changed), page.more

    async def news(self) -> dict[str | bytes, int]:
        told: dict[str | bytes, int] = {}
        more = True
        while more:
            changed, more = await self.page()
            told |= {owner: max(version, told.get(owner, 0)) for owner, version in changed.items()}
        return told

    async def quiet(self) -> None:
        """Read until all replicas have told all that they will."""
        cursor = None
        while cursor != self.cursor or cursor is None:
            cursor = self.cursor
            await asyncio.sleep(0.02)
            await self.news()


async def put(cluster: ScriptedCluster, *owners: bytes, table: str = "t") -> dict[str | bytes, int]:
    return {owner: await cluster.put(cluster.key(table, owner), {item_key(1): b"v"}) for owner in owners}


def replica(cluster: ScriptedCluster, number: int) -> Replica:
    found = cluster.storage[NODES[number]]._life_cycle.replica
    assert found is not None
    return found


async def put_on_all(cluster: ScriptedCluster, *owners: bytes, table: str = "t") -> dict[str | bytes, int]:
    """Write, and wait until no replica has anything left to add to its journal."""
    written = await put(cluster, *owners, table=table)
    keys, versions = [cluster.key(table, owner) for owner in owners], list(written.values())
    await wait_for(
        lambda: all(replica(cluster, n).core.timelines.chosen_of(keys) == versions for n in range(3)), "all replicas"
    )
    return written


def forget(cluster: ScriptedCluster, *numbers: int) -> None:
    """Empty journals, as their limit of bytes does."""
    for number in numbers:
        journal = replica(cluster, number).core.journal
        journal.end()
        journal._unread = None
        while journal.size:
            journal._facts.size = 1 << 40
            journal.trim()


def run(tmp_path: Path, body: Callable[[Any, Follower], Awaitable[None]], kind: Any = ScriptedCluster) -> None:
    async def work() -> None:
        async with kind(tmp_path) as cluster, asyncio.timeout(300):
            await body(cluster, Follower(cluster))

    virtual_time.run(work())


def owners(count: int) -> list[bytes]:
    return [b"owner-%d" % number for number in range(count)]


def test_a_restart_is_paged_and_goes_on_without_a_replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_changes, "PAGE_TIMELINES", 4)

    async def body(cluster: ScriptedCluster, follower: Follower) -> None:
        written = await put(cluster, *owners(20))
        await put(cluster, b"other", table="u")
        written[b"owner-0"] = await cluster.wipe(cluster.key("t", b"owner-0"))
        first, more = await follower.page()
        assert more and 4 <= len(first) < 20
        await cluster.stop_nodes(NODES[0])
        written |= await put(cluster, bytes(next(iter(first))), b"new")  # type: ignore[arg-type]
        assert first | await follower.news() == written
        assert follower.restarts == 1

    run(tmp_path, body)


def test_replicas_that_are_away_restart_or_lose_their_disks_cause_no_restart(tmp_path: Path) -> None:
    async def body(cluster: ScriptedCluster, follower: Follower) -> None:
        await put_on_all(cluster, b"old")
        await follower.quiet()
        for number in range(3):
            await cluster.stop_nodes(NODES[number])
            written = await put(cluster, b"a", b"b")
            assert written.items() <= (await follower.news()).items()
            if number == 1:
                shutil.rmtree(tmp_path / NODES[number])
            await cluster.start_storage(0, number, lost=number == 1)
            await cluster.ready()
            written = await put(cluster, b"c")
            assert written.items() <= (await follower.news()).items()
            await follower.quiet()
        assert follower.restarts == 1

    run(tmp_path, body)


@pytest.mark.parametrize("has_gap", [False, True], ids=["in the journal", "before a gap"])
def test_an_entry_whose_majority_is_completed_by_a_replica_that_dies_is_told(tmp_path: Path, has_gap: bool) -> None:
    async def body(cluster: ScriptedCluster, follower: Follower) -> None:
        await put_on_all(cluster, b"old")
        await follower.quiet()
        key = cluster.key("t", b"alice")
        proposer, voter, _ = priority(key, 3)
        boot_id = replica(cluster, proposer).core.boot_id
        value = Value(boot_id, 1, [bytes(16)], bytes((PUT,)), [item_key(1)], [b"v"])
        acceptor = replica(cluster, voter).acceptor
        acceptor.accept(acceptor.core.timelines.of(key), (0, boot_id), value)
        if has_gap:
            forget(cluster, voter)
        told = await follower.news() | await follower.news()
        acceptor = replica(cluster, proposer).acceptor
        timeline = acceptor.core.timelines.of(key)
        if not timeline.chosen and timeline.record is None:  # else the follower has had it settled, or nearly
            acceptor.accept(timeline, max((0, boot_id), timeline.promised), value)  # never below a promise
        await cluster.stop_nodes(NODES[proposer])
        assert told | await follower.news() == {b"alice": 1}
        assert follower.restarts == 1

    run(tmp_path, body)


def test_journals_that_are_too_short_and_another_cluster_cause_a_restart(tmp_path: Path) -> None:
    async def body(cluster: ScriptedCluster, follower: Follower) -> None:
        written = await put_on_all(cluster, b"old")
        await follower.quiet()
        written |= await put_on_all(cluster, b"new")
        forget(cluster, 0, 1)
        assert (await follower.news(), follower.restarts) == (written, 2)
        cluster.view.update(msgspec.structs.replace(cluster.topology, cluster_id="restored"))
        assert (await follower.news(), follower.restarts) == (written, 3)

    run(tmp_path, body)


def test_the_cursor_of_an_idle_table_moves_on_beside_a_busy_one(tmp_path: Path) -> None:
    async def body(cluster: ScriptedCluster, follower: Follower) -> None:
        await put_on_all(cluster, b"old")
        await follower.quiet()
        for _ in range(3):
            await put_on_all(cluster, *owners(3), table="u")
            assert await follower.news() == {}
            await follower.quiet()
            forget(cluster, 0, 1, 2)
        assert (await follower.news(), follower.restarts) == ({}, 1)

    run(tmp_path, body)


def test_changes_go_on_while_buckets_move_and_one_restart_follows(tmp_path: Path) -> None:
    async def body(cluster: RebalancingCluster, follower: Follower) -> None:
        written = await put(cluster, *owners(12))
        assert await follower.news() == written
        await cluster.move(2, batches=1)
        written = await put(cluster, *owners(12))
        assert (await follower.news(), follower.restarts) == (written, 1)
        written = await put(cluster, *owners(12))
        await cluster.move(2)
        assert (await follower.news(), follower.restarts) == (written, 2)
        stale = cluster.topology
        cluster.hears = False
        written = await put(cluster, *owners(12))
        await cluster.move(1)
        cluster.view.update(stale)
        assert (await follower.news(), follower.restarts) == (written, 3)

    run(tmp_path, body, RebalancingCluster)


def test_a_paused_move_hides_no_change_in_either_direction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_changes, "PAGE_TIMELINES", 8)

    async def body(cluster: RebalancingCluster, follower: Follower) -> None:
        written = await put(cluster, *owners(40))
        await cluster.move(2, batches=1)
        first, _ = await follower.page()
        await cluster.move(2, batches=2)  # past the scan
        assert first | await follower.news() == written
        for groups in (2, 1):
            await follower.quiet()
            written = await put(cluster, *owners(40))
            assert (await cluster.move(groups, batches=2)).is_under_way
            assert (await follower.news(), follower.restarts) == (written, 1)
        await follower.quiet()
        await cluster.move(1, batches=1)
        assert len(await follower.news()) < 20, "only the buckets around the batch are scanned"

    run(tmp_path, body, lambda folder: RebalancingCluster(folder, batch=8))


def test_a_worker_is_never_up_to_date_while_buckets_are_handed_over(tmp_path: Path) -> None:
    async def body(cluster: RebalancingCluster, follower: Follower) -> None:
        async def has_more() -> bool:
            await follower.news()
            script = changes_page(cluster.view, b"t", follower.cursor)
            return (await drive(script, cluster.client)).more

        await put(cluster, *owners(10))
        await cluster.move(2, batches=0, stop_sealed=True)
        assert await has_more()
        await cluster.move(2, batches=1)
        assert not await has_more()

    run(tmp_path, body, lambda folder: RebalancingCluster(folder, batch=8))


def test_a_storage_group_that_is_down_holds_up_only_its_owners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_ownership, "_LONGEST_MOVE_PAUSE_S", 0.001)

    async def body(cluster: ScriptedCluster, follower: Follower) -> None:
        await follower.quiet()
        written = await put(cluster, *owners(12))
        await cluster.stop_nodes(*NODES[:2])
        told, more = await follower.page()
        groups = cluster.view.routing.storage_groups([cluster.key("t", owner) for owner in owners(12)])
        assert more and set(told) == {owner for owner, group in zip(owners(12), groups, strict=True) if group}
        with pytest.raises(Unavailable, match="no majority"):
            await follower.news()
        for number in range(2):
            await cluster.start_storage(0, number)
        await cluster.ready()
        assert (told | await follower.news(), follower.restarts) == (written, 1)

    run(tmp_path, body, lambda folder: ScriptedCluster(folder, groups=2))


def test_bad_cursors_and_a_lost_majority_are_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_ownership, "_LONGEST_MOVE_PAUSE_S", 0.001)

    async def body(cluster: ScriptedCluster, follower: Follower) -> None:
        await follower.news()
        good = str(follower.cursor)
        damaged = good[:20] + ("A" if good[20] != "A" else "B") + good[21:]
        bad: list[Any] = ["", "é", good[:-3], damaged, 7, good.encode()]
        for table, cursor in [(b"u", good), *((b"t", one) for one in bad)]:
            with pytest.raises(InvalidRequest, match="not a cursor of this table"):
                await drive(changes_page(cluster.view, table, cursor), cluster.client)
        await cluster.stop_nodes(*NODES[:2])
        with pytest.raises(Unavailable, match="no majority"):
            await follower.page()

    run(tmp_path, body)
