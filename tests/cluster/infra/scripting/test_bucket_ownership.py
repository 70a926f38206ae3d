"""Versions that replicas report to the sink, to backups and to datasets."""

from __future__ import annotations

from random import Random

import pytest
from support.client_settings import client_settings
from support.topologies import small_topology
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.bucket_ownership import served_versions
from timetier.cluster.infra.scripting.effects import CallFailed
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.messages import AskVersions, Versions, pack_i64

NODES = ["storage-0-0", "storage-0-1", "storage-0-2"]
OLD = Versions(pack_i64([1]), [], [1, 1, 1])  # a process that still runs after its replica was replaced
BEHIND = Versions(pack_i64([1]), [], [2, 1, 1])  # a replica that knows of the new one, but not of the last write
UP_TO_DATE = Versions(pack_i64([5]), [], [2, 1, 1])


def versions(*answers: Versions | CallFailed) -> dict[bytes, int]:
    script = served_versions(
        View(small_topology(), now=lambda: 0.0, random=Random(1), settings=client_settings()), NODES, [b"t"], 1.0
    )
    calls = next(script)
    while True:
        assert isinstance(calls, list)
        assert all(isinstance(call.message, AskVersions) for call in calls)
        try:
            calls = script.send([answers[NODES.index(call.node)] for call in calls])
        except StopIteration as stop:
            found: dict[bytes, int] = stop.value
            return found


def test_the_old_process_of_a_replaced_replica_is_no_vote() -> None:
    assert versions(OLD, BEHIND, UP_TO_DATE) == {b"t": 5}
    assert versions(UP_TO_DATE, BEHIND, OLD) == {b"t": 5}
    with pytest.raises(Unavailable, match="no majority"):
        versions(OLD, BEHIND, CallFailed(NODES[2], "away", sent=False))
