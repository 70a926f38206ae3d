"""Digests of one table: the same as among those of all, and none of another table is computed or walked past."""

from __future__ import annotations

import random

import pytest
from groups.cold_links import rid
from groups.replica_group import BUCKETS, ReplicaGroup
from timetier.cluster.model.keys import bucket_prefix, split_timeline, timeline_key
from timetier.cluster.model.messages import AskDigests, Digests
from timetier.cluster.nodes.replica.queries import digests
from timetier.cluster.nodes.replica.queries.slices import in_one_slice
from timetier.cluster.nodes.replica.query_dispatch import slices as slices_of

TABLES = [b"t", b"tt", b"s", b"u", b"t\x01", b"a-longer-name"]


def filled(timelines: dict[bytes, int], seed: int = 1) -> ReplicaGroup:
    """A replica with so many timelines of each table."""
    group = ReplicaGroup(seed, replicas=1)
    names = [timeline_key(table, b"owner%d" % n, BUCKETS) for table, count in timelines.items() for n in range(count)]
    random.Random(seed).shuffle(names)
    for number, name in enumerate(names):
        group.put(0, name, rid(number), [(1, b"", name[-4:])])
    return group


def told(group: ReplicaGroup, table: bytes) -> tuple[dict[bytes, bytes], int]:
    """Digest of each timeline, page by page as a comparison asks for them, and the number of pages."""
    found: dict[bytes, bytes] = {}
    at, pages = bucket_prefix(0), 0
    while at:
        question = AskDigests(int.from_bytes(at[:4], "big"), at if len(at) > 4 else b"", table=table)
        answer = in_one_slice(slices_of(group.replica(0), question))[0]
        assert isinstance(answer, Digests)
        for number, name in enumerate(answer.timelines):
            assert name not in found
            assert name >= at
            found[name] = answer.digests[16 * number : 16 * number + 16]
        following = answer.next_cursor if answer.next_bucket >= 0 else b""
        assert not following or following > at, "it goes on"
        at, pages = following, pages + 1
    return found, pages


@pytest.mark.parametrize(("budget", "page"), [(500, 100), (1, 100), (7, 3), (500, 1)])
@pytest.mark.medium
def test_they_are_those_of_its_timelines_among_all(monkeypatch: pytest.MonkeyPatch, budget: int, page: int) -> None:
    monkeypatch.setattr(digests, "LOOKS_PER_ANSWER", budget)
    monkeypatch.setattr(digests, "TIMELINES_PER_ANSWER", page)
    group = filled(dict(zip(TABLES, (60, 40, 1, 0, 5, 90), strict=True)))
    everything, _ = told(group, b"")
    assert len(everything) == 196
    for table in TABLES:
        expected = {name: digest for name, digest in everything.items() if split_timeline(name)[1] == table}
        assert told(group, table)[0] == expected


def test_only_those_of_the_table_are_computed_and_other_timelines_cost_a_look_a_bucket() -> None:
    group = filled({b"large": 700, b"small": 1})
    counters = group.replica(0).core.counters
    found, pages = told(group, b"small")
    assert (len(found), pages) == (1, 1)
    assert counters.totals["digests"] == 1
    slices = slices_of(group.replica(0), AskDigests(0, b"", table=b"small"))
    assert sum(1 for _ in slices) >= BUCKETS // digests.LOOKS_PER_SLICE
