"""The RocksDB engine: order, atomic batches, bounds, durability numbers, damage."""

from __future__ import annotations

import gc
import itertools
import random
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fakes.memory_engine import MemoryEngine
from rocksdict import ReadOptions
from timetier.cluster.errors import Corrupt
from timetier.cluster.nodes.replica.state.engine import EngineFailed
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.tree_shape import TreeShape


def engine_in(folder: Path, *, create: bool = True) -> RocksEngine:
    return RocksEngine(folder / "engine", create=create, cache_mb=8, write_buffer_mb=4)


def read_so_far() -> int:
    """Return the bytes that this process has read from files."""
    return int(Path("/proc/self/io").read_text().split()[1])


def test_scans_keep_to_their_bounds_when_memory_is_reused_meanwhile(tmp_path: Path) -> None:
    """RocksDB holds a bare pointer to the bound; what it points to must live as long as the scan."""
    rng = random.Random(7)
    engine = engine_in(tmp_path)
    for number in range(2_000):
        engine.put(b"L%06d" % number, b"v")
        engine.put(b"M%06d" % number, b"foreign")
    wrong = 0
    for number in range(1_000):
        rows = engine.scan(b"L%06d" % number, b"L%06d" % (number + 3))
        junk = [rng.randbytes(7) for _ in range(20)]
        noise = [ReadOptions() for _ in range(2)]  # of the size of what the scan may have let go
        for bounds in noise:
            bounds.set_iterate_upper_bound(rng.randbytes(7))
        del noise, junk
        wrong += len(list(itertools.islice(rows, 50))) != 3
        del rows
    engine.close()
    assert wrong == 0


def test_it_agrees_with_the_engine_of_the_simulated_tests(tmp_path: Path) -> None:
    """Random puts, files, deletions, scans and look-ups give the same rows in RocksDB and in memory."""
    seed = 4711
    print(f"seed {seed}")
    rng = random.Random(seed)
    rocks, memory = engine_in(tmp_path), MemoryEngine()
    names = [bytes(rng.choices(b"\x00ab\xff", k=rng.randint(1, 4))) for _ in range(60)]
    for _ in range(3_000):
        name, other = rng.choice(names), rng.choice(names)
        act = rng.random()
        if act < 0.01:
            keys = sorted({name, other})
            for file in (rocks.begin_file(), memory.begin_file()):
                assert file is not None
                file.add(keys, keys)
                file.ingest()
        elif act < 0.4:
            value = rng.randbytes(5)
            rocks.put(name, value)
            memory.put(name, value)
        elif act < 0.55:
            rocks.delete(name)
            memory.delete(name)
        elif act < 0.7:
            assert rocks.get(name) == memory.get(name)
            assert rocks.get_many([name, other]) == memory.get_many([name, other])
        else:
            low, high = sorted((name, other))
            reverse = rng.random() < 0.5
            assert list(rocks.scan(low, high, reverse=reverse)) == list(memory.scan(low, high, reverse=reverse))
            settings = ReplicaSettings(slice_rows=rng.randint(1, 20), slice_bytes=rng.randint(1, 100))
            assert rocks.slice_once(low, high, settings) == memory.slice_once(low, high, settings)
    rocks.close()


