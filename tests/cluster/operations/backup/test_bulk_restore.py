"""What a restore must get right because it puts rows past memory and journal, and leaves out old request ids."""

from __future__ import annotations

import asyncio
import dataclasses
import struct
import time
from pathlib import Path
from typing import Any

import pytest
import xxhash
from clusters.scripted_cluster import QUICK, Pages, ScriptedCluster
from support import virtual_time
from timetier.cluster.errors import Corrupt
from timetier.cluster.model.gates import Gate
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import OK, PUT, AskRestored, AskVersions, Write, pack_i64, pack_u32, unpack_i64
from timetier.cluster.model.timelines.id_kinds import stamp_at, stamp_of
from timetier.cluster.nodes.replica.state.row_kinds import ITEM, LOG, META, TASK
from timetier.cluster.nodes.replica.state.rows import TimelineMeta, prefix_end, row_key
from timetier.cluster.nodes.replica.upkeep import restores
from timetier.cluster.nodes.replica.upkeep.restores import ROWS_PER_SLICE, BucketDigest
from timetier.cluster.operations.backup.archive.reader import find_backup, read_part
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.restore_calls import RestoreSettings
from timetier.cluster.operations.backup.take import cut_dump, order
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.long

ALL_OLD = dataclasses.replace(QUICK, young_s=-3_600)
BUCKETS = 128
PLAIN, LONG, WIPED, SPAN, DELETED, SUNK, RETRIED = KEYS = [
    timeline_key(table, owner, BUCKETS)
    for table, owner in [*((b"u", b"%d" % number) for number in range(5)), (b"t", b"sunk"), (b"u", b"retried")]
]
FIRST_ATTEMPT = stamp_at(time.time()) + b"an attempt"


async def write(cluster: ScriptedCluster, key: bytes, request_id: bytes) -> tuple[int, int]:
    """Outcome and version of a write by a client that knows nothing of the timeline."""
    columns = pack_i64([0]), pack_i64([-1]), pack_u32([1]), bytes((PUT,)), [item_key(800)], [b"once"]
    node = cluster.view.routing.storage_order(key)[0]
    answer: Any = await cluster.client.call(node, Write(1, [key], [request_id], *columns, 3_000), 5.0)
    return answer.outcomes[0], unpack_i64(answer.versions)[0]


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> tuple[Target, Pages]:
    folder = tmp_path_factory.mktemp("backup")
    target = Target.of(str(folder / "to"))

    async def body() -> Pages:
        async with ScriptedCluster(folder / "a") as old:
            for key in KEYS[:-1]:
                await old.put(key, {item_key(10 * number): b"value" for number in range(20)})
            for first in range(0, ROWS_PER_SLICE + 1, 500):
                await old.put(LONG, {item_key(1_000 + first + number): b"" for number in range(500)})
            await old.sink("t", 100, "first")
            await old.wipe(WIPED)
            await old.put(WIPED, {item_key(5): b"after the wipe"})
            await old.erase(SPAN, 50, 80)
            await old.put(DELETED, {item_key(0): None})
            assert await write(old, RETRIED, FIRST_ATTEMPT) == (OK, 1)
            await take_backup(old.view, old.client, target, "one")
            return await old.pages(KEYS, limit=1_000)

    return target, virtual_time.run(body())


async def restore(cluster: ScriptedCluster, target: Target, settings: RestoreSettings, **more: Any) -> None:
    manifest = find_backup(target, None)
    await restore_backup(cluster.view, cluster.client, cluster, target, manifest, settings=settings, **more)


def core_of(cluster: ScriptedCluster) -> Any:
    life_cycle: Any = cluster.storage["storage-0-0"]._life_cycle
    return life_cycle.replica.core


def rows_of(cluster: ScriptedCluster, kind: bytes) -> dict[bytes, bytes]:
    rows = core_of(cluster).engine.scan(kind, prefix_end(kind))
    return {name: row for name, row in rows if name[1:].startswith(tuple(KEYS))}


def test_a_replica_gets_the_same_rows_as_from_single_states(
    backup: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def restored(singly: bool) -> tuple[Any, ...]:
        found: list[Any] = []

        def look(what: str, done: int, total: int) -> None:
            if (what, done) == ("replicas", 0):
                metas = {name: TimelineMeta.decode(row) for name, row in rows_of(new, META).items()}
                for meta in metas.values():
                    meta.written = 0
                found.extend([rows_of(new, ITEM), metas, list(rows_of(new, LOG)), list(rows_of(new, TASK))])
                assert core_of(new).timelines.holds(PLAIN) == singly

        async with ScriptedCluster(tmp_path / str(singly), name="b") as new:
            await restore(new, backup[0], QUICK, progress=look)
            assert await new.pages(KEYS, limit=1_000) == backup[1]
        return tuple(found)

    in_bulk = virtual_time.run(restored(singly=False))
    assert all(in_bulk), "it has rows of each kind, also of the log"
    monkeypatch.setattr(restores, "is_whole_and_of_items", lambda _state: False)
    assert virtual_time.run(restored(singly=True)) == in_bulk


def test_old_ids_cost_no_rows_and_no_retry_is_applied_twice(backup: Any, tmp_path: Path) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path, name="b") as new:
            await restore(new, backup[0], ALL_OLD)
            assert not rows_of(new, LOG)
            assert (await write(new, RETRIED, FIRST_ATTEMPT))[0] != OK
            assert await new.pages(KEYS, limit=1_000) == backup[1]
            assert await write(new, RETRIED, stamp_at(time.time() + 5) + b"a new call") == (
                OK,
                new.topology.version_bases[""] + 1,
            )

            core = core_of(new)
            core.trim_queue.hurry()
            due = core.trim_queue.take()
            assert {WIPED, SPAN, DELETED} <= set(due.timelines), "their deletions are to be cleaned up"
            assert not {PLAIN, LONG} & set(due.timelines)
            assert (await new.verify()).ok

    virtual_time.run(body())


