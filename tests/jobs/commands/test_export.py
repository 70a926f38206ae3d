"""`timetier export` over all tiers, and the `load` command that it prints."""

from __future__ import annotations

import contextlib
import hashlib
import io
import itertools
import json
import os
import re
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pyarrow.parquet
import pytest
from clusters.storage_cluster import POLICY
from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from support.old_chunks import OldUpload, put_in_chunks, reserve
from timetier.cluster.api.client.sync_store import Store, Table
from timetier.cluster.model.keys import MAX_TIMESTAMP, MAX_VALUE_BYTES, MIN_TIMESTAMP
from timetier.cluster.model.messages import ClockReading
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import ClusterOptions, run_command
from timetier.jobs.export import FORMATS
from timetier.jobs.export_increments import next_written_since, why_early
from timetier.jobs.loading.load import load_file
from timetier.jobs.sample import SAMPLE, SAMPLE_COLUMNS

pytestmark = pytest.mark.long

TABLES = dict.fromkeys(["t", "piped", *FORMATS], POLICY)
TABLES |= dict.fromkeys(["seconds", "seconds-again"], msgspec.structs.replace(POLICY, per_second=1))


class Shell:
    """Runs commands on a cluster of this process, in an empty folder."""

    def __init__(self, tiers: BlockingTiers, folder: Path, capture: pytest.CaptureFixture[bytes]) -> None:
        self.tiers, self.folder, self._capture = tiers, folder, capture
        self.errors = ""

    def run(self, *arguments: str, status: int = 0) -> bytes:
        os.chdir(self.folder)
        found = run_command(commands, list(arguments))
        printed, errors = self._capture.readouterr()
        self.errors = errors.decode()
        assert found == status, self.errors
        return printed

    def load(self, report: str, table: str) -> Table:
        """Run the command that ends the report of an export, but for another table."""
        program, *arguments = shlex.split(report.splitlines()[-1])
        assert program == "timetier"
        self.run(*arguments, "--table", table, "--strict")
        return self.tiers.table(table)

    def keys(self, *options: str) -> list[tuple[str, int]]:
        records = map(json.loads, self.run("export", "t", "-", *options).splitlines())
        return sorted((record["owner"], record["timestamp"]) for record in records)


@pytest.fixture
def shell(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsysbinary: pytest.CaptureFixture[bytes],
) -> Iterator[Shell]:
    @contextlib.contextmanager
    def found(*_: object) -> Iterator[Store]:
        os.chdir(tmp_path)  # as the real one does
        yield tiers.store

    folder = tmp_path / "my files"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setattr(ClusterOptions, "open", found)
    with tiers_in_thread(tmp_path, tables=TABLES, default_table=getattr(request, "param", None)) as tiers:
        yield Shell(tiers, folder, capsysbinary)


def digest(table: Table, owners: set[bytes]) -> tuple[int, str]:
    """Return the number of items and their hash, by ordinary reads."""
    items = [(owner, item.timestamp, item.id, item.value) for owner in sorted(owners) for item in table.iterate(owner)]
    return len(items), hashlib.sha256(msgspec.msgpack.encode(items)).hexdigest()


def test_the_printed_command_takes_back_odd_items_of_all_tiers(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    table = shell.tiers.table()
    odd = [b"", b"\xff", b"\0", b"a\r\nb", b" a ", b"a", b"007", b"null", b"YQ==", b"=1+1", b"'=1+1"]
    times = [MIN_TIMESTAMP, -1, 0, MAX_TIMESTAMP]
    table.put_many([(text or b"empty", at, text, text) for text in odd for at in times])
    table.put(b"large", 0, b"\0" * MAX_VALUE_BYTES)
    shell.tiers.sink_all(2 * len(odd) + 1)  # the least timestamp never sinks
    table.append_many([(b"appended", b"one", 5), (b"appended", b"two", 5), (b"appended", b"three")])
    table.delete(b"a", -1, id=b"a")
    owners = {*odd[1:], b"empty", b"large", b"appended"}
    expected = digest(table, owners)
    assert expected[0] == 47
    for name in FORMATS:
        report = shell.run("export", "t", f"it's.{name}").decode()
        assert report.startswith("exported 47 items, ")
        assert digest(shell.load(report, name), owners) == expected
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(shell.run("export", "t", "-", "--format", "csv"))))
    copy = shell.load(shell.errors, "piped")
    assert digest(copy, owners) == expected
    copy.append(b"appended", b"four", timestamp=5)  # takes the id of no loaded item
    assert digest(copy, {b"appended"})[0] == 4


