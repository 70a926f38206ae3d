"""A replica's part of a feed: the newest items of many timelines together, and heads for the others."""

from __future__ import annotations

from typing import Any

import pytest
from groups.cold_links import commit, link_of
from groups.replica_group import ReplicaGroup, key_of, write_message
from groups.scripted_group import ALICE, FIRST, SECOND, THIRD, ScriptedGroup, open_accept, rid
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import bucket_of, item_key, timestamp_floor
from timetier.cluster.model.messages import (
    ERASE,
    MAX_EXCERPTS,
    MAX_EXCERPTS_BYTES,
    OK,
    WIPE,
    AskExcerpts,
    AskSame,
    Excerpts,
    Same,
    pack_i64,
    unpack_i64,
    unpack_u32,
)
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.model.timelines.version_bases import ALL_TABLES, LEAST_BASE, VersionBases
from timetier.cluster.nodes.replica.state.rows import meta_key
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

BOB, CAROL = key_of("bob"), key_of("carol")


def excerpts(group: ReplicaGroup, replica: int, *timelines: bytes, limit: int = 10, bound: bytes = b"") -> Excerpts:
    answer = group.call(replica, AskExcerpts(list(timelines), [bound] * len(timelines), b"", limit, []))
    assert isinstance(answer, Excerpts)
    return answer


def above(timestamp: int) -> bytes:
    return item_key(timestamp) + b"\x00"


def keys(*timestamps: int) -> list[bytes]:
    return list(map(item_key, timestamps))


def put(group: ReplicaGroup, timeline: bytes, *timestamps: int, value: bytes = b"v") -> None:
    assert group.put(FIRST, timeline, rid(timestamps[0]), [(at, b"", value) for at in timestamps])[0] == OK
    group.run(0.1)


def confirms(group: ReplicaGroup, replica: int, timeline: bytes, version: int) -> bool:
    answer = group.call(replica, AskSame(group.replica(replica).core.versions.digest(timeline), pack_i64([version])))
    assert isinstance(answer, Same)
    return not answer.others


def test_only_the_newest_items_come_and_each_timeline_says_where_it_goes_on() -> None:
    group = ReplicaGroup(1)
    put(group, ALICE, 1, 7, 9)
    put(group, BOB, 2, 8)
    put(group, CAROL, 3, 4)
    found = excerpts(group, SECOND, ALICE, BOB, CAROL, key_of("nobody"), limit=2)
    assert (unpack_u32(found.places), unpack_u32(found.counts), found.keys) == ([0, 1], [1, 1], keys(9, 8))
    assert (found.lows, unpack_i64(found.chosen)) == ([above(7), above(2), above(4), b""], [1, 1, 1, 0])
    found = excerpts(group, SECOND, ALICE, BOB, CAROL, bound=item_key(4))
    assert (found.keys, found.lows) == (keys(3, 2, 1), [b""] * 3)


def test_an_excerpt_has_no_row_of_an_open_entry() -> None:
    group = ScriptedGroup(2)
    put(group, ALICE, 0)
    open_accept(group, SECOND, (0, group.replica(FIRST).core.boot_id), b"o")
    found = excerpts(group, SECOND, ALICE)
    assert (found.values, unpack_i64(found.chosen)) == ([b"v"], [1])


def test_an_excerpt_has_no_item_of_a_deleted_span() -> None:
    group = ScriptedGroup(3)
    put(group, ALICE, 1, 2, 3, 4)
    replica: Any = group.replica(FIRST)
    replica.run_maintenance = lambda _now: None  # which would remove the rows
    message = write_message(ALICE, rid(9), [(0, b"", b"")], seen=1, kinds=bytes((ERASE,)))
    message.keys = [span_key(item_key(2), item_key(4))]
    group.call(FIRST, message)
    assert excerpts(group, FIRST, ALICE).keys == keys(4, 1)


def test_no_excerpt_names_an_item_of_a_deleted_timeline() -> None:
    group = ScriptedGroup(3)
    put(group, ALICE, 1, 4)
    put(group, BOB, 9)
    replica: Any = group.replica(FIRST)
    replica.run_maintenance = lambda _now: None  # which would remove the rows
    message = write_message(ALICE, rid(7), [(0, b"", b"")], seen=1, kinds=bytes((WIPE,)))
    message.keys = [b""]
    group.call(FIRST, message)
    found = excerpts(group, FIRST, ALICE, BOB, limit=1)
    assert (unpack_i64(found.chosen), found.lows, found.keys) == ([-1, 1], [b"", b""], keys(9))
    assert group.put(FIRST, ALICE, rid(8), [(20, b"", b"v")], seen=2)[0] == OK
    found = excerpts(group, FIRST, ALICE, limit=1)
    assert (unpack_i64(found.chosen), found.lows) == ([-1], [b""])


def test_the_head_of_a_timeline_with_an_open_entry_behind_its_meta_row_is_not_confirmed() -> None:
    group = ScriptedGroup(4, ReplicaSettings(meta_delay_s=1e6))
    put(group, ALICE, 0)
    core = group.replica(SECOND).core
    core.timelines.evict(core.timelines.of(ALICE))
    open_accept(group, SECOND, (0, group.replica(FIRST).core.boot_id), b"o")
    group.cut_off(SECOND)
    group.run(0.01)
    core.timelines.evict(core.timelines.of(ALICE))
    group.call(SECOND, AskExcerpts([], [], b"", 1, [ALICE]))
    assert not confirms(group, SECOND, ALICE, 1)


