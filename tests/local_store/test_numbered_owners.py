"""The erasure of user 42 spares room 42."""

from __future__ import annotations

import pytest
import timetier
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.medium


def test_a_number_needs_tables_of_which_some_may_be_unwritten(tmp_path, outside_ray, monkeypatch):
    monkeypatch.chdir(tmp_path)  # commands change it
    with timetier.local(tmp_path / "data", config={"buckets": 64}) as local:
        url, token = local.gateway()
        with timetier.connect(url, token=token) as remote:
            for store in (remote, local):
                users, rooms, _ = map(store.table, ("users", "rooms", "mentions"))
                for number in range(150):  # more than are checked for similar names
                    store.table(f"{number:x}x{number * 7919:x}")
                store.table("late")
                users.put(42, 1, b"x")
                rooms.put(42, 1, b"x")
                for tables, why in ((None, "is a number"), (["users", "mentoins"], "no table 'mentoins'")):
                    with pytest.raises(timetier.InvalidRequest, match=why):
                        store.erase_owner(42, tables=tables)
                assert store.erase_owner(42, tables=["users", "mentions", "late"]).kept == {"rooms": 1}
                assert store.erase_owner(42, tables="all") == {"users": 0, "rooms": 1}
                assert store.erase_owner("42") == {"users": 0, "rooms": 0}
        rooms.put(42, 1, b"x")
        erase = ["erase", "42", "--yes", "--no-purge", "--data-dir", str(local.folder)]
        assert (run_command(commands, erase), rooms.count(42)) == (1, 1)
        assert (run_command(commands, [*erase, "--all-tables"]), rooms.count(42)) == (0, 0)
