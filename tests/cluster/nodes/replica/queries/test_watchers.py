"""A replica sends its watchers each chosen entry, in order, and nothing else."""

from __future__ import annotations

import pytest
from groups.replica_group import ReplicaGroup, key_of, write_message
from timetier.cluster.errors import InvalidRequest, TooLarge
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import (
    DELETE,
    NOT_WATCHED,
    OK,
    PUT,
    STALE,
    WIPE,
    TimelineChanges,
    WatchChanges,
    WatchedChanges,
    pack_i64,
)
from timetier.cluster.nodes.replica.queries import watchers
from timetier.cluster.nodes.replica.queries.watchers import KEPT_S
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

ALICE, BOB = key_of("alice"), key_of("bob")
ME = b"m" * 16


def follow(versions: dict[bytes, int], *, begins: bool = False, wait_ms: int = 1_000, name: bytes = ME) -> WatchChanges:
    return WatchChanges(name, begins, list(versions), pack_i64(list(versions.values())), wait_ms)


def ask(group: ReplicaGroup, number: int, message: WatchChanges) -> list[TimelineChanges]:
    answer = group.call(number, message)
    assert isinstance(answer, WatchedChanges)
    assert answer.is_known
    return answer.timelines


def versions_of(told: TimelineChanges) -> list[int]:
    return [entry.version for entry in told.entries]


def test_a_waiting_watcher_is_told_at_every_replica_as_soon_as_an_entry_is_chosen() -> None:
    group = ReplicaGroup(1)
    tokens = [group.send(number, follow({ALICE: 0, BOB: 0}, begins=True)) for number in range(3)]
    began = group.now
    group.put(0, ALICE, b"1" * 16, [(5, b"", b"hello")])
    group.run_until(lambda: all(token in group.answers for token in tokens))
    assert group.now - began < 0.05
    for token in tokens:
        answer = group.answers[token]
        assert isinstance(answer, WatchedChanges)
        ((told,),) = (answer.timelines,)
        assert (told.timeline, told.outcome) == (ALICE, OK)
        (entry,) = told.entries
        assert (entry.version, entry.kinds, entry.keys, entry.values) == (1, bytes((PUT,)), [item_key(5)], [b"hello"])


def test_a_watcher_is_told_what_it_lacks_and_then_only_what_is_new() -> None:
    group = ReplicaGroup(2)
    for number in range(3):
        group.put(0, ALICE, b"%016d" % number, [(number, b"", b"x")], seen=number)
    group.run(0.1)
    (told,) = ask(group, 1, follow({ALICE: 1}, begins=True))
    assert versions_of(told) == [2, 3]
    assert not ask(group, 1, follow({}, wait_ms=20))
    group.put(0, ALICE, b"d" * 16, [(1, b"", b"")], seen=3, kinds=bytes((DELETE,)))
    (told,) = ask(group, 1, follow({}))
    assert versions_of(told) == [4]
    assert told.entries[0].kinds == bytes((DELETE,))


def test_a_later_request_ends_the_wait_of_the_one_before_and_adds_timelines() -> None:
    group = ReplicaGroup(3)
    first = group.send(0, follow({ALICE: 0}, begins=True, wait_ms=30_000))
    second = group.send(0, follow({BOB: 0}, wait_ms=30_000))
    group.run_until(lambda: first in group.answers)
    assert second not in group.answers
    group.put(0, ALICE, b"a" * 16, [(1, b"", b"")])
    group.run_until(lambda: second in group.answers)
    group.put(0, BOB, b"b" * 16, [(1, b"", b"")])
    assert [told.timeline for told in ask(group, 0, follow({ALICE: NOT_WATCHED}))] == [BOB]
    group.put(0, ALICE, b"c" * 16, [(1, b"", b"")], seen=1)
    assert not ask(group, 0, follow({}, wait_ms=20))


