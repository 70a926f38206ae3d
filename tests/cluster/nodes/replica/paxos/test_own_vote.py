"""A proposer's own vote counts like any other: once it is on disk."""

from __future__ import annotations

from groups.replica_group import write_message
from groups.scripted_group import ALICE, FIRST, SECOND, THIRD, ScriptedGroup, rid


def test_a_flush_of_earlier_batches_does_not_count_the_proposer_s_vote() -> None:
    group = ScriptedGroup(1)
    group.put_many(FIRST, 1, 1)
    group.run(1.0)
    group.cut_off(THIRD)
    proposer = group.replica(FIRST)
    flushed = proposer.core.durable
    group.send(FIRST, write_message(ALICE, rid(2), [(2, b"", b"x")], seen=1))
    group.members[FIRST].sync_at = group.now + 60.0
    group.run(0.1)
    assert group.replica(SECOND).core.timelines.of(ALICE).record is not None, "one peer has voted"
    proposer.durable(group.now, flushed)
    assert group.chosen(FIRST) == 1
    proposer.durable(group.now, group.members[FIRST].engine.sync())
    assert group.chosen(FIRST) == 2
