"""The busiest timelines are found from a bounded sample."""

from __future__ import annotations

import pytest
from timetier.cluster.model.keys import system_timeline, timeline_key
from timetier.cluster.model.messages import ReadPages, ReadSpan, Write
from timetier.cluster.operations.logs.busiest import SAMPLES, SPAN_S, Busiest, Counts, Sampler, calls_of_applications


def key(owner: str, table: bytes = b"t") -> bytes:
    return timeline_key(table, owner.encode(), 64)


def read(*timelines: bytes, own: bool = False) -> ReadPages:
    return ReadPages(1, list(timelines), [], b"", 1_000, own)


def rates(*periods: list[Counts]) -> list[tuple[bytes, float, float]]:
    """Return owner, reads and writes a second, after periods of ten seconds with the counts of each node."""
    busiest = Busiest()
    for at, taken in enumerate([[{key("before the first report"): [9, 9, 9]}], *periods]):
        busiest.add(10.0 * at, taken)
    return [(row["owner"], row["reads_per_s"], row["writes_per_s"]) for row in busiest.rows()]


def test_few_calls_are_counted_exactly_and_only_those_of_applications() -> None:
    cache, storage = Sampler(1), Sampler(2)
    for _ in range(10):
        cache.note(read(key("alice"), key("bob"), key("x", b"_inner"), system_timeline(1), b"no key", bytes(9_999)))
        cache.note(read())
        cache.note(read(key("carol"), own=True))
        storage.note(ReadSpan(1, key("bob"), b"", b"", 1, False, False, 1_000))
    storage.note(Write(1, [key("alice")], [], b"", b"", b"", b"", [], [], 1_000))
    assert rates([cache.take(), storage.take()]) == [(b"bob", 2.0, 0.0), (b"alice", 1.0, 0.1)]
    assert cache.take() == {}


def test_a_busy_timeline_is_found_among_many_wherever_it_is_in_a_batch() -> None:
    sampler, periods = Sampler(1), []
    others = [key(f"owner-{number}") for number in range(9_000)]
    for _ in range(20):
        for at in range(0, len(others), 9):
            sampler.note(read(*others[at : at + 4], key("hot"), *others[at + 4 : at + 9]))
        periods.append([sampler.take()])
    owner, reads_per_s, _ = rates(*periods)[0]
    assert owner == b"hot"
    assert reads_per_s == pytest.approx(100, rel=0.15)
    assert sum(counts[2] for counts in periods[-1][0].values()) < 1.2 * SAMPLES


def test_memory_and_work_stay_small_if_nobody_takes_the_counts() -> None:
    sampler, batch = Sampler(1), read(*[key(str(number)) for number in range(10_000)])
    for _ in range(10_000):
        sampler.note(batch)
    counts = sampler.take().values()
    assert sum(samples for _, _, samples in counts) < 20 * SAMPLES
    assert sum(reads for reads, _, _ in counts) == pytest.approx(10**8, rel=0.1)


def test_chance_and_the_past_are_not_shown() -> None:
    assert rates([{key("sampled once"): [1_000, 0, 1]}]) == []
    idle: list[list[Counts]] = [[]] * int(SPAN_S / 10 - 1)
    assert rates([{key("alice"): [600, 0, 9]}], *idle) == [(b"alice", 1.0, 0.0)]
    assert rates([{key("alice"): [600, 0, 9]}], *idle, []) == []


def test_who_is_busy_now_comes_first() -> None:
    busiest = Busiest()
    for at, owner in enumerate("a" * 30 + "bb"):
        busiest.add(10.0 * at, [{key(owner): [400, 50, 256]}])
    assert [(row["owner"], row["reads_now"], row["writes_now"]) for row in busiest.rows()] == [
        (b"b", 40.0, 5.0),
        (b"a", 0.0, 0.0),
    ]


def test_no_sample_misses_that_an_application_has_written() -> None:
    sampler = Sampler(1)
    for table, writes in ((b"t", 1), (b"_inner", 0)):
        sampler.note(read(*[key("busy")] * 1_000_000))
        sampler.note(Write(1, [key("alice", table)], [], b"", b"", b"", b"", [], [], 1_000))
        assert calls_of_applications([sampler.take()])[1] == writes
