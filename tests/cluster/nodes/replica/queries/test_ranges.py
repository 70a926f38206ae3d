"""The shortcuts for plain rows and for single items give exactly the answers of the scans that handle any row."""

from __future__ import annotations

import random
from typing import Any

import pytest
from groups.replica_group import ReplicaGroup, key_of, write_message
from timetier.cluster.model.keys import item_key, timestamp_floor
from timetier.cluster.model.messages import DELETE, ERASE, POINT, PUT, RANGE, WIPE, Check, Write, pack_i64, pack_u32
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.nodes.replica.queries import reads
from timetier.cluster.nodes.replica.replica import Replica

TIMELINES = [key_of(owner) for owner in ("alice", "bob", "carol")]
INSTANTS = 40


def a_write(rng: random.Random, timeline: bytes) -> Write:
    """Return a request that mostly puts items, of which some replace others."""
    kind = rng.choices([PUT, DELETE, ERASE, WIPE], [30, 3, 1, 0.3])[0]
    places = rng.sample(range(INSTANTS), rng.choice([1, 1, 4]) if kind == PUT else 1)
    items = [(at, rng.choice([b"", b"", b"\0id"]), rng.randbytes(rng.randrange(60)) * (kind == PUT)) for at in places]
    message = write_message(timeline, rng.randbytes(16), items, kinds=bytes([kind]) * len(items))
    if kind in (ERASE, WIPE):
        message.keys = [span_key(timestamp_floor(places[0]), timestamp_floor(places[0] + 5)) * (kind == ERASE)]
    return message


def a_question(rng: random.Random) -> Check:
    def bound() -> bytes:
        at = rng.randrange(INSTANTS)
        return rng.choice([b"", b"", timestamp_floor(at), item_key(at), item_key(at) + b"\0"])

    count = len(TIMELINES)
    bounds, stops = ([bound() for _ in TIMELINES] for _ in range(2))
    limits = pack_u32(rng.choices([1, 2, 5, 100], k=count))
    return Check(TIMELINES, pack_i64([-1] * count), bytes([RANGE]) * count, bounds, limits, stops=stops)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_both_ways_give_the_same_answers(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, group = random.Random(seed), ReplicaGroup(seed)
    monkeypatch.setattr(reads, "RANGE_BYTES", [4 << 20, 300][seed % 2])
    monkeypatch.setattr(Replica, "run_maintenance", lambda *_: False)  # they would purge the rows of deleted spans
    plain_rows = reads._plain_rows
    ends: set[tuple[bool, bool | None]] = set()

    def watched(*arguments: Any) -> bytes | None:
        before = len(arguments[1].keys)
        floor = plain_rows(*arguments)
        ends.add((len(arguments[1].keys) > before, None if floor is None else bool(floor)))
        return floor

    for _ in range(80):
        group.send(0, a_write(rng, rng.choice(TIMELINES)))
        group.run(rng.choice([0.0, 0.05]))  # without time its entry stays open
        for _ in range(10):
            question, answers = a_question(rng), []
            for way in (watched, lambda *_: None):
                monkeypatch.setattr(reads, "_plain_rows", way)
                answers.append(group.replica(0).reads.check(question, group.now))
            assert answers[0] == answers[1]
    assert ends == {(False, None), (False, False), (True, None), (True, False), (True, True)}


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.medium
def test_lookups_by_version_find_the_same_item_as_a_scan(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, group, writes = random.Random(seed), ReplicaGroup(seed), 60
    monkeypatch.setattr(Replica, "run_maintenance", lambda *_: False)  # hidden rows stay
    keys = [item_key(at, item_id) for at in range(INSTANTS) for item_id in (b"", b"\0id")]
    count = len(keys)
    question = Check(
        TIMELINES[:1] * count, pack_i64([-1] * count), bytes([POINT]) * count, keys, pack_u32([1] * count), []
    )
    kinds: set[int] = set()
    for _ in range(writes):
        group.send(0, a_write(rng, TIMELINES[0]))
        group.run(rng.choice([0.0, 0.05]))  # without time its entry stays open
        answers = []
        for most in (0, writes):
            monkeypatch.setattr(reads, "MAX_PROBED_VERSIONS", most)
            answers.append(group.replica(0).reads.check(question, group.now))
        assert answers[0] == answers[1]
        kinds.update(answers[0][0].kinds)
    assert kinds == {PUT, DELETE}
