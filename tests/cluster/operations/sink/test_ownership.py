"""Who owns a prefix: real nodes in this process, with folders that are really copied, and a store in memory."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from clusters.prefix_cluster import URL, PrefixCluster, Stores, new_stores
from clusters.scripted_cluster import POLICY, SINK
from fakes.memory_objects import MemoryObjects
from support import virtual_time
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.object_stores.markers import MARKER_KEYS, require_owner
from timetier.cluster.infra.object_stores.store import store_error
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import Failure, FileRemove
from timetier.cluster.operations.sink.ownership import MAX_TOKENS, NotOwner, check_prefix, follow_folders
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.run import TableSink
from timetier.cluster.operations.sink.script import sink

pytestmark = pytest.mark.long


async def write_and_sink(cluster: PrefixCluster, value: bytes) -> list[str]:
    """Replace all items, so that the files of earlier runs become garbage. Return the errors of the sink."""
    await cluster.put(cluster.key("t", b"o"), {item_key(at): value for at in range(20)})
    task = TableSink(b"t", POLICY, CutOffs(100, 1 << 62))
    script = sink(cluster.view, [task], run="run", now_us=1, settings=SINK, check_files=True)
    return (await drive(script, cluster.client)).errors


async def values(cluster: PrefixCluster) -> set[bytes]:
    ((_, rows),) = (await cluster.pages([cluster.key("t", b"o")])).values()
    assert len(rows) == 20
    return {row[1] for row in rows}


async def sunk_once(folder: Path) -> Stores:
    stores = new_stores()
    async with PrefixCluster(folder, stores) as cluster:
        assert await write_and_sink(cluster, b"first") == []
    return stores


async def replace_folder(cluster: PrefixCluster, replica: int) -> None:
    await cluster.stop_nodes(f"storage-0-{replica}")
    shutil.rmtree(cluster.folder / f"storage-0-{replica}")
    await cluster.start_storage(0, replica, lost=True)
    await cluster.ready()


@pytest.fixture
def cloned_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make copies of folders keep their stamps."""
    start = PrefixCluster.start_storage_node

    async def start_cloned(cluster: PrefixCluster, name: str, **options: bool) -> object:
        return await start(cluster, name, folder_stamp=lambda folder: folder.name, **options)

    monkeypatch.setattr(PrefixCluster, "start_storage_node", start_cloned)


@pytest.mark.parametrize("is_at_the_same_path", [False, True])
def test_a_copy_that_sinks_first_changes_nothing(tmp_path: Path, is_at_the_same_path: bool) -> None:
    async def body() -> None:
        original, copy = tmp_path / "a", tmp_path / "b"
        stores = await sunk_once(original)
        before = dict(stores[URL].objects)
        shutil.copytree(original, copy)
        if is_at_the_same_path:  # as on another machine
            original.rename(tmp_path / "aside")
            copy = copy.rename(original)
        async with PrefixCluster(copy, stores) as cluster:
            assert await values(cluster) == {b"first"}
            (error,) = await write_and_sink(cluster, b"of the copy")
            assert all(part in error for part in (URL, "copied or moved", "timetier adopt", "scale --cold-url"))
            for replica in range(0 if is_at_the_same_path else 3):  # new folders don't make it the owner
                await replace_folder(cluster, replica)
                await drive(follow_folders(cluster.view, SINK), cluster.client)
            with pytest.raises(NotOwner):
                await cluster.claim()
            assert await values(cluster) == {b"of the copy"}
        assert stores[URL].objects == before
        if is_at_the_same_path:
            shutil.rmtree(original)
            (tmp_path / "aside").rename(original)
        async with PrefixCluster(original, stores) as cluster:
            assert await values(cluster) == {b"first"}
            assert await write_and_sink(cluster, b"second") == []

    virtual_time.run(body())


def test_the_owner_stays_one_while_its_machines_are_away_or_replaced(tmp_path: Path) -> None:
    async def body() -> None:
        async with PrefixCluster(tmp_path, await sunk_once(tmp_path)) as cluster:
            for replica in range(3):
                await replace_folder(cluster, replica)
                assert await drive(follow_folders(cluster.view, SINK), cluster.client)
            await cluster.stop_nodes("storage-0-0", "cold-0-0")
            assert not await drive(follow_folders(cluster.view, SINK), cluster.client)
            await cluster.claim()
            await cluster.start_storage(0, 0)
            await cluster.ready()
            await replace_folder(cluster, 1)  # and not followed
            await cluster.stop_nodes("storage-0-2")
            with pytest.raises(Unavailable, match="while a node of storage group 0 is down"):
                await cluster.claim()
            await cluster.start_storage(0, 2)
            await cluster.ready()
            assert await write_and_sink(cluster, b"second") == []

    virtual_time.run(body())


@pytest.mark.usefixtures("cloned_disks")
def test_a_clone_of_the_disks_is_shut_out_by_the_next_run_of_the_original(tmp_path: Path) -> None:
    async def body() -> None:
        stores = await sunk_once(tmp_path / "a")
        shutil.copytree(tmp_path / "a", tmp_path / "b")
        old_markers = {key: stores[URL].objects[key] for key in MARKER_KEYS.values()}
        async with PrefixCluster(tmp_path / "a", stores) as original, PrefixCluster(tmp_path / "b", stores) as clone:
            await drive(check_prefix(clone.view, SINK, 0), clone.client)  # nothing tells them apart, nor is decided
            for key, old in old_markers.items():
                assert await write_and_sink(original, key.encode()) == []
                stores[URL].objects[key] = old  # a PUT that is carried out again, late
                before = dict(stores[URL].objects)
                (error,) = await write_and_sink(clone, b"of the clone")
                assert "another copy of this cluster has claimed it" in error
                assert stores[URL].objects == before
            assert await write_and_sink(original, b"last") == []

    virtual_time.run(body())


