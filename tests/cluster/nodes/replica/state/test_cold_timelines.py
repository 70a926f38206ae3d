"""Timelines that are not in memory: each costs one read by key, nothing of its state is lost, and retries are found."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from unittest import mock

import msgspec
import pytest
from fakes.counting_engine import CountedReads
from fakes.memory_engine import MemoryEngine
from groups.replica_group import ReplicaGroup, key_of, write_message
from groups.scripted_group import ALICE, ScriptedGroup, open_accept
from timetier.cluster.model.keys import item_key, priority
from timetier.cluster.model.messages import (
    ERASE,
    NO_BALLOT,
    OK,
    Prepare,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.model.timelines.id_kinds import LAST_STAMP, stamp_at
from timetier.cluster.nodes.replica.state.request_ids import FEW_ENTRIES
from timetier.cluster.nodes.replica.state.rows import TimelineMeta, is_plain_meta, meta_key
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

FIRST = 0
NAMES = [key for key in (key_of(f"owner-{number}") for number in range(400)) if priority(key, 3)[0] == FIRST][:40]
FEW_IN_MEMORY = ReplicaSettings(timelines_in_memory=3)
NO_META_ROWS = ReplicaSettings(meta_delay_s=1e6)  # but those of a test, and of timelines that leave the memory
OWN, PEER, THIRD = priority(ALICE, 3)
ALL = OWN, PEER, THIRD


def write(group: ReplicaGroup, entry: int, timelines: list[bytes] = NAMES) -> list[int]:
    """Write one item to each timeline in one message. Return their versions."""
    each = [
        write_message(name, stamp_at(entry) + name[-10:].rjust(10), [(entry, b"", b"v")], seen=entry - 1)
        for name in timelines
    ]
    message = Write(
        1,
        timelines,
        [one.request_ids[0] for one in each],
        pack_i64([entry - 1] * len(each)),
        pack_i64([-1] * len(each)),
        pack_u32([1] * len(each)),
        bytes(len(each)),
        [one.keys[0] for one in each],
        [b"v"] * len(each),
        2_000,
    )
    answer = group.call(FIRST, message)
    assert isinstance(answer, Written)
    assert answer.outcomes == bytes((OK,)) * len(each)
    return unpack_i64(answer.versions)


class CountedScans(CountedReads, MemoryEngine):
    """Counts rows that are read, and how often rows are looked for by a scan."""

    scans = 0

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self.scans += 1
        return super().scan(low, high, reverse=reverse)


def test_the_state_of_many_timelines_is_read_without_a_scan_for_each() -> None:
    group = ReplicaGroup(1, settings=FEW_IN_MEMORY)
    for member in group.members:
        member.engine.__class__ = CountedScans
    for entry in range(1, 5):
        assert write(group, entry) == [entry] * len(NAMES)
        group.run(2.0)
        assert all(group.replica(number).core.timelines.in_memory() < 10 for number in range(3))
    scans = [member.engine.scans for member in group.members]  # type: ignore[attr-defined]
    assert write(group, 5) == [5] * len(NAMES)
    more = [member.engine.scans - before for member, before in zip(group.members, scans, strict=True)]  # type: ignore[attr-defined]
    assert max(more) < len(NAMES) // 4, more


@pytest.mark.long
def test_a_retry_is_found_after_its_timeline_has_left_the_memory() -> None:
    group = ReplicaGroup(2, settings=FEW_IN_MEMORY)
    for entry in range(1, FEW_ENTRIES + 4):  # so that both ways to read the ids of requests are taken
        assert write(group, entry) == [entry] * len(NAMES)
        group.run(1.0)
        assert write(group, entry) == [entry] * len(NAMES), "it was applied before"
        group.run(1.0)


def evict(group: ReplicaGroup, timelines: list[bytes]) -> None:
    """Have all replicas learn what is chosen, save it, and drop timelines from memory."""
    group.run(0.06)
    for number, member in enumerate(group.members):
        replica = group.replica(number)
        for timeline in filter(None, map(replica.core.timelines.peek, timelines)):
            replica.core.timelines.evict(timeline)
        replica.durable(group.now, member.engine.sync())


def restart(group: ReplicaGroup, *, keeps_cache: bool = True) -> None:
    for number, member in enumerate(group.members):
        member.engine.sync()
        group.crash(number)
        if not keeps_cache:
            member.memory = bytearray(len(member.memory))
    for number in ALL:
        group.start(number)
    group.run_until(lambda: all(map(group.votes, ALL)))


def put(group: ReplicaGroup, second: int, *, at: int = OWN, items: int = 1) -> int:
    """Write to ALICE with the request id of a second, from a client that has seen nothing. Return the version."""
    rows = [(second, b"%d" % number, b"v") for number in range(items)]
    outcome, version = group.put(at, ALICE, stamp_at(second) + bytes(10), rows)
    assert outcome == OK
    return version


def meta_row_of(group: ReplicaGroup, number: int) -> TimelineMeta:
    return TimelineMeta.decode(group.members[number].engine.get(meta_key(ALICE)) or b"")


@pytest.mark.parametrize("count", [1, 8])
@pytest.mark.parametrize(("is_cached", "rows"), [(True, 1), (False, 2)])
def test_a_write_reads_only_the_meta_row_and_needs_no_prepare(count: int, is_cached: bool, rows: int) -> None:
    group, names = ReplicaGroup(3), NAMES[:count]
    for entry in range(1, FEW_ENTRIES + 3):
        write(group, entry, names)
    evict(group, names)
    for number, member in enumerate(group.members):
        member.engine.__class__ = CountedScans
        if not is_cached:
            group.replica(number).core.versions.forget(names)
    assert write(group, FEW_ENTRIES + 3, names) == [FEW_ENTRIES + 3] * count
    group.run(0.05)
    for number, member in enumerate(group.members):
        assert isinstance(member.engine, CountedScans)
        assert (member.engine.rows_read, member.engine.scans) == (rows * count, 0)
        assert not group.replica(number).core.counters.totals["prepares"]


def test_a_request_of_several_items_reads_no_ids_either() -> None:
    group = ReplicaGroup(4)
    put(group, 1, items=2)
    evict(group, [ALICE])
    engine = group.members[OWN].engine
    engine.__class__ = CountedScans
    assert put(group, 2, items=2) == 2
    assert isinstance(engine, CountedScans) and (engine.rows_read, engine.scans) == (1, 0)
    assert put(group, 2, items=2) == 2


@pytest.mark.parametrize("items", [1, 2])
@pytest.mark.parametrize("at", ALL)
def test_the_stamp_covers_every_chosen_request_in_any_order(items: int, at: int) -> None:
    group, seconds = ReplicaGroup(5), [5, 9, 7]
    for version, second in enumerate(seconds, 1):
        assert put(group, second, items=items) == version
        evict(group, [ALICE])
    assert [meta_row_of(group, number).stamp for number in ALL] == [9] * 3
    for version, second in enumerate(seconds, 1):
        assert put(group, second, at=at, items=items) == version
        evict(group, [ALICE])


@pytest.mark.parametrize("keeps_cache", [True, False])
@pytest.mark.parametrize("lag", [0, 1, 2, 3])
def test_entries_after_the_meta_row_are_found_after_a_crash(lag: int, keeps_cache: bool) -> None:
    group = ReplicaGroup(6, settings=NO_META_ROWS)
    put(group, 1)
    evict(group, [ALICE])
    for second in range(2, 2 + lag):
        put(group, second)
    group.run(0.06)
    restart(group, keeps_cache=keeps_cache)
    assert [meta_row_of(group, number).chosen for number in ALL] == [1] * 3
    for number in ALL:
        timeline = group.replica(number).core.timelines.of(ALICE)
        assert timeline.chosen + (timeline.accepted != NO_BALLOT) == 1 + lag
        assert timeline.stamp == timeline.chosen
    assert [put(group, second) for second in range(1 + lag, 0, -1)] == list(range(1 + lag, 0, -1))
    assert put(group, 50) == 2 + lag


def test_an_open_entry_behind_a_current_meta_row_is_not_overlooked() -> None:
    for leave in (restart, lambda group: evict(group, [ALICE])):
        group = ScriptedGroup(7, NO_META_ROWS)
        put(group, 1)
        evict(group, [ALICE])
        ballot = 0, group.replica(OWN).core.boot_id
        open_accept(group, PEER, ballot, b"x")
        leave(group)
        assert is_plain_meta(group.members[PEER].engine.get(meta_key(ALICE)) or b"")
        timeline = group.replica(PEER).core.timelines.of(ALICE)
        assert (timeline.chosen, timeline.accepted, timeline.ballot) == (1, ballot, ballot)


def test_a_retry_of_an_entry_after_the_meta_row_is_found() -> None:
    group = ReplicaGroup(11, settings=NO_META_ROWS)
    assert [put(group, second) for second in (1, 2)] == [1, 2]
    restart(group)
    assert put(group, 1) == 1


def test_a_span_that_was_deleted_after_the_meta_row_stays_deleted() -> None:
    group = ScriptedGroup(12, NO_META_ROWS)
    put(group, 1)
    message = write_message(ALICE, stamp_at(2) + bytes(10), [(0, b"", b"")], kinds=bytes((ERASE,)))
    message.keys = [span_key(item_key(0), item_key(2))]
    with mock.patch.object(group.replica(OWN).maintenance, "run", return_value=False):  # it would save the timeline
        group.call(OWN, message)
    assert meta_row_of(group, OWN).chosen < 2
    restart(group)
    assert group.replica(OWN).core.timelines.of(ALICE).hides(item_key(1, b"0"), 1)


def test_a_promise_takes_the_place_of_the_ballot_in_the_meta_row() -> None:
    group = ScriptedGroup(8)
    put(group, 1)
    evict(group, [ALICE])
    first, promised = group.replica(OWN).core.first_ballot, (4, group.replica(THIRD).core.boot_id)
    group.inject(THIRD, PEER, Prepare(ALICE, 2, promised))
    evict(group, [ALICE])
    timeline = group.replica(PEER).core.timelines.of(ALICE)
    assert (timeline.promised, timeline.ballot, timeline.origin) == (promised, first, first[1])
    assert put(group, 1, at=PEER) == 1


@pytest.mark.parametrize("entries", [3, FEW_ENTRIES + 3])
def test_a_meta_row_of_an_earlier_release_gets_the_stamp_of_its_whole_log(entries: int) -> None:
    group = ReplicaGroup(9, settings=ReplicaSettings(request_id_entries=2))
    for version, second in enumerate([90, *range(1, entries)]):
        assert group.put(OWN, ALICE, stamp_at(second) + bytes(10), [(1, b"", b"v")], seen=version)[0] == OK
    evict(group, [ALICE])
    for number in ALL:
        old = msgspec.structs.replace(meta_row_of(group, number), ballot=NO_BALLOT)
        group.members[number].engine.put(meta_key(ALICE), old.encode())
        assert meta_row_of(group, number).stamp == LAST_STAMP
    assert group.put(OWN, ALICE, stamp_at(50) + bytes(10), [(1, b"", b"v")], seen=entries) == (OK, entries + 1)
    assert not group.replica(OWN).core.counters.totals["prepares"]
    evict(group, [ALICE])
    assert meta_row_of(group, OWN).stamp == 90
    group.settings = replace(group.settings, request_id_entries=100)
    restart(group)
    assert put(group, 90) == 1


def test_the_ids_of_a_state_count_for_the_stamp() -> None:
    group = ScriptedGroup(10, ReplicaSettings(request_id_entries=4, log_keep_entries=4))
    group.cut_off(THIRD)
    for second in range(1, 11):
        assert group.put(OWN, ALICE, stamp_at(second) + bytes(10), [(1, b"", b"v")], seen=second - 1)[0] == OK
    group.cut = set()
    assert group.replica(THIRD).note_behind(group.now, OWN, ALICE, 10)
    group.pump(THIRD)
    evict(group, [ALICE])
    assert group.replica(THIRD).core.counters.totals["states_installed"] == 1
    assert group.put(THIRD, ALICE, stamp_at(10) + bytes(10), [(1, b"", b"v")], seen=9) == (OK, 10)
