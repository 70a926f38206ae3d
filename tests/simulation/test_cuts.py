"""The check of a cut finds what is none, and accepts what a power failure could have left."""

from __future__ import annotations

from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import PUT, TimelineState
from timetier.cluster.nodes.replica.state.rows import VERSION_BYTES, encode_row

from .checks.cuts import _fits
from .checks.truth import Entry
from .histories.cuts import BackedUp, Instant, as_reads, narrow
from .histories.history import Done, Get, Item, Operation, Refused, Seen, Unknown, Write, delete, put, wipe
from .histories.linearizability import check_history


def write(timeline, mutation, result, called_at, returned_at):
    return Operation("client", timeline, "put", Write((mutation,)), result, called_at, returned_at)


def has(version, **timestamps):
    return BackedUp(version, tuple(Seen((at, ""), value) for value, at in reversed(timestamps.items())))


def verdict(history, **backup):
    instant = Instant(1, 100)
    narrow(instant, history, backup)
    if instant.violation:
        return "no cut"
    return "cut" if check_history([*history, *as_reads(instant, history, backup)]).ok else "wrong items"


IN_TURN = [write("x", put(1, "a"), Done(1), 2, 3), write("y", put(1, "b"), Done(1), 4, 5)]


def test_a_backup_with_a_later_write_needs_the_earlier_one():
    assert verdict(IN_TURN) == verdict(IN_TURN, x=has(1, a=1)) == "cut"
    assert verdict(IN_TURN, x=has(1, a=1), y=has(1, b=1)) == "cut"
    assert verdict(IN_TURN, y=has(1, b=1)) == "no cut"


def test_it_needs_what_was_acknowledged_before_it_began():
    assert verdict([write("x", put(1, "a"), Done(1), 0, 0.5)]) == "no cut"


def test_a_write_without_an_answer_is_needed_once_it_was_read():
    history = [write("x", put(1, "a"), Unknown(), 2, None), IN_TURN[1]]
    assert verdict(history, y=has(1, b=1)) == "cut"
    read = Operation("client", "x", "get", Get((1, "")), Item(Seen((1, ""), "a", 1)), 2.5, 3)
    assert verdict([*history, read], y=has(1, b=1)) == "no cut"


def test_a_later_write_counts_although_its_value_is_gone():
    history = [*IN_TURN, write("y", wipe(), Done(2), 6, 7)]
    assert verdict(history, y=has(2)) == "no cut"


def test_it_may_have_a_write_in_flight_that_was_refused_but_no_other_difference():
    history = [write("x", put(1, "a"), Done(1), 0, 0.1), write("x", put(2, "b"), Done(2), 0.2, 0.3)]
    history += [write("x", delete(2), Refused(), 2, 6), write("x", put(3, "c"), Done(3), 2, 5)]
    assert verdict(history, x=has(3, a=1)) == "cut"
    assert verdict(history, x=has(3)) == "wrong items"


def test_it_may_not_have_that_write_in_place_of_one_that_was_acknowledged():
    history = [write("x", put(1, "lost"), Refused(), 2, 3), *IN_TURN]
    assert verdict(history, x=has(1, lost=1), y=has(1, b=1)) == "wrong items"


def test_a_proposal_in_flight_is_told_from_a_later_one_for_the_same_request():
    key, request_id = item_key(1), bytes(16)
    rows = [key + (1).to_bytes(VERSION_BYTES)], [encode_row(100, PUT, b"a")]
    state = TimelineState(b"x", 1, 0, [(1, [request_id])], 0, False, *rows)
    first, again = (Entry((request_id,), None, written, bytes((PUT,)), (key,), (b"a",)) for written in (100, 200))
    assert _fits(first, [state]) and not _fits(again, [state])