def test_a_log_that_does_not_reach_back_is_reported() -> None:
    group = ReplicaGroup(4, settings=ReplicaSettings(log_keep_entries=8, request_id_entries=8))
    for number in range(40):
        group.put(0, ALICE, b"%016d" % number, [(number, b"", b"x")], seen=number)
    group.run(0.1)
    (told,) = ask(group, 0, follow({ALICE: 3}, begins=True))
    assert told.outcome == STALE
    assert 3 < told.version < 40
    (told,) = ask(group, 0, follow({ALICE: told.version}))
    assert versions_of(told) == list(range(told.entries[0].version, 41))


def test_a_wipe_is_told_after_what_came_before_it() -> None:
    group = ReplicaGroup(5)
    token = group.send(0, follow({ALICE: 0}, begins=True))
    group.put(0, ALICE, b"a" * 16, [(1, b"", b"x")])
    group.run_until(lambda: token in group.answers)
    wipe = write_message(ALICE, b"w" * 16, [(0, b"", b"")], seen=1, kinds=bytes((WIPE,)))
    wipe.keys = [b""]
    group.call(0, wipe)
    (told,) = ask(group, 0, follow({}))
    assert (versions_of(told), told.entries[0].kinds, told.entries[0].keys) == ([2], bytes((WIPE,)), [b""])


def test_an_unknown_watcher_is_asked_to_begin_again() -> None:
    group = ReplicaGroup(6)
    ask(group, 0, follow({ALICE: 0}, begins=True, wait_ms=0))
    group.crash(0)
    group.start(0)
    group.run_until(lambda: group.votes(0))
    assert group.call(0, follow({})) == WatchedChanges([], is_known=False)


def test_a_watcher_that_asks_no_more_is_forgotten() -> None:
    group = ReplicaGroup(7)
    ask(group, 0, follow({ALICE: 0}, begins=True, wait_ms=0))
    of_replica = group.replica(0).watchers
    assert of_replica.watched
    group.run(KEPT_S + 3)
    assert not of_replica.watched
    assert group.call(0, follow({})) == WatchedChanges([], is_known=False)


def test_a_replica_that_is_cut_off_says_so() -> None:
    group = ReplicaGroup(8)
    group.cut = {frozenset((0, 1)), frozenset((0, 2))}
    token = group.send(0, follow({ALICE: 0}, begins=True, wait_ms=60_000))
    group.run_until(lambda: token in group.answers)
    assert group.answers[token] == WatchedChanges([], is_alone=True)
    assert group.now < 15


def test_limits_are_refused_and_change_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    group = ReplicaGroup(9)
    monkeypatch.setattr(watchers, "MAX_WATCHED", 2)
    monkeypatch.setattr(watchers, "MAX_WATCHERS", 1)
    ask(group, 0, follow({ALICE: 0, BOB: 0}, begins=True, wait_ms=0))
    with pytest.raises(TooLarge, match="the limit is 2"):
        group.send(0, follow({key_of("carol"): 0}))
    with pytest.raises(TooLarge, match="the limit is 1"):
        group.send(0, follow({}, begins=True, name=b"o" * 16))
    with pytest.raises(InvalidRequest):
        group.send(0, WatchChanges(ME, False, [ALICE], b"", 0))
    with pytest.raises(InvalidRequest):
        group.send(0, follow({b"\x00\x00\x00\x01\x01t\x01a": 0}))
    assert not ask(group, 0, follow({ALICE: 0, BOB: 0}, begins=True, wait_ms=0)), "it takes the place of the first"


def test_many_entries_are_told_in_parts_that_a_step_has_time_for() -> None:
    group = ReplicaGroup(10, settings=ReplicaSettings(log_keep_entries=2_000))
    timelines = [key_of(f"owner{number}") for number in range(40)]
    for key in timelines:
        for number in range(10):
            group.put(0, key, b"%016d" % number, [(number, b"", b"x")], seen=number)
    told = ask(group, 0, follow(dict.fromkeys(timelines, 0), begins=True))
    assert sum(len(one.entries) for one in told) <= watchers.ENTRIES_PER_STEP
    found = {one.timeline: versions_of(one) for one in told}
    while more := ask(group, 0, follow({}, wait_ms=0)):
        for one in more:
            found.setdefault(one.timeline, []).extend(versions_of(one))
    assert found == {key: list(range(1, 11)) for key in timelines}
