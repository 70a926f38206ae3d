"""Appended items get keys of their own, in the order of their entries, and keep them whatever happens on the way."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from groups.append_requests import MICROSECONDS, SECONDS, appending, merged
from groups.replica_group import write_message
from groups.scripted_group import ALICE, FIRST, SECOND, SYSTEM, THIRD, ScriptedGroup, rid
from hypothesis import given
from hypothesis import strategies as st
from timetier.cluster.model.keys import item_key, split_item_key, timestamp_floor
from timetier.cluster.model.messages import (
    APPEND,
    CONFLICT,
    DELETE,
    ERASE,
    INVALID,
    OK,
    PUT,
    WIPE,
    Write,
    Written,
    unpack_i64,
)
from timetier.cluster.model.timelines.appends import append_id
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.nodes.replica.paxos.member import VOTING
from timetier.cluster.nodes.replica.state.hidden_spans import DescendingScan
from timetier.cluster.nodes.replica.state.log_archive import LogArchive
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.upkeep.maintenance import Maintenance
from timetier.cluster.nodes.replica.writes.appends import id_behind

LATER = 10**8  # not so far ahead that appends pass over it


def keys_of(group: ScriptedGroup, number: int, message: Write) -> list[bytes]:
    """Return the item keys that a message's requests got; all must succeed."""
    answer = group.call(number, message)
    assert isinstance(answer, Written)
    assert set(answer.outcomes) == {OK}
    return [key for keys in answer.appended for key in keys]


# ---------------------------------------------------------------- ids

PLACES = st.tuples(st.integers(1, 1 << 62), st.integers(0, 255), st.integers(0, 9_999))


@given(PLACES, PLACES)
def test_ids_sort_by_entry_then_request_then_item(one: tuple[int, int, int], other: tuple[int, int, int]) -> None:
    assert (append_id(*one) < append_id(*other)) == (one < other)
    assert (item_key(0, append_id(*one)) < item_key(0, append_id(*other))) == (one < other)


@given(st.binary(max_size=200), st.lists(st.integers(1, 9), min_size=1, max_size=30))
def test_ids_sort_behind_any_other_and_do_not_grow(last: bytes, steps: list[int]) -> None:
    first, entry = len(last), 0
    for step in steps:
        entry += step
        found = id_behind(last, append_id(entry))
        assert found > last
        assert found.endswith(append_id(entry))
        assert len(found) <= first + 2 * len(append_id(entry))
        last = found


# ---------------------------------------------------------------- places


def test_items_of_one_instant_get_places_in_the_order_of_their_writes() -> None:
    group = ScriptedGroup(1)
    requests = [appending(rid(n), b"%d" % n, times=[SECONDS]) for n in range(300)]
    keys = keys_of(group, FIRST, merged(*requests))
    assert len(set(keys)) == 300
    assert len({split_item_key(key)[0] for key in keys}) < 5
    shown = group.shown(FIRST)
    assert {shown[key] for key in keys} == {b"%d" % n for n in range(300)}
    assert [shown[key] for key in sorted(keys)] == [b"%d" % n for n in range(300)]


@pytest.mark.parametrize(("unit", "later", "step"), [(SECONDS, 100, 0), (MICROSECONDS, LATER, 1)])
def test_an_item_comes_behind_what_is_there_whatever_clocks_and_ids_say(unit: bytes, later: int, step: int) -> None:
    group = ScriptedGroup(2)
    newest = item_key(later, "é".encode())
    assert group.put(FIRST, ALICE, rid(1), [(later, "é".encode(), b"x"), (later, b"a", b"x")])[0] == OK
    requests = [appending(rid(2 + n), b"y", seen=1 + n, times=[unit]) for n in range(4)]
    keys = [keys_of(group, number, request)[0] for number, request in zip((0, 1, 1, 2), requests, strict=True)]
    assert sorted([newest, *keys]) == [newest, *keys]
    assert [split_item_key(key)[0] for key in keys] == [later + step * n for n in range(1, 5)]


def test_deleted_items_do_not_hold_the_time() -> None:
    group = ScriptedGroup(3)
    assert group.put(FIRST, ALICE, rid(1), [(LATER, b"", b"x"), (LATER + 1, b"", b"x")]) == (OK, 1)
    deletion = write_message(
        ALICE, rid(2), [(LATER, b"", b""), (LATER + 1, b"", b"")], seen=1, kinds=bytes((DELETE,)) * 2
    )
    assert isinstance(group.call(FIRST, deletion), Written)
    (key,) = keys_of(group, FIRST, appending(rid(3), b"y", seen=2))
    assert split_item_key(key)[0] < LATER
    assert group.put(FIRST, ALICE, rid(4), [(LATER, b"", b"x")], seen=3) == (OK, 4)
    wipe = write_message(ALICE, rid(5), [(0, b"", b"")], seen=4, kinds=bytes((WIPE,)))
    wipe.keys = [b""]
    token = group.send(FIRST, wipe)
    then = keys_of(group, FIRST, appending(rid(6), b"z", seen=4))
    assert group.answers.pop(token)
    assert split_item_key(then[0])[0] < LATER
    assert list(group.shown(FIRST).values()) == [b"z"]


