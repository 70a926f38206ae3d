"""Cold files on their way have no names that a killed process could leave."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import tempfile

import pytest
from timetier.cluster.errors import Corrupt
from timetier.cluster.operations.backup.archive.cold_files import check_cold_file
from timetier.cluster.operations.backup.archive.spool import spool_file


def test_a_spool_has_no_name_and_can_be_filled_again(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with spool_file() as spool:
        spool.append([b"an attempt that has failed"])
        spool.clear()
        assert [spool.append([b"fir", b"st"]), spool.read(1, 2), spool.append([b"second"])] == [0, b"ir", 5]
        assert b"".join(spool.pieces()) == b"firstsecond"
        assert list(tmp_path.iterdir()) == []


KILLED_BACKUP = """
import os, signal, sys
from pathlib import Path
from clusters.many_groups import play
from timetier.cluster.operations.backup.archive import cold_files
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.backup.archive.target import Target

def die(spool, name):
    assert bytes.fromhex(sys.argv[2]) in b"".join(spool.pieces())
    os.kill(os.getpid(), signal.SIGKILL)

async def steps(cluster):
    await cluster.table.put("alice", 1, bytes.fromhex(sys.argv[2]))
    await cluster.sink()
    cold_files.check_cold_file = die
    await take_backup(cluster.store.view, cluster.client, Target.of(sys.argv[1] + "/backups"), "one")

play(Path(sys.argv[1], "cluster"), steps, storage_groups=1, cold_groups=1)
"""


@pytest.mark.long
def test_a_backup_that_is_killed_with_a_cold_file_in_hand_leaves_no_value_outside_the_cluster(tmp_path):
    value = random.Random(0).randbytes(2_000)  # compression leaves it as it is
    (temporary := tmp_path / "temporary").mkdir()
    variables = os.environ | {"TMPDIR": str(temporary), "PYTHONPATH": os.pathsep.join(sys.path)}
    words = [sys.executable, "-P", "-c", KILLED_BACKUP, tmp_path, value.hex()]
    assert subprocess.run(words, env=variables, timeout=300, check=False).returncode == -signal.SIGKILL
    holders = [path for path in tmp_path.rglob("*") if path.is_file() and value[100:140] in path.read_bytes()]
    assert {path.relative_to(tmp_path).parts[0] for path in holders} == {"cluster"}


@pytest.mark.parametrize("content", [b"", b"short", b"ARROW1\0\0" + b"\x7f" * 100 + b"ARROW1"])
def test_what_is_no_cold_file_is_damaged(content):
    with spool_file() as spool:
        spool.append([content])
        with pytest.raises(Corrupt, match=r"a\.arrow is damaged"):
            check_cold_file(spool, "a.arrow")
