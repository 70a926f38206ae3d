"""The space of deleted rows comes back without further writes."""

from __future__ import annotations

import asyncio
import random
import shutil
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from clusters.erasing_group import ErasingGroup, hurry, owner
from support import virtual_time
from support.markers import files_with, marker
from support.waiting import wait_for
from timetier.cluster.nodes.replica.state.engine import EngineDamaged, EngineFailed
from timetier.cluster.nodes.storage import compactions
from timetier.cluster.nodes.storage import compactions as permits
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.engine_space import LEDGER_FILE, EngineSpace
from timetier.cluster.nodes.storage.rocksdb.garbage import END, KeyRange

MIB = 1 << 20
ALL = KeyRange(b"", END)


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)


def engine_in(folder: Path) -> RocksEngine:
    folder.mkdir(exist_ok=True)
    return RocksEngine(folder, create=True, cache_mb=8, write_buffer_mb=4)


def key(bucket: int, number: int) -> bytes:
    return b"R" + bucket.to_bytes(4, "big") + number.to_bytes(4, "big")


def fill(engine: RocksEngine, bucket: int, rows: int, size: int) -> list[bytes]:
    keys, source = [key(bucket, number) for number in range(rows)], random.Random(bucket)
    engine.put_all(keys, [source.randbytes(size) for _ in keys])
    engine.commit()
    return keys


def delete(engine: RocksEngine, keys: list[bytes]) -> None:
    for one in keys:
        engine.delete(one)
    engine.commit()


