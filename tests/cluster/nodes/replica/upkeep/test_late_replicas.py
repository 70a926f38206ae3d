"""Replicas, proposers and readers that hear late that buckets have moved, step by step.

In each schedule an entry may have been chosen although no replica knows it: two have accepted [a], and their votes got
lost. `FIRST` may propose the first entry of the timeline without asking anybody. So if it served the timeline without
knowing [a], it could replace it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import pytest
from groups.rebalancing_groups import BUCKETS, MAP, MOVING, RebalancingGroups, moving_key
from groups.replica_group import write_message
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import bucket_prefix, priority
from timetier.cluster.model.messages import Accept, AskVersions, PeerBatch, PeerMessage, Versions, decode, unpack_i64
from timetier.cluster.model.placement.rebalancing import GroupShare, Rebalancing, moving_buckets, share_of
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.nodes.replica.state.version_cache import DIRTY
from timetier.cluster.nodes.replica.upkeep.moved_cleanup import ROWS_PER_SLICE
from timetier.cluster.nodes.storage.catch_up import catch_up
from timetier.cluster.nodes.storage.rejoin.script import Rejoin, RejoinProgress

KEY = moving_key()
FIRST = priority(KEY, 3)[0]
SECOND, THIRD = (number for number in range(3) if number != FIRST)


def values_of(groups: RebalancingGroups, group: int, number: int) -> list[bytes]:
    """Return the values that a replica knows to be chosen."""
    replica = groups.replica((group, number))
    timeline = replica.core.timelines.of(KEY)
    return [replica.acceptor.read_value(timeline, entry).values[0] for entry in range(1, timeline.chosen + 1)]


def _messages(frame: bytes) -> list[PeerMessage]:
    batch = decode(frame)
    assert isinstance(batch, PeerBatch)
    return batch.messages


def accepts_under_way(groups: RebalancingGroups) -> list[tuple[int, int, bytes]]:
    """Return the frames with an `Accept` from `FIRST` to `SECOND` in group 0: sender, receiver, content."""
    frames = [event.args for event in groups.groups[0].events if event.kind == "peer"]
    return [
        (source, target, frame)
        for source, target, frame in frames
        if (source, target) == (FIRST, SECOND) and any(isinstance(one, Accept) for one in _messages(frame))
    ]


def check_first_value(groups: RebalancingGroups, group: int) -> None:
    """Check that what may have been chosen first stays the first value, after `FIRST` has tried to write another."""
    groups.away.clear()
    groups.apply((group, FIRST))
    groups.attempt((group, FIRST), KEY, b"b")
    for number in range(3):
        if groups.replica((group, number)).handover.wanted():
            groups.copy((group, number))
    groups.attempt((group, SECOND), KEY, b"c")
    groups.groups[group].run(0.2)
    assert values_of(groups, group, SECOND)[0] == values_of(groups, group, FIRST)[0] == b"a"


# ---- replicas


def test_an_idle_replica_flushes_a_state_that_nobody_asks_it_to_confirm() -> None:
    """It hears so of the rebalancing when it starts. A peer that has lost its data waits until the state is on disk."""
    groups = RebalancingGroups()
    groups.groups[1].run(1.0)
    replica = groups.replica((1, 0))
    replica.handover.place(groups.rebalancing, share_of(MAP, groups.rebalancing, 1))
    assert not replica.boot_ids().votes
    groups.groups[1].pump(0)
    groups.groups[1].run(1.0)
    assert replica.boot_ids().votes
    assert replica.boot_ids().rebalancing == groups.rebalancing


def test_a_replica_that_has_not_copied_a_bucket_proposes_nothing_in_it() -> None:
    groups = RebalancingGroups()
    groups.write_alone((0, FIRST), KEY, b"a", SECOND)
    groups.away.add((1, FIRST))
    groups.move()
    check_first_value(groups, 1)


def test_a_replica_that_missed_that_a_bucket_left_and_returned_copies_it() -> None:
    groups = RebalancingGroups()
    groups.away.add((0, FIRST))
    groups.move()
    groups.write_alone((1, FIRST), KEY, b"a", SECOND)
    groups.turn()
    groups.move()
    check_first_value(groups, 0)


def test_what_was_copied_before_a_turn_is_copied_again() -> None:
    groups = RebalancingGroups()
    groups.seal()
    for number in range(3):
        groups.copy((1, number))
    groups.away.add((1, FIRST))
    groups.arrive()
    groups.turn()
    groups.move()
    groups.write_alone((0, FIRST), KEY, b"a", SECOND)
    groups.turn()
    groups.move()
    check_first_value(groups, 1)


def test_a_replica_that_still_serves_a_bucket_gives_no_final_list() -> None:
    groups = RebalancingGroups()
    groups.next(batch=len(MOVING))
    groups.away = {(0, number) for number in range(3)}
    groups.next(sealed=True)
    groups.away.clear()
    for number in range(3):
        with suppress(Unavailable):
            groups.copy((1, number))
    assert groups.write((0, FIRST), KEY, b"a") == 1
    groups.tell()
    for number in range(3):
        if groups.replica((1, number)).handover.wanted():
            groups.copy((1, number))
    groups.arrive()
    check_first_value(groups, 1)


def test_an_accept_from_before_a_return_does_not_count_after_it() -> None:
    """`FIRST` proposes [old], which arrives late, and after the return [b] at the same ballot."""
    groups = RebalancingGroups()
    group = groups.groups[0]
    group.send(FIRST, write_message(KEY, b"old".ljust(16), [(1, b"", b"old")], timeout_ms=50))
    group.run_until(lambda: accepts_under_way(groups))
    late = accepts_under_way(groups)
    group.events = [event for event in group.events if event.kind != "peer"]
    group.cut = {frozenset((FIRST, SECOND)), frozenset((FIRST, THIRD))}
    groups.away.add((0, FIRST))
    groups.move()
    groups.turn()
    groups.move()
    for source, target, frame in late:
        group.at(0.0, "peer", source, target, frame)
    group.run(0.01)
    group.cut = {frozenset((FIRST, SECOND))}
    groups.away.clear()
    groups.apply((0, FIRST))
    groups.copy((0, FIRST))
    group.cut.clear()
    groups.write((0, FIRST), KEY, b"b")
    groups.write((0, FIRST), KEY, b"c", seen=1)
    group.run(0.2)
    assert values_of(groups, 0, FIRST) == values_of(groups, 0, SECOND) == values_of(groups, 0, THIRD) == [b"b", b"c"]


def test_a_proposer_that_missed_the_seal_gets_nothing_accepted() -> None:
    groups = RebalancingGroups()
    assert groups.write((0, FIRST), KEY, b"a") == 1
    groups.away.add((0, FIRST))
    groups.move()
    groups.attempt((0, FIRST), KEY, b"late", seen=1)
    assert values_of(groups, 0, FIRST) == [b"a"]
    assert groups.write((1, FIRST), KEY, b"b", seen=1) == 2
    groups.turn()
    groups.move()
    groups.away.clear()
    groups.apply((0, FIRST))
    groups.copy((0, FIRST))
    assert groups.write((0, FIRST), KEY, b"c", seen=2) == 3
    assert values_of(groups, 0, FIRST) == [b"a", b"b", b"c"]


def test_rows_of_an_earlier_rebalancing_are_deleted_before_anything_is_copied_over_them() -> None:
    groups = RebalancingGroups()
    groups.write((0, FIRST), KEY, b"a")
    groups.move()
    groups.next(done=True)
    version = groups.rebalancing.version + 1
    groups.next(done=False, back=True, turns=((version, len(MOVING)),))
    groups.seal()
    for number in range(3):
        groups.copy((0, number))
        while groups.replica((0, number)).handover.delete_moved_rows():
            pass
        groups.copy((0, number))
    groups.arrive()
    assert [values_of(groups, 0, number) for number in range(3)] == [[b"a"]] * 3


def test_what_has_moved_is_deleted_in_short_steps_however_much_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody is answered during a step."""
    groups = RebalancingGroups()
    groups.move()
    groups.next(done=True)
    replica = groups.replica((0, 0))
    engine = replica.core.engine
    staying = [bucket for bucket in range(BUCKETS) if bucket not in MOVING]
    for number in range(2_000):
        engine.put(b"R" + bucket_prefix(staying[number % len(staying)]) + b"\x01t%08d" % number, b"row")
    seen: list[int] = []

    def counted(low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        for row in scan(low, high, reverse=reverse):
            seen[-1] += 1
            yield row

    scan = engine.scan
    monkeypatch.setattr(engine, "scan", counted)
    more = True
    while more:
        seen.append(0)
        more = replica.handover.delete_moved_rows()
    monkeypatch.undo()
    assert sum(seen) > ROWS_PER_SLICE
    assert max(seen) <= ROWS_PER_SLICE
    assert len(list(engine.scan(b"R", b"S"))) == 2_000


def test_what_one_rebalancing_has_left_is_deleted_also_after_the_next_one() -> None:
    groups = RebalancingGroups()
    groups.move()
    groups.next(done=True)
    replica = groups.replica((0, 0))
    row = b"R" + bucket_prefix(MOVING[0]) + b"\x01t"
    replica.core.engine.put(row, b"row")
    *stays, leaves = replica.owned
    following = Rebalancing(groups.rebalancing.version + 1, 2, 3, done=True)
    replica.handover.place(following, GroupShare(frozenset(stays), remains=frozenset({leaves})))
    while replica.handover.delete_moved_rows():
        pass
    assert replica.core.engine.get(row) is None


def test_a_group_looks_only_for_what_it_has_given_or_was_to_get() -> None:
    static_map = load_map(1_024)
    rebalancing = Rebalancing(9, 2, 4, moved=len(moving_buckets(static_map, 2, 4)), done=True)
    remains = [share_of(static_map, rebalancing, group).remains for group in range(4)]
    assert [len(buckets) for buckets in remains] == [256, 256, 0, 0]


def test_a_replica_that_copied_late_has_no_vote_before_that_is_on_its_disk() -> None:
    groups = RebalancingGroups()
    groups.write((0, FIRST), KEY, b"a")
    groups.away.add((1, THIRD))
    groups.move()
    groups.away.clear()
    groups.apply((1, THIRD))
    groups.copy((1, THIRD), flush=False)
    core = groups.replica((1, THIRD)).core
    assert core.timelines.of(KEY).last_write_batch > core.durable
    assert core.versions.look_up([KEY]) == [DIRTY]


def test_a_replica_that_copied_late_learns_what_was_chosen_meanwhile() -> None:
    """It compares itself with its peers before it has copied the bucket, and once more after that."""
    groups = RebalancingGroups()
    groups.write((0, FIRST), KEY, b"a")
    groups.away.add((1, THIRD))
    groups.move()
    groups.write((1, FIRST), KEY, b"b", seen=1)
    groups.groups[1].run(0.1)
    groups.away.clear()
    groups.apply((1, THIRD))
    replica = groups.replica((1, THIRD))
    replica.core.timelines.of(KEY)

    def compare() -> None:
        for peer in (FIRST, SECOND):
            groups.drive(catch_up(lambda work: work(replica), lambda: groups.groups[1].now, peer, f"storage-1-{peer}"))

    compare()
    groups.copy((1, THIRD))
    compare()
    groups.groups[1].run(0.1)
    assert values_of(groups, 1, THIRD) == [b"a", b"b"]


def test_a_replica_that_lost_its_data_has_its_peers_know_of_a_seal_before_it_copies_theirs() -> None:
    """Else it could serve the bucket with `THIRD`, which has not heard of the seal either."""
    groups = RebalancingGroups()
    groups.away.add((0, THIRD))
    groups.seal()
    groups.away.clear()
    groups.lose((0, FIRST), hears=False)
    replica, nodes = groups.replica((0, FIRST)), {peer: f"storage-0-{peer}" for peer in (SECOND, THIRD)}
    assert replica.handover.rebalancing is None
    rejoin = Rejoin(lambda work: work(replica), lambda: groups.groups[0].now, nodes, lambda _: 0.0, RejoinProgress())
    groups.drive(rejoin.agree(lambda _: groups.apply((0, FIRST), learns=True)))
    assert {groups.replica((0, number)).handover.rebalancing for number in range(3)} == {groups.rebalancing}


# ---- readers


def test_no_copy_and_no_former_owner_confirms_what_a_reader_has() -> None:
    """A reader that knows only the first map has a page of each version, and asks any group, through two moves."""
    groups = RebalancingGroups()
    groups.write((0, FIRST), KEY, b"a")
    groups.groups[0].run(0.1)
    assert groups.confirms(0, KEY, 1) == 3
    groups.next(batch=len(MOVING))
    for number in range(3):
        groups.preview((1, number))
    groups.write((0, FIRST), KEY, b"b", seen=1)
    groups.groups[0].run(0.1)
    for number in range(3):
        assert groups.preview((1, number)) == 1
    groups.write((0, FIRST), KEY, b"c", seen=2)
    assert [groups.confirms(1, KEY, version) for version in (0, 1, 2, 3)] == [0] * 4
    groups.move()
    groups.write((1, FIRST), KEY, b"d", seen=3)
    assert [groups.confirms(0, KEY, version) for version in (0, 1, 2, 3)] == [0] * 4
    groups.turn()
    groups.move()
    groups.write((0, FIRST), KEY, b"e", seen=4)
    assert [groups.confirms(1, KEY, version) for version in (0, 1, 2, 3, 4)] == [0] * 5
    groups.groups[0].run(0.1)
    assert groups.confirms(0, KEY, 5) == 3


def test_former_owners_have_no_say_about_the_version() -> None:
    groups = RebalancingGroups()
    groups.write((0, FIRST), KEY, b"a")
    groups.away.add((0, THIRD))
    groups.move()
    groups.write((1, FIRST), KEY, b"b", seen=1)
    told = []
    for number in range(3):
        answer = groups.groups[0].call(number, AskVersions([KEY]))
        assert isinstance(answer, Versions)
        told.append(unpack_i64(answer.chosen)[0])
    assert [told[FIRST], told[SECOND]] == [-1, -1]
    assert groups.confirms(0, KEY, 1) <= 1, "only the replica that has not heard of the move"


# ---- requests


def test_a_write_that_is_retried_through_two_moves_is_applied_once() -> None:
    groups = RebalancingGroups()
    request_id = b"retried".ljust(16)
    assert groups.write((0, FIRST), KEY, b"a", request_id=request_id) == 1
    for group in (1, 0):
        groups.move()
        assert groups.write((group, SECOND), KEY, b"a", request_id=request_id) == 1
        groups.turn()
    assert groups.write((0, THIRD), KEY, b"b", seen=1) == 2


# ---- copies


def test_a_copy_from_a_replica_that_was_behind_is_completed_from_a_majority() -> None:
    groups = RebalancingGroups()
    group = groups.groups[0]
    groups.write((0, 1), KEY, b"a")
    group.run(0.1)
    group.cut = {frozenset((0, 1)), frozenset((0, 2))}
    groups.write((0, 1), KEY, b"b", seen=1)
    groups.next(batch=len(MOVING))
    groups.preview((1, 0))
    assert groups.replica((1, 0)).core.timelines.chosen_of([KEY]) == [1], "replica 0 is asked first"
    groups.move()
    assert values_of(groups, 1, 0) == [b"a", b"b"]


def test_a_batch_that_was_copied_is_compared_again_when_it_is_about_to_be_sealed() -> None:
    """And not all the time until then: that would cost readers their processor time."""
    groups = RebalancingGroups()
    groups.next(batch=len(MOVING))
    handover = groups.replica((1, 0)).handover
    assert handover.timelines_behind(0.0) == -1, "nothing was compared yet"
    handover.record_comparison(groups.rebalancing.version, groups.preview((1, 0)), now=10.0)
    assert (handover.timelines_behind(10.5), handover.wants_comparison) == (0, False)
    assert (handover.timelines_behind(20.0), handover.wants_comparison) == (-1, True)
    handover.record_comparison(groups.rebalancing.version, 3, now=20.1)
    assert (handover.timelines_behind(20.2), handover.wants_comparison) == (3, False)


def test_an_entry_that_one_replica_had_accepted_is_still_to_be_decided() -> None:
    groups = RebalancingGroups()
    groups.write_alone((0, FIRST), KEY, b"a")
    groups.seal()
    for number, unheard in ((FIRST, THIRD), (SECOND, FIRST), (THIRD, FIRST)):
        groups.away = {(0, unheard)}
        groups.copy((1, number))
    groups.away.clear()
    groups.arrive()
    groups.groups[1].cut = {frozenset((FIRST, SECOND)), frozenset((FIRST, THIRD))}
    groups.write((1, SECOND), KEY, b"b")
    groups.groups[1].cut.clear()
    groups.write((1, SECOND), KEY, b"c", seen=1)
    groups.groups[1].run(0.2)
    assert values_of(groups, 1, FIRST) == values_of(groups, 1, SECOND) == values_of(groups, 1, THIRD)
