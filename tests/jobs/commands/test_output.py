"""What commands print of users' text: exactly that to a file or a pipe, and nothing that acts on a terminal."""

from __future__ import annotations

import contextlib
import doctest
import json
import os
import pty
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from fakes.client_model import open_store
from support.statuses import actor_status, alarm_about, status_with
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.base.support import formatting
from timetier.jobs.command_line import commands
from timetier.jobs.commands import common
from timetier.jobs.commands.common import ClusterOptions, note, run_command, table_of
from timetier.jobs.commands.status import status_text

ACTS = "a\x1b[31mred\x1b[0m\x07\x7f\x9b2J\u202eturned\u2066\r"
"""Colours, bell, delete, C1's escape, characters that turn the direction of reading, back to the line's start."""

SHOWN = r"a\x1b[31mred\x1b[0m\x07\x7f\x9b2J\u202eturned\u2066\r"
HARMFUL = set(ACTS) - set("a[31mred0mturned2J")


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """The real client, over a small store in memory, which is what the commands find."""
    store, _ = open_store()

    @contextlib.contextmanager
    def found(*_: object) -> Iterator[Store]:
        yield store

    monkeypatch.setattr(ClusterOptions, "open", found)
    yield store
    store.close()


def on_a_terminal(monkeypatch: pytest.MonkeyPatch, work: Callable[[], Any], *, encoding: str = "utf-8") -> str:
    """What a terminal gets from stdout and stderr."""
    master, slave = pty.openpty()
    with open(slave, "w", encoding=encoding, closefd=False) as terminal, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", terminal)
        patch.setattr(sys, "stderr", terminal)
        work()
        print("END", file=terminal, flush=True)
    told = b""
    while not told.endswith(b"END\r\n"):
        told += os.read(master, 65_536)
    os.close(master)
    os.close(slave)
    return told[:-5].replace(b"\r\n", b"\n").decode(encoding)


def in_a_file(monkeypatch: pytest.MonkeyPatch, path: Path, work: Callable[[], Any], stream: str = "stdout") -> bytes:
    """What a file gets, on a machine whose own encoding is an old one."""
    with path.open("w", encoding="latin-1") as file, monkeypatch.context() as patch:
        patch.setattr(sys, stream, file)
        work()
    return path.read_bytes()


def run(*arguments: str) -> Callable[[], int]:
    return lambda: run_command(commands, list(arguments))


