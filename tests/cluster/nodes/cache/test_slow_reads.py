"""Reads while all nodes are many times slower: they take longer, and nothing is asked for over and over."""

from __future__ import annotations

import pytest
from fakes.slow_nodes import SlowTier
from fakes.storage_model import key_of
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import OK, AskVersions, Check, FoundItems, Pages, ReadItems, ReadPages, pack_u32

TIMEOUT_MS = 60_000


def tier_with(count: int, times: float) -> tuple[SlowTier, list[bytes]]:
    """Return a tier whose nodes are `times` slower than usual, and its timelines, with one item each."""
    tier, timelines = SlowTier(times), [key_of(f"owner-{number}") for number in range(count)]
    for timeline in timelines:
        tier.world.put(timeline, 1, b"value")
    return tier, timelines


def parts(timelines: list[bytes]) -> list[list[bytes]]:
    """Return the timelines of each message."""
    return [timelines[low : low + 500] for low in range(0, len(timelines), 500)]


@pytest.mark.parametrize("times", [1, 20, 100])
@pytest.mark.medium
def test_thousands_of_single_reads_at_once_take_as_long_as_the_work_takes(times: float) -> None:
    tier, timelines = tier_with(2_000, times)
    messages = [ReadItems(1, part, [item_key(1)] * len(part), TIMEOUT_MS) for part in parts(timelines)]
    answers, took_s = tier.read(messages, 60.0)
    for answer in answers:
        assert isinstance(answer, FoundItems)
        assert set(answer.outcomes) == {OK}
    assert tier.nodes.asked[Check] <= 1.1 * len(timelines), "no question is asked again"
    assert tier.nodes.asked[AskVersions] <= 1.1 * len(timelines)
    assert took_s < 1.2 * tier.nodes.busy_s / 3, "all three nodes had work all the time"


@pytest.mark.parametrize("times", [1, 20, 100])
@pytest.mark.medium
def test_hot_pages_of_many_timelines_are_revalidated_however_slow_the_nodes_are(times: float) -> None:
    tier, timelines = tier_with(2_000, times)
    messages = [
        ReadPages(1, part, [b""] * len(part), pack_u32([20] * len(part)), TIMEOUT_MS) for part in parts(timelines)
    ]
    tier.read(messages, 60.0)
    tier.nodes.asked.clear()
    for _ in range(3):
        answers, _ = tier.read(messages, 60.0)
        for answer in answers:
            assert isinstance(answer, Pages)
            assert set(answer.outcomes) == {OK}
    assert not tier.nodes.asked[Check], "what is in memory is not fetched again"


def test_a_node_that_is_gone_is_found_out_beside_slow_ones() -> None:
    tier, timelines = tier_with(500, 20)
    tier.nodes.silent.add("storage-0-1")
    message = ReadItems(1, timelines, [item_key(1)] * len(timelines), TIMEOUT_MS)
    (answer,), took_s = tier.read([message], 60.0)
    assert isinstance(answer, FoundItems)
    assert set(answer.outcomes) == {OK}
    assert took_s < 5.0
    assert tier.nodes.asked[Check] <= 3 * len(timelines)


@pytest.mark.long
@pytest.mark.parametrize("times", [20, 50, 100])
def test_reads_that_use_up_their_time_in_the_queue_make_no_node_suspect(times: float) -> None:
    tier, timelines = tier_with(6_000, times)
    messages = [ReadItems(1, part, [item_key(1)] * len(part), 1_000) for part in parts(timelines)]
    answers, _ = tier.read(messages, 60.0)
    assert any(isinstance(answer, FoundItems) and set(answer.outcomes) != {OK} for answer in answers)
    tier.loop.run(lambda: False, 0.01)
    assert tier.cache.status()["suspected"] == []
    assert not tier.cache.counters.read().get("node_failures")


def test_a_node_that_is_gone_is_found_out_by_reads_with_very_little_time() -> None:
    tier, timelines = tier_with(50, 1)
    tier.nodes.silent.add("storage-0-1")
    tier.read([ReadItems(1, timelines, [item_key(1)] * len(timelines), 40)], 60.0)
    tier.loop.run(lambda: False, 0.01)
    assert tier.cache.status()["suspected"] == ["storage-0-1"]


@pytest.mark.parametrize("stall_s", [0.3, 1.0, 1.5])
@pytest.mark.parametrize("pages", [False, True], ids=["items", "pages in memory"])
def test_a_paused_replica_leaves_time_for_the_next_one_after_a_stall(stall_s: float, pages: bool) -> None:
    tier, timelines = tier_with(30, 1)
    count = len(timelines)
    message: ReadItems | ReadPages = ReadItems(1, timelines, [item_key(1)] * count, 1_800)
    if pages:
        message = ReadPages(1, timelines, [b""] * count, pack_u32([20] * count), 1_800)
    for replica in range(3):
        tier.cache._reader.timeouts.note(f"storage-0-{replica}", tier.loop.time() - stall_s)
    for _ in range(5):
        tier.read([message], 60.0)
    tier.nodes.silent.add("storage-0-1")
    (answer,), took_s = tier.read([message], 60.0)
    assert isinstance(answer, FoundItems | Pages)
    assert set(answer.outcomes) == {OK}
    assert took_s < 1.1
    assert tier.cache.status()["suspected"] == ["storage-0-1"]


def test_a_replica_that_is_paused_right_after_a_stall_costs_one_read_at_most() -> None:
    tier, timelines = tier_with(30, 1)
    for replica in range(3):
        tier.cache._reader.timeouts.note(f"storage-0-{replica}", tier.loop.time() - 1.5)
    tier.nodes.silent.add("storage-0-1")
    message = ReadItems(1, timelines, [item_key(1)] * len(timelines), 1_800)
    tier.read([message], 60.0)
    (answer,), took_s = tier.read([message], 60.0)
    assert isinstance(answer, FoundItems)
    assert set(answer.outcomes) == {OK}
    assert took_s < 0.1
