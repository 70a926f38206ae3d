"""`timetier load` over the real client: its report, its notes and its exit status."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from fakes import client_model
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.model.messages import ReadItems, ReadPages
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import ClusterOptions, run_command

DAY_US = 86_400 * 1_000_000
POLICY = TablePolicy(per_second=1_000_000, cold_after=DAY_US, window=DAY_US, retention=30 * DAY_US)

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def opened() -> tuple[Store, client_model.ModelStore]:
    return client_model.open_store()


@pytest.fixture
def run(
    opened: tuple[Store, client_model.ModelStore],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[Run]:
    """Run `timetier load` in a temporary folder. Returns the exit status, stdout and stderr."""
    store, _ = opened
    monkeypatch.chdir(tmp_path)
    elsewhere = tmp_path / "data"
    elsewhere.mkdir()

    @contextlib.contextmanager
    def found(*_: object) -> Iterator[Store]:
        os.chdir(elsewhere)  # as the real one does
        yield store

    monkeypatch.setattr(ClusterOptions, "open", found)

    def load(*arguments: str) -> tuple[int, str, str]:
        os.chdir(tmp_path)
        status = run_command(commands, ["load", *arguments, "--table", "moments", "--owner", "who", "--time", "at"])
        told = capsys.readouterr()
        return status, told.out, told.err

    yield load
    store.close()


@pytest.fixture
def retention(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_model, "POLICY", POLICY)


def test_a_load_does_not_count_as_reads(
    opened: tuple[Store, client_model.ModelStore], run: Run, tmp_path: Path
) -> None:
    (tmp_path / "rows.jsonl").write_text('{"who": "a", "at": 1700000000000000}\n')
    assert run("rows.jsonl")[0] == 0
    assert [message.own for _, message in opened[1].log if isinstance(message, ReadItems | ReadPages)] == [True]


def test_a_load_says_which_rows_nobody_will_see(
    retention: None, opened: tuple[Store, client_model.ModelStore], run: Run, tmp_path: Path
) -> None:
    now_us = opened[1].clock_us - 1
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps({"who": "a", "at": now_us - age * DAY_US}) + "\n" for age in range(0, 390, 3)))
    status, _, err = run("rows.jsonl")
    assert (status, "(expired: 120); nothing was written" in err, "--rejects" in err) == (1, True, True)
    for loaded, unchanged in ((10, 0), (0, 10)):
        status, out, err = run("rows.jsonl", "--json", "--rejects", "old.jsonl")
        assert len((tmp_path / "old.jsonl").read_text().splitlines()) == 120
        report = json.loads(out)
        assert status == 0
        assert (report["rows"], report["loaded"], report["unchanged"], report["expired"]) == (
            130,
            loaded,
            unchanged,
            120,
        )
        assert "120 of 130 rows are expired" in err
        assert time.strftime("%Y-%m-%d", time.gmtime(report["expired_before"] / 1e6)) in err
    status, out, _ = run("rows.jsonl")
    assert status == 1
    assert "expired: 120" in out.splitlines()
    assert "expired_before" not in out


def test_the_report_shows_examples_and_what_was_assumed(run: Run, tmp_path: Path) -> None:
    rows = ["who;at;path", "a;2024-01-15 09:00Z;x", "a;2024-01-15 09:00Z;y", "a;soon;z", ";2024-01-16;z"]
    (tmp_path / "rows.csv").write_text("\n".join(rows))
    status, out, err = run("rows.csv", "--repeats", "merge")
    assert status == 1
    lines = out.splitlines()
    assert "times: 2024-01-15 09:00:00 UTC to 2024-01-15 09:00:00 UTC" in lines
    example = lines[lines.index("rejected: 1 time can't be read") + 1]
    assert example.startswith("  row 4: ")
    assert "soon" in example
    assert "overwritten: row 3 replaced row 2, which differs in path: owner a, 2024-01-15 09:00:00 UTC" in lines
    assert "name the columns that tell them apart by --id" in err
    assert "separated by semicolons" in err
    assert run("rows.csv", "--id", "path", "--json")[2].count("apart") == 0


@pytest.mark.parametrize("bad", ["a,soon,1,x", "a,2024-01-15,1,y", "a,2024-01-15T00:00:00.0000001Z,1,x"])
def test_a_row_is_left_out_only_with_rejects(run: Run, tmp_path: Path, bad: str) -> None:
    (tmp_path / "rows.csv").write_text(f"who,at,n,v\na,2024-01-15,1,x\n{bad}\n")
    rows, rejects = ("rows.csv", "--id", "n"), ("--rejects", "bad.jsonl")
    status, out, err = run(*rows, *rejects, "--dry-run")
    assert (status, "would be loaded: 1" in out, "nothing was written, because of --dry-run" in err) == (0, True, True)
    assert "item: owner a, 2024-01-15 00:00:00 UTC, id 1: " in out
    for options in ((), ("--dry-run",), ("--strict",), ("--strict", *rejects)):
        status, _, err = run(*rows, *options)
        assert (status, "nothing was written" in err) == (1, True)
    status, out, err = run(*rows, *rejects, "--json")
    assert (status, json.loads(out)["loaded"]) == (0, 1)  # so nothing was there before
    assert len((tmp_path / "bad.jsonl").read_text().splitlines()) == 1


def test_equal_rows_are_merged_only_if_they_have_an_id(run: Run, tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("who,at,v\n" + "a,2024-01-15,x\n" * 2)
    status, _, err = run("rows.csv", "--id", "v", "--strict")
    assert (status, "of their file: 1;" in err, "--repeats keep" in err) == (1, True, True)
    status, out, err = run("rows.csv", "--id", "v")
    assert (status, "loaded: 1" in out.splitlines(), "of their file: 1;" in err) == (0, True, True)
    status, out, err = run("rows.csv")
    assert (status, "loaded: 2" in out.splitlines(), "merged" in err) == (0, True, False)
    status, _, err = run("rows.csv", "--fixed-owner", "b")
    assert (status, "either --owner" in err) == (2, True)


def test_paths_may_be_relative_patterns_and_several(run: Run, tmp_path: Path) -> None:
    for name, at in (("a1", 1), ("a2", 2), ("b", 3)):
        (tmp_path / f"{name}.csv").write_text(f"who,at\na,2024-01-0{at}\n")
    status, out, _ = run("a*.csv", "b.csv", "--json")
    assert (status, json.loads(out)["files"], json.loads(out)["loaded"]) == (0, 3, 3)
    status, _, err = run("a*.csv", "missing.csv")
    assert status == 2
    assert "missing.csv" in err


@pytest.mark.parametrize("options", [("--escapes", "database"), ("--null", "\\N")])
def test_the_options_that_a_refusal_names_read_the_null_of_a_database(
    run: Run, tmp_path: Path, options: tuple[str, str]
) -> None:
    (tmp_path / "rows.tsv").write_text(f"who\tat\tv\nann\t{int(time.time())}\t\\N\n")
    status, _, told = run("rows.tsv")
    assert status == 1
    assert options[0] in told
    status, shown, _ = run("rows.tsv", "--dry-run", *options)
    assert status == 0
    assert '{"v":null}' in shown
