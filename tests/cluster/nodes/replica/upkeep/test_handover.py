"""Schedules of moving buckets that random runs seldom meet, step by step."""

from __future__ import annotations

import pytest
from groups.rebalancing_groups import MOVING, RebalancingGroups, moving_key
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.messages import Accepted, AskSame, AskVersions, ConsumedTables, Same, pack_i64
from timetier.cluster.model.placement.rebalancing import Rebalancing

KEY = moving_key()


def values_of(groups: RebalancingGroups, group: int, number: int) -> list[bytes]:
    """Return what a replica knows to be written to the timeline, chosen or not."""
    replica = groups.replica((group, number))
    timeline = replica.core.timelines.of(KEY)
    open_one = replica.acceptor.accepted_value(timeline)
    last = timeline.chosen + (open_one is not None)
    return [replica.acceptor.read_value(timeline, entry).values[0] for entry in range(1, last + 1)]


def test_buckets_move_with_all_that_was_chosen() -> None:
    groups = RebalancingGroups()
    groups.write((0, 0), KEY, b"a")
    groups.move()
    assert groups.write((1, 1), KEY, b"b", seen=1) == 2
    groups.turn()
    groups.move()
    assert groups.write((0, 2), KEY, b"c", seen=2) == 3
    groups.groups[0].run(0.1)
    assert values_of(groups, 0, 1) == [b"a", b"b", b"c"]


@pytest.mark.medium
def test_a_move_that_is_begun_again_copies_the_kept_changes_again() -> None:
    groups, writes = RebalancingGroups(), 600
    for number in range(3):
        groups.replica((0, number)).core.kept.learn(ConsumedTables.of(1, [b"t/g"]))
    for version in range(writes):
        groups.write((0, 0), KEY, b"%d" % version, seen=version)
    groups.groups[0].run(1.0)
    groups.next(batch=len(MOVING))
    groups.preview((1, 0))
    new = groups.replica((1, 0))
    assert new.core.timelines.of(KEY).floor, "it has got a whole state"
    groups.next(batch=0)
    groups.turn()
    groups.next(done=True)
    while new.handover.delete_moved_rows():
        pass
    version = groups.rebalancing.version + 1
    groups.tell(Rebalancing(version, 1, 2, turns=((version, 0),)))
    groups.move((1, 0))
    assert [entry.version for entry in new.core.kept.after(new.core.timelines.of(KEY), 0)] == [*range(1, writes + 1)]


def test_a_replica_that_prepares_for_a_seal_serves_but_confirms_nothing_unseen() -> None:
    groups = RebalancingGroups()
    groups.write((0, 0), KEY, b"a")
    groups.next(batch=len(MOVING))
    assert groups.confirms(0, KEY, 1) == 3
    for number in range(3):
        groups.prepare((0, number))
    assert groups.confirms(0, KEY, 1) == 0
    assert groups.write((0, 1), KEY, b"b", seen=1) == 2
    groups.groups[0].run(0.1)
    assert groups.confirms(0, KEY, 2) == 0
    groups.next(sealed=True)
    assert groups.confirms(0, KEY, 2) == 0


def test_a_seal_that_is_turned_into_another_state_leaves_no_old_versions() -> None:
    """A replica has prepared for a seal. Another state comes first, and readers have versions confirmed again."""
    groups = RebalancingGroups()
    groups.write((0, 0), KEY, b"a")
    groups.next(batch=len(MOVING))
    groups.prepare((0, 0))
    groups.next(paused=True, batch=0)
    groups.write((0, 0), KEY, b"b", seen=1)
    groups.groups[0].run(0.1)
    assert groups.confirms(0, KEY, 2) == 3
    groups.seal()
    assert groups.confirms(0, KEY, 2) == 0


def test_a_replica_that_lost_what_it_had_sealed_has_no_say_about_it() -> None:
    """Replicas 0 and 2 have chosen [b]. After the seal, replica 2 loses its data, and 0 can't be reached."""
    groups = RebalancingGroups()
    groups.write((0, 0), KEY, b"a")
    groups.groups[0].run(0.1)
    groups.write_alone((0, 0), KEY, b"b", 2)
    groups.seal()
    groups.lose((0, 2))
    groups.away.add((0, 0))
    with pytest.raises(Unavailable):
        groups.copy((1, 0))
    groups.away.clear()
    groups.copy((1, 0))
    groups.copy((1, 1))
    groups.arrive()
    assert values_of(groups, 1, 0) == [b"a", b"b"]


def test_what_a_replica_has_of_an_earlier_stay_says_nothing_about_the_last_one() -> None:
    """Replica 0 of group 1 has accepted [old] in the first stay, and was away in the second one.

    The boots of both groups have the same numbers, so each replica 0 may propose without asking others.
    """
    groups = RebalancingGroups()
    groups.write((0, 0), KEY, b"a")
    groups.move()
    groups.write_alone((1, 0), KEY, b"old")
    groups.away.add((1, 0))
    groups.turn()
    groups.move()
    groups.write_alone((0, 0), KEY, b"new", 1)
    groups.turn()
    groups.move()
    groups.away = {(1, 1)}
    groups.apply((1, 0))
    groups.turn()
    groups.move()
    assert values_of(groups, 0, 0) == values_of(groups, 0, 1) == [b"a", b"new"]


def test_a_group_that_was_left_does_not_confirm_that_a_timeline_is_empty() -> None:
    groups = RebalancingGroups()
    digest = groups.replica((0, 0)).core.versions.digest(KEY)
    for number in range(2):
        groups.groups[0].call(number, AskVersions([KEY]))
        groups.replica((0, number)).core.timelines.of(KEY)
    groups.move()
    groups.write((1, 0), KEY, b"a")
    for number in range(2):
        answer = groups.groups[0].call(number, AskSame(digest, pack_i64([0])))
        assert isinstance(answer, Same)
        assert answer.others, "only the new group knows"


def test_votes_that_wait_for_the_disk_do_not_outlive_the_stay() -> None:
    """A vote of an earlier stay could count for another value at the same ballot."""
    groups = RebalancingGroups()
    groups.write((0, 0), KEY, b"a")
    core = groups.replica((0, 1)).core
    core.outbox.send(0, Accepted(KEY, 2, (1, (0, 1, 1))), core.engine.sequence + 100)
    groups.seal()
    assert not [message for _, _, message in core.outbox.messages if isinstance(message, Accepted)]
