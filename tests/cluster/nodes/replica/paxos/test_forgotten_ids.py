"""A retry is applied once, however old the version that its sender has seen. It is refused if its id may be gone."""

from __future__ import annotations

from dataclasses import replace

from groups.replica_group import write_message
from groups.scripted_group import ALICE, FIRST, THIRD, ScriptedGroup
from timetier.cluster.model.messages import OK, STALE, BeginRestore, Restore, TimelineState, Written
from timetier.cluster.model.timelines.id_kinds import stamp_at
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

SETTINGS = ReplicaSettings(request_id_entries=3, log_keep_entries=6)


def put(group: ScriptedGroup, replica: int, second: int, seen: int = 0, *, is_retry: bool = False) -> tuple[int, int]:
    request_id = stamp_at(second) + bytes(10)
    return group.put(replica, ALICE, request_id, [(second, b"", b"x")], seen=seen, is_retry=is_retry)


def with_twenty_entries(settings: ReplicaSettings = SETTINGS) -> ScriptedGroup:
    """Return a group whose entry n has the stamp n, and whose third replica has missed them all."""
    group = ScriptedGroup(1, settings)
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


def test_a_retry_is_looked_for_in_the_whole_log() -> None:
    group = with_twenty_entries()
    assert put(group, FIRST, 21) == (STALE, 20), "a first attempt is repeated with the present version"
    retries = [put(group, FIRST, number, is_retry=True) for number in (15, 19, 21, 21)]
    assert retries == [(OK, 15), (OK, 19), (OK, 21), (OK, 21)]


def test_a_retry_that_is_older_than_the_log_is_refused() -> None:
    group = with_twenty_entries(replace(SETTINGS, log_keep_s=1e-6))
    assert put(group, FIRST, 2, seen=1, is_retry=True) == (STALE, 20)


def test_a_retry_that_joins_its_queued_first_attempt_is_not_refused_with_it() -> None:
    group = with_twenty_entries()
    group.cut_off(FIRST)
    attempts = [(21, 20, False), (22, 0, False), (22, 0, True)]
    tokens = [
        group.send(FIRST, write_message(ALICE, stamp_at(at) + bytes(10), [(at, b"", b"x")], seen=seen, is_retry=again))
        for at, seen, again in attempts
    ]
    group.cut = set()
    group.run(1.0)
    answers = [group.answers[token] for token in tokens]
    assert [answer.outcomes[0] for answer in answers if isinstance(answer, Written)] == [OK, OK, OK]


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