@pytest.mark.parametrize("items", [200, 5_000])
@pytest.mark.parametrize("kind", [DELETE, ERASE, WIPE])
@pytest.mark.parametrize("replica", [FIRST, SECOND])
@pytest.mark.medium
def test_no_number_of_deleted_items_holds_the_time_or_hides_a_live_one(
    items: int, kind: int, replica: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    group, rows, walk = ScriptedGroup(3), [0], DescendingScan.rows

    def counted(self: DescendingScan) -> Iterator[tuple[bytes, int, bytes]]:
        rows.append(0)
        for row in walk(self):
            rows[-1] += 1
            yield row

    monkeypatch.setattr(DescendingScan, "rows", counted)
    monkeypatch.setattr(Maintenance, "run", lambda *_: False)  # they would remove what a span hides
    wrong = [(2 * LATER + at, b"", b"") for at in range(items)]
    assert group.put(FIRST, ALICE, rid(1), wrong) == (OK, 1)
    deleted = wrong if kind == DELETE else wrong[:1]
    deletion = write_message(ALICE, rid(2), deleted, seen=1, kinds=bytes((kind,)) * len(deleted))
    deletion.keys = {DELETE: deletion.keys, ERASE: [span_key(timestamp_floor(LATER), b"")], WIPE: [b""]}[kind]
    group.call(FIRST, deletion)
    (key,) = keys_of(group, replica, appending(rid(3), b"y", seen=2))
    assert split_item_key(key)[0] < LATER
    assert group.put(FIRST, ALICE, rid(4), [(LATER, b"", b"live")], seen=3) == (OK, 4)
    (key,) = keys_of(group, THIRD, appending(rid(5), b"y", seen=4))
    assert split_item_key(key)[0] == LATER + 1
    assert max(rows) < 2_100, "each step is short"


def test_explicit_times_are_kept_and_replace_nothing() -> None:
    """Not even an item that was copied here with an id that an append got elsewhere."""
    group = ScriptedGroup(4)
    copied = append_id(2)
    assert group.put(FIRST, ALICE, rid(1), [(5, copied, b"copy"), (9, b"", b"x")]) == (OK, 1)
    times = [timestamp_floor(time) for time in (5, 7, 5, 9, 12, 12)]
    keys = keys_of(group, FIRST, appending(rid(2), *b"a b c d e f".split(), times=times, seen=1))
    assert [split_item_key(key)[0] for key in keys] == [5, 7, 5, 9, 12, 12]
    assert [value for _, value in sorted(group.shown(FIRST).items())] == b"copy a c b x d e f".split()


@pytest.mark.parametrize("others", [1, 60])
def test_many_explicit_times_among_older_items_find_free_places(others: int) -> None:
    group = ScriptedGroup(11)
    there = [(time, name, b"there") for time in range(40) for name in [append_id(2), "é".encode()]]
    there += [(5, b"%d" % number, b"there") for number in range(others * 20)]
    assert group.put(FIRST, ALICE, rid(1), there) == (OK, 1)
    times = [timestamp_floor(time) for time in (*range(40), *range(40))]
    keys = keys_of(group, FIRST, appending(rid(2), *[b"new"] * 80, times=times, seen=1))
    shown = group.shown(FIRST)
    assert len(shown) == len(there) + 80
    assert all(max(key for key in shown if key.startswith(time)) in keys for time in times)


def test_puts_and_appends_have_entries_of_their_own() -> None:
    group = ScriptedGroup(5)
    first = group.send(FIRST, appending(rid(1), b"first"))
    puts = [group.send(FIRST, write_message(ALICE, rid(10 + n), [(n, b"", b"put")])) for n in range(3)]
    appends = [group.send(FIRST, appending(rid(20 + n), b"%d" % n)) for n in range(3)]
    group.run_until(lambda: set(puts + appends + [first]) <= set(group.answers))
    answers = [group.answers[token] for token in (*puts, *appends)]
    versions = [unpack_i64(answer.versions)[0] for answer in answers if isinstance(answer, Written)]
    assert versions == [2, 2, 2, 3, 3, 3]
    assert sorted(group.shown(FIRST).values()) == sorted([b"first", b"put", b"put", b"put", b"0", b"1", b"2"])


def test_conditional_appends_are_applied_at_their_version_only() -> None:
    group = ScriptedGroup(6)
    outcomes = []
    tokens = [group.send(FIRST, appending(rid(n), b"%d" % n, if_version=0)) for n in range(4)]
    group.run_until(lambda: set(tokens) <= set(group.answers))
    for token in tokens:
        answer = group.answers[token]
        assert isinstance(answer, Written)
        outcomes.append(answer.outcomes[0])
        assert len(answer.appended[0]) == (answer.outcomes[0] == OK)
    assert sorted(outcomes) == [OK, CONFLICT, CONFLICT, CONFLICT]
    assert len(group.shown(FIRST)) == 1


@pytest.mark.parametrize(
    ("kinds", "keys", "timeline"),
    [
        ((APPEND, PUT), [MICROSECONDS, MICROSECONDS], ALICE),
        ((APPEND,), [b""], ALICE),
        ((APPEND,), [bytes(4)], ALICE),
        ((APPEND,), [b"\xff" * 4], ALICE),
        ((APPEND,), [item_key(1)], ALICE),
        ((APPEND,), [MICROSECONDS], SYSTEM),
    ],
)
def test_malformed_appends_are_refused(kinds: tuple[int, ...], keys: list[bytes], timeline: bytes) -> None:
    group = ScriptedGroup(7)
    message = appending(rid(1), *[b"x"] * len(keys), timeline=timeline, times=keys)
    message.kinds = bytes(kinds)
    answer = group.call(FIRST, message)
    assert isinstance(answer, Written)
    assert list(answer.outcomes) == [INVALID]
    assert keys_of(group, FIRST, appending(rid(2), b"x"))


# ---------------------------------------------------------------- retries


def test_a_retry_gets_the_key_of_the_first_time_anywhere() -> None:
    group = ScriptedGroup(8)
    message = appending(rid(1), b"a", b"b")
    keys = keys_of(group, FIRST, merged(appending(rid(0), b"other"), message))[1:]
    keys_of(group, FIRST, appending(rid(2), b"later", seen=1))
    assert [keys_of(group, number, message) for number in (FIRST, SECOND, THIRD)] == [keys] * 3
    group.crash(FIRST)
    group.start(FIRST)
    group.run_until(lambda: group.replica(FIRST).state == VOTING)
    assert keys_of(group, FIRST, message) == keys
    assert len(group.shown(FIRST)) == 4


@pytest.mark.parametrize("explicit", [False, True])
def test_a_retry_gets_its_key_from_the_rows_where_the_log_has_only_ids(
    explicit: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = ScriptedGroup(9, settings=ReplicaSettings(log_keep_bytes=2_000))
    monkeypatch.setattr(LogArchive, "add", lambda *_: None)  # as if it had dropped these entries
    times = [timestamp_floor(7), MICROSECONDS] if explicit else None
    message = appending(rid(1), b"a", b"b", times=times)
    keys = keys_of(group, FIRST, message)
    for number in range(2, 12):
        keys_of(group, FIRST, appending(rid(number), bytes(1_000), seen=number - 1))
    group.run(1)
    assert group.replica(FIRST).core.timelines.of(ALICE).floor > 1
    assert keys_of(group, FIRST, message) == keys
    deletion = write_message(ALICE, rid(20), [(0, b"", b"")], seen=11, kinds=bytes((DELETE,)))
    deletion.keys = keys[:1]
    group.call(FIRST, deletion)
    for number in range(21, 30):
        keys_of(group, FIRST, appending(rid(number), bytes(1_000), seen=number - 9))
    group.run(1)
    assert keys_of(group, FIRST, message) == [b"", keys[1]], "a row that is gone can't be found"


def test_an_append_that_lost_its_entry_gets_another_key() -> None:
    """Another proposer takes the entry: the same request goes into a later one, under a key that names that one."""
    group = ScriptedGroup(10)
    keys_of(group, FIRST, appending(rid(1), b"1"))
    group.holds = lambda source, _target, _message: source == FIRST
    token = group.send(FIRST, appending(rid(2), b"2", seen=1))
    group.run(0.01)
    (other,) = keys_of(group, SECOND, appending(rid(3), b"3", seen=1))
    group.held.clear()
    group.holds = lambda _s, _t, _m: False
    group.run_until(lambda: token in group.answers)
    answer = group.answers[token]
    assert isinstance(answer, Written)
    assert (list(answer.outcomes), unpack_i64(answer.versions)) == ([OK], [3])
    assert split_item_key(other)[1] == append_id(2)
    assert split_item_key(answer.appended[0][0])[1] == append_id(3)
    assert sorted(group.shown(FIRST).values()) == [b"1", b"2", b"3"]
