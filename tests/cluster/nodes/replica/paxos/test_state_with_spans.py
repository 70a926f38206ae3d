"""A replica that copies a whole timeline gets its deleted spans: without them it would show their items in blocks."""

from __future__ import annotations

from groups.replica_group import ReplicaGroup, key_of, write_message
from timetier.cluster.model.keys import priority, timestamp_floor
from timetier.cluster.model.messages import ERASE, OK
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan, span_key

ALICE = key_of("alice")
FIRST, _, THIRD = priority(ALICE, 3)


def test_a_state_brings_its_deleted_spans() -> None:
    group = ReplicaGroup(1)
    group.crash(THIRD)
    assert group.put(FIRST, ALICE, b"1" * 16, [(1, b"", b"goes"), (9, b"", b"stays")]) == (OK, 1)
    erase = write_message(ALICE, b"2" * 16, [(0, b"", b"")], seen=1, kinds=bytes((ERASE,)))
    erase.keys = [span_key(b"", timestamp_floor(5))]
    group.call(FIRST, erase)
    group.run_until(lambda: group.replica(FIRST).core.timelines.of(ALICE).floor == 1)
    group.start(THIRD)
    group.run_until(lambda: group.votes(THIRD))
    late = group.replica(THIRD)
    late.note_behind(group.now, FIRST, ALICE, 2)
    group.pump(THIRD)
    group.run_until(lambda: late.core.timelines.of(ALICE).chosen == 2)
    assert late.core.counters.totals["states_installed"] == 1
    assert late.core.timelines.of(ALICE).deleted_spans == (DeletedSpan(b"", timestamp_floor(5), 1),)
