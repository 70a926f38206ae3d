"""The pure parts of a consumer group, step by step."""

from unittest.mock import ANY, Mock

import msgspec
from timetier import Change
from timetier.cluster.access.consumers.group_calls import Heartbeat, Lease, Noted, OwnerChanges, Progress, Renewal
from timetier.cluster.access.consumers.membership import Assignment, Membership
from timetier.cluster.access.consumers.positions import PartitionRecord, Positions, Standing
from timetier.cluster.access.consumers.state import Options, Outcome, WorkerState
from timetier.cluster.model.timelines.erasures import digest_of
from timetier.cluster.model.timelines.holds import Hold
from timetier.cluster.model.timelines.packed_items import Item

# ------------------------------------------------------------ a worker


def joined(*changed, pending=(), drain=False, claim=1, **lease):
    """Return a worker that has found some owners."""
    state = WorkerState("me", Options("g", "all", 10, 30.0, None, drain=drain), b"t", 0.0)
    state.adopt(Lease("g", True, claim, list(range(64)), "before", buckets=64, is_extended=True, **lease), 0.0)
    state.behind.add_pending(pending, state.behind.held, 0.0)
    state.behind.unloaded.clear()
    state.behind.add_changed([(name, 5) for name in changed], "after")
    return state


def read(state, **done_us):
    for owner in state.behind.next_read():
        change = Change(owner.name, 5, "put", 0, b"", b"")
        state.behind.arrived(
            owner, OwnerChanges(owner.name, 0, 5, [change], done_us=done_us.get(owner.name.decode(), 0)), 0.0
        )
    state.behind.begin_round()


def write(state, partition=None):
    state.written(partition, saves := state.next_write(partition), 0.0)
    return [save.progress for save in saves]


def names(deliveries):
    return [one.owner.name for one in deliveries]


def test_the_cursor_passes_an_owner_only_with_its_note():
    state = joined(b"ann")
    assert state.behind.checkpoint() == ([], "before")
    read(state)
    state.take(1, 0.0)
    assert state.behind.checkpoint() == ([Progress(b"ann", wanted=5, ticket=ANY)], "after")


def test_a_worker_begins_with_pending_owners_too_and_with_the_one_that_has_waited_longest():
    state = joined(b"a", b"b", pending=[Noted(b"c", 5, 0, 0.0)])
    read(state, a=3, b=1, c=2)
    assert names(state.take(10, 0.0)) == [b"b", b"c", b"a"]


def served_by_four_workers(count, dies):
    """Each makes one delivery, and then leaves or dies."""
    owners, served = [b"%d" % number for number in range(count)], []
    tickets: dict[bytes, bytes] = {}

    def write_all():
        while state.unsaved[None]:
            tickets.update((one.owner, one.ticket) for one in write(state) if one.ticket)

    for claim in range(1, 5):
        pending = [Noted(name, 5, 0, 0.0, ticket=tickets[name]) for name in sorted(tickets, reverse=True)]
        state = joined(*owners, pending=pending, claim=claim, is_orphaned=dies)
        read(state, **{name.decode(): number for number, name in enumerate(owners)})  # the first seems to wait longest
        while not (taken := state.take(1, 0.0)):
            write_all()
        served += names(taken)
        state.end(*taken, Outcome.RETURNED, 0.0)
        if not dies:
            state.checkpoint(0.0)
        write_all()
    return served


def test_the_order_of_turns_outlasts_workers_whatever_the_clocks_say():
    for dies in (False, True):
        assert served_by_four_workers(3, dies) == [b"0", b"1", b"2", b"0"]
        assert served_by_four_workers(1_100, dies) == [b"0", b"1", b"2", b"3"]  # more than are read ahead


def test_many_owners_get_pending_entries_only_when_they_have_waited_from_one_checkpoint_to_the_next():
    read(state := joined(b"a"))
    state.end(*state.take(1, 0.0), Outcome.DONE, 0.0)
    write(state)
    state.behind.add_changed([(b"%d" % number, 5) for number in range(300)], "later")
    assert [len(state.behind.checkpoint()[0]) for _ in range(3)] == [0, 300, 0]


def test_work_that_fails_raises_no_position():
    read(state := joined(b"a"))
    state.end(*state.take(1, 0.0), Outcome.FAILED, 0.0)
    assert write(state) == [Progress(b"a", 0, 5, failures=1, held_s=0.0, ticket=ANY)]


