"""After a restore, a consumer group neither does again what was done, nor skips what was waiting."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import timetier
from support.backup_checks import check_backup
from timetier import Unavailable, VersionConflict
from timetier.cluster.access.consumers.group_calls import Progress
from timetier.cluster.access.consumers.groups import list_groups
from timetier.cluster.access.consumers.lag import measure_groups
from timetier.cluster.api.client.sync_store import run_script
from timetier.cluster.operations.backup.archive.format import read_group_rows
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore import restore, table_restore
from timetier.cluster.operations.backup.take import copying, take
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.upkeep.owner_search import search_owner
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.long
CONFIG = {"buckets": 64, "default_table": {"cold_after": "1d", "window": "1d"}}
DAY_US = 86_400_000_000
START = 19_000 * DAY_US


@pytest.fixture
def old(outside_ray: None) -> Iterator[timetier.LocalStore]:
    with timetier.local(config=CONFIG) as store:
        yield store


def command(store: timetier.LocalStore, *words: object) -> int:
    return run_command(commands, [*map(str, words), "--data-dir", str(store.folder)])


def answer_all(store: timetier.LocalStore, table: str = "t", group: str = "g") -> dict[Any, list[bytes]]:
    """Copy all that waits to the table `answers`, and return it by owner."""
    found: dict[Any, list[bytes]] = {}
    for work in store.table(table).consume(group, drain=True, timeout_s=120):
        found.setdefault(work.owner, []).extend(change.value for change in work.changes)
        for change in work.changes:
            store.table("answers").append(work.owner, change.value, idempotency_key=work.key(change))
        work.done()
    return found


def killed(*_: object) -> None:
    raise Unavailable("killed")


def test_a_restored_group_gets_the_deletions_that_were_waiting_and_no_others(old: Any, tmp_path: Path) -> None:
    table = old.table("t")
    table.put_many([(owner, START + at, b"done") for owner in ("deleted", "written") for at in range(3)])
    answer_all(old)
    table.delete("deleted", START + 1)
    table.put("written", START + 3, b"waits")
    for _ in range(2):  # the second one reuses the states of the first
        assert command(old, "backup", tmp_path) == 0
    with timetier.local(config=CONFIG) as new:
        assert command(new, "restore", tmp_path, "--drill") == 0
        told = []
        for work in new.table("t").consume("g", drain=True, timeout_s=120):
            with work:
                told += [(change.owner, change.kind, change.timestamp, change.end) for change in work.changes]
    assert sorted(told) == [
        ("deleted", "clear_range", START + 1, (START + 2, b"")),
        ("written", "put", START + 3, None),
    ]


def test_groups_go_on_in_a_restored_store(old: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table, target, take_all = old.table("t"), Target.of(str(tmp_path)), copying.BackupCopier._copy_from
    table.put_many([(owner, START, b"1") for owner in ("done", "waits", "erased")])
    assert command(old, "backup", tmp_path) == 0
    assert command(old, "erase", "erased", "--yes", "--no-purge") == 0
    answer_all(old)
    table.put("waits", START + 1, b"cold")
    old.sink(before=START + DAY_US, by_event_time=True)
    assert command(old, "backup", tmp_path) == 0

    async def beside_a_worker(run: Any, cut: Any) -> Any:
        answer_all(old)  # neither its answers nor its position are in the backup
        return await take_all(run, cut)

    table.append("waits", b"3")
    monkeypatch.setattr(copying.BackupCopier, "_copy_from", beside_a_worker)
    assert command(old, "backup", tmp_path, "--keep", 1) == 0
    manifest = find_backup(target, None)
    files, (saved,) = manifest.saved_groups.files, manifest.saved_groups.groups
    assert check_backup(target, manifest).ok and not search_owner(target, b"x").unchecked
    assert len(list(tmp_path.glob("*/groups-*"))) == len(files) == 2
    assert "erased" not in repr([read_group_rows(target, file) for file in files])

    with timetier.local(config=CONFIG) as new:
        with monkeypatch.context() as patch:
            patch.setattr(restore._RestoreRun, "_copy", killed)
            assert command(new, "restore", tmp_path, "--drill") == 1
        assert command(new, "restore", "--abandon") == 0 and not run_script(new, list_groups)
        new.table("t").consume("g", start="now").close()  # a worker that was started too early
        with monkeypatch.context() as patch:
            patch.setattr(restore, "release_groups", killed)
            assert command(new, "restore", tmp_path, "--drill") == 1
        with pytest.raises(Unavailable, match="waits for `timetier restore`"):
            new.table("t").consume("g")
        assert command(new, "restore", tmp_path, "--drill") == 0
        with pytest.raises(VersionConflict):  # a worker of the old store
            new.run(new._store.group_calls("t", "g").save(saved.generation, [Progress(b"waits", 9)]))
        assert answer_all(new) == {"waits": [b"cold", b"3"]}
        assert [item.value for item in new.table("answers").iterate("waits")] == [b"3", b"cold", b"1"]
        assert answer_all(new, group="later").keys() == {"done", "waits"}

    (tmp_path / files[0].name).write_bytes(bytes(files[0].size))
    assert files[0].name in check_backup(target, manifest).errors[0]


@pytest.mark.full
def test_positions_are_read_in_pages(old: Any, tmp_path: Path) -> None:
    old.table("t").put_many([(f"owner-{number}", START, b"1") for number in range(300)])
    for work in old.table("t").consume("g", drain=True, timeout_s=120):
        work.done()
    target, store, found = Target.of(str(tmp_path)), old._store, []
    for name, scan_bytes in ("whole", 1 << 20), ("pages", 200):
        settings = BackupSettings(calls=SinkSettings(scan_bytes=scan_bytes))
        old.run(take.take_backup(store.view, store.transport, target, name, settings=settings))
        found.append(
            [row for file in find_backup(target, name).saved_groups.files for row in read_group_rows(target, file)]
        )
    assert found[0] == found[1] and len(found[0]) == 300


def test_a_restored_table_has_its_order_and_its_groups(
    old: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table, write = old.table("t"), table_restore._TableRestore._write
    table.append("done", b"1")
    for at in (2, 3, 1, 4):
        table.put("late", START + at, b"%d" % at)
    answer_all(old)
    for at in (5, 0):
        table.put("late", START + at, b"%d" % at)
    old.sink(before=START + DAY_US, by_event_time=True)
    everything, waiting = answer_all(old, group="all"), {"late": [b"5", b"0"]}
    assert command(old, "backup", tmp_path) == 0

    async def write_and_die(run: Any, timelines: list[Any]) -> None:
        killed(await write(run, timelines))

    with timetier.local(config={**CONFIG, "buckets": 128}) as new, monkeypatch.context() as patch:
        patch.setattr(table_restore._TableRestore, "_write", write_and_die)
        ends = [command(new, "restore", tmp_path, "--table", "t", "--as", "copy") for _ in range(5)]
        assert ends == [1, 1, 1, 1, 0]
        assert [one["owners"] for one in run_script(new, measure_groups)] == [0, 1]
        assert [answer_all(new, "copy", group) for group in ("g", "all", "new")] == [waiting, {}, everything]

    old.drop_table("t")
    assert command(old, "restore", tmp_path, "--table", "t", "--undelete") == 0
    assert answer_all(old) == waiting
    assert command(old, "restore", tmp_path, "--table", "t") == 0
    assert answer_all(old) == {}, "a group that exists stays as it is"
