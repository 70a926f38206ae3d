"""Cutting damaged tables out of a real RocksDB: only the rows in the recorded gaps may differ afterwards.

Set TESTS_BAD_BLOCK_SEEDS for more random cases.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import pytest
from clusters.bad_blocks import flip
from timetier import Corrupt, Unavailable
from timetier.cluster.base.support.durable_file import write_durably
from timetier.cluster.base.support.key_ranges import covers
from timetier.cluster.model.keys import bucket_prefix, item_key
from timetier.cluster.model.messages import Lost
from timetier.cluster.nodes.replica.state.engine import EngineDamaged
from timetier.cluster.nodes.replica.state.lost_timelines import read_lost, save_lost, timeline_in
from timetier.cluster.nodes.replica.state.rows import IDENTITY_KEY, boot_id_key, row_key
from timetier.cluster.nodes.storage.rocksdb import excision
from timetier.cluster.nodes.storage.rocksdb.engine import DAMAGED_FOLDER, RocksEngine
from timetier.cluster.nodes.storage.rocksdb.excision import cut_out, damaged_table
from timetier.cluster.nodes.storage.rocksdb.garbage import END
from timetier.cluster.nodes.storage.rocksdb.spare_facts import SPARE_FILE
from timetier.cluster.nodes.storage.rocksdb.wal_reader import LogFile, manifest_without

pytestmark = pytest.mark.medium

SEEDS = range(int(os.environ.get("TESTS_BAD_BLOCK_SEEDS", "6")))
FACTS = {IDENTITY_KEY: b"who", boot_id_key(1): b"the second life"}
TIMELINES = 300
Rows = dict[bytes, bytes]


def opener(folder: Path, *, create: bool = False, is_damaged: bool = False) -> Callable[[], RocksEngine]:
    return partial(RocksEngine, folder, create=create, is_damaged=is_damaged, cache_mb=8, write_buffer_mb=16)


def fill(folder: Path, random: Random, value_bytes: int = 100) -> Rows:
    """Write two tables, of which the second replaces and deletes rows of the first, and some rows in the log."""
    names = [
        row_key(bucket_prefix(number) + b"\x01t\x01o", item_key(at), 1)
        for number in range(TIMELINES)
        for at in range(5)
    ]
    rows = {name: random.randbytes(value_bytes) for name in names} | FACTS | {boot_id_key(1): b"the first life"}
    engine = opener(folder, create=True)()
    for name, row in rows.items():
        engine.put(name, row)
    for count in (900, 20):
        engine.commit()
        engine.space.flush()
        for name in random.sample(names, count):
            if random.random() < 0.3:
                engine.delete(name)
                rows.pop(name, None)
            else:
                engine.put(name, rows.setdefault(name, b"") + b"!")
                rows[name] += b"!"
        if count > 20:
            engine.put(boot_id_key(1), FACTS[boot_id_key(1)])
    engine.commit()
    engine.sync()
    engine.space.stop()
    engine._db.cancel_all_background(True)  # so that closing flushes nothing
    engine.abandon()
    return rows | FACTS


def largest_tables(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.sst"))[:2]


def repair(folder: Path) -> int:
    """Cut out tables until all rows can be read. Return how often that was needed."""
    for cuts in range(3):
        try:
            with closing(opener(folder)()) as engine:
                list(engine.scan(b"", END))
            return cuts
        except (Corrupt, EngineDamaged) as error:
            text = str(error)
        assert damaged_table(text), text
        cut_out(folder, damaged_table(text), opener(folder, is_damaged=True), lambda: None)
    raise AssertionError("the damage stays")


def lost_timelines(folder: Path, rows: Rows) -> set[bytes]:
    """Check that the database has its facts and all rows that are not lost, and can be compacted."""
    with closing(opener(folder)()) as engine:
        lost = read_lost(engine).items
        engine._db.compact_range(None, None)
        engine.put(b"A", b"a failed compaction would refuse this")
        found = dict(engine.scan(b"R", b"S"))
        assert {name: engine.get(name) for name in FACTS} == FACTS

    def spared(some: Rows) -> Rows:
        return {name: row for name, row in some.items() if name[:1] == b"R" and not covers(lost, timeline_in(name[1:]))}

    assert spared(found) == spared(rows)
    return {key for name in rows if name[:1] == b"R" and covers(lost, key := timeline_in(name[1:]))}


@pytest.mark.parametrize("which", [[0], [1], [0, 1]], ids=["older", "newer", "both"])
def test_a_bad_block_costs_the_timelines_in_it_and_brings_back_no_other_row(tmp_path: Path, which: list[int]) -> None:
    rows = fill(tmp_path, Random(0))
    tables = [largest_tables(tmp_path)[at] for at in which]
    for number, table in enumerate(tables, 1):
        flip(table, number * table.stat().st_size // 3)
    assert repair(tmp_path) == 1
    assert 0 < len(lost_timelines(tmp_path, rows)) < len(which) * TIMELINES / 6
    assert sorted(one.name for one in (tmp_path / "damaged").iterdir()) == [table.name for table in tables]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_bit_may_flip_in_any_part_of_a_table(tmp_path: Path, seed: int) -> None:
    """A table ends with its filter, index, properties and footer."""
    random = Random(seed)
    rows, flipped = fill(tmp_path, random), set[str]()
    for table in random.sample(largest_tables(tmp_path), random.choice([1, 1, 2])):
        size = table.stat().st_size
        flip(table, size - random.randint(1, random.choice([size, 4_000, 1_200, 53])))
        flipped.add(table.name)
    cuts = repair(tmp_path)
    lost, dropped = lost_timelines(tmp_path, rows), {table.name for table in tmp_path.glob("damaged/*")}
    assert dropped <= flipped and (cuts or not dropped), "only damaged tables are cut out"
    assert dropped or not lost, "a bit that is corrected, or that no read notices, costs nothing"


@pytest.mark.parametrize("from_end", [1, 20, 50, 70, 500, 1_200])
@pytest.mark.parametrize("beside_bad_block", [False, True])
def test_one_bit_behind_the_rows_is_corrected_before_anything_is_cut(
    tmp_path: Path, from_end: int, beside_bad_block: bool
) -> None:
    rows = fill(tmp_path, Random(0))
    other, table = largest_tables(tmp_path)
    flip(table, table.stat().st_size - from_end)
    if beside_bad_block:
        flip(other, other.stat().st_size // 3)
        assert cut_out(tmp_path, other.name, opener(tmp_path, is_damaged=True), lambda: None)
    repair(tmp_path)
    assert [one.name for one in tmp_path.glob("damaged/*")] == [other.name] * beside_bad_block
    assert len(lost_timelines(tmp_path, rows)) <= beside_bad_block * TIMELINES / 6


def test_a_table_is_found_that_the_error_does_not_name(tmp_path: Path) -> None:
    rows = fill(tmp_path, Random(0))
    table = largest_tables(tmp_path)[1]
    content = table.read_bytes()
    table.write_bytes(content.replace(b"mparator", b"aparator"))  # two bits, in a name among its properties
    with pytest.raises(Corrupt, match="properties unsorted") as raised:
        opener(tmp_path)()
    assert table.name not in str(raised.value)
    assert repair(tmp_path) == 1
    assert [one.name for one in (tmp_path / "damaged").iterdir()] == [table.name]
    lost_timelines(tmp_path, rows)


def test_facts_in_a_bad_block_come_from_their_spare_copy_or_nothing_is_cut(tmp_path: Path) -> None:
    rows = fill(tmp_path, Random(0))
    table = largest_tables(tmp_path)[1]
    flip(table, 10)
    flip(tmp_path / SPARE_FILE, 12)
    with pytest.raises(Corrupt, match="so is their spare copy"):
        repair(tmp_path)
    assert table.exists()
    flip(tmp_path / SPARE_FILE, 12)
    assert repair(tmp_path) == 1
    assert len(lost_timelines(tmp_path, rows)) < TIMELINES / 6


def test_the_spare_copy_does_not_vouch_for_the_votes_of_lost_timelines(tmp_path: Path) -> None:
    fill(tmp_path, Random(0))
    table, earlier = largest_tables(tmp_path)[1], (b"\x7f", b"\x80")
    with closing(opener(tmp_path)()) as engine:
        save_lost(engine, Lost(items=[earlier]))
    flip(table, 10)
    assert repair(tmp_path) == 1
    with closing(opener(tmp_path)()) as engine:
        assert earlier in read_lost(engine).votes


def test_an_interrupted_cut_changes_no_row_and_can_be_repeated(tmp_path: Path) -> None:
    rows = fill(tmp_path, Random(0), value_bytes=1_000)  # more than one batch of a cut
    table = largest_tables(tmp_path)[1]
    flip(table, 20_000)

    def give_up() -> None:
        raise Unavailable("stopping")

    with pytest.raises(Unavailable, match="stopping"):
        cut_out(tmp_path, table.name, opener(tmp_path, is_damaged=True), give_up)
    flip(table, 20_000)  # the disk reads rightly again
    cut_out(tmp_path, table.name, opener(tmp_path, is_damaged=True), lambda: None)
    assert not table.exists()
    assert lost_timelines(tmp_path, rows) == set()


def test_a_table_is_set_aside_before_the_manifest_drops_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(tmp_path, Random(0))
    table = largest_tables(tmp_path)[1]
    flip(table, 20_000)
    content = table.read_bytes()

    def write_and_crash(path: Path, data: bytes) -> None:
        write_durably(path, data)
        raise Unavailable("killed")

    monkeypatch.setattr(excision, "write_durably", write_and_crash)
    with pytest.raises(Unavailable, match="killed"):
        cut_out(tmp_path, table.name, opener(tmp_path, is_damaged=True), lambda: None)
    opener(tmp_path)().close()
    assert not table.exists()
    assert (tmp_path / DAMAGED_FOLDER / table.name).read_bytes() == content


def test_a_missing_table_is_not_cut_out_since_it_may_come_back(tmp_path: Path) -> None:
    rows = fill(tmp_path, Random(0))
    table, other = largest_tables(tmp_path)
    away = table.rename(tmp_path / "away")
    with pytest.raises(Corrupt, match="No such file") as raised:
        cut_out(tmp_path, other.name, opener(tmp_path, is_damaged=True), lambda: None)
    assert not damaged_table(str(raised.value))
    away.rename(table)
    assert lost_timelines(tmp_path, rows) == set()


@pytest.mark.parametrize("first", range(11))
def test_records_that_are_added_to_a_manifest_may_cross_the_end_of_its_block(first: int) -> None:
    tables = [(1, 1 << 7)] * first + [(6, 1)] * 3_300  # these take ten bytes each, the first eleven
    log = LogFile(manifest_without(manifest_without(b"", tables[:5]), tables[5:]))
    assert list(log.records()) == [b"\x06\x01\x80\x01"] * first + [b"\x06\x06\x01"] * 3_300
    assert not log.broken
