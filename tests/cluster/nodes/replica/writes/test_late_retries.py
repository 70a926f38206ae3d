"""However many entries a timeline has got since the first attempt of a write, its retry is answered rightly."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from groups.append_requests import appending
from groups.replica_group import write_message
from groups.scripted_group import ALICE, FIRST, SECOND, ScriptedGroup
from msgspec import structs
from timetier.cluster.model.messages import CONFLICT, OK, STALE, WIPE, Write, Written, pack_i64, unpack_i64
from timetier.cluster.model.timelines.id_kinds import FENCE, stamp_at
from timetier.cluster.nodes.replica.state.row_kinds import ARCHIVE, end_of
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

SETTINGS = ReplicaSettings(request_id_entries=2, log_keep_entries=2)
ENTRIES = 40  # more segments than one step reads


def request_id(second: int, number: int = 0) -> bytes:
    return stamp_at(second) + number.to_bytes(10)


def new_group(settings: ReplicaSettings = SETTINGS) -> ScriptedGroup:
    return ScriptedGroup(1, settings)


def fill(group: ScriptedGroup, first: int = 1) -> ScriptedGroup:
    """Entry n has the stamp n, and puts the item with the timestamp n."""
    for entry in range(first, ENTRIES + 1):
        assert group.put(FIRST, ALICE, request_id(entry), [(entry, b"", b"x" * 50)], seen=entry - 1) == (OK, entry)
    group.run(0.1)
    return group


def retry(group: ScriptedGroup, message: Write, **more: bytes) -> tuple[int, int]:
    answer = group.call(SECOND, structs.replace(message, is_retry=True, **more))
    assert isinstance(answer, Written)
    return answer.outcomes[0], unpack_i64(answer.versions)[0]


def put(second: int, number: int = 0, item: int = 0, **more: Any) -> Write:
    return write_message(ALICE, request_id(second, number), [(item, b"", b"late")], **more)


def segments(group: ScriptedGroup) -> list[bytes]:
    return [name for name, _ in group.members[SECOND].engine.scan(ARCHIVE, end_of(ARCHIVE))]


def test_a_retry_from_before_the_log_is_applied_once() -> None:
    for settings in (SETTINGS, replace(SETTINGS, log_keep_entries=8, log_keep_bytes=200)):
        group = fill(new_group(settings))
        assert [retry(group, put(entry)) for entry in range(1, ENTRIES)] == [(OK, at) for at in range(1, ENTRIES)]
        assert [retry(group, put(2, 1)) for _ in range(2)] == [(OK, ENTRIES + 1)] * 2


def test_a_retry_does_not_pass_a_gap_in_the_archive() -> None:
    group = fill(new_group())
    group.members[SECOND].engine.delete(segments(group)[0])
    assert [retry(group, put(*one)) for one in ((1, 0), (20, 0), (20, 1))] == [(STALE, 40), (OK, 20), (OK, 41)]


def test_a_late_retry_of_an_append_gets_its_key_although_the_item_is_gone() -> None:
    group, message = new_group(), structs.replace(appending(request_id(1), b"x"), is_retry=True)
    first = group.call(FIRST, message)
    wipe = structs.replace(write_message(ALICE, request_id(2), [(0, b"", b"")], kinds=bytes((WIPE,))), keys=[b""])
    group.call(FIRST, wipe)
    assert fill(group, 3).call(SECOND, message) == first


def test_a_late_condition_on_an_item_holds_unless_the_item_was_touched() -> None:
    group = fill(new_group())
    assert retry(group, put(3, 1, item=9, seen=3, if_version=3), by_item=b"\1") == (CONFLICT, ENTRIES)
    assert retry(group, put(3, 2, item=2, seen=3, if_version=3), by_item=b"\1") == (OK, ENTRIES + 1)


def test_a_late_guard_holds_unless_there_was_a_fence() -> None:
    group = new_group()
    assert group.put(FIRST, ALICE, FENCE.random_id(group.replica(FIRST).core.rng), [(1, b"", b"")]) == (OK, 1)
    fill(group, 2)
    assert retry(group, put(1, 1), guards=pack_i64([0])) == (STALE, ENTRIES)
    assert retry(group, put(1, 2), guards=pack_i64([1])) == (OK, ENTRIES + 1)


def test_the_archive_goes_by_age() -> None:
    group = new_group(replace(SETTINGS, log_keep_s=4.0))
    assert segments(fill(group))
    group.run(6.0)
    while group.replica(SECOND).run_maintenance(group.now):
        pass
    assert not segments(group)
