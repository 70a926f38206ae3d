"""An item that a caller has dated far ahead refuses appends. What a wrong clock has left refuses nothing."""

from __future__ import annotations

import pytest
from groups.append_requests import MICROSECONDS, appending, merged
from groups.replica_group import write_message
from groups.scripted_group import ALICE, FIRST, SECOND, THIRD, ScriptedGroup, rid
from timetier.cluster.keys import item_key, split_item_key, timestamp_floor
from timetier.cluster.messages import DELETE, IN_THE_WAY, OK

DAY = 86_400_000_000
TYPO = 400 * DAY


def outcomes_of(group, number, message):
    """Return the outcome of each request, with the last key that it names."""
    answer = group.call(number, message)
    return list(zip(answer.outcomes, [keys[-1] for keys in answer.appended], strict=True))


def delete(group, number, request, key):
    message = write_message(ALICE, rid(request), [(*split_item_key(key), b"")], kinds=bytes((DELETE,)))
    assert group.call(number, message).outcomes == bytes((OK,))


def set_clocks(group, ahead_us):
    for number in range(3):
        group.replica(number).core.wall_us = lambda: int(group.now * 1e6) + ahead_us


@pytest.mark.parametrize("number", [FIRST, SECOND])
def test_appends_are_refused_until_the_item_is_deleted(number):
    group = ScriptedGroup(1)
    group.put(FIRST, ALICE, rid(1), [(TYPO, b"typo", b"x")])
    many = merged(*[appending(rid(n), b"y") for n in range(2, 302)])
    assert outcomes_of(group, number, many) == [(IN_THE_WAY, item_key(TYPO, b"typo"))] * 300
    assert group.version(ALICE) == 1
    assert outcomes_of(group, number, appending(rid(400), b"y", times=[timestamp_floor(5)]))[0][0] == OK
    delete(group, number, 401, item_key(TYPO, b"typo"))
    ((outcome, key),) = outcomes_of(group, number, appending(rid(2), b"y"))
    assert outcome == OK and split_item_key(key)[0] < DAY


def test_an_item_within_a_week_is_followed():
    group = ScriptedGroup(2)
    group.put(FIRST, ALICE, rid(1), [(7 * DAY, b"", b"x")])
    assert outcomes_of(group, FIRST, appending(rid(2), b"y")) == [(OK, item_key(7 * DAY, b"~a2"))]


def test_a_replica_that_lacks_the_deletion_refuses_nothing():
    group = ScriptedGroup(3)
    group.put(THIRD, ALICE, rid(1), [(TYPO, b"", b"x")])
    group.run(1)
    group.cut_off(THIRD)
    delete(group, FIRST, 2, item_key(TYPO))
    group.run(1)
    group.cut.clear()
    assert group.chosen(THIRD) == 1
    ((outcome, key),) = outcomes_of(group, THIRD, appending(rid(3), b"y"))
    assert outcome == OK and split_item_key(key)[0] < DAY


def test_a_retry_gets_its_first_answer():
    group = ScriptedGroup(4)
    first = outcomes_of(group, FIRST, appending(rid(1), b"y"))
    group.put(FIRST, ALICE, rid(2), [(TYPO, b"", b"x")])
    assert [outcomes_of(group, number, appending(rid(1), b"y")) for number in range(3)] == [first] * 3


def test_an_item_of_the_same_request_or_entry_is_in_the_way_too():
    group, typo = ScriptedGroup(5), timestamp_floor(TYPO)
    assert outcomes_of(group, FIRST, appending(rid(1), b"x", b"y", times=[typo, MICROSECONDS]))[0][0] == IN_THE_WAY
    assert group.shown(FIRST) == {}
    times = [MICROSECONDS, MICROSECONDS, typo, MICROSECONDS]
    found = outcomes_of(group, FIRST, merged(*[appending(rid(2 + n), b"y", times=[at]) for n, at in enumerate(times)]))
    assert [outcome for outcome, _ in found] == [OK, OK, OK, IN_THE_WAY]
    assert found[3][1] == found[2][1]


@pytest.mark.parametrize("is_put", [False, True])
def test_a_clock_that_was_ahead_blocks_nothing_also_when_its_item_is_gone(is_put):
    group = ScriptedGroup(6)
    set_clocks(group, TYPO)
    if is_put:
        group.put(FIRST, ALICE, rid(1), [(TYPO, b"", b"x")])
    else:
        group.call(FIRST, appending(rid(1), b"x"))
    (last,) = group.shown(FIRST)
    set_clocks(group, 0)
    for step in range(1, 5):
        ((outcome, key),) = outcomes_of(group, step % 3, appending(rid(10 * step), b"y", b"z"))
        assert outcome == OK and key > last
        for older in sorted(group.shown(step % 3))[:-1]:
            delete(group, step % 3, 100 + group.version(ALICE), older)
        last = key


def test_a_clock_that_is_behind_blocks_nothing():
    group = ScriptedGroup(7)
    set_clocks(group, TYPO)
    group.put(FIRST, ALICE, rid(1), [(TYPO - DAY, b"", b"x")])
    set_clocks(group, 0)
    assert [outcomes_of(group, FIRST, appending(rid(n), b"y"))[0][0] for n in (2, 3)] == [OK, OK]