def test_the_printed_command_has_the_unit_and_the_cluster(shell: Shell) -> None:
    shell.tiers.table("seconds").put_many([("a", at, b"") for at in (MIN_TIMESTAMP, 20240115, MAX_TIMESTAMP)])
    report = json.loads(shell.run("export", "seconds", "out", "--format", "csv", "--namespace", "other", "--json"))
    path = shell.folder / "out"
    assert (report["uri"], report["items"], report["bytes"]) == (str(path), 3, path.stat().st_size)
    assert "--namespace other" in report["load"]
    assert digest(shell.load(report["load"], "seconds-again"), {b"a"}) == digest(shell.tiers.table("seconds"), {b"a"})


def test_a_part_of_the_sample_comes_back_with_an_equal_hash_when_half_has_sunk(shell: Shell) -> None:
    part = pyarrow.parquet.read_table(SAMPLE).slice(0, 2_000)
    pyarrow.parquet.write_table(part, "part.parquet")
    table = shell.tiers.table()
    load_file(table, Path("part.parquet"), SAMPLE_COLUMNS)
    times = sorted(part["timestamp_us"].to_pylist())
    shell.tiers.sink_all(times.index(times[1_000]), before=times[1_000], settings=SinkSettings(orphan_grace_s=0))
    owners = {owner.encode() for owner in part["author"].to_pylist()}
    expected = digest(table, owners)
    assert expected[0] == 2_000 and 500 < table.cold_dataset().count_rows() <= 1_000
    for name in FORMATS:
        assert digest(shell.load(shell.run("export", "t", f"sample.{name}").decode(), name), owners) == expected


def test_an_export_has_no_chunks_and_lacks_no_value(shell: Shell) -> None:
    table = shell.tiers.table()
    put_in_chunks(table, "a", 1, b"in two chunks")
    shell.run("export", "t", "t.parquet", status=1)
    assert "a large value of 'a' is still in the chunks of an earlier release" in shell.errors
    assert [item.value for item in table.iterate("a")] == [b"in two chunks"]
    OldUpload(table, "a", 2, b"abandoned").send()
    reserve(table, "a", 3)
    assert shell.keys() == [("a", 1)]


@pytest.mark.full
def test_large_values_are_put_exported_loaded_and_printed_as_one_item(shell: Shell) -> None:
    values = [b"\xff" * (9 << 20), b'="' * (1 << 20), b"small"]
    for timestamp, value in enumerate(values):
        (shell.folder / "value").write_bytes(value)
        shell.run("put", "a", str(timestamp), "--file", "value", "--table", "t")
    while not (parts := shell.run("files", "t", "--parts")) or not (own := shell.run("files", "t")):
        shell.tiers.sink(before=1)
    assert json.loads(own)["rows"] == 1 and sum(json.loads(line)["rows"] for line in parts.splitlines()) >= 9
    for name in FORMATS:
        report = shell.run("export", "t", f"large.{name}").decode()
        assert report.startswith("exported 3 items, ") and ("--max-record-mb 36" in report) == (name != "parquet")
        assert shell.load(report, name).count("a") == 3
        assert [shell.run("get", "a", str(at), "--raw", "--table", name) for at in range(3)] == values
    os.truncate(shell.folder / "value", 65 << 20)
    shell.run("put", "a", "0", "--file", "value", "--table", "t", status=1)
    assert "the limit is 67108864 bytes" in shell.errors


def test_owners_and_a_span_select_items(shell: Shell) -> None:
    shell.tiers.table().put_many([(owner, at, b"") for owner in "abc" for at in (-1, 0, 1, 2)])
    shell.tiers.sink_all(6, before=1)
    assert shell.keys("--owner", "a", "--owner", "c", "--after", "-1", "--before", "2") == [
        (owner, at) for owner in "ac" for at in (0, 1)
    ]
    assert shell.keys("--before", "1970-01-01") == [(owner, -1) for owner in "abc"]
    assert shell.keys("--owner", "nobody") == [] and "exported 0 items" in shell.errors
    for option in ("--since", "--after"):
        assert shell.keys("--owner", "a", option, "1970-01-01") == [("a", at) for at in (0, 1, 2)]
    assert shell.keys("--owner", "a", "--since", "1", "--before", "2") == [("a", 1)]


