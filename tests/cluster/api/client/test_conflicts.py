"""The error of a conditional write says what its condition means."""

from __future__ import annotations

import pytest
from fakes.client_model import open_store
from timetier.cluster.errors import VersionConflict


def test_version_0_means_never_written_and_an_emptied_timeline_takes_the_version_of_its_page() -> None:
    store, _ = open_store()
    with store:
        table = store.table("moments")
        assert table.put("alice", 1, b"first", if_version=0) == 1
        table.delete_timeline("alice")
        with pytest.raises(VersionConflict, match="version 2, not if_version=0, which means never written"):
            table.put("alice", 1, b"again", if_version=0)
        with pytest.raises(VersionConflict, match=r"version 2, not if_version=1$"):
            table.put("alice", 1, b"again", if_version=1)
        page = table.timeline("alice")
        assert not page.items and table.put("alice", 1, b"again", if_version=page.version) == 3