def test_a_backup_leaves_out_old_ids_after_the_upgrade_and_no_retry_is_applied_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ids_in_backup(cluster: ScriptedCluster, target: Target, name: str) -> list[Any]:
        report = await take_backup(cluster.view, cluster.client, target, name)
        assert report.timelines_reused == (name == "again")
        return [state.request_ids for state in read_part(target, find_backup(target, name).parts[0], BUCKETS)]

    async def body() -> None:
        young, gated, target = (Target.of(str(tmp_path / name)) for name in ("young", "gated", "old"))
        async with ScriptedCluster(tmp_path / "a") as old:
            assert await write(old, RETRIED, FIRST_ATTEMPT) == (OK, 1)
            await asyncio.sleep(1)
            for service in old.storage.values():
                service._life_cycle.require_replica().old_entries.hurry()  # as when the entry is old
            await asyncio.sleep(10)
            assert await ids_in_backup(old, young, "one") == [[(1, [FIRST_ATTEMPT])]]
            monkeypatch.setattr(order, "YOUNG_S", ALL_OLD.young_s)
            assert await ids_in_backup(old, target, "one") == await ids_in_backup(old, target, "again") == [[]]
            monkeypatch.setattr(cut_dump, "WITHOUT_OLD_IDS", Gate(old.topology.cluster_version + 1))
            assert await ids_in_backup(old, gated, "one") == [[(1, [FIRST_ATTEMPT])]]
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore(new, target, ALL_OLD)
            assert core_of(new).timelines.read_only(RETRIED).forgotten == stamp_of(FIRST_ATTEMPT)
            assert (await write(new, RETRIED, FIRST_ATTEMPT))[0] != OK
            assert (await write(new, RETRIED, stamp_at(time.time() + 5) + b"a new call"))[0] == OK

    virtual_time.run(body())


def test_what_was_known_of_the_empty_cluster_ends_and_a_changed_row_is_found(backup: Any, tmp_path: Path) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path, name="b") as new:
            core, name = core_of(new), row_key(PLAIN, item_key(10), 1)

            async def version() -> int:
                answer: Any = await new.client.call("storage-0-0", AskVersions([PLAIN]), 5.0)
                return unpack_i64(answer.chosen)[0]

            def flip(what: str, done: int, total: int) -> None:
                if (what, done) == ("replicas", 0):
                    core.engine.put(name, core.engine.get(name).swapcase())

            assert await version() == 0
            core.timelines.evict(core.timelines.of(PLAIN))  # only the version cache knows it
            position = core.journal.end()
            with pytest.raises(Corrupt, match="storage-0-0 differs"):
                await restore(new, backup[0], ALL_OLD, progress=flip)
            assert core.versions.look_up([PLAIN]) != [0]
            flip("replicas", 0, 3)
            await restore(new, backup[0], ALL_OLD)
            assert await version() == 1
            await new.stop_nodes("storage-0-0")
            await new.start_storage(0, 0)
            await new.ready()
            assert not core_of(new).journal.reaches(position)
            assert core_of(new).journal.reaches(core_of(new).journal.end())
            assert await new.put(PLAIN, {item_key(2): b"more"}, if_version=1) > 1
            assert (await new.verify()).ok

    virtual_time.run(body())


def test_a_large_bucket_may_take_longer_to_read_back_than_other_calls(backup: Any, tmp_path: Path) -> None:
    settings = dataclasses.replace(ALL_OLD, calls=dataclasses.replace(ALL_OLD.calls, call_timeout_s=3.0))

    class SlowToReadBack(ScriptedCluster):
        def handler_of(self, name: str, node: Any) -> Any:
            async def handle(message: Any) -> Any:
                if isinstance(message, AskRestored):
                    await asyncio.sleep(3.1)
                return await node.handle(message)

            return handle

    async def body() -> None:
        async with SlowToReadBack(tmp_path, name="b") as new:
            await restore(new, backup[0], settings)
            assert await new.pages(KEYS, limit=1_000) == backup[1]

    virtual_time.run(body())


def test_the_digest_is_that_of_earlier_releases() -> None:
    """The command of one release may restore to the nodes of another."""
    digest = BucketDigest()
    digest.begin(b"key", 7, 2, (), [(7, [b"id"])])
    digest.add([b"a"], [b"row"])
    digest.add([], [])
    digest.add([b"bb", b"c"], [b"", b"x"])
    heads = b"\3\0\0\0key" + struct.pack("<qqIqqI", 7, 2, 1, 7, 1, 0) + b"id"
    rows = b"\1\0\0\0a\3\0\0\0row" + b"\2\0\0\0bb\0\0\0\0" + b"\1\0\0\0c\1\0\0\0x"
    assert digest.digest() == xxhash.xxh3_128(heads + rows).digest()
