"""After a purge, or when `erase_within` has passed, no file of any node has a deleted value."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from clusters.erasing_group import hurry
from clusters.marked_cluster import DAY_S, MARKS, SETTINGS, START_S, MarkedCluster
from support import virtual_time
from support.markers import files_with
from support.waiting import wait_for
from timetier.cluster.infra.object_stores.store import store_error
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script, Sleep
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import FileWritten, Message, Purge, Purged
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.operations.sink import erasure
from timetier.cluster.operations.sink.report import SinkReport

LATER_S = START_S + 60
GRACE = replace(SETTINGS, orphan_grace_s=600.0)

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)
    monkeypatch.setattr("timetier.cluster.operations.sink.script.PURGE_GRACE_S", 0.0)


def with_cluster(folder: Path, test: Callable[[MarkedCluster], Awaitable[None]], **more: Any) -> None:
    async def body() -> None:
        async with MarkedCluster(folder, **{"buckets": 16, **more}) as cluster:
            await test(cluster)

    virtual_time.run(body())


async def delete_in_both_tiers(cluster: MarkedCluster) -> None:
    await cluster.fill()
    for kind in ("timeline", "span", "tombstone", "overwritten", "expired"):
        await cluster.put(cluster.of(kind), {item_key(15, b"hot"): MARKS[kind]})
    await cluster.put(cluster.of("tombstone"), {item_key(15, b"hot"): None})
    await cluster.put(cluster.of("overwritten"), {item_key(15, b"hot"): b"new"})
    await cluster.run(START_S + 50, ("kept",))
    await cluster.delete()


def until_a_file_is_written(script: Script[SinkReport]) -> Script[None]:
    """Run the sink, and end it when the first cold node has its first file."""
    effect = next(script)
    while True:
        answers = yield effect
        if isinstance(effect, list) and any(isinstance(answer, FileWritten) for answer in answers):
            script.close()
            return
        effect = script.send(answers)


def marks_anywhere(cluster: MarkedCluster) -> set[str]:
    return cluster.cold_marks() | {kind for kind, mark in MARKS.items() if files_with(cluster.folder, mark)}


def test_after_a_purge_no_file_has_a_deleted_value_and_no_read_has_failed(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        await delete_in_both_tiers(cluster)
        assert cluster.cold_marks() == set(MARKS)
        assert files_with(cluster.folder / "storage-0-1", MARKS["tombstone"])
        before = await cluster.pages(cluster.timelines)
        purging = asyncio.create_task(cluster.run(LATER_S, settings=GRACE, purge=True))
        while not purging.done():
            assert await cluster.pages(cluster.timelines) == before
        assert purging.result().purged
        assert marks_anywhere(cluster) == {"kept"}
        assert await cluster.pages(cluster.timelines) == before

    with_cluster(tmp_path, test)


@pytest.mark.full
def test_when_the_time_has_passed_no_file_has_a_deleted_value(tmp_path: Path) -> None:
    async def test(cluster: MarkedCluster) -> None:
        await delete_in_both_tiers(cluster)
        for day in range(1, 7):
            await cluster.run(START_S + day * DAY_S, settings=GRACE)
        await wait_for(lambda: marks_anywhere(cluster) == {"kept"}, "storage nodes to erase by themselves")

    with_cluster(tmp_path, test, erase_within_s=4.0)  # of storage nodes, whose clock is the machine's


def test_a_purge_waits_out_its_own_grace_and_removes_what_a_crashed_one_has_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("timetier.cluster.operations.sink.script.PURGE_GRACE_S", 0.5)

    async def main() -> None:
        virtual_time.allow_real_time()  # the ages of files are real
        async with MarkedCluster(tmp_path, buckets=16) as cluster:
            await cluster.fill()
            await cluster.delete()
            files = cluster.cold_files()
            await drive(until_a_file_is_written(cluster.script(LATER_S, settings=GRACE, purge=True)), cluster.client)
            assert cluster.cold_files() - files
            assert (await cluster.run(LATER_S, settings=GRACE, purge=True)).purged
            assert marks_anywhere(cluster) == {"kept"}

    asyncio.run(main())


def test_a_purge_that_is_not_complete_says_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: MarkedCluster) -> None:
        async def left() -> str:
            report = await cluster.run(LATER_S, purge=True, may_fail=True)
            assert not report.purged
            return "\n".join(error for error in report.errors if error.startswith("not erased: "))

        async def without_room(message: Message) -> Message | None:
            return Purged(False, "room") if isinstance(message, Purge) else await node.handle(message)

        await cluster.run()
        cluster.network.kill("cold-0-1")
        assert "cold files: cold-0-1" in await left()
        cluster.network.register("cold-0-1", cluster.cold["cold-0-1"].handle)

        topology = cluster.topology
        cluster.view.update(
            msgspec.structs.replace(topology, rebalancing=Rebalancing(1, 1, 2, paused=True), epoch=topology.epoch + 1)
        )
        assert "buckets are moving" in await left()
        cluster.view.update(msgspec.structs.replace(topology, epoch=topology.epoch + 2))

        node = cluster.storage["storage-0-2"]
        cluster.network.register("storage-0-2", without_room)
        with monkeypatch.context() as patch:
            patch.setattr(erasure, "STALL_TIMEOUT_S", 0.0)
            assert "storage-0-2 waits for room" in await left()

        await cluster.stop_nodes("storage-0-2")
        assert "storage-0-2 does not purge" in await left()

    with_cluster(tmp_path, test, buckets=128)


@pytest.mark.full
def test_a_purge_erases_an_object_store_with_a_node_down_and_waits_for_a_put_in_doubt(tmp_path: Path) -> None:
    async def body() -> None:
        async with MarkedCluster(tmp_path, buckets=16).use_object_store() as cluster:
            await delete_in_both_tiers(cluster)
            await cluster.stop_nodes("cold-0-0")
            late = {f"group-0/late-{name}": data for name, data in cluster.cold_objects().items()}

            async def fail_once(kind: str, key: str) -> None:
                if kind == "put" and "/" in key:
                    cluster.objects.before = None
                    raise store_error("slow", "no answer")

            def arriving_late(script: Script[SinkReport]) -> Script[SinkReport]:
                """Let the files turn up at the end of the time of doubt, which passes at once."""
                answer, now, skipped_s = None, cluster.view.now, [0.0]
                cluster.view.now = lambda: now() + sum(skipped_s)
                while True:
                    try:
                        effect = script.send(answer)
                    except StopIteration as stop:
                        report: SinkReport = stop.value
                        return report
                    if isinstance(effect, Sleep) and effect.seconds > GRACE.orphan_grace_s / 2:
                        cluster.objects.objects.update(late)
                        late.clear()
                        skipped_s.append(effect.seconds)
                    else:
                        answer = yield effect

            cluster.objects.before = fail_once
            report = await drive(arriving_late(cluster.script(LATER_S, settings=GRACE, purge=True)), cluster.client)
            assert (report.errors, report.purged, late) == ([], True, {})
            assert cluster.cold_marks() == {"kept"}

    virtual_time.run(body())
