"""What backups, purges, `erase` and `status` say of a local store with a bad block, before and after it is accepted."""

from __future__ import annotations

import contextlib
import io
import json
from pathlib import Path
from random import Random

import pytest
from clusters.bad_blocks import flip
from support.local_stores import local_in_this_process
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.long


def run(line: str, *, status: int = 0) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        found = run_command(commands, [*line.split(), "--data-dir", "data"])
    assert found == status, (line, output.getvalue())
    return output.getvalue()


def test_commands_name_the_lost_timeline_and_then_the_kept_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    for module in ("actors.runtime.store_choice", "jobs.commands.common"):
        monkeypatch.setattr(f"timetier.{module}.is_connected", lambda: False)
    random, config = Random(0), {"buckets": 64, "sink": {"orphan_grace": 1}}
    values = {owner: [random.randbytes(1_000) for _ in range(40)] for owner in ("ann", "bob", "eve")}
    with local_in_this_process("data", config=config) as store:
        store.table("t").put_many([(owner, at, value) for owner in values for at, value in enumerate(values[owner])])
    middle = values["bob"][20][100:140]
    (table,) = [one for one in Path("data").rglob("*.sst") if middle in one.read_bytes()]
    flip(table, table.read_bytes().index(middle))

    with local_in_this_process("data"):
        for line in ("backup copies", "backup copies", "sink --purge", "erase ann --yes"):
            said = run(line, status=1)
            assert "has lost the timeline of owner 'bob' in table 't'" in said, line
            assert "--from-survivors" in said and "--accept-loss" in said

        run("repair --accept-loss")
        (kept,) = tmp_path.rglob("damaged/*.sst")
        for line, status in (("status --strict", 1), ("sink --purge", 0), ("erase ann --yes", 1)):
            said = run(line, status=status)
            assert str(kept) in said and "no file of the cluster" not in said, line
        erased = json.loads(run("erase ann --yes --no-purge --json", status=1))
        assert erased["kept_files"] == {"storage-0-0": [str(kept)]}

        kept.unlink()
        assert "no file of the cluster has these items" in run("erase ann --yes")
        run("status --strict")
