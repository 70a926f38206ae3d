"""Whom a replica that lost its data believes, before it copies anything."""

from __future__ import annotations

import pytest
from timetier.cluster.infra.scripting.effects import CallFailed, Sleep
from timetier.cluster.model.messages import BootId, BootIds, Message
from timetier.cluster.nodes.storage.rejoin.script import RejoinProgress, ask_boot_ids

NODES = {0: "storage-0-0", 1: "storage-0-1"}
A: BootId = (0, 1, 5)
B: BootId = (1, 2, 7)
OLD_B: BootId = (1, 1, 9)
MINE: BootId = (2, 1, 3)
GOOD = [BootIds(A, True, [B, MINE]), BootIds(B, True, [A, MINE])]


@pytest.mark.parametrize(
    ("answers", "why"),
    [
        ([GOOD[0], CallFailed("storage-0-1", "no answer", True)], "storage-0-1: no answer"),
        ([GOOD[0], BootIds(B, False, [])], "storage-0-1"),
        ([GOOD[0], BootIds(OLD_B, True, [A, MINE])], "storage-0-1: an outdated process of this node responded"),
    ],
)
def test_a_lost_replica_waits_until_the_present_boots_of_all_peers_vote(
    answers: list[Message | CallFailed], why: str
) -> None:
    """An old process of a peer that was itself replaced may run on; what it knows is not all there is to know."""
    progress = RejoinProgress()
    script = ask_boot_ids(NODES, progress)
    next(script)
    assert isinstance(script.send(answers), Sleep)
    assert progress.reason.endswith(why)
    script.send(0.0)
    with pytest.raises(StopIteration) as end:
        script.send(GOOD)
    assert end.value.value == GOOD
    assert progress.reason == ""
