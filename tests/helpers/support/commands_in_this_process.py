"""Commands on small local stores, all in this process. A test module imports the fixture `terminal` too."""

from __future__ import annotations

import contextlib
import io
from pathlib import Path

import pytest
import timetier
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

from support.local_stores import local_in_this_process

SMALL = {"buckets": 64, "sink": {"orphan_grace": 1}}


@pytest.fixture(autouse=True)
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands run as in a process of their own, whatever Ray other tests have connected this one to."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    for module in ("actors.runtime.store_choice", "jobs.commands.common"):
        monkeypatch.setattr(f"timetier.{module}.is_connected", lambda: False)


def opened(folder: str) -> timetier.LocalStore:
    return local_in_this_process(folder, config=SMALL)


def run(line: str, folder: str, *, status: int = 0) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        found = run_command(commands, [*line.split(), "--data-dir", folder])
    assert found == status, (line, output.getvalue())
    return output.getvalue()


def values(store: timetier.Store, owner: str, table: str = "chats") -> list[bytes]:
    return sorted(item.value for item in store.table(table).iterate(owner))
