"""Buckets return to a group that has deleted them at the end of a change, as when a group is added and removed."""

from __future__ import annotations

import struct

import pytest
from groups.rebalancing_groups import BUCKETS, MOVING, RebalancingGroups, moving_key
from groups.replica_group import write_message
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.blocks.link import horizon_key
from timetier.cluster.model.keys import MAX_TIMESTAMP, bucket_of, item_key, priority, system_timeline
from timetier.cluster.model.messages import (
    NO_BALLOT,
    PUT,
    Accepts,
    AskRows,
    ChosenAll,
    EngineRows,
    PeerBatch,
    pack_i64,
    pack_u32,
)
from timetier.cluster.nodes.replica.state.link_index import BucketLinks, LinkIndex
from timetier.cluster.nodes.replica.state.rows import rows_prefix
from timetier.cluster.nodes.replica.state.sink_bounds import table_prefix_of

KEY = moving_key()
FIRST, SECOND, _ = priority(KEY, 3)


def delete_moved_rows(groups: RebalancingGroups) -> None:
    for number in range(3):
        while groups.replica((0, number)).handover.delete_moved_rows():
            pass


def begin_return(groups: RebalancingGroups) -> None:
    groups.next(done=False, back=True, turns=((groups.rebalancing.version + 1, len(MOVING)),))


def values_in(groups: RebalancingGroups, number: int) -> list[bytes]:
    """Return the last byte of each item's row at a replica of the first group."""
    prefix = rows_prefix(KEY)
    return [row[-1:] for _, row in groups.replica((0, number)).core.engine.scan(prefix, prefix + b"\xff")]


def test_news_of_a_decision_that_come_after_the_seal_leave_no_meta_row_behind() -> None:
    """With a meta row but no rows, the replica would not copy the timeline when it returns."""
    groups = RebalancingGroups()
    boot_id, replica, one = groups.replica((0, FIRST)).core.boot_id, groups.replica((0, SECOND)), pack_u32([1])

    def tell(message: Accepts | ChosenAll) -> None:
        replica.peer(groups.groups[0].now, FIRST, PeerBatch(boot_id, *replica.core.boot_id[1:], [message]))

    columns = [KEY], pack_i64([1]), pack_i64([1]), one, bytes(16), one, bytes((PUT,)), [item_key(1)], [b"a"]
    tell(Accepts(1, boot_id, NO_BALLOT, *columns))
    assert values_in(groups, SECOND) == [b"a"]
    groups.move()
    tell(ChosenAll(1, boot_id))
    groups.next(done=True)
    delete_moved_rows(groups)
    replica.core.meta_rows.save_all()
    assert replica.handover.holds_none_of(MOVING)


def test_a_horizon_that_has_returned_is_known_after_a_restart() -> None:
    groups, bucket = RebalancingGroups(), bucket_of(KEY)
    message = write_message(system_timeline(bucket), bytes(16), [(0, b"", struct.pack("<q", 45))])
    message.keys[0] = horizon_key(b"t")
    group = groups.groups[0]
    group.call(0, message)
    group.run(1.0)
    groups.move()
    groups.next(done=True)
    delete_moved_rows(groups)
    begin_return(groups)
    groups.move()
    group.run(1.0)
    group.members[0].engine.sync()
    group.crash(0)
    group.start(0)
    assert group.replica(0).links.summary(bucket, b"t").horizon == 45


@pytest.mark.parametrize("is_finished", [True, False])
def test_rows_that_were_written_elsewhere_may_sink_after_the_return(is_finished: bool) -> None:
    groups, place = RebalancingGroups(), table_prefix_of(KEY)
    sink_bounds = groups.replica((0, 0)).core.sink_bounds
    sink_bounds.end(
        place, sink_bounds.begin(place), MAX_TIMESTAMP, MAX_TIMESTAMP, MAX_TIMESTAMP
    )  # the sink has found nothing
    groups.move()
    groups.write((1, 0), KEY, b"a")
    if is_finished:
        groups.next(done=True)
        delete_moved_rows(groups)
        begin_return(groups)
    else:
        groups.turn()
    groups.next(batch=len(MOVING))
    groups.preview((0, 0))
    assert values_in(groups, 0) == [b"a"]
    assert not sink_bounds.covers(place, 100, MAX_TIMESTAMP)


def test_a_late_copy_is_not_stored_among_rows_that_are_being_deleted() -> None:
    groups = RebalancingGroups()
    groups.move()
    groups.write((1, 0), KEY, b"a")
    late = groups.ask("storage-1-0", AskRows(pack_u32(MOVING)))
    assert isinstance(late, EngineRows) and late.names
    groups.next(done=True)
    begin_return(groups)
    groups.next(batch=len(MOVING))
    handover = groups.replica((0, 0)).handover
    assert handover.has_moved_rows
    handover.put_rows(late)
    assert not values_in(groups, 0)


def test_rows_that_are_being_deleted_are_given_to_nobody() -> None:
    """Meta rows go last: a copy would have them without their items."""
    groups = RebalancingGroups()
    groups.write((0, 0), KEY, b"a")
    groups.move()
    groups.next(done=True)
    with pytest.raises(Unavailable, match="deletes what is left"):
        groups.replica((0, 0)).handover.rows(AskRows(pack_u32(MOVING)))


def test_links_that_were_read_while_half_deleted_are_not_remembered() -> None:
    groups, bucket = RebalancingGroups(), bucket_of(KEY)
    message = write_message(system_timeline(bucket), bytes(16), [(0, b"", struct.pack("<q", 45))])
    message.keys[0] = horizon_key(b"t")
    groups.groups[0].call(0, message)
    groups.groups[0].run(1.0)
    groups.move()
    groups.next(done=True)
    replica, prefix = groups.replica((0, 0)), rows_prefix(system_timeline(bucket))
    while list(replica.core.engine.scan(prefix, prefix + b"\xff")):
        assert replica.handover.delete_moved_rows()
    links = LinkIndex(replica.core)  # empty, as after a restart
    assert links.of_bucket(bucket) == BucketLinks(1)
    delete_moved_rows(groups)
    begin_return(groups)
    groups.move()
    assert links.of_table(bucket, b"t").horizon == 45


def test_a_learner_does_not_delete_what_has_returned_before_it_began_to_copy() -> None:
    groups = RebalancingGroups()
    groups.move()
    groups.next(done=True)
    delete_moved_rows(groups)
    groups.lose((0, 0))
    groups.away.add((0, 0))
    begin_return(groups)
    groups.move()
    replica = groups.replica((0, 0))
    assert replica.handover.has_moved_rows
    groups.apply((0, 0), learns=True)
    assert len(replica.owned) == BUCKETS
    groups.write((0, 0), KEY, b"a")
    delete_moved_rows(groups)
    assert values_in(groups, 0) == [b"a"]
