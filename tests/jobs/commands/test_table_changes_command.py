"""`timetier changes`, and `Table.changes` below it, through a gateway around an in-process cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import timetier
from servers.gateway import serve_gateway
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import ClusterOptions, run_command

pytestmark = pytest.mark.long
AT = 1_700_000_000_000_000


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[timetier.Store]:
    with serve_gateway(tmp_path) as gateway, timetier.connect(gateway.url, token=gateway.token) as store:
        monkeypatch.setattr(ClusterOptions, "open", lambda _: nullcontext(store))
        yield store


def test_all_owners_come_first_and_then_the_changes(store: timetier.Store, capsys: pytest.CaptureFixture[str]) -> None:
    table = store.table("t")
    table.put_many([("a\tb", AT, b"v"), (b"\xff", AT, b"v")])
    page = table.changes()
    assert (set(page.changed), page.restart, page.more) == ({("a\tb", 1), (b"\xff", 1)}, True, False)
    store.drop_table("t")
    assert set(table.changes(page.cursor).changed) == {("a\tb", 2), (b"\xff", 2)}
    assert run_command(commands, ["changes", "t"]) == 0
    out, err = capsys.readouterr()
    assert out.splitlines()[0] == "restart" and "a\\tb\t2" in out.splitlines()
    table.put("carol", AT, b"v")
    assert run_command(commands, ["changes", "t", "--json", "--cursor", err.split()[-1]]) == 0
    last = json.loads(capsys.readouterr().out)
    assert {"owner": "carol", "version": 1} in last["changed"] and not last["restart"]
    for cursor in ("nonsense", 7):
        with pytest.raises(timetier.InvalidRequest, match="not a cursor"):
            table.changes(cursor)  # type: ignore[arg-type]


def test_following_outlasts_an_outage_and_ends_with_the_cursor(
    store: timetier.Store, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = vars(timetier.Table)["changes"]
    errors = [None, timetier.Unavailable("down"), timetier.Unavailable("down"), None, KeyboardInterrupt()]

    def with_errors(table: timetier.Table, *arguments: Any, **options: Any) -> Any:
        if (error := errors.pop(0)) is None:
            return changes(table, *arguments, **options)
        if len(errors) == 2:
            table.put("alice", AT, b"v")
        raise error

    monkeypatch.setattr(timetier.Table, "changes", with_errors)
    run_command(commands, ["changes", "t", "--follow"])
    out, err = capsys.readouterr()
    assert out == "restart\nalice\t1\n"
    assert err.count("waiting") == 1 and "continue with --cursor " in err