def test_each_export_takes_up_where_the_one_before_has_left_off(shell: Shell) -> None:
    table, hour_us = shell.tiers.table(), 3_600_000_000

    def write(hours: float, owner: str, at: int) -> int:
        with shell.tiers.writing_at(written := time.time_ns() // 1_000 + int(hours * hour_us)):
            table.put(owner, at, b"")
        return written

    for owner, at in itertools.product("abcd", (1, 2)):
        write(-24, owner, at)
    shell.tiers.sink_all(8)
    first = json.loads(shell.run("export", "t", "first.csv", "--json"))
    since = first["next_written_since"]
    assert first["items"] == 8 and shell.keys("--written-since", since) == []
    write(-1.9, "a", 1)  # it was under way, and the clocks were set back
    shell.tiers.sink_all(1)
    replaced = write(0, "b", 1)
    write(0, "new", -5)
    table.delete("c", 1)
    assert shell.keys("--written-since", since) == [("a", 1), ("b", 1), ("new", -5)]
    assert re.findall(r"later writes: --written-since (\S+)", shell.errors)[0] >= since
    assert shell.keys("--written-since", since, "--owner", "a", "--owner", "d") == [("a", 1)]
    assert shell.keys("--written-since", since, "--before", "0") == [("new", -5)]
    assert shell.keys("--written-since", str(replaced)) == [("b", 1), ("new", -5)]
    assert shell.keys("--written-since", str(replaced + 1)) == [("new", -5)]


def test_the_next_export_does_not_go_by_a_clock_that_has_jumped() -> None:
    day_us = 86_400_000_000
    right = ClockReading(10 * day_us, 10 * day_us, 10 * day_us, 0, 0)
    jumped = ClockReading(99 * day_us, 99 * day_us, 9 * day_us, 0, 90 * day_us)
    assert next_written_since([right]) == "1970-01-10T22:00:00Z" and not why_early([right])
    assert next_written_since([right, jumped]) == "1970-01-09T22:00:00Z" and "--confirm" in why_early([right, jumped])


def test_what_is_refused_changes_no_file(shell: Shell) -> None:
    Path("old.csv").write_text("old")
    for arguments, status, words in [
        (["t", "old.csv"], 1, "--overwrite"),
        (["unknown", "old.csv", "--overwrite"], 1, "known tables"),
        (["t", "new.txt"], 2, "--format"),
        (["t", ""], 2, "URI is empty"),
        (["t", "-", "--json"], 2, "--json needs a file"),
        (["t", "new.csv", "--owner", ""], 1, "owner is empty"),
        (["t", "new.csv", "--after", "2", "--before", "1"], 2, "no time lies within"),
        (["t", "new.csv", "--written-since", "2200-01-01"], 1, "lies in the future"),
        (["t", "new.csv", "--written-since", "2024-01-15T09:30"], 2, "has no time zone"),
        (["t", "new.csv", "--since", "1700000000"], 1, "If it is in seconds"),
    ]:
        assert shell.run("export", *arguments, status=status) == b"" and words in shell.errors
    assert {path.name: path.read_text() for path in shell.folder.iterdir()} == {"old.csv": "old"}
    shell.run("export", "t", "old.csv", "--overwrite")
    assert (shell.folder / "old.csv").read_text().startswith("owner,timestamp,")


@pytest.mark.parametrize("shell", [POLICY], indirect=True, ids=["default_table"])
def test_a_misspelt_table_is_an_error_but_an_empty_one_is_not(shell: Shell) -> None:
    table = shell.tiers.table("moments")
    table.put("a", 1, b"")
    shell.run("export", "momnets", "out.csv", status=1)
    assert "there is no table 'momnets': did you mean 'moments'?" in shell.errors
    assert not list(shell.folder.iterdir())
    table.delete_timeline("a")
    for name in ("moments", "t"):
        assert shell.run("export", name, "-") == b"" and "exported 0 items" in shell.errors


def test_a_terminal_gets_a_bar_and_no_control_characters(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    shell.tiers.table().put("a", 1, "\x9b2J\u202e\r".encode())
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    assert shell.run("export", "t", "-", "--format", "csv").endswith(b'\na,1,,"\\x9b2J\\u202e\\r",,,\n')
    shell.run("export", "t", "-", "--format", "parquet", status=2)
    shell.run("export", "t", "t.csv")
    assert "exporting buckets  [####" in shell.errors