def test_adoption_stops_the_former_owner_in_the_middle_of_its_run(tmp_path: Path) -> None:
    async def body() -> None:
        stores = await sunk_once(tmp_path / "a")
        shutil.copytree(tmp_path / "a", tmp_path / "b")
        async with PrefixCluster(tmp_path / "a", stores) as former, PrefixCluster(tmp_path / "b", stores) as copy:
            tokens = await former.claim()
            await copy.claim(adopt=True)
            assert await write_and_sink(copy, b"of the copy") == []
            files = [key.removeprefix("group-0/") for key in stores[URL].objects if key.startswith("group-0/")]
            answer = await former.client.call("cold-0-0", FileRemove(files, tokens=tokens), 30)
            assert isinstance(answer, Failure)
            assert "another run or cluster has claimed it" in answer.message
            assert len(await write_and_sink(former, b"of the former")) == 1
            assert files
            assert all(f"group-0/{file}" in stores[URL].objects for file in files)
            assert await values(copy) == {b"of the copy"}

    virtual_time.run(body())


def test_a_copy_moves_to_a_prefix_of_its_own_and_leaves_the_old_objects_alone(tmp_path: Path) -> None:
    async def body() -> None:
        stores = await sunk_once(tmp_path / "a")
        before = dict(stores[URL].objects)
        shutil.copytree(tmp_path / "a", tmp_path / "b")
        async with PrefixCluster(tmp_path / "b", stores) as copy:
            await copy.begin_move("s3://bucket/own")
            await copy.finish_move()
            assert stores.pop(URL).objects == before
            assert await values(copy) == {b"first"}
            assert await write_and_sink(copy, b"second") == []

    virtual_time.run(body())


def test_only_an_empty_prefix_is_claimed_unasked(tmp_path: Path) -> None:
    async def body() -> None:
        stores = await sunk_once(tmp_path / "a")
        objects = stores[URL].objects
        async with PrefixCluster(tmp_path / "b", stores, name="b") as stranger:
            for content, why in [
                (dict(objects), "it belongs to cluster 'cluster-a'"),
                ({key: data for key, data in objects.items() if key not in MARKER_KEYS.values()}, "but no marker"),
                ({"inner/owner-1.json": objects["owner-1.json"]}, "but no marker"),
                ({"owner-2.json": b"\xff" * 10_000}, "is damaged"),
            ]:
                stores[URL].objects = dict(content)
                with pytest.raises(NotOwner, match=why):
                    await drive(check_prefix(stranger.view, SINK, 0), stranger.client)
                assert stores[URL].objects == content
            stores[URL].objects = {"probe/left": b"x"}
            await drive(check_prefix(stranger.view, SINK, 0), stranger.client)

            # Another cluster's prefix may lie anywhere inside this one.
            inner = {f"{folder}/{key}": data for folder in ("x", "group-0") for key, data in objects.items()}
            stores[URL].objects |= inner
            for value in (b"first", b"second"):
                assert await write_and_sink(stranger, value) == []
            assert stores[URL].objects.items() >= inner.items()

    virtual_time.run(body())


def test_the_owner_outlasts_any_number_of_claims_that_fail_halfway(tmp_path: Path) -> None:
    async def body() -> None:
        stores = await sunk_once(tmp_path)
        async with PrefixCluster(tmp_path, stores) as cluster:

            async def fail(kind: str, key: str) -> None:
                if (kind, key) == ("put", MARKER_KEYS[2]):
                    raise store_error("failed", "no")

            stores[URL].before = fail
            for _ in range(MAX_TOKENS // SINK.attempts + 1):
                with pytest.raises(Unavailable, match="can't be claimed"):
                    await cluster.claim()
            stores[URL].before = None
            await cluster.stop_nodes(*cluster.object_nodes)  # they would pause their PUTs
            await cluster.start_cold_nodes()
            assert len(await cluster.claim()) == MAX_TOKENS

    virtual_time.run(body())


def test_of_two_clusters_that_claim_an_empty_prefix_at_once_at_most_one_wins(tmp_path: Path) -> None:
    """Their requests take effect in random orders."""

    async def claim(cluster: PrefixCluster) -> list[str]:
        with suppress(NotOwner, Unavailable):
            return await cluster.claim()
        return []

    async def may_remove(store: MemoryObjects, tokens: list[str]) -> bool:
        with suppress(Unavailable):
            await require_owner(store, URL, tokens)
            return True
        return False

    async def body() -> None:
        stores, random = new_stores(), Random(1)
        store = stores[URL]

        async def delay(kind: str, key: str) -> None:
            await asyncio.sleep(random.choice((0, 0, 0.001, 0.004)))

        async with PrefixCluster(tmp_path / "a", stores) as a, PrefixCluster(tmp_path / "b", stores, name="b") as b:
            store.before = store.after = delay
            for _ in range(10):
                store.objects.clear()
                won = await asyncio.gather(claim(a), claim(b))
                assert not all(won)
                assert not all([await may_remove(store, tokens) for tokens in won])

    virtual_time.run(body())
