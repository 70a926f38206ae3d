"""Two commands take a backup under one name: the first to finish has it, whole, and the other says so."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from clusters.many_groups import play
from fakes.pickled_tasks import PausingTransport
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.infra.scripting.subtasks import Runner
from timetier.cluster.operations.backup.archive import leases
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.own_folder import OwnFolder
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.backup.upkeep.check import check_in_subtasks

OWNERS = [f"u{number}" for number in range(12)]


@pytest.mark.medium
@pytest.mark.parametrize("look_every_s", [0.0, 1e9], ids=["it notices", "it writes all its parts"])
@pytest.mark.parametrize("winner", [0, 1])
def test_of_two_backups_with_one_name_the_first_to_finish_stays_whole(tmp_path, monkeypatch, look_every_s, winner):
    monkeypatch.setattr(leases, "_LOOK_EVERY_S", look_every_s)
    target, folder = Target.of(str(tmp_path / "backups")), tmp_path / "backups/nightly"

    def parts():
        return {path.name: path.read_bytes() for path in folder.glob("*.arrow")}

    def has_more_than(count, _message):
        return len(parts()) > count

    async def steps(cluster):
        runs = []
        for number in range(2):
            await cluster.table.put_many([(owner, number, b"value") for owner in OWNERS])
            before = parts()
            transport = PausingTransport(cluster, f"command-{number}", partial(has_more_than, len(before)))
            taking = take_backup(
                cluster.store.view, transport, target, "nightly", settings=BackupSettings(part_bytes=1)
            )
            runs.append((transport, asyncio.create_task(taking)))
            await transport.has_paused.wait()
            assert before.items() <= parts().items()
        runs[winner][0].goes_on.set()
        await runs[winner][1]
        manifest = find_backup(target, "nightly")
        runs[1 - winner][0].goes_on.set()
        with pytest.raises(InvalidRequest, match="another command has completed a backup nightly"):
            await runs[1 - winner][1]
        assert find_backup(target, "nightly") == manifest and (await check_in_subtasks(Runner(), target, manifest)).ok
        assert len(parts()) == 2 * len(manifest.parts) + 1, "the other's parts are gone"

    play(tmp_path / "cluster", steps, storage_groups=1, cold_groups=1)


def test_only_one_command_at_a_time_completes_a_backup(tmp_path):
    first, second, third = (OwnFolder(Target.of(str(tmp_path)), "one", "cluster") for _ in range(3))
    first.enter()
    second.enter()
    first.begin_finish()
    for step in (second.begin_finish, third.enter):
        with pytest.raises(InvalidRequest, match="another command is completing"):
            step()
    first.leave()
    second.leave()
    third.enter()
    third.begin_finish()
    third.leave()


def test_parts_are_removed_only_when_their_command_has_ended(tmp_path):
    target = Target.of(str(tmp_path))
    running = OwnFolder(target, "one", "cluster")
    running.enter()
    running.prepare()
    part = target.write("one/items-00001.arrow", [b"rows"])
    for has_ended in (False, True):
        if has_ended:
            running.leave()
        later = OwnFolder(target, "one", "cluster")
        later.enter()
        later.prepare()
        later.leave()
        assert (target.size(part.name) is None) == has_ended and later.last_number > running.last_number == 0
