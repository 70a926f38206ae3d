"""The runner of background tasks, in virtual time."""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import weakref
from collections.abc import Awaitable, Callable
from itertools import pairwise
from random import Random

import pytest
from support import virtual_time
from timetier.cluster.base.support.backoff import Backoff, doubled_s
from timetier.cluster.base.support.task_runner import FAILING_S, OVERDUE_S, TICK_S, WITHIN_S, TaskRunner
from timetier.cluster.errors import Unavailable


class Work:
    """An attempt that takes no time. It raises `error` while there is one, and records when it is called."""

    def __init__(self, error: Callable[[], BaseException] | None = None, pause_s: float | None = 5.0) -> None:
        self.error = error
        self.pause_s = pause_s
        self.times: list[float] = []

    async def __call__(self) -> float | None:
        self.times.append(asyncio.get_running_loop().time())
        if self.error is not None:
            raise self.error()
        return self.pause_s


def run(body: Callable[[TaskRunner], Awaitable[None]]) -> None:
    async def main() -> None:
        tasks = TaskRunner("node", asyncio.get_running_loop().time)
        await body(tasks)
        await tasks.stop()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    virtual_time.run(main())


def states(tasks: TaskRunner) -> list[str]:
    return [task["state"] for task in tasks.status()]


def bug() -> Exception:
    return KeyError("x")


def peer_is_down() -> Exception:
    return Unavailable("the peer is down")


def test_a_task_that_keeps_failing_backs_off_is_logged_once_and_recovers(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "timetier")

    async def body(tasks: TaskRunner) -> None:
        tasks.repeat("work", work := Work(bug), backoff=Backoff(1.0, 8.0))
        await asyncio.sleep(FAILING_S - 1)
        assert [round(later - at) for at, later in pairwise(work.times)][:5] == [1, 2, 4, 8, 8]
        assert states(tasks) == ["retrying"]
        await asyncio.sleep(10)
        (status,) = tasks.status()
        assert (status["state"], status["succeeded_s_ago"]) == ("failing", None)
        assert status["reason"] == "has failed 11 times in 1 minute 3 seconds: KeyError: 'x'"
        work.error = peer_is_down
        await asyncio.sleep(10)
        assert states(tasks) == ["failing"], "a wait does not end the alarm"
        work.error = None
        await asyncio.sleep(10)
        (status,) = tasks.status()
        assert (status["state"], status["reason"], status["last_error"]) == ("ok", "", "the peer is down")
        assert status["succeeded_s_ago"] is not None and status["succeeded_s_ago"] <= 5

    run(body)
    failed, recovered = caplog.messages
    assert failed.startswith("node: the task work has failed: KeyError: 'x'\nTraceback") and __file__ in failed
    assert recovered == "node: the task work works again"


def test_errors_between_successes_raise_no_alarm_and_each_kind_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def body(tasks: TaskRunner) -> None:
        tasks.repeat("work", work := Work())
        for error in (bug, None, bug, None, ValueError, None, bug, None):
            work.error = error
            await asyncio.sleep(FAILING_S / 2)
            assert states(tasks) == ["retrying" if error else "ok"]
        assert len(caplog.messages) == 2
        await asyncio.sleep(OVERDUE_S)
        work.error = bug
        await asyncio.sleep(10)
        assert len(caplog.messages) == 3, "after an hour of successes it is news again"

    run(body)


def test_a_foreseen_error_is_a_wait_until_the_task_is_overdue(caplog: pytest.LogCaptureFixture) -> None:
    async def body(tasks: TaskRunner) -> None:
        is_down = True

        async def attempt() -> float:
            if is_down:
                raise peer_is_down()
            await asyncio.sleep(WITHIN_S)
            return 0.0

        tasks.repeat("work", attempt)
        await asyncio.sleep(OVERDUE_S - 1)
        assert (states(tasks), caplog.messages) == (["waiting"], [])
        await asyncio.sleep(60)
        assert states(tasks) == ["overdue"]
        is_down = False
        await asyncio.sleep(WITHIN_S / 2)
        assert states(tasks) == ["waiting"], "it is at work again, though that takes long"

    run(body)
    (logged,) = caplog.messages
    assert logged.startswith("node: the task work has not succeeded for 1 hour: the peer is down\nTraceback")


