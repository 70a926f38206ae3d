"""When a replica writes how far its timelines are chosen."""

from __future__ import annotations

import pytest
from groups.replica_group import ReplicaGroup, key_of
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings


@pytest.mark.parametrize(("timelines", "waits"), [(2, False), (4, True), (6, False)])
def test_meta_rows_of_many_timelines_wait_for_further_entries_but_not_for_ever(timelines: int, waits: bool) -> None:
    group = ReplicaGroup(1, settings=ReplicaSettings(meta_delay_s=5.0, many_unsaved=3, most_unsaved=6))
    for number in range(timelines):
        group.put(0, key_of(f"o{number}"), bytes([number]) * 16, [(1, b"", b"v")])
    group.run(9.0)
    assert bool(group.replica(0).core.meta_rows.unsaved) == waits
    group.run(15.0)
    assert not group.replica(0).core.meta_rows.unsaved
