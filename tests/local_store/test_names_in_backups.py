"""After an erasure and its purge no new backup has the owner's name, and its restore works without that timeline."""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow.feather
import pytest
import timetier
from support.commands_in_this_process import opened, run, terminal, values  # noqa: F401  (a fixture)

pytestmark = pytest.mark.medium

ERIN = "erin@example.com"
LATER = "2999-01-01"


def files_with_the_name(backup: str) -> list[str]:
    """Of a backup in `b`, and of the cold files that it names."""
    (listed,) = Path("b", backup).glob("cold-files*.arrow")
    cold = [Path("b/cold", name) for name in pyarrow.feather.read_table(listed)["file"].to_pylist()]
    found = []
    for path in [*Path("b", backup).iterdir(), *cold, *Path("b").glob("_erased/*")]:
        content = repr(pyarrow.feather.read_table(path).to_pylist()) if path.suffix == ".arrow" else ""
        if ERIN in content or ERIN.encode() in path.read_bytes():
            found.append(path.name)
    return found


def next_work(store: timetier.Store, group: str, count: int) -> dict[Any, list[Any]]:
    with store.table("chats").consume(group, timeout_s=60) as consumer:
        given = {}
        for work in islice(consumer, count):
            given[work.owner] = [change.value if change.kind == "put" else change.kind for change in work.changes]
            work.done()
        return given


def test_no_backup_after_the_purge_has_the_name_and_its_restore_serves_the_owner_anew() -> None:
    with opened("a") as store:
        chats, others = store.table("chats"), [f"other-{number}" for number in range(200)]
        chats.append_many([(owner, b"old") for owner in (ERIN, *others)])
        chats.append(ERIN, bytes(3 << 20))
        store.table("alone").append(ERIN, b"the only one of its link")
        store.sink(before=LATER)
        chats.append(ERIN, b"recent", idempotency_key="once")
        store.erase_owner(ERIN)
        last = chats.timeline(ERIN).version
        run("backup b --name unpurged", "a")
        assert files_with_the_name("unpurged"), "its version hides what the cold files have"
        store.sink(purge=True)
        for name in ("purged", "reusing"):
            run(f"backup b --name {name}", "a")
            assert files_with_the_name(name) == []
        assert "is intact" in run("backup b --verify", "a")
    with opened("early") as early:
        run("restore b --name unpurged --drill", "early")
        assert values(early, ERIN) == []
    with opened("new") as new:
        assert "lacks writes" not in run("restore b --replace", "new")
        assert [values(new, ERIN, table) for table in ("chats", "alone")] == [[], []]
        assert all(values(new, owner) == [b"old"] for owner in others)
        for table in ("chats", "alone"):
            with pytest.raises(timetier.VersionConflict):
                new.table(table).append(ERIN, b"outdated", if_version=last)
            new.table(table).append(ERIN, b"new account")
            assert new.table(table).timeline(ERIN).version > last
        new.sink(before=LATER, purge=True)
        assert [values(new, ERIN, table) for table in ("chats", "alone")] == [[b"new account"]] * 2
        run("backup b --name successor", "new")
    with opened("next") as following:
        assert "using backup successor" in run("restore b --replace", "next")
        assert values(following, ERIN) == [b"new account"]


def test_a_backup_has_the_name_until_the_groups_that_knew_the_owner_have_got_the_erasure() -> None:
    with opened("a") as store:
        store.table("chats").append(ERIN, b"secret")
        assert next_work(store, "search", 1) == {ERIN: [b"secret"]}
        run(f"erase {ERIN} --yes", "a")
        run("backup b --name waiting", "a")
        assert files_with_the_name("waiting")
        assert next_work(store, "search", 1) == {ERIN: ["clear"]}
        with store.table("chats").consume("later"):
            run("backup b --name told", "a")
        assert files_with_the_name("told") == []
    with opened("early") as early:
        run("restore b --name waiting --drill", "early")
        assert next_work(early, "search", 1) == {ERIN: ["clear"]}
    with opened("new") as new:
        run("restore b --name told --replace", "new")
        new.table("chats").append(ERIN, b"new account")
        for group in ("search", "later"):
            assert next_work(new, group, 1)[ERIN][-1] == b"new account"


def test_an_owner_that_was_written_again_or_only_deleted_stays_in_backups() -> None:
    with opened("a") as store:
        chats = store.table("chats")
        chats.append_many([(ERIN, b"secret"), ("bob", b"hello")])
        store.erase_owner(ERIN)
        chats.append(ERIN, b"new account")
        deleted = chats.delete_timeline("bob")
        store.sink(before=LATER, purge=True)
        run("backup b", "a")
    with opened("new") as new:
        run("restore b --replace", "new")
        assert (values(new, ERIN), new.table("chats").timeline("bob").version) == ([b"new account"], deleted)
