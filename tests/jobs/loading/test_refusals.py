"""A load finds its reasons for a refusal before it writes, and leaves out no row but the bad ones."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from datetime import datetime
from itertools import combinations

import pyarrow as pa
import pyarrow.parquet
import pytest
from fakes.memory_table import MemoryTable, accounted
from support.local_stores import local_in_this_process
from timetier import InvalidRequest
from timetier.jobs.loading import csv_files
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.places import find_places
from timetier.jobs.loading.rows import Columns

PARTS = "a,2024-01-15,coffee\na,2024-01-15,cake\n", "a,2024-01-15,coffee\na,2024-01-15,soup\n"
IDS = pytest.mark.parametrize("ids", [(), ("v",)], ids=["without ids", "with ids"])


@pytest.fixture(params=[0, 1 << 20], ids=["read twice", "read once"])
def load(tmp_path, monkeypatch, request):
    monkeypatch.setattr("timetier.jobs.loading.load.KEEP_BYTES", request.param)

    def load(table, *texts, ids=(), **options):
        paths = [tmp_path / f"{number}.csv" for number in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text("who,at,v\n" + text)
        report = load_file(table, find_places(list(map(str, paths))), Columns("who", "at", ids, "v"), **options)
        assert accounted(report) == report.rows
        return report

    return load


@IDS
def test_parts_keep_a_row_that_both_have_and_loading_again_doubles_nothing(load, ids):
    table, options = MemoryTable(), {"ids": ids, "repeats": "keep"}
    for dry_run in (True, False):
        with pytest.raises(InvalidRequest, match=r"row 2 of .*1.csv is also in .*0.csv.*--files parts.*overlaps"):
            load(table, *PARTS, dry_run=dry_run, **options)
    assert table.puts == 0
    assert load(table, *PARTS, relation="overlaps", **options).loaded == 3  # as 0.9 has done
    assert load(table, *PARTS, relation="parts", **options).loaded == 1
    for relation in ("parts", "overlaps"):
        assert load(table, *PARTS[::-1], relation=relation, **options).loaded == 0
    assert sorted(table.items.values()) == [b"cake", b"coffee", b"coffee", b"soup"]


def test_files_are_refused_exactly_if_two_share_a_row_and_differ_in_their_common_span(load, monkeypatch):
    monkeypatch.setattr(csv_files, "CHUNK_RECORDS", 2)
    chance, outcomes = random.Random(1), Counter[bool]()

    def disagree(one, other):
        times = [[at for _, at, _ in file] for file in (one, other)]
        span = range(max(map(min, times)), min(map(max, times)) + 1)
        mine, theirs = (Counter(row for row in file if row[1] in span) for file in (one, other))
        return bool(mine & theirs) and mine != theirs

    for _ in range(30):
        history = [(chance.choice("ab"), at // 2, chance.choice("xy")) for at in range(12)]
        starts = [chance.choice([0, 2, 4, 4, 6, 7]) for _ in range(chance.randint(2, 4))]
        files = [history[start : start + chance.choice([2, 4, 6])] for start in starts]
        texts = ["".join(f"{owner},{at},{value}\n" for owner, at, value in file) for file in files]
        table, is_refused = MemoryTable(), any(disagree(*pair) for pair in combinations(files, 2))
        outcomes[is_refused] += 1
        if is_refused:
            with pytest.raises(InvalidRequest, match="--files parts"):
                load(table, *texts)
            assert load(table, *texts, relation="parts").loaded == sum(map(len, files))
        else:
            assert load(table, *texts).loaded == len(table.items) > 0
    assert min(outcomes[True], outcomes[False]) > 5


def test_files_that_a_third_one_links_are_compared_too(load):
    with pytest.raises(InvalidRequest, match=r"2.csv is also in .*0.csv"):
        load(MemoryTable(), "a,1,x\na,2,y\n", "a,1,x\n", "a,1,x\na,2,z\n")


@pytest.mark.parametrize(
    ("times", "form"),
    [
        (["2024-01-14", "2024-01-15 09:00:00"], None),
        (["2024-01-14T00:00:00Z", "15 Jan 2024 9:00"], None),
        (["20240114000000", "20240115090000"], None),
        (["14.01.24 00:00", "15.01.24 09:00"], "%d.%m.%y %H:%M"),
    ],
)
def test_a_time_of_day_needs_a_zone(load, tmp_path, times, form):
    table, texts = MemoryTable(per_second=1), [f"a,{one},tea\n" for one in times]
    with pytest.raises(InvalidRequest, match=r"'at' has times of day, such as 2024-01-15 09:00:00,.*--time-zone"):
        load(table, *texts, times=TimeOptions(format=form), rejects=tmp_path / "rejects")
    assert table.puts == 0
    load(table, texts[1], times=TimeOptions(format=form, zone="Asia/Tokyo"))
    load(table, texts[0], times=TimeOptions(format=form))
    assert [key[1] for key in table.items] == [1_705_276_800, 1_705_190_400]


def test_the_timestamps_of_spark_are_in_utc_by_definition(tmp_path):
    rows, path = pa.table({"who": ["a"], "at": [datetime(2024, 1, 15, 9)]}), tmp_path / "rows.parquet"
    pa.parquet.write_table(rows, path)
    with pytest.raises(InvalidRequest, match="--time-zone"):
        load_file(MemoryTable(), path, Columns("who", "at"))
    pa.parquet.write_table(rows, path, use_deprecated_int96_timestamps=True)
    assert load_file(MemoryTable(), path, Columns("who", "at")).first_time == 1_705_309_200_000_000


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with local_in_this_process(tmp_path_factory.mktemp("refusals") / "data", {"buckets": 64}) as opened:
        yield opened


@IDS
@pytest.mark.medium
def test_times_beyond_a_bound_cost_only_their_rows(store, load, tmp_path, request, ids):
    name, now = f"t{len(ids)}{request.node.callspec.params['load']}", int(time.time())
    table, rejects = store.table(name), tmp_path / "rejects.jsonl"

    def rows(*hours):
        return "".join(f"a,{now + 3_600 * one},v{one}\n" for one in hours)

    def left_out():
        return sorted(json.loads(line)["row"] for line in rejects.read_text().splitlines())

    load(table, rows(-100), ids=ids)
    store.set_policy(name, max_ahead="5m", max_behind="2d")
    text = rows(-100, -1, 24, -2, -101, 25)  # the table has the first
    for options in ({"dry_run": True}, {"strict": True}):
        report = load(table, text, ids=ids, **options)
        assert (report.dry_run, report.unchanged, report.loaded, table.count("a")) == (True, 1, 2, 1)
        assert report.reasons == {"beyond the table's max_ahead": 2, "beyond the table's max_behind": 1}
    assert load(table, text, ids=ids, rejects=rejects).loaded == 2
    assert (left_out(), table.count("a")) == ([4, 6, 7], 3)
    # Three hours pass between the first pass and the writes.
    late = load(table, rows(-49, -3, -50, -4), ids=ids, rejects=rejects, write_time_s=lambda: now - 3 * 3_600)
    assert late.reasons == {"rejected by the store (InvalidRequest)": 2}
    assert (left_out(), table.count("a")) == ([2, 4], 5)
