"""What a client has in flight follows the store, and what is large travels in pieces."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from random import Random

import pytest
from support import virtual_time
from timetier.cluster.access.requests.batchers import Batcher, BatcherLimits
from timetier.cluster.access.requests.congestion_window import CongestionWindow, cost_of
from timetier.cluster.base.support.adaptive_timeout import AdaptiveTimeout
from timetier.cluster.errors import Unavailable

batcher_limits = partial(BatcherLimits, max_wait_s=10.0)  # long enough for a slow machine


def test_a_window_is_halved_once_for_a_jam_and_grows_while_answers_come_soon() -> None:
    window = CongestionWindow(100, 1_600, 0.5)
    assert window.size == 800
    for _ in range(4):  # they flew together
        window.record(10.0, 2.0, 200, served=True)
    assert window.size == 400
    window.record(12.5, 2.0, 200, served=True)
    assert window.size == 200
    window.record(20.0, 0.1, 10, served=False)
    window.record(21.0, 0.1, 10, served=False)
    assert window.size == 100, "it does not close"
    for _ in range(1_000):
        window.record(30.0, 0.1, 100, served=True)
    assert window.size == 1_600


def test_bytes_count_like_requests() -> None:
    assert cost_of(10, 0) == 10
    assert cost_of(1, 1 << 20) == 1_025


def test_a_large_call_travels_in_pieces_and_a_small_one_does_not_wait_for_all_of_them() -> None:
    async def scenario() -> None:
        batches: list[list[int]] = []

        async def run(requests: Sequence[int], timeout_s: float, heard: object) -> list[int]:
            batches.append(list(requests))
            await asyncio.sleep(0.01)
            return [10 * one for one in requests]

        batcher = Batcher(run, batcher_limits(piece_items=100, window_low=100, window_high=200))
        large = asyncio.create_task(batcher.submit(list(range(5_000))))
        await asyncio.sleep(0.015)
        assert await batcher.submit([7]) == [70]
        assert not large.done()
        assert await large == [10 * one for one in range(5_000)]
        assert max(map(len, batches)) <= 101
        assert (batcher.queued_items, batcher.queued_bytes, batcher.in_flight) == (0, 0, 0)
        await batcher.close()

    virtual_time.run(scenario())


def test_results_of_pieces_keep_their_order_whatever_order_they_come_in() -> None:
    async def scenario() -> None:
        random = Random(3)

        async def run(requests: Sequence[int], timeout_s: float, heard: object) -> list[int]:
            await asyncio.sleep(random.uniform(0, 0.1))
            return list(requests)

        batcher = Batcher(run, batcher_limits(piece_items=64, window_low=500, window_high=1_000))
        sizes = [random.choice([1, 3, 500, 2_000]) for _ in range(40)]
        calls = [batcher.submit(list(range(size)), size) for size in sizes]
        assert await asyncio.gather(*calls) == [list(range(size)) for size in sizes]
        await batcher.close()

    virtual_time.run(scenario())


@pytest.mark.medium
def test_a_slow_store_ends_no_call_and_a_silent_one_ends_them_all_at_the_time_out() -> None:
    async def scenario() -> None:
        silent = False

        async def run(requests: Sequence[int], timeout_s: float, heard: object) -> list[int | Unavailable]:
            if silent:
                await asyncio.sleep(timeout_s)
                return [Unavailable("no answer")] * len(requests)
            await asyncio.sleep(3.0)
            return list(requests)

        loop = asyncio.get_running_loop()
        batcher = Batcher(run, batcher_limits(piece_items=100, window_low=100, window_high=200, max_wait_s=5.0))
        assert await batcher.submit(list(range(2_000))) == list(range(2_000))
        assert loop.time() > 30.0
        silent, began = True, loop.time()
        calls = [batcher.submit([one]) for one in range(1_000)]
        results = await asyncio.gather(*calls, return_exceptions=True)
        errors = [one if isinstance(one, BaseException) else one[0] for one in results]
        assert all(isinstance(error, Unavailable) for error in errors) and len(errors) == 1_000
        assert loop.time() - began < 5.1, "a deadline is a deadline"
        await batcher.close()

    virtual_time.run(scenario())


def test_patience_rises_at_once_and_sinks_slowly() -> None:
    adaptive_timeout = AdaptiveTimeout()
    assert adaptive_timeout.max_wait_s(0.0, 0.2, 5.0) == 0.2
    adaptive_timeout.note(1.0, 0.5)
    adaptive_timeout.note(1.0, 0.01)
    assert adaptive_timeout.max_wait_s(1.0, 0.2, 5.0) == 2.0
    assert 0.9 < adaptive_timeout.max_wait_s(11.0, 0.2, 5.0) < 1.1
    assert adaptive_timeout.max_wait_s(100.0, 0.2, 5.0) == 0.2
    adaptive_timeout.note(100.0, 60.0)
    assert adaptive_timeout.max_wait_s(100.0, 0.2, 5.0) == 5.0
