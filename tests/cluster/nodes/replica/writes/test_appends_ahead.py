"""Appends pass over what a caller has dated ahead. What a wrong clock of the store has left keeps its order."""

from __future__ import annotations

from copy import copy

import pytest
from groups.append_requests import MICROSECONDS, SECONDS, appending, merged
from groups.replica_group import write_message
from groups.scripted_group import ALICE, FIRST, SECOND, ScriptedGroup
from timetier.cluster.model.keys import item_key, split_item_key, timestamp_floor
from timetier.cluster.model.messages import APPEND, DELETE, OK, PUT, Written, pack_i64
from timetier.cluster.nodes.replica.state.hidden_spans import DescendingScan
from timetier.cluster.nodes.replica.state.log_archive import LogArchive
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.writes import appends, items_ahead

MINUTE = 60_000_000
DAY = 1_440 * MINUTE
TYPO = 400 * DAY


class Room:
    """One timeline of a group whose clocks stand still at `now_us`."""

    def __init__(self, **options):
        self.group, self.now_us, self.requests = ScriptedGroup(1, **options), MINUTE, 0
        for number in range(3):
            self.group.replica(number).core.wall_us = lambda: self.now_us

    def name(self):
        self.requests += 1
        return self.requests.to_bytes(16, "big")

    def call(self, message, number=FIRST):
        """Return timestamp and id of the items that a message appends."""
        message.seen = pack_i64([self.group.chosen(number)] * len(message.timelines))
        answer = self.group.call(number, message)
        assert isinstance(answer, Written) and set(answer.outcomes) == {OK}
        return [split_item_key(key) for keys in answer.appended for key in keys]

    def put(self, *places, kind=PUT):
        items = [(place, b"", b"") if isinstance(place, int) else (place[0], place[1], b"") for place in places]
        self.call(write_message(ALICE, self.name(), items, kinds=bytes((kind,)) * len(items)))

    def append(self, *times, number=FIRST):
        keys = [timestamp_floor(time) if isinstance(time, int) else time for time in times or [MICROSECONDS]]
        return self.call(appending(self.name(), *[b"y"] * len(keys), times=keys), number)

    def next_time(self, number=FIRST):
        return self.append(number=number)[0][0]


def test_an_item_is_passed_over_for_as_long_as_it_lies_in_the_future():
    room = Room()
    room.put(TYPO)
    room.append(DAY)
    for room.now_us, number in ((MINUTE, FIRST), (DAY - MINUTE, SECOND), (DAY - 1, SECOND)):
        assert room.next_time(number) == room.now_us
    room.now_us = DAY
    assert room.next_time(SECOND) == DAY + 1


def test_an_append_follows_what_another_replica_has_written_since_the_last_one():
    room = Room()
    room.append()
    room.append(2 * MINUTE, number=SECOND)
    assert room.next_time() == 2 * MINUTE + 1


@pytest.mark.parametrize(("ahead", "expected"), [(5 * MINUTE, 6 * MINUTE + 1), (5 * MINUTE + 1, MINUTE)])
def test_an_item_within_five_minutes_is_followed(ahead, expected):
    room = Room()
    room.put(TYPO, MINUTE + ahead)
    assert [room.next_time(number) for number in (FIRST, SECOND, SECOND)] == [expected, expected + 1, expected + 2]


def test_a_burst_leaves_out_the_instants_of_reminders_and_the_clock_catches_up():
    room = Room()
    room.put(DAY + 2, DAY + 3, DAY + 5, TYPO)
    room.now_us = DAY
    many = merged(*[appending(room.name(), b"y") for _ in range(5)])
    assert [timestamp - DAY for timestamp, _ in room.call(many)] == [0, 1, 4, 6, 7]
    room.now_us = DAY + 9
    assert room.next_time() == DAY + 9


def test_in_a_coarse_unit_an_append_goes_behind_a_reminder_of_its_instant():
    room = Room()
    room.put((1_000, "é".encode()), 10**9)
    assert [timestamp for timestamp, _ in room.append(SECONDS, SECONDS)] == [60, 60]
    room.now_us = 1_000 * 1_000_000
    (first,), (second,) = room.append(SECONDS), room.append(SECONDS, number=SECOND)
    assert (1_000, "é".encode()) < first < second < (1_001, b"")