async def filled(group: ErasingGroup, owners: int = 4) -> None:
    """Write a MiB for each owner."""
    for number in range(owners):
        await group.store(owner(number), *[marker(100 * number + at, MIB // 16) for at in range(16)])


# ------------------------------------------------------------ the engine


def test_a_few_large_rows_among_many_small_ones_are_counted_by_their_bytes(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    fill(engine, 1, 5_000, 20)
    large = fill(engine, 2, 40, 50_000)
    engine.space.compact(ALL)
    assert engine.space.waiting_bytes() == 0
    before = engine.space.layout().size
    delete(engine, large)
    waiting = engine.space.waiting_bytes()
    engine.space.compact(ALL)
    assert waiting == pytest.approx(before - engine.space.layout().size, rel=0.1)
    assert engine.space.waiting_bytes() == 0, (
        "also if it was RocksDB's own compaction, of which the ledger knows nothing"
    )
    engine.close()


def test_deletions_in_one_bucket_beside_writes_to_others_do_not_rewrite_the_database(tmp_path: Path) -> None:
    """A sink beside clients flushes such files one after the other."""
    engine = engine_in(tmp_path)
    buckets = [fill(engine, bucket, 3_000, 20) for bucket in range(20)]
    engine.space.compact(ALL)
    files = set(tmp_path.glob("*.sst"))
    engine.put_all([key(0, 5_000), key(19, 5_000)], [b"new", b"new"])
    delete(engine, buckets[7])
    engine._db.flush(wait=True)

    def is_idle() -> bool:
        return not (engine.space._figure("compaction-pending") or engine.space._figure("num-running-compactions"))

    virtual_time.run(wait_for(is_idle, "the end of RocksDB's compactions"))
    assert engine.space.waiting_bytes() > 0, "the ledger decides when this space is worth a compaction"
    engine.close()
    assert files < set(tmp_path.glob("*.sst"))


def test_the_ledger_survives_a_restart_and_tells_when_it_may_lack_deletions(tmp_path: Path) -> None:
    engine = engine_in(tmp_path / "a")
    small = fill(engine, 1, 10, 10)
    delete(engine, fill(engine, 2, 40, 50_000))
    cells = dict(engine.space.ledger.cells)
    delete(engine, small)
    engine.sync()
    shutil.copytree(tmp_path / "a", tmp_path / "killed")
    engine.close()
    stopped, killed = engine_in(tmp_path / "a"), engine_in(tmp_path / "killed")
    assert (len(stopped.space.ledger.cells), stopped.space.ledger.is_partial) == (2, False)
    assert (killed.space.ledger.cells, killed.space.ledger.is_partial) == (cells, True)
    stopped.close()
    killed.close()


@pytest.mark.parametrize("content", [None, b"", b"\x05\0\0\0" + bytes(9)], ids=["missing", "empty", "damaged"])
def test_a_database_without_a_ledger_is_compacted_once(tmp_path: Path, content: bytes | None) -> None:
    engine = engine_in(tmp_path)
    assert engine.space.ledger.job is None
    fill(engine, 1, 10, 10)
    engine.close()
    (tmp_path / LEDGER_FILE).unlink()
    if content is not None:
        (tmp_path / LEDGER_FILE).write_bytes(content)
    engine = engine_in(tmp_path)
    assert engine.space.ledger.job == [ALL]
    engine.close()


@pytest.mark.long
def test_a_compaction_that_meets_damage_raises_although_rocksdict_does_not(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    keys = fill(engine, 1, 100, 5_000)
    engine.space.compact(ALL)
    (table,) = tmp_path.glob("*.sst")
    with table.open("r+b") as file:
        file.seek(250_000)
        file.write(bytes(100))
    delete(engine, keys[:1])
    with pytest.raises(EngineDamaged):
        engine.space.compact(ALL)
    engine.abandon()


@pytest.mark.parametrize("end", [RocksEngine.close, RocksEngine.abandon])
def test_closing_interrupts_the_compactions_of_another_thread(
    tmp_path: Path, end: Callable[[RocksEngine], None]
) -> None:
    engine = engine_in(tmp_path)
    keys = fill(engine, 1, 1_000, 4_000)
    engine.put(b"Nlast", marker(1))
    engine.commit()
    engine.sync()
    errors: list[str] = []
    has_begun = threading.Event()

    def compact(space: EngineSpace) -> None:
        try:
            while True:
                space.compact(ALL)
                has_begun.set()
        except EngineFailed as error:
            errors.append(str(error))

    thread = threading.Thread(target=compact, args=(engine.space,))
    thread.start()
    has_begun.wait()
    end(engine)
    thread.join()
    assert len(errors) == 1
    engine = engine_in(tmp_path)  # so its lock was released
    assert None not in engine.get_many([*keys, b"Nlast"])
    engine.close()


def test_a_scan_keeps_old_files_until_it_ends(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    engine.put(key(1, 1), marker(1))
    engine.commit()
    engine.space.compact(ALL)
    scan = engine.scan(b"R", b"S")
    delete(engine, [key(1, 1)])
    engine.space.compact(ALL)
    (kept,) = files_with(tmp_path, marker(1))[-1:]
    assert kept.name in engine.space.old_files()
    del scan
    engine.close()
    assert not kept.exists()


@pytest.mark.long
def test_a_sweep_in_pieces_erases_from_all_levels_while_rows_are_written(tmp_path: Path) -> None:
    engine, source = engine_in(tmp_path), random.Random(1)
    engine._db.set_options({"target_file_size_base": "100000", "max_bytes_for_level_base": "200000"})
    space, rows = engine.space, dict[bytes, bytes]()

    def write(count: int) -> None:
        for number in range(len(rows), len(rows) + count):
            rows[name := key(source.randrange(100), number)] = marker(number, 500)
            engine.put(name, rows[name])
        engine.commit()

    write(8_000)
    space.compact(ALL)
    for count in (400, 400, 40):
        write(count)
        engine._db.flush()
    doomed = [name for name in rows if name[4] in (20, 21, 22, 23, 24, 70) and name[-1] % 16 == 0]
    delete(engine, doomed)
    space.ledger.begin_sweep(1, 1)
    pieces = 0
    while space.ledger.job:
        piece = next(space.layout().pieces(space.ledger.job, 1))
        space.compact(piece)
        space.ledger.compacted(piece)
        write(20)
        pieces += 1
    assert pieces > 2
    engine.close()
    assert [name for name in doomed if files_with(tmp_path, rows[name])] == []
    assert all(files_with(tmp_path, rows[name]) for name in list(rows)[1:20] if name not in doomed)


# ------------------------------------------------------------ nodes


@pytest.mark.parametrize("place", ["log", "last level"])
@pytest.mark.medium
def test_deleted_timelines_leave_the_disks_of_an_idle_group(tmp_path: Path, place: str) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await filled(group, 3)
            if place == "last level":
                group.to_last_level()
            assert min(group.sizes()) > 3 * MIB
            for number in range(2):
                await group.wipe(owner(number))
            await wait_for(lambda: max(group.sizes()) < 1.5 * MIB, "the space to come back")
            assert group.having(marker(200, MIB // 16)) == [0, 1, 2]
            await wait_for(lambda: group.services[0].status()["space"]["waiting_bytes"] < MIB / 4, "the figure")

    virtual_time.run(scenario())


@pytest.mark.long
def test_replicas_compact_in_permits_also_with_a_peer_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    working: list[EngineSpace] = []
    most = [0]
    refused = threading.Event()
    compact = EngineSpace.compact
    monkeypatch.setattr(permits, "CALL_S", 300.0)  # on a loaded machine, a peer must not pass for dead

    def watched(space: EngineSpace, span: KeyRange) -> None:
        working.append(space)
        most[0] = max(most[0], len(working))
        refused.wait(300)
        compact(space, span)
        working.remove(space)

    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await filled(group, 2)
            group.to_last_level()
            monkeypatch.setattr(EngineSpace, "compact", watched)
            await group.stop(0)
            await group.wipe(owner(0))

            def waiting() -> int:
                return sum("turn" in one.status()["space"]["waits_for"] for one in group.services.values())

            await wait_for(lambda: most[0] > 1 or (bool(working) and waiting() == 1), "one to wait for the other")
            await asyncio.sleep(0.3)  # it asks again and again
            refused.set()
            await wait_for(lambda: max(group.sizes()[1:]) < 1.5 * MIB, "the space to come back")
            assert most == [1]

    virtual_time.run(scenario(), real_threads=True)


@pytest.mark.long
def test_a_compaction_waits_for_room_and_goes_on_after_a_restart(tmp_path: Path) -> None:
    free = [1 << 40]

    async def scenario() -> None:
        async with ErasingGroup(tmp_path, free_bytes=lambda _: free[0]) as group:
            await filled(group)
            group.to_last_level()
            free[0] = (group.config.disk_reserve_mb + 2) * MIB  # but 3 MiB stay
            await wait_for(lambda: all(one._disk.free_bytes == free[0] for one in group.services.values()), "a look")
            await group.wipe(owner(0))
            await wait_for(
                lambda: all("free space" in one.status()["space"]["waits_for"] for one in group.services.values()),
                "all to wait",
            )
            assert group.count("compactions") == [0, 0, 0]
            assert min(group.sizes()) > 4 * MIB
            for number in range(3):
                await group.stop(number)
            free[0] = (group.config.disk_reserve_mb - 2) * MIB  # no writes are accepted: a part of the reserve is used
            for number in range(3):
                await group.start(number)
                assert group.engine(number).space.ledger.job
            await wait_for(lambda: all(group.engine(one).space.ledger.job is None for one in range(3)), "the jobs")
            assert max(group.sizes()) < 3.6 * MIB

    virtual_time.run(scenario())


@pytest.mark.medium
def test_a_purge_of_an_idle_node_ends_although_a_get_has_overlapped_its_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compact = EngineSpace.compact

    def compact_under_gets(space: EngineSpace, span: KeyRange) -> None:
        """Compact again until the replaced files were in use by a get at that moment."""
        keys, is_done = [key(1, number) for number in range(5_000)], threading.Event()

        def get() -> None:
            while not is_done.is_set():
                space._db.get(list(keys))

        while not space.old_files():
            is_done.clear()
            reader = threading.Thread(target=get)
            reader.start()
            space._db.delete(key(1, 0))
            compact(space, ALL)
            is_done.set()
            reader.join()

    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await group.store(owner(0), marker(1))
            await group.wipe(owner(0))
            monkeypatch.setattr(EngineSpace, "compact", compact_under_gets)
            await asyncio.wait_for(group.purge(0), 60)
            assert 0 not in group.having(marker(1))

    virtual_time.run(scenario(), real_threads=True)


@pytest.mark.long
def test_little_garbage_waits_until_its_compaction_is_affordable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compactions, "SPARE_BYTES_PER_S", 0)

    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await filled(group, 6)
            await group.store(owner(9), marker(900, 300_000))
            group.to_last_level()
            await group.wipe(owner(9))
            await wait_for(lambda: group.engine(0).space.ledger.pending()[0] > 300_000, "the deletion")
            await asyncio.sleep(0.3)
            assert group.count("compactions") == [0, 0, 0]
            monkeypatch.setattr(compactions, "SPARE_BYTES_PER_S", 100 * MIB)
            await wait_for(lambda: not group.having(marker(900, 300_000)), "the compaction")

    virtual_time.run(scenario())
