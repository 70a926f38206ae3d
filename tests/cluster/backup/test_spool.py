"""Cold files on their way have no names that a killed process could leave."""

from __future__ import annotations

import tempfile

import pytest
from timetier.cluster.backup.cold_files import check_cold_file
from timetier.cluster.backup.spool import spool_file
from timetier.cluster.errors import Corrupt


def test_a_spool_has_no_name_and_can_be_filled_again(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with spool_file() as spool:
        spool.append([b"an attempt that has failed"])
        spool.clear()
        assert [spool.append([b"fir", b"st"]), spool.read(1, 2), spool.append([b"second"])] == [0, b"ir", 5]
        assert b"".join(spool.pieces()) == b"firstsecond"
        assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", [b"", b"short", b"ARROW1\0\0" + b"\x7f" * 100 + b"ARROW1"])
def test_what_is_no_cold_file_is_damaged(content):
    with spool_file() as spool:
        spool.append([content])
        with pytest.raises(Corrupt, match=r"a\.arrow is damaged"):
            check_cold_file(spool, "a.arrow")