def test_the_other_timelines_can_be_confirmed_afterwards() -> None:
    group = ReplicaGroup(5)
    put(group, ALICE, 1)
    core = group.replica(SECOND).core
    core.timelines.evict(core.timelines.of(ALICE))
    core.versions.forget([ALICE])
    assert not confirms(group, SECOND, ALICE, 1)
    group.call(SECOND, AskExcerpts([], [], b"", 1, [ALICE]))
    assert confirms(group, SECOND, ALICE, 1) and not core.timelines.holds(ALICE)


def test_a_damaged_meta_row_among_the_other_timelines_fails_only_its_own() -> None:
    group = ReplicaGroup(5)
    put(group, ALICE, 1)
    put(group, BOB, 2)
    core = group.replica(SECOND).core
    core.isolation.is_on = True
    core.timelines.evict(core.timelines.of(ALICE))
    core.versions.forget([ALICE])
    core.engine.put(meta_key(ALICE), b"x")
    found = group.call(SECOND, AskExcerpts([BOB], [b""], b"", 1, [ALICE]))
    assert isinstance(found, Excerpts) and (unpack_i64(found.chosen), found.keys) == ([1, -1], keys(2))
    assert core.quarantine.covers(ALICE)


def test_an_excerpt_ends_where_blocks_begin() -> None:
    group = ReplicaGroup(6)
    put(group, ALICE, 5, 150)
    commit(group, FIRST, link_of(1), 2, 0)
    put(group, ALICE, 50)
    found = excerpts(group, FIRST, ALICE)
    assert (found.keys, found.lows) == (keys(150), [timestamp_floor(101)])


def test_a_replica_that_is_behind_its_links_gives_no_excerpt() -> None:
    group = ScriptedGroup(7)
    put(group, ALICE, 5, 150)
    group.holds = lambda _source, target, message: target == THIRD and repr(ALICE) in repr(message)
    put(group, ALICE, 6)
    commit(group, FIRST, link_of(2), 3, 0)
    group.run(0.1)
    assert group.chosen(THIRD) == 1
    found = excerpts(group, THIRD, ALICE, BOB)
    assert (unpack_i64(found.chosen), found.keys) == ([-1, 0], [])


def test_an_excerpt_has_the_version_of_a_jump_once_that_is_chosen() -> None:
    group = ReplicaGroup(8)
    put(group, ALICE, 1)
    group.replica(FIRST).core.bases = VersionBases({ALL_TABLES: LEAST_BASE})
    group.send(FIRST, write_message(ALICE, rid(2), [(2, b"", b"v")], seen=1))
    group.run_until(lambda: group.replica(SECOND).core.timelines.of(ALICE).record)
    token = group.send(SECOND, AskExcerpts([ALICE], [b""], b"", 10, []))
    group.run(0.1)
    early, late = group.answers[token], excerpts(group, SECOND, ALICE)
    assert isinstance(early, Excerpts)
    assert (unpack_i64(early.chosen), early.keys) == ([1], keys(1))
    assert (unpack_i64(late.chosen), unpack_i64(late.versions)) == ([LEAST_BASE + 1], [LEAST_BASE + 1, 1])
    assert not confirms(group, SECOND, ALICE, 1)


def test_excerpts_wait_while_the_flush_of_their_rows_is_held() -> None:
    group = ReplicaGroup(9)
    put(group, ALICE, 1)
    group.members[THIRD].sync_at = group.now + 1.0
    put(group, ALICE, 2)
    token = group.send(THIRD, AskExcerpts([ALICE], [b""], b"", 10, []))
    group.run(0.5)
    assert token not in group.answers
    group.run_until(lambda: token in group.answers)


def test_a_response_is_small_whatever_the_items_are() -> None:
    group = ReplicaGroup(10)
    put(group, ALICE, 1, 2, 3, value=bytes(MAX_EXCERPTS_BYTES // 3 + 1))
    put(group, BOB, 4, value=bytes(MAX_EXCERPTS_BYTES + 1))
    found = excerpts(group, FIRST, ALICE)
    assert (found.keys, found.lows) == (keys(3, 2), [above(1)])
    found = excerpts(group, FIRST, ALICE, BOB)
    assert (found.keys, found.lows) == ([], [above(3), above(4)])


def test_a_timeline_of_another_group_has_no_excerpt() -> None:
    group = ReplicaGroup(11, owned=[bucket_of(ALICE)])
    put(group, ALICE, 1)
    assert unpack_i64(excerpts(group, FIRST, BOB, ALICE).chosen) == [-1, 1]


@pytest.mark.parametrize(
    "message",
    [
        AskExcerpts([ALICE], [], b"", 1, []),
        AskExcerpts([ALICE], [b"short"], b"", 1, []),
        AskExcerpts([ALICE], [b""], b"short", 1, []),
        AskExcerpts([ALICE], [b""], b"", 0, []),
        AskExcerpts([ALICE], [b""], b"", 1, [BOB] * MAX_EXCERPTS),
        AskExcerpts([ALICE[:-1]], [b""], b"", 1, []),
    ],
)
def test_a_malformed_request_is_refused(message: AskExcerpts) -> None:
    with pytest.raises(InvalidRequest):
        ReplicaGroup(12).send(FIRST, message)
