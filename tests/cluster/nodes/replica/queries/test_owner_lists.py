"""A replica's lists of a table's owners: all in a stable order, with newest timestamp and number of items."""

from __future__ import annotations

import random
from collections.abc import Set

import numpy as np
import pytest
from groups.cold_links import rid
from groups.replica_group import BUCKETS, ReplicaGroup, write_message
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import bucket_of, bucket_prefix, timeline_key
from timetier.cluster.model.messages import (
    DELETE,
    HAS_MORE,
    WIPE,
    AskOwners,
    OwnersList,
    unpack_i64,
)
from timetier.cluster.nodes.replica.queries import owners
from timetier.cluster.nodes.replica.queries.slices import in_one_slice
from timetier.cluster.nodes.replica.query_dispatch import slices as slices_of


def bits(buckets: Set[int], first: int) -> bytes:
    return np.packbits([bucket in buckets for bucket in range(first, BUCKETS)], bitorder="little").tobytes()


def told(
    group: ReplicaGroup,
    table: bytes,
    prefix: bytes = b"",
    *,
    buckets: Set[int] = frozenset(range(BUCKETS)),
    limit: int = 7,
) -> dict[bytes, tuple[int, int]]:
    """Items and newest timestamp of each timeline, in the order of the answers."""
    found: dict[bytes, tuple[int, int]] = {}
    at = bucket_prefix(0)
    for _ in range(10_000):
        question = AskOwners(table, prefix, at, bits(buckets, bucket_of(at)), limit)
        answer = in_one_slice(slices_of(group.replica(0), question))[0]
        assert isinstance(answer, OwnersList)
        assert len(answer.timelines) <= limit
        assert not found.keys() & set(answer.timelines)
        counts = zip(unpack_i64(answer.items), unpack_i64(answer.newest), strict=True)
        found |= dict(zip(answer.timelines, counts, strict=True))
        if not answer.next:
            return found
        assert answer.next > at
        at = answer.next
    raise AssertionError("it does not end")


TABLES = [b"t", b"tt", b"s", b"u"]


@pytest.mark.parametrize("cost", [100_000, 1, 60])
def test_every_owner_is_listed_once_whatever_the_prefix_and_the_limits(
    monkeypatch: pytest.MonkeyPatch, cost: int
) -> None:
    monkeypatch.setattr(owners, "COST_PER_ANSWER", cost)
    group, dice = ReplicaGroup(1, replicas=1), random.Random(1)
    names = {b"".join(dice.choices([b"a", b"b", b"\xff", b"\x00"], k=dice.randint(1, 6))) for _ in range(60)}
    names.add(b"a" * 255)
    expected: dict[bytes, tuple[int, int]] = {}
    for table in TABLES:
        for number, owner in enumerate(sorted(names)):
            if dice.random() < 0.7:
                key, count = timeline_key(table, owner, BUCKETS), dice.randint(1, 3)
                group.put(0, key, rid(number), [(at, b"", b"x") for at in range(count)])
                expected[key] = count, count - 1
    for table in TABLES:
        for prefix in (b"", b"a", b"\xff\x00", b"b" * 7, b"a" * 255):
            for buckets in (set(range(BUCKETS)), set(range(5, BUCKETS, 3))):
                found = told(group, table, prefix, buckets=buckets)
                wanted = {
                    key: facts
                    for key, facts in expected.items()
                    if key[4:].startswith(bytes((len(table),)) + table)
                    and key[6 + len(table) :].startswith(prefix)
                    and bucket_of(key) in buckets
                }
                assert found == wanted
                assert list(found) == sorted(found)


def test_deleted_items_don_t_count_and_many_are_counted_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owners, "ITEMS_COUNTED", 5)
    group = ReplicaGroup(1, replicas=1)
    few, many, gone, wiped = (timeline_key(b"t", owner, BUCKETS) for owner in (b"few", b"many", b"gone", b"wiped"))
    group.put(0, few, rid(1), [(at, b"", b"x") for at in range(5)])
    group.call(0, write_message(few, rid(2), [(4, b"", b""), (1, b"", b"")], kinds=bytes((DELETE, DELETE))))
    group.put(0, few, rid(3), [(1, b"", b"again"), (2, b"", b"other")])
    group.put(0, many, rid(4), [(at, b"", b"x") for at in range(6)])
    group.put(0, gone, rid(5), [(1, b"", b"x")])
    group.call(0, write_message(gone, rid(6), [(1, b"", b"")], kinds=bytes((DELETE,))))
    group.put(0, wiped, rid(7), [(1, b"", b"x")])
    wipe = write_message(wiped, rid(8), [(0, b"", b"")], kinds=bytes((WIPE,)))
    wipe.keys = [b""]
    group.call(0, wipe)
    question = AskOwners(b"t", b"", b"", b"", 0, [few, many, gone, wiped])
    answer = in_one_slice(slices_of(group.replica(0), question))[0]
    assert isinstance(answer, OwnersList)
    assert answer.timelines == [few, many, gone, wiped]
    assert unpack_i64(answer.items) == [4, 5, 0, 0]
    assert unpack_i64(answer.newest) == [3, 5, 0, 0]
    assert list(answer.flags) == [0, HAS_MORE, 0, 0]


def test_a_replica_refuses_buckets_that_it_does_not_serve() -> None:
    group = ReplicaGroup(1, replicas=1, owned=range(0, BUCKETS, 2))
    for question in (
        AskOwners(b"t", b"", bucket_prefix(0), bits({0, 1}, 0), 10),
        AskOwners(b"t", b"", b"", b"", 0, [bucket_prefix(1) + b"\x01t\x01a"]),
    ):
        with pytest.raises(Unavailable, match="belong to another group"):
            in_one_slice(slices_of(group.replica(0), question))
