"""Requests with mutations of several kinds, and conditions on one item."""

from __future__ import annotations

import pytest
from groups.append_requests import MICROSECONDS, appending
from groups.scripted_group import FIRST, SECOND, ScriptedGroup, rid
from timetier.cluster.model.keys import item_key, timestamp_floor
from timetier.cluster.model.messages import (
    APPEND,
    CONFLICT,
    DELETE,
    ERASE,
    FULL,
    INVALID,
    OK,
    PUT,
    STALE,
    WIPE,
    Write,
    Written,
)
from timetier.cluster.model.timelines.deleted_spans import MAX_BATCH_SPANS, span_key
from timetier.cluster.nodes.replica.paxos import entry_values


def request(number: int, *mutations: tuple[int, bytes], since: int = -1) -> Write:
    kinds, keys = zip(*mutations, strict=True)
    message = appending(rid(number), *[b""] * len(keys), times=list(keys), if_version=since)
    message.kinds, message.by_item = bytes(kinds), b"\x01" * (since >= 0)
    return message


def answer(group: ScriptedGroup, message: Write, replica: int = FIRST) -> Written:
    written = group.call(replica, message)
    assert isinstance(written, Written)
    return written


def span(low: int, high: int) -> tuple[int, bytes]:
    return ERASE, span_key(timestamp_floor(low), timestamp_floor(high))


def test_another_replica_answers_a_retry_with_the_keys_of_appends_that_the_request_itself_deleted() -> None:
    group = ScriptedGroup(7)
    message = request(1, (APPEND, MICROSECONDS), (WIPE, b""), (PUT, item_key(1)), (APPEND, timestamp_floor(1)))
    first = answer(group, message)
    assert list(first.outcomes) == [OK] and len(first.appended[0]) == 2 and all(first.appended[0])
    assert answer(group, message, SECOND) == first
    assert len(group.shown(FIRST)) == 2


@pytest.mark.parametrize(
    ("between", "outcome"),
    [
        *[(one, OK) for one in ((PUT, item_key(5, b"\x00")), (DELETE, item_key(4)), span(0, 5), span(6, 9))],
        *[(one, CONFLICT) for one in ((PUT, item_key(5)), (DELETE, item_key(5)), span(5, 6), (WIPE, b""))],
    ],
)
def test_a_condition_on_an_item_conflicts_only_with_what_touches_it(between: tuple[int, bytes], outcome: int) -> None:
    group = ScriptedGroup(7)
    for number, mutation in enumerate([(PUT, item_key(5)), between, (PUT, item_key(99))]):
        answer(group, request(number, mutation))
    assert list(answer(group, request(9, (DELETE, item_key(5)), since=1)).outcomes) == [outcome]


def test_a_condition_on_an_item_does_not_move_past_a_write_of_that_item() -> None:
    group = ScriptedGroup(7)
    for number in range(2):
        answer(group, request(number, (PUT, item_key(5))))
    assert list(answer(group, request(9, (DELETE, item_key(5)), since=1)).outcomes) == [CONFLICT]


def test_a_log_that_can_not_tell_is_no_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    group, message = ScriptedGroup(7), request(2, (PUT, item_key(5)), since=0)
    answer(group, request(1, (PUT, item_key(1))))
    with monkeypatch.context() as patch:
        patch.setattr(entry_values, "records_after", lambda *_: None)
        assert list(answer(group, message).outcomes) == [STALE]
    assert list(answer(group, message, SECOND).outcomes) == [OK]  # so a conflict would not have been final


def test_the_spans_of_a_request_count_towards_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_values, "MAX_DELETED_SPANS", 5)
    group, spans = ScriptedGroup(7), [span(2 * at, 2 * at + 1) for at in range(MAX_BATCH_SPANS + 1)]
    tried = [spans, spans[:3], spans[3:6], spans[3:5], [(WIPE, b""), spans[6]]]
    outcomes = [answer(group, request(number, *some)).outcomes[0] for number, some in enumerate(tried)]
    assert outcomes == [INVALID, OK, FULL, OK, OK]
    assert list(answer(group, request(9, spans[0], since=3)).outcomes) == [INVALID]