def test_batches_are_numbered_and_survive_a_restart_once_synced(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    engine.put(b"a", b"1")
    first = engine.sequence
    assert engine.commit() == first
    assert engine.commit() == first, "an empty batch has no number"
    engine.put(b"b", b"2")
    assert engine.get(b"b") == b"2", "reads see what is pending"
    engine.sync()
    engine.close()
    engine = engine_in(tmp_path, create=False)
    assert [engine.get(b"a"), engine.get(b"b")] == [b"1", b"2"]
    engine.close()


def reported(engine: RocksEngine) -> tuple[int | None, dict[str, str]]:
    """What RocksDB itself says of its settings: the capacity of its block cache, and the options that it goes by."""
    newest = max(engine.folder.glob("OPTIONS-*"))
    lines = [line.strip().partition("=") for line in newest.read_text().splitlines() if "=" in line]
    options = {name: value for name, _, value in lines if name != "create_if_missing"}
    return engine._db.property_int_value("rocksdb.block-cache-capacity"), options


def test_settings_hold_after_a_restart_and_changed_ones_count(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    engine.put(b"a", b"1")
    created = reported(engine)
    engine.close()
    engine = engine_in(tmp_path, create=False)
    assert reported(engine) == created
    assert created[0] == 8 << 20
    assert created[1]["filter_policy"] == "bloomfilter"
    assert created[1]["block_size"] == str(8 << 10)
    engine.close()
    engine = RocksEngine(tmp_path / "engine", create=False, cache_mb=24, write_buffer_mb=32)
    capacity, options = reported(engine)
    assert capacity == 24 << 20
    assert options["write_buffer_size"] == str(2 << 20)
    assert options["level0_file_num_compaction_trigger"] == "16"
    assert options["filter_policy"] == created[1]["filter_policy"]
    assert engine.get(b"a") == b"1"
    engine.close()


@pytest.mark.long
def test_a_row_that_is_not_there_costs_no_reading_of_a_whole_filter(tmp_path: Path) -> None:
    """That of a large file takes more room than a part of the block cache has, and would be read for each key."""
    engine = RocksEngine(tmp_path / "engine", create=True, cache_mb=1, write_buffer_mb=32)
    rng = random.Random(1)
    for _ in range(100):
        engine.put_all([rng.randbytes(12) for _ in range(5_000)], [b""] * 5_000)
        engine.commit()
    engine._db.flush()
    engine._db.compact_range(None, None)

    before = read_so_far()
    assert [engine.get(rng.randbytes(12)) for _ in range(200)] == [None] * 200
    assert (read_so_far() - before) / 200 < 50_000
    engine.close()


def test_a_missing_database_is_not_silently_made_anew(tmp_path: Path) -> None:
    with pytest.raises(Corrupt, match="formatted before"):
        engine_in(tmp_path, create=False)


def test_a_damaged_log_is_reported_and_not_skipped(tmp_path: Path) -> None:
    """RocksDB's default recovery would drop the records behind a flipped bit and say nothing."""
    engine = engine_in(tmp_path)
    for number in range(50):
        engine.put(b"key-%d" % number, b"v" * 100)
        engine.commit()
    engine.sync()
    for name in ("whole", "damaged"):  # as a kill -9 would leave it: nothing closed
        shutil.copytree(tmp_path / "engine", tmp_path / name / "engine")
    engine.close()
    log = next((tmp_path / "damaged" / "engine").glob("*.log"))
    content = bytearray(log.read_bytes())
    content[len(content) // 2] ^= 1
    log.write_bytes(content)
    whole = engine_in(tmp_path / "whole", create=False)
    assert whole.get(b"key-49") is not None
    whole.close()
    with pytest.raises(Corrupt, match="can't open"):
        engine_in(tmp_path / "damaged", create=False)


def test_a_block_that_cannot_be_read_fails_every_read_that_needs_it(tmp_path: Path) -> None:
    """A scan that ended there as at its bound would hide acknowledged rows, and votes."""
    engine = engine_in(tmp_path)
    for number in range(20_000):
        engine.put(b"R%08d" % number, bytes(100) + b"%d" % number)
    engine.commit()
    engine._db.flush()
    engine.close()
    (table,) = (tmp_path / "engine").glob("*.sst")
    data = bytearray(table.read_bytes())
    middle = len(data) // 2
    data[middle : middle + 40] = bytes(byte ^ 0xFF for byte in data[middle : middle + 40])
    table.write_bytes(data)
    engine = engine_in(tmp_path, create=False)
    readable = []
    for number in range(20_000):
        try:
            assert engine.get(b"R%08d" % number) is not None
            readable.append(number)
        except EngineFailed as error:
            assert "Corruption" in error.message
    assert 10_000 < len(readable) < 20_000
    lost = min(set(range(20_000)) - set(readable))
    for low, high in ((0, 20_000), (lost, lost + 1), (lost - 5, lost + 5), (lost, 20_000), (0, lost + 1)):
        for reverse in (False, True):
            with pytest.raises(EngineFailed):
                list(engine.scan(b"R%08d" % low, b"R%08d" % high, reverse=reverse))
        with pytest.raises(EngineFailed):
            engine.slice_once(b"R%08d" % low, b"R%08d" % high, ReplicaSettings(slice_rows=20_000, slice_bytes=1 << 30))
    with pytest.raises(EngineFailed):
        engine.get_many([b"R%08d" % lost])
    assert len(list(engine.scan(b"R%08d" % 0, b"R%08d" % 100))) == 100
    assert len(list(engine.scan(b"R%08d" % 19_900, b"S", reverse=True))) == 100
    engine.close()


@pytest.mark.long
def test_the_way_down_gives_every_live_row_however_many_were_deleted_between(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    rng = random.Random(5)
    names = [b"R%06d" % number for number in range(3_000)]
    for name in names:
        engine.put(name, b"v" + name)
    engine.commit()
    alive = set(names)
    for _ in range(12):
        start = rng.randrange(len(names))
        for name in names[start : start + rng.choice([3, 63, 64, 65, 66, 500])]:
            if rng.random() < 0.99:  # now and then one row stays
                engine.delete(name)
                alive.discard(name)
        engine.commit()
        for _ in range(60):
            low, high = sorted(rng.sample(range(3_100), 2))
            bounds = b"R%06d" % low, b"R%06d" % high
            expected = sorted((name for name in alive if bounds[0] <= name < bounds[1]), reverse=True)
            assert [name for name, _ in engine.scan(*bounds, reverse=True)] == expected
    assert len(alive) < 2_500
    engine.close()


def test_a_read_where_rows_were_evicted_does_not_walk_over_them(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    for at in range(100_000):
        engine.put(b"R%06d" % at, bytes(20))
    engine.commit()
    for at in range(100_000):
        engine.delete(b"R%06d" % at)
    engine.put(b"A", b"far below")
    engine.commit()
    times = []
    for _ in range(5):
        began = time.perf_counter()
        assert list(engine.scan(b"R090000", b"R090001", reverse=True)) == []
        times.append(time.perf_counter() - began)
    print(times)
    assert min(times) < 0.004, "walking over 90,000 deleted rows takes ten times as long"
    engine.close()


def test_a_scan_that_an_ended_boot_has_left_in_a_cycle_keeps_no_later_one_out(tmp_path: Path) -> None:
    class Chore:
        """What holds its own half-done work."""

        def __init__(self, engine: RocksEngine) -> None:
            self.work = self.go(engine.scan(b"a", b"z"))
            next(self.work)

        def go(self, rows: Iterator[tuple[bytes, bytes]]) -> Iterator[object]:
            for row in rows:
                yield self, row

    gc.disable()
    try:
        engine = engine_in(tmp_path)
        engine.put(b"b", b"1")
        engine.put(b"c", b"2")
        Chore(engine)
        engine.close()
        again = engine_in(tmp_path, create=False)
        assert again.get(b"c") == b"2"
        again.close()
    finally:
        gc.enable()


@pytest.mark.parametrize("batch_kib", [100, 250, 2_000])
@pytest.mark.medium
def test_write_buffers_stay_within_their_budget_whatever_the_size_of_batches(tmp_path: Path, batch_kib: int) -> None:
    engine = engine_in(tmp_path)
    value, most = random.Random(1).randbytes(batch_kib << 10), 0
    for number in range(40_000 // batch_kib):
        engine.put(b"%06d" % number, value)
        engine.commit()
        most = max(most, engine.buffered_bytes())
    assert most <= 4 * (4 << 20) + len(value)
    engine.close()
    engine = engine_in(tmp_path, create=False)
    assert [row for _, row in engine.scan(b"0", b"1")] == [value] * (number + 1)
    engine.close()


def test_replicas_merge_their_files_at_different_moments(tmp_path: Path) -> None:
    found = []
    for replica in range(3):
        engine = RocksEngine(tmp_path / str(replica), create=True, cache_mb=8, write_buffer_mb=4, replica=replica)
        found.append(reported(engine)[1])
        engine.close()
    for name in ("level0_file_num_compaction_trigger", "max_bytes_for_level_base"):
        assert len({options[name] for options in found}) == 3


def test_scans_beside_a_large_value_do_not_read_it_again_and_again(tmp_path: Path) -> None:
    """A seek reads the block of the next row, whatever the scan's bounds; the cache has to keep a block of any size."""
    engine = engine_in(tmp_path)
    engine.put(b"R9", random.Random(1).randbytes(1 << 20))
    engine.close()
    engine = engine_in(tmp_path, create=False)
    engine.put(b"R1", b"small")
    before = read_so_far()
    for _ in range(100):
        assert list(engine.scan(b"R1", b"R2")) == [(b"R1", b"small")]
    assert read_so_far() - before < 5 << 20
    engine.close()


def test_items_that_come_in_order_as_in_a_restore_are_rewritten_only_once(tmp_path: Path) -> None:
    """Their files are moved through the levels, although each batch also has rows of a lower and of a higher kind."""
    engine = engine_in(tmp_path)
    small = TreeShape(1 << 20, 4, 40, 64, top_bytes=1 << 20, file_bytes=1 << 19)
    engine.space.set_options(small.options())
    rng = random.Random(0)
    # Also for work that has not begun: else the machine's load decides which files are merged.
    background_work = "mem-table-flush-pending", "num-running-flushes", "compaction-pending", "num-running-compactions"
    for timeline in range(400):
        for item in range(50):
            engine.put(b"R%06d%02d" % (timeline, item), rng.randbytes(2_000))
        engine.put(b"M%06d" % timeline, b"meta row")
        engine.put(b"T%06d" % timeline, b"to visit")
        engine.commit()
        while any(engine._db.property_int_value(f"rocksdb.{name}") for name in background_work):
            time.sleep(0.001)
    statistics = engine._db.property_value("rocksdb.cfstats") or ""
    merged = [file for file in engine._db.live_files() if file["level"]]
    engine.close()
    assert len({file["level"] for file in merged}) > 1
    assert all(file["start_key"][:1] == file["end_key"][:1] for file in merged)
    head, total = (next(line.split() for line in statistics.splitlines() if name in line) for name in ("W-Amp", "Sum"))
    assert float(total[head.index("W-Amp") + 1]) < 2.3  # of which 1 is the flush; a size has two words
