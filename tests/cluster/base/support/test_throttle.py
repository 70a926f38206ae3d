"""Background work gets all of an idle node, yields as far as it delays clients, and never starves."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from support import virtual_time
from timetier.cluster.base.support.background_work import LONGEST_DELAY_S, BackgroundWork
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.base.support.throttle import IDLE_S, LEAST_SHARE, TOLERATED_S, Throttle


def play(slice_s: float, requests_per_s: float) -> tuple[float, float]:
    """Return the share of endless background work in 20 s, and the mean time that requests wait for it."""
    throttle, random = Throttle(), Random(1)
    now = worked_s = 0.0
    arrival, waits_s = random.expovariate(requests_per_s), [0.0]
    while now < 20:
        throttle.note_slice(now, now + slice_s)
        now, worked_s = now + slice_s, worked_s + slice_s
        resumes = now + throttle.pause_s(slice_s, now)
        while arrival < resumes:
            throttle.note_request(max(now, arrival))
            waits_s.append(max(0.0, now - arrival))
            arrival += random.expovariate(requests_per_s)
        now = resumes
    return worked_s / now, sum(waits_s) / len(waits_s)


def at_the_floor(throttle: Throttle, now: float) -> None:
    throttle.note_slice(now - 0.1, now)
    for _ in range(10):
        throttle.note_request(now)
    assert throttle.share(now) == LEAST_SHARE


def test_work_that_delays_nobody_much_runs_at_full_speed() -> None:
    assert play(0.01, 1e-9)[0] == pytest.approx(1.0)
    assert play(TOLERATED_S / 2, 1_000)[0] == pytest.approx(1.0)


@pytest.mark.parametrize("requests_per_s", [50, 5_000])
def test_the_more_work_delays_requests_the_less_time_it_gets(requests_per_s: float) -> None:
    shares, waits_s = zip(*(play(slice_s, requests_per_s) for slice_s in (0.001, 0.002, 0.05)), strict=True)
    assert 0.7 > shares[0] > shares[1] > shares[2] >= LEAST_SHARE * 0.99
    assert shares[2] < 2 * LEAST_SHARE
    assert max(waits_s[:2]) < TOLERATED_S


def test_work_has_all_the_time_again_when_the_clients_have_left() -> None:
    throttle = Throttle()
    at_the_floor(throttle, 5.0)
    assert throttle.pause_s(1.0, 5.0 + IDLE_S / 2) == pytest.approx(9.0)
    assert throttle.pause_s(1.0, 5.0 + IDLE_S) == 0


@pytest.mark.parametrize(
    ("usual_s", "beside_s", "has_clients", "share"),
    [(0.002, 0.02, True, LEAST_SHARE), (0.02, 0.03, True, 1.0), (0.002, 0.02, False, 1.0)],
)
def test_a_job_yields_if_it_makes_the_disk_much_slower_for_clients(
    usual_s: float, beside_s: float, has_clients: bool, share: float
) -> None:
    throttle, now = Throttle(), 0.0
    for number in range(60):
        if number == 30:
            throttle.begin_job()
        if has_clients:
            throttle.note_request(now)
        began, now = now, now + (usual_s if number < 30 else beside_s)
        throttle.note_disk(began, now)
    throttle.note_request(now)
    assert throttle.share(now) == share


class Node:
    """In virtual time. Work moves the clock; clients keep the share at the floor until `leave_at`."""

    def __init__(self, leave_at: float) -> None:
        self.worked_s = 0.0
        self.counters = Counters()
        self.background = BackgroundWork(self.now, self.counters)
        throttle = self.background.throttle
        throttle.share = lambda now: LEAST_SHARE if now < leave_at else 1.0  # type: ignore[method-assign]

    def now(self) -> float:
        return asyncio.get_running_loop().time() + self.worked_s

    async def work(self, slices: int, by: float = 1e9) -> float:
        for _ in range(slices):
            async with self.background.slice(by):
                self.worked_s += 0.001
        return self.now()


@pytest.mark.parametrize(("leave_at", "seconds"), [(0.0, 0.2), (1e9, 2.0)])
def test_all_kinds_of_work_share_the_time_and_take_turns(
    leave_at: float, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(virtual_time.Clock, "turn_s", 1e-6)  # only the work takes time

    async def body() -> None:
        node = Node(leave_at)
        assert await asyncio.gather(node.work(100), node.work(100)) == pytest.approx([seconds] * 2, rel=0.02)
        assert node.counters.totals["background_paused_us"] / 1e6 == pytest.approx(seconds - 0.2, rel=0.02)

    virtual_time.run(body())


def test_a_response_is_not_delayed_until_its_caller_gives_up() -> None:
    async def body() -> None:
        assert await Node(1e9).work(1_000, by=LONGEST_DELAY_S) < LONGEST_DELAY_S + 1.0

    virtual_time.run(body())


def test_work_that_could_not_wait_is_paid_for_by_the_next_slice() -> None:
    async def body() -> None:
        node = Node(1e9)
        node.worked_s += 0.05
        node.background.charge(0.0)
        assert await node.work(1) == pytest.approx(0.5, abs=0.01)

    virtual_time.run(body())


@pytest.mark.parametrize(("leave_at", "longest_s", "ends_at"), [(1e9, 1e9, 20.0), (5.0, 1e9, 5.0), (1e9, 1.0, 3.0)])
def test_the_pause_after_a_job_ends_when_the_clients_leave(leave_at: float, longest_s: float, ends_at: float) -> None:
    async def body() -> None:
        node = Node(leave_at)
        async with node.background.job(longest_s):
            await asyncio.sleep(2.0)
        assert node.now() == pytest.approx(ends_at, abs=0.11)

    virtual_time.run(body())
