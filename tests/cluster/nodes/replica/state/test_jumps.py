"""An entry that jumps is decided like any other, and leaves nothing under the number that it had while it was open."""

from __future__ import annotations

from groups.replica_group import ReplicaGroup, key_of, write_message
from timetier.cluster.infra.scripting.votes import PROVEN, Votes
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import (
    CONFLICT,
    OK,
    STALE,
    AskVersions,
    Versions,
    WatchChanges,
    WatchedChanges,
    pack_i64,
    unpack_i64,
)
from timetier.cluster.model.timelines.version_bases import ALL_TABLES, LEAST_BASE, VersionBases
from timetier.cluster.nodes.replica.state.rows import log_entry, log_key, prefix_end, rows_prefix, version_of

ALICE = key_of("alice")
FIRST = LEAST_BASE + 1


def at_version_two(*with_base: int) -> ReplicaGroup:
    group = ReplicaGroup(1)
    for number in (1, 2):
        assert put(group, 0, number) == (OK, number)
    group.run(0.1)
    for number in with_base:
        group.replica(number).core.bases = VersionBases({ALL_TABLES: LEAST_BASE})
    return group


def put(group: ReplicaGroup, replica: int, number: int, **more: int) -> tuple[int, int]:
    return group.put(replica, ALICE, bytes([number]) * 16, [(number, b"", b"value")], **more)


def stored(group: ReplicaGroup, replica: int) -> tuple[list[int], list[int]]:
    """Return the numbers of the log records, and the versions of the rows."""
    engine, prefix = group.replica(replica).core.engine, rows_prefix(ALICE)
    log = [log_entry(name) for name, _ in engine.scan(log_key(ALICE, 0), log_key(ALICE, 2 * FIRST))]
    return log, [version_of(name) for name, _ in engine.scan(prefix, prefix_end(prefix))]


def test_the_next_write_jumps_once_and_a_replica_that_has_missed_it_catches_up_by_the_log() -> None:
    group = at_version_two(0, 1)
    assert put(group, 0, 9, if_version=3) == (CONFLICT, 2)
    group.crash(2)
    assert put(group, 0, 3, if_version=2) == put(group, 1, 3, if_version=2) == (OK, FIRST), "the second is a retry"
    assert put(group, 0, 4, seen=2) == (OK, FIRST + 1)
    assert put(group, 0, 9, seen=FIRST, if_version=2) == (CONFLICT, FIRST + 1)
    group.start(2)
    group.run_until(lambda: group.votes(2))
    assert put(group, 2, 5, seen=FIRST + 1) == (OK, FIRST + 2)
    group.run(0.1)
    new = [FIRST, FIRST + 1, FIRST + 2]
    assert [stored(group, replica) for replica in range(3)] == [(new, [1, 2, *new])] * 3
    assert not group.replica(2).core.counters.totals["states_installed"]


def test_an_open_jump_proves_no_version_and_is_completed_by_a_replica_without_the_base() -> None:
    group = at_version_two(0)
    group.send(0, write_message(ALICE, b"3" * 16, [(3, b"", b"value")], seen=2))
    group.run_until(lambda: all(group.replica(peer).core.timelines.of(ALICE).record for peer in (1, 2)))
    group.crash(0)
    votes = Votes(3)
    for peer in (1, 2):
        answer = group.call(peer, AskVersions([ALICE]))
        assert isinstance(answer, Versions)
        votes.add(str(peer), unpack_i64(answer.chosen)[0], answer.opens[0].ballot)
    assert votes.verdict().state != PROVEN
    assert put(group, 1, 4, seen=2) == (OK, FIRST + 1)
    assert stored(group, 1) == ([FIRST, FIRST + 1], [1, 2, FIRST, FIRST + 1])


def test_only_a_watcher_at_the_version_before_a_jump_follows_it() -> None:
    group = at_version_two(0)
    put(group, 0, 3, seen=2)

    def told(version: int) -> object:
        request = WatchChanges(b"w" * 16, True, [ALICE], pack_i64([version]), 1_000, follows_jumps=True)
        answer = group.call(0, request)
        assert isinstance(answer, WatchedChanges)
        (changes,) = answer.timelines
        return [(entry.jumped_from, entry.version, entry.keys) for entry in changes.entries] or changes.outcome

    assert told(2) == [(2, FIRST, [item_key(3)])]
    assert told(1) == told(3) == STALE
