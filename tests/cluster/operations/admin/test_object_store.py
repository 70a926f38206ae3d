"""What an operator looks at, for cold groups in an object store, and during a move to one."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest
from clusters.in_process import PREFIX
from clusters.storage_cluster import DAY_US, topology
from clusters.three_tiers import NOW_US, POLICY, SINK, ThreeTiers
from fakes.memory_objects import MemoryObjects
from support import virtual_time
from support.statuses import actor_status, assert_has_type
from timetier.actors.control.rebuild import check_cold_node
from timetier.actors.monitoring.status import assess
from timetier.cluster.access.explain.explanation import DAMAGED, INTACT, LIVE, MISSING, NO_ANSWER, PRESENT, UNKNOWN
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.errors import Corrupt, InvalidRequest
from timetier.cluster.infra.object_stores.store import ObjectInfo
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.blocks.link import Link
from timetier.cluster.model.config.model import PricesConfig
from timetier.cluster.operations.admin.costs import costs_of
from timetier.cluster.operations.admin.object_requests import MONTH_S
from timetier.cluster.operations.admin.stored_files import StoredFiles, check_stored_files
from timetier.cluster.operations.admin.tiers import Survey, survey
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.object_repair import ObjectRepair, repair_objects
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.dashboard import pages
from timetier.cluster.operations.dashboard.history import HOUR, History
from timetier.cluster.operations.dashboard.jobs import jobs, next_sink
from timetier.cluster.operations.dashboard.rendering import Renderer
from timetier.cluster.operations.dashboard.tiers import tiers as tiers_page
from timetier.cluster.operations.dashboard.timeline import timeline
from timetier.cluster.operations.sink.block_moves import move_blocks
from timetier.cluster.operations.sink.storage_calls import strong_links
from timetier.cluster.operations.sink_job.sink_run import review_damage
from timetier.jobs.commands import disk, scrub
from timetier.jobs.commands.explain import explanation_text
from timetier.jobs.commands.status import status_text
from timetier.jobs.commands.tiers import survey_json, survey_text
from timetier.jobs.commands.verify import check_files, files_text

pytestmark = pytest.mark.long

OLD = NOW_US - 400 * DAY_US
FOLDER = f"{PREFIX.url}/group-0"
PRICES = PricesConfig(object_read_gb=0.09)


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]], *, on_disks: bool = False) -> None:
    """Run a test on a cluster in which the items of alice have sunk."""

    async def main() -> None:
        tiers = ThreeTiers(tmp_path, topology(tables={"t": POLICY}, buckets=4))
        if not on_disks:
            tiers.storage.use_object_store()
        async with tiers:
            await tiers.table.put_many([("alice", OLD + at, b"old %d" % at) for at in range(50)])
            await tiers.sink_and_evict(NOW_US)
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 600))


def files_of(objects: MemoryObjects) -> dict[str, bytes]:
    return {key: data for key, data in objects.objects.items() if key.startswith("group-")}


def flip(objects: MemoryObjects, key: str, offset: int) -> None:
    data = bytearray(objects.objects[key])
    data[offset] ^= 1
    objects.objects[key] = bytes(data)


def status_of(tiers: ThreeTiers) -> ClusterStatus:
    nodes = [actor_status(name, **node.status()) | {"native": True} for name, node in tiers.storage.nodes.items()]
    found = assess(actor_status("router"), nodes, None, tiers.storage.topology)
    assert_has_type(found, ClusterStatus)
    return found


async def look(tiers: ThreeTiers, table: str | None = None) -> Survey:
    return await drive(survey(tiers.store.view, now_us=NOW_US, table=table, exact=True), tiers.storage.client)


def words(template: str, content: dict[str, Any]) -> str:
    """Return the words of a page."""
    page = Renderer().render(template, {"next": next_sink(actor_status("router"), 0.0), "span": HOUR, **content})
    return " ".join(re.sub("<[^>]*>", " ", page).split())


def words_on_tiers(template: str, tiers: ThreeTiers, found: Survey) -> str:
    overview = pages.overview(status_of(tiers), History(), HOUR, 0.0)
    return words(template, overview | tiers_page(found, PRICES, tiers.storage.topology, NOW_US / 1e6))


def test_explain_shows_the_one_copy_and_the_true_reason(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        objects = tiers.storage.objects
        (key,) = files_of(objects)

        async def states() -> tuple[str, str, str]:
            found = await tiers.table.explain("alice", OLD)
            (copy,) = found.items[0].blocks[0].copies
            assert (copy.url, copy.disk) == (FOLDER, None)
            return found.items[0].state, copy.state, explanation_text(found)

        gets = objects.count("get")
        found = await tiers.table.explain("alice")
        (block,) = found.links[0].blocks
        assert ([copy.state for copy in block.copies], objects.count("get") - gets) == ([PRESENT], 1)
        assert f"cold files in {FOLDER}." in words("timeline.html", timeline(found, NOW_US))

        await tiers.storage.stop_nodes("cold-0-0", "cold-0-2")
        item, copy, text = await states()
        assert (item, copy) == (LIVE, INTACT) and f"intact: {FOLDER}\n" in text
        objects.trouble = "throttled"
        item, copy, text = await states()
        assert (item, copy) == (UNKNOWN, NO_ANSWER) and "in trouble: throttled" in text
        objects.trouble = None
        flip(objects, key, block.offset + 10)
        assert (await states())[:2] == (UNKNOWN, DAMAGED)
        del objects.objects[key]
        assert (await states())[:2] == (UNKNOWN, MISSING)

    run(tmp_path, body)


def test_verify_finds_a_linked_file_that_is_gone_or_cut_short(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: ThreeTiers) -> None:
        objects = tiers.storage.objects
        ((key, data),) = files_of(objects).items()
        await tiers.storage.stop_nodes("cold-0-0")
        gets = objects.count("get")
        assert await check_files(tiers.store) == StoredFiles(1)
        assert objects.count("get") == gets
        assert await check_files(tiers.store, b"other") == StoredFiles(0)

        async def stale(*_: object) -> list[ObjectInfo]:
            return []

        with monkeypatch.context() as patch:
            patch.setattr(objects, "list", stale)
            assert await check_files(tiers.store) == StoredFiles(1)

        lacks = StoredFiles(1, [f"{PREFIX.url}/{key}"])
        objects.objects[key] = data[:100]
        assert await check_files(tiers.store) == lacks
        del objects.objects[key]
        assert await check_files(tiers.store) == lacks
        assert not lacks.ok and "lacks 1 of 1 file that links name" in files_text(lacks)

        first = [await drive(strong_links(tiers.store.view, range(4), SINK), tiers.storage.client)]

        def replaced_meanwhile(buckets: Sequence[int]) -> Script[dict[int, list[Link]]]:
            yield from ()
            return first.pop() if first else {}

        assert (await drive(check_stored_files(tiers.store.view, replaced_meanwhile), tiers.storage.client)).ok

        objects.trouble = "denied"
        found = await check_files(tiers.store)
        assert found is not None and not found.ok and not found.missing
        assert re.search("NOT all checked: .* denied", files_text(found))

    run(tmp_path, body)


async def restart_cold_nodes(tiers: ThreeTiers, folder: Path) -> None:
    for name in tiers.storage.topology.cold_nodes(0):
        await tiers.storage.stop_nodes(name)
        await tiers.storage.start_object_node(name, spool=folder / name)


@pytest.mark.parametrize("harm", ["lost", "cut short", "flipped"])
def test_damage_stays_known_until_a_backup_repairs_it(tmp_path: Path, harm: str) -> None:
    async def body(tiers: ThreeTiers) -> None:
        objects, backups = tiers.storage.objects, Target.of(str(tmp_path / "backups"))
        access = tiers.store.view, tiers.store.transport, backups
        ((key, data),) = files_of(objects).items()
        name, at = key.rpartition("/")[2], (await tiers.table.explain("alice")).links[0].blocks[0].offset + 10
        await take_backup(*access, "one")
        await restart_cold_nodes(tiers, tmp_path)
        flip(objects, key, at)
        flipped = objects.objects.pop(key)
        if harm != "lost":
            objects.objects[key] = flipped if harm == "flipped" else data[:100]
        if harm == "flipped":
            with pytest.raises(Corrupt):
                await tiers.table.get("alice", OLD)
        else:
            await review_damage(tiers.store, Mock(missing_copies=1))

        await restart_cold_nodes(tiers, tmp_path)
        assert "repair --from-backup" in status_text(status_of(tiers))
        await review_damage(tiers.store, Mock(missing_copies=0))
        await check_files(tiers.store, b"other")
        before = files_of(objects)
        backups.write(f"cold/{name}", [flipped])
        assert "wrong checksum" in (await repair_objects(*access)).failed[name]
        backups.write(f"cold/{name}", [data])
        assert await repair_objects(*access, dry_run=True) == ObjectRepair([name])
        assert files_of(objects) == before and status_of(tiers)["alarms"]

        assert await repair_objects(*access) == ObjectRepair([name])
        await restart_cold_nodes(tiers, tmp_path)
        assert files_of(objects) == {key: data} and not status_of(tiers)["alarms"]
        assert len((await tiers.table.timeline("alice", limit=100)).items) == 50

    run(tmp_path, body)


def test_a_lost_file_of_a_dropped_table_is_forgotten_and_not_put_back(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        access = tiers.store.view, tiers.store.transport, Target.of(str(tmp_path / "backups"))
        await take_backup(*access, "one")
        (key,) = files_of(tiers.storage.objects)
        del tiers.storage.objects.objects[key]
        await check_files(tiers.store)
        assert status_of(tiers)["alarms"]
        await tiers.store.drop_table("t")
        await review_damage(tiers.store, Mock(missing_copies=0))
        assert not status_of(tiers)["alarms"]
        assert await repair_objects(*access) == ObjectRepair()
        assert not files_of(tiers.storage.objects)

    run(tmp_path, body)


def test_a_backup_replaces_the_damaged_copy_of_an_earlier_one(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        access = tiers.store.view, tiers.store.transport, Target.of(str(tmp_path / "backups"))
        await take_backup(*access, "one")
        (copy,) = (tmp_path / "backups/cold").iterdir()
        whole = copy.read_bytes()
        copy.write_bytes(b"?" + whole[1:])
        report = await take_backup(*access, "two")
        assert (report.files_kept, report.files_copied, copy.read_bytes()) == (0, 1, whole)
        assert "was damaged" in report.warnings[0]

    run(tmp_path, body)


class _Statuses:
    """The client, with the status that the actors of the nodes would give."""

    def __init__(self, tiers: ThreeTiers) -> None:
        self.view, self.transport, self._cluster = tiers.store.view, tiers.store.transport, tiers.storage

    async def status(self) -> dict[str, Any]:
        away = {name: {"state": "unreachable"} for name in self._cluster.topology.node_names()}
        return {"nodes": away | {name: node.status() for name, node in self._cluster.nodes.items()}}


def test_one_node_scrubs_and_damage_is_one_alarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "_POLL_S", 0.01)

    async def body(tiers: ThreeTiers) -> None:
        objects = tiers.storage.objects
        ((key, data),) = files_of(objects).items()

        async def round_() -> dict[str, scrub.ScrubState]:
            store = cast(AsyncStore, _Statuses(tiers))
            return await scrub.scrub_now(store, tiers.storage.topology.cold_nodes(0), 1e3, lambda done, total: None)

        assert not re.search("^scrub", status_text(status_of(tiers)), re.MULTILINE)
        await tiers.storage.stop_nodes("cold-0-0")
        rounds = {name: state["scrub"]["last"] for name, state in (await round_()).items()}
        assert {name: last and last["files"] for name, last in rounds.items()} == {"cold-0-1": 1}
        await tiers.storage.start_cold_nodes()

        flip(objects, key, (await tiers.table.explain("alice")).links[0].blocks[0].offset + 10)
        assert "there is no other copy" in scrub.scrub_text(await round_())
        with pytest.raises(Corrupt, match="damaged"):
            await tiers.table.get("alice", OLD)  # which shows it to the other nodes
        found = status_of(tiers)
        assert [alarm["actor"] for alarm in found["alarms"]] == [f"object store {PREFIX.url}"]
        assert "1 need a backup's copy" in words(
            "jobs.html", jobs(found, [], {"state": "none"}, {"state": "none"}, 0.0)
        )
        objects.objects[key] = data
        await round_()
        assert status_of(tiers)["alarms"] == []

        objects.trouble = "away"
        assert "could not read everything" in scrub.scrub_text(await round_())

    run(tmp_path, body)


def test_bytes_count_once_and_requests_are_those_that_the_store_got(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        objects, shape = tiers.storage.objects, tiers.storage.topology
        await tiers.table.get("alice", OLD)
        await look(tiers)
        before = len(objects.asked)
        found = await look(tiers)
        (data,) = files_of(objects).values()
        assert (found.objects.total, found.cold.total, found.silent) == (len(data), 0, {})
        assert found.requests is not None
        counted, monthly = found.requests.counted, found.requests.per_month
        assert before <= sum(counted[kind] for kind in ("get", "put", "list", "remove")) <= len(objects.asked)
        assert (counted["get"], counted["put"]) == (objects.count("get"), objects.count("put"))
        assert counted["read_bytes"] > len(data) < counted["written_bytes"]
        times = found.requests.counted_s.values()
        assert max(1, min(times)) - 0.1 <= counted["put"] * MONTH_S / monthly["put"] <= max(1, *times) + 0.1

        costs = costs_of(found, PRICES, shape)
        assert costs.cold == costs.objects == pytest.approx(len(data) * 0.023e-9)
        wanted = monthly["get"] * 0.4e-6 + (monthly["put"] + monthly["list"]) * 5e-6 + monthly["read_bytes"] * 0.09e-9
        assert costs.requests == pytest.approx(wanted)
        told = json.loads(json.dumps(survey_json(found, PRICES, shape), allow_nan=False))
        assert told["requests"]["costs"]["put"] == pytest.approx(counted["put"] * 5e-6)
        assert told["disks"]["object_store"]["total"] == len(data)
        of_table = costs_of(await look(tiers, "t"), PRICES, shape)
        assert 0 < of_table.cold == of_table.objects <= costs.objects

        for text in " ".join(survey_text(found, PRICES, shape).split()), words_on_tiers("tiers.html", tiers, found):
            for part in (
                "bject store 1 ",
                f"GET {counted['get']} ",
                "since its start: for",
                "Not counted",
                "S3 Standard",
            ):
                assert part in text
            assert "old 3 " not in text
        overview = words_on_tiers("overview.html", tiers, found)
        assert f"once in the object store {PREFIX.url}" in overview and "cheap disks" not in overview
        assert "a month for requests" in overview
        assert f"its files are in {PREFIX.url}" in words("nodes.html", pages.nodes(status_of(tiers), {}, {}, {}))
        assert re.search(rf"^0 +{PREFIX.url} +1 ", status_text(status_of(tiers)), re.MULTILINE)

        await tiers.storage.stop_nodes("cold-0-0")
        found = await look(tiers)
        assert (found.objects.assumed, found.is_complete, list(found.silent)) == ([], True, ["cold-0-0"])
        objects.trouble = "away"
        await tiers.storage.stop_nodes("cold-0-1", "cold-0-2")
        await tiers.storage.start_cold_nodes()
        assert "the object store can't be listed" in survey_text(await look(tiers), PRICES, shape)

    run(tmp_path, body)


def test_both_kinds_are_shown_during_a_move(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        cluster = tiers.storage
        assert await check_files(tiers.store) is None
        admitted = cluster.topology.admitting_cold(1, PREFIX)
        cluster.topology = admitted.with_cold_rebalancing(admitted.moving_cold(1, PREFIX))
        cluster.change_topology()
        await cluster.start_cold_nodes()
        tiers.store.view.update(cluster.topology)

        async def copies() -> list[str]:
            return [copy.url for copy in (await tiers.table.explain("alice", OLD)).items[0].blocks[0].copies]

        found = await look(tiers)
        assert (found.objects_share, found.objects.total, await copies()) == (0, 0, [""] * 3)
        assert found.cold.items > 0 and await check_files(tiers.store) == StoredFiles(0)
        overview = words_on_tiers("overview.html", tiers, found)
        assert f"on cheap disks (group 0) and once in the object store {PREFIX.url} (group 1)" in overview

        moved = await drive(move_blocks(tiers.store.view, run="move", now_us=NOW_US, settings=SINK), cluster.client)
        assert not moved.errors
        found = await look(tiers)
        assert found.objects_share > 0.9 and found.objects.total == sum(map(len, files_of(cluster.objects).values()))
        assert (await copies(), await check_files(tiers.store)) == ([f"{PREFIX.url}/group-1"], StoredFiles(1))
        assert re.search(r"^cold +3 .*\nobject store +1 ", survey_text(found, PRICES, cluster.topology), re.MULTILINE)
        assert status_of(tiers)["alarms"] == []

        store: Any = _Statuses(tiers)
        disks, urls = await disk._list_disks(store)
        assert ([one["node"] for one in disks], urls) == (cluster.topology.cold_nodes(0), {1: PREFIX.url})
        check_cold_node(cluster.topology, "cold-0-1")
        with pytest.raises(InvalidRequest, match=f"cold-1-1 has no disks: .* object store {PREFIX.url}"):
            await disk._retry_disk(store, "cold-1-1", 0)

    run(tmp_path, body, on_disks=True)
