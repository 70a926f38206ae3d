"""Nothing in a storage node fits only a small database, and the status says when its settings no longer do."""

from __future__ import annotations

import random
import resource
from contextlib import closing
from itertools import cycle
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from clusters.erasing_group import ErasingGroup, owner
from clusters.in_process import small_config
from support import virtual_time
from timetier.actors.monitoring.alarms import alarms_of
from timetier.actors.monitoring.group_sizes import notes_on_sizes
from timetier.cluster.base.status.nodes import NodeStatus
from timetier.cluster.base.support.open_files import allowed_tables
from timetier.cluster.nodes.replica.state.rows import TimelineMeta, meta_key
from timetier.cluster.nodes.storage import capacity
from timetier.cluster.nodes.storage.capacity import engine_shortages
from timetier.cluster.nodes.storage.rocksdb import garbage, options
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.garbage import END, KeyRange, SstFile, SstLayout

FILES = 700
GB = 10**9


def key(file: int, row: int = 0) -> bytes:
    return b"R" + file.to_bytes(4) + bytes((row,))


def opened(folder: Path) -> closing[RocksEngine]:
    return closing(RocksEngine(folder, create=True, cache_mb=16, write_buffer_mb=256, other_files=1_024))


def reads() -> int:
    """Return the number of this process's calls that have read from files."""
    return int(Path("/proc/self/io").read_text().split()[5])


@pytest.fixture(scope="module")
def many_files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("engine")
    with opened(folder) as engine:
        assert not engine.loader.is_outdated, "a small database needs no secondary instance"
        engine._db.set_options({"target_file_size_base": "1"})
        keys = [key(file, row) for file in range(FILES) for row in (0, 1)]
        engine.put_all(keys, map(random.Random(1).randbytes, cycle((8_200, 0))))
        engine.commit()
        engine.space.compact(KeyRange(b"", END))
        assert engine.space.table_count() == FILES
    return folder


@pytest.mark.medium
def test_all_files_stay_open_and_few_pin_anything_in_the_cache(many_files: Path) -> None:
    with opened(many_files) as engine:
        for _ in range(2):
            before = reads()
            for file in range(FILES):
                assert engine.get(key(file))
                engine.loader.seek_many([key(file)])
        assert reads() - before < FILES / 4
        assert (engine._db.property_int_value("rocksdb.block-cache-pinned-usage") or 0) < 50 * FILES
    in_force = max(many_files.glob("OPTIONS-*")).read_text()
    assert all(one in in_force for one in ("filter_policy=bloomfilter", "partition_filters=true", "block_size=8192"))


