"""What users have written, and secrets, are for the owner of the files only, whatever the umask says."""

from __future__ import annotations

import asyncio
import stat
from pathlib import Path

from clusters.scripted_cluster import ScriptedCluster
from support import virtual_time
from support.permissions import generous_umask, readable_by_others
from timetier.cluster.model.keys import item_key
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.jobs.loading.rejects import Rejects


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_nodes_and_backups_leave_nothing_that_others_can_read(tmp_path: Path) -> None:
    """Also where the folder was made by the user, for everybody."""
    data, backups = tmp_path / "data", tmp_path / "backups"
    for folder in (data, data / "storage-0-0", data / "cold-0-0", backups):
        folder.mkdir()
        folder.chmod(0o755)

    async def body() -> None:
        async with ScriptedCluster(data) as cluster:
            await cluster.put(cluster.key("t", b"alice"), {item_key(10 * number): b"secret" for number in range(60)})
            await cluster.sink("t", 300, "first")
            for place in (backups, tmp_path / "new"):
                await take_backup(cluster.view, cluster.client, Target.of(str(place)), "one")

    with generous_umask():
        virtual_time.run(asyncio.wait_for(body(), 60))
    assert list(backups.glob("cold/*.arrow"))
    assert mode(tmp_path / "new") == 0o700
    own = [f"{folder} drwxr-xr-x" for folder in (data / "cold-0-0", data / "storage-0-0")]
    assert readable_by_others(data) == own, "folders of the user keep their mode"
    assert readable_by_others(backups) == []
    assert mode(backups) == 0o755


def test_rejected_rows_are_for_who_loads_them(tmp_path: Path) -> None:
    with generous_umask(), Rejects(tmp_path / "rejects") as rejects:
        rejects.add(1, "no number", {"owner": "alice", "value": "secret"})
    assert readable_by_others(tmp_path) == []
    assert b"secret" in (tmp_path / "rejects").read_bytes()
