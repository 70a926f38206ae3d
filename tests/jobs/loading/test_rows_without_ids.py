"""Without `--id` every row of a file is an item, none is doubled, and none replaces another."""

from __future__ import annotations

import json
import random
from collections import Counter
from contextlib import suppress

import pytest
import timetier
from fakes.memory_table import MemoryTable, accounted
from timetier.cluster.errors import InvalidRequest, OutcomeUnknown
from timetier.jobs.loading import csv_files, stored_rows
from timetier.jobs.loading.guarded_writes import TableWithGuards
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.places import find_places
from timetier.jobs.loading.rows import Columns

DAY_S = 1_705_276_800  # 2024-01-15


@pytest.fixture
def load(tmp_path):
    def load(table, *texts, suffix=".csv", value="v", **options):
        paths = [tmp_path / f"{number}{suffix}" for number in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text("who,at,v\n" * (suffix == ".csv") + text)
        places = find_places(list(map(str, paths)))
        report = load_file(table, places, Columns("who", "at", (), value), strict=True, **options)
        assert (accounted(report), report.dry_run) == (report.rows, False)
        return report

    return load


def day_of(*values):
    return "".join(f"a,2024-01-15,{value}\n" for value in values)


def values(table):
    return [value.decode() for _, value in sorted(table.items.items())]


def test_rows_of_one_time_keep_their_order_and_the_first_has_no_id(load):
    table = MemoryTable(per_second=1)
    load(table, day_of("tea", "rent", "tea"))
    load(table, day_of("bus"))
    load(table, day_of("rent", "tea", "tea", "tea", "cake"))
    assert values(table) == ["tea", "rent", "tea", "bus", "tea", "cake"]
    assert table.items[b"a", DAY_S, b""] == b"tea"


def test_rows_of_one_time_stay_apart_if_the_first_stored_row_is_found_between_them(load):
    table, stored = MemoryTable(per_second=1), "a,2024-01-14,rent\n"
    load(table, stored)
    load(table, day_of("tea", "bus", "cake", "soap"), stored + day_of("milk"))
    assert values(table) == ["rent", "tea", "bus", "cake", "soap", "milk"]


@pytest.mark.parametrize("seed", range(12))
def test_each_row_is_there_as_often_as_in_the_file_that_has_it_most(load, monkeypatch, seed):
    chance, table, expected = random.Random(seed), MemoryTable(per_second=1), Counter[tuple[str, int, str]]()
    monkeypatch.setattr(csv_files, "CHUNK_RECORDS", chance.choice([7, 1_000]))
    monkeypatch.setattr(stored_rows, "_FIRST_PAGE_ITEMS", chance.choice([1, 16]))
    monkeypatch.setattr("timetier.jobs.loading.load.KEEP_BYTES", chance.choice([0, 1 << 20]))
    times = chance.choice([2, 40])
    of_others = {(b"a", chance.randrange(times), b"other %d" % n): b"x" for n in range(30)}
    table.items |= of_others

    def interrupt(items):
        if chance.random() < 0.3:
            raise KeyboardInterrupt

    for _ in range(6):
        files = [
            [(chance.choice("ab"), chance.randrange(times), chance.choice("xyz")) for _ in range(chance.randrange(60))]
            for _ in range(chance.randint(1, 3))
        ]
        texts = ["".join(f"{owner},{at},{value}\n" for owner, at, value in rows) for rows in files]
        options = {"times": TimeOptions("s"), "batch_items": 5, "relation": "overlaps"}
        table.before_put = interrupt
        with suppress(KeyboardInterrupt):
            load(table, *texts, **options)
        table.before_put = lambda items: None
        load(table, *texts, **options)
        assert load(table, *reversed(texts), **options).loaded == 0
        for rows in files:
            expected |= Counter(rows)
        own = {key: (key[0].decode(), key[1], v.decode()) for key, v in table.items.items() if key not in of_others}
        assert Counter(own.values()) == expected
        for key in chance.sample(sorted(own), len(own) // 5):  # which leaves gaps
            del table.items[key]
            expected -= Counter([own[key]])


def test_a_resumed_load_fills_its_gaps_in_the_order_of_the_file(load):
    table = MemoryTable()
    load(table, day_of(*"abcdef"))
    table.items = {key: value for key, value in table.items.items() if value in b"bd"}
    assert load(table, day_of(*"abcdef")).loaded == 4
    assert values(table) == list("abcdef")


@pytest.mark.parametrize(
    "times",
    [
        ["2024-01-15T00:00:00.75Z", "2024-01-15T00:00:00.25Z"],
        ["2024-01-15T00:00:00.000000002Z", "2024-01-15T00:00:00.000000001Z"],
        [f"{DAY_S}750", f"{DAY_S}250"],
        [f"{DAY_S}.75", f"{DAY_S}.25"],
        ["20240115000000750", "20240115000000250"],
    ],
)
def test_times_within_the_tables_unit_tell_rows_apart_and_order_them(load, times):
    table = MemoryTable(per_second=1)
    for _ in range(2):
        for time in times:
            load(table, f"a,{time},click\n")
    assert [key[:2] for key in table.items] == [(b"a", DAY_S)] * 2
    assert list(table.items) == sorted(table.items, reverse=True)


@pytest.mark.parametrize(
    "stored",
    [{b"": b"tea"}, {b"": b"rent"}, {b"": b"rent", b"\x1f#000002": b"tea"}, {b"\x1f#000003": b"tea"}],
    ids=["merged", "of an earlier file", "kept in part", "kept with gaps"],
)
def test_what_0_8_has_loaded_is_completed(load, stored):
    table = MemoryTable(per_second=1)
    table.items = {(b"a", DAY_S, item_id): value for item_id, value in stored.items()}
    assert load(table, day_of("rent", "tea", "tea")).unchanged == len(stored)
    assert sorted(values(table)) == ["rent", "tea", "tea"]


@pytest.mark.parametrize(
    ("suffix", "row", "stored"),
    [
        (".jsonl", '{"who":"a","at":"2024-01-15","v":1.10}', {"v": 1.1}),
        (".jsonl", '{"who":"a","at":"2024-01-15","v":123456789012.123456}', {"v": 123456789012.12346}),
        (".csv", r"a,2024-01-15,{\"text\":\"hi\"}", {"v": '{""text"":""hi""}'}),
        (".csv", r"a,2024-01-15,{\"text\":\"hi\"}", {"v": r"{\"text\":\"hi\"}"}),
        (".csv", "a,2024-01-15T00:00:00.5Z,x", {"v": "x"}),
    ],
)
@pytest.mark.parametrize("examples", [0, 20])
def test_a_row_that_0_8_has_read_in_another_way_is_refused(load, monkeypatch, suffix, row, stored, examples):
    monkeypatch.setattr(stored_rows, "MAX_EXAMPLES", examples)
    table = MemoryTable(per_second=1)
    table.items[b"a", DAY_S, b""] = json.dumps(stored, separators=(",", ":")).encode()
    with pytest.raises(InvalidRequest, match=r"may be in the table already.*--id"):
        load(table, row, suffix=suffix, value=None)
    assert table.puts == 0


def test_an_item_that_another_row_accounts_for_leaves_no_doubt(load):
    table = MemoryTable(per_second=1)
    load(table, "a,2024-01-15,x\n")
    assert load(table, "a,2024-01-15T00:00:00.5Z,x\na,2024-01-15,x\n").loaded == 1


def test_a_write_whose_outcome_is_unknown_is_not_doubled(load):
    def lose_answer(items):
        table.before_put = lambda items: None
        table.put_many(items)
        raise OutcomeUnknown("no answer")

    table = MemoryTable()
    table.before_put = lose_answer
    assert load(table, day_of("tea", "tea")).loaded == table.puts == 2


@pytest.mark.long
def test_a_load_replaces_nothing_that_others_write_meanwhile(load, monkeypatch):
    put_at_versions = TableWithGuards.put_at_versions
    meanwhile: list[tuple[str, bytes]] = []

    def after_another_write(self, items, versions):
        if meanwhile:
            table.put("a", *meanwhile.pop(0))
        return put_at_versions(self, items, versions)

    monkeypatch.setattr(TableWithGuards, "put_at_versions", after_another_write)
    with timetier.local() as store:
        elsewhere, same_time = ("2024-02-01", b"later"), ("2024-01-15", b"bus")
        for number, writes in enumerate([[elsewhere], [elsewhere] * 2, [same_time], [elsewhere, same_time]]):
            table, meanwhile[:] = store.table(f"t{number}"), writes
            if same_time in writes:
                with pytest.raises(InvalidRequest, match="load the files again"):
                    load(table, day_of("tea", "rent"))
            load(table, day_of("tea", "rent"))
            assert sorted(item.value for item in table.iterate("a")) == sorted(
                {b"tea", b"rent", *dict(writes).values()}
            )