@pytest.mark.medium
def test_neither_a_flush_nor_the_first_prefetch_touches_all_files(
    many_files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(options, "_RECORD_FILE_BYTES", 16 << 10)  # less than the list of these files
    with opened(many_files) as engine:
        manifest, before = (many_files / "CURRENT").read_text(), reads()
        assert engine.loader.is_outdated, "it is opened while the MANIFEST is short"
        engine.loader.refresh()
        for file in range(2):
            engine.put(key(file, 2), b"new")
            engine.commit()
            engine._db.flush(wait=True)
            engine.loader.refresh()
        assert (many_files / "CURRENT").read_text() == manifest
        assert reads() - before < FILES


@pytest.mark.medium
def test_the_status_does_not_list_all_files_each_time(many_files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(many_files) as engine:
        engine.delete(key(0, 1))
        engine.commit()
        waiting = engine.space.waiting_bytes()
        monkeypatch.setattr(engine.space, "_tables", None)
        assert engine.space.waiting_bytes() == waiting > 0


def test_the_room_for_a_piece_is_found_without_passing_all_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a full disk that is asked for each of them."""
    last = [SstFile(6, key(file), key(file, 9), 1) for file in range(4_000)]
    with mock.patch.object(garbage, "_size", wraps=garbage._size) as sums:
        layout = SstLayout([*last, SstFile(5, key(10), key(19, 9), 100)], step_bytes=2)
    assert sums.call_count < 10
    monkeypatch.setattr(garbage, "_overlap", None)
    piece = KeyRange(key(12), key(13))
    assert (layout.read_by(piece), layout.largest_step(piece), layout.is_clean(piece)) == (110, 112, False)
    assert layout.read_by(KeyRange(key(19, 9), key(21))) == 1


def test_tables_take_no_open_files_from_clients_nor_change_the_limit_of_a_users_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limit = [1_024, 20_000]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limit))
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limit.__setitem__(slice(None), new))
    assert (allowed_tables(4_096), limit[0]) == (512, 1_024)
    assert (allowed_tables(1_512, 13_000), limit[0]) == (1_512, 15_000)
    assert (allowed_tables(16_384, 13_000), limit[0]) == (4_012, 20_000)
    assert allowed_tables(16_384, 30_000) == 512


@pytest.mark.parametrize(
    ("gb", "tables", "cache_mb", "open_files", "advice"),
    [
        (60, 1_000, 64, 4_096, ""),
        (250, 4_000, 512, 16_384, ""),
        (250, 4_000, 64, 4_096, "engine_cache_mb from 64 to 512"),
        (50, 6_000, 64, 4_096, "engine_cache_mb from 64 to 256"),
        (250, 4_000, 512, 512, "hard limit of open files"),
        (250, 30_000, 512, 16_384, "disk_reserve_mb"),
    ],
)
def test_a_shortage_names_the_setting_that_ends_it(
    gb: int, tables: int, cache_mb: int, open_files: int, advice: str
) -> None:
    found = engine_shortages(gb * GB, tables, cache_mb, open_files)
    assert [advice in text for text in found] == [True] * bool(advice)


@pytest.mark.medium
def test_a_node_estimates_its_owners_and_raises_alarms_while_its_caches_are_too_small(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path, small_config().model_copy(update={"link_cache_mb": 1})) as group:
            await group.stop(1)
            await group.stop(2)
            service = group.services[0]
            replica = service._life_cycle.replica
            assert replica is not None

            async def advised() -> list[str]:
                await service._capacity.check()
                router: Any = {"node": "router", "state": "serving", "reason": ""}
                alarms = alarms_of(router, [cast("NodeStatus", {**service.status(), "node": service.name})])
                return [one["alarm"].split("storage.")[1].split()[0] for one in alarms if one["kind"] == "capacity"]

            assert (await advised(), service.status()["capacity"]["timelines"]) == ([], None)
            for number in range(20_000):
                replica.core.engine.put(meta_key(owner(number)), TimelineMeta().encode())
            versions, choose = replica.core.versions, random.Random(1)
            with monkeypatch.context() as patch:
                patch.setattr(capacity, "COUNTED_FROM_BYTES", 0)
                patch.setattr(capacity, "_BYTES_PER_CACHE_MB", 1)
                versions.others(choose.randbytes(16 * 70_000), bytes(8 * 70_000))
                assert await advised() == ["engine_cache_mb"], "an empty cache misses, too"
            assert service.status()["capacity"]["timelines"] == pytest.approx(20_000, rel=0.03)
            versions.cache.note(choose.randbytes(16 * 70_000), bytes(8 * 70_000))
            versions.others(choose.randbytes(16 * 70_000), bytes(8 * 70_000))
            assert await advised() == ["version_cache_mb"]
            assert await advised() == []

    virtual_time.run(scenario())


def test_the_status_notes_each_group_that_has_outgrown_its_size() -> None:
    nodes: list[Any] = [
        {"node": "storage-0-0", "engine_bytes": 250 * GB, "capacity": {"timelines": 30_000_000}},
        {"node": "storage-1-0", "engine_bytes": 260 * GB},  # of an earlier release
        {"node": "storage-1-1", "engine_bytes": 0, "capacity": {"timelines": None}},
        {"node": "storage-2-0", "engine_bytes": GB, "capacity": {"timelines": 41_000_000}},
        {"node": "storage-2-1"},
    ]
    by_bytes, by_owners = [note["text"] for note in notes_on_sizes(nodes)]
    assert "group 1 has outgrown 250 GB a replica (it has 260)," in by_bytes
    assert "group 2 has outgrown 30 million owners (it has about 41 million)," in by_owners
    page, anchor = by_bytes.split()[-1].split("#")
    assert f"## {anchor.replace('-', ' ')}\n" in (Path(__file__).parents[4] / page).read_text().lower()
