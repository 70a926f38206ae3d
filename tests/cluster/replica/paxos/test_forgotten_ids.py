"""A replica that starts with more `request_id_entries` refuses the retries whose ids it never got."""

from __future__ import annotations

from dataclasses import replace

from groups.scripted_group import ALICE, FIRST, THIRD, ScriptedGroup
from timetier.cluster.messages import OK, STALE, BeginRestore, Restore, TimelineState
from timetier.cluster.replica.state.settings import ReplicaSettings
from timetier.cluster.timelines.request_stamps import stamp_at

SETTINGS = ReplicaSettings(request_id_entries=3, log_keep_entries=6)


def put(group: ScriptedGroup, replica: int, second: int, seen: int = 0) -> tuple[int, int]:
    return group.put(replica, ALICE, stamp_at(second) + bytes(10), [(second, b"", b"x")], seen=seen)


def with_twenty_entries() -> ScriptedGroup:
    """Return a group whose entry n has the stamp n, and whose third replica has missed them all."""
    group = ScriptedGroup(1, SETTINGS)
    group.cut_off(THIRD)
    for number in range(1, 21):
        assert put(group, FIRST, number, number - 1) == (OK, number)
    group.cut = set()
    return group


def restart_with_a_wider_window(group: ScriptedGroup, number: int) -> None:
    group.members[number].engine.commit()
    group.members[number].engine.sync()
    group.crash(number)
    group.settings = replace(group.settings, request_id_entries=64, log_keep_entries=64)
    group.start(number)
    group.run_until(lambda: group.votes(number))


def test_a_state_has_the_stamps_of_the_ids_that_it_leaves_out() -> None:
    group = with_twenty_entries()
    assert group.replica(THIRD).note_behind(group.now, FIRST, ALICE, 20)
    group.pump(THIRD)
    group.run(2.0)
    restart_with_a_wider_window(group, THIRD)
    assert [put(group, THIRD, number) for number in (17, 18, 21)] == [(STALE, 20), (OK, 18), (OK, 21)]


def test_a_restored_timeline_refuses_what_its_backup_may_have_left_out() -> None:
    group = ScriptedGroup(1, SETTINGS)
    ids = [(entry, [stamp_at(entry) + bytes(10)]) for entry in (18, 19, 20)]
    state = TimelineState(ALICE, 20, 0, ids, 0, False, [], [])
    for number in range(3):
        group.replica(number).begin_restore(group.now, 0, BeginRestore("r"), 1, True)
        group.replica(number).restore(group.now, 0, Restore("r", [state]))
    restart_with_a_wider_window(group, FIRST)
    assert [put(group, FIRST, number) for number in (17, 18)] == [(STALE, 20), (OK, 18)]
