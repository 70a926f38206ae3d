"""What depends on a timeline works again after its loss was accepted.

An accepted timeline lacks some items or has older ones, at a later version. So ordinary writes can put it in any such
state. `local_store/test_flipped_bits.py` gets there by real damage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import pytest
import timetier
from clusters.clocked_cluster import ClockedCluster, play
from clusters.large_values import TIMEOUT_S, collect, large, parts_and_manifests, timeline_of
from clusters.prefix_cluster import PrefixCluster, new_stores
from msgspec.structs import replace
from support import virtual_time
from timetier.cluster.access.catalog.drop_links import notes_timeline
from timetier.cluster.access.catalog.erasure_records import erased_timeline
from timetier.cluster.access.chunks.notes import unannounced_timeline
from timetier.cluster.access.consumers.group_erasure import recall_work
from timetier.cluster.access.consumers.groups import Group, list_groups, list_timeline
from timetier.cluster.access.consumers.positions import POSITION, RECORD
from timetier.cluster.access.large.manifests import Stage, decode_manifest
from timetier.cluster.access.large.upload import Upload
from timetier.cluster.access.requests.single_calls import read_version, write_one
from timetier.cluster.access.requests.spans import TimelineSpan, read_span
from timetier.cluster.access.requests.write_requests import WriteRequest, wipe_of
from timetier.cluster.api.http.gateway.revocations import Revocations
from timetier.cluster.api.http.gateway.rights import Rights
from timetier.cluster.api.http.gateway.tokens import create_token, revoke_token
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.blocks.erasure_rounds import run_timeline
from timetier.cluster.model.keys import item_key, parts_timeline, timeline_key
from timetier.cluster.model.messages import DELETE, PUT, WIPE
from timetier.cluster.model.timelines.heads import MANIFEST_TIMESTAMP
from timetier.cluster.model.timelines.internal import Internal
from timetier.cluster.operations.backup.archive.destinations import LastBackup, last_backup_in, record_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.salvage.dependents import REPAIRS, LostItem, Repairs, repair_dependents
from timetier.cluster.operations.scaling.placement_log import log_timeline, read_rebalancing
from timetier.cluster.operations.sink.chunks.search import BLOCKS, never_had_chunks
from timetier.cluster.operations.sink.ownership import folders_token
from timetier.cluster.operations.sink.run_record import Epoch, LostFile, read_record
from timetier.cluster.operations.sink.settings import SinkSettings

pytestmark = pytest.mark.long

Items = Mapping[bytes, bytes]
OWNERS = [f"o{number}" for number in range(12)]


def on_cluster(folder: Path, steps: Callable[[ClockedCluster], Awaitable[None]], buckets: int = 4) -> None:
    play(folder, steps, replicas=1, buckets=buckets)


def own(cluster: ClockedCluster, name: bytes) -> bytes:
    return timeline_key(b"_timetier", name, cluster.topology.buckets)


def cold_files(cluster: ClockedCluster) -> set[str]:
    return {path.name for path in cluster.folder.rglob("*.arrow")}


async def items_of(cluster: ClockedCluster, timeline: bytes) -> dict[bytes, bytes]:
    page = await cluster.run(read_span(cluster.store.view, TimelineSpan(timeline, b"", b""), 1_000, TIMEOUT_S))
    return {item_key(item.timestamp, item.id): item.value for item in page.items}


async def leave(cluster: ClockedCluster, timeline: bytes, items: Items) -> None:
    """Leave a timeline with only these items."""
    kinds = bytes([WIPE] + [PUT] * len(items))
    await cluster.store.write_one(WriteRequest(timeline, kinds, [b"", *items], [b"", *items.values()]))


async def lose(cluster: ClockedCluster, timeline: bytes, key: bytes) -> None:
    await cluster.store.write_one(WriteRequest(timeline, bytes((DELETE,)), [key], [b""]))


async def repair(cluster: ClockedCluster, *timelines: bytes) -> Repairs:
    """Repair twice, as after a kill, and return the first result."""
    first = await cluster.run(repair_dependents(cluster.store.view, timelines))
    again = await cluster.run(repair_dependents(cluster.store.view, timelines))
    assert first.repaired == again.repaired and set(first.repaired) == set(timelines), (first, again)
    assert not again.lost_items and not again.erased_again
    return first


# ---------------------------------------------------------------- large values


def test_a_large_value_without_a_part_is_deleted_and_named(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("a", 1, b"small"), ("a", 2 << 20, large(1)), ("a", 3 << 20, large(2))])
        parts = parts_timeline(timeline_of(cluster, "a"))
        await lose(
            cluster,
            parts,
            next(key for key, value in (await items_of(cluster, parts)).items() if value == large(2)[-1_000:]),
        )
        with pytest.raises(Corrupt):
            await cluster.values("a")

        repairs = await repair(cluster, parts)
        assert repairs.ok and repairs.lost_items == [LostItem(timeline_of(cluster, "a"), 3 << 20, b"")]
        await collect(cluster)
        assert await cluster.values("a") == [b"small", large(1)]
        assert await parts_and_manifests(cluster, "a") == 3

    on_cluster(tmp_path, steps)


@pytest.mark.parametrize("stage", [None, Stage.OPEN, Stage.SEALED])
def test_whole_values_stay_and_can_be_erased_whatever_became_of_their_manifest(
    tmp_path: Path, stage: Stage | None
) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("a", 1, large(1)), ("a", 2, large(2))])
        await cluster.table.delete("a", 1)
        parts = parts_timeline(timeline_of(cluster, "a"))
        items = await items_of(cluster, parts)
        manifest = decode_manifest(items[min(items)])
        assert manifest.key.startswith(item_key(MANIFEST_TIMESTAMP)[:8])
        if stage is None:
            await lose(cluster, parts, manifest.key)
        else:
            values = manifest.values if stage == Stage.SEALED else ()
            await cluster.store.write_one(replace(manifest, stage=stage, values=values).put(parts))

        assert not (await repair(cluster, parts)).lost_items
        assert await collect(cluster, impatient=True) == 2
        assert await cluster.values("a") == [large(2)]
        await cluster.table.delete_timeline("a")
        await collect(cluster)
        assert await parts_and_manifests(cluster, "a") == 0

    on_cluster(tmp_path, steps)


def test_an_upload_that_has_lost_a_part_is_not_committed(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        timeline = timeline_of(cluster, "a")
        upload = Upload(cluster.store.view, timeline, 1, TIMEOUT_S)
        await cluster.run(upload.add(large(1)))
        parts = parts_timeline(timeline)
        await lose(cluster, parts, max(await items_of(cluster, parts)))

        await repair(cluster, parts)
        with pytest.raises(Unavailable, match="not applied"):
            head = upload.end_value().encode()
            await cluster.run(upload.commit(WriteRequest(timeline, bytes((PUT,)), [item_key(1)], [head])))
        assert await cluster.values("a") == []

    on_cluster(tmp_path, steps)


# ---------------------------------------------------------------- consumer groups


async def drain(cluster: ClockedCluster, start: str = "all") -> set[tuple[str, bytes]]:
    found = set()
    async with asyncio.timeout(60), cluster.table.consume("g", start=start, drain=True) as consumer:  # type: ignore[arg-type]
        async for work in consumer:
            async with work:
                found |= {(str(work.owner), change.value) for change in work.changes}
    return found


async def write_all(cluster: ClockedCluster, value: bytes) -> set[tuple[str, bytes]]:
    await cluster.table.append_many([(owner, value) for owner in OWNERS])
    return {(owner, value) for owner in OWNERS}


def test_a_group_gets_new_work_after_a_partition_has_lost_its_record(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        old, group = await write_all(cluster, b"old"), Group(cluster.store.view, "t", "g")
        await drain(cluster)
        await lose(cluster, group.positions.timelines[1], item_key(RECORD))
        new = await write_all(cluster, b"new")

        assert "may get work again" in (await repair(cluster, group.positions.timelines[1])).notes[0]
        again = {(owner, value) for owner, value in old if group.positions.partition_of(owner.encode()) == 1}
        assert again and await drain(cluster) == new | again

    on_cluster(tmp_path, steps)


def test_an_owner_whose_pending_entry_is_lost_is_not_skipped(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await write_all(cluster, b"old")
        async with cluster.table.consume("g", concurrency=20) as consumer:
            for _ in OWNERS:
                work = await anext(consumer)
                if work.owner == "o3":
                    work.retry()
                else:
                    await work.done()
        positions = Group(cluster.store.view, "t", "g").positions
        partition = positions.timelines[positions.partition_of(b"o3")]
        items = await items_of(cluster, partition)
        assert min(items) < item_key(POSITION)
        await lose(cluster, partition, min(items))
        assert await drain(cluster) == set()

        await repair(cluster, partition)
        assert await drain(cluster) == {("o3", b"old")}

    on_cluster(tmp_path, steps)


@pytest.mark.parametrize("left", ["nothing", "before a reset", "before it was ready"])
def test_a_group_goes_on_where_it_was_whatever_became_of_its_membership(tmp_path: Path, left: str) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        group = Group(cluster.store.view, "t", "g")
        await write_all(cluster, b"old")
        await drain(cluster)
        before_reset = await items_of(cluster, group.membership_timeline)
        await cluster.run(group.reset("now"))
        state = await cluster.run(group.read())
        assert state.membership is not None
        if left == "before it was ready":
            await cluster.run(group.write(replace(state.membership, is_ready=False), state.version))
        else:
            await leave(cluster, group.membership_timeline, before_reset if left == "before a reset" else {})
        new = await write_all(cluster, b"new")

        await repair(cluster, group.membership_timeline)
        assert await drain(cluster, start="now") == new

    on_cluster(tmp_path, steps)


def test_a_group_that_has_lost_all_its_state_skips_nothing(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        group = Group(cluster.store.view, "t", "g")
        await drain(cluster, start="now")
        new, timelines = await write_all(cluster, b"new"), [group.membership_timeline, *group.positions.timelines[:4]]
        for timeline in timelines:
            await leave(cluster, timeline, {})

        await repair(cluster, *timelines)
        assert await drain(cluster, start="now") == new

    on_cluster(tmp_path, steps)


def test_the_list_has_each_group_and_a_removed_one_stays_removed(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        view, group = cluster.store.view, Group(cluster.store.view, "t", "g")
        await drain(cluster)
        await leave(cluster, list_timeline(view), {})
        await repair(cluster, list_timeline(view))
        assert await cluster.run(list_groups(view)) == [("t", "g")]

        membership = await items_of(cluster, group.membership_timeline)
        await cluster.run(group.remove())
        await leave(cluster, group.membership_timeline, membership)
        assert "was removed" in (await repair(cluster, group.membership_timeline)).notes[0]
        assert (await cluster.run(group.read())).membership is None and not await cluster.run(list_groups(view))

    on_cluster(tmp_path, steps)


@pytest.mark.parametrize("later", [[], [b"later"]])
def test_erased_items_that_are_back_are_deleted_again(tmp_path: Path, later: list[bytes]) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        timeline = timeline_of(cluster, "a")
        await cluster.table.put("a", 1, b"erased")
        await cluster.run(recall_work(cluster.store.view, b"a", {"t": 2}))  # as if the copy had missed the deletion
        await cluster.store.write_one(WriteRequest(timeline, bytes((DELETE,)), [item_key(5)], [b""]))
        for value in later:
            await cluster.table.put("a", 2, value)

        assert (await repair(cluster, timeline)).erased_again == [timeline]
        assert await cluster.values("a") == later

    on_cluster(tmp_path, steps)


# ---------------------------------------------------------------- the store's own timelines


@pytest.mark.parametrize("is_outdated", [False, True])
def test_the_sink_runs_and_removes_only_garbage_after_its_record_went_back(tmp_path: Path, is_outdated: bool) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        timeline = run_timeline(cluster.topology.buckets)
        await cluster.table.put("a", 1, b"cold")
        await cluster.sink(before=10)
        (live,) = cold_files(cluster)
        epoch = Epoch(cluster.store.view, SinkSettings(), "earlier", cluster.now_us())
        await cluster.run(epoch.take())
        await cluster.run(epoch.write(lost=[LostFile(live, 0, 1, dead_us=1)]))  # as before a restore of that name
        outdated = await items_of(cluster, timeline)
        await cluster.run(epoch.write(lost=[]))
        for _ in range(3):
            await cluster.sink(check_files=True)
        await leave(cluster, timeline, outdated if is_outdated else {})

        await repair(cluster, timeline)
        await cluster.table.put("b", 1, b"next")
        for _ in range(2):
            report = await cluster.sink(before=10, erase_within_s=3_600, purge=True)
            assert not report.errors and report.purged
        assert live in cold_files(cluster) and [await cluster.values(owner) for owner in "ab"] == [[b"cold"], [b"next"]]

    on_cluster(tmp_path, steps)


def test_files_of_a_dropped_table_are_removed_although_their_notes_are_lost(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("a", 1, b"cold")
        await cluster.sink(before=10)
        await cluster.store.drop_table("t")
        await leave(cluster, notes_timeline(cluster.topology.buckets), {})
        await cluster.sink()
        assert cold_files(cluster)

        await repair(cluster, notes_timeline(cluster.topology.buckets))
        assert not (await cluster.sink()).errors and not cold_files(cluster)

    on_cluster(tmp_path, steps)


def test_chunks_are_searched_for_when_their_notes_are_lost(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        view = cluster.store.view
        await cluster.sink()
        assert (await cluster.run(read_record(view, SinkSettings())))[0].chunk_search == BLOCKS
        await repair(cluster, own(cluster, b"chunks"))
        assert not await cluster.run(never_had_chunks(view))
        assert not await items_of(cluster, unannounced_timeline(cluster.topology.buckets))

    on_cluster(tmp_path, steps)


def test_a_revoked_token_does_not_come_back_in_silence(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await create_token(cluster.store, Rights(name="leaked", tables=("t",), verbs=("read",)))
        before = await items_of(cluster, own(cluster, b"tokens"))
        await revoke_token(cluster.store, "leaked")
        await leave(cluster, own(cluster, b"tokens"), before)

        repairs = await repair(cluster, own(cluster, b"tokens"))
        assert not repairs.ok and "VALID again" in repairs.advice[-1] and repairs.advice[-1].endswith("leaked")

    on_cluster(tmp_path, steps)


def test_a_subject_stays_revoked_and_can_sign_in_again(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        family = bytes(32)
        timeline, running = own(cluster, b"revoked-" + family[:16].hex().encode()), Revocations(cluster.store, family)
        await running.revoke("bob")
        await running.catch_up()
        issued_at = await running.read_version()
        await running.revoke("ann")
        await leave(cluster, timeline, {})

        assert "sign in again" in (await repair(cluster, timeline)).notes[0]
        for gateway in (running, Revocations(cluster.store, family)):
            await gateway.catch_up()
            assert gateway.has_revoked("ann", issued_at)
            assert not gateway.has_revoked("ann", await gateway.read_version())

    on_cluster(tmp_path, steps)


def test_the_placement_log_gets_the_state_that_the_nodes_have(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.add_group()
        view = cluster.store.view
        state, _ = await cluster.run(read_rebalancing(view))
        await leave(cluster, log_timeline(view.routing.static_map), {})
        await repair(cluster, log_timeline(view.routing.static_map))
        assert state is not None and (await cluster.run(read_rebalancing(view)))[0] == state

    on_cluster(tmp_path, steps, buckets=128)


def test_backups_go_on_and_what_they_need_is_said(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        view, target = cluster.store.view, Target.of(str(tmp_path / "copies"))
        await cluster.run(record_backup(view, target, LastBackup("pruned since", 7)))
        await cluster.run(folders_token(view, SinkSettings()))
        assert (await repair(cluster, own(cluster, b"backups"), own(cluster, b"prefixes"), own(cluster, b"restore"))).ok
        assert await cluster.run(last_backup_in(view, target)) == LastBackup("", 7)
        assert await cluster.run(read_version(view, unannounced_timeline(cluster.topology.buckets), 10.0))

        await leave(cluster, own(cluster, b"prefixes"), {})
        assert "--take-over" in (await repair(cluster, own(cluster, b"prefixes"))).advice[0]
        assert "records of erased owners may be missing" in (await repair(cluster, erased_timeline(view))).advice[0]

    on_cluster(tmp_path, steps)


def test_a_lost_claim_of_a_prefix_is_unrepaired_until_the_operator_adopts_it(tmp_path: Path) -> None:
    async def main() -> None:
        async with PrefixCluster(tmp_path, new_stores()) as cluster:
            await cluster.claim()
            view: View = cluster.view
            timeline = timeline_key(b"_timetier", b"prefixes", view.routing.topology.buckets)
            await drive(write_one(view, wipe_of(timeline, -1), TIMEOUT_S), cluster.client)
            assert (
                "timetier adopt" in (await drive(repair_dependents(view, [timeline]), cluster.client)).failed[timeline]
            )
            await cluster.claim(adopt=True)
            assert (await drive(repair_dependents(view, [timeline]), cluster.client)).repaired == [timeline]

    virtual_time.run(main())


def test_each_of_the_stores_own_timelines_has_its_repair() -> None:
    assert set(REPAIRS) == set(Internal)
    package = Path(timetier.__file__).parent
    sources = [path for folder in ("cluster", "actors", "jobs") for path in (package / folder).rglob("*.py")]
    assert [path.name for path in sources if '"_timetier"' in path.read_text()] == ["internal.py"], "use its catalog"