def test_suspects_go_last_and_one_at_a_time_and_are_counted_before_they_are_handed_out():
    pending = [Noted(name, 5, 0, 0.0, held_s=1.0) for name in (b"x", b"y", b"z")]
    read(state := joined(b"a", pending=pending, held=[digest_of(b"z")]))  # a worker that lives has the third
    state.behind.wake(0.0)
    read(state)
    assert state.take(10, 0.0) == [] and not state.can_take(0.0)
    assert [(one.owner, one.failures) for one in write(state)] == [(b"x", 1)]
    taken = state.take(10, 0.0)
    assert names(taken) == [b"a", b"x"] and not state.behind.wants_read()
    state.end(taken[1], Outcome.DONE, 0.0)
    write(state)
    assert [one.name for one in state.behind.next_read()] == [b"y"]


def test_a_partition_that_cannot_be_written_holds_up_only_itself_and_the_cursor():
    read(state := joined(b"a", b"bb", b"cc"))
    first, second, third = state.take(10, 0.0)
    saves = [state.end(one, Outcome.DONE, 0.0) for one in (first, second)]
    state.write_failed()
    write(state, state.behind.partition_of(b"bb"))
    saves.append(state.end(third, Outcome.DONE, 0.0))
    write(state)
    assert [save.is_saved for save in saves] == [False, True, True] and state.checkpoint(0.0) is None


def test_a_group_is_not_drained_while_a_silent_worker_has_partitions():
    state = joined(drain=True, others=[Heartbeat("other", 1, 30.0)])
    state.begin_step(1.0)
    state.behind.listed_at = 1.0
    for beat, is_balanced, is_drained in ((1, True, False), (2, False, False), (2, True, True)):
        state.renewal(state.checkpoint(2.0), 2.0)
        others = [Heartbeat("other", beat, 30.0)]
        state.adopt(msgspec.structs.replace(state.lease, others=others, is_balanced=is_balanced), 2.0)
        assert state.is_drained(2.0) == is_drained


# ------------------------------------------------------------ what is stored


def stored(*progress):
    standing = Standing(0, 0, None)
    for one in progress:
        standing = Positions._advanced(Mock(_view=Mock(wall_s=lambda: 100.0)), standing, one)
    return standing


def test_late_progress_lowers_neither_a_position_nor_a_part():
    less, more = bytes(11) + b"\1", bytes(11) + b"\2"
    found = stored(Progress(b"a", 4, 5, part=more), Progress(b"a", 4, 5, part=less), Progress(b"a", 2))
    assert (found.position, found.pending.part) == (4, more)


def test_a_pending_entry_keeps_its_highest_ticket():
    late = Progress(b"a", 2, ticket=b"1")
    assert stored(Progress(b"a", 1, 5, ticket=b"2"), late, Progress(b"a", 3)).pending.ticket == b"2"


def test_a_pending_entry_stays_until_the_position_has_reached_it():
    assert stored(Progress(b"a", wanted=5), Progress(b"a", 4)).pending is not None
    assert stored(Progress(b"a", wanted=5), Progress(b"a", 5)).pending is None


def test_a_worker_that_takes_partitions_goes_back_to_their_cursor():
    own = Assignment(0b01, "9", "worker")
    Membership("g", "now", 0, [own, Assignment(0b10, "3")])._resize(own, 2, lambda cursors: min(map(str, cursors)))
    assert (own.partitions, own.cursor) == (0b11, "3")


def two_workers():
    """Return a function that renews the lease of "a" or "b", and returns its partitions."""
    group = Membership(
        "g", "all", 0, [Assignment(0x0F, "", "a", takeover_s=30), Assignment(0xF0, "", "b", takeover_s=30)]
    )

    def renew(worker, load, **more):
        return group.renew(Renewal(worker, "g", load=load, **more), 0, 1, {}, lambda cursors: "").partitions

    return renew


def test_work_moves_only_to_a_worker_that_has_none_and_stays_there():
    renew = two_workers()
    renew("b", "working", deliveries=1)
    assert renew("a", "backlogged", deliveries=1, waiting=[0, 1]) == [0, 1, 2, 3]
    renew("b", "idle")
    assert renew("a", "backlogged", waiting=[0, 1]) == [1, 2, 3]
    assert (renew("b", "working"), renew("a", "working")) == ([0, 4, 5, 6, 7], [1, 2, 3])


def test_a_stalled_worker_keeps_its_partitions_until_it_is_overtaken():
    renew = two_workers()
    renew("a", "working", deliveries=1)
    for _ in range(8):
        assert renew("a", "working", is_busy=True) == [0, 1, 2, 3]
        renew("b", "working", deliveries=1)
    assert (renew("a", "working", is_busy=True), renew("b", "working")) == ([], list(range(8)))


def test_a_hold_ends_when_the_position_reaches_its_version() -> None:
    hold = Hold(b"timeline", b"position", 5, b"record", "0123")
    record = Item(0, msgspec.msgpack.encode(PartitionRecord("0123")), b"", 1, 0)
    ends = [hold.ended_us(Item(0, done.to_bytes(8), b"", 1, 70), record, now_us=99) for done in (4, 5, 6)]
    assert ends == [None, 70, 70]
