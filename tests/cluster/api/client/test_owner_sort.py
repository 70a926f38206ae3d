"""The sort by owner: no row is lost or reordered within its owner, in bounded memory, and no file is left."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import tempfile
import tracemalloc
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from random import Random
from typing import IO, Any

import pytest
from fakes import client_model
from support.temporary_space import little_temporary_space
from support.waiting import TIMEOUT_S
from timetier import Put, Unavailable
from timetier.cluster.api.client import owner_sort
from timetier.cluster.api.client.owner_sort import NoTemporarySpace, OwnerSort, Row


@pytest.fixture(autouse=True)
def files(monkeypatch: pytest.MonkeyPatch) -> list[IO[bytes]]:
    """The temporary files so far, of a sort that has memory for about 300 rows."""
    opened: list[IO[bytes]] = []
    create = tempfile.TemporaryFile

    def noting(**options: Any) -> IO[bytes]:
        opened.append(create(**options))
        return opened[-1]

    monkeypatch.setattr(tempfile, "TemporaryFile", noting)
    monkeypatch.setattr(owner_sort, "SAMPLE_ROWS", 100)
    monkeypatch.setattr(owner_sort, "MEMORY_BYTES", 100_000)
    monkeypatch.setattr(owner_sort, "_FILES", 4)
    return opened


def rows_of(owners: Iterable[int], value_bytes: int = 0) -> Iterator[Row]:
    """Yield rows whose keys repeat, and whose values tell them apart."""
    return ((b"%d" % owner, -(at % 3), b"%d" % at + bytes(value_bytes), b"\xff") for at, owner in enumerate(owners))


def by_owner(rows: Iterable[Row]) -> dict[bytes, list[Row]]:
    found = defaultdict(list)
    for row in rows:
        found[row[0]].append(row)
    return found


def stretches(rows: list[Row]) -> int:
    return sum(1 for _ in groupby(owner for owner, *_ in rows))


@pytest.mark.parametrize(("owners", "levels"), [(20, 0), (60, 1), (400, 2)])
def test_each_owners_rows_come_together_and_in_their_order(files: list[IO[bytes]], owners: int, levels: int) -> None:
    rows = list(rows_of(Random(1).sample([*range(owners)] * 10, 10 * owners)))
    sort = OwnerSort(rows)
    found = list(sort.rows())
    assert (by_owner(found), stretches(found), sort.sorted_rows) == (by_owner(rows), owners, range(len(rows)))
    assert (len(files) > 0) + (len(files) > 4) == levels and all(file.closed for file in files)


@pytest.mark.parametrize("seed", range(10))
def test_owners_of_any_size_keep_their_rows_in_order(files: list[IO[bytes]], seed: int) -> None:
    random = Random(seed)
    rows = list(rows_of(int(random.paretovariate(0.2 + seed / 10)) for _ in range(random.randrange(3_000))))
    assert by_owner(OwnerSort(rows).rows()) == by_owner(rows)
    assert all(file.closed for file in files)


def test_owners_with_few_rows_take_turns() -> None:
    rows = list(rows_of(Random(1).sample([*range(90)] * 3, 270)))
    found = list(OwnerSort(rows).rows())
    assert [len(by_owner(found[at : at + 90])) for at in (0, 90, 180)] == [90] * 3
    assert by_owner(found) == by_owner(rows)


def test_rows_that_gain_nothing_pass_without_a_file(files: list[IO[bytes]]) -> None:
    few_owners = rows_of(at % 3 for at in range(1_000))
    in_order = rows_of(at // 3 for at in range(1_000))
    large = rows_of([*range(60)] * 2, 50_000)
    for rows in map(list, (few_owners, in_order, large)):
        sort = OwnerSort(rows)
        assert (list(sort.rows()), sort.sorted_rows, files) == (rows, range(0), [])


@pytest.mark.parametrize("heavy_share", [0, 0.7])
def test_memory_is_bounded_also_if_one_owner_has_most_rows(heavy_share: float) -> None:
    random = Random(1)
    rows = rows_of((0 if random.random() < heavy_share else at % 500 for at in range(5_000)), 1_000)
    tracemalloc.start()
    try:
        assert sum(1 for _ in OwnerSort(rows).rows()) == 5_000
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


def test_the_files_are_private_and_end_with_an_unfinished_sort(files: list[IO[bytes]]) -> None:
    rows = OwnerSort(rows_of([*range(100)] * 10)).rows()
    next(rows)
    facts = [os.fstat(file.fileno()) for file in files if not file.closed]
    assert {(stat.S_IMODE(fact.st_mode), fact.st_nlink) for fact in facts} == {(0o600, 0)}
    rows.close()
    assert all(file.closed for file in files)


def test_a_missing_folder_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "gone"))
    with pytest.raises(NoTemporarySpace) as caught:
        next(OwnerSort(rows_of([*range(100)] * 10)).rows())
    assert f"in {tmp_path}/gone: No such file or directory (set TMPDIR" in str(caught.value.error)


@pytest.mark.long
def test_a_killed_sort_leaves_no_file(tmp_path: Path) -> None:
    code = """if True:
        import os, signal, sys
        from timetier.cluster.api.client import owner_sort
        owner_sort.MEMORY_BYTES = 100_000
        rows = owner_sort.OwnerSort((b"%d" % (at % 500), at, b"secret", b"") for at in range(5_000)).rows()
        next(rows)
        assert not {"pyarrow", "numpy"} & set(sys.modules)
        os.kill(os.getpid(), signal.SIGKILL)
    """
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    assert subprocess.run([sys.executable, "-c", code], env=environment, timeout=TIMEOUT_S).returncode == -9
    assert list(tmp_path.iterdir()) == []


def test_a_write_without_temporary_space_gets_one_clear_error(files: list[IO[bytes]], tmp_path: Path) -> None:
    rows = [Put(b"%d" % (at % 100), 1_700_000_000_000_000 + at, b"x") for at in range(1_000)]
    store, _ = client_model.open_store()
    with store:
        table = store.table("moments")
        with little_temporary_space(tmp_path), pytest.raises(Unavailable) as caught:
            table.write(rows)
        assert str(caught.value) == (
            f"rows from 0 on: can't sort rows by owner in {tmp_path}: File too large "
            "(set TMPDIR to use another folder). The first 0 rows were written"
        )
        assert (vars(caught.value)["written"], table.timeline("0").items) == (0, [])
        assert files and all(file.closed for file in files)
        assert table.write(rows) == 1_000
