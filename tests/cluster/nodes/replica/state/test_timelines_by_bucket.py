"""While buckets move, the timelines in memory are found by their bucket, whenever they came there."""

from __future__ import annotations

import random

import pytest
from timetier.cluster.model.keys import bucket_prefix
from timetier.cluster.nodes.replica.state.rows import TimelineMeta
from timetier.cluster.nodes.replica.state.timeline import Timeline
from timetier.cluster.nodes.replica.state.timeline_cache import Timelines


def timeline(bucket: int, number: int) -> Timeline:
    return Timeline(bucket_prefix(bucket) + b"%d" % number, TimelineMeta(), bytes(16))


@pytest.mark.parametrize("seed", range(5))
def test_timelines_are_found_whatever_enters_and_leaves_in_between(seed: int) -> None:
    rng = random.Random(seed)
    timelines = Timelines()
    for _ in range(2_000):
        one = timeline(rng.randrange(8), rng.randrange(20))
        match rng.choice(["enter", "enter", "leave", "sort", "find", "begin", "end"]):
            case "enter":
                timelines.setdefault(one.key, one)
            case "leave" if one.key in timelines:
                del timelines[one.key]
            case "sort":
                timelines.sort(rng.randrange(1, 30))
            case "find":
                wanted = {bucket_prefix(rng.randrange(8)) for _ in range(2)}
                expected = [one.key for key, one in timelines.items() if key[:4] in wanted]
                assert sorted(one.key for one in timelines.of_buckets(wanted)) == sorted(expected)
            case "begin" if rng.random() < 0.2:
                timelines.index_by_bucket(True)
            case "end" if rng.random() < 0.2:
                timelines.index_by_bucket(False)


def test_timelines_are_sorted_in_slices_and_forgotten_in_slices() -> None:
    timelines = Timelines()
    for number in range(100):
        one = timeline(number, 0)
        timelines[one.key] = one
    assert not timelines.sort(30), "nothing to do before buckets move"
    timelines.index_by_bucket(True)
    assert [timelines.sort(30) for _ in range(4)] == [True, True, True, False]
    timelines.index_by_bucket(False)
    assert [timelines.sort(30) for _ in range(4)] == [True, True, True, False]
    assert len(timelines) == 100
