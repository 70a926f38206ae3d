"""A load reports the stored items that it replaces, which it does only where rows have keys."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import timetier
from fakes.memory_table import MemoryTable, accounted
from timetier.cluster.api.client.types import AddressLike, PutLike
from timetier.cluster.errors import TooLarge, WriteManyError
from timetier.cluster.model.timelines.packed_items import Item
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.jobs.loading.load import LoadReport, load_file
from timetier.jobs.loading.places import find_places
from timetier.jobs.loading.report import MAX_EXAMPLES
from timetier.jobs.loading.rows import Columns

NUMBERED = Columns("", "Date")
BY_TEXT = Columns("", "Date", ("Text",))
HEADER = "Date,Text,Amount\n"
ACCOUNT = "2024-03-28,Rent,-900\n2024-03-31,Bakery,-3\n2024-03-31,Books,-20\n"


class Bank(MemoryTable):
    """Loads statements, one item a call, so that a late row is compared after early ones could have been written."""

    reads = 0

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder

    def load(self, *statements: str, columns: Columns = NUMBERED, **options: Any) -> LoadReport:
        paths = [self._folder / f"{number}.csv" for number in range(len(statements))]
        for path, rows in zip(paths, statements, strict=True):
            path.write_text(HEADER + rows)
        options = {"repeats": "merge", "batch_items": 1, **options}
        report = load_file(self, find_places(list(map(str, paths))), columns, fixed_owner="me", **options)
        assert accounted(report) == report.rows
        return report

    def get_many(self, keys: Sequence[AddressLike]) -> list[Item | None]:
        with self._lock:
            self.reads += len(keys)
        return super().get_many(keys)


@pytest.fixture(params=["rows are kept in memory", "files are read again"])
def bank(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bank:
    if request.param == "files are read again":
        monkeypatch.setattr("timetier.jobs.loading.load.KEEP_BYTES", 0)
    return Bank(tmp_path)


def test_the_same_statement_again_is_harmless_and_is_compared_once(bank: Bank) -> None:
    bank.load(ACCOUNT, columns=BY_TEXT)
    bank.reads = 0
    report = bank.load(ACCOUNT, columns=BY_TEXT, strict=True)
    assert (report.dry_run, report.unchanged, report.replaced, report.sample) == (False, 3, 0, [])
    assert (bank.puts, bank.reads) == (3, 3)


def test_an_interrupted_load_of_overlapping_statements_resumes(bank: Bank) -> None:
    def interrupt(items: Sequence[PutLike]) -> None:
        if bank.puts == 2:
            raise KeyboardInterrupt

    later = ACCOUNT + "2024-04-01,Fuel,-60\n"
    bank.before_put = interrupt
    with pytest.raises(KeyboardInterrupt):
        bank.load(ACCOUNT, later, repeats=None)
    bank.before_put = lambda items: None
    report = bank.load(ACCOUNT, later, strict=True, repeats=None)
    assert (report.dry_run, report.loaded, report.unchanged, report.duplicates, report.sample) == (False, 2, 2, 3, [])
    assert len(bank.items) == 4


@pytest.mark.parametrize(
    "options",
    [{"repeats": "merge"}, {"repeats": None, "columns": BY_TEXT}, {"repeats": "keep", "columns": BY_TEXT}],
    ids=str,
)
def test_a_load_with_keys_corrects_stored_items_and_reports_them(bank: Bank, options: dict[str, Any]) -> None:
    bank.load("2024-03-28,Rent,-900\n2024-03-29,Bus,-2\n", **options)
    report = bank.load("2024-03-28,Rent,-950\n2024-03-29,Bus,-2\n2024-03-30,Tea,-1\n", strict=True, **options)
    assert (report.dry_run, report.loaded, report.replaced, report.unchanged) == (False, 2, 1, 1)
    assert [(one["row"], one["differs_in"]) for one in report.replacements] == [(2, ["Amount"])]
    assert b"-950" in bank.items[min(bank.items)]


def test_the_first_replaced_items_are_listed_in_the_order_of_the_file(bank: Bank) -> None:
    for text in ("old", "new"):
        rows = "".join(f"{2000 + year}-03-28,{text},1\n" for year in range(MAX_EXAMPLES + 5))
        report = bank.load(rows, batch_items=3)
    assert report.replaced == MAX_EXAMPLES + 5
    assert [one["row"] for one in report.replacements] == list(range(2, MAX_EXAMPLES + 2))


def test_a_row_that_the_store_rejects_has_replaced_nothing(bank: Bank) -> None:
    def reject(items: Sequence[PutLike]) -> None:
        raise WriteManyError.of([TooLarge("too large")])

    bank.load("2024-03-28,Rent,-900\n")
    bank.before_put = reject
    report = bank.load("2024-03-28,Rent,-950\n")
    assert (report.rejected, report.replaced, report.replacements) == (1, 0, [])


@pytest.mark.long
def test_the_command_keeps_large_payments_that_have_sunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def load(rows: str, *options: str) -> tuple[int, str, str]:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO((HEADER + rows).encode())))
        always = ["-", "--format=csv", "--table=bank", "--fixed-owner=me", "--time=Date"]
        status = run_command(commands, ["load", *always, f"--data-dir={tmp_path}", *options])
        return status, *capsys.readouterr()

    scan = "x" * (1 << 20)
    first = f"2024-03-31,{scan}a,-3\n" + ACCOUNT * 2
    second = f"2024-03-31,{scan}b,-3\n2024-04-01,Cinema,-12\n"
    with timetier.local(tmp_path, config={"buckets": 64, "sink": {"min_block_kb": 0}}) as store:
        table = store.table("bank")
        assert load(first, "--strict")[0] == 0
        store.sink(before="2025-01-01", by_event_time=True)
        assert table.cold_dataset().count_rows() > 0
        before = table.timeline("me")

        status, out, _ = load(second, "--dry-run", "--json")
        assert (status, json.loads(out)["loaded"], json.loads(out)["replaced"]) == (0, 2, 0)
        status, out, _ = load(first, "--strict")
        assert (status, "unchanged: 7" in out.splitlines()) == (0, True)
        assert table.timeline("me") == before

        for _ in range(2):
            assert load(second)[0] == 0
            assert table.count("me") == 9
        assert load(second, "--id=Amount")[0] == 0
        status, out, _ = load(second.replace("Cinema", "Theatre"), "--id=Amount")
        assert (status, "stored items replaced: 1" in out.splitlines()) == (0, True)
