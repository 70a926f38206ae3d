"""A table that is restored into another cluster gets no version of the first, nor does an undecided state keep one."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.scripted_cluster import QUICK, ScriptedCluster
from support import virtual_time
from timetier import VersionConflict
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.timelines.version_bases import LEAST_BASE
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, restore_table
from timetier.cluster.operations.backup.take import cut_dump
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.medium

ITEM = item_key(1)


async def restore_into(cluster: ScriptedCluster, target: Target, choice: TableChoice) -> None:
    arguments = cluster.view, cluster.client, target, find_backup(target, "one"), choice
    assert (await restore_table(*arguments, raise_base=cluster.raise_version_base)).restored == 1


@pytest.mark.parametrize("owner", [None, "saved"])
def test_a_table_or_an_owner_goes_on_above_the_versions_of_its_first_cluster(tmp_path: Path, owner: str | None) -> None:
    async def main() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a", name="a") as first:
            saved, unsaved = first.key("t", b"saved"), first.key("t", b"not in the backup")
            for value in (b"first", b"second"):
                await first.put(saved, {ITEM: value})
            await take_backup(first.view, first.client, target, "one")
            await first.put(saved, {ITEM: b"third"})
            await restore_into(first, target, TableChoice("t", owner, overwrite=True))
            assert await first.put(saved, {ITEM: b"fifth"}, if_version=4) == 5, "its own cluster just goes on"
            assert await first.put(unsaved, {ITEM: b"lost"}) == 1
        async with ScriptedCluster(tmp_path / "b", name="b") as other:
            await restore_into(other, target, TableChoice("t", owner))
            base = other.topology.version_bases["t"]
            assert await other.put(unsaved, {ITEM: b"new"}, if_version=0) == base + 1
            for key, version in [(unsaved, 1), *((saved, version) for version in range(6))]:
                with pytest.raises(VersionConflict):
                    await other.put(key, {ITEM: b"stale"}, if_version=version)
            assert await other.put(saved, {ITEM: b"new"}, if_version=base + 1) == base + 2
            await restore_into(other, target, TableChoice("t", owner, overwrite=True))
            assert other.topology.version_bases == {"t": base}

    virtual_time.run(main())


def test_a_doubtful_state_comes_back_under_a_version_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    best_of = cut_dump._best_of
    monkeypatch.setattr(
        cut_dump, "_best_of", lambda *given: [one._replace(is_doubtful=True) for one in best_of(*given)]
    )

    async def main() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a", name="a") as first:
            key = first.key("t", b"owner")
            for at in (1, 2):
                await first.put(key, {item_key(at): b"value"})
            await take_backup(first.view, first.client, target, "one")
        async with ScriptedCluster(tmp_path / "b", name="b") as other:
            await restore_backup(other.view, other.client, other, target, find_backup(target, "one"), settings=QUICK)
            version, rows = (await other.pages([key]))[key][:2]
            assert version > LEAST_BASE and [row[2] for row in rows] == [version, 1]
            with pytest.raises(VersionConflict):
                await other.put(key, {ITEM: b"stale"}, if_version=2)
            assert await other.put(key, {ITEM: b"new"}, if_version=version) > version

    virtual_time.run(main())