def test_an_attempt_hangs_unless_it_makes_progress_and_a_pause_never_does(caplog: pytest.LogCaptureFixture) -> None:
    async def body(tasks: TaskRunner) -> None:
        answer = asyncio.Event()

        async def wait_for_the_disk() -> None:
            await answer.wait()

        async def stuck() -> float:
            await wait_for_the_disk()
            return math.inf

        async def slow() -> float:
            while True:
                await asyncio.sleep(WITHIN_S - TICK_S)
                tasks.note_progress("slow")

        tasks.repeat("stuck", stuck, wake=asyncio.Event())
        tasks.repeat("slow", slow)
        tasks.repeat("idle", Work(pause_s=math.inf), wake=asyncio.Event())
        await asyncio.sleep(WITHIN_S - 1)
        assert states(tasks) == ["ok"] * 3
        await asyncio.sleep(10 * WITHIN_S)
        assert states(tasks) == ["hanging", "ok", "ok"]
        answer.set()
        await asyncio.sleep(1)
        assert states(tasks) == ["ok"] * 3

    run(body)
    (logged,) = caplog.messages
    assert logged.startswith("node: the task stuck has made no progress for over 10 minutes")
    assert "in wait_for_the_disk" in logged


def test_a_process_that_was_frozen_blames_no_task() -> None:
    async def body(tasks: TaskRunner) -> None:
        async def attempt() -> None:
            await asyncio.Event().wait()

        tasks.repeat("work", attempt)
        await asyncio.sleep(1)
        asyncio.get_running_loop()._clock.now_s += 100 * WITHIN_S  # type: ignore[attr-defined]
        await asyncio.sleep(1)
        assert states(tasks) == ["ok"]

    run(body)


def test_a_cancelled_future_does_not_end_a_task() -> None:
    async def body(tasks: TaskRunner) -> None:
        tasks.repeat("work", Work(asyncio.CancelledError))
        await asyncio.sleep(2 * FAILING_S)
        assert states(tasks) == ["failing"]

    run(body)


def test_an_event_ends_a_pause_but_no_back_off() -> None:
    async def body(tasks: TaskRunner) -> None:
        wake = asyncio.Event()
        tasks.repeat("work", work := Work(bug), after_s=math.inf, wake=wake, backoff=Backoff(10.0, 10.0))
        await asyncio.sleep(100)
        wake.set()
        await asyncio.sleep(25)
        assert [round(at) for at in work.times] == [100, 110, 120]

    run(body)


def test_a_task_ends_when_it_says_so_or_is_replaced() -> None:
    async def body(tasks: TaskRunner) -> None:
        tasks.repeat("once", once := Work(pause_s=None))
        tasks.repeat("work", first := Work())
        await asyncio.sleep(1)
        tasks.repeat("work", second := Work())
        await asyncio.sleep(12)
        assert [len(work.times) for work in (once, first, second)] == [1, 1, 3]
        assert [task["name"] for task in tasks.status()] == list(tasks.running.values()) == ["work"]

    run(body)


def test_work_that_runs_once_is_failing_until_the_next_of_its_name_succeeds(caplog: pytest.LogCaptureFixture) -> None:
    async def body(tasks: TaskRunner) -> None:
        for error, expected in ((None, []), (bug, ["failing"]), (bug, ["failing"]), (None, ["ok"])):
            tasks.spawn("job", Work(error)())
            await asyncio.sleep(1)
            assert (states(tasks), tasks.running) == (expected, {})

    run(body)
    assert len(caplog.messages) == 1


def test_an_error_is_not_kept_since_its_frames_may_lock_a_database() -> None:
    class Iterator:
        pass

    async def body(tasks: TaskRunner) -> None:
        alive: weakref.WeakSet[Iterator] = weakref.WeakSet()

        async def attempt() -> None:
            alive.add(iterator := Iterator())
            raise KeyError(id(iterator))

        tasks.repeat("work", attempt)
        await asyncio.sleep(0.5)
        assert (states(tasks), len(alive)) == (["retrying"], 0)

    gc.disable()
    try:
        run(body)
    finally:
        gc.enable()


def test_a_back_off_with_jitter_follows_its_seed_and_its_limit() -> None:
    def pauses() -> list[float]:
        backoff = Backoff(1.0, 4.0, random=Random(1))
        return [backoff.next_s() for _ in range(5)]

    assert pauses() == pauses()
    assert all(most / 2 <= pause_s < most for pause_s, most in zip(pauses(), (1, 2, 4, 4, 4), strict=True))


def test_a_pause_stays_at_its_limit_after_any_number_of_attempts() -> None:
    assert [doubled_s(0.5, times, 3.0) for times in (0, 1, 2, 3, 10**9)] == [0.5, 1.0, 2.0, 3.0, 3.0]
