"""What makes a first load cheap: items are sorted by owner, and not compared where the table can't have them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from fakes.memory_table import MemoryTable, write_table
from support.temporary_space import little_temporary_space
from timetier import Table, TooLarge, Unavailable, WriteManyError
from timetier.cluster.api.client import owner_sort
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.jobs.loading import comparison, writes
from timetier.jobs.loading.load import LoadReport, LoadTable, load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.rows import Columns

OWNERS, TIMES = [f"o{number}" for number in range(20)], range(10)
ROWS = [{"who": owner, "at": at, "v": f"{owner} {at}"} for at in TIMES for owner in OWNERS]
ITEMS = {(owner.encode(), at, b""): f"{owner} {at}".encode() for at in TIMES for owner in OWNERS}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner_sort, "SAMPLE_ROWS", 40)
    monkeypatch.setattr(owner_sort, "MEMORY_BYTES", 20_000)
    monkeypatch.setattr(comparison, "ITEMS_A_PAGE", 50)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return write_table(tmp_path, pa.Table.from_pylist(ROWS), "rows.parquet")


def load(table: LoadTable | Table, path: Path, batch_items: int = 20, **options: Any) -> LoadReport:
    columns = Columns("who", "at", (), "v")
    return load_file(table, path, columns, batch_items=batch_items, times=TimeOptions("s"), **options)


def test_sorted_items_keep_their_order_conflicts_and_row_numbers(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(writes, "WRITERS", 1)
    rows = [{"who": "o3", "at": 4, "v": "replaced"}, *ROWS]
    table, calls = MemoryTable(per_second=1), []

    def refuse_one(items: Sequence[Any]) -> None:
        calls.append(items)
        kept = [item for item in items if item.value != b"o7 2"]
        if len(kept) < len(items):
            for item in kept:
                table.put(item)
            raise WriteManyError.of([1 if item in kept else TooLarge("too large") for item in items])

    table.before_put = refuse_one
    report = load(table, write_table(tmp_path, pa.Table.from_pylist(rows), "rows.parquet"), repeats="merge")
    assert table.items == {key: value for key, value in ITEMS.items() if value != b"o7 2"}
    assert [[item.timestamp for item in call] for call in calls] == [[*TIMES, *TIMES]] * 10
    assert {len({item.owner for item in call}) for call in calls} == {2}
    assert [(conflict["replaced"]["row"], conflict["row"]) for conflict in report.conflicts] == [(1, 85)]
    assert [example["row"] for example in report.examples] == [49]


def test_a_lack_of_temporary_space_is_one_error_and_writes_nothing(tmp_path: Path) -> None:
    rows = [row | {"v": "x" * 200} for row in ROWS]
    table, path = MemoryTable(), write_table(tmp_path, pa.Table.from_pylist(rows), "rows.parquet")
    with little_temporary_space(tmp_path), pytest.raises(Unavailable) as caught:
        assert load(table, path, dry_run=True).loaded == len(ROWS)
        load(table, path)
    told = f"can't sort rows by owner in {tmp_path}: File too large (set TMPDIR to use another folder)"
    assert (str(caught.value), table.items) == (told, {})
    assert load(table, path).loaded == len(ROWS)


def test_questions_that_fail_end_no_load(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table, failures = MemoryTable(per_second=1), [Unavailable("no majority") for _ in range(3)]
    table.put((b"o1", 1, b"o1 1"))

    def failing(call: Any) -> Any:
        def attempt(*arguments: Any, **options: Any) -> Any:
            if failures:
                raise failures.pop()
            return call(*arguments, **options)

        return attempt

    monkeypatch.setattr(table, "owners", failing(table.owners))
    monkeypatch.setattr(table, "timelines", failing(table.timelines))
    report = load(table, path)
    assert (report.unchanged, table.items, table.puts, failures) == (1, ITEMS, len(ITEMS), [])


# ---------------------------------------------------------------- on real nodes


@pytest.fixture(scope="module")
def tiers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BlockingTiers]:
    policy = TablePolicy(per_second=1, cold_after=1_000, window=100)
    with tiers_in_thread(tmp_path_factory.mktemp("tiers"), tables={}, default_table=policy) as found:
        yield found


@pytest.fixture
def compared(monkeypatch: pytest.MonkeyPatch) -> set[bytes]:
    """The owners of which an item was read so far."""
    owners: set[bytes] = set()
    get_many = vars(Table)["get_many"]

    def noting(table: Table, keys: Any) -> Any:
        owners.update(owner for owner, *_ in keys)
        return get_many(table, keys)

    monkeypatch.setattr(Table, "get_many", noting)
    return owners


def stored(table: Table) -> dict[tuple[bytes, int, bytes], bytes]:
    pages = zip(OWNERS, table.timelines(OWNERS), strict=True)
    return {(owner.encode(), item.timestamp, item.id): item.value for owner, page in pages for item in page.items}


def versions(table: Table) -> list[int]:
    return [page.version for page in table.timelines(OWNERS)]


@pytest.mark.long
def test_an_empty_table_is_not_read_also_after_deletions(
    tiers: BlockingTiers, path: Path, compared: set[bytes]
) -> None:
    table = tiers.table("deleted")
    assert (load(table, path).loaded, stored(table), versions(table)) == (200, ITEMS, [1] * 20)
    table.delete_many([(OWNERS[0], at) for at in TIMES])
    for owner in OWNERS[1:]:
        table.delete_timeline(owner)
    assert (load(table, path).loaded, stored(table), compared) == (200, ITEMS, set())
    for owner in OWNERS[1:]:
        table.delete_timeline(owner)
    report = load(table, path)
    assert (report.loaded, report.unchanged, stored(table)) == (190, 10, ITEMS)


@pytest.mark.long
def test_items_that_are_only_in_the_cold_tier_are_compared(tiers: BlockingTiers, path: Path) -> None:
    table = tiers.table("cold")
    load(table, path)
    tiers.sink_all(len(ROWS), "cold")
    tiers.wait_for(lambda: tiers.evicted() == [len(ROWS)] * 3, "the eviction")
    before = versions(table)
    assert (load(table, path).unchanged, versions(table)) == (200, before)


@pytest.mark.long
def test_only_owners_that_were_written_before_are_compared(
    tiers: BlockingTiers, path: Path, compared: set[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writes, "WRITERS", 1)
    table = tiers.table("others")
    table.put_many([("other", 1, b""), ("o1", 1, b"o1 1"), ("o1", 2, b"differs")])
    report = load(table, path, batch_items=30, repeats="merge")
    assert (report.loaded, report.unchanged, stored(table), compared) == (199, 1, ITEMS, {b"o1"})


@pytest.mark.long
def test_a_load_that_ended_half_way_is_completed_and_writes_nothing_twice(
    tiers: BlockingTiers, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writes, "WRITERS", 1)
    table = tiers.table("resumed")

    def stop(done: int, total: int | None) -> None:
        if total and done >= 100:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        load(table, path, batch_items=7, progress=stop)
    before = len(stored(table))
    assert before == 105  # within an owner
    report = load(table, path)
    assert (report.unchanged, report.loaded, stored(table)) == (before, 200 - before, ITEMS)