def test_items_of_the_same_request_or_entry_are_judged_alike():
    room = Room()
    found = room.append(TYPO, MICROSECONDS, 2 * MINUTE, MICROSECONDS)
    assert [timestamp for timestamp, _ in found] == [TYPO, MINUTE, 2 * MINUTE, 2 * MINUTE + 1]
    times = [item_key(2 * TYPO), MICROSECONDS, item_key(3 * MINUTE), MICROSECONDS]
    mixed = appending(room.name(), b"a", b"b", b"c", b"d", times=times)
    mixed.kinds = bytes((PUT, APPEND, PUT, APPEND))
    assert [timestamp for timestamp, _ in room.call(mixed)] == [2 * MINUTE + 2, 3 * MINUTE + 1]


def test_a_retry_gets_its_first_answer_from_below_many_reminders(monkeypatch):
    room = Room(settings=ReplicaSettings(log_keep_bytes=500))
    monkeypatch.setattr(LogArchive, "add", lambda *_: None)  # as if it had dropped these entries
    monkeypatch.setattr(appends, "_SEARCHED_ROWS", 50)
    message = appending(room.name(), b"y")
    first = room.call(copy(message))
    for start in range(0, 200, 20):
        room.put(*range(TYPO + start, TYPO + start + 20))
    room.group.run(1)
    assert room.group.replica(FIRST).core.timelines.of(ALICE).floor > 1
    for number in range(3):
        answer = room.group.call(number, message)
        assert isinstance(answer, Written) and answer.appended == [[item_key(*first[0])]]


def test_appends_keep_their_order_after_a_clock_that_was_ahead():
    for ahead, unit in ((10 * MINUTE, MICROSECONDS), (TYPO, MICROSECONDS), (TYPO, SECONDS)):
        room = Room()
        room.put(2 * TYPO)
        room.now_us += ahead
        (last,) = room.append(unit)
        room.now_us = MINUTE
        for step in range(1, 5):
            first, second = room.append(unit, unit, number=step % 3)
            assert last < first < second < (2 * TYPO, b"")
            room.put(last, first, kind=DELETE)
            last = second


def test_a_clock_that_is_behind_passes_over_nothing():
    room = Room()
    room.now_us = TYPO
    room.put(TYPO - DAY)
    room.now_us = MINUTE
    assert [room.next_time(), room.next_time()] == [TYPO - DAY + 1, TYPO - DAY + 2]


@pytest.mark.parametrize(
    ("first", "written_us", "second", "is_followed"),
    [
        (b"reminder", MINUTE, b"~a2", False),
        (b"main.c", MINUTE, b"~a2.c", False),
        (b"~a1", DAY, b"~a2", True),
        (b"~a1", DAY, b"~a2.c", True),
        (b"~a1", DAY, b"~za2.00000000000000ff.c", True),
    ],
)
def test_an_append_of_an_earlier_release_is_judged_with_the_item_that_it_followed(
    first, written_us, second, is_followed
):
    room = Room()
    room.now_us = written_us
    room.put((DAY, first))
    room.now_us = MINUTE
    room.put((DAY, second))
    assert room.next_time() == (DAY + 1 if is_followed else MINUTE)


def test_a_put_dates_an_item_anew_whatever_its_id():
    room = Room()
    room.put((TYPO, b"~b42.c"), (TYPO + 1, b"main.c"), DAY)
    assert room.next_time() == MINUTE
    room.now_us = DAY - MINUTE
    room.put(DAY)
    assert room.next_time() == DAY + 1


def test_many_reminders_are_read_once_and_in_short_steps(monkeypatch):
    room, rows, walk = Room(), [], DescendingScan.rows

    def counted(self):
        rows.append(0)
        for row in walk(self):
            rows[-1] += 1
            yield row

    monkeypatch.setattr(DescendingScan, "rows", counted)
    monkeypatch.setattr(items_ahead, "SEARCH_ROWS", 100)
    room.put(*range(DAY, DAY + 1_000 * MINUTE, MINUTE))
    assert room.next_time() == MINUTE
    assert sum(rows) >= 1_000 and max(rows) <= 101
    rows.clear()
    for step in range(1, 6):
        room.put(TYPO + step)
        assert room.next_time() == MINUTE + step
    assert sum(rows) <= 20
    room.now_us = 2 * DAY
    room.call(write_message(ALICE, room.name(), [(2 * DAY, b"", b"by a wrong clock")]), SECOND)
    room.now_us = MINUTE
    room.group.run(1)
    assert room.next_time() == 2 * DAY + 1
