"""A page behind thousands of deletions: they are passed once, and whatever is written among them is seen."""

from __future__ import annotations

import random

import pytest
from fakes.counting_engine import CountingEngine
from groups.replica_group import Member, ReplicaGroup, key_of
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import DELETE, FORWARD, OK, PUT, RANGE, WIPE, Check, pack_i64, pack_u32, unpack_u32
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.replica.state import hidden_spans
from timetier.cluster.nodes.replica.state.hidden_spans import HiddenSpans

T = key_of("alice")


def page(replica: Replica, limit: int, before: bytes = b"") -> tuple[list[tuple[bytes, bytes]], bytes]:
    """Live items of one answer, newest first, and down to where it is complete."""
    question = Check([T], pack_i64([-1]), bytes((RANGE,)), [before], pack_u32([limit]))
    answer, _ = replica.reads.check(question, 0.0)
    assert unpack_u32(answer.counts) == [len(answer.keys)]
    rows = zip(answer.keys, answer.values, answer.kinds, strict=True)
    return [(key, value) for key, value, kind in rows if kind == PUT], answer.floors[0]


def all_items(replica: Replica, limit: int = 3) -> list[tuple[bytes, bytes]]:
    """All live items, newest first, and of each answer as many as are surely there."""
    found, floor = page(replica, limit)
    while floor:
        more, lower = page(replica, limit, floor)
        assert lower < floor, "an answer that holds nothing"
        found, floor = found + more, lower
    return found


def oldest_first(replica: Replica, limit: int = 3) -> list[tuple[bytes, bytes]]:
    """All live items, oldest first, in answers that begin with the oldest ones."""
    found: list[tuple[bytes, bytes]] = []
    low = b""
    while True:
        question = Check([T], pack_i64([-1]), bytes((FORWARD,)), [low], pack_u32([limit]), stops=[b""])
        answer, _ = replica.reads.check(question, 0.0)
        rows = zip(answer.keys, answer.values, answer.kinds, strict=True)
        found += [(key, value) for key, value, kind in rows if kind == PUT][::-1]
        (high,) = answer.floors
        if not high:
            return found
        assert high > low, "an answer that holds nothing"
        low = high


def group_of(seed: int) -> ReplicaGroup:
    """Three replicas that count which rows they read."""
    group = ReplicaGroup(seed)
    group.members = [Member(CountingEngine()) for _ in range(3)]
    for number in range(3):
        group.start(number)
    group.run_until(lambda: all(map(group.votes, range(3))))
    return group


def rows_read(replica: Replica) -> int:
    """How many rows the newest page costs."""
    engine = replica.core.engine
    assert isinstance(engine, CountingEngine)
    before = engine.rows_read
    all_items(replica)
    return engine.rows_read - before


class Writer:
    """Writes to the timeline, each time what a new request brings."""

    def __init__(self, group: ReplicaGroup) -> None:
        self.group = group
        self.number = 0

    def write(self, kind: int, timestamps: list[int], wait_s: float = 0.1) -> None:
        self.number += 1
        items = [(at, b"", b"" if kind != PUT else b"%d" % self.number) for at in timestamps]
        request_id = self.number.to_bytes(16, "big")
        outcome, _ = self.group.put(0, T, request_id, items, seen=self.number - 1, kinds=bytes((kind,)) * len(items))
        assert outcome == OK
        self.group.run(wait_s)


def test_deletions_are_passed_once_and_what_is_written_among_them_is_seen() -> None:
    group = group_of(1)
    writer = Writer(group)
    writer.write(PUT, list(range(5_000)))
    writer.write(DELETE, list(range(1, 4_999)))
    for number in range(3):
        replica = group.replica(number)
        assert all_items(replica) == [(item_key(4_999), b"1"), (item_key(0), b"1")]
        assert rows_read(replica) < 100, "the second reader is led past them"
    writer.write(PUT, [2_000])
    for number in range(3):
        replica = group.replica(number)
        assert [key for key, _ in all_items(replica)] == [item_key(4_999), item_key(2_000), item_key(0)]
        assert rows_read(replica) < 100, "and a write among them costs no further walk"


def test_a_queue_of_which_the_oldest_items_were_deleted_is_read_from_its_present_beginning() -> None:
    group = group_of(1)
    writer = Writer(group)
    writer.write(PUT, list(range(5_000)))
    writer.write(DELETE, list(range(4_990)))
    replica = group.replica(0)
    left = [(item_key(number), b"1") for number in range(4_990, 5_000)]
    assert oldest_first(replica) == left
    before = replica.core.engine.rows_read  # type: ignore[attr-defined]
    assert oldest_first(replica) == left
    assert replica.core.engine.rows_read - before < 100  # type: ignore[attr-defined]
    writer.write(PUT, [7])
    assert oldest_first(replica) == [(item_key(7), b"3"), *left]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_answers_with_notes_are_those_without(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also while an entry is open, after wipes, and after another replica's state was taken over."""
    monkeypatch.setattr(hidden_spans, "LEAST_ROWS", 2)
    rng = random.Random(seed)
    group = group_of(seed)
    writer = Writer(group)
    noted = 0
    for _ in range(60):
        kind = rng.choice((PUT, PUT, DELETE, DELETE, DELETE))
        low = rng.randrange(40)
        if rng.random() < 0.04:
            writer.number += 1
            group.put(0, T, writer.number.to_bytes(16, "big"), [(0, b"", b"")], seen=0, kinds=bytes((WIPE,)))
        else:
            writer.write(kind, list(range(low, low + rng.randint(1, 15))), rng.choice((0.0, 0.0, 0.02)))
        for number in range(3):
            replica = group.replica(number)
            sink_bounds = replica.core.sink_bounds
            with_notes = all_items(replica, rng.randint(1, 5))
            assert oldest_first(replica, rng.randint(1, 5)) == with_notes[::-1]
            assert all_items(replica, rng.randint(1, 5)) == with_notes
            noted += bool(sink_bounds.hidden)
            kept, sink_bounds.hidden = sink_bounds.hidden, HiddenSpans()
            assert with_notes == all_items(replica, 100)
            sink_bounds.hidden = kept
    assert noted > 30, "there was something to be led past"
