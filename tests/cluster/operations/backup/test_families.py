"""The operator says what a restore is, and a restore applies exactly the erasures that its backup lacks.

The steps of `Family` check that. `tests/api/test_histories.py` draws further ones.
"""

from __future__ import annotations

import asyncio

import pytest
from clusters.family import play_family
from fakes.pickled_tasks import PausingTransport
from timetier.cluster.access.catalog.erasure_records import erased_timeline
from timetier.cluster.access.requests.write_requests import wipe_of
from timetier.cluster.errors import InvalidRequest, Rejected, Unavailable
from timetier.cluster.model.messages import RestoreWrite
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.restore_calls import RestoreEnded
from timetier.jobs.backup import back_up_survivors, run_backup

pytestmark = pytest.mark.medium


def test_a_drill_obeys_production_and_changes_nothing_until_it_takes_over(tmp_path):
    async def steps(family, production):
        for owner in ("ann", "bob", "cy"):
            await family.write(production, "posts", owner)
        first = await family.backup(production)
        await family.erase(production, "ann")
        drill = await family.restore(first, is_drill=True)
        await family.erase(drill, "bob")
        assert "--take-over" in await family.backup(drill, keep=1)
        await family.restore_table(production, first, "posts")
        await family.erase(production, "cy")
        replaces, own, newer = await family.take_over(drill)
        assert "will replace" in replaces and own.endswith("'bob'") and newer.endswith("'cy'")
        await family.backup(production)
        assert (await family.restore(first)).state.values == {}

    play_family(tmp_path, steps)


def test_a_drill_that_has_lost_its_role_saves_no_survivors_in_the_folder_of_its_original(tmp_path):
    async def no_router(*_, **__):
        raise Unavailable("there is no Router")

    async def steps(family, production):
        await family.write(production, "posts", "ann")
        drill = await family.restore(first := await family.backup(production), is_drill=True)
        for member in (drill, production):
            member.router_call = no_router
            await member.stop_nodes("storage-0-0")
        with pytest.raises(Rejected, match="pass another folder"):
            await back_up_survivors(drill, None)
        assert find_backup(family.target, None).name == first
        for member, uri in ((drill, str(tmp_path / "other")), (production, None)):
            with pytest.raises(Unavailable, match="no replica of storage group 0"):  # the folder would take it
                await back_up_survivors(member, uri)

    play_family(tmp_path, steps)


def test_a_replacement_has_the_folder_at_once_and_prunes_when_it_has_enough_of_its_own(tmp_path):
    async def steps(family, original):
        await family.write(original, "posts", "ann")
        first = await family.backup(original)
        replacement = await family.restore(first)
        assert "--take-over" in await family.backup(original, keep=1)
        await family.write(replacement, "posts", "bob")
        second = await family.backup(replacement, keep=2)
        await family.erase(original, "bob")
        third = await family.backup(replacement, keep=2)
        assert list(family.backups) == [second, third]
        assert list((await family.restore(third, is_drill=True)).state.values) == [("posts", "ann")]
        assert await family.take_over(original) == []
        await family.backup(replacement)

    play_family(tmp_path, steps)


def test_an_erasure_that_is_applied_again_spares_what_the_owner_wrote_after_it(tmp_path):
    async def steps(family, original):
        await family.write(original, "posts", "ann")
        older = await family.backup(original)
        await family.erase(original, "ann")
        await family.write(original, "posts", "ann")
        newer = await family.backup(original)
        replacement = await family.restore(older)
        await family.restore_table(replacement, newer, "posts")
        await family.restore_table(replacement, older, "posts")
        for name in (await family.backup(replacement), newer):
            assert len((await family.restore(name)).state.values["posts", "ann"]) == 1

    play_family(tmp_path, steps)


def test_the_erasures_of_each_replacement_bind_all_backups_even_if_it_never_had_the_owner(tmp_path):
    async def steps(family, original):
        await family.write(original, "posts", "bob")
        older = await family.backup(original)
        for table in ("posts", "bills"):
            await family.write(original, table, "ann")
        newer = await family.backup(original)
        await family.erase(await family.restore(older), "ann", "posts")
        second = await family.restore(older)
        await family.backup(second)
        for table in ("posts", "bills"):
            await family.restore_table(second, newer, table)
        assert set(second.state.values) == {("posts", "bob"), ("bills", "ann")}

    play_family(tmp_path, steps)


def test_a_cluster_that_has_lost_its_records_keeps_what_was_written_after_the_erasure(tmp_path):
    async def steps(family, original):
        await family.write(original, "posts", "ann")
        before = await family.backup(original)
        await family.erase(original, "ann")
        await family.write(original, "posts", "ann")
        await original.store.write_one(wipe_of(erased_timeline(original.view), -1))
        for name in (await family.backup(original), before):
            await family.restore(name, is_drill=True)

    play_family(tmp_path, steps)


def test_nobody_reads_an_erased_owner_during_a_restore_and_a_late_command_erases_nothing(tmp_path):
    async def steps(family, original):
        await family.write(original, "posts", "ann")
        manifest = find_backup(family.target, await family.backup(original))
        await family.erase(original, "ann")
        new = await family.new_member()
        paused = PausingTransport(new, "paused", lambda message: isinstance(message, RestoreWrite))
        late = asyncio.create_task(restore_backup(new.connect().view, paused, new, family.target, manifest))
        await paused.has_paused.wait()
        assert new.storage["storage-0-0"].status()["reason"].startswith("the cluster is being restored")
        report = await restore_backup(new.view, new.transport, new, family.target, manifest)
        assert "erased again 1 owner" in report.warnings[-1]
        await family.write(new, "posts", "ann")
        paused.goes_on.set()
        with pytest.raises(RestoreEnded):
            await late
        await new.check()

    play_family(tmp_path, steps)


def test_a_replacement_continues_in_all_folders_of_its_original(tmp_path):
    async def steps(family, original):
        await family.write(original, "posts", "ann")
        for folder in ("weekly", "gone"):
            await run_backup(original, str(tmp_path / folder), name="one")
        first = await family.backup(original)
        (tmp_path / "gone").rename(tmp_path / "away")
        await family.erase(await family.restore(first), "ann")
        family.target = Target.of(str(tmp_path / "weekly"))
        family.backups = {"one": family.backups[first]}
        assert (await family.restore("one", is_drill=True)).state.values == {}
        assert not (tmp_path / "gone").exists()

    play_family(tmp_path, steps)


def test_a_cluster_that_may_return_to_the_previous_release_takes_no_restore(tmp_path):
    async def steps(family, original):
        manifest, new = find_backup(family.target, await family.backup(original)), await family.new_member()
        new.change_topology(cluster_version=7)
        with pytest.raises(InvalidRequest, match="upgrade --finish"):
            await restore_backup(new.view, new.transport, new, family.target, manifest)

    play_family(tmp_path, steps)