def test_get_gives_a_file_the_value_and_a_terminal_what_it_can_show(
    store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    value = f'{{"text": "{ACTS}", "price": "5 €\\n"}}\nand a\tsecond line'
    store.table("moments").put("alice", 1, value.encode())
    get = run("get", "--table", "moments", "alice", "1")
    assert in_a_file(monkeypatch, tmp_path / "out", get) == value.encode() + b"\n"
    seen = on_a_terminal(monkeypatch, get)
    assert seen.expandtabs() == (value.replace(ACTS, SHOWN) + "\n").expandtabs()
    assert "5 \\u20ac" in on_a_terminal(monkeypatch, get, encoding="latin-1")


def test_a_timeline_has_a_line_for_each_item_from_which_its_value_can_be_told(
    store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    values = [ACTS, "two\nlines\u2028three", "tab\tand \\ and \\n"]
    for at, value in enumerate(values):
        store.table("moments").put("alice", at, value.encode(), id=ACTS)
    show = run("timeline", "--table", "moments", "alice")
    lines = in_a_file(monkeypatch, tmp_path / "out", show).decode().splitlines()
    assert [line.split("\t")[0] for line in lines] == ["2", "1", "0"]
    assert lines[2].split("\t")[1:] == [ACTS.replace("\r", r"\r")] * 2
    told = [line.split("\t")[2] for line in reversed(lines)]
    assert [text.encode("latin-1", "backslashreplace").decode("unicode_escape") for text in told] == values
    seen = on_a_terminal(monkeypatch, show)
    assert not HARMFUL & set(seen)
    assert seen.count(SHOWN) == 4


def test_json_holds_the_very_value_and_acts_on_no_terminal(
    store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    value = ACTS + "é\U0001f469\u200d\U0001f680\U000e0041"
    store.table("moments").put("alice", 1, value.encode())
    get = run("get", "--table", "moments", "alice", "1", "--json")
    written = in_a_file(monkeypatch, tmp_path / "out", get).decode()
    seen = on_a_terminal(monkeypatch, get)
    for text in (written, seen):
        assert json.loads(text)["value"] == value
        assert not HARMFUL & set(text)
        assert "é\U0001f469" in text


def test_errors_keep_what_was_typed_and_show_it_harmlessly(
    store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for arguments in (
        ["get", "--table", "moments", "alice", ACTS],
        ["get", "--table", ACTS, "alice", "1"],
        ["get", f"--{ACTS}"],
        [ACTS],
    ):
        seen = on_a_terminal(monkeypatch, run(*arguments))
        assert "red" in seen
        assert not HARMFUL & set(seen), seen
        told = in_a_file(monkeypatch, tmp_path / "out", run(*arguments), "stderr")
        assert b"[31mred" in told


def test_a_warning_is_one_line_without_code(store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(type(store.table("moments")), "put", lambda *_, **__: warnings.warn("a doubt", stacklevel=1))
    put = run("put", "--table", "moments", "alice", "1", "x")
    told = in_a_file(monkeypatch, tmp_path / "err", put, "stderr").decode()
    assert told == "timetier: a doubt\n"


def test_a_negative_number_that_looks_like_an_option_gets_the_remedy(
    store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for command, *value in (["put", "x"], ["get"], ["delete"]):
        told = in_a_file(
            monkeypatch, tmp_path / "err", run(command, "--table", "moments", "alice", "-15", *value), "stderr"
        )
        assert b"Error: put `--` before a negative number" in told
        assert run(command, "--table", "moments", "--", "alice", "-15", *value)() == 0
    told = in_a_file(monkeypatch, tmp_path / "err", run("get", "--tabel", "moments", "alice", "1"), "stderr")
    assert b"No such option" in told


def test_progress_names_the_step_whose_parts_it_counts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def work() -> None:
        with common.progress_in_steps("restoring") as tell:
            tell("restoring, parts", 7, 7)
            tell("restoring, replicas", 0, 3)

    monkeypatch.setattr(common, "_LINE_EVERY_S", 0.0)
    told = in_a_file(monkeypatch, tmp_path / "err", work, "stderr").decode()
    assert told == "restoring, parts: 7 of 7\nrestoring, replicas: 0 of 3\n"
    assert "restoring, replicas" in on_a_terminal(monkeypatch, work)


def test_progress_does_not_repeat_itself_or_count_nothing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def work() -> None:
        with common.progress("sinking") as tell:
            for done, total in ((0, None), (0, None), (0, 9), (4, 9), (4, 9)):
                tell(done, total)

    monkeypatch.setattr(common, "_LINE_EVERY_S", 0.0)
    told = in_a_file(monkeypatch, tmp_path / "err", work, "stderr").decode()
    assert told == "sinking ...\nsinking: 0 of 9\nsinking: 4 of 9\n"


def test_tables_and_alarms_keep_their_lines_and_columns(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    rows = [["storage-0-0", f"{ACTS}\nnext", "end"], ["short", "", "end"]]
    for text in (table_of(["node", "reason", "last"], rows), on_a_terminal(monkeypatch, lambda: print(table(rows)))):
        lines = text.splitlines()
        assert len(lines) == 3
        assert len({line.index("end") for line in lines[1:]}) == 1
    actor = {"node": "storage-0-0", "state": "failed", "reason": ACTS}
    alarms = [alarm_about("storage-0-0", ACTS)]
    found = status_with(state="degraded", alarms=alarms, router=actor, nodes=[actor])
    seen = on_a_terminal(monkeypatch, lambda: note(status_text(found)))
    assert not HARMFUL & set(seen)
    assert seen.count(SHOWN) == 3


def test_the_status_names_the_nodes_that_run_uncompiled() -> None:
    def text(*compiled: bool) -> str:
        nodes = [actor_status(f"cache-0-{number}", native=native) for number, native in enumerate(compiled)]
        return status_text(status_with(nodes=nodes))

    assert "uncompiled" not in text(True, True)
    assert "runs uncompiled on cache-0-1:" in text(True, False)
    assert "runs uncompiled on all nodes:" in text(False, False)


def table(rows: list[list[str]]) -> str:
    return table_of(["node", "reason", "last"], rows)


def test_examples_in_docstrings_hold() -> None:
    outcome = doctest.testmod(formatting)
    assert outcome.attempted > 5 and outcome.failed == 0


def test_delete_without_an_id_says_that_it_would_miss(store, monkeypatch, tmp_path):
    store.table("moments").put("alice", 7, b"x", id="post")
    words = "delete", "--table", "moments", "alice", "7"
    assert b"has items with an id" in in_a_file(monkeypatch, tmp_path / "err", run(*words), "stderr")
    assert run(*words, "--id", "")() == 0 and store.table("moments").count("alice") == 1
